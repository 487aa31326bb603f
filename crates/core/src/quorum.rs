//! Counts election votes: the leader, the received GTIDs and the quorum.
//!
//! Each vote is stored in a lock, `election/lock-<sequence>`. The leader is the lowest lock with a stopped IO thread,
//! the current `topology` version and a priority above 0. Every agent computes the same result from the same locks. The
//! transaction that claims `master` checks every counted lock, so a leader with a stale view fails.
//!
//! **Only a member's own agent casts its vote.** The leader does not stop the IO thread of an agentless member remotely
//! and count its GTIDs. That agent may merely be stalled, and could restart the thread after the count, for a primary
//! that runs on the failsafe. Also, only that agent knows the server's incarnation
//! (`docs/internals/hazards.md#7-relay-log-loss`). Remote votes would gain little: a member with its own replication
//! account is evicted once its agent has been gone for a session timeout (`durability::eviction`). Its vote is missed
//! only if the primary fails within about that time.

use std::collections::BTreeSet;
use std::fmt;

use super::context::Context;
use crate::model::action::{Op, Path};
use crate::model::backlog::Backlog;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, Topology, Vote};
use crate::model::snapshot::Versioned;
use crate::model::voting::VotingRules;

/// A vote and the sequence number of its lock.
pub type Lock<'a> = (i64, &'a Versioned<Vote>);

/// Returns the valid votes for this `topology` version, lowest sequence first. If a candidate has requeued and has
/// several locks, only the highest counts.
pub(super) fn counted<'a>(locks: impl DoubleEndedIterator<Item = Lock<'a>>, topology_version: i32) -> Vec<Lock<'a>> {
    let mut voters = BTreeSet::new();
    let mut counted = Vec::new();
    for (sequence, lock) in locks.rev() {
        let vote = &lock.record;
        // A member that voted under an earlier version may have acknowledged commits since
        // (`docs/internals/hazards.md#3-stale-votes`).
        if !vote.io_thread_stopped || vote.topology_version != topology_version {
            continue;
        }

        let is_voters_highest_lock = voters.insert(&vote.name);
        if is_voters_highest_lock {
            counted.push((sequence, lock));
        }
    }

    counted.reverse();
    counted
}

/// Returns the first voter with a priority above 0.
pub(super) fn leader<'a>(counted: &[Lock<'a>]) -> Option<Lock<'a>> {
    counted.iter().find(|(_, lock)| lock.record.priority > 0).copied()
}

/// Returns the union of the voters' received sets.
pub(super) fn received(counted: &[Lock<'_>]) -> GtidSet {
    counted
        .iter()
        .fold(GtidSet::new(), |all, (_, lock)| all.union(&lock.record.received))
}

/// Returns the voter other than `me` that has the largest part of `missing`, or `None` if none has any of it.
pub(super) fn best_source<'a>(counted: &[Lock<'a>], me: &str, missing: &GtidSet) -> Option<Lock<'a>> {
    let missing_after_fetch = |vote: &Vote| missing.subtract(&vote.received).count();
    counted
        .iter()
        .filter(|(_, lock)| lock.record.name != me)
        .filter(|(_, lock)| missing_after_fetch(&lock.record) < missing.count())
        .min_by_key(|(_, lock)| missing_after_fetch(&lock.record))
        .copied()
}

/// Why the votes are not a quorum. It is displayed with its hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Shortfall {
    /// There is no `topology`.
    UnknownSyncSet,
    /// Durability is degraded or the sync set is empty, so only the last writer's vote would do.
    NeedsLastWriter(Option<String>),
    /// Too few members of the sync set have a vote that counts.
    TooFewVotes {
        have: usize,
        needed: usize,
        sync: Vec<String>,
        /// The members of the sync set that have not voted.
        absent: Vec<String>,
        /// The voters that do not count because of their incarnation.
        rejected: Vec<String>,
        /// The last writer, unless it has voted and is among `rejected`.
        last_writer: Option<String>,
    },
}

