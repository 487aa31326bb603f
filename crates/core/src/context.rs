//! The context of a decision: named queries over a view, shared by all rules.

use std::collections::BTreeMap;
use std::time::Duration;

use super::retry::Attempts;
use crate::model::action::{Action, MysqlKind};
use crate::model::facts::{Channel, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::records::{
    AgentRecord, Bypass, Durability, Intervals, Lease, Master, Member, ServerRecord, Topology, Vote,
};
use crate::model::results::ActionResults;
use crate::model::server::{Heartbeat, Process};
use crate::model::snapshot::{Session, Versioned};
use crate::model::time::Moment;
use crate::model::timing::lease_length;
use crate::model::view::{LocalLease, View};
use crate::model::voting::VotingRules;
use crate::verification::DataState;

/// A view and the time at which the rules evaluate it.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// Everything that the agent has observed.
    pub view: &'a View,
    /// The time of the decision, on the monotonic clock.
    pub now: Moment,
}

/// Proof that this agent holds both `master` and the lease for the current epoch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Term<'a> {
    /// The `topology` of this epoch.
    pub(crate) topology: &'a Versioned<Topology>,
    /// The local lease, which may have expired.
    pub(crate) lease: &'a LocalLease,
    /// The session timeout that ZooKeeper granted.
    pub(crate) ttl: Duration,
}

