//! Tells `prestart` which server replaced a crashed primary, and how long to delay the old primary's start.
//! [`crate::recovery::rewind`] decides what may then be rolled back.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rewind::{LastSeen, NoRewind, WriteConditions};
use crate::eligibility::candidates;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Member, MemberState, ServerRecord, SourceRecord, Topology};
use crate::model::rule::RewindRule;
use crate::model::snapshot::{ClusterSnapshot, Versioned};
use crate::model::time::Moment;
use crate::quorum;
use crate::readiness::Forecast;

/// How far the failover from this server has progressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TakeoverProgress {
    /// Another server is the primary, and the received set of every other server is known.
    Settled(NewPrimary),
    /// Another server is the primary, but some server's received set is unknown, so a rewind is not yet safe. No rewind
    /// is needed if the new primary has all local transactions.
    Doubtful(NewPrimary, NoRewind),
    /// The failover may still complete. Holds the result to report on a timeout.
    Unsettled(NoRewind),
    /// Waiting will not make a rewind possible.
    Never(NoRewind),
}

/// The server that took over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewPrimary {
    /// Its member name.
    pub name: String,
    /// Its `host:port`.
    pub address: String,
    /// The UUID that `topology` records for it.
    pub server_uuid: String,
}

/// Our server, which is down.
#[derive(Debug, Clone, Copy)]
pub struct DownServer<'a> {
    /// Its member name.
    pub name: &'a str,
    /// What the agent last persisted about the server.
    pub seen: &'a LastSeen,
    /// The server's last term as primary.
    pub wrote: WriteConditions,
    /// Agent records published from this time on were read after our server exited.
    pub published_after: Moment,
}

/// Whether an automatic failover is expected: the mode is `automatic` and there is no `heartbeat.exit_grace`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MayMove(pub bool);

/// The longest time a fenced server is kept down while the cluster is unreachable. Then it may serve stale reads.
const HOLD: Duration = Duration::from_mins(15);

/// When and why mysqld exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Down {
    /// The known time since the exit.
    pub ago: Duration,
    /// What was known when the exit was recorded.
    pub recorded_cause: ExitCause,
}

/// What was known when mysqld's exit was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// A local fence killed it.
    Fenced,
    /// It was not fenced, and ZooKeeper was unreachable.
    Unasked,
    /// It was not fenced, and ZooKeeper answered.
    Asked,
}

impl ExitCause {
    /// Classifies an exit that no fence caused.
    pub fn by(no_rewind: &NoRewind) -> Self {
        if no_rewind.rule == RewindRule::NoZookeeper {
            Self::Unasked
        } else {
            Self::Asked
        }
    }
}

/// Whether the recorded exit time still applies. Waiting for ZooKeeper must not use up the time allowed for a failover.
/// After a zone loses power, the failover can start only once ZooKeeper is back.
pub fn exit_time_applies(no_rewind: &NoRewind, down: Down) -> bool {
    let zookeeper_was_unreachable = down.recorded_cause == ExitCause::Unasked;
    let zookeeper_answers_now = ExitCause::by(no_rewind) == ExitCause::Asked;
    !(zookeeper_was_unreachable && zookeeper_answers_now)
}

/// Time limits derived from the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TakeoverTimeouts {
    /// One candidate's time to take over: `failover.catch_up_timeout`.
    pub catch_up: Duration,
    /// The time until an election starts: `zookeeper.session_timeout` plus a margin.
    pub begin: Duration,
    /// The time until an election starts after a recent failover: `failover.cooldown`.
    pub cooldown: Duration,
}

