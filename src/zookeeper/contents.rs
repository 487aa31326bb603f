//! Applies read results to the core's ZooKeeper snapshot.

use std::collections::BTreeMap;

use mysql_ha_topology::zookeeper::published::{Answer, apply_published, update_node};
use serde::de::DeserializeOwned;
use tracing::warn;
use zookeeper_client::Stat;

use super::tree::{Tree, decode, decode_expanded};
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Lease;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Versioned};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timing::sent_by;

/// Updates `snapshot` with the result of reading the node at `path`.
pub(super) fn apply(snapshot: &mut ClusterSnapshot, tree: &Tree, path: &Path, answer: &Answer, now: Moment) {
    let damaged = &mut snapshot.damaged;
    match path {
        Path::Topology | Path::GtidBase | Path::Agent(_) => apply_published(snapshot, tree, path, answer, now),
        Path::Lease => apply_lease(snapshot, answer, now),
        Path::Master => update_or_keep(&mut snapshot.master, damaged, path, answer, now, keep_unchanged),
        Path::Switchover => update_or_keep(&mut snapshot.switchover, damaged, path, answer, now, keep_unchanged),
        Path::Pause => update_or_keep(&mut snapshot.pause, damaged, path, answer, now, keep_unchanged),
        Path::Maintenance => update_or_keep(&mut snapshot.maintenance, damaged, path, answer, now, keep_unchanged),
        Path::Lock(sequence) => {
            // An overwritten vote is not kept. It counts for nobody, so its owner votes again.
            let mut node = snapshot.locks.remove(sequence).map_or(Node::Absent, Node::Present);
            update_or_keep(&mut node, damaged, path, answer, now, |_| None);
            if let Node::Present(lock) = node {
                snapshot.locks.insert(*sequence, lock);
            }
        }
        // No decision depends on these.
        Path::NewLock | Path::NewIncident | Path::History(_) => {}
    }
}

/// Updates the lease. A version that is first seen after a reconnect may be backdated ([`sent_by`]).
fn apply_lease(snapshot: &mut ClusterSnapshot, answer: &Answer, now: Moment) {
    let previous = snapshot.lease.present().cloned();
    let mut node = std::mem::take(&mut snapshot.lease);
    update_node(&mut node, answer, now, |bytes| decode_expanded(bytes, snapshot));

    let keep = |last| keep_lease(last, now);
    keep_if_damaged(
        &mut node,
        previous.clone(),
        &mut snapshot.damaged,
        &Path::Lease,
        answer,
        keep,
    );
    snapshot.lease = node;

    if let Node::Present(lease) = &mut snapshot.lease
        && lease.first_seen == now
    {
        let reconnected = !snapshot.complete;
        lease.first_seen = sent_by(previous.as_ref(), &lease.record, reconnected, now);
    }
}

/// Returns the lease to assume after `last` was overwritten with unreadable data.
///
/// The write may have been a newer agent's renewal or claim, so the lease counts as held and the wait for it starts
/// again. Returns `None` if that would bring the pause of a released lease back into effect.
fn keep_lease(last: Versioned<Lease>, now: Moment) -> Option<Versioned<Lease>> {
    if last.record.released && last.record.paused.is_some() {
        return None;
    }

    let mut lease = last;
    lease.record.released = false;
    lease.record.sent = None;
    lease.first_seen = now;
    Some(lease)
}

/// The `keep` argument of [`update_or_keep`] for a record that stays in use as it was.
fn keep_unchanged<T>(last: Versioned<T>) -> Option<Versioned<T>> {
    Some(last)
}

/// Updates `node`, or keeps its record if the new data is unreadable ([`keep_if_damaged`]).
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
    keep_if_damaged(node, last, damaged, path, answer, keep);
}

