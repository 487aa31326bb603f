//! The client's snapshot of the cluster, and how a new `topology` updates it. Uses no clock or I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use mysql_ha_topology::model::reason::Reason;
use mysql_ha_topology::model::records::{Member, Topology};
use serde::{Deserialize, Serialize};

use super::listener::DsChangeEvent;
use super::state::DsState;

/// How long an apparently older `topology` must persist across rereads before it is accepted. By then it is taken to be
/// recreated, not a stale read from a lagging ZooKeeper member.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Identifies a version of `topology`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The zxid that created the node.
    pub(super) created: i64,
    /// The node's data version.
    pub(super) version: i32,
    /// The epoch in the record.
    pub(super) epoch: u64,
    /// The site whose `topology` it is ([`super::sites`]).
    #[serde(default)]
    pub(super) site: usize,
}

/// A `topology` that an application can persist with `serde`. It lets the application restart while ZooKeeper is
/// unreachable ([`WatchOptions::beginning_with`](super::WatchOptions::beginning_with)).
///
/// ```
/// # use mysql_ha_client::LastTopology;
/// fn load(file: &std::path::Path) -> Option<LastTopology> {
///     serde_json::from_slice(&std::fs::read(file).ok()?).ok()
/// }
/// assert!(load("/nowhere".as_ref()).is_none());
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTopology {
    pub(super) stamp: Stamp,
    pub(super) topology: Topology,
}

impl LastTopology {
    /// Clears `draining` for use without ZooKeeper. No update would end the drain.
    pub(super) fn without_drain(mut self) -> Self {
        self.topology.draining = false;
        self
    }
}

/// What to do with a `topology` that was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is in use already.
    Known,
    /// It is newer.
    Accept,
    /// It appears older. Keep the current one and read again.
    Reread,
}

/// Compares `read` with the version in use. `rejected` is the last rejected version and how long it has persisted.
pub(super) fn compare_versions(in_use: Option<Stamp>, read: Stamp, rejected: Option<(Stamp, Duration)>) -> Verdict {
    let Some(in_use) = in_use else { return Verdict::Accept };
    if read == in_use {
        return Verdict::Known;
    }

    let was_written_later = (read.created, read.version) > (in_use.created, in_use.version);
    let is_newer = was_written_later && read.epoch >= in_use.epoch;
    let has_settled = rejected.is_some_and(|(stamp, age)| stamp == read && age >= SETTLE_TIME);
    if is_newer || has_settled {
        Verdict::Accept
    } else {
        Verdict::Reread
    }
}

/// A snapshot of the last accepted `topology`. It is replaced atomically, so that a partial update cannot show two
/// primaries or none.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    /// The snapshot's sequence number.
    pub(super) number: u64,
    /// The `topology` it was built from.
    pub(super) last: Option<LastTopology>,
    pub(super) servers: BTreeMap<String, Server>,
    /// The servers that belong to the standby, if reads may fall back to it.
    pub(super) standby_members: BTreeSet<String>,
}

/// One server in a [`Snapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) address: String,
    uuid: String,
    pub(super) state: DsState,
    /// The snapshot since which it has been continuously available.
    pub(super) available_since: u64,
    /// The snapshot since which it has been the primary. A drain does not interrupt that. `None` for other servers.
    primary_since: Option<u64>,
    /// The snapshots during which it was the primary before its last switchover. Empty if it has had none.
    handed_over: Range<u64>,
}

impl Server {
    /// Creates a server without history, as if it first appeared in snapshot `number`.
    fn new(member: &Member, state: DsState, number: u64) -> Self {
        // Unlike `state`, the member's own state stays writable during a drain.
        let is_primary = DsState::of(member.state).is_writable();
        Self {
            address: member.address.clone(),
            uuid: member.server_uuid.clone(),
            state,
            available_since: number,
            primary_since: is_primary.then_some(number),
            handed_over: 0..0,
        }
    }
}

impl Snapshot {
    pub(super) fn stamp(&self) -> Option<Stamp> {
        self.last.as_ref().map(|last| last.stamp)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.stamp().map_or(0, |stamp| stamp.epoch)
    }

    pub(super) fn state(&self, name: &str) -> DsState {
        self.servers.get(name).map_or(DsState::Na, |server| server.state)
    }

