//! Tests a real 9.7.4 binlog with every truncation and bit flip. An insert, a `CREATE TABLE` and an `XA PREPARE` were
//! in flight when its server was killed. A prototype of `tests/integration/mysql/prestart.rs` produced it.

use proptest::prelude::*;

use super::event::{BinlogError, kind, read_u32};
use super::{head, tail};
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::rewind::{Cut, Ending, FileId, LastSeen, NoRewind, Tail, cut};

const FILE: &[u8] = include_bytes!("in_flight.binlog");
const UUID: &str = "061126ad-4e48-4e7a-8acd-d326c2209ca1";
/// Where the first transaction in flight begins, and the ends of all three.
const ENDS: [u64; 4] = [1134, 1401, 1603, 1975];
/// The byte with the in-use flag, the only bit that no checksum covers.
const IN_USE_AT: usize = 4 + 17;

fn set(numbers: impl IntoIterator<Item = u64>) -> GtidSet {
    GtidSet::of_intervals(numbers.into_iter().map(|number| (UUID.to_owned(), number, number))).unwrap()
}

fn read(bytes: &[u8], executed: &GtidSet) -> Result<Tail, BinlogError> {
    tail::read(bytes, bytes.len() as u64, executed, || false)
}

fn decide(tail: &Tail, executed: &GtidSet) -> Result<Cut, NoRewind> {
    let last_seen = LastSeen {
        cluster: "c".into(),
        server_uuid: UUID.into(),
        files: ServerFiles::default(),
        incarnation: FileId { inode: 1, born: 1 },
        synced: true,
        wrote: None,
        unmanaged_replicas: Vec::new(),
        log: None,
        answers: false,
        ending: false,
        former: None,
    };
    cut(tail, &last_seen, executed, &ClusterSnapshot::default(), (9, 7, 4))
}

#[test]
fn parses_the_whole_file() {
    let head = head::read(FILE, FILE.len() as u64).unwrap();
    assert!(head.in_use && head.version == (9, 7, 4), "{head:?}");
    let tail = read(FILE, &set(1..=4)).unwrap();
    let actual: Vec<_> = tail
        .transactions
        .iter()
        .map(|transaction| (transaction.at, transaction.ending.clone(), transaction.missing))
        .collect();
    let expected = [
        (ENDS[0], Ending::Xid, true),
        (ENDS[1], Ending::Definition, true),
        (ENDS[2], Ending::XaPrepare, true),
    ];
    assert_eq!(
        (actual, tail.whole, tail.head),
        (expected.to_vec(), ENDS[3], head.end + 31)
    );
    assert_eq!(decide(&tail, &set(1..=4)).unwrap().gtids, set(5..=7));
    assert!(read(FILE, &set(1..=7)).unwrap().transactions.is_empty());
}

/// At every length, the rewind removes the in-flight transactions and nothing before them.
#[test]
fn truncated_file_is_cut_at_the_same_offset_or_not_at_all() {
    for length in 0..FILE.len() {
        let executed = set(1..=4);
        let at = length as u64;
        match read(&FILE[..length], &executed).map(|tail| decide(&tail, &executed)) {
            Ok(Ok(cut)) => {
                assert!(
                    at >= ENDS[1] && cut.at == ENDS[0] && cut.whole <= at,
                    "{length}: {cut:?}"
                );
                assert!(ENDS[1..].contains(&cut.whole), "{length}: {cut:?}");
            }
            Ok(Err(refusal)) => {
                assert!(
                    at < ENDS[1] && refusal.rule == RewindRule::NothingMissing,
                    "{length}: {refusal:?}"
                )
            }
            // Too short for the header events.
            Err(error) => assert!(at < 158, "{length}: {error}"),
        }
    }
}

#[test]
fn any_bit_flip_is_rejected() {
    for (at, bit) in (0..FILE.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut bytes = FILE.to_vec();
        bytes[at] ^= 1 << bit;
        let parsed = read(&bytes, &set(1..=4)).is_ok();
        assert_eq!(parsed, (at, bit) == (IN_USE_AT, 0), "bit {bit} of byte {at}");
    }
}

#[test]
fn a_file_without_checksums_or_with_an_unknown_event_is_refused() {
    // Set the checksum algorithm to NONE.
    let mut bytes = FILE.to_vec();
    rewrite(&mut bytes, 4, |event| event[123 - 5] = 0);
    assert!(matches!(read(&bytes, &set(1..=4)), Err(BinlogError::NoChecksums)));
    let mut bytes = FILE.to_vec();
    rewrite(&mut bytes, 1330, |event| event[4] = 99);
    assert!(matches!(
        read(&bytes, &set(1..=4)),
        Err(BinlogError::Unknown { at: 1330, kind: 99 })
    ));
    // Encrypted files have a different magic number.
    let mut bytes = FILE.to_vec();
    bytes[0] = 0xfd;
    assert!(matches!(read(&bytes, &set(1..=4)), Err(BinlogError::Encrypted)));
}