impl Shortfall {
    /// Describes the shortfall without a hint.
    pub(crate) fn problem(&self) -> String {
        match self {
            Self::UnknownSyncSet => "the sync set is unknown".to_owned(),
            Self::NeedsLastWriter(name) => format!(
                "only the last primary{} is known to have all acknowledged writes (durability is degraded or the sync \
                 set is empty)",
                name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default()
            ),
            Self::TooFewVotes {
                have,
                needed,
                sync,
                absent,
                rejected,
                ..
            } => {
                let mut text = format!(
                    "{have} of {needed} votes received from the sync set ({})",
                    sync.join(", ")
                );
                if !absent.is_empty() {
                    text += &format!(", missing: {}", absent.join(", "));
                }
                if !rejected.is_empty() {
                    let why = "may have lost acknowledged writes in a reboot or restore";
                    text += &format!("; not counted: {} ({why})", rejected.join(", "));
                }
                text
            }
        }
    }

    /// Describes the shortfall, with a hint if waiting may not resolve it.
    pub(crate) fn message(&self) -> Message {
        const FORCE: &str = "run 'promote NAME --allow-data-loss'";

        let problem = Message::new(self.problem());
        match self {
            Self::NeedsLastWriter(_) => problem.with_hint("bring the last primary back"),
            Self::TooFewVotes {
                rejected, last_writer, ..
            } if !rejected.is_empty() => match last_writer {
                Some(name) => problem.with_hint(format!(
                    "bring the last primary ({name}) back or, if it is permanently lost, {FORCE}"
                )),
                None => problem.with_hint(format!("as a last resort, {FORCE}")),
            },
            Self::TooFewVotes { .. } | Self::UnknownSyncSet => problem,
        }
    }
}

impl From<Shortfall> for Message {
    fn from(shortfall: Shortfall) -> Self {
        shortfall.message()
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message().fmt(f)
    }
}

/// Checks that the votes are enough for a lossless promotion.
///
/// At least k members of the sync set S have each acknowledged commit, so any |S| − k + 1 members include one that has
/// it. Voters have stopped acknowledging, so the union of their received sets contains every acknowledged commit. The
/// last writer has them all and needs no other vote (`docs/internals/hazards.md#13-last-writer-lockout`). Neither holds
/// for an incarnation that may have lost data. The leader can fetch from such a voter, but does not count its vote
/// (`docs/internals/hazards.md#7-relay-log-loss`).
pub(super) fn check(counted: &[Lock<'_>], durability: &Durability, last_writer: Option<&str>) -> Result<(), Shortfall> {
    // Only `lossless` needs a quorum. For a standby, the source has whatever its next leader lacks.
    if durability.mode != DurabilityMode::Lossless {
        return Ok(());
    }

    let mut voters = Vec::new();
    let mut rejected = Vec::new();
    for (_, lock) in counted {
        let vote = &lock.record;
        let is_last_writer = last_writer == Some(&vote.name);
        let retains_acked_writes = durability.retains_acked_writes(&vote.name, &vote.incarnation);
        if is_last_writer && retains_acked_writes {
            return Ok(());
        }

        voters.push(vote.name.as_str());
        if !retains_acked_writes && (is_last_writer || durability.sync.contains(&vote.name)) {
            rejected.push(vote.name.clone());
        }
    }

    if durability.degraded || durability.sync.is_empty() {
        return Err(Shortfall::NeedsLastWriter(last_writer.map(str::to_owned)));
    }

    let have = sync_set_votes(counted, durability);
    let needed = durability.votes_needed();
    if have >= needed {
        return Ok(());
    }

    let absent = durability.sync.iter().filter(|name| !voters.contains(&name.as_str()));
    let absent_last_writer = last_writer.filter(|name| !voters.contains(name));
    Err(Shortfall::TooFewVotes {
        have,
        needed,
        sync: durability.sync.clone(),
        absent: absent.cloned().collect(),
        rejected,
        last_writer: absent_last_writer.map(str::to_owned),
    })
}

/// Applies [`check`] with the durability settings and the last writer of the current view.
pub(super) fn check_current(ctx: &Context<'_>, counted: &[Lock<'_>]) -> Result<(), Shortfall> {
    let durability = ctx.counted_by().ok_or(Shortfall::UnknownSyncSet)?;
    check(counted, &durability, ctx.last_writer())
}

