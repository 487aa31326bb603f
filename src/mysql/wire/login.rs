//! The connection phase: greeting, TLS, and `caching_sha2_password` or `mysql_native_password`.

use std::io;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use aws_lc_rs::rsa::{OAEP_SHA1_MGF1SHA1, OaepPublicEncryptingKey, PublicEncryptingKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{ServerName, SubjectPublicKeyInfoDer};
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;

use super::packet::{Fields, OK, Packets, Stream, printable};
use super::{Client, Error, MAX_REPLY};

/// Memory for all packets of a login, in bytes.
const MAX_LOGIN: usize = 16 << 10;
const PROTOCOL_VERSION: u8 = 10;
const UTF8MB4_GENERAL_CI: u8 = 45;

const LONG_PASSWORD: u32 = 1;
const PROTOCOL_41: u32 = 1 << 9;
const SSL: u32 = 1 << 11;
const TRANSACTIONS: u32 = 1 << 13;
const SECURE_CONNECTION: u32 = 1 << 15;
const MULTI_STATEMENTS: u32 = 1 << 16;
const MULTI_RESULTS: u32 = 1 << 17;
const PLUGIN_AUTH: u32 = 1 << 19;
const DEPRECATE_EOF: u32 = 1 << 24;
/// Neither `LOCAL_FILES` nor compression is offered.
const CAPABILITIES: u32 = LONG_PASSWORD
    | PROTOCOL_41
    | TRANSACTIONS
    | SECURE_CONNECTION
    | MULTI_STATEMENTS
    | MULTI_RESULTS
    | PLUGIN_AUTH
    | DEPRECATE_EOF;

const CACHING_SHA2: &[u8] = b"caching_sha2_password";
const NATIVE: &[u8] = b"mysql_native_password";
const NONCE_LENGTH: usize = 20;
const AUTH_SWITCH: u8 = 0xfe;
const MORE_DATA: u8 = 1;
const REQUEST_PUBLIC_KEY: u8 = 2;
const FAST_AUTH_OK: u8 = 3;
const FULL_AUTH: u8 = 4;

/// How a connection is protected.
pub enum Transport<'a> {
    /// A Unix socket.
    Socket,
    /// TCP without TLS. The server is not verified.
    Plain,
    /// TLS. The server's certificate must be valid for this host.
    Tls(TlsConnector, &'a str),
}

impl Client {
    /// Logs in on a newly connected stream.
    ///
    /// # Errors
    /// The server refuses the account, cannot be verified, or violates the protocol.
    pub async fn login(
        stream: Box<dyn Stream>,
        transport: Transport<'_>,
        user: &str,
        password: &str,
    ) -> Result<Self, Error> {
        let mut packets = Packets::new(stream, MAX_LOGIN);
        let Greeting { id, capabilities, challenge } = Greeting::parse(&packets.read().await?)?;
        let mut response = response_header(&transport);
        if let Transport::Tls(connector, host) = &transport {
            if capabilities & SSL == 0 {
                return Err(Error::NoTls);
            }
            packets.write(&response).await?;
            let name = ServerName::try_from((*host).to_owned()).map_err(io::Error::other)?;
            // Discards the read buffer: bytes received before the handshake are not authenticated.
            let secured = connector.connect(name, packets.stream.into_inner()).await?;
            packets.stream = BufReader::new(Box::new(secured));
        }
        let proof = challenge.scramble(password);
        response.extend([user.as_bytes(), &[0, proof.len() as u8], &proof, challenge.plugin, &[0]].concat());
        packets.write(&response).await?;
        authenticate(&mut packets, challenge, &transport, password).await?;
        let client = Self { packets, id, idle: true };
        if capabilities & DEPRECATE_EOF == 0 {
            return Err(Error::Protocol("the server is too old; MySQL 8.0.26 or later is required"));
        }
        Ok(client)
    }
}

/// The fixed start of the handshake response. Sent alone, it requests TLS.
fn response_header(transport: &Transport<'_>) -> Vec<u8> {
    let capabilities = if matches!(transport, Transport::Tls(..)) { CAPABILITIES | SSL } else { CAPABILITIES };
    [capabilities.to_le_bytes().as_slice(), &(MAX_REPLY as u32).to_le_bytes(), &[UTF8MB4_GENERAL_CI], &[0; 23]].concat()
}

/// Handles the replies to the handshake response. The server may switch the plugin once.
async fn authenticate(
    packets: &mut Packets,
    mut challenge: Challenge,
    transport: &Transport<'_>,
    password: &str,
) -> Result<(), Error> {
    let mut reply = packets.read().await?;
    if let Some((&AUTH_SWITCH, request)) = reply.split_first() {
        challenge = Challenge::parse_switch(request)?;
        packets.write(&challenge.scramble(password)).await?;
        reply = packets.read().await?;
    }
    if let (CACHING_SHA2, &[MORE_DATA, step @ (FAST_AUTH_OK | FULL_AUTH)]) = (challenge.plugin, reply.as_slice()) {
        if step == FULL_AUTH {
            let mut secret = [password.as_bytes(), &[0]].concat();
            if matches!(transport, Transport::Plain) {
                packets.write(&[REQUEST_PUBLIC_KEY]).await?;
                let (masked, key) = (xor(&secret, &challenge.nonce), packets.read().await?);
                // AWS-LC seeds its random generator on first use, which takes about 100 ms of CPU time.
                secret = tokio::task::spawn_blocking(move || encrypt(&masked, &key))
                    .await
                    .map_err(io::Error::other)?
                    .ok_or(Error::Protocol("unusable RSA public key; 2048 to 8192 bits are required"))?;
            }
            packets.write(&secret).await?;
        }
        reply = packets.read().await?;
    }
    if reply.starts_with(&[OK]) { Ok(()) } else { Err(Error::Protocol("unexpected packet during login")) }
}

struct Greeting {
    id: u32,
    capabilities: u32,
    challenge: Challenge,
}

impl Greeting {
    fn parse(packet: &[u8]) -> Result<Self, Error> {
        let mut fields = Fields(packet);
        if fields.array()? != [PROTOCOL_VERSION] {
            return Err(Error::Protocol("not a MySQL greeting"));
        }
        let _server_version = fields.terminated()?;
        let id = u32::from_le_bytes(fields.array()?);
        let mut nonce = fields.take(8)?.to_vec();
        let [_filler, flags0, flags1, _charset, _status0, _status1, flags2, flags3, _nonce_length] = fields.array()?;
        let _reserved = fields.take(10)?;
        nonce.extend(fields.take(NONCE_LENGTH - nonce.len())?);
        fields.terminated()?;
        // This is only the server's default. It asks for a switch if the account uses another plugin.
        let plugin = if fields.0.starts_with(NATIVE) { NATIVE } else { CACHING_SHA2 };
        let capabilities = u32::from_le_bytes([flags0, flags1, flags2, flags3]);
        Ok(Self { id, capabilities, challenge: Challenge { plugin, nonce } })
    }
}

struct Challenge {
    plugin: &'static [u8],
    nonce: Vec<u8>,
}

impl Challenge {
    fn parse_switch(request: &[u8]) -> Result<Self, Error> {
        let mut fields = Fields(request);
        let plugin = match fields.terminated()? {
            CACHING_SHA2 => CACHING_SHA2,
            NATIVE => NATIVE,
            other => return Err(Error::AuthPlugin(printable(other))),
        };
        Ok(Self { plugin, nonce: fields.take(NONCE_LENGTH)?.to_vec() })
    }

    /// Returns the proof that we know the password.
    fn scramble(&self, password: &str) -> Vec<u8> {
        if password.is_empty() {
            return Vec::new();
        }
        let native = self.plugin == NATIVE;
        let hash = |bytes: &[u8]| digest(if native { &SHA1_FOR_LEGACY_USE_ONLY } else { &SHA256 }, bytes);
        let once = hash(password.as_bytes());
        let twice = hash(once.as_ref());
        let (nonce, twice) = (self.nonce.as_slice(), twice.as_ref());
        let salted = if native { [nonce, twice] } else { [twice, nonce] };
        xor(once.as_ref(), hash(&salted.concat()).as_ref())
    }
}

fn xor(bytes: &[u8], mask: &[u8]) -> Vec<u8> {
    bytes.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
}

/// Encrypts with the server's public key. AWS-LC limits the modulus and the exponent, and so the CPU time.
fn encrypt(secret: &[u8], key_packet: &[u8]) -> Option<Vec<u8>> {
    let der = SubjectPublicKeyInfoDer::from_pem_slice(key_packet.strip_prefix(&[MORE_DATA])?).ok()?;
    let key = OaepPublicEncryptingKey::new(PublicEncryptingKey::from_der(&der).ok()?).ok()?;
    let mut buffer = vec![0; key.ciphertext_size()];
    Some(key.encrypt(&OAEP_SHA1_MGF1SHA1, secret, &mut buffer, None).ok()?.to_vec())
}