/// Returns how much longer to keep mysqld down, or `None` to let it start.
///
/// Starting commits the in-flight transactions in its binary log. The server diverges if a new primary lacks them, so
/// the start is delayed in these cases:
///
/// - A failover is nearly done. The winner is applying its relay log or enabling writes (`PromotionInProgress`), or is
///   not reachable yet (`SuccessorUnreachable`). Or another server's received set is unknown (`UnknownReceiver`),
///   because it has not changed its source, is down, or is still booting. At 500 writes/s this took up to 4 s, longer
///   than one `prestart` attempt, and about 1 in 20 killed primaries diverged. The limit is one candidate's time, since
///   the next candidate may need this server's data.
/// - The disk was slow (`DiskStalled`, `TimedOut`). The roles are settled, and the file will be cached for the next
///   attempt.
/// - Our agent died with mysqld and could not release the lease, so the others wait for its expiry
///   (`FailoverExpected`).
/// - A later primary is down too, but another candidate exists, so our data is not needed (`SuccessorLost`).
/// - A fence killed mysqld, so a failover is likely, but the cluster cannot be queried (`NoZookeeper`,
///   `SuccessorUnreachable`, `SuccessorLost`). A server that died otherwise may be the last one left, and starts
///   sooner. It still waits a while for ZooKeeper, which may be booting after a power loss and which it needs to become
///   writable.
///
/// The delay normally costs only stale reads, because mysqld starts read-only. If this server is the last writer and
/// has no successor (`NoWritableSuccessor`), writes may be waiting for it.
pub fn remaining_delay(no_rewind: &NoRewind, down: Down, timeouts: TakeoverTimeouts) -> Option<Duration> {
    let fenced = down.recorded_cause == ExitCause::Fenced;
    let bound = match no_rewind.rule {
        RewindRule::NoZookeeper | RewindRule::SuccessorUnreachable | RewindRule::SuccessorLost if fenced => HOLD,
        RewindRule::NoWritableSuccessor if fenced => timeouts.catch_up,
        RewindRule::NoZookeeper
        | RewindRule::SuccessorUnreachable
        | RewindRule::PromotionInProgress
        | RewindRule::UnknownReceiver
        | RewindRule::DiskStalled
        | RewindRule::TimedOut => timeouts.catch_up,
        RewindRule::FailoverExpected => timeouts.begin,
        RewindRule::SuccessorLost => timeouts.cooldown + timeouts.catch_up,
        _ => return None,
    };

    bound.checked_sub(down.ago).filter(|left| !left.is_zero())
}

/// Turns `no_rewind` from `NoSuccessor` into `FailoverExpected` if a failover is forecast. Our agent died with mysqld
/// or lost ZooKeeper, so the others are waiting for its lease to expire.
pub fn expect_failover(no_rewind: NoRewind, forecast: &Forecast) -> NoRewind {
    if forecast.ready {
        NoRewind::refused(RewindRule::FailoverExpected, forecast.text.clone())
    } else {
        no_rewind
    }
}

/// Determines from the ZooKeeper snapshot whether another server has replaced ours.
pub fn takeover_progress(
    snapshot: &ClusterSnapshot,
    down_server: DownServer<'_>,
    may_move: MayMove,
) -> TakeoverProgress {
    let me = down_server.name;
    let our_uuid = &down_server.seen.server_uuid;
    let our_epoch = down_server.wrote.epoch;

    let Some(topology) = snapshot.topology.present() else {
        let text = "the topology znode is missing or unreadable";
        return TakeoverProgress::Never(NoRewind::refused(RewindRule::NotInTopology, text));
    };
    let record = &topology.record;

    let is_member = record
        .members
        .get(me)
        .is_some_and(|member| member.server_uuid == *our_uuid);
    if !is_member {
        let text = format!("the topology has no member {me} with server_uuid {our_uuid}");
        return TakeoverProgress::Never(NoRewind::refused(RewindRule::NotInTopology, text));
    }

    if record.epoch <= our_epoch {
        return progress_before_promotion(snapshot, topology, me, may_move);
    }
    if !record.has_kept_all_since(our_epoch) {
        let text = format!(
            "a promotion after epoch {our_epoch} was forced or not proven lossless, so a rewind could discard \
             acknowledged commits"
        );
        return TakeoverProgress::Never(NoRewind::refused(RewindRule::LossyPromotion, text));
    }

    let primary = match active_successor(snapshot, record, me) {
        Ok(primary) => primary,
        Err(why) => return TakeoverProgress::Unsettled(classify_missing_successor(snapshot, topology, me, why)),
    };

    if let Some(unknown) = unknown_server(snapshot, record, &primary.name, down_server) {
        let text =
            format!("cannot determine whether {unknown} received the in-flight commits, whose GTIDs would be reused");
        return TakeoverProgress::Doubtful(primary, NoRewind::refused(RewindRule::UnknownReceiver, text));
    }
    TakeoverProgress::Settled(primary)
}

