//! Damages valid exchanges in both directions. Nothing may panic or hang. `PROPTEST_CASES` sets the number of inputs.

use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::super::handshake::{Greeting, Request, auth_switch};
use super::super::login;
use super::super::reports::Reports;
use super::super::response::Response;
use super::super::security::{Security, SessionOptions};
use super::super::server::Server;
use super::super::state::SessionState;
use super::super::stream::Stream;
use super::super::tracker::Tracker;
use super::super::values::{Column, Rows};
use super::super::wire::{self, Capabilities, ERR, ErrorPacket, OK, Outcome, com};
use super::{CLASSIC, COLUMN, DEADLOCK, MODERN, framed, ok, reporting, result_set};
use crate::socket::Socket;

static SECURITY: LazyLock<Security> = LazyLock::new(|| Security::new(&SessionOptions::default()).unwrap());

/// Replaces a few ranges of one of `seeds`, often by bytes that mean a length.
fn damaged(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![any::<u8>(), select(&[0, 1, 0xfb, 0xfc, 0xfd, 0xfe, 0xff][..])];
    let edit = (
        any::<Index>(),
        prop_oneof![8 => 0..3_usize, 1 => Just(usize::MAX / 2)],
        vec(byte, 0..3),
    );
    (select(seeds), vec(edit, 0..4)).prop_map(|(mut bytes, edits)| {
        for (at, removed, inserted) in edits {
            let at = at.index(bytes.len() + 1);
            bytes.splice(at..bytes.len().min(at + removed), inserted);
        }
        bytes
    })
}

/// Damages the payloads of one of `exchanges`, or their framing.
fn damaged_exchange(exchanges: Vec<Vec<Vec<u8>>>) -> impl Strategy<Value = Vec<u8>> {
    let whole = damaged(exchanges.iter().map(|payloads| framed(payloads)).collect());
    let one = (select(exchanges), any::<Index>()).prop_flat_map(|(payloads, at)| {
        let at = at.index(payloads.len());
        damaged(vec![payloads[at].clone()])
            .prop_map(move |new| framed(&[&payloads[..at], &[new], &payloads[at + 1..]].concat()))
    });
    prop_oneof![whole, one]
}

/// Runs `work` on a socket whose peer sends `bytes` and then closes its side.
fn receiving(bytes: &[u8], work: impl AsyncFnOnce(Socket)) {
    let (ours, mut peer) = UnixStream::pair().unwrap();
    std::io::Write::write_all(&mut peer, bytes).unwrap();
    peer.shutdown(std::net::Shutdown::Write).unwrap();
    ours.set_nonblocking(true).unwrap();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(async {
            tokio::time::timeout(Duration::from_secs(60), work(Socket::new(ours).unwrap()))
                .await
                .expect("it ends at EOF");
        });
}

fn greeting() -> Greeting {
    let (version, nonce) = (b"9.7.4".to_vec(), vec![b'n'; 20]);
    Greeting {
        version,
        connection_id: 1,
        nonce,
        capabilities: Capabilities::all(),
        defaults: [255, 2, 0],
    }
}

fn client_logins() -> Vec<Vec<Vec<u8>>> {
    let mut request = Request::placeholder();
    request.schema = b"app".to_vec();
    let response = request.encode(false, &[1; 32]);
    vec![
        vec![response.clone(), b"secret\0".to_vec()],
        vec![response, vec![2], vec![7; 256]],
        vec![request.encode_start(true), b"\x16\x03\x01\0\x05hello".to_vec()],
    ]
}

/// A login, and the response to one query.
fn server_sessions() -> Vec<Vec<Vec<u8>>> {
    let key = [&[1], SECURITY.public_key.as_bytes()].concat();
    let logins = [
        vec![vec![1, 3]],
        vec![vec![1, 4], key],
        vec![auth_switch(&[1; 20])],
        vec![DEADLOCK.to_vec()],
    ];
    let rest = [vec![ok(2)], result_set(MODERN, &[b"\x011", b"\xfb"], 2)].concat();
    logins
        .map(|login| [vec![greeting().encode()], login, rest.clone()].concat())
        .to_vec()
}

fn responses() -> Vec<Vec<Vec<u8>>> {
    let prepared = vec![
        vec![OK, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0],
        COLUMN.to_vec(),
        COLUMN.to_vec(),
    ];
    vec![
        result_set(MODERN, &[b"\x011"], 8),
        result_set(CLASSIC, &[b"\x011"], 0),
        prepared,
        vec![reporting(b"hi")],
        vec![ok(8), DEADLOCK.to_vec()],
    ]
}

