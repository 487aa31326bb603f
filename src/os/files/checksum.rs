//! The checksum of files that are overwritten in place.

/// 64-bit FNV-1a. Detects torn writes and accidents. Only the directory's mode protects against attackers.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
