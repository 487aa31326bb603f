//! Tests the probe that the live suite uses to detect two writable servers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use support::probe::{Probed, Sample, spans};

fn sample(base: Instant, asked: u64, writable: bool, sets: u64) -> Sample {
    let at = |ms| base + Duration::from_millis(ms);
    Sample {
        asked: at(asked),
        answered: at(asked + 2),
        writable,
        sets: Some(sets),
        connection: 0,
    }
}

fn probed(base: Instant, one: Vec<Sample>, other: Vec<Sample>) -> Probed {
    Probed {
        started: base,
        samples: BTreeMap::from([("a".into(), one), ("b".into(), other)]),
    }
}

#[test]
fn two_writers_are_seen() {
    let base = Instant::now();
    let yes = |asked| sample(base, asked, true, 1);
    assert!(
        probed(base, vec![yes(0), yes(10)], vec![yes(5)]).overlap().is_some(),
        "within a span"
    );
    let meet = probed(base, vec![yes(0), yes(10), yes(20)], vec![yes(9), yes(19)]);
    assert!(meet.overlap().is_some(), "spans meet");
    // The overlap runs from the later first response to the earlier last query.
    assert_eq!(meet.overlapping(), Duration::from_millis(8));
}

#[test]
fn switchover_raises_no_alarm() {
    let base = Instant::now();
    let yes = |asked| sample(base, asked, true, 1);
    let no = |asked| sample(base, asked, false, 2);
    assert_eq!(
        probed(base, vec![yes(0), yes(10), no(20)], vec![no(11), yes(21), yes(31)]).overlap(),
        None
    );
    // The query windows overlap, but the servers may have been writable one after the other.
    assert_eq!(
        probed(base, vec![yes(10), no(20)], vec![no(1), yes(11)]).overlap(),
        None
    );
    // "a" was read-only between its two samples, so "b" may have been the only writer.
    let again = vec![yes(0), sample(base, 10, true, 3)];
    assert_eq!(probed(base, again, vec![yes(5)]).overlap(), None);
}

#[test]
fn an_answer_without_a_counter_proves_only_an_instant() {
    let base = Instant::now();
    let yes = |asked| sample(base, asked, true, 1);
    let unknown = |asked| Sample {
        sets: None,
        ..yes(asked)
    };
    assert_eq!(spans(&[unknown(0), unknown(10)]), []);
    assert!(
        probed(base, vec![yes(0), yes(10)], vec![unknown(5)])
            .overlap()
            .is_some()
    );
}

#[test]
fn a_restart_breaks_a_span() {
    let base = Instant::now();
    let restarted = Sample {
        connection: 1,
        ..sample(base, 10, true, 1)
    };
    assert_eq!(spans(&[sample(base, 0, true, 1), restarted]), []);
}