/// The insert without its GTID event: `BEGIN`, table map, rows and XID, without checksums.
fn insert_events() -> (usize, Vec<Vec<u8>>) {
    let length = |at: usize| read_u32(FILE, at + 9) as usize;
    let start = ENDS[0] as usize + length(ENDS[0] as usize);
    let starts = std::iter::successors(Some(start), |at| Some(at + length(*at)));
    let events = starts.take_while(|at| *at < ENDS[1] as usize).map(|at| {
        let mut event = FILE[at..at + length(at) - 4].to_vec();
        event[9..13].copy_from_slice(&(length(at) as u32 - 4).to_le_bytes());
        event
    });
    (start, events.collect())
}

/// Returns the first `at` bytes of the file, followed by one event.
fn with_event(at: usize, kind: u8, body: &[u8]) -> Vec<u8> {
    let length = 19 + body.len() as u32 + 4;
    let (size, end) = (length.to_le_bytes(), (at as u32 + length).to_le_bytes());
    let mut bytes = [
        &FILE[..at],
        &[0; 4],
        &[kind],
        &[0; 4],
        &size,
        &end,
        &[0; 2],
        body,
        &[0; 4],
    ]
    .concat();
    rewrite(&mut bytes, at, |_| {});
    bytes
}

#[test]
fn a_payload_must_hold_exactly_one_intact_transaction() {
    let (at, events) = insert_events();
    let file = |events: &[u8]| {
        let frame = ruzstd::encoding::compress_to_vec(events, ruzstd::encoding::CompressionLevel::Fastest);
        let size = (events.len() as u16).to_le_bytes();
        with_event(
            at,
            kind::TRANSACTION_PAYLOAD,
            &[&[2, 1, 0, 3, 3, 252][..], &size, &[0], &frame].concat(),
        )
    };
    let (complete, executed) = (events.concat(), set(1..=4));
    let bytes = file(&complete);
    let cut = decide(&read(&bytes, &executed).unwrap(), &executed).unwrap();
    assert_eq!((cut.at, cut.whole, cut.gtids), (ENDS[0], bytes.len() as u64, set([5])));
    for invalid in [
        events[..events.len() - 1].concat(),
        events[1..].concat(),
        complete.repeat(2),
    ] {
        assert!(matches!(
            read(&file(&invalid), &executed),
            Err(BinlogError::Malformed { .. })
        ));
    }
    for (at, bit) in (at..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 1 << bit;
        assert!(read(&corrupt, &executed).is_err(), "bit {bit} of byte {at}");
    }
}

/// Changes the event at `at` and recomputes its checksum.
fn rewrite(bytes: &mut [u8], at: usize, change: impl FnOnce(&mut [u8])) {
    let length = u32::from_le_bytes(bytes[at + 9..at + 13].try_into().unwrap()) as usize;
    let event = &mut bytes[at..at + length];
    change(event);
    let flag = event[17] & 1;
    event[17] &= !flag;
    let checksum = crc32fast::hash(&event[..length - 4]).to_le_bytes();
    event[length - 4..].copy_from_slice(&checksum);
    event[17] |= flag;
}

proptest! {
    /// The other server has none of the removed transactions and all of the remaining ones.
    #[test]
    fn transactions_on_the_new_primary_are_never_cut(numbers in proptest::collection::btree_set(1..10u64, 0..10), length in 0..=FILE.len()) {
        let executed = set(numbers);
        let Ok(tail) = read(&FILE[..length], &executed) else { return Ok(()) };
        let Ok(cut) = decide(&tail, &executed) else { return Ok(()) };
        prop_assert_eq!(cut.gtids.subtract(&executed), cut.gtids.clone());
        let remaining_len = usize::try_from(cut.at).unwrap();
        let remaining = read(&FILE[..remaining_len], &executed).unwrap();
        prop_assert!(remaining.transactions.is_empty() && remaining.whole == cut.at);
    }

    #[test]
    fn garbage_is_refused_or_torn(mut bytes in proptest::collection::vec(any::<u8>(), 0..400), from in 0..FILE.len()) {
        let _ = read(&bytes, &GtidSet::new());
        // Garbage after a valid prefix.
        let mut file = FILE[..from].to_vec();
        file.append(&mut bytes);
        if let Ok(tail) = read(&file, &set(1..=4)) {
            prop_assert!(tail.whole <= from as u64);
        }
    }
}
