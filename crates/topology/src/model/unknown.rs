//! The fields of a record that only another release knows (`docs/internals/upgrades.md`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Carries the fields that this release does not know from a read of a record to its next write.
///
/// Declare it last in a struct, with `#[serde(flatten)]`. Copy it when you update the record, and leave it empty in a
/// record that replaces another one, such as a new request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnknownFields(BTreeMap<String, Value>);

impl UnknownFields {
    pub(super) fn one(name: &str, value: Value) -> Self {
        Self(BTreeMap::from([(name.to_owned(), value)]))
    }

    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Drops `names`, which another flattened field has read too.
    pub(crate) fn without(mut self, names: &[&str]) -> Self {
        self.0.retain(|name, _| !names.contains(&name.as_str()));
        self
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;
    use crate::model::records::{Maintenance, SwitchoverRequest, Topology};

    /// Returns the JSON pointer of every object in `value`.
    fn objects(value: &Value, pointer: &str) -> Vec<String> {
        let Value::Object(fields) = value else {
            return Vec::new();
        };
        let inner = fields
            .iter()
            .flat_map(|(name, field)| objects(field, &format!("{pointer}/{name}")));
        inner.chain([pointer.to_owned()]).collect()
    }

    /// Adds a field to each object of `record` in turn. Returns the objects that do not keep it.
    fn closed_objects<T: Serialize + DeserializeOwned>(record: Value) -> Vec<String> {
        let rewrite = |record: &Value| {
            let text = serde_json::to_string(&serde_json::from_value::<T>(record.clone()).ok()?).unwrap();
            // Unlike a `Value`, the record's own type rejects a field that is written twice.
            serde_json::from_str::<T>(&text).unwrap();
            Some(serde_json::from_str::<Value>(&text).unwrap())
        };
        let record = rewrite(&record).unwrap();

        let mut closed = objects(&record, "");
        closed.retain(|pointer| {
            let mut newer = record.clone();
            newer.pointer_mut(pointer).unwrap()["newer"] = json!([1, {"a": null}]);
            // In a map, the field is an invalid entry.
            rewrite(&newer).is_some_and(|rewritten| rewritten != newer)
        });
        closed
    }

    #[test]
    fn shared_records_keep_unknown_fields() {
        let topology = json!({
            "format": 1, "cluster": "c", "epoch": 1, "primary": null, "since": "", "reason": "standby",
            "members": {"db1": {"address": "a:1", "server_uuid": "u", "state": "READ"}}, "last_writer": null,
            "durability": {"mode": "lossless", "sync_replicas": 1},
            "handover": {"operation": "o", "to": "db1", "final_set": "", "hold_ms": 1},
            "link": {"id": "x", "remote": {"kind": "server", "address": "b:1"}, "generation": 1, "standby": true,
                "leader": "db1", "local": "", "gtid_reset": {"phase": "requested"}, "unverified": null},
            "forgotten": {"before": "", "after": ""},
            "went_back": {"by": "ann", "boot_id": "b", "stopping_since_ns": 1},
            "verification": {"db1": {"server_uuid": "u", "clone": {"origin": "v", "began": ""}}},
        });
        assert_eq!(
            closed_objects::<Topology>(topology),
            ["/link/gtid_reset", "/link/remote"]
        );

        let request = json!({
            "operation": "o", "epoch": 1, "from": "db1", "to": "db2", "by": "ann", "timeout_ms": 1, "at": "",
            "progress": "released", "drain": {"ms": 1, "timed_out": false},
        });
        assert_eq!(closed_objects::<SwitchoverRequest>(request), ["/drain"]);

        let restore = json!({"phase": "stopping_writes", "epoch": 3, "command": "", "target": "", "gtids": ""});
        assert!(closed_objects::<Maintenance>(json!({"restore": restore})).is_empty());
    }

    #[test]
    fn a_restore_does_not_take_its_phase_for_an_unknown_field() {
        let restore = json!({"phase": "stopping_writes", "epoch": 3, "command": "", "target": "", "gtids": ""});
        let entry: Maintenance = serde_json::from_value(json!({"restore": restore})).unwrap();
        assert_eq!(entry.restore.unwrap().unknown, UnknownFields::default());
    }
}
