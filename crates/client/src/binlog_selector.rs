//! Chooses the server for a client that reads the binary log.

use std::time::Duration;

use mysql_ha_topology::model::gtid::GtidSet;

use super::selector::DsSelector;
use super::snapshot::Snapshot;
use super::source::StateDataSource;
use super::watcher::ZkWatcher;

/// Selects a server whose binary log has nothing that a failover would discard, for change data capture. The watcher
/// needs [`WatchOptions::with_lag`](super::WatchOptions::with_lag).
///
/// A primary sends a transaction before any replica has acknowledged it. So while commits wait for the sync set, only
/// its members qualify. Otherwise any replica does, or the primary if there is none. Close a connection as soon as
/// [`DataSource::still_gives`](super::DataSource::still_gives) denies its server.
///
/// ```
/// use mysql_ha_client::{BinlogDsSelector, GroupDataSource, ZkWatcher};
///
/// fn changes(watcher: &ZkWatcher) -> GroupDataSource {
///     GroupDataSource::new(watcher, Default::default(), BinlogDsSelector::new(watcher))
/// }
/// ```
#[derive(Debug)]
pub struct BinlogDsSelector {
    watcher: ZkWatcher,
    /// What the primary had executed when this was created.
    target: Option<GtidSet>,
}

impl BinlogDsSelector {
    /// Creates a selector for a group that uses the same `watcher`. Create one for each connection: a lagging replica
    /// is selected once it has applied what the primary has now.
    #[must_use]
    pub fn new(watcher: &ZkWatcher) -> Self {
        let snapshot = watcher.snapshot().borrow().clone();
        let primary = snapshot.last.as_ref().and_then(|last| last.topology.primary.as_ref());
        Self {
            watcher: watcher.clone(),
            target: primary.and_then(|name| watcher.executed(name)),
        }
    }

    /// Whether `server` is known to have caught up far enough for a new connection.
    fn is_ready(&self, snapshot: &Snapshot, server: &dyn StateDataSource) -> bool {
        let Some(executed) = self.watcher.executed(server.name()) else {
            return false;
        };
        has_caught_up(snapshot, &executed, server.lag(), self.target.as_ref())
    }
}

impl DsSelector for BinlogDsSelector {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let snapshot = self.watcher.snapshot().borrow().clone();
        let ready = among
            .iter()
            .copied()
            .filter(|server| qualifies(&snapshot, server.name()))
            .filter(|server| self.is_ready(&snapshot, *server));

        // Take the server that has been available longest. A client's connections then share a server, and avoid a
        // recent clone, which has no older binary logs.
        ready.min_by_key(|server| snapshot.servers[server.name()].available_since)
    }

    fn keeps(&self, server: &dyn StateDataSource, _: &[&dyn StateDataSource]) -> bool {
        qualifies(&self.watcher.snapshot().borrow(), server.name())
    }
}

/// Whether the role of `name` lets clients read its binary log, by the rules of [`BinlogDsSelector`].
fn qualifies(snapshot: &Snapshot, name: &str) -> bool {
    let Some(topology) = snapshot.last.as_ref().map(|last| &last.topology) else {
        return false;
    };
    // A stream does not follow the reads to the other site.
    if topology.standby().is_none() && snapshot.standby_members.contains(name) {
        return false;
    }

    let is_replica = |name: &String| snapshot.state(name).is_readable() && topology.writer() != Some(name);
    let name = name.to_owned();

    let durability = &topology.durability;
    if durability.is_enforced() {
        let acknowledges = durability.sync.contains(&name) && !durability.retiring.contains(&name);
        return is_replica(&name) && acknowledges;
    }
    if is_replica(&name) {
        return true;
    }

    // The primary is the last resort.
    let has_replica = topology.members.keys().any(is_replica);
    snapshot.state(&name).is_readable() && !has_replica
}

/// Returns whether a server has every transaction that a reconnecting client may have read from another server.
/// Debezium stops permanently otherwise. `target` is what the primary had executed when the client connected.
fn has_caught_up(snapshot: &Snapshot, executed: &GtidSet, lag: Option<Duration>, target: Option<&GtidSet>) -> bool {
    let Some(last) = &snapshot.last else { return false };

    // The floor covers what the client has read from a replica that was promoted since.
    if !executed.contains(&last.topology.durability.floor) {
        return false;
    }

    // Accepting a lag of zero spares each connection the wait for the agent's next report. It is enough for a client
    // that has paused for a few seconds.
    if lag == Some(Duration::ZERO) {
        return true;
    }
    target.is_some_and(|target| executed.contains(target))
}

#[cfg(test)]
mod tests {
    use mysql_ha_topology::zookeeper::tree::Tree;
    use serde_json::{Value, json};

    use super::super::snapshot::Stamp;
    use super::*;

    /// db1 is the primary.
    fn snapshot(replicas: [&str; 2], mut durability: Value) -> Snapshot {
        let member = |state: &str| json!({"address": "", "server_uuid": "", "state": state});
        durability["sync_replicas"] = 1.into();
        let json = json!({
            "format": 1, "cluster": "orders", "epoch": 1, "primary": "db1", "since": "", "reason": "adopted",
            "members": {"db1": member("READ_WRITE"), "db2": member(replicas[0]), "db3": member(replicas[1])},
            "last_writer": "db1", "durability": durability,
        });
        let topology = Tree::new("/mysql-ha", "orders")
            .topology(json.to_string().as_bytes())
            .unwrap();
        Snapshot::default()
            .next(
                Stamp {
                    created: 1,
                    version: 1,
                    epoch: 1,
                    site: 0,
                },
                &topology,
            )
            .0
    }

    #[test]
    fn the_primary_qualifies_only_while_commits_wait_for_nobody() {
        for (replicas, durability, expected) in [
            (
                ["READ", "READ"],
                json!({"mode": "lossless", "sync": ["db2", "db3"]}),
                "db2 db3",
            ),
            (["READ", "READ"], json!({"mode": "lossless", "sync": ["db3"]}), "db3"),
            (
                ["READ", "READ"],
                json!({"mode": "lossless", "sync": ["db2", "db3"], "retiring": ["db3"]}),
                "db2",
            ),
            (["NA", "NA"], json!({"mode": "lossless", "sync": ["db2", "db3"]}), ""),
            (["NA", "NA"], json!({"mode": "lossless", "degraded": true}), "db1"),
            (["NA", "READ"], json!({"mode": "async"}), "db3"),
        ] {
            let snapshot = snapshot(replicas, durability.clone());
            let names = Vec::from_iter(
                ["db1", "db2", "db3"]
                    .into_iter()
                    .filter(|name| qualifies(&snapshot, name)),
            );
            assert_eq!(names.join(" "), expected, "{replicas:?} {durability}");
        }
    }

    #[test]
    fn a_replica_needs_the_floor_and_either_no_lag_or_the_target() {
        let upto = |last: u32| {
            format!("11111111-1111-1111-1111-111111111111:1-{last}")
                .parse::<GtidSet>()
                .unwrap()
        };
        let snapshot = snapshot(
            ["READ", "NA"],
            json!({"mode": "lossless", "sync": ["db2"], "floor": upto(5)}),
        );
        let is_ready =
            |last, lag| has_caught_up(&snapshot, &upto(last), Some(Duration::from_secs(lag)), Some(&upto(9)));
        assert_eq!(
            [is_ready(4, 0), is_ready(5, 0), is_ready(8, 3), is_ready(9, 3)],
            [false, true, false, true]
        );
    }
}
