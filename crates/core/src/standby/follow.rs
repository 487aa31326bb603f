//! What `standby follow` does with a cluster's data and its `topology`.

use std::collections::BTreeSet;

use super::sides;
use crate::eligibility::{candidates, problems};
use crate::message::plural;
use crate::model::gtid::GtidSet;
use crate::model::link::{GtidReset, Link};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    Durability, DurabilitySettings, IneligibleKind, Lease, MemberState, ServerRecord, Topology,
};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;
use crate::model::unverified::Unverified;

/// What happens to a cluster's data when it starts to replicate from a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// The cluster is a standby already and has not diverged, so replication continues.
    Continue,
    /// The data is kept, and the source's binary logs apply to it. If the source is a cluster, the GTIDs that it lacks
    /// are forgotten.
    Keep,
    /// A clone of the source replaces the data.
    Replace,
}

/// What is known about the two sides.
pub struct Sides<'a> {
    /// The cluster that is to be the standby.
    pub own: &'a ClusterSnapshot,
    /// The source's server. It must be read after `own`.
    pub source: &'a RemoteServer,
    /// Whether the cluster has no application schemas.
    pub is_empty: bool,
    /// Why the source cannot be cloned, if so.
    pub clone: Result<(), Message>,
}

impl Sides<'_> {
    /// Returns what the agents of our cluster report about their servers.
    fn own_servers(&self) -> impl Iterator<Item = &ServerRecord> {
        self.own
            .agents
            .values()
            .filter_map(|agent| agent.record.server.as_ref())
    }

    fn healthy_server(&self, name: &str) -> Option<&ServerRecord> {
        let agent = self.own.agents.get(name)?;
        agent.record.server.as_ref().filter(|server| server.healthy)
    }
}

const CLONE: &str = "add --clone to REPLACE ALL DATA of this cluster";

/// Decides what happens to the data. `asked` is the operator's choice. Without one, the data is replaced only if that
/// loses nothing.
///
/// # Errors
/// The operator has to decide, or the choice cannot be carried out.
pub fn choose(sides: &Sides<'_>, topology: &Topology, asked: Option<Data>) -> Result<Data, Message> {
    let data = match asked {
        Some(Data::Keep) if has_diverged(sides, topology) || is_seeding(topology) => {
            return Err(Message::new("this cluster's data is not a copy of the source's").with_hint(CLONE));
        }
        Some(Data::Keep) if topology.standby().is_some_and(|link| link.gtid_reset.is_some()) => Data::Continue,
        Some(data) => data,
        None => choose_without_loss(sides, topology)?,
    };

    if data == Data::Replace {
        sides.clone.clone()?;
        check_not_paused(sides.own.lease.record())?;
        return Ok(data);
    }

    if data == Data::Keep {
        check_direction(sides, topology)?;
    }

    let purged = needed_but_purged(sides);
    if !purged.is_empty() {
        let problem = Message::new(format!("the source has purged binary logs that are needed ({purged})"));
        return Err(problem.with_hint(format!("{CLONE}, or start from a newer dump")));
    }
    Ok(data)
}

/// Checks that the cluster can elect a leader after its data is replaced.
///
/// # Errors
/// The lease records a pause. The replacement ends its holder's term, so `resume` could never take effect.
pub fn check_not_paused(lease: Option<&Lease>) -> Result<(), Message> {
    if lease.is_some_and(|lease| lease.paused.is_some() && !lease.released) {
        return Err(Message::new("failover is paused").with_hint("mysql-ha-agent resume"));
    }
    Ok(())
}

/// Fails if the source is an older copy of this cluster. The command then runs on the wrong side.
fn check_direction(sides: &Sides<'_>, topology: &Topology) -> Result<(), Message> {
    let extra = extra_transactions(sides, topology);

    for (name, member) in &topology.members {
        let source_is_our_copy = !sides.source.executed.of_server(&member.server_uuid).is_empty();
        let later_writes = extra.of_server(&member.server_uuid);
        if source_is_our_copy && !later_writes.is_empty() {
            let count = plural(later_writes.count(), "transaction");
            return Err(Message::new(format!(
                "the source has a copy of this cluster's data, and {name} has committed {count} since"
            ))
            .with_hint("check that this is the side to become the standby"));
        }
    }
    Ok(())
}