/// Returns how many votes count towards the quorum.
pub(super) fn sync_set_votes(counted: &[Lock<'_>], durability: &Durability) -> usize {
    let counts = |vote: &&Vote| {
        durability.sync.contains(&vote.name) && durability.retains_acked_writes(&vote.name, &vote.incarnation)
    };
    counted.iter().map(|(_, lock)| &lock.record).filter(counts).count()
}

/// Returns how many candidates rank ahead of us by published received set, then priority, time to catch up and name.
/// Each rank delays the vote slightly, so that the best replica usually votes first and needs no fetch.
pub(super) fn rank(me: &Ranking<'_>, others: &[Ranking<'_>]) -> u32 {
    let ahead = others.iter().filter(|other| other.is_ahead_of(me)).count();
    u32::try_from(ahead).unwrap_or(u32::MAX)
}

/// A replica's published state before the election.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    pub(crate) name: &'a str,
    /// `failover.priority`.
    pub(crate) priority: u32,
    /// The executed and retrieved GTIDs.
    pub(crate) received: GtidSet,
    /// The unapplied part of the relay log.
    pub(crate) backlog: Backlog,
}

impl<'a> Ranking<'a> {
    /// Returns an agent's ranking, or `None` if it has not reported on its server. `no_ops` are ignored, because they
    /// say nothing about who is ahead.
    pub(crate) fn of(agent: &'a AgentRecord, no_ops: &GtidSet) -> Option<Self> {
        let server = agent.server.as_ref()?;
        Some(Self {
            name: &agent.name,
            priority: agent.priority,
            received: server.received().subtract(no_ops),
            backlog: Backlog::of(server, &server.retrieved),
        })
    }

    /// Returns whether this replica is the better candidate. The first criterion that differs decides.
    fn is_ahead_of(&self, other: &Ranking<'_>) -> bool {
        let by_may_lead = (self.priority > 0).cmp(&(other.priority > 0));
        let by_more_received = self.received.count().cmp(&other.received.count());
        let by_higher_priority = self.priority.cmp(&other.priority);
        let by_shorter_backlog = other.backlog.order().cmp(&self.backlog.order());
        let by_earlier_name = other.name.cmp(self.name);

        by_may_lead
            .then(by_more_received)
            .then(by_higher_priority)
            .then(by_shorter_backlog)
            .then(by_earlier_name)
            .is_gt()
    }
}

/// Returns the currently valid votes, and `topology`.
pub(super) fn current_votes<'a>(ctx: &Context<'a>) -> Option<(Vec<Lock<'a>>, &'a Versioned<Topology>)> {
    let topology = ctx.topology()?;
    let locks = ctx.view.snapshot.locks.iter().map(|(sequence, lock)| (*sequence, lock));
    Some((counted(locks, topology.version), topology))
}