    /// Whether `name` is a primary that is draining for a switchover.
    pub(super) fn is_draining(&self, name: &str) -> bool {
        self.last.as_ref().is_some_and(|last| is_draining(&last.topology, name))
    }

    /// Whether `name` takes no new work because of maintenance, but still answers.
    pub(super) fn is_drained_for_maintenance(&self, name: &str) -> bool {
        self.last
            .as_ref()
            .and_then(|last| last.topology.members.get(name))
            .is_some_and(|member| member.draining)
    }

    /// Returns the next snapshot and the state changes. A server removed from `topology` becomes `Na`.
    ///
    /// A server passes through `Na`, which invalidates its connections, if its address or UUID changed. So does one
    /// that is writable in both epochs: it was lost and promoted again, and the updates were coalesced.
    pub(super) fn next(&self, stamp: Stamp, topology: &Topology) -> (Snapshot, Vec<DsChangeEvent>) {
        let transition = Transition {
            number: self.number + 1,
            is_new_epoch: stamp.epoch != self.epoch(),
            is_switchover: self.is_switchover_to(stamp, topology),
        };
        let event = |name: &str, old, new| DsChangeEvent::new(name, old, new, stamp.epoch);

        let mut events = Vec::new();
        for (name, server) in &self.servers {
            if !topology.members.contains_key(name) {
                events.push(event(name, server.state, DsState::Na));
            }
        }

        let mut servers = BTreeMap::new();
        for (name, member) in &topology.members {
            let mut server = Server::new(member, client_state(topology, name, member), transition.number);
            let mut old_state = DsState::Na;
            if let Some(before) = self.servers.get(name) {
                if transition.interrupts(before, &server) {
                    events.push(event(name, before.state, DsState::Na));
                } else {
                    old_state = before.state;
                    transition.carry_over(before, &mut server);
                }
                server.handed_over = transition.handed_over(before, &server);
            }

            events.push(event(name, old_state, server.state));
            servers.insert(name.clone(), server);
        }

        events.retain(|event| event.old != event.new);
        // Report the loss of the old primary before the new primary.
        events.sort_by_key(|event| event.new.is_writable());

        let snapshot = Snapshot {
            number: transition.number,
            last: Some(LastTopology {
                stamp,
                topology: topology.clone(),
            }),
            servers,
            standby_members: BTreeSet::new(),
        };
        (snapshot, events)
    }

    /// Whether a switchover, and no failover, has led from this snapshot to `topology`.
    fn is_switchover_to(&self, stamp: Stamp, topology: &Topology) -> bool {
        if let Some(last) = &self.last
            && last.stamp.site != stamp.site
        {
            return topology.reason == Reason::SiteSwitchover && last.topology.draining;
        }
        if !matches!(topology.reason, Reason::Switchover | Reason::SwitchoverUndone) {
            return false;
        }

        // A switchover raises the epoch by one when it ends. An epoch that was skipped may have begun with a failover.
        let is_in_progress = topology.handover.is_some();
        let expected_epoch = if is_in_progress { self.epoch() } else { self.epoch() + 1 };
        stamp.epoch <= expected_epoch
    }

    /// Whether a connection to `name` from snapshot `opened` is still valid, for writing if `writes` is set. Any loss
    /// in between invalidates it, because the server was fenced or dead. It stays valid during a drain.
    pub(super) fn still_valid(&self, name: &str, opened: u64, writes: bool) -> bool {
        let Some(server) = self.servers.get(name) else {
            return false;
        };

        let stayed_available = server.state.is_available() && server.available_since <= opened;
        let stayed_primary = server.primary_since.is_some_and(|since| since <= opened);
        stayed_available && (stayed_primary || !writes)
    }

    /// Whether `name` has lost the role that it had in snapshot `opened`, other than by a switchover.
    pub(super) fn failed_as_primary(&self, name: &str, opened: u64) -> bool {
        let is_still_primary = self.still_valid(name, opened, true);
        let has_handed_over = self
            .servers
            .get(name)
            .is_some_and(|server| server.handed_over.contains(&opened));
        !is_still_primary && !has_handed_over
    }

    /// Whether a connection to `name` from snapshot `opened` is valid and may start new work.
    pub(super) fn still_good(&self, name: &str, opened: u64, writes: bool) -> bool {
        if writes && self.is_draining(name) {
            return false;
        }
        self.still_valid(name, opened, writes)
    }