/// Returns a warning if the cluster has data, and no GTID shows that it came from the source.
///
/// That is no reason to refuse. A cluster with tables of its own may replay the source's logs from the beginning.
pub fn unrelated_data(sides: &Sides<'_>) -> Option<Message> {
    let shares_transactions = sides
        .own_servers()
        .any(|server| !server.executed.intersection(&sides.source.executed).is_empty());
    if sides.is_empty || shares_transactions {
        return None;
    }

    let warning = Message::new("this cluster has data, but SHARES NO TRANSACTION with the source")
        .and("the source's whole history will be applied on top of that data");
    Some(warning.with_hint("check that this is the right source, and that a dump was loaded with its GTIDs"))
}

/// Checks that every member can forget the GTIDs that the source cluster lacks.
///
/// # Errors
/// A member could not take part.
pub fn check_gtid_reset(sides: &Sides<'_>, topology: &Topology) -> Result<(), Message> {
    for (name, member) in &topology.members {
        let Some(agent) = sides.own.agents.get(name).map(|node| &node.record) else {
            return Err(Message::new(format!("the agent on {name} is not running")).with_hint("start it"));
        };
        if problems::has(agent, IneligibleKind::SourceDelay) {
            return Err(Message::new(format!(
                "{name} is a delayed replica, and all members must catch up first"
            ))
            .with_hint("set SOURCE_DELAY=0 there until this command has finished"));
        }

        let is_available = sides.healthy_server(name).is_some() && member.state != MemberState::Na;
        if !is_available && !topology.is_detached(name) {
            let why = Message::new(format!("{name} is not in service, and all members must catch up first"));
            return Err(why.with_hint("see 'mysql-ha-agent status'"));
        }

        let is_leader = topology.primary.as_ref() == Some(name);
        if is_leader && (!candidates::allows_promotion(agent) || sides.own.pause.present().is_some()) {
            return Err(Message::new(format!("{name} could not become the standby leader"))
                .with_hint("end a pause, or switch over to a host that can be promoted"));
        }
    }
    Ok(())
}

/// Chooses for an operator who has not. The error says why no choice is known to be safe.
fn choose_without_loss(sides: &Sides<'_>, topology: &Topology) -> Result<Data, Message> {
    if is_seeding(topology) {
        return Ok(Data::Replace);
    }

    let has_diverged = has_diverged(sides, topology);
    if topology.standby().is_some() && !has_diverged {
        return Ok(Data::Continue);
    }

    let is_any_down = topology.members.keys().any(|name| sides.healthy_server(name).is_none());
    if is_any_down {
        return Err(Message::new("a member is down, and may have more").with_hint(format!("start it, or {CLONE}")));
    }

    let extra = extra_transactions(sides, topology);
    if has_diverged {
        if safe_to_discard(sides).contains(&extra) {
            return Ok(Data::Replace);
        }
        return Err(Message::new("its extra transactions are not all saved").with_hint(format!("wait, or {CLONE}")));
    }

    if sides.is_empty {
        if sides.clone.is_err() && needed_but_purged(sides).is_empty() {
            return Ok(Data::Keep);
        }
        return Ok(Data::Replace);
    }

    let problem = format!(
        "this cluster has data, and {} that the source lacks",
        plural(extra.count(), "transaction")
    );
    Err(Message::new(problem)
        .with_hint("check that this is the side to become the standby")
        .with_hint(CLONE)
        .with_hint("if it began with a dump of the source and its GTIDs, add --keep-data"))
}

/// Returns whether the cluster is a standby whose clone of the source has not finished.
fn is_seeding(topology: &Topology) -> bool {
    topology.standby().is_some_and(|link| link.seed.is_some())
}

/// Returns whether the cluster is a standby whose leader reports errant transactions.
fn has_diverged(sides: &Sides<'_>, topology: &Topology) -> bool {
    let leader = topology.primary.as_ref().and_then(|name| sides.healthy_server(name));
    topology.standby().is_some() && leader.is_some_and(|leader| !leader.errant.is_empty())
}

