//! Tells `prestart` which server replaced a crashed primary, and how long to delay the old primary's start.
//! [`crate::recovery::rewind`] decides what may then be rolled back.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rewind::{LastSeen, NoRewind, WriteConditions};
use crate::eligibility::candidates;
use crate::model::records::{Master, MemberState, ServerRecord, SourceRecord, Topology};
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
    pub name: String,
    pub address: String,
    pub server_uuid: String,
}

/// Our server, which is down.
#[derive(Debug, Clone, Copy)]
pub struct DownServer<'a> {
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
pub const HOLD: Duration = Duration::from_secs(15 * 60);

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
    down.recorded_cause != ExitCause::Unasked || ExitCause::by(no_rewind) == ExitCause::Unasked
}

/// Time limits derived from the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TakeoverTimeouts {
    /// One candidate's time to take over: `failover.catch_up_timeout`.
    pub catch_up: Duration,
    /// The time until an election starts: `zookeeper.session_timeout` plus a margin.
    pub begin: Duration,
    /// The same after a recent failover: `failover.cooldown`.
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
///   the next leader may need this server's data.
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
    let DownServer {
        name: me,
        seen: last_seen,
        wrote,
        ..
    } = down_server;
    let never = |rule, why: &str| TakeoverProgress::Never(NoRewind::refused(rule, why));
    let Some(topology) = snapshot.topology.present() else {
        return never(RewindRule::NotInTopology, "the topology znode is missing or unreadable");
    };
    let record = &topology.record;
    if record
        .members
        .get(me)
        .is_none_or(|member| member.server_uuid != last_seen.server_uuid)
    {
        let text = format!(
            "the topology has no member {me} with server_uuid {}",
            last_seen.server_uuid
        );
        return never(RewindRule::NotInTopology, &text);
    }
    let other = record.primary.as_deref().filter(|primary| *primary != me);
    if record.epoch <= wrote.epoch {
        if let Some(no_rewind) = taking_over(snapshot, topology, me) {
            return TakeoverProgress::Unsettled(no_rewind);
        }
        // No other server has been promoted. If none ever is, the local data is authoritative.
        let no_rewind = NoRewind::nothing(
            RewindRule::NoSuccessor,
            "no other server has been promoted, so this server keeps its in-flight commits",
        );
        let paused = snapshot.lease.record().is_some_and(|lease| lease.paused.is_some());
        return if may_move.0 && !paused {
            TakeoverProgress::Unsettled(no_rewind)
        } else {
            TakeoverProgress::Never(no_rewind)
        };
    }
    if !record.has_kept_all_since(wrote.epoch) {
        let text = format!(
            "a promotion after epoch {} was forced or not proven lossless, so a rewind could discard acknowledged \
             commits",
            wrote.epoch
        );
        return never(RewindRule::LossyPromotion, &text);
    }
    let not_yet = |why: String| {
        // An attempt that ends between a claim and the first write must not let mysqld start. This was seen with a
        // repeatedly killed primary.
        let promoting = taking_over(snapshot, topology, me);
        let (rule, why) = match snapshot.last_writer() {
            Some(writer) if writer != me && has_other_candidate(snapshot, me) => (
                RewindRule::SuccessorLost,
                format!("{writer} was promoted after this server but is not writable now"),
            ),
            _ => (RewindRule::NoWritableSuccessor, why),
        };
        TakeoverProgress::Unsettled(promoting.unwrap_or_else(|| NoRewind::refused(rule, why)))
    };
    let Some((name, member)) = other.and_then(|other| record.members.get_key_value(other)) else {
        return not_yet("no server is writable yet".to_owned());
    };
    let is_current = |master: &Versioned<Master>| master.record.name == *name && master.record.epoch == record.epoch;
    if member.state != MemberState::ReadWrite
        || !snapshot.master.present().is_some_and(is_current)
        || record.handover.is_some()
    {
        return not_yet(format!("{name} is recorded as the primary but is not active"));
    }
    let primary = NewPrimary {
        name: name.clone(),
        address: member.address.clone(),
        server_uuid: member.server_uuid.clone(),
    };
    match unknown_server(snapshot, record, name, down_server) {
        None => TakeoverProgress::Settled(primary),
        Some(unknown) => {
            let text = format!(
                "cannot determine whether {unknown} received the in-flight commits, whose GTIDs would be reused"
            );
            TakeoverProgress::Doubtful(primary, NoRewind::refused(RewindRule::UnknownReceiver, text))
        }
    }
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
fn taking_over(snapshot: &ClusterSnapshot, topology: &Versioned<Topology>, me: &str) -> Option<NoRewind> {
    let durability = &topology.record.durability;
    let is_current =
        |master: &&Versioned<Master>| master.record.name != me && master.record.epoch == topology.record.epoch;
    if let Some(master) = snapshot.master.present().filter(is_current) {
        let why = format!("{} is being promoted and is not writable yet", master.record.name);
        return Some(NoRewind::refused(RewindRule::PromotionInProgress, why));
    }
    let locks = snapshot.locks.iter().map(|(sequence, lock)| (*sequence, lock));
    let counted = quorum::counted(locks, topology.version);
    let (_, leader) = quorum::leader(&counted).filter(|(_, lock)| lock.record.name != me)?;
    quorum::check(&counted, durability, topology.record.last_writer.as_deref())
        .is_ok()
        .then(|| {
            let name = &leader.record.name;
            NoRewind::refused(
                RewindRule::PromotionInProgress,
                format!("{name} has won the election and is applying its relay log"),
            )
        })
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
/// **A member that led a later epoch has nothing that we would roll back**, even if it is down. It had executed all it
/// received when it claimed the role. That set became the floor, which every later leader had to have (`LossyPromotion`
/// excludes forced promotions). The current primary lacks the transactions to roll back, so no leader after us had them
/// or can pass them on. Without this rule, primaries killed in succession would wait for each other, time out and
/// diverge.
fn unknown_server(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    primary: &str,
    down_server: DownServer<'_>,
) -> Option<String> {
    let DownServer {
        name: me,
        seen: last_seen,
        wrote,
        published_after,
    } = down_server;
    let server = |name: &String| snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref());
    let read_since = |server: &ServerRecord| server.last_seen_epoch >= Some(topology.epoch);
    let published_since = |name: &String| {
        snapshot
            .agents
            .get(name)
            .is_some_and(|agent| agent.first_seen >= published_after)
    };
    let our_address = topology.members.get(me).map(|member| &member.address);
    let from_us = |source: &SourceRecord| match &source.server_uuid {
        Some(uuid) => uuid.eq_ignore_ascii_case(&last_seen.server_uuid),
        // The channel has never connected, so only the address is known.
        None => Some(&source.address) == our_address,
    };
    let may_receive =
        |name: &String, source: &SourceRecord| from_us(source) && (source.io_running || !published_since(name));
    let known = |name: &String, server_uuid: &String| {
        server(name).is_some_and(|server| {
            let is_up_to_date =
                read_since(server) && !server.source.as_ref().is_some_and(|source| may_receive(name, source));
            server.server_uuid == *server_uuid
                && (is_up_to_date || server.last_primary_epoch.is_some_and(|led| led > wrote.epoch))
        })
    };
    let members = topology
        .members
        .iter()
        .filter(|(name, member)| !known(name, &member.server_uuid));
    let unmanaged_replicas = snapshot
        .agents
        .keys()
        .filter(|name| !topology.members.contains_key(*name));
    let unmanaged_replicas = unmanaged_replicas.filter(|name| server(name).is_some_and(|server| !read_since(server)));
    // An eviction (`Durability::evicted`) does not limit what a member has received. It is recorded before the account
    // is locked, and the next primary counts the member in the sync set again.
    let unknown = members
        .map(|(name, _)| name)
        .chain(unmanaged_replicas)
        .filter(|name| *name != me && *name != primary);
    // Prefer a server without a published observation: it may never report.
    unknown.min_by_key(|name| server(name).is_some()).cloned()
}