/// Returns the progress of the failover while no epoch has begun after ours.
fn progress_before_promotion(
    snapshot: &ClusterSnapshot,
    topology: &Versioned<Topology>,
    me: &str,
    MayMove(is_failover_automatic): MayMove,
) -> TakeoverProgress {
    if let Some(no_rewind) = promotion_in_progress(snapshot, topology, me) {
        return TakeoverProgress::Unsettled(no_rewind);
    }

    // No other server has been promoted. If none ever is, the local data is authoritative.
    let no_rewind = NoRewind::nothing(
        RewindRule::NoSuccessor,
        "no other server has been promoted, so this server keeps its in-flight commits",
    );
    let is_paused = snapshot.lease.record().is_some_and(|lease| lease.paused.is_some());
    if is_failover_automatic && !is_paused {
        TakeoverProgress::Unsettled(no_rewind)
    } else {
        TakeoverProgress::Never(no_rewind)
    }
}

/// Returns the other member that is the writable primary, and is not handing over. The error says why there is none.
fn active_successor(snapshot: &ClusterSnapshot, topology: &Topology, me: &str) -> Result<NewPrimary, Message> {
    let other_primary = topology.primary.as_deref().filter(|primary| *primary != me);
    let Some((name, member)) = other_primary.and_then(|name| topology.members.get_key_value(name)) else {
        return Err("no server is writable yet".into());
    };

    let master = snapshot.master.record();
    let holds_master = master.is_some_and(|master| master.name == *name && master.epoch == topology.epoch);
    if member.state != MemberState::ReadWrite || !holds_master || topology.handover.is_some() {
        return Err(format!("{name} is recorded as the primary but is not active").into());
    }

    Ok(NewPrimary {
        name: name.clone(),
        address: member.address.clone(),
        server_uuid: member.server_uuid.clone(),
    })
}

/// Returns the rule that applies when a later epoch has no active primary. `why` is the message to use if nothing more
/// specific is known.
fn classify_missing_successor(
    snapshot: &ClusterSnapshot,
    topology: &Versioned<Topology>,
    me: &str,
    why: Message,
) -> NoRewind {
    // An attempt that ends between a claim and the first write must not let mysqld start. This was seen with a
    // repeatedly killed primary.
    if let Some(no_rewind) = promotion_in_progress(snapshot, topology, me) {
        return no_rewind;
    }

    if let Some(writer) = snapshot.last_writer()
        && writer != me
        && has_other_candidate(snapshot, me)
    {
        let text = format!("{writer} was promoted after this server but is not writable now");
        return NoRewind::refused(RewindRule::SuccessorLost, text);
    }

    NoRewind::refused(RewindRule::NoWritableSuccessor, why)
}

/// Whether another server is a candidate. One whose mysqld is down counts, since it may be back soon.
fn has_other_candidate(snapshot: &ClusterSnapshot, me: &str) -> bool {
    snapshot
        .agents
        .values()
        .any(|agent| agent.record.name != me && candidates::allows_promotion(&agent.record))
}

/// Returns `PromotionInProgress` if another server has claimed the role, or leads the election with a quorum and is
/// applying its relay log.
fn promotion_in_progress(snapshot: &ClusterSnapshot, topology: &Versioned<Topology>, me: &str) -> Option<NoRewind> {
    let record = &topology.record;
    if let Some(master) = snapshot.master.record()
        && master.name != me
        && master.epoch == record.epoch
    {
        let why = format!("{} is being promoted and is not writable yet", master.name);
        return Some(NoRewind::refused(RewindRule::PromotionInProgress, why));
    }

    let locks = snapshot.locks.iter().map(|(sequence, lock)| (*sequence, lock));
    let votes = quorum::counted(locks, topology.version);
    let (_, leading_vote) = quorum::leader(&votes)?;
    let name = &leading_vote.record.name;
    if name == me {
        return None;
    }

    let has_quorum = quorum::check(&votes, &record.durability, record.last_writer.as_deref()).is_ok();
    if !has_quorum {
        return None;
    }

    let why = format!("{name} has won the election and is applying its relay log");
    Some(NoRewind::refused(RewindRule::PromotionInProgress, why))
}

