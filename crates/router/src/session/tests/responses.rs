//! Finding the end of a response.

use super::super::reports::Reports;
use super::super::response::{Expect, Response};
use super::super::wire::{Capabilities, EOF, MAX_PAYLOAD, OK, com};
use super::{CLASSIC, COLUMN, DEADLOCK, MODERN, end, framed, ok, reporting, result_set};

const LOCAL_INFILE: u8 = 0xfb;
const MORE_RESULTS: u8 = 8;
const CURSOR_EXISTS: u8 = 0x40;

/// Feeds the payloads in pieces of `step` bytes, and asserts that the response pauses exactly after the last.
fn follow(command: u8, capabilities: Capabilities, payloads: &[Vec<u8>], step: usize) -> (Response, Vec<u8>) {
    let mut response = Response::to(&[command], capabilities);
    let (mut pending, mut forwarded) = (Vec::new(), Vec::new());
    response.statement_id = 7;
    for piece in framed(payloads).chunks(step) {
        assert!(!response.is_paused(), "it ended early");
        pending.extend(piece);
        let length = response.scan(&mut pending, &mut Reports::default()).unwrap();
        forwarded.extend(pending.drain(..length));
    }
    assert!(
        response.is_paused() && pending.is_empty(),
        "it has not ended: {response:?}"
    );
    (response, forwarded)
}

#[test]
fn response_ends_with_its_last_byte_however_it_is_split() {
    for capabilities in [MODERN, CLASSIC] {
        let rows = |rows, status| result_set(capabilities, rows, status);
        let mut failing = rows(&[b"\x011"], 0);
        *failing.last_mut().unwrap() = DEADLOCK.to_vec();
        for (command, payloads) in [
            (com::QUERY, vec![ok(2)]),
            (com::QUERY, vec![DEADLOCK.to_vec()]),
            (com::QUERY, failing),
            // An empty string begins like an OK packet, and NULL like a request for a file.
            (com::QUERY, rows(&[&[OK], &[LOCAL_INFILE]], 2)),
            (
                com::QUERY,
                [rows(&[], MORE_RESULTS), vec![ok(MORE_RESULTS)], rows(&[b"\x011"], 2)].concat(),
            ),
            (
                com::EXECUTE,
                vec![vec![1], COLUMN.to_vec(), end(capabilities, CURSOR_EXISTS)],
            ),
            (
                com::QUERY,
                vec![vec![1], COLUMN.to_vec(), end(CLASSIC, MORE_RESULTS), DEADLOCK.to_vec()],
            ),
            (com::FETCH, vec![vec![OK, 0, 1], end(capabilities, CURSOR_EXISTS)]),
            (com::STATISTICS, vec![b"Uptime: 1".to_vec()]),
        ] {
            for step in [1, 3, 1000] {
                let (response, forwarded) = follow(command, capabilities, &payloads, step);
                assert_eq!((response.expect, forwarded), (Expect::Nothing, framed(&payloads)));
            }
        }
    }
}

#[test]
fn result_of_a_call_follows_its_out_parameters() {
    const OUT_PARAMETERS: u8 = 0x10;

    for result in [ok(2), DEADLOCK.to_vec()] {
        let payloads = [
            vec![1],
            COLUMN.to_vec(),
            vec![EOF, 0, 0, MORE_RESULTS, OUT_PARAMETERS],
            vec![OK, 0, 1],
            end(CLASSIC, 2),
            result,
        ];
        let (_, forwarded) = follow(com::EXECUTE, CLASSIC, &payloads, 1);
        assert_eq!(forwarded, framed(&payloads));
    }
}

#[test]
fn continuation_of_a_large_row_is_not_taken_for_its_end() {
    for rest in [&[][..], &end(MODERN, 0), DEADLOCK] {
        let row = [&vec![EOF; MAX_PAYLOAD], rest].concat();
        let (response, _) = follow(com::QUERY, MODERN, &result_set(MODERN, &[&row], 2), 1 << 16);
        assert_eq!(response.outcome.error, None);
    }
}

#[test]
fn client_gets_the_routers_statement_id() {
    let prepared = |id| vec![OK, id, 0, 0, 0, 0, 0, 1, 0, 0, 2, 0];
    let (response, forwarded) = follow(com::PREPARE, MODERN, &[prepared(99), COLUMN.to_vec()], 1);
    assert_eq!(forwarded, framed(&[prepared(7), COLUMN.to_vec()]));
    assert_eq!(
        (response.outcome.prepared, response.outcome.warnings),
        (Some((99, 1)), 2)
    );
}

#[test]
fn request_for_a_file_pauses_the_response() {
    assert_eq!(
        follow(com::QUERY, MODERN, &[b"\xfb/tmp/rows".to_vec()], 1).0.expect,
        Expect::Upload
    );
}

#[test]
fn client_gets_only_the_reports_that_it_asked_for() {
    for (are_wanted, wanted_variables, message, expected) in [
        (false, "*", &b""[..], &b"\0\0\0\x02\0\0\0"[..]),
        (false, "*", b"hi", b"\0\0\0\x02\0\0\0\x02hi"),
        (true, "b", b"", b"\0\0\0\x02\x40\0\0\0\x04\x01\x02\x01s"),
        (true, "b, A", b"hi", &reporting(b"hi")),
    ] {
        let mut reports = Reports {
            are_wanted,
            wanted_variables: wanted_variables.to_owned(),
            ..Reports::default()
        };
        let mut bytes = framed(&[reporting(message)]);
        let length = Response::to(&[com::QUERY], MODERN)
            .scan(&mut bytes, &mut reports)
            .unwrap();
        assert_eq!((length, &bytes), (bytes.len(), &framed(&[expected.to_vec()])));
        assert!(reports.variables.contains("a") && reports.context.schema == b"s");
    }
}

#[test]
fn only_a_whole_response_is_a_refusal() {
    let error = |option: &str| [&b"\xff\x0a\x05#HY000running with the "[..], option.as_bytes()].concat();
    for (payloads, expected) in [
        (vec![error("--read-only")], true),
        (vec![error("--super-read-only")], true),
        (vec![error("--secure-file-priv")], false),
        (vec![ok(MORE_RESULTS), error("--read-only")], false),
    ] {
        assert_eq!(follow(com::QUERY, MODERN, &payloads, 1).0.outcome.is_refusal, expected);
    }
}
