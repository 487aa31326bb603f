//! The packets of the connection phase ("Connection Phase" in MySQL's source documentation). Uses no I/O.

use mysql_ha_topology::model::message::Message;
use mysql_ha_topology::model::records::SESSION_ATTRIBUTE;

use super::wire::{self, BufMutExt, Capabilities, EOF, ParseBuf};

pub(super) const CACHING_SHA2: &[u8] = b"caching_sha2_password";

const PROTOCOL_VERSION: u8 = 10;
pub(super) const NONCE_BYTES: usize = 20;
/// A greeting has its nonce in two parts. This is the length of the first.
const NONCE_START_BYTES: usize = 8;
const GREETING_RESERVED_BYTES: usize = 10;
const REQUEST_RESERVED_BYTES: usize = 23;
/// The id of the collation `utf8mb4_0900_ai_ci`.
const DEFAULT_COLLATION: u8 = 255;

/// Features that the router does not offer, because they change the framing or the login.
const WITHHELD: Capabilities = FRAMING
    .union(Capabilities::MULTI_FACTOR_AUTHENTICATION)
    .union(Capabilities::CLIENT_PROGRESS_OBSOLETE);
/// Features that a client uses from its first command on, even if they were not offered.
const FRAMING: Capabilities = Capabilities::CLIENT_COMPRESS
    .union(Capabilities::CLIENT_ZSTD_COMPRESSION_ALGORITHM)
    .union(Capabilities::CLIENT_OPTIONAL_RESULTSET_METADATA);
const NOT_OFFERED: &str = "route.keep_sessions supports neither compression nor optional metadata";
/// Features of the login, which the router chooses for each side.
const LOGIN: Capabilities = Capabilities::CLIENT_PROTOCOL_41
    .union(Capabilities::CLIENT_SECURE_CONNECTION)
    .union(Capabilities::CLIENT_PLUGIN_AUTH)
    .union(Capabilities::CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA)
    .union(Capabilities::CLIENT_CONNECT_ATTRS);

/// The server's first packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Greeting {
    pub(super) version: Vec<u8>,
    pub(super) connection_id: u32,
    pub(super) nonce: Vec<u8>,
    pub(super) capabilities: Capabilities,
    /// The default collation and the status flags.
    pub(super) defaults: [u8; 3],
}

impl Greeting {
    /// Parses a greeting. Returns `None` if it is truncated, or has another protocol version.
    pub(super) fn parse(payload: &[u8]) -> Option<Self> {
        let mut buf = ParseBuf(payload.strip_prefix(&[PROTOCOL_VERSION])?);
        let version = wire::c_string(&mut buf)?.to_vec();
        let connection_id = buf.checked_eat_u32_le()?;
        let nonce_start = buf.checked_eat(NONCE_START_BYTES)?;
        let _filler = buf.checked_eat_u8()?;

        let low_flags = u32::from(buf.checked_eat_u16_le()?);
        let defaults = buf.checked_eat(3)?.try_into().ok()?;
        let high_flags = u32::from(buf.checked_eat_u16_le()?);

        let _nonce_length = buf.checked_eat_u8()?;
        let _reserved = buf.checked_eat(GREETING_RESERVED_BYTES)?;
        let nonce_end = buf.checked_eat(NONCE_BYTES - NONCE_START_BYTES)?;

        Some(Self {
            version,
            connection_id,
            nonce: [nonce_start, nonce_end].concat(),
            capabilities: Capabilities::from_bits_truncate(low_flags | (high_flags << 16)),
            defaults,
        })
    }

    /// Returns the greeting that the router sends instead. It offers TLS only if the server does, so that a client that
    /// requires TLS gets no session that is in clear text behind the router.
    pub(super) fn for_client(&self, connection_id: u32) -> Self {
        Self {
            connection_id,
            capabilities: self.capabilities - WITHHELD,
            ..self.clone()
        }
    }

    /// Encodes the greeting, with `caching_sha2_password` as its authentication plugin.
    pub(super) fn encode(&self) -> Vec<u8> {
        let flags = self.capabilities.bits().to_le_bytes();
        let (low_flags, high_flags) = flags.split_at(2);
        let (nonce_start, nonce_end) = self.nonce.split_at(NONCE_START_BYTES);
        let terminated_nonce_length = NONCE_BYTES as u8 + 1;

        let fields: &[&[u8]] = &[
            &[PROTOCOL_VERSION],
            &self.version,
            &[0],
            &self.connection_id.to_le_bytes(),
            nonce_start,
            &[0],
            low_flags,
            &self.defaults,
            high_flags,
            &[terminated_nonce_length],
            &[0; GREETING_RESERVED_BYTES],
            nonce_end,
            &[0],
            CACHING_SHA2,
            &[0],
        ];
        fields.concat()
    }
}

/// What a client asks for when it logs in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) capabilities: Capabilities,
    pub(super) user: Vec<u8>,
    pub(super) schema: Vec<u8>,
    max_packet: u32,
    collation: u8,
    attributes: Vec<u8>,
    /// The value of [`SESSION_ATTRIBUTE`].
    pub(super) router: String,
}

/// Returns the features that a client's first packet asks for.
pub(super) fn requested_capabilities(payload: &[u8]) -> Capabilities {
    Capabilities::from_bits_truncate(ParseBuf(payload).checked_eat_u32_le().unwrap_or(0))
}