/// Returns a server that may have received transactions from us that its record does not show.
///
/// **A member is known if it was probed in the current epoch and receives nothing from us.** We are down, a closed
/// connection delivers nothing, and its other sources are checked too. This covers replicas of the new primary. It also
/// covers diverged servers, which have no channel or an old one. Waiting for those in vain would make every later
/// crashed primary diverge too.
///
/// A channel to us must have been seen disconnected after our exit. Before that, we may have stalled and then sent the
/// in-flight transactions. A probe from an older epoch is not enough. A replica may have used the same primary two
/// epochs ago, switched to us, and lost ZooKeeper before publishing that. Its record stays stale until its session
/// expires. With `sync_replicas: 2`, or outside the sync set, its vote was not needed. A non-member may also have
/// received from us, whatever its source is now.
///
/// **A member that was the primary of a later epoch has nothing that we would roll back**, even if it is down. It had
/// executed all it received when it claimed the role. That set became the floor, which every later primary had to have
/// (`LossyPromotion` excludes forced promotions). The current primary lacks the transactions to roll back, so no
/// primary after us had them or can pass them on. Without this rule, primaries killed in succession would wait for each
/// other, time out and diverge.
fn unknown_server(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    primary: &str,
    down_server: DownServer<'_>,
) -> Option<String> {
    let mut unknown = Vec::new();

    // An eviction (`Durability::evicted`) does not limit what a member has received. It is recorded before the account
    // is locked, and the next primary counts the member in the sync set again.
    for (name, member) in &topology.members {
        let agent = snapshot.agents.get(name);
        let is_known = agent.is_some_and(|agent| is_received_set_known(topology, member, agent, down_server));
        if !is_known {
            unknown.push(name);
        }
    }

    for (name, agent) in &snapshot.agents {
        if !topology.members.contains_key(name)
            && let Some(server) = &agent.record.server
            && !was_probed_in_current_epoch(server, topology)
        {
            unknown.push(name);
        }
    }

    unknown.retain(|name| *name != down_server.name && *name != primary);

    // Prefer a server without a published observation: it may never report.
    let has_reported = |name: &str| {
        snapshot
            .agents
            .get(name)
            .is_some_and(|agent| agent.record.server.is_some())
    };
    unknown.into_iter().min_by_key(|name| has_reported(name)).cloned()
}

/// Returns whether the record of a member's `agent` shows everything that the member has received and that we could
/// roll back. [`unknown_server`] gives the reasoning.
fn is_received_set_known(
    topology: &Topology,
    member: &Member,
    agent: &Versioned<AgentRecord>,
    down_server: DownServer<'_>,
) -> bool {
    let Some(server) = &agent.record.server else {
        return false;
    };
    if server.server_uuid != member.server_uuid {
        return false;
    }

    let was_primary_after_us = server
        .last_primary_epoch
        .is_some_and(|epoch| epoch > down_server.wrote.epoch);
    if was_primary_after_us {
        return true;
    }
    if !was_probed_in_current_epoch(server, topology) {
        return false;
    }

    match &server.source {
        Some(source) if is_our_server(source, topology, down_server) => {
            let was_read_after_our_exit = agent.first_seen >= down_server.published_after;
            was_read_after_our_exit && !source.io_running
        }
        _ => true,
    }
}

fn was_probed_in_current_epoch(server: &ServerRecord, topology: &Topology) -> bool {
    server.last_seen_epoch.is_some_and(|epoch| epoch >= topology.epoch)
}

/// Returns whether a replica's `source` is the server that is down.
fn is_our_server(source: &SourceRecord, topology: &Topology, down_server: DownServer<'_>) -> bool {
    if let Some(uuid) = &source.server_uuid {
        return uuid.eq_ignore_ascii_case(&down_server.seen.server_uuid);
    }

    // The channel has never connected, so only the address is known.
    let our_entry = topology.members.get(down_server.name);
    our_entry.is_some_and(|member| member.address == source.address)
}
