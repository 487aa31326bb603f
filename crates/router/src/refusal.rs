//! Encodes the error packet for a client that cannot be routed.

/// MySQL error "too many connections".
pub(super) const TOO_MANY: u16 = 1040;
/// MySQL error "can't connect to the server".
pub(super) const NO_SERVER: u16 = 2003;

/// The longest message, in bytes, that clients show in full.
const MAX_MESSAGE_BYTES: usize = 500;

/// Returns an error packet to send instead of the handshake. MySQL rejects connections this way, so all clients show
/// it.
pub(super) fn packet(code: u16, text: &str) -> Vec<u8> {
    let text: String = text
        .chars()
        .scan(0, |length, c| {
            *length += c.len_utf8();
            (*length <= MAX_MESSAGE_BYTES).then_some(c)
        })
        .collect();
    let length = u32::try_from(3 + text.len()).unwrap_or(u32::MAX).to_le_bytes();
    // Length (3 bytes), sequence id, error marker. No SQLSTATE, because that is negotiated in the handshake.
    let mut packet = vec![length[0], length[1], length[2], 0, 0xff];
    packet.extend(code.to_le_bytes());
    packet.extend(text.as_bytes());
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_packet_has_the_right_length() {
        assert_eq!(packet(TOO_MANY, "no"), [5, 0, 0, 0, 0xff, 0x10, 0x04, b'n', b'o']);
        let long = packet(NO_SERVER, &"ü".repeat(1000));
        assert_eq!(
            (usize::from(long[0]) + 256 * usize::from(long[1]), long.len()),
            (3 + MAX_MESSAGE_BYTES, 4 + 3 + MAX_MESSAGE_BYTES)
        );
    }
}
