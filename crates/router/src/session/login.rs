//! Obtains a client's password, and logs in to a server with it. The server decides every login.

use std::io;

use mysql_common::scramble::{scramble_native, scramble_sha256};
use mysql_ha_topology::model::message::Message;
use zeroize::Zeroizing;

use super::error_code::UNSUPPORTED_AUTH_PLUGIN;
use super::handshake::{self, CACHING_SHA2, Greeting, NONCE_BYTES, Request};
use super::security::{self, Security};
use super::server::Server;
use super::stream::Stream;
use super::wire::{self, Capabilities, EOF, ERR, ErrorPacket, OK, ParseBuf, malformed};

/// The messages of `caching_sha2_password`. Those of a server follow `MORE_DATA`.
const MORE_DATA: u8 = 1;
const SEND_PUBLIC_KEY: u8 = 2;
const FAST_AUTH_SUCCEEDED: u8 = 3;
const SEND_PASSWORD: u8 = 4;
/// The request for the server's public key in `sha256_password`.
const SHA256_SEND_PUBLIC_KEY: u8 = 1;
/// More packets than any supported login needs.
const MAX_STEPS: usize = 8;

/// A password without its terminator. It is wiped when dropped.
pub(super) type Password = Zeroizing<Vec<u8>>;

type Credentials = (Request, Password);

/// The server's OK packet, or its refusal.
pub(super) type Answer<T = Vec<u8>> = Result<T, ErrorPacket>;
/// An [`Answer`], unless the exchange fails.
pub(super) type LoginResult<T = Vec<u8>> = io::Result<Answer<T>>;

/// Greets a client, and returns its request and password.
pub(super) async fn accept(client: &mut Stream, greeting: &Greeting, security: &Security) -> io::Result<Credentials> {
    client.send(&greeting.encode()).await?;
    let mut payload = client.receive_secret().await?;

    let agreed = handshake::requested_capabilities(&payload) & greeting.capabilities;
    if agreed.contains(Capabilities::CLIENT_SSL) {
        client.start_tls(security.accept().await?).await?;
        payload = client.receive_secret().await?;
    }

    let missing = handshake::requested_capabilities(&payload) - greeting.capabilities;
    handshake::check_features(missing).map_err(io::Error::other)?;

    let (request, scramble) = Request::parse(&payload, greeting.capabilities).ok_or_else(|| malformed("handshake"))?;
    let password = ask_for_password(client, &greeting.nonce, scramble, security).await?;
    Ok((request, password))
}

/// Obtains the client's password through the full authentication of `caching_sha2_password`. `scramble` is the client's
/// answer to `nonce`, if it has already given one for that plugin.
pub(super) async fn ask_for_password(
    client: &mut Stream,
    nonce: &[u8],
    scramble: Option<&[u8]>,
    security: &Security,
) -> io::Result<Password> {
    let scramble_length = match scramble {
        Some(scramble) => scramble.len(),
        None => {
            client.send(&handshake::auth_switch(nonce)).await?;
            client.receive_secret().await?.len()
        }
    };
    let is_password_empty = scramble_length <= 1;
    if is_password_empty {
        return Ok(Password::default());
    }

    client.send(&[MORE_DATA, SEND_PASSWORD]).await?;
    let mut reply = client.receive_secret().await?;

    // A client may send its password as it is over TLS, or over a Unix socket, which has no addresses.
    let is_secure = client.is_encrypted() || client.socket.addresses().is_none();
    let wants_key = *reply == [SEND_PUBLIC_KEY];
    if wants_key {
        let key_packet = [&[MORE_DATA], security.public_key.as_bytes()].concat();
        client.send(&key_packet).await?;
        reply = client.receive_secret().await?;
    }

    if wants_key || !is_secure {
        let Some(decrypted) = security.decrypt(&reply, nonce) else {
            let message = Message::new("cannot decrypt the password")
                .with_hint("use TLS, or let the client request the public key");
            return Err(io::Error::other(message));
        };
        reply = decrypted;
    }

    // Remove the terminator.
    reply.pop_if(|last| *last == 0);
    Ok(reply)
}

