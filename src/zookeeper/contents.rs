//! Applies read results to the core's ZooKeeper snapshot.

use std::collections::BTreeMap;

use mysql_ha_topology::zookeeper::published::{Answer, apply_published, update_node};
use serde::de::DeserializeOwned;
use tracing::warn;

use super::tree::{Tree, decode};
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Lease;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Versioned};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timing::sent_by;

pub(super) fn apply(snapshot: &mut ClusterSnapshot, tree: &Tree, path: &Path, answer: &Answer, now: Moment) {
    match path {
        Path::Topology | Path::Agent(_) => apply_published(snapshot, tree, path, answer, now),
        Path::Master => update_or_keep(&mut snapshot.master, &mut snapshot.damaged, path, answer, now, Some),
        Path::Lease => {
            let previous = snapshot.lease.present().cloned();
            // The write may have been a newer agent's renewal or claim, so the wait for the lease starts again.
            update_or_keep(&mut snapshot.lease, &mut snapshot.damaged, path, answer, now, |last| {
                let record = Lease {
                    released: false,
                    sent: None,
                    ..last.record.clone()
                };
                let would_pause = last.record.released && record.paused.is_some();
                (!would_pause).then_some(Versioned {
                    record,
                    first_seen: now,
                    ..last
                })
            });
            if let Node::Present(lease) = &mut snapshot.lease
                && lease.first_seen == now
            {
                lease.first_seen = sent_by(previous.as_ref(), &lease.record, !snapshot.complete, now);
            }
        }
        Path::Switchover => update_or_keep(&mut snapshot.switchover, &mut snapshot.damaged, path, answer, now, Some),
        Path::Pause => update_or_keep(&mut snapshot.pause, &mut snapshot.damaged, path, answer, now, Some),
        Path::Maintenance => update_or_keep(
            &mut snapshot.maintenance,
            &mut snapshot.damaged,
            path,
            answer,
            now,
            Some,
        ),
        Path::Lock(sequence) => {
            // An overwritten vote counts for nobody, so its owner votes again.
            let mut node = snapshot.locks.remove(sequence).map_or(Node::Absent, Node::Present);
            update_or_keep(&mut node, &mut snapshot.damaged, path, answer, now, |_| None);
            if let Node::Present(lock) = node {
                snapshot.locks.insert(*sequence, lock);
            }
        }
        // No decision depends on these.
        Path::NewLock | Path::NewIncident | Path::History(_) => {}
    }
}

/// Updates a node, and notes in `damaged` whether it holds no valid record. The last valid one then stays in use, as
/// changed by `keep`, provided that we have missed no version in between. For `master`, the same owner suffices.
fn update_or_keep<T: DeserializeOwned + Clone>(
    node: &mut Node<T>,
    damaged: &mut BTreeMap<String, Message>,
    path: &Path,
    answer: &Answer,
    now: Moment,
    keep: impl FnOnce(Versioned<T>) -> Option<Versioned<T>>,
) {
    let last = node.present().cloned();
    update_node(node, answer, now, decode);
    let (Node::Unreadable { why, .. }, Answer::Data(_, stat)) = (&*node, answer) else {
        damaged.remove(&path.to_string());
        return;
    };
    if damaged.insert(path.to_string(), why.clone()).is_none() {
        let message = Message::new(format!("cannot read the {path} znode")).with_hint("find out what else writes it");
        warn!(event = "unreadable", %path, why = why.to_string(), "{message}");
    }
    let kept = last.and_then(
        |last| match (last.created == stat.czxid, stat.version.wrapping_sub(last.version)) {
            (true, 0) => Some(last),
            (true, 1) => keep(last),
            _ if *path == Path::Master && last.owner == stat.ephemeral_owner => keep(last),
            _ => None,
        },
    );
    if let Some(kept) = kept {
        *node = Node::Present(Versioned {
            version: stat.version,
            created: stat.czxid,
            ..kept
        });
    }
}

#[cfg(test)]
mod tests {
    use zookeeper_client::Stat;

    use super::*;

    const LEASE: &str = r#"{"name": "db1", "epoch": 1, "sequence": 5, "ttl_ms": 10000, "opened": true}"#;

    fn data(text: &str, created: i64, version: i32) -> Answer {
        Answer::Data(
            text.as_bytes().to_vec(),
            Stat {
                czxid: created,
                mzxid: created,
                pzxid: created,
                ctime: 0,
                mtime: 0,
                version,
                cversion: 0,
                aversion: 0,
                ephemeral_owner: 0,
                data_length: 0,
                num_children: 0,
            },
        )
    }

    fn first_seen(snapshot: &ClusterSnapshot) -> Moment {
        snapshot.lease.present().unwrap().first_seen
    }