impl<'a> Context<'a> {
    /// Returns this agent's member name.
    pub fn me(&self) -> &'a str {
        &self.view.config.name
    }

    /// Returns when ZooKeeper connected, and the granted session timeout. `None` until all nodes are read and this
    /// session has registered our name, because another agent may be using the name until then.
    pub(crate) fn connected(&self) -> Option<(Moment, Duration)> {
        let snapshot = &self.view.snapshot;
        let Session::Connected { since, granted, id } = snapshot.session else {
            return None;
        };

        let is_registered = snapshot.agent_in(self.me(), id).is_some();
        if !snapshot.complete || !is_registered {
            return None;
        }
        Some((since, granted))
    }

    fn session_id(&self) -> Option<i64> {
        match self.view.snapshot.session {
            Session::Connected { id, .. } => Some(id),
            Session::Lost { .. } => None,
        }
    }

    /// Returns the `topology` znode, or `None` if it is absent or unreadable.
    pub fn topology(&self) -> Option<&'a Versioned<Topology>> {
        self.view.snapshot.topology.present()
    }

    /// Returns our side of the link to a source or standby. It is the last known one while ZooKeeper is unavailable.
    pub(crate) fn link(&self) -> Option<&'a Link> {
        self.view.snapshot.last_topology()?.link.as_ref()
    }

    /// Returns the link if this cluster is a standby.
    pub(crate) fn standby(&self) -> Option<&'a Link> {
        self.link().filter(|link| link.standby)
    }

    /// Returns false if this cluster is a standby, or has seen that its standby was promoted.
    pub(crate) fn is_active_side(&self) -> bool {
        let Some(link) = self.link() else { return true };
        if link.standby {
            return false;
        }

        let other_side = self.view.server.remote.counterpart(link);
        other_side.is_none_or(|other_side| !link.is_superseded_by(other_side))
    }

    /// Returns whether the local server is in the right state for the lease holder: writable by applications, or
    /// read-only if this cluster is a standby.
    pub(crate) fn serves(&self) -> bool {
        if self.standby().is_some() {
            !self.writable()
        } else {
            self.accepts_writes()
        }
    }

    /// Returns the GTIDs of `set` that cannot be recent transactions which the `writer` has not published yet.
    ///
    /// `set` was read on the server `uuid`, and `writer` is a `server_uuid` too. A standby leader passes on GTIDs of
    /// any origin, so in a standby only those that originate on `uuid` remain.
    pub(crate) fn not_from_writer(&self, set: &GtidSet, uuid: &str, writer: &str) -> GtidSet {
        let others = set.of_others(writer);
        if self.standby().is_some() {
            others.of_server(uuid)
        } else {
            others
        }
    }

    /// Returns our entry in `topology`, unless its UUID differs from the local server's.
    pub(crate) fn member(&self) -> Option<&'a Member> {
        let member = self.topology()?.record.members.get(self.me())?;
        match self.facts() {
            Some(facts) if facts.server_uuid != member.server_uuid => None,
            _ => Some(member),
        }
    }

    /// Returns the local `server_uuid` if `topology`, or else `member.json`, expects another server at our address.
    pub fn unexpected_uuid(&self) -> Option<&'a String> {
        let config = &self.view.config;
        let actual = &self.facts()?.server_uuid;
        let topology = self.view.snapshot.last_topology();
        let member = topology.and_then(|topology| topology.members.get(self.me()));

        let expected = if let Some(member) = member
            && (member.address == config.address || member.server_uuid == *actual)
        {
            &member.server_uuid
        } else if config.managed {
            self.view.server.managed_uuid.as_ref()?
        } else {
            return None;
        };

        (actual != expected).then_some(actual)
    }

    /// Returns whether the local server is in `topology.detached`.
    pub(crate) fn is_detached(&self) -> bool {
        let Some(topology) = self.topology() else { return false };
        self.member()
            .is_some_and(|member| topology.record.detached.contains(&member.server_uuid))
    }

    /// Returns whether `restore` controls the local server.
    pub(crate) fn is_restoring(&self) -> bool {
        let restore = self.view.snapshot.restore_of(self.me());
        self.view.server.has_restore_file || restore.is_some_and(|restore| restore.phase.owns_server())
    }

    /// Returns the latest reading of the local server.
    pub fn facts(&self) -> Option<&'a ServerFacts> {
        self.view.server.facts.as_ref().map(|(facts, _)| facts)
    }

    /// Returns the local server's replication channel, as of the latest reading.
    pub(crate) fn channel(&self) -> Option<&'a Channel> {
        self.facts()?.channel.as_ref()
    }

    /// Returns the results of our actions.
    pub(crate) fn actions(&self) -> &'a ActionResults {
        &self.view.server.actions
    }

    /// Returns our attempts at this kind of action.
    pub(crate) fn attempts(&self, kind: MysqlKind) -> Attempts<'a> {
        Attempts {
            kind,
            last: self.actions().last(kind),
            read_at: self.facts_at(),
            now: self.now,
        }
    }

    /// Returns false while `action` backs off ([`Attempts::is_withheld`]).
    pub(crate) fn is_due(&self, action: &Action) -> bool {
        match action {
            Action::Mysql(action) => !self.attempts(action.kind()).is_withheld(),
            _ => true,
        }
    }

    /// Tracks since when a condition has been true for each member. `names` are the members for which it is true now.
    /// They keep their entry in `since`, or start at the current time. All other entries are removed.
    pub(crate) fn track<'n>(&self, since: &mut BTreeMap<String, Moment>, names: impl Iterator<Item = &'n String>) {
        *since = names
            .map(|name| (name.clone(), since.get(name).copied().unwrap_or(self.now)))
            .collect();
    }

    /// Returns when the latest reading started.
    pub(crate) fn facts_at(&self) -> Option<Moment> {
        self.view.server.facts.as_ref().map(|(_, at)| *at)
    }

    /// Returns whether mysqld's uptime shows that it has started since `at`. If the agent does not know the process,
    /// this is the only sign of a restart.
    pub(crate) fn started_after(&self, at: Moment) -> bool {
        let Some((facts, read_at)) = &self.view.server.facts else {
            return false;
        };
        facts.uptime.is_some_and(|uptime| *read_at >= at + uptime)
    }

    /// Returns whether the latest reading started after the last fence completed. Only such a reading includes the
    /// commits that the fence waited for, so votes and handovers require one.
    pub(crate) fn read_since_fence(&self) -> bool {
        self.facts_at() >= self.view.server.fence.completed_at()
    }

    /// Returns whether a fenced server had writes enabled under `lease` and will stay read-only, so that the lease can
    /// be released (`docs/internals/hazards.md#2-early-release`). Our statement that enables writes may still be in
    /// flight (case 12 in [`crate::fencing::tracking`]), so this needs a reading from after that statement's expiry.
    pub(crate) fn stays_fenced(&self, lease: &LocalLease) -> bool {
        let statement_expiry = self.actions().enabling_writes_until;
        let read_since_expiry = statement_expiry.is_none_or(|expiry| self.facts_at() > Some(expiry));
        lease.writes_enabled && read_since_expiry
    }

    /// Returns the `master` record if another agent holds it for the current epoch.
    pub(crate) fn other_primary(&self) -> Option<&'a Master> {
        let master = &self.others_master()?.record;
        (master.epoch == self.topology()?.record.epoch).then_some(master)
    }

    /// Returns our term if we hold both `master` and the lease for the current epoch.
    pub(crate) fn term(&self) -> Option<Term<'a>> {
        let topology = self.topology()?;
        let lease = self.view.lease.as_ref()?;
        let (_, ttl) = self.connected()?;
        let master = self.own_master()?;

        let epoch = topology.record.epoch;
        if master.record.epoch != epoch || lease.epoch != epoch {
            return None;
        }
        Some(Term { topology, lease, ttl })
    }

    /// Returns whether mysqld is known to have exited.
    pub(crate) fn exited(&self) -> bool {
        matches!(self.view.server.process, Process::Exited { .. })
    }

    /// Returns whether the latest reading is obsolete: mysqld has exited, or has restarted and not answered yet.
    pub(crate) fn reading_is_stale(&self) -> bool {
        matches!(self.view.server.process, Process::Exited { .. } | Process::Started)
    }

    /// Returns whether any client can write to the local server, as of the latest reading.
    pub(crate) fn writable(&self) -> bool {
        !self.reading_is_stale() && self.facts().is_some_and(ServerFacts::writable)
    }

    /// Returns whether unprivileged clients can write. `read_only` is enough to stop them.
    pub(crate) fn accepts_writes(&self) -> bool {
        !self.reading_is_stale() && self.facts().is_some_and(ServerFacts::accepts_writes)
    }

    /// Returns whether the local server is up and has a valid reading.
    pub(crate) fn healthy(&self) -> bool {
        self.view.server.health.is_up() && self.facts().is_some() && !self.reading_is_stale()
    }

    /// Returns our lease while it is usable. Fencing starts `fencing.budget` before it expires.
    pub(crate) fn lease(&self) -> Option<&'a LocalLease> {
        self.view
            .lease
            .as_ref()
            .filter(|lease| self.now + self.view.config.fencing_budget < lease.until)
    }

    /// Returns true if our server may be writable now, under its lease or the failsafe
    /// (`docs/internals/protocol.md#failsafe`).
    pub(crate) fn may_write(&self) -> bool {
        if self.unexpected_uuid().is_some() || !self.is_active_side() {
            return false;
        }
        if self.leased() {
            return true;
        }

        failsafe_deadline(self).is_some_and(|deadline| self.now + self.view.config.fencing_budget < deadline)
    }

    /// Returns whether the lease allows writes, without relying on the failsafe.
    pub(crate) fn leased(&self) -> bool {
        let Some(lease) = self.lease() else { return false };
        if !lease.writes_enabled {
            return false;
        }

        match self.topology() {
            None => true,
            // An inherited lease has no epoch, so check instead that no other agent holds `master`.
            Some(_) if lease.inherited => self.others_master().is_none(),
            Some(topology) => topology.record.epoch == lease.epoch,
        }
    }

    /// Returns whether ZooKeeper still records this server as the writer of the current epoch. Its lease may have
    /// expired.
    pub(crate) fn is_lease_holder(&self) -> bool {
        let Some(topology) = self.topology() else { return false };
        let Some(lease) = self.view.snapshot.lease.record() else {
            return false;
        };

        let is_our_lease = lease.name == self.me() && lease.epoch == topology.record.epoch;
        let allows_writes = lease.writes_enabled && !lease.released;
        self.member().is_some() && is_our_lease && allows_writes && self.last_writer() == Some(self.me())
    }

    /// Returns `master` if our session owns it.
    pub(crate) fn own_master(&self) -> Option<&'a Versioned<Master>> {
        let master = self.view.snapshot.master.present()?;
        (master.record.name == self.me() && Some(master.owner) == self.session_id()).then_some(master)
    }

    /// Returns `master` if an earlier session of this agent left it during the current boot.
    pub(crate) fn predecessors_master(&self) -> Option<&'a Versioned<Master>> {
        let config = &self.view.config;
        let master = self.view.snapshot.master.present()?;
        let record = &master.record;
        let is_predecessor =
            record.name == config.name && record.boot_id == config.boot_id && Some(master.owner) != self.session_id();
        is_predecessor.then_some(master)
    }

    /// Returns `master` if another agent holds it.
    pub(crate) fn others_master(&self) -> Option<&'a Versioned<Master>> {
        self.view
            .snapshot
            .master
            .present()
            .filter(|master| master.record.name != self.me())
    }

    /// Returns the `lease` znode, whoever holds it, or `None` if it is absent or unreadable.
    pub fn lease_node(&self) -> Option<&'a Versioned<Lease>> {
        self.view.snapshot.lease.present()
    }

    /// See `ClusterSnapshot::last_writer`.
    pub fn last_writer(&self) -> Option<&'a str> {
        self.view.snapshot.last_writer()
    }

    /// Returns the pace of the primary's renewals and heartbeats. Once its agent's record is gone, we assume ours.
    pub(crate) fn primary_intervals(&self) -> Intervals {
        let agent = self.last_writer().and_then(|name| self.agent(name));
        agent.map_or(self.view.config.intervals(), |agent| agent.intervals)
    }

    /// Returns whether the current epoch was claimed but never enabled writes. If so, every acknowledged write is in
    /// its floor, or was explicitly abandoned.
    fn never_enabled_writes(&self) -> bool {
        let Some(topology) = self.topology().map(|topology| &topology.record) else {
            return false;
        };
        let lease = self.lease_node().map(|lease| &lease.record);
        lease.is_some_and(|lease| lease.epoch == topology.epoch && !lease.writes_enabled) && topology.primary.is_none()
    }

    /// Returns the `topology.durability` by which votes are counted. If writes were never enabled in this epoch, the
    /// members' incarnations do not matter (`docs/internals/hazards.md#7-relay-log-loss`). Otherwise the election could
    /// wait forever for a last writer that has diverged from the claimer's set.
    ///
    /// A winner that died between enabling writes and publishing itself is still listed in the sync set. It is excluded
    /// here so that it cannot block the quorum. That is safe, because the others acknowledged its commits and the floor
    /// covers all earlier ones.
    pub(crate) fn counted_by(&self) -> Option<Durability> {
        let topology = &self.topology()?.record;
        let mut durability = topology.durability.clone();
        if self.never_enabled_writes() {
            durability.accept_any_boot();
        }

        let published_writer = topology.last_writer.as_deref();
        if let Some(writer) = self.last_writer()
            && published_writer != Some(writer)
        {
            durability.sync.retain(|name| name != writer);
        }
        Some(durability)
    }

    /// Returns why semi-sync counts as bypassed, according to `topology` or to the local server's probes.
    pub fn bypass(&self) -> Option<Bypass> {
        let recorded = self.topology()?.record.durability.bypass;
        recorded.or_else(|| self.detected_bypass())
    }

    /// Returns why the local server's commits of this epoch may lack the acknowledgements that `topology` requires.
    /// `None` if an acknowledged heartbeat has covered them since.
    pub(crate) fn detected_bypass(&self) -> Option<Bypass> {
        let topology = self.view.snapshot.last_topology()?;
        let evidence = &self.view.server.ack_evidence;

        // A degraded primary may switch semi-sync off. But it could never restore one that is on and does not wait.
        let keeps_degraded = topology.is_lossless() && evidence.skips_waits;
        let matters = topology.durability.requires_acks() || keeps_degraded;
        if evidence.epoch != topology.epoch || !matters {
            return None;
        }
        evidence.shortfall(topology.durability.ack_count())
    }

    /// Returns the errant GTIDs that disqualify this node from the election. Two kinds are exempt:
    ///
    /// - The last writer's GTIDs, if this epoch never enabled writes. A claim with `--allow-data-loss` abandoned them,
    ///   but nothing conflicts with them yet. Excluding their holders would block the election until an operator forces
    ///   it again (simulation seed 304978).
    /// - GTIDs in the floor. The last claimer had them, even if an earlier claimer did not (seed 21001246).
    pub(crate) fn disqualifying_errant(&self, errant: &GtidSet) -> GtidSet {
        let Some(topology) = self.topology() else {
            return errant.clone();
        };
        let outside_floor = errant.subtract(&topology.record.durability.floor);

        if self.never_enabled_writes()
            && let Some(name) = self.last_writer()
            && let Some(writer) = topology.record.members.get(name)
        {
            return outside_floor.of_others(&writer.server_uuid);
        }
        outside_floor
    }

    /// Returns when the lease in ZooKeeper is certainly over: one TTL after we first saw this version, or immediately
    /// if it was released. An unreadable lease never is. A deleted one may have been renewed just now
    /// (`docs/internals/hazards.md#30-deleted-lease`).
    pub(crate) fn lease_over_at(&self) -> Moment {
        let forever = Duration::from_millis(Lease::FOREVER_MS);
        match self.lease_node() {
            Some(lease) if lease.record.released => lease.first_seen,
            Some(lease) => lease.first_seen + Duration::from_millis(lease.record.ttl_ms),
            None if self.view.snapshot.lease.is_unreadable() => self.now + forever,
            None if self.lease_was_deleted() => self.now + self.connected().map_or(forever, |(_, ttl)| ttl),
            None => Moment(0),
        }
    }

    /// Returns whether `lease` is missing although an epoch has begun. Agents never delete it.
    pub(crate) fn lease_was_deleted(&self) -> bool {
        self.view.snapshot.lease.version().is_none() && self.topology().is_some_and(|node| node.record.epoch > 0)
    }

    /// Returns the records of the other registered agents.
    pub fn others(&self) -> impl Iterator<Item = &'a AgentRecord> {
        let me = self.me();
        self.view
            .snapshot
            .agents
            .values()
            .map(|node| &node.record)
            .filter(move |agent| agent.name != me)
    }

    /// Returns the record of the agent `name`, or `None` if it is not registered or its record is unreadable.
    pub fn agent(&self, name: &str) -> Option<&'a AgentRecord> {
        self.view.snapshot.agents.get(name).map(|node| &node.record)
    }

    /// Returns what is known about the data of the member `name`.
    pub fn data_state(&self, name: &str) -> DataState {
        let snapshot = &self.view.snapshot;
        match snapshot.topology.record() {
            Some(topology) => DataState::of(snapshot, topology, name),
            None => DataState::Uncompared,
        }
    }

    /// Returns what an agent has published about its server.
    pub(crate) fn server_of(&self, name: &str) -> Option<&'a ServerRecord> {
        self.agent(name)?.server.as_ref()
    }

    /// Returns whether a member is known to be in our zone.
    pub(crate) fn in_our_zone(&self, name: &str) -> bool {
        let our_zone = self.view.config.zone.as_ref();
        our_zone.is_some() && self.agent(name).is_some_and(|agent| agent.zone.as_ref() == our_zone)
    }

    /// Returns whether a member is known to be in another zone.
    pub(crate) fn in_another_zone(&self, name: &str) -> bool {
        let our_zone = self.view.config.zone.as_ref();
        let their_zone = self.agent(name).and_then(|agent| agent.zone.as_ref());
        our_zone.is_some() && their_zone.is_some() && their_zone != our_zone
    }

    /// Returns our election locks with their sequence numbers, lowest first.
    pub(crate) fn own_locks(&self) -> impl Iterator<Item = (i64, &'a Versioned<Vote>)> {
        let me = self.me();
        let locks = self
            .view
            .snapshot
            .locks
            .iter()
            .map(|(sequence, lock)| (*sequence, lock));
        locks.filter(move |(_, lock)| lock.record.name == me)
    }
}