/// Answers the server's greeting, and authenticates with `password`. Returns the server's OK packet or its refusal.
pub(super) async fn log_in(
    server: &mut Server,
    request: &Request,
    password: &[u8],
    tls: Option<&Security>,
) -> LoginResult {
    if !request.is_supported_by(&server.greeting) {
        return Err(io::Error::other(
            "the server lacks a protocol feature that the client uses",
        ));
    }
    if let Some(security) = tls {
        start_tls_if_offered(server, request, security).await?;
    }

    let Server { stream, greeting, .. } = server;
    let mut auth = Authentication {
        password,
        nonce: greeting.nonce.clone(),
        is_encrypted: stream.is_encrypted(),
        is_server_verified: tls.is_some_and(Security::verifies_servers),
    };
    stream
        .send(&request.encode(auth.is_encrypted, &auth.sha2_scramble()))
        .await?;

    for _ in 0..MAX_STEPS {
        let payload = stream.receive_secret().await?;
        let reply = match &payload[..] {
            [OK, ..] => return Ok(Ok(payload.to_vec())),
            [ERR, ..] => return Ok(Err(ErrorPacket(payload.to_vec()))),
            [MORE_DATA, FAST_AUTH_SUCCEEDED] => continue,
            [MORE_DATA, SEND_PASSWORD] if auth.is_encrypted => auth.terminated_password(),
            [MORE_DATA, SEND_PASSWORD] => vec![SEND_PUBLIC_KEY],
            [MORE_DATA, public_key @ ..] => auth.encrypted_password(public_key)?,
            [EOF, auth_switch @ ..] => {
                let mut buf = ParseBuf(auth_switch);
                let plugin = wire::c_string(&mut buf).ok_or_else(|| malformed("plugin name"))?;
                auth.nonce = buf.0.get(..NONCE_BYTES).unwrap_or(&greeting.nonce).to_vec();
                match auth.first_message(plugin) {
                    Ok(message) => message,
                    Err(unsupported) => return Ok(Err(unsupported)),
                }
            }
            _ => break,
        };
        stream.send(&Zeroizing::new(reply)).await?;
    }
    Err(malformed("login"))
}

/// Switches the connection to TLS if the server offers it. Fails if it does not, and servers must be verified.
async fn start_tls_if_offered(server: &mut Server, request: &Request, security: &Security) -> io::Result<()> {
    let offers_tls = server.greeting.capabilities.contains(Capabilities::CLIENT_SSL);
    if !offers_tls {
        // Without a CA, TLS is as optional as it is for MySQL's clients by default.
        if !security.verifies_servers() {
            return Ok(());
        }
        let message = Message::new("the server has TLS disabled").with_hint("enable it, or remove mysql.tls.ca_file");
        return Err(io::Error::other(message));
    }

    server.stream.send(&request.encode_start(true)).await?;
    if !server.stream.input.is_empty() {
        return Err(malformed("greeting"));
    }
    server.stream.start_tls(security.connect(&server.address).await?).await
}

/// Builds the messages that prove a password to a server.
struct Authentication<'a> {
    password: &'a [u8],
    /// The server's latest challenge.
    nonce: Vec<u8>,
    is_encrypted: bool,
    is_server_verified: bool,
}

impl Authentication<'_> {
    /// Returns the first message of `plugin`, or the error for the client if the router cannot use that plugin.
    fn first_message(&self, plugin: &[u8]) -> Result<Vec<u8>, ErrorPacket> {
        match plugin {
            CACHING_SHA2 => Ok(self.sha2_scramble()),
            b"mysql_native_password" => {
                let scramble = scramble_native(&self.nonce, self.password);
                Ok(scramble.map(Vec::from).unwrap_or_default())
            }
            b"sha256_password" if self.is_encrypted || self.password.is_empty() => Ok(self.terminated_password()),
            b"sha256_password" => Ok(vec![SHA256_SEND_PUBLIC_KEY]),
            b"mysql_clear_password" if self.is_server_verified => Ok(self.terminated_password()),
            _ => {
                let plugin = String::from_utf8_lossy(plugin);
                let text = format!("route.keep_sessions does not support the authentication plugin {plugin}");
                Err(ErrorPacket::new(UNSUPPORTED_AUTH_PLUGIN, "08004", &text))
            }
        }
    }

    /// Returns the scramble of `caching_sha2_password`, which is empty for an empty password.
    fn sha2_scramble(&self) -> Vec<u8> {
        scramble_sha256(&self.nonce, self.password)
            .map(Vec::from)
            .unwrap_or_default()
    }

    fn encrypted_password(&self, public_key: &[u8]) -> io::Result<Vec<u8>> {
        let password = Zeroizing::new(self.terminated_password());
        security::encrypt(&password, &self.nonce, public_key).ok_or_else(|| malformed("key"))
    }

    /// Returns a NUL-terminated copy of the password, which the caller must wipe.
    fn terminated_password(&self) -> Vec<u8> {
        [self.password, &[0]].concat()
    }
}