    /// Whether a read connection to `name` should move to a replica: `name` is the primary, a readable replica exists,
    /// and either is new since snapshot `opened`. If neither is new, the reader already passed over that replica,
    /// perhaps for lag or refused logins.
    pub(super) fn outgrown(&self, name: &str, opened: u64) -> bool {
        let Some(primary_since) = self.servers.get(name).and_then(|server| server.primary_since) else {
            return false;
        };

        let was_promoted = primary_since > opened;
        self.servers
            .values()
            .filter(|server| server.state.is_readable() && server.primary_since.is_none())
            .any(|replica| was_promoted || replica.available_since > opened)
    }
}

/// The step from one snapshot to the next. Its methods compare a server `before` and `after` the step.
struct Transition {
    /// The number of the new snapshot.
    number: u64,
    is_new_epoch: bool,
    is_switchover: bool,
}

impl Transition {
    /// Whether the server must have been lost between the two snapshots, even if neither shows it as `Na`.
    fn interrupts(&self, before: &Server, after: &Server) -> bool {
        let was_replaced = before.address != after.address || before.uuid != after.uuid;
        let was_promoted_again = self.is_new_epoch && before.state.is_writable() && after.state.is_writable();
        was_replaced || was_promoted_again
    }

    /// Copies since when an uninterrupted server has been available and the primary, so its connections stay valid.
    fn carry_over(&self, before: &Server, after: &mut Server) {
        if before.state.is_available() {
            after.available_since = before.available_since;
        }

        let stays_primary = before.primary_since.is_some() && after.primary_since.is_some();
        if stays_primary && !self.is_new_epoch {
            after.primary_since = before.primary_since;
        }
    }

    /// Returns the new [`Server::handed_over`]. It changes only if a switchover ends the server's term as the primary.
    fn handed_over(&self, before: &Server, after: &Server) -> Range<u64> {
        let is_same_term = after.primary_since == before.primary_since;
        match before.primary_since {
            Some(since) if self.is_switchover && !is_same_term => since..self.number,
            _ => before.handed_over.clone(),
        }
    }
}

/// Returns a member's state for clients. A draining primary counts as `Read`. It stays writable so that running work
/// can finish, but new work might be rejected.
fn client_state(topology: &Topology, name: &str, member: &Member) -> DsState {
    if is_draining(topology, name) {
        DsState::Read
    } else {
        DsState::of(member.state)
    }
}