/// Returns until when acknowledged heartbeats allow writes regardless of the lease, or `None` if they do not.
pub(crate) fn failsafe_deadline(ctx: &Context<'_>) -> Option<Moment> {
    let lease = ctx.view.lease.as_ref()?;
    let is_enabled = ctx.view.config.failsafe && !lease.failsafe_window.is_zero();
    if !is_enabled || !lease.writes_enabled || lease.inherited {
        return None;
    }

    let topology = ctx.view.snapshot.last_topology()?;
    let is_superseded = topology.epoch != lease.epoch || ctx.others_master().is_some();
    if is_superseded || ctx.detected_bypass().is_some() {
        return None;
    }

    // An unlogged heartbeat returns without an acknowledgement.
    if ctx.facts().is_some_and(|facts| facts.heartbeat_not_logged.is_some()) {
        return None;
    }

    let server = &ctx.view.server;
    let heartbeats = server.heartbeat.iter().chain(&server.earlier_heartbeats);
    let last_acknowledged = heartbeats
        .take_while(|heartbeat| heartbeat.acknowledged_by.is_some())
        .find(|heartbeat| is_acknowledged(topology, heartbeat))?;
    Some(last_acknowledged.sent + lease_length(lease.failsafe_window))
}

/// Returns whether enough sync set members acknowledged the heartbeat in the current epoch.
fn is_acknowledged(topology: &Topology, heartbeat: &Heartbeat) -> bool {
    let durability = &topology.durability;
    durability.is_enforced()
        && !durability.sync.is_empty()
        && heartbeat.epoch == topology.epoch
        && member_acks(topology, heartbeat) >= durability.ack_count()
}

/// Returns how many members of the sync set have certainly acknowledged the heartbeat. Each possible sender outside the
/// sync set is assumed to have sent one of the acknowledgements.
pub(super) fn member_acks(topology: &Topology, heartbeat: &Heartbeat) -> u32 {
    let acks = heartbeat.acknowledged_by.unwrap_or(0);
    let unmanaged_senders = heartbeat.ack_senders.iter().filter(|uuid| !in_sync_set(topology, uuid));
    acks.saturating_sub(saturate(unmanaged_senders.count()))
}

/// Returns whether the server with this `server_uuid` is a member of the sync set.
pub(super) fn in_sync_set(topology: &Topology, uuid: &str) -> bool {
    let mut members = topology
        .durability
        .sync
        .iter()
        .filter_map(|name| topology.members.get(name));
    members.any(|member| member.server_uuid.eq_ignore_ascii_case(uuid))
}

/// Converts a count to `u32`, saturating at the maximum.
pub(super) fn saturate(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