/// Returns the transaction that deletes our lowest lock, if we hold any.
pub(super) fn withdraw_ops(ctx: &Context<'_>) -> Option<Vec<Op>> {
    let (sequence, lock) = ctx.own_locks().next()?;
    Some(vec![Op::Delete(Path::Lock(sequence), lock.version)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::time::Moment;

    const A: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";

    fn vote(name: &str, received: u64, version: i32) -> Versioned<Vote> {
        let record = Vote {
            name: name.into(),
            received: format!("{A}:1-{received}").parse().unwrap(),
            priority: 100,
            topology_version: version,
            incarnation: "life".into(),
            io_thread_stopped: true,
            io_thread_stopped_ms: 0,
            yielded: false,
        };
        Versioned {
            record,
            version: 0,
            owner: 1,
            created: 1,
            first_seen: Moment(0),
        }
    }

    fn lossless(sync: &[&str], k: u32) -> Durability {
        Durability {
            mode: DurabilityMode::Lossless,
            degraded: false,
            bypass: None,
            sync: sync.iter().map(|name| (*name).to_owned()).collect(),
            sync_replicas: k,
            retiring: Vec::new(),
            accounts: Default::default(),
            evicted: Default::default(),
            floor: GtidSet::new(),
            incarnations: BTreeMap::new(),
            unknown: Default::default(),
        }
    }

    #[test]
    fn stale_and_unfrozen_votes_do_not_count() {
        let mut receiving = vote("c", 9, 4);
        receiving.record.io_thread_stopped = false;
        let all = [vote("a", 9, 3), vote("b", 9, 4), receiving];
        let locks: Vec<Lock<'_>> = all.iter().enumerate().map(|(at, lock)| (at as i64, lock)).collect();
        let counted = counted(locks.into_iter(), 4);
        assert_eq!(
            counted.iter().map(|(_, l)| l.record.name.as_str()).collect::<Vec<_>>(),
            ["b"]
        );
    }

    #[test]
    fn requeued_candidate_uses_its_last_lock_and_priority_zero_never_leads() {
        let mut never = vote("z", 9, 4);
        never.record.priority = 0;
        let all = [vote("a", 5, 4), never, vote("b", 7, 4), vote("a", 5, 4)];
        let locks: Vec<Lock<'_>> = all.iter().enumerate().map(|(at, lock)| (at as i64, lock)).collect();
        let counted = counted(locks.into_iter(), 4);
        assert_eq!(leader(&counted).unwrap().1.record.name, "b");
        assert_eq!(received(&counted).count(), 9);
        let missing: GtidSet = format!("{A}:6-9").parse().unwrap();
        assert_eq!(best_source(&counted, "a", &missing).unwrap().1.record.name, "z");
    }

    #[test]
    fn quorum_intersects_every_set_of_acknowledgers() {
        let all = [vote("b", 5, 4), vote("c", 7, 4)];
        let locks: Vec<Lock<'_>> = all.iter().enumerate().map(|(at, lock)| (at as i64, lock)).collect();
        assert_eq!(check(&locks, &lossless(&["b", "c"], 1), Some("a")), Ok(()));
        assert!(check(&locks[..1], &lossless(&["b", "c"], 1), Some("a")).is_err());
        assert_eq!(check(&locks[..1], &lossless(&["b", "c"], 2), Some("a")), Ok(()));
        assert_eq!(
            check(&locks[..1], &lossless(&["c", "d"], 1), Some("b")),
            Ok(()),
            "the last writer alone is enough"
        );
        let mut degraded = lossless(&["b", "c"], 1);
        degraded.degraded = true;
        assert!(check(&locks, &degraded, Some("a")).is_err());
    }

    /// See `docs/internals/hazards.md#7-relay-log-loss`.
    #[test]
    fn vote_from_another_incarnation_does_not_count() {
        let all = [vote("b", 5, 4), vote("c", 7, 4)];
        let locks: Vec<Lock<'_>> = all.iter().enumerate().map(|(at, lock)| (at as i64, lock)).collect();
        let in_incarnations = |entries: &[(&str, &str)]| {
            let incarnations = entries
                .iter()
                .map(|(name, incarnation)| ((*name).to_owned(), (*incarnation).to_owned()))
                .collect();
            Durability {
                incarnations,
                ..lossless(&["b", "c"], 1)
            }
        };
        assert_eq!(
            check(&locks, &in_incarnations(&[("b", "life"), ("c", "life")]), Some("a")),
            Ok(())
        );
        let missing = check(&locks, &in_incarnations(&[("b", "life"), ("c", "earlier")]), Some("a"))
            .unwrap_err()
            .to_string();
        for part in [
            "1 of 2",
            "not counted: c (",
            "last primary (a) back",
            "--allow-data-loss",
        ] {
            assert!(missing.contains(part), "{missing}");
        }
        assert!(!missing.contains("missing"), "it is there: {missing}");
        assert_eq!(received(&locks).count(), 7, "fetched from all the same");
        assert_eq!(
            check(&locks, &in_incarnations(&[("c", "earlier")]), Some("b")),
            Ok(()),
            "the last writer needs nobody"
        );
        let unsynced = in_incarnations(&[("c", "earlier"), ("b", "earlier")]);
        assert!(
            check(&locks, &unsynced, Some("b")).is_err(),
            "unless it may have lost commits"
        );
        let two = Durability {
            sync_replicas: 2,
            ..in_incarnations(&[("c", "earlier")])
        };
        assert_eq!(
            check(&locks, &two, Some("a")),
            Ok(()),
            "one vote of two is enough, and b's counts"
        );
    }

    #[test]
    fn rank_orders_by_received_then_priority_then_name() {
        let ranking = |name, priority, n| Ranking {
            name,
            priority,
            received: format!("{A}:1-{n}").parse().unwrap(),
            backlog: Backlog::default(),
        };
        let me = ranking("b", 100, 5);
        assert_eq!(
            rank(
                &me,
                &[
                    ranking("a", 100, 5),
                    ranking("c", 200, 5),
                    ranking("d", 1, 6),
                    ranking("e", 0, 9)
                ]
            ),
            3
        );
        assert_eq!(rank(&me, &[ranking("c", 100, 5)]), 0);
    }
}
