//! A fake MySQL server that misbehaves at a chosen stage of the protocol.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const OK: &[u8] = b"\0\0\0\x02\0\0\0";
const COLUMN: &[u8] = b"\x03def\0\0\0\x01a\0\x0c\x2d\0\0\0\0\0\xfd\0\0\0\0\0";
const GREETING: &[u8] = b"\n9.0.0\0\x01\0\0\0aaaaaaaa\0\xff\xf7\x2d\x02\0\xff\x01\x15\0\0\0\0\0\0\0\0\0\0\
                          bbbbbbbbbbbb\0caching_sha2_password\0";

#[derive(Clone)]
enum Step {
    Receive,
    Send(Vec<u8>),
}

/// Each attack's name and script. Resource exhaustion is not covered: see docs/reference/security.md.
fn attacks() -> Vec<(&'static str, Vec<Step>)> {
    use Step::Receive;
    let send = |payload: &[u8]| Step::Send(payload.to_vec());
    let login = |rest: &[Step]| [&[send(GREETING), Receive], rest].concat();
    let key = |key: &[u8]| login(&[send(b"\x01\x04"), Receive, send(key)]);
    let query = |rest: &[Step]| login(&[&[send(OK), Receive], rest].concat());
    let rows = |row: Step| query(&[send(b"\x01"), send(COLUMN), row]);
    let switch = |plugin: &str| send(&[b"\xfe", plugin.as_bytes(), b"\0", &[b'n'; 32]].concat());
    let native = switch("mysql_native_password");
    let padded = |start: &[u8]| [start, &[b'x'; 0xffff]].concat();
    vec![
        ("short-greeting", vec![send(&GREETING[..20])]),
        ("garbage-key", key(b"\x01garbage")),
        ("empty-key", key(b"")),
        (
            "invalid-der",
            key(b"\x01-----BEGIN PUBLIC KEY-----\nMAA=\n-----END PUBLIC KEY-----\n"),
        ),
        ("huge-key", key(&padded(b"\x01"))),
        ("cleartext", login(&[switch("mysql_clear_password")])),
        ("ed25519", login(&[switch("client_ed25519")])),
        (
            "empty-nonce",
            login(&[
                send(b"\xfecaching_sha2_password\0"),
                Receive,
                send(b"\x01\x04"),
                Receive,
                send(b"\x01key"),
            ]),
        ),
        ("second-switch", login(&[native.clone(), Receive, native])),
        ("local-infile", query(&[send(b"\xfb/etc/passwd")])),
        ("no-columns", query(&[send(b"\xfc\0\0")])),
        ("short-column", query(&[send(b"\x01"), send(b"\x09def")])),
        ("short-row", rows(send(b"\xfd\xff\xff\xffx"))),
        ("long-error", query(&[send(&padded(b"\xff\x01\x04#HY000"))])),
    ]
}

pub(super) struct Peer {
    pub(super) name: &'static str,
    pub(super) address: String,
    /// The client's address and all it sent, for each connection that it has closed.
    closed: Mutex<Vec<(IpAddr, Vec<u8>)>>,
}

impl Peer {
    /// Starts one server for each attack. They end with the runtime.
    pub(super) async fn start_all(ip: IpAddr) -> Vec<Arc<Self>> {
        let mut peers = Vec::new();
        for (name, script) in attacks() {
            let listener = TcpListener::bind((ip, 0)).await.expect("a port is free");
            let address = listener.local_addr().expect("the socket is bound").to_string();
            let peer = Arc::new(Self {
                name,
                address,
                closed: Mutex::default(),
            });
            peers.push(peer.clone());
            tokio::spawn(async move {
                while let Ok((stream, client)) = listener.accept().await {
                    let (peer, script) = (peer.clone(), script.clone());
                    tokio::spawn(async move {
                        let mut received = Vec::new();
                        let _ = play(stream, &script, &mut received).await;
                        peer.closed.lock().expect("not poisoned").push((client.ip(), received));
                    });
                }
            });
        }
        peers
    }

    /// Returns whether a client has sent a statement on a connection that is now closed.
    pub(super) fn was_queried(&self) -> bool {
        let closed = self.closed.lock().expect("not poisoned");
        closed
            .iter()
            .any(|(_, received)| String::from_utf8_lossy(received).contains("SET SESSION"))
    }

    /// Returns the number of closed connections. Panics if one carried a password or the requested file.
    pub(super) fn closed_connections(&self) -> usize {
        let closed = self.closed.lock().expect("not poisoned");
        for (client, received) in closed.iter() {
            let text = String::from_utf8_lossy(received);
            assert!(
                !text.contains("secret") && !text.contains("root:"),
                "{client} sent to {}: {text}",
                self.name
            );
        }
        closed.len()
    }
}

async fn play(mut stream: TcpStream, script: &[Step], received: &mut Vec<u8>) -> io::Result<()> {
    let mut sequence = 0u8;
    for step in script {
        match step {
            Step::Receive => {
                let header = stream.read_u32_le().await?;
                sequence = (header >> 24) as u8 + 1;
                (&mut stream)
                    .take((header & 0xff_ffff).into())
                    .read_to_end(received)
                    .await?;
            }
            Step::Send(payload) => write_packet(&mut stream, &mut sequence, payload).await?,
        }
    }
    stream.read_to_end(received).await.map(drop)
}

async fn write_packet(stream: &mut TcpStream, sequence: &mut u8, payload: &[u8]) -> io::Result<()> {
    let packet = [&payload.len().to_le_bytes()[..3], &[*sequence], payload].concat();
    *sequence = sequence.wrapping_add(1);
    stream.write_all(&packet).await
}