    #[test]
    fn first_seen_survives_rereads() {
        let tree = Tree::new("/mysql-ha", "orders");
        let mut snapshot = ClusterSnapshot::default();
        let mut read = |answer, now| {
            apply(&mut snapshot, &tree, &Path::Lease, &answer, Moment(now));
            first_seen(&snapshot)
        };
        assert_eq!(read(data(LEASE, 7, 3), 100), Moment(100));
        assert_eq!(
            read(data(LEASE, 7, 3), 200),
            Moment(100),
            "an unchanged version keeps its time"
        );
        assert_eq!(read(data(LEASE, 7, 4), 300), Moment(300), "another version");
        assert_eq!(
            read(data(LEASE, 9, 4), 400),
            Moment(400),
            "another node with the same version"
        );
    }

    /// A two-second ZooKeeper election delays a renewal that the followers had already logged.
    #[test]
    fn renewal_seen_after_a_reconnect_counts_from_its_send_time() {
        let tree = Tree::new("/mysql-ha", "orders");
        let sent = |at_us: u64| LEASE.replace("}", &format!(r#", "sent": {{"instance": "a", "at_us": {at_us}}}}}"#));
        let ms = |at: u64| Moment(at * 1_000_000);
        let mut snapshot = ClusterSnapshot::default();
        let mut read = |complete, text: &str, version, now| {
            snapshot.complete = complete;
            apply(&mut snapshot, &tree, &Path::Lease, &data(text, 7, version), now);
            first_seen(&snapshot)
        };
        assert_eq!(read(true, &sent(70_000), 3, ms(1000)), ms(1000));
        let after = read(false, &sent(570_000), 4, ms(3001));
        assert!(
            (ms(1500)..ms(1511)).contains(&after),
            "expected the previous time plus 500 ms and drift: {after:?}"
        );
        assert_eq!(read(true, &sent(570_000), 4, ms(3500)), after, "the same version");
        assert_eq!(
            read(true, &sent(1_070_000), 5, ms(4000)),
            ms(4000),
            "a renewal seen while connected counts from now"
        );
    }

    #[test]
    fn unreadable_node_is_not_absent() {
        let tree = Tree::new("/mysql-ha", "orders");
        let mut snapshot = ClusterSnapshot::default();
        apply(&mut snapshot, &tree, &Path::Topology, &data("db2", 1, 6), Moment(1));
        assert!(
            matches!(&snapshot.topology, Node::Unreadable { why, version: 6 } if why.text().starts_with("not JSON"))
        );
        apply(&mut snapshot, &tree, &Path::Topology, &Answer::Denied, Moment(1));
        assert!(matches!(&snapshot.topology, Node::Unreadable { .. }));
        apply(&mut snapshot, &tree, &Path::Topology, &Answer::Absent, Moment(1));
        assert_eq!(snapshot.topology, Node::Absent);
    }

    #[test]
    fn overwritten_record_is_kept_only_if_no_version_was_missed() {
        let tree = Tree::new("/mysql-ha", "orders");
        let released = LEASE.replace("}", r#", "released": true}"#);
        for (created, version, is_kept) in [(7, 4, true), (7, 5, false), (8, 4, false)] {
            let mut snapshot = ClusterSnapshot::default();
            apply(&mut snapshot, &tree, &Path::Lease, &data(&released, 7, 3), Moment(1));
            for now in [2, 3] {
                apply(
                    &mut snapshot,
                    &tree,
                    &Path::Lease,
                    &data("{", created, version),
                    Moment(now),
                );
            }
            assert!(snapshot.damaged["lease"].text().starts_with("not JSON"));
            assert_eq!(snapshot.lease.version(), Some(version));
            let kept = snapshot
                .lease
                .present()
                .map(|lease| (lease.first_seen, lease.record.released));
            assert_eq!(kept, is_kept.then_some((Moment(2), false)));
            apply(&mut snapshot, &tree, &Path::Lease, &data(LEASE, created, 6), Moment(4));
            assert!(snapshot.damaged.is_empty());
        }
    }

    #[test]
    fn tracks_created_and_deleted_locks_and_agents() {
        let tree = Tree::new("/mysql-ha", "orders");
        let mut snapshot = ClusterSnapshot::default();
        let vote = r#"{"name": "db1", "received": "", "priority": 100, "topology_version": 2, "incarnation": "b", "frozen": true}"#;
        apply(&mut snapshot, &tree, &Path::Lock(3), &data(vote, 1, 0), Moment(1));
        apply(&mut snapshot, &tree, &Path::Lock(4), &data("?", 1, 0), Moment(1));
        assert_eq!(snapshot.locks.keys().copied().collect::<Vec<_>>(), [3]);
        apply(&mut snapshot, &tree, &Path::Lock(3), &Answer::Absent, Moment(2));
        assert!(snapshot.locks.is_empty());
        apply(
            &mut snapshot,
            &tree,
            &Path::Agent("db1".into()),
            &data("?", 1, 0),
            Moment(2),
        );
        assert!(snapshot.agents.is_empty() && snapshot.unreadable_agents["db1"].text().starts_with("not JSON"));
        apply(
            &mut snapshot,
            &tree,
            &Path::Agent("db1".into()),
            &Answer::Absent,
            Moment(3),
        );
        assert!(snapshot.unreadable_agents.is_empty());
    }
}