fn commands() -> Vec<Vec<u8>> {
    let commands: [&[u8]; 6] = [
        b"\x03\x02\x01\0\x01\x08\0\x01a\xfe\0\x01b12345678\x01xKILL QUERY 1",
        b"\x16SET @a = ?, NAMES utf8",
        b"\x17\x01\0\0\0\x08\x01\0\0\0\x01\0\x01\x01\0\0\x2a",
        b"\x17\x01\0\0\0\0\x01\0\0\0\x01\0\0\x2a",
        b"\x11app\0\x01xshop\0\xff\0plugin\0\x04\x01a\x01b",
        b"\x1a\x01\0\0\0",
    ];
    commands.map(Vec::from).to_vec()
}

fn sql() -> impl Strategy<Value = Vec<u8>> {
    let tokens = "set|global|transaction|kill|create|table|a|1|@|@@|.|,|(|)|;|'|\"|`|\\|/*|/*!|*/|-- |#|\n| |=|é";
    let text = vec(select(tokens.split('|').collect::<Vec<_>>()), 0..12);
    text.prop_map(|tokens| wire::query(MODERN, &tokens.concat()))
}

fn capabilities() -> impl Strategy<Value = Capabilities> {
    prop_oneof![3 => Just(MODERN), 1 => Just(CLASSIC)]
}

fn rows() -> impl Strategy<Value = Rows> {
    let value = proptest::option::of(damaged(vec![b"1".to_vec(), b"1.5".to_vec(), b"utf8mb4_bin".to_vec()]));
    let column = (any::<u16>(), select(&[0, 3, 5, 8, 246, 253][..]), any::<u8>());
    let column = column.prop_map(|(collation_id, field_type, flags)| Column {
        collation_id,
        field_type,
        flags,
    });
    (vec(column, 58..64), vec(vec(value, 58..64), 0..2)).prop_map(|(columns, rows)| Rows {
        columns,
        rows,
        ..Rows::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn login_from_a_client(bytes in damaged_exchange(client_logins())) {
        receiving(&bytes, async |socket| drop(login::accept(&mut Stream::new(socket), &greeting(), &SECURITY).await));
    }

    #[test]
    fn commands_from_a_client(
        steps in vec((prop_oneof![damaged(commands()), sql()], any::<bool>()), 0..8),
        capabilities in capabilities(),
    ) {
        let mut tracker = Tracker::default();
        for (payload, moves) in std::iter::once((commands().remove(1), false)).chain(steps) {
            Request::placeholder().change_user(&payload);
            let mut command = tracker.read(payload, capabilities);
            tracker.send(&mut command, capabilities);
            let prepared = (command.kind() == Some(com::PREPARE)).then_some((1, 1));
            tracker.finish(&mut command, Outcome { prepared, ..Outcome::default() });
            let _ = SessionState::new(&tracker.reports, &tracker.user_variables, &Rows::default()).map(|it| it.query());
            if moves {
                tracker.moved();
            }
        }
    }

    #[test]
    fn login_and_reply_from_a_server(bytes in damaged_exchange(server_sessions())) {
        receiving(&bytes, async |socket| {
            let Ok(Ok(mut server)) = Server::greeted((socket, "db1:3306".to_owned())).await else { return };
            server.greeting.for_client(1).encode();
            let _ = login::log_in(&mut server, &Request::placeholder(), b"secret", None).await;
            let _ = server.run(&[wire::query(MODERN, "SELECT 1")], MODERN, &mut Reports::default()).await;
        });
    }

    #[test]
    fn responses_from_a_server(
        bytes in damaged_exchange(responses()),
        command in select(&[com::QUERY, com::PREPARE, com::FETCH][..]),
        capabilities in capabilities(),
        step in 1..50_usize,
    ) {
        let scan = |step| {
            let (mut response, mut pending, mut forwarded) = (Response::to(&[command], capabilities), Vec::new(), Vec::new());
            for piece in bytes.chunks(step) {
                pending.extend(piece);
                let length = response.scan(&mut pending, &mut Reports::default()).ok()?;
                forwarded.extend(pending.drain(..length));
            }
            Some((forwarded, response.expect))
        };
        prop_assert_eq!(scan(step), scan(usize::MAX));
        let _ = ErrorPacket([&[ERR], &bytes[..]].concat()).to_string();
    }

    #[test]
    fn session_state_from_a_server(values in rows(), counters in rows()) {
        let tracker = Tracker::default();
        let _ = SessionState::new(&tracker.reports, &tracker.user_variables, &counters);
        let mut state = SessionState::new(&tracker.reports, &tracker.user_variables, &Rows::default()).unwrap();
        if state.read(&values).is_ok() {
            let _ = (state.lift_limit(), state.restore(MODERN), state.verify(&counters));
        }
        let _ = tracker.seen.check(&counters, false);
    }
}
