//! The JSON encoding of records.

use serde::Serialize;
use serde_json::Value;

use mysql_ha_core::model::action::Record;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::gtid_base::{Abbreviation, GtidBase};
use mysql_ha_core::model::records::DurabilityMode;

/// Records above this size, in bytes, are shrunk. ZooKeeper closes the connection on a request above 1 MB
/// (`jute.maxbuffer`), and one request carries several records.
const LARGE_RECORD: usize = 128 << 10;
/// In a large record, strings above this size, in bytes, are packed or truncated.
const LONG_STRING: usize = 4096;

/// Serializes `record`. The field order is fixed, so equal records give equal bytes.
pub(super) fn encode(record: &Record) -> Vec<u8> {
    let stored = stored_standby(record);
    to_json(stored.as_ref().unwrap_or(record)).expect("records always serialize to JSON")
}

/// Like [`encode`], but stores the long GTID sets of a lease or an agent's record relative to `base`.
pub(super) fn encode_abbreviated(record: &Record, base: &GtidBase) -> Vec<u8> {
    #[derive(Serialize)]
    struct Stored {
        #[serde(flatten)]
        record: Record,
        gtid_base: Abbreviation,
    }

    let mut record = record.clone();
    let abbreviation = match &mut record {
        Record::Lease(lease) => base.abbreviate(lease),
        Record::Agent(agent) => base.abbreviate(agent.as_mut()),
        _ => None,
    };

    match abbreviation {
        Some(gtid_base) => to_json(&Stored { record, gtid_base }).expect("records always serialize to JSON"),
        None => encode(&record),
    }
}

/// Returns the stored form of a `topology` in the mode `standby`, or `None` for any other record.
///
/// Format 1 has no such mode, and documents `lossless` and `degraded` instead. Our readers derive the mode from
/// `link.standby`.
fn stored_standby(record: &Record) -> Option<Record> {
    let Record::Topology(topology) = record else {
        return None;
    };
    if topology.durability.mode != DurabilityMode::Standby {
        return None;
    }

    let mut stored = topology.clone();
    stored.durability.mode = DurabilityMode::Lossless;
    stored.durability.degraded = true;
    Some(Record::Topology(stored))
}

fn to_json(record: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let bytes = serde_json::to_vec(record)?;
    if bytes.len() <= LARGE_RECORD {
        return Ok(bytes);
    }

    let mut value = serde_json::from_slice(&bytes)?;
    shrink(&mut value);
    serde_json::to_vec(&value)
}

/// Packs long GTID sets without loss, and truncates long messages, which may quote such sets.
fn shrink(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(shrink),
        Value::Array(items) => items.iter_mut().for_each(shrink),
        Value::String(text) if text.len() > LONG_STRING => {
            *text = match text.parse::<GtidSet>() {
                Ok(set) => set.to_packed(),
                Err(_) => text.chars().take(LONG_STRING).chain(['…']).collect(),
            };
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zookeeper::tree::Tree;
    use mysql_ha_core::model::link::{Link, Remote};

    const TOPOLOGY: &str = r#"{"format": 1, "cluster": "orders", "epoch": 7, "primary": "db2",
        "since": "2026-11-30T10:00:00.123Z", "reason": "mysql_down",
        "members": {"db1": {"address": "10.0.0.11:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000001", "state": "NA"},
                    "db2": {"address": "10.0.0.12:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000002", "state": "READ_WRITE"},
                    "db3": {"address": "10.0.0.13:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000003", "state": "READ"}},
        "last_writer": "db2",
        "durability": {"mode": "lossless", "degraded": false, "sync": ["db3"], "sync_replicas": 1, "floor": ""}}"#;

    fn tree() -> Tree {
        Tree::new("/mysql-ha", "orders")
    }

    #[test]
    fn documented_topology_round_trips() {
        let topology = tree().topology(TOPOLOGY.as_bytes()).unwrap();
        assert_eq!(topology.epoch, 7);
        assert!(topology.durability.floor.is_empty());
        let bytes = encode(&Record::Topology(Box::new(topology.clone())));
        assert_eq!(tree().topology(&bytes).unwrap(), topology);
        let as_written: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(as_written, serde_json::from_str::<serde_json::Value>(TOPOLOGY).unwrap());
    }

    #[test]
    fn a_standby_is_stored_as_lossless_and_degraded() {
        let mut topology = tree().topology(TOPOLOGY.as_bytes()).unwrap();
        topology.link = Some(Link::new("id".into(), Remote::Removed, 1, true));
        topology.durability.stand_by();

        let bytes = encode(&Record::Topology(Box::new(topology.clone())));
        let stored: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(stored["durability"]["mode"], "lossless");
        assert_eq!(stored["durability"]["degraded"], true);
        assert_eq!(tree().topology(&bytes).unwrap(), topology);
    }

    #[test]
    fn a_set_of_50_000_intervals_fits_into_a_request_several_times() {
        let mut topology = tree().topology(TOPOLOGY.as_bytes()).unwrap();
        let uuid = &topology.members["db1"].server_uuid;
        let intervals = (1_000_000..1_050_000).map(|n| (uuid.clone(), n * 1000, n * 1000 + 500));
        topology.durability.floor = GtidSet::of_intervals(intervals).unwrap();
        assert!(topology.durability.floor.to_string().len() > 1 << 20);
        let bytes = encode(&Record::Topology(Box::new(topology.clone())));
        assert!(bytes.len() < 1 << 18, "{} bytes", bytes.len());
        assert_eq!(tree().topology(&bytes).unwrap(), topology);

        let mut message = Value::from(format!("errant transactions: {}", topology.durability.floor));
        shrink(&mut message);
        assert!(message.to_string().len() < 2 * LONG_STRING);
    }
}