/// Records in `damaged` whether the data of the updated `node` is unreadable.
///
/// If so, the `last` valid record may stay in use ([`fallback_record`]). `keep` adjusts that record, or returns `None`
/// to discard it.
fn keep_if_damaged<T>(
    node: &mut Node<T>,
    last: Option<Versioned<T>>,
    damaged: &mut BTreeMap<String, Message>,
    path: &Path,
    answer: &Answer,
    keep: impl FnOnce(Versioned<T>) -> Option<Versioned<T>>,
) {
    if let Answer::Data(_, stat) = answer
        && let Node::Unreadable { why, .. } = &*node
    {
        record_damage(damaged, path, why);

        if let Some(last) = last
            && let Some(kept) = fallback_record(last, path, stat, keep)
        {
            *node = Node::Present(Versioned {
                version: stat.version,
                created: stat.czxid,
                ..kept
            });
        }
    } else {
        damaged.remove(&path.to_string());
    }
}

/// Records why the node at `path` is unreadable. Logs a warning unless it was damaged already.
fn record_damage(damaged: &mut BTreeMap<String, Message>, path: &Path, why: &Message) {
    let previous = damaged.insert(path.to_string(), why.clone());
    if previous.is_none() {
        let message = Message::new(format!("cannot read the {path} znode")).with_hint("find out what else writes it");
        warn!(event = "unreadable", %path, why = why.to_string(), "{message}");
    }
}

/// Returns the record to use in place of the unreadable version that `stat` describes, if there is one.
///
/// The `last` valid record qualifies only if we have missed no version since. For `master`, the same owner suffices.
fn fallback_record<T>(
    last: Versioned<T>,
    path: &Path,
    stat: &Stat,
    keep: impl FnOnce(Versioned<T>) -> Option<Versioned<T>>,
) -> Option<Versioned<T>> {
    let is_same_node = last.created == stat.czxid;
    if is_same_node && stat.version == last.version {
        // We have read this version before, so `keep` has already adjusted the record.
        return Some(last);
    }

    let is_next_version = is_same_node && stat.version == last.version.wrapping_add(1);
    let is_same_master = *path == Path::Master && last.owner == stat.ephemeral_owner;
    if is_next_version || is_same_master {
        keep(last)
    } else {
        None
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use mysql_ha_core::model::snapshot::UnreadableAgent;

    const LEASE: &str = r#"{"name": "db1", "epoch": 1, "sequence": 5, "ttl_ms": 10000, "opened": true}"#;

    pub(crate) fn data(text: &str, created: i64, version: i32) -> Answer {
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
    fn an_abbreviated_lease_is_whole_or_unreadable() {
        const UUID: &str = "7c2c3a1e-0000-4000-8000-000000000001";
        let base = |id: &str, last: u32| format!(r#"{{"id": "{id}", "gtids": "{UUID}:1-{last}"}}"#);
        let bases = format!(r#"{{"current": {}, "previous": {}}}"#, base("b", 20), base("a", 9));
        let fields =
            format!(r#"{{"watermark": "{UUID}:10", "gtid_base": {{"id": "a", "except": {{"watermark": ""}}}}, "#);
        let lease = LEASE.replacen('{', &fields, 1);

        let tree = Tree::new("/mysql-ha", "orders");
        let mut snapshot = ClusterSnapshot::default();
        let mut watermark_with = |bases, version| {
            apply(&mut snapshot, &tree, &Path::GtidBase, &bases, Moment(0));
            apply(&mut snapshot, &tree, &Path::Lease, &data(&lease, 7, version), Moment(0));
            snapshot.lease.record().map(|lease| lease.watermark.count())
        };
        assert_eq!(watermark_with(Answer::Absent, 10), None);
        assert_eq!(watermark_with(data(&bases, 8, 0), 20), Some(10));
        assert_eq!(watermark_with(data("damaged", 8, 1), 30), Some(10));
        assert_eq!(watermark_with(Answer::Absent, 40), Some(10));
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
        assert!(snapshot.agents.is_empty());
        assert!(
            matches!(&snapshot.unreadable_agents["db1"], UnreadableAgent::Invalid(why) if why.text().starts_with("not JSON"))
        );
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
