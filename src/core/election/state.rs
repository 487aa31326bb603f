//! A member's state during an election.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::quorum;
use crate::model::action::MysqlAction;
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::time::Moment;

/// Timeout for a single wait on MySQL. The rule repeats it as needed.
pub(super) const WAIT_SLICE: Duration = Duration::from_millis(500);

/// The role of a member in an election.
#[derive(Debug, Clone, PartialEq)]
pub struct Election {
    /// When this agent noticed that there is no primary.
    pub(crate) noticed: Moment,
    pub(super) cause: Reason,
    /// The previous primary.
    pub from: Option<String>,
    /// When this agent became the leader with a quorum.
    pub led: Option<Moment>,
    /// The local received set at that time.
    pub(crate) received: GtidSet,
    /// When the local server had applied everything.
    pub(crate) caught_up: Option<Moment>,
    /// The GTIDs known to be acknowledged by the last primary. Any that the winner lacks are lost.
    pub expected: GtidSet,
    /// The latest attempt to claim `master`.
    pub claim: Option<Claim>,
    /// When a fetch from another voter was last requested.
    pub(super) fetching: Option<Moment>,
    /// When we started to prove, before the claim, that the holder of a paused lease is read-only.
    pub(super) proving: Option<Moment>,
    /// Whether that proof succeeded.
    pub(super) proven: bool,
    /// The lock that we withdrew in order to requeue, and when. The requeue is incomplete while that lock exists,
    /// because a busy executor drops writes.
    pub requeued: Option<(i64, Moment)>,
    /// How many other members could have led at that time.
    pub(super) rivals: usize,
    /// The better voters that we yielded to, each with the sequence of the lock we withdrew.
    /// `None` for a voter that was ahead but not eligible.
    pub(super) yielded_to: BTreeMap<String, Option<i64>>,
    /// When we requested the remote fence that precedes stopping the IO thread.
    pub(super) closing: Option<Moment>,
}

impl Election {
    /// Joins the election for the vacancy that `cause` explains.
    pub fn new(ctx: &Context<'_>, cause: Reason) -> Self {
        let published = ctx.topology().and_then(|topology| topology.record.primary.as_deref());
        Self {
            noticed: ctx.now,
            cause,
            from: published.or(ctx.last_writer()).map(str::to_owned),
            led: None,
            received: GtidSet::new(),
            caught_up: None,
            expected: GtidSet::new(),
            claim: None,
            fetching: None,
            proving: None,
            proven: false,
            requeued: None,
            rivals: 0,
            yielded_to: BTreeMap::new(),
            closing: None,
        }
    }

    /// Returns when the election began, if this agent leads it with a quorum.
    pub fn leading(&self) -> Option<Moment> {
        self.led.map(|_| self.noticed)
    }
}

/// An attempt to claim `master`. The transaction checks the version of `lease`, so if it succeeds, the wait computed
/// from that version is correct. A later attempt computes its own wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// When the claim was requested.
    pub at: Moment,
    /// Until when the old primary may be writable under its lease or the failsafe. In the past for a released lease.
    pub wait_until: Moment,
    /// When the replaced lease expires. After that, its holder cannot enable writes again.
    pub lease_over: Moment,
    /// Whether the holder released the lease, which proves that its server is read-only or dead.
    pub released: bool,
}

/// Stops the fetch of an election that another member has won. It may use the agent's own account and never compared
/// GTID sets, so it must not become regular replication.
pub(crate) fn stop_fetch(ctx: &Context<'_>, election: &Election) -> Option<Outcome> {
    election.fetching?;
    let channel = ctx.facts().filter(|_| ctx.healthy())?.channel.as_ref()?;
    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, "the election is over; stopping the fetch");
    (channel.io != IoThread::No).then(|| outcome.mysql(MysqlAction::StopIo).urgent())
}

/// Returns true if the IO thread runs for a fetch that we, as the leader, still need. Otherwise rule R7 stops it.
///
/// MySQL resumes only at transaction boundaries, so stopping the thread discards the transaction in transit. Our vote
/// stays valid meanwhile: the source is a read-only voter, and we acknowledge nothing.
pub(super) fn is_fetching(ctx: &Context<'_>, election: &Election) -> bool {
    let needed = || {
        election.fetching?;
        let facts = ctx.facts().filter(|facts| !facts.semi_sync.may_acknowledge())?;
        let channel = facts.channel.as_ref().filter(|channel| channel.io != IoThread::No)?;
        let (counted, topology) = quorum::current_votes(ctx)?;
        quorum::leader(&counted).filter(|(_, lock)| lock.record.name == ctx.me())?;
        let missing = quorum::received(&counted).subtract(&facts.received());
        let (_, source) = quorum::best_source(&counted, ctx.me(), &missing)?;
        Some(topology.record.members.get(&source.record.name)?.address == channel.source)
    };
    needed().unwrap_or(false)
}