/// Fails if a client would wait forever for one of the `missing` features.
pub(super) fn check_features(missing: Capabilities) -> Result<(), Message> {
    let essential = missing & (FRAMING | Capabilities::CLIENT_SSL);
    let Some((name, feature)) = essential.iter_names().next() else {
        return Ok(());
    };

    if feature == Capabilities::CLIENT_SSL {
        return Err(Message::new("the server has TLS disabled").with_hint("enable it, or turn it off in the client"));
    }
    Err(Message::new(NOT_OFFERED).with_hint(format!("turn off {name} in the client")))
}

impl Request {
    /// Parses a handshake response. Also returns its `caching_sha2_password` scramble, if it has one. Returns `None` if
    /// it is malformed, or if the client lacks protocol 4.1 or authentication plugins.
    pub(super) fn parse(payload: &[u8], offered: Capabilities) -> Option<(Self, Option<&[u8]>)> {
        let mut buf = ParseBuf(payload);
        let capabilities = Capabilities::from_bits_truncate(buf.checked_eat_u32_le()?) & offered;
        if !capabilities.contains(Capabilities::CLIENT_PROTOCOL_41 | Capabilities::CLIENT_PLUGIN_AUTH) {
            return None;
        }

        let max_packet = buf.checked_eat_u32_le()?;
        let collation = buf.checked_eat_u8()?;
        let _reserved = buf.checked_eat(REQUEST_RESERVED_BYTES)?;

        let user = wire::c_string(&mut buf)?.to_vec();
        let scramble = if capabilities.contains(Capabilities::CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA) {
            buf.checked_eat_lenenc_str()?
        } else {
            buf.checked_eat_u8_str()?
        };
        let schema = if capabilities.contains(Capabilities::CLIENT_CONNECT_WITH_DB) {
            wire::c_string(&mut buf)?.to_vec()
        } else {
            Vec::new()
        };
        let plugin = wire::c_string(&mut buf);
        let attributes = buf.checked_eat_lenenc_str().unwrap_or_default().to_vec();

        let request = Self {
            capabilities,
            user,
            schema,
            max_packet,
            collation,
            attributes,
            router: String::new(),
        };
        let uses_caching_sha2 = plugin == Some(CACHING_SHA2);
        Some((request, uses_caching_sha2.then_some(scramble)))
    }

    /// Returns this request as a `COM_CHANGE_USER` changes it, or `None` if the command is malformed.
    pub(super) fn change_user(&self, command: &[u8]) -> Option<Self> {
        let mut buf = ParseBuf(command.get(1..)?);
        let user = wire::c_string(&mut buf)?.to_vec();
        let _scramble = buf.checked_eat_u8_str()?;
        let schema = wire::c_string(&mut buf)?.to_vec();

        // The remaining fields are optional, and default to those of this request.
        let collation = buf
            .checked_eat_u16_le()
            .and_then(|id| u8::try_from(id).ok())
            .filter(|id| *id != 0);
        let attributes = wire::c_string(&mut buf).and_then(|_plugin| buf.checked_eat_lenenc_str());
        let attributes = attributes.unwrap_or(&self.attributes).to_vec();

        Some(Self {
            user,
            schema,
            collation: collation.unwrap_or(self.collation),
            attributes,
            ..self.clone()
        })
    }

    /// A request that mysqld denies. Unlike an abandoned handshake, it does not count towards `max_connect_errors`.
    pub(super) fn placeholder() -> Self {
        Self {
            capabilities: LOGIN,
            user: SESSION_ATTRIBUTE.into(),
            schema: Vec::new(),
            max_packet: 1024,
            collation: DEFAULT_COLLATION,
            attributes: Vec::new(),
            router: String::new(),
        }
    }

    /// Whether a server with this greeting has the features that the client relies on.
    pub(super) fn is_supported_by(&self, greeting: &Greeting) -> bool {
        greeting
            .capabilities
            .contains(self.capabilities - Capabilities::CLIENT_SSL)
    }

    /// Encodes the fixed-length start of the handshake response. Sent alone, it is the request for TLS.
    pub(super) fn encode_start(&self, tls: bool) -> Vec<u8> {
        let mut capabilities = self.capabilities | LOGIN | Capabilities::CLIENT_SESSION_TRACK;
        capabilities.set(Capabilities::CLIENT_SSL, tls);
        capabilities.set(Capabilities::CLIENT_CONNECT_WITH_DB, !self.schema.is_empty());

        [
            &capabilities.bits().to_le_bytes()[..],
            &self.max_packet.to_le_bytes(),
            &[self.collation],
            &[0; REQUEST_RESERVED_BYTES],
        ]
        .concat()
    }

    /// Encodes the handshake response that the router sends to a server.
    pub(super) fn encode(&self, tls: bool, scramble: &[u8]) -> Vec<u8> {
        let mut payload = [&self.encode_start(tls)[..], &self.user, &[0]].concat();
        payload.put_lenenc_str(scramble);
        if !self.schema.is_empty() {
            payload.extend([&self.schema[..], &[0]].concat());
        }
        payload.extend([CACHING_SHA2, &[0]].concat());

        // The router's attribute comes first, because the server truncates the list.
        let mut attributes = Vec::new();
        attributes.put_lenenc_str(SESSION_ATTRIBUTE.as_bytes());
        attributes.put_lenenc_str(self.router.as_bytes());
        attributes.extend(&self.attributes);
        payload.put_lenenc_str(&attributes);
        payload
    }
}

/// Asks a client to start over with `caching_sha2_password`.
pub(super) fn auth_switch(nonce: &[u8]) -> Vec<u8> {
    [&[EOF], CACHING_SHA2, &[0], nonce, &[0]].concat()
}