/// Returns the members' transactions that the source lacks, apart from no-ops and those from before the link.
fn extra_transactions(sides: &Sides<'_>, topology: &Topology) -> GtidSet {
    let mut executed = GtidSet::new();
    let mut no_ops = GtidSet::new();
    for server in sides.own_servers() {
        executed = executed.union(&server.executed);
        no_ops = no_ops.union(&server.no_ops);
    }

    let before_link = topology.standby().and_then(|link| link.local.clone());
    let harmless = before_link.unwrap_or_default().union(&no_ops);
    executed.subtract(&harmless).subtract(&sides.source.executed)
}

/// Returns the members' errant transactions that are in a complete saved copy, or were never acknowledged to a client.
fn safe_to_discard(sides: &Sides<'_>) -> GtidSet {
    let mut safe = GtidSet::new();
    for server in sides.own_servers() {
        match &server.divergence {
            Some(divergence) if divergence.whole => safe = safe.union(&server.errant),
            Some(divergence) => safe = safe.union(&divergence.unacknowledged),
            None => {}
        }
    }
    safe
}

/// Returns the transactions that a member lacks, and that are no longer in the source's binary logs.
fn needed_but_purged(sides: &Sides<'_>) -> GtidSet {
    let mut needed = GtidSet::new();
    for server in sides.own_servers() {
        needed = needed.union(&sides.source.purged.subtract(&server.executed));
    }
    needed
}

/// Returns `topology` as a standby with `link`. For [`Data::Replace`], `seed` clones the source, and the others then
/// clone it.
pub fn following(topology: &Topology, mut link: Link, data: Data, seed: &str, now: Wall) -> Topology {
    let mut next = topology.clone();

    // Start from knowing nothing about the data.
    next.verification.clear();
    link.local = None;
    link.unverified = Some(Unverified::NotCloned);

    if data == Data::Replace {
        link.local = Some(GtidSet::new());
        link.unverified = None;
        link.seed = Some(seed.to_owned());
        link.discarded = end_history(&mut next);
    } else if data == Data::Keep && link.remote.is_cluster() {
        link.gtid_reset = Some(GtidReset::Requested);
    } else if data == Data::Continue
        && let Some(old_link) = topology.standby()
    {
        link.local = old_link.local.clone();
        link.gtid_reset = old_link.gtid_reset.clone();

        // What has been verified holds only for one source.
        let is_same_source = old_link.id == link.id || old_link.remote == link.remote;
        if is_same_source {
            link.unverified = old_link.unverified.clone();
            link.upstreams = old_link.upstreams.clone();
            next.verification = topology.verification.clone();
        }
    }

    sides::as_standby(&next, link, Reason::Standby, now)
}

/// Detaches every member, and removes all that refers to the cluster's GTIDs. Returns each member's `server_uuid`.
pub(super) fn end_history(topology: &mut Topology) -> BTreeSet<String> {
    let servers = BTreeSet::from_iter(topology.members.values().map(|member| member.server_uuid.clone()));
    topology.detached.extend(servers.iter().cloned());
    for member in topology.members.values_mut() {
        member.state = MemberState::Na;
    }

    // A new epoch ends the lease, and everything that refers to the old data.
    topology.epoch += 1;
    topology.primary = None;
    topology.last_writer = None;
    topology.handover = None;
    topology.kept_since = None;
    topology.forgotten = None;
    topology.lost = GtidSet::new();
    let settings = DurabilitySettings {
        durability: topology.durability.mode,
        sync_replicas: topology.durability.sync_replicas,
    };
    topology.durability = Durability {
        unknown: topology.durability.unknown.clone(),
        ..Durability::without_members(settings)
    };
    servers
}

/// Returns `topology` with the clone of the source abandoned, so that the members whose data is untouched elect a
/// standby leader. `None` if no member is named as the seed of such a clone.
pub fn without_seed(topology: &Topology) -> Option<Topology> {
    let mut next = topology.clone();
    let link = next.link.as_mut()?;
    let seed = link.seed.take()?;

    let mut untouched = std::mem::take(&mut link.discarded);
    if let Some(seed) = topology.members.get(&seed) {
        untouched.remove(&seed.server_uuid);
    }
    next.detached.retain(|uuid| !untouched.contains(uuid));

    link.local = None;
    link.unverified = Some(Unverified::CloneAbandoned);
    Some(next)
}
