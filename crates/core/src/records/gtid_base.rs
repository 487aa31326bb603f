//! When records are abbreviated, and when the holder of the lease stores a new base for them
//! (`docs/reference/zookeeper.md#the-gtid-base`).

use std::time::Duration;

use crate::model::action::{Op, Path, Purpose, Record, Write};
use crate::model::format;
use crate::model::gtid_base::{GtidBase, GtidBases};
use crate::model::snapshot::{ClusterSnapshot, Session};

/// The most intervals that a watermark is stored with. They take about 600 bytes.
const MAX_INTERVALS: usize = 12;
/// How long a base stays the current one. No record may still refer to its predecessor when that is dropped.
const MIN_LIFETIME: Duration = Duration::from_secs(10);

/// Returns the base for the records that are written now, or `None` if they must be complete.
pub fn for_writing(snapshot: &ClusterSnapshot) -> Option<&GtidBase> {
    if !snapshot.is_usable() || !format::is_understood(snapshot, format::GTID_BASE) {
        return None;
    }
    Some(&snapshot.gtid_base.record()?.current)
}

/// Returns the write that makes the watermark the new base, if this agent holds `master` and the watermark is long.
pub fn replacement(snapshot: &ClusterSnapshot) -> Option<Write> {
    let master = snapshot.master.present()?;
    let is_ours = matches!(snapshot.session, Session::Connected { id, .. } if id == master.owner);
    if !is_ours || !snapshot.is_usable() || !format::is_understood(snapshot, format::GTID_BASE) {
        return None;
    }

    let lease = snapshot.lease.present()?;
    let watermark = &lease.record.watermark;
    if watermark.interval_count() <= MAX_INTERVALS {
        return None;
    }

    if let Some(bases) = snapshot.gtid_base.present() {
        // The primary's record is written together with the lease.
        let rewritten_from = bases.first_seen + MIN_LIFETIME;
        let is_previous_unused = snapshot.agents.values().all(|agent| agent.first_seen >= rewritten_from);
        if !is_previous_unused || bases.record.current.distance(watermark) <= MAX_INTERVALS {
            return None;
        }
    }

    // No two versions of a lease are sent by one process at the same time.
    let sent = lease.record.sent.as_ref()?;
    let id = format!("{}/{}", sent.instance, sent.at_us);
    let next = GtidBases {
        current: GtidBase {
            id,
            gtids: watermark.clone(),
        },
        previous: snapshot.known_gtid_bases().next().map(|bases| bases.current.clone()),
    };
    Some(Write {
        purpose: Purpose::GtidBase,
        ops: vec![Op::put(
            Path::GtidBase,
            Record::GtidBase(next),
            snapshot.gtid_base.version(),
        )],
    })
}
