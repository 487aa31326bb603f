//! Fuzz targets, selected by `FUZZ_TARGET`; see `tests/run fuzz`. An ordinary build replays the files it is given.

#![allow(unexpected_cfgs, reason = "tests/fuzz/instrument sets `fuzzing`")]
#![allow(clippy::unwrap_used, reason = "a panic reports a finding")]
#![cfg_attr(fuzzing, no_main)]

mod records;

use std::io::Cursor;
use std::sync::LazyLock;

use fixtures::world;
use mysql_ha_agent::{binlog, config};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::report::health_checks::LoopSnapshot;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| match std::env::var("FUZZ_TARGET").as_deref() {
    Ok("binlog") => binlog_file,
    Ok("config") => configuration,
    Ok("gtid") => gtid_sets,
    Ok("http") => http_request,
    Ok("records") => records::fuzz,
    _ => panic!("set FUZZ_TARGET to the name of a directory in tests/fuzz/seeds"),
});

#[cfg(not(fuzzing))]
fn main() {
    std::env::args()
        .skip(1)
        .for_each(|file| TARGET(&std::fs::read(file).unwrap()));
}

/// libFuzzer's entry point. A panic cannot unwind out of it and aborts, which libFuzzer reports.
#[cfg(fuzzing)]
#[allow(unsafe_code)]
#[unsafe(export_name = "LLVMFuzzerTestOneInput")]
unsafe extern "C" fn test_one_input(data: *const u8, length: usize) -> i32 {
    // SAFETY: libFuzzer passes a non-null pointer to `length` bytes that outlive the call.
    TARGET(unsafe { std::slice::from_raw_parts(data, length) });
    0
}

fn binlog_file(data: &[u8]) {
    let set: GtidSet = "061126ad-4e48-4e7a-8acd-d326c2209ca1:1-4".parse().unwrap();
    let length = data.len() as u64;
    for file in [data, &with_checksums(data)] {
        let _ = binlog::head::read(Cursor::new(file), length);
        let _ = binlog::extract::read_preamble(Cursor::new(file), length);
        let _ = binlog::extract::read(Cursor::new(file), length, &set, "mysql_ha", 100);
        if let Ok(tail) = binlog::tail::read(Cursor::new(file), length, &set, || false) {
            assert!(tail.whole <= length);
        }
    }
}

/// Corrects the end position and checksum of each event, so that mutations reach the event parsers.
fn with_checksums(data: &[u8]) -> Vec<u8> {
    const SMALLEST_EVENT: usize = 19 + 4;
    let (mut file, mut start) = (data.to_vec(), 4);
    while let Some(length) = file.get(start + 9..start + 13) {
        let length = u32::from_le_bytes(length.try_into().unwrap()) as usize;
        let Some(event) = file.get_mut(start..start + length).filter(|_| length >= SMALLEST_EVENT) else {
            break;
        };
        start += length;
        event[13..17].copy_from_slice(&(start as u32).to_le_bytes());
        // The checksum does not cover the in-use flag.
        let mut covered = event[..length - 4].to_vec();
        covered[17] &= !1;
        event[length - 4..].copy_from_slice(&crc32fast::hash(&covered).to_le_bytes());
    }
    file
}

fn configuration(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match config::parse(&text, "agent.yaml", &|_| Some("secret".to_owned())) {
        Ok(config) => drop(config.reloaded(&config).masked_yaml()),
        Err(errors) => assert!(!errors.to_string().is_empty()),
    }
}

/// The input is two sets, separated by `|`.
fn gtid_sets(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (left, right) = text.split_once('|').unwrap_or((&text, ""));
    let (Ok(left), Ok(right)) = (left.parse::<GtidSet>(), right.parse::<GtidSet>()) else {
        return;
    };
    assert_eq!(left.to_string().parse::<GtidSet>().unwrap(), left);
    let (union, difference) = (left.union(&right), left.subtract(&right));
    assert!(union.contains(&left) && union.contains(&right) && union.count() >= left.count());
    assert_eq!(difference.union(&right), union);
    assert_eq!(difference.is_empty(), right.contains(&left));
}

/// The input is `METHOD TARGET`. Parsing the rest of a request is left to hyper.
fn http_request(data: &[u8]) {
    static REPLICA: LazyLock<LoopSnapshot> = LazyLock::new(|| records::step(world::replica()));
    let text = String::from_utf8_lossy(data);
    let Some((method, target)) = text.trim_end().split_once(' ') else {
        return;
    };
    if let (Ok(method), Ok(uri)) = (method.parse(), target.parse()) {
        records::request(&REPLICA, &[], &method, &uri);
    }
}
