//! ZooKeeper fixtures for the subcommands' tests.

use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Versioned};
use mysql_ha_core::model::time::{Moment, Wall};

pub(crate) fn seen<T>(record: T) -> Versioned<T> {
    Versioned {
        record,
        version: 0,
        owner: 0,
        created: 1,
        first_seen: Moment(0),
    }
}

pub(crate) fn at(second: u32) -> Wall {
    Wall(format!("2026-11-30T10:00:{second:02}.000Z"))
}

/// db2 has just replaced db1, whose agent reports `reason`. Both published at second 10 and have 3 transactions to
/// apply.
pub(crate) fn switched(reason: &str) -> ClusterSnapshot {
    let up_to = |last: u64| format!("00000000-0000-0000-0000-000000000001:1-{last}");
    let member = |state: &str| serde_json::json!({"address": "10.0.0.1:3306", "server_uuid": "u", "state": state});
    let topology = serde_json::json!({
        "format": 1, "cluster": "c", "epoch": 2, "primary": "db2", "since": at(10), "reason": "switchover",
        "members": {"db1": member("NA"), "db2": member("READ_WRITE")}, "last_writer": "db2",
        "durability": {"mode": "async", "sync_replicas": 1},
    });
    let agent = |name: &str, reason: &str| {
        let json = serde_json::json!({
            "name": name, "address": "10.0.0.1:3306", "boot_id": "b", "instance": "i", "agent_version": "0", "at": at(10),
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "priority": 100, "role": "replica", "row": "ChangeSource",
            "reason": reason, "detail": "changing the source to db2",
            "server": {"server_uuid": name, "server_id": 1, "version": "9.7.0", "healthy": true, "writable": false,
                "read_only": false, "freshness": "caught_up",
                       "replicas": [], "acknowledges": false, "acknowledging": false, "incarnation": "boot",
                       "executed": up_to(6), "retrieved": up_to(9)},
        });
        (name.to_owned(), seen(serde_json::from_value(json).unwrap()))
    };
    ClusterSnapshot {
        topology: Node::Present(seen(serde_json::from_value(topology).unwrap())),
        agents: [agent("db1", reason), agent("db2", "primary")].into(),
        complete: true,
        ..ClusterSnapshot::default()
    }
}
