//! Obtains a client's password, and logs in to a server with it. The server decides every login.

use std::io;

use mysql_common::scramble::{scramble_native, scramble_sha256};
use mysql_ha_topology::model::message::Message;
use zeroize::Zeroizing;

use super::handshake::{self, CACHING_SHA2, Greeting, Request};
use super::security::{self, Security};
use super::server::Server;
use super::stream::Stream;
use super::wire::{self, Capabilities, EOF, ERR, ErrorPacket, OK, ParseBuf, malformed};

/// The messages of `caching_sha2_password`. Those of a server follow `MORE_DATA`.
const MORE_DATA: u8 = 1;
const SEND_PUBLIC_KEY: u8 = 2;
const FAST_AUTH_SUCCEEDED: u8 = 3;
const SEND_PASSWORD: u8 = 4;
/// More packets than any supported login needs.
const MAX_STEPS: usize = 8;

/// A password without its terminator. It is wiped when dropped.
pub(super) type Password = Zeroizing<Vec<u8>>;

type Credentials = (Request, Password);

/// The server's OK packet, or its refusal.
pub(super) type Answer<T = Vec<u8>> = Result<T, ErrorPacket>;
/// An [`Answer`], unless the exchange fails.
pub(super) type Verdict<T = Vec<u8>> = io::Result<Answer<T>>;

/// Greets a client, and returns its request and password.
pub(super) async fn accept(client: &mut Stream, greeting: &Greeting, security: &Security) -> io::Result<Credentials> {
    client.send(&greeting.encode()).await?;
    let mut payload = client.receive_secret().await?;
    if (handshake::asked(&payload) & greeting.capabilities).contains(Capabilities::CLIENT_SSL) {
        client.start_tls(security.accept().await?).await?;
        payload = client.receive_secret().await?;
    }
    handshake::check_features(handshake::asked(&payload) - greeting.capabilities).map_err(io::Error::other)?;
    let (request, scramble) = Request::parse(&payload, greeting.capabilities).ok_or_else(|| malformed("handshake"))?;
    Ok((
        request,
        ask_for_password(client, &greeting.nonce, scramble, security).await?,
    ))
}

/// `scramble` is the client's answer to `nonce`, if it has given one for `caching_sha2_password`.
pub(super) async fn ask_for_password(
    client: &mut Stream,
    nonce: &[u8],
    scramble: Option<&[u8]>,
    security: &Security,
) -> io::Result<Password> {
    let length = match scramble {
        Some(scramble) => scramble.len(),
        None => {
            client.send(&handshake::auth_switch(nonce)).await?;
            client.receive_secret().await?.len()
        }
    };
    if length <= 1 {
        return Ok(Password::default());
    }
    client.send(&[MORE_DATA, SEND_PASSWORD]).await?;
    let mut reply = client.receive_secret().await?;
    let is_secure = client.is_encrypted() || client.socket.addresses().is_none();
    let wants_key = *reply == [SEND_PUBLIC_KEY];
    if wants_key {
        client
            .send(&[&[MORE_DATA], security.public_key.as_bytes()].concat())
            .await?;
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
    reply.pop_if(|last| *last == 0);
    Ok(reply)
}

/// Answers the server's greeting.
pub(super) async fn log_in(to: &mut Server, request: &Request, password: &[u8], tls: Option<&Security>) -> Verdict {
    let Server {
        stream: server,
        address,
        greeting,
    } = to;
    if !request.is_supported_by(greeting) {
        return Err(io::Error::other(
            "the server lacks a protocol feature that the client uses",
        ));
    }
    // Without a CA, TLS is as optional as it is for MySQL's clients by default.
    let offers_tls = greeting.capabilities.contains(Capabilities::CLIENT_SSL);
    let is_verified = tls.is_some_and(Security::verifies_servers);
    if is_verified && !offers_tls {
        let message = Message::new("the server has TLS disabled").with_hint("enable it, or remove mysql.tls.ca_file");
        return Err(io::Error::other(message));
    }
    if let Some(security) = tls.filter(|_| offers_tls) {
        server.send(&request.encode_start(true)).await?;
        if !server.input.is_empty() {
            return Err(malformed("greeting"));
        }
        server.start_tls(security.connect(address).await?).await?;
    }
    let (is_encrypted, mut nonce) = (server.is_encrypted(), greeting.nonce.clone());
    let terminated = Zeroizing::new([password, &[0]].concat());
    let sha256 = |nonce: &[u8]| scramble_sha256(nonce, password).map(Vec::from).unwrap_or_default();
    server.send(&request.encode(is_encrypted, &sha256(&nonce))).await?;
    for _ in 0..MAX_STEPS {
        let payload = server.receive_secret().await?;
        let reply = match &payload[..] {
            [OK, ..] => return Ok(Ok(payload.to_vec())),
            [ERR, ..] => return Ok(Err(ErrorPacket(payload.to_vec()))),
            [MORE_DATA, FAST_AUTH_SUCCEEDED] => continue,
            [MORE_DATA, SEND_PASSWORD] if is_encrypted => terminated.to_vec(),
            [MORE_DATA, SEND_PASSWORD] => vec![SEND_PUBLIC_KEY],
            [MORE_DATA, key @ ..] => security::encrypt(&terminated, &nonce, key).ok_or_else(|| malformed("key"))?,
            [EOF, switch @ ..] => {
                let mut buf = ParseBuf(switch);
                let plugin = wire::c_string(&mut buf).ok_or_else(|| malformed("plugin name"))?;
                nonce = buf.0.get(..20).unwrap_or(&greeting.nonce).to_vec();
                match plugin {
                    CACHING_SHA2 => sha256(&nonce),
                    b"mysql_native_password" => scramble_native(&nonce, password).map(Vec::from).unwrap_or_default(),
                    b"sha256_password" if is_encrypted || password.is_empty() => terminated.to_vec(),
                    // This plugin's request for the public key.
                    b"sha256_password" => vec![1],
                    b"mysql_clear_password" if is_verified => terminated.to_vec(),
                    _ => {
                        let plugin = String::from_utf8_lossy(plugin);
                        let text = format!("route.keep_sessions does not support the authentication plugin {plugin}");
                        return Ok(Err(ErrorPacket::new(1251, "08004", &text)));
                    }
                }
            }
            _ => break,
        };
        server.send(&Zeroizing::new(reply)).await?;
    }
    Err(malformed("login"))
}