fn is_draining(topology: &Topology, name: &str) -> bool {
    topology.draining && topology.primary.as_deref() == Some(name)
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(stamp) = self.stamp() else {
            return f.write_str("`topology` has not been read yet");
        };

        write!(f, "epoch {}", stamp.epoch)?;
        for (name, server) in &self.servers {
            write!(f, ", {name} {}", server.state)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mysql_ha_topology::zookeeper::tree::Tree;

    use super::*;

    fn stamp(created: i64, version: i32, epoch: u64) -> Stamp {
        Stamp {
            created,
            version,
            epoch,
            site: 0,
        }
    }

    #[test]
    fn older_topology_is_reread_before_it_is_accepted() {
        let in_use = Some(stamp(5, 7, 3));
        let long = Some((stamp(5, 6, 2), SETTLE_TIME));
        let short = Some((stamp(5, 6, 2), SETTLE_TIME - Duration::from_millis(1)));
        for (what, in_use, read, rejected, expected) in [
            ("the first", None, stamp(5, 7, 3), None, Verdict::Accept),
            (
                "read again after a reconnection",
                in_use,
                stamp(5, 7, 3),
                None,
                Verdict::Known,
            ),
            (
                "a change within the epoch",
                in_use,
                stamp(5, 8, 3),
                None,
                Verdict::Accept,
            ),
            ("the next epoch", in_use, stamp(5, 8, 4), None, Verdict::Accept),
            (
                "a member that lags behind",
                in_use,
                stamp(5, 6, 2),
                None,
                Verdict::Reread,
            ),
            ("the same, for a while", in_use, stamp(5, 6, 2), short, Verdict::Reread),
            ("a restored tree", in_use, stamp(5, 6, 2), long, Verdict::Accept),
            ("a different old version", in_use, stamp(5, 5, 2), long, Verdict::Reread),
            (
                "an old epoch written manually",
                in_use,
                stamp(5, 8, 2),
                None,
                Verdict::Reread,
            ),
            ("a recreated tree", in_use, stamp(9, 0, 1), None, Verdict::Reread),
            (
                "the same, settled",
                in_use,
                stamp(9, 0, 1),
                Some((stamp(9, 0, 1), SETTLE_TIME)),
                Verdict::Accept,
            ),
        ] {
            assert_eq!(compare_versions(in_use, read, rejected), expected, "{what}");
        }
    }

    /// Parses `db1=READ_WRITE db2=READ@other`. `@` puts a different server under that name.
    fn topology(text: &str) -> Topology {
        let member = |word: &str| {
            let (name, state) = word.split_once('=').unwrap();
            let (state, server) = state.split_once('@').unwrap_or((state, name));
            format!(r#""{name}": {{"address": "{server}:3306", "server_uuid": "{server}", "state": "{state}"}}"#)
        };
        let members: Vec<String> = text.split_whitespace().map(member).collect();
        let json = format!(
            r#"{{"format": 1, "cluster": "orders", "epoch": 1, "primary": null, "since": "", "reason": "adopted",
                "members": {{{}}}, "last_writer": null, "durability": {{"mode": "async", "sync_replicas": 1}}}}"#,
            members.join(",")
        );
        Tree::new("/mysql-ha", "orders").topology(json.as_bytes()).unwrap()
    }

    /// Applies the steps, and returns the final snapshot and the last step's events. `!` starts a new epoch.
    fn after(steps: &[&str]) -> (Snapshot, String) {
        let mut last = (Snapshot::default(), Vec::new());
        let mut epoch = 1;
        for (at, step) in steps.iter().enumerate() {
            epoch += u64::from(step.starts_with('!'));
            let stamp = stamp(1, i32::try_from(at).unwrap(), epoch);
            last = last.0.next(stamp, &topology(step.trim_start_matches('!')));
        }
        let events: Vec<String> = last
            .1
            .iter()
            .map(|it| format!("{} {}>{}", it.name, it.old, it.new))
            .collect();
        (last.0, events.join(", "))
    }

    #[test]
    fn new_topology_reports_changed_states() {
        for (steps, expected) in [
            (&["db1=READ_WRITE db2=READ"][..], "db2 NA>READ, db1 NA>READ_WRITE"),
            (&["db1=READ_WRITE db2=READ", "db1=READ_WRITE db2=READ"], ""),
            (&["db1=READ_WRITE db2=READ", "db1=NA db2=READ"], "db1 READ_WRITE>NA"),
            // The new primary sorts first by name but is reported last.
            (
                &["db1=READ db2=READ_WRITE", "db1=READ_WRITE db2=NA"],
                "db2 READ_WRITE>NA, db1 READ>READ_WRITE",
            ),
            (&["db1=READ_WRITE db2=READ", "db1=READ_WRITE"], "db2 READ>NA"),
            (&["db1=READ", "db1=READ@new"], "db1 READ>NA, db1 NA>READ"),
            (&["db1=NA", "db1=READ@new"], "db1 NA>READ"),
            // A loss and a new promotion, coalesced into one update.
            (
                &["db1=READ_WRITE", "!db1=READ_WRITE"],
                "db1 READ_WRITE>NA, db1 NA>READ_WRITE",
            ),
            (
                &["db1=READ_WRITE db2=READ", "!db1=READ db2=READ_WRITE"],
                "db1 READ_WRITE>READ, db2 READ>READ_WRITE",
            ),
        ] {
            assert_eq!(after(steps).1, expected, "{steps:?}");
        }
    }

    #[test]
    fn draining_primary_is_read_only_while_zookeeper_is_connected() {
        let mut topology = topology("db1=READ_WRITE db2=READ");
        (topology.primary, topology.draining) = (Some("db1".to_owned()), true);
        let (snapshot, _) = Snapshot::default().next(stamp(1, 0, 1), &topology);
        assert_eq!(
            (snapshot.state("db1"), snapshot.state("db2")),
            (DsState::Read, DsState::Read)
        );
        assert_eq!(
            (snapshot.is_draining("db1"), snapshot.is_draining("db2")),
            (true, false)
        );
        let last = snapshot.last.clone().unwrap().without_drain();
        let (offline, _) = snapshot.next(last.stamp, &last.topology);
        assert_eq!(
            (offline.state("db1"), offline.is_draining("db1")),
            (DsState::ReadWrite, false)
        );
    }

    #[test]
    fn only_a_switchover_ends_a_term_without_a_failure() {
        let (first, _) = Snapshot::default().next(stamp(1, 0, 1), &topology("db1=READ_WRITE db2=READ"));
        for (reason, epoch, states, expected) in [
            (Reason::Switchover, 1, "db1=READ db2=READ", false),
            (Reason::Switchover, 2, "db1=NA db2=READ_WRITE", false),
            (Reason::SwitchoverUndone, 2, "db1=READ_WRITE db2=READ", false),
            (Reason::Switchover, 3, "db1=READ db2=READ_WRITE", true),
            (Reason::AgentLost, 1, "db1=NA db2=READ", true),
            (Reason::AgentLost, 2, "db1=READ db2=READ_WRITE", true),
        ] {
            let (next, _) = first.next(
                stamp(1, 1, epoch),
                &Topology {
                    reason,
                    ..topology(states)
                },
            );
            let (later, _) = next.next(stamp(1, 2, epoch), &topology("db1=NA db2=READ_WRITE"));
            let failed = [next, later].map(|snapshot| snapshot.failed_as_primary("db1", 1));
            assert_eq!(failed, [expected; 2], "{reason:?} {epoch} {states}");
        }
    }

    #[test]
    fn drain_holds_new_work_but_keeps_connections() {
        let mut topology = topology("db1=READ_WRITE db2=READ");
        topology.primary = Some("db1".to_owned());
        let (before, _) = Snapshot::default().next(stamp(1, 0, 1), &topology);
        let (draining, _) = before.next(
            stamp(1, 1, 1),
            &Topology {
                draining: true,
                ..topology.clone()
            },
        );
        assert!(draining.still_valid("db1", 1, true) && !draining.still_good("db1", 1, true));
        assert!(
            draining.next(stamp(1, 2, 1), &topology).0.still_good("db1", 1, true),
            "the drain was aborted"
        );
        assert!(
            !draining.next(stamp(1, 5, 2), &topology).0.still_valid("db1", 1, true),
            "it was rolled back later"
        );
    }

    #[test]
    fn connection_is_invalid_once_its_server_was_lost() {
        // The connection to db1 was opened under the first snapshot.
        for (steps, reads, writes) in [
            (&["db1=READ_WRITE"][..], true, true),
            (&["db1=READ_WRITE", "db1=READ_WRITE db2=READ"], true, true),
            (&["db1=READ_WRITE", "db1=READ"], true, false),
            (&["db1=READ_WRITE", "db1=READ", "db1=READ_WRITE"], true, false),
            (&["db1=READ_WRITE", "db1=NA"], false, false),
            (&["db1=READ_WRITE", "db1=NA", "db1=READ_WRITE"], false, false),
            (&["db1=READ_WRITE", "!db1=READ_WRITE"], false, false),
            (&["db1=READ_WRITE", "db1=READ_WRITE@new"], false, false),
            (&["db1=READ_WRITE", "db2=READ_WRITE"], false, false),
            (&["db1=READ", "db1=READ_WRITE"], true, false),
        ] {
            let (snapshot, _) = after(steps);
            assert_eq!(snapshot.still_good("db1", 1, false), reads, "to read: {steps:?}");
            assert_eq!(snapshot.still_good("db1", 1, true), writes, "to write: {steps:?}");
        }
    }

    #[test]
    fn readers_leave_the_primary_when_a_replica_appears() {
        // The connection to db1 was opened under the first snapshot.
        for (steps, outgrown) in [
            (&["db1=READ db2=READ_WRITE"][..], false),
            (&["db1=READ db2=READ_WRITE", "!db1=READ_WRITE db2=NA"], false),
            (
                &[
                    "db1=READ db2=READ_WRITE",
                    "!db1=READ_WRITE db2=NA",
                    "db1=READ_WRITE db2=READ",
                ],
                true,
            ),
            // The reader fell back to the primary.
            (&["db1=READ_WRITE db2=NA", "db1=READ_WRITE db2=READ"], true),
            (&["db1=READ_WRITE db2=NA", "db1=READ_WRITE db2=NA"], false),
            // The reader fell back because db2 lags too much.
            (&["db1=READ_WRITE db2=READ", "db1=READ_WRITE db2=READ"], false),
        ] {
            assert_eq!(after(steps).0.outgrown("db1", 1), outgrown, "{steps:?}");
        }
    }
}
