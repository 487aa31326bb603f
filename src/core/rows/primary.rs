//! Rules for the holder of `master` and the lease: complete a promotion, keep the role, or give it up.

use std::collections::BTreeMap;
use std::time::Duration;

use super::adoption::{master_of, next_lease, own_lease, own_master};
use super::durability::{self, SyncState};
use super::race::Race;
use super::shut_out::{self, Evictions};
use super::{incident, join, operator, plugins, plural, restart, rooms, switchover, terms};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::{Case, Term};
use crate::core::consent::{self, OPEN_WITHIN, paused_lease};
use crate::core::degrade::Counters;
use crate::core::gtid::GtidSet;
use crate::core::memory::LocalState;
use crate::core::outcome::{Outcome, Ruling, try_rule};
use crate::core::reason::Reason;
use crate::core::records::{
    DurabilityMode, HistoryRecord, Incident, Lease, Member, MemberState, Phases, Progress, Role, SwitchoverRequest,
    Topology,
};
use crate::core::rule::Rule;
use crate::core::time::{Moment, in_ms};
use crate::core::unmanaged::{self, Tracker};
use crate::core::view::{Health, Held, IoThread, Seen, ServerFacts};
use crate::core::{changes, failsafe, fitness, prospects};

/// The role of the published primary. Its state lasts for one term.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Primary {
    /// Maintenance of the sync set.
    pub sync: SyncState,
    /// Evictions of absent members.
    pub evictions: Evictions,
    /// Members without a server report, and since when.
    pub quiet: BTreeMap<String, Moment>,
}

impl Primary {
    /// Returns the state of a primary that has just been adopted or promoted. No acknowledgement has been missed yet.
    #[must_use]
    pub fn new_term() -> Self {
        Self { sync: SyncState { degrade: Counters::unfailed(), ..SyncState::default() }, ..Self::default() }
    }

    /// Keeps the primary writable and its commits protected, or gives up the role.
    pub fn step(&mut self, case: &Case<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        if let Some(ruling) = step_down(case, local, term).or_else(|| self.switch_over(case, local)) {
            return ruling;
        }
        try_rule!(Rule::Republish, name_again(case, term.topology));
        try_rule!(Rule::PrimaryReadOnly, read_only_primary(case, local, term));
        try_rule!(Rule::WithdrawWinningVote, drop_own_locks(case));
        if let Some(ruling) = self.maintain_sync_set(case, &mut local.unmanaged) {
            return ruling;
        }
        try_rule!(Rule::ExpirePause, operator::end_pause(case, local));
        let members = self.update_members(case, term.topology);
        steady(case, local, term.topology, members).by(Rule::SteadyPrimary)
    }

    fn switch_over(&mut self, case: &Case<'_>, local: &mut LocalState) -> Option<Ruling> {
        if let Some(mut outcome) = switchover::consider(case, &mut local.switchover) {
            // A waiting switchover may depend on a blocked commit that only the durability rules can release.
            if outcome.actions.is_empty() {
                durability::count(case, &mut self.sync);
                let release = durability::degrade(case, &mut self.sync)
                    .or_else(|| durability::mark(case, &mut self.sync))
                    .or_else(|| durability::keep_waiting(case, &local.unmanaged));
                outcome.actions.extend(release.into_iter().flat_map(|release| release.actions));
            }
            return Some(outcome.by(Rule::ValidateSwitchover));
        }
        try_rule!(Rule::DrainClients, switchover::lead_away(case, &mut local.switchover));
        switchover::hand_over(case, &mut local.switchover)
    }

    fn maintain_sync_set(&mut self, case: &Case<'_>, tracker: &mut Tracker) -> Option<Ruling> {
        let Self { sync, evictions, .. } = self;
        try_rule!(Rule::Readmit, shut_out::let_in(case));
        durability::count(case, sync);
        try_rule!(Rule::ChangeDurability, terms::change_mode(case, sync, tracker));
        try_rule!(Rule::ChangeAckCount, terms::change_k(case, sync, tracker));
        try_rule!(Rule::Degrade, durability::degrade(case, sync));
        try_rule!(Rule::DisconnectUnmanaged, unmanaged::disconnect_stalled(case, tracker));
        try_rule!(Rule::WriteMarker, durability::mark(case, sync));
        try_rule!(Rule::EnforceSemiSync, durability::keep_waiting(case, tracker));
        try_rule!(Rule::RestoreSemiSync, durability::restore(case, sync, tracker));
        try_rule!(Rule::RetireMember, durability::retire(case, sync));
        try_rule!(Rule::RemoveRetiredMember, durability::remove(case, sync));
        try_rule!(Rule::RecordIncarnation, durability::count_anew(case, sync));
        try_rule!(Rule::RecordAccounts, shut_out::learn(case));
        try_rule!(Rule::Evict, shut_out::shut_out(case, evictions));
        try_rule!(Rule::RecoverEvictions, shut_out::take_over_locks(case, evictions));
        None
    }

    /// Returns the transaction that records changed member states, if any.
    fn update_members(&mut self, case: &Case<'_>, topology: &Seen<Topology>) -> Option<Vec<Op>> {
        // Only while healthy, or we would flap our own state to NA and back.
        if !(case.healthy() && case.writable() && case.leased()) {
            return None;
        }
        let elsewhere = rooms::enough_elsewhere(case, &self.sync.degrade);
        let next = changes::members_changed(&topology.record, case, &mut self.quiet, elsewhere)?;
        let mut ops = still_there(case, &topology.record, &next);
        ops.push(Op::set_topology(next, topology.version));
        Some(ops)
    }
}

/// Handles a holder of the lease whose server has failed or was manually fenced.
fn step_down(case: &Case<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Ruling> {
    try_rule!(Rule::PrimaryExited, mysqld_exited(case, local, term));
    try_rule!(Rule::PrimaryUnresponsive, mysqld_silent(case, local, term));
    try_rule!(Rule::PrimaryManuallyFenced, operator::fenced_primary(case, local, term));
    None
}

/// Returns whether mysqld has exited and the failure detector has given up on it.
fn has_exited(case: &Case<'_>) -> bool {
    case.exited() && matches!(case.view.server.health, Health::Failed { .. })
}

/// Returns whether the holder of the lease must still enable writes and publish itself.
#[must_use]
pub fn needs_promotion(case: &Case<'_>, topology: &Topology) -> bool {
    !is_published(case, topology) && !kept_read_only(topology)
}

/// Takes over `master` and the lease from this agent's previous session.
pub fn take_over(case: &Case<'_>) -> Option<Outcome> {
    let master = case.predecessors_master()?;
    let topology = case.topology()?;
    let lease = case.lease_node()?;
    let ours = lease.record.name == case.me() && lease.record.epoch == topology.record.epoch && !lease.record.released;
    if !ours || master.record.epoch != topology.record.epoch || case.now >= case.lease_over_at() {
        return None;
    }
    // A rejected login or a slow server must not cause a failover. Reuse the UUID recorded earlier in this boot.
    let refused =
        case.facts().is_none() && matches!(case.view.server.health, Health::Unreachable { .. } | Health::Slow { .. });
    let own = match refused {
        true => master_of(&case.view.own, topology.record.epoch, master.record.server_uuid.clone()),
        false => own_master(case, topology.record.epoch)?,
    };
    Some(
        Outcome::wait(
            Role::Primary,
            Reason::AgentRestarted,
            "taking over the lease from this agent's previous session",
        )
        .write(
            Purpose::TakeOver,
            vec![
                // The versions ensure that no other epoch has begun and that the lease was not renewed.
                Op::Check(Path::Topology, topology.version),
                Op::Delete(Path::Master, master.version),
                Op::Create(Path::Master, Record::Master(own)),
                Op::Set(Path::Lease, Record::Lease(next_lease(case)?), lease.version),
            ],
        )
        .urgent(),
    )
}

fn is_published(case: &Case<'_>, topology: &Topology) -> bool {
    topology.primary.as_deref() == Some(case.me())
}

/// Returns true if an operator made the primary read-only.
fn kept_read_only(topology: &Topology) -> bool {
    topology.primary.is_none() && topology.reason == Reason::ReadOnlyByHand
}

/// Gives up the role when mysqld has exited. The server is proven dead, so the failover need not wait.
pub fn mysqld_exited(
    case: &Case<'_>,
    local: &mut LocalState,
    Term { topology, held, .. }: Term<'_>,
) -> Option<Outcome> {
    if !has_exited(case) {
        return None;
    }
    if let Some(stays) = operator::keeps_role(case, topology, &restart::who_starts(case)) {
        return Some(restart::in_role(case, &mut local.restart, stays));
    }
    // If our fence killed mysqld, record the original failure as the cause.
    let cause = case.view.server.exit_cause();
    let text = match cause {
        Reason::MysqlDown => "mysqld is not running; releasing the lease".to_owned(),
        _ => format!("mysqld was stopped by a fence ({cause}); releasing the lease"),
    };
    let outcome = Outcome::wait(Role::Replica, cause, text);
    Some(outcome.write(Purpose::Release, release_ops(case, topology, cause, held.opened)?).urgent())
}

/// Fences an unresponsive mysqld, with SIGKILL if necessary. Gives up the role once the fence is confirmed.
pub fn mysqld_silent(case: &Case<'_>, local: &LocalState, Term { topology, held, .. }: Term<'_>) -> Option<Outcome> {
    let Health::Failed { since, why } = &case.view.server.health else { return None };
    if let Some(stays) = operator::keeps_role(case, topology, why) {
        return Some(stays);
    }
    // The fence must have completed. The variable already reads ON while the statement waits for commits.
    let server = &case.view.server;
    let seen = case.facts_at().max(server.fenced_at).is_some_and(|at| at > *since);
    let read_only_since = server.fenced.is_some() && seen && !case.writable();
    if read_only_since {
        let text = format!("releasing the lease of the fenced primary: {why}");
        let ops = release_ops(case, topology, Reason::MysqlSilent, case.stays_closed(held))?;
        return Some(Outcome::wait(Role::Replica, Reason::MysqlSilent, text).write(Purpose::Release, ops).urgent());
    }
    if let Some(reason) = reason_not_to_fence(case, local, *since) {
        let text = join(why, &format!("not fencing: {reason}"));
        return Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text));
    }
    let text = format!("fencing the primary: {why}");
    Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text).act(Action::Fence(Reason::MysqlSilent)).urgent())
}

/// Returns why a primary that has been failing `since` is left running. A stall may end, while a fence may force crash
/// recovery.
fn reason_not_to_fence(case: &Case<'_>, local: &LocalState, since: Moment) -> Option<String> {
    if case.view.server.fenced_by_hand || consent::by_hand(case).is_some() {
        return None;
    }
    if case.view.server.recovering {
        return Some("the server is answering again".to_owned());
    }
    prospects::failover_obstacle(case, since, consent::cooldown_left(case, &local.epochs).is_some())
}

/// Gives up the role. `proven` means that this server had writes enabled and is now certainly read-only or dead
/// (`docs/hazards.md#2-early-release`).
pub(super) fn release_ops(case: &Case<'_>, topology: &Seen<Topology>, reason: Reason, proven: bool) -> Option<Vec<Op>> {
    let master = case.own_master()?;
    let next = changes::without_primary(&topology.record, case, reason);
    let mut ops = vec![Op::set_topology(next, topology.version), Op::Delete(Path::Master, master.version)];
    // A dead or killed mysqld (perhaps still stuck in disk I/O) restarts writable unless read-only is persisted. In
    // that case let the lease expire, and fence the server when it returns.
    let ends = case.exited() || case.view.server.own_end.is_some();
    if proven && (!ends || case.facts().is_some_and(|facts| facts.persisted_read_only)) {
        ops.push(released_lease(case)?);
    }
    Some(ops)
}

/// Returns the write that releases the lease. The lease keeper substitutes its own version, since a renewal may be in
/// flight.
pub(super) fn released_lease(case: &Case<'_>) -> Option<Op> {
    let lease = case.lease_node()?;
    let released = Lease { released: true, sequence: lease.record.sequence + 1, ..lease.record.clone() };
    Some(Op::Set(Path::Lease, Record::Lease(released), lease.version))
}

/// The role between claiming `master` and being published as the primary.
#[derive(Debug, Clone, PartialEq)]
pub struct Promotion {
    /// Its epoch.
    epoch: u64,
    /// The reason for the promotion.
    cause: Reason,
    /// The previous primary.
    from: Option<String>,
    /// The local received set when this agent became the leader.
    received: GtidSet,
    /// The GTIDs known to be acknowledged by the last primary.
    expected: GtidSet,
    /// The server stays read-only until then.
    wait_until: Moment,
    /// When the replaced lease expires. Any further wait is for the failsafe window.
    lease_over: Moment,
    /// Whether the old primary released its lease, which proves that it is read-only or dead.
    released: bool,
    /// When the newest heartbeat on this server was written, converted to the local monotonic clock.
    heartbeat: Option<Moment>,
    /// The end of the last finished phase.
    last: Moment,
    /// Durations so far.
    phases: Phases,
    /// When the remote fence of the old primary was first requested.
    remote_fence: Option<Moment>,
    /// The last completed stage.
    reached: Reached,
}

/// The stages of a promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    /// This agent holds `master`.
    Claimed,
    /// The old lease cannot be in use any more.
    Waited,
    /// The server is writable.
    Opened,
}

impl Promotion {
    /// Starts the promotion for `term`. Without the election that won it, as after a restart, the full wait applies.
    #[must_use]
    pub fn new(case: &Case<'_>, term: Term<'_>, race: Option<&Race>) -> Self {
        let topology = &term.topology.record;
        let claim = race.and_then(|race| race.claim);
        let proof = Duration::from_millis(case.lease_node().map_or(0, |lease| lease.record.proof_ms));
        let noticed = race.map_or(case.now, |race| race.noticed);
        let led = race.and_then(|race| race.led).unwrap_or(noticed);
        let caught_up = race.and_then(|race| race.caught_up).unwrap_or(led);
        Self {
            epoch: topology.epoch,
            cause: topology.reason,
            from: race.and_then(|race| race.from.clone()).or_else(|| topology.last_writer.clone()),
            received: race.map(|race| race.received.clone()).unwrap_or_default(),
            expected: race.map_or_else(|| topology.lost.clone(), |race| race.expected.clone()),
            wait_until: claim.map_or(case.now + term.ttl.max(proof), |claim| claim.wait_until),
            lease_over: claim.map_or(case.now + term.ttl, |claim| claim.lease_over),
            released: claim.is_some_and(|claim| claim.released),
            heartbeat: newest_heartbeat(case),
            last: case.now,
            phases: Phases {
                raced: in_ms(led.since(noticed)),
                caught_up: in_ms(caught_up.since(led)),
                claimed: in_ms(case.now.since(caught_up)),
                ..Phases::default()
            },
            remote_fence: None,
            reached: Reached::Claimed,
        }
    }

    /// Returns the epoch that this promotion begins.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether this promotion has made the server writable.
    #[must_use]
    pub fn enabled_writes(&self) -> bool {
        self.reached == Reached::Opened
    }

    /// Waits for the old lease, enables writes and publishes the new primary.
    pub fn step(&mut self, case: &Case<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        // If the role is kept for a restarted mysqld, its promotion starts over.
        if has_exited(case) {
            *self = Self::new(case, term, None);
        }
        if let Some(ruling) = step_down(case, local, term) {
            return ruling;
        }
        try_rule!(Rule::AwaitOldLease, wait_old_lease(case, self, local, term));
        try_rule!(Rule::EnableWrites, open(case, self, local, term.topology));
        try_rule!(Rule::Publish, publish(case, self, local, term.topology));
        try_rule!(Rule::WithdrawWinningVote, drop_own_locks(case));
        try_rule!(Rule::ExpirePause, operator::end_pause(case, local));
        steady(case, local, term.topology, None).by(Rule::SteadyPrimary)
    }
}

/// Returns when the newest applied heartbeat was written. `None` if that is unknown or predates this host's boot.
fn newest_heartbeat(case: &Case<'_>) -> Option<Moment> {
    let (age, read) = case.facts()?.heartbeat_age.zip(case.facts_at())?;
    (read.since(Moment(0)) > age).then(|| read - age)
}

/// Returns who requested the promotion that began this epoch.
fn asked_by(case: &Case<'_>, epoch: u64) -> Option<String> {
    let request = case.view.ensemble.switchover.record()?;
    let carried_out = matches!(request.progress, Progress::Released | Progress::Done);
    request.by.clone().filter(|_| carried_out && request.to == case.me() && request.epoch + 1 == epoch)
}

/// Ends a phase of the promotion now.
fn reach(promotion: &mut Promotion, reached: Reached, now: Moment) {
    if promotion.reached >= reached {
        return;
    }
    let length = in_ms(now.since(promotion.last));
    match reached {
        Reached::Claimed => {}
        Reached::Waited => promotion.phases.waited = length,
        Reached::Opened => promotion.phases.promoted = length,
    }
    promotion.reached = reached;
    promotion.last = now;
}

/// Timeout for remotely fencing the old primary when nothing else delays the promotion.
const REMOTE_FENCE: Duration = Duration::from_millis(200);

/// Retry interval and timeout (`FENCE_LATER`) for remote fences after the promotion. Each attempt occupies the
/// executor, but must allow a dozen cross-zone round trips to a server that just resumed. Retries matter because a
/// suspended VM's clock may have stopped too, so its agent would allow writes for the rest of its lease.
const FENCE_AGAIN: Duration = Duration::from_secs(1);

const FENCE_LATER: Duration = Duration::from_millis(500);

/// How long after writes are enabled a remote fence may still arrive. It times out in 1 s, but its host may be slow.
const LATE_FENCE: Duration = Duration::from_secs(5);

/// How long to try enabling writes before yielding the role.
const OPENING: Duration = Duration::from_secs(5);

/// Delay between attempts to enable writes. Immediate failures would otherwise repeat 300 times a second.
const OPEN_AGAIN: Duration = Duration::from_millis(100);

/// Retry interval for the remote fence while the promotion waits for it.
const PROVE_AGAIN: Duration = Duration::from_secs(1);

/// Keeps the winner read-only until the previous lease can no longer be in use.
///
/// An unreleased lease has usually expired along with its holder's session. That does not prove the old primary
/// read-only, so we try to fence it remotely before enabling writes.
///
/// The old primary may stay writable for one failsafe window after our quorum stopped its IO threads
/// (`docs/protocol.md#failsafe`). The wait ends early if a fence that began after its lease expired proves it
/// read-only. Nothing re-enables writes after that.
pub fn wait_old_lease(
    case: &Case<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    Term { topology, held, .. }: Term<'_>,
) -> Option<Outcome> {
    let proven = proven_after_lease(case, promotion);
    let waits = !held.opened && case.now < promotion.wait_until && !proven;
    let for_proof = waits && case.now >= promotion.lease_over;
    let old = promotion.from.clone().filter(|name| name != case.me());
    // Time out before the wait ends, so that the executor is free to enable writes.
    let rest = promotion.wait_until.until(case.now);
    let limit = if waits { (rest * 3 / 4).min(Duration::from_secs(1)) } else { REMOTE_FENCE };
    let asked = promotion.remote_fence;
    // A busy executor drops actions, so repeat the request until it completes or times out.
    let tried = asked.is_some_and(|asked| remote_fence(case, asked).is_some() || case.now >= asked + limit * 2);
    let again = asked.is_some_and(|asked| asked < promotion.lease_over || (tried && case.now >= asked + PROVE_AGAIN));
    let tried = tried && !(for_proof && again);
    promotion.remote_fence = asked.filter(|_| tried || !(for_proof && again));
    // This includes manual promotions, where the old server may be running without its agent and guard.
    let unproven = !proven && !promotion.released && !case.writable() && case.healthy();
    let old = old.filter(|_| !tried).and_then(|name| Some((name.clone(), topology.record.members.get(&name)?)));
    if !waits && (old.is_none() || !unproven) {
        return None;
    }
    let text = match waits {
        true if for_proof => format!(
            "promotion: waiting up to {:.1} s until the old primary is fenced or its failsafe window ends",
            rest.as_secs_f64()
        ),
        true => format!("promotion: waiting {:.1} s for the old primary's lease to expire", rest.as_secs_f64()),
        false => "promotion: the old primary did not release its lease; fencing it remotely".to_owned(),
    };
    let outcome = Outcome::wait(Role::Replica, Reason::WaitingOldLease, text).urgent();
    Some(match old {
        // An agent that died may have left it writable.
        Some((name, old)) => {
            promotion.remote_fence.get_or_insert(case.now);
            local.unfenced = Some(name);
            outcome.mysql(fence_remote(old, limit))
        }
        None => outcome,
    })
}

/// Returns true if a remote fence that began after the lease expired made the last writer read-only (case 9 in
/// [`crate::core::failsafe`]).
fn proven_after_lease(case: &Case<'_>, promotion: &Promotion) -> bool {
    let last_writer = case.topology().and_then(|topology| {
        let topology = &topology.record;
        topology.members.get(topology.last_writer.as_ref()?)
    });
    let proven = case.view.server.fenced_remote.as_ref();
    proven.zip(last_writer).is_some_and(|((uuid, begun), last)| {
        uuid.eq_ignore_ascii_case(&last.server_uuid) && *begun >= promotion.lease_over
    })
}

fn fence_remote(old: &Member, limit: Duration) -> MysqlAction {
    MysqlAction::FenceRemote {
        address: old.address.clone(),
        server_uuid: old.server_uuid.clone(),
        limit,
        acknowledged: false,
    }
}

/// Returns whether the last remote fence since `asked` succeeded, or `None` if there is no result.
fn remote_fence(case: &Case<'_>, asked: Moment) -> Option<bool> {
    case.view.server.came_of(MysqlKind::FenceRemote, asked).map(|came| came.is_ok())
}

/// Returns the old primary's name, and a remote fence if one is due, until its agent or a fence confirms it read-only.
fn unfenced(case: &Case<'_>, local: &mut LocalState) -> Option<(String, Option<MysqlAction>)> {
    let name = local.unfenced.clone().filter(|name| name != case.me())?;
    let by_agent = case.agent(&name).and_then(|agent| agent.server.as_ref()).is_some_and(|server| !server.writable);
    let member = case.topology()?.record.members.get(&name);
    let (Some(member), false) = (member, by_agent || remote_fence(case, Moment(0)) == Some(true)) else {
        local.unfenced = None;
        return None;
    };
    let last = case.view.server.failure_of(MysqlKind::FenceRemote);
    let due = last.is_none_or(|failure| case.now.since(failure.at) >= FENCE_AGAIN);
    Some((name, due.then(|| fence_remote(member, FENCE_LATER))))
}

/// Enables writes after `opened` is recorded in the lease. The statement carries the lease's deadline.
pub fn open(
    case: &Case<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    topology: &Seen<Topology>,
) -> Option<Outcome> {
    if case.takes_writes() || !case.healthy() {
        return None;
    }
    let now = case.now;
    reach(promotion, Reached::Waited, now);
    // A switchover target may have claimed with an older probe. Use the one taken after its IO thread stopped.
    if promotion.reached < Reached::Opened {
        promotion.heartbeat = newest_heartbeat(case);
    }
    let failed = case.view.server.came_of(MysqlKind::Open, promotion.last).and_then(Result::err);
    let text = match failed {
        Some(failure) if now >= promotion.last + OPENING => {
            if fitness::another_could_lead(case, &topology.record).is_some() {
                local.eligibility.cannot_open = Some((now, failure.why.clone()));
                return give_up(case, topology, &failure.why);
            }
            format!("cannot enable writes, and no other candidate can take over: {}", failure.why)
        }
        Some(failure) => format!("enabling writes; the last attempt failed: {}", failure.why),
        None => "enabling writes".to_owned(),
    };
    let outcome = opens(case, local, &topology.record, Outcome::wait(Role::Replica, Reason::Opening, text).urgent());
    if !outcome.actions.is_empty() {
        // Record it first. Otherwise a restarted agent could vote while this server still has commits in flight.
        local.opened_incarnation = case.facts().map(|facts| facts.incarnation.clone());
    }
    Some(outcome)
}

/// Adds the write-enable action once a renewal has recorded `opened` (`Decision::want_opened`) and no retry delay runs.
fn opens(case: &Case<'_>, local: &LocalState, topology: &Topology, outcome: Outcome) -> Outcome {
    let failed = case.view.server.failure_of(MysqlKind::Open);
    let rests = failed.is_some_and(|failure| case.now.since(failure.at) < OPEN_AGAIN);
    let outcome = Outcome { opens_lease: true, ..outcome };
    match case.lease() {
        Some(held) if held.opened && !rests => outcome.mysql(open_action(case, local, held, topology)),
        _ => outcome,
    }
}

/// Yields the role because writes cannot be enabled. Our statement may still be in flight, so the lease is left to
/// expire. The statement's deadline passes before it does (`docs/hazards.md#2-early-release`).
fn give_up(case: &Case<'_>, topology: &Seen<Topology>, why: &str) -> Option<Outcome> {
    let text = format!("cannot enable writes, giving up the primary role: {why}");
    let ops = release_ops(case, topology, Reason::CannotOpen, false)?;
    Some(Outcome::wait(Role::Replica, Reason::CannotOpen, text).write(Purpose::Release, ops).urgent())
}

fn open_action(case: &Case<'_>, local: &LocalState, held: &Held, topology: &Topology) -> MysqlAction {
    let durability = &topology.durability;
    let acknowledgements = match durability.mode {
        DurabilityMode::Lossless if !durability.degraded => local.unmanaged.ack_count(durability.sync_replicas),
        _ => 0,
    };
    // A paused lease is long. Limit the deadline so that an old decision cannot take effect
    // (`docs/hazards.md#14-late-write-enable`).
    let end = held.until - case.view.own.fencing_budget;
    let not_after = if paused_lease(case) { end.min(case.now + OPEN_WITHIN) } else { end };
    MysqlAction::Open { not_after, acknowledgements }
}

/// Publishes this server as the primary once it is writable.
pub fn publish(
    case: &Case<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    topology: &Seen<Topology>,
) -> Option<Outcome> {
    // Require a lease. Under the failsafe alone, other members would keep clearing what we publish.
    if !case.takes_writes() || !case.leased() {
        return None;
    }
    local.opened_incarnation = case.facts().map(|facts| facts.incarnation.clone());
    local.switchover.clients_to_end = None;
    reach(promotion, Reached::Opened, case.now);
    let next = changes::published(&topology.record, case);
    let mut ops = vec![Op::set_topology(next, topology.version)];
    ops.extend(finished_request(case));
    ops.extend(case.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    Some(
        Outcome::wait(Role::Primary, Reason::Opening, "writes are enabled; publishing the new primary")
            .write(Purpose::Publish, ops)
            .urgent(),
    )
}

/// Marks a released switchover request as done or undone, in the transaction that publishes the primary.
fn finished_request(case: &Case<'_>) -> Option<Op> {
    let seen = case.view.ensemble.switchover.here()?;
    if seen.record.progress != Progress::Released {
        return None;
    }
    let progress = if seen.record.to == case.me() { Progress::Done } else { Progress::Undone };
    let detail = match progress {
        Progress::Undone => format!("{} did not take over in time; {} is now the primary", seen.record.to, case.me()),
        _ => String::new(),
    };
    let record = SwitchoverRequest { progress, detail, ..seen.record.clone() };
    Some(Op::Set(Path::Switchover, Record::Switchover(record), seen.version))
}

/// Writes the history record of a completed promotion.
pub fn record_history(case: &Case<'_>, promotion: &Promotion, topology: &Seen<Topology>) -> Option<Outcome> {
    if !is_published(case, &topology.record) || promotion.epoch != topology.record.epoch {
        return None;
    }
    let mut promotion = promotion.clone();
    promotion.phases.published = in_ms(case.now.since(promotion.last));
    let writes_stopped_ms = promotion.heartbeat.map(|heartbeat| in_ms(promotion.last.since(heartbeat)));
    let executed = case.facts()?.executed.clone();
    let record = HistoryRecord {
        epoch: promotion.epoch,
        at: case.view.wall.clone(),
        cause: promotion.cause,
        from: promotion.from,
        to: case.me().to_owned(),
        phases: promotion.phases,
        received: promotion.received,
        lost: promotion.expected.subtract(&executed),
        executed,
        writes_stopped_ms,
        asked_by: asked_by(case, promotion.epoch),
    };
    let text = format!("became primary of epoch {} in {:.0} ms", record.epoch, record.phases.total());
    let lost = (!record.lost.is_empty()).then(|| {
        let old = record.from.as_deref().unwrap_or("the old primary");
        let detail = format!(
            "epoch {} lacks {} that {old} had executed: {}; any executed after its last lease renewal will be \
             reported when it returns",
            record.epoch,
            plural(record.lost.count(), "transaction"),
            record.lost
        );
        incident(case, Reason::TransactionsLost, old, detail)
    });
    let ops = vec![Op::Create(Path::History(record.epoch), Record::History(Box::new(record)))];
    let outcome = Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::History, ops).urgent();
    Some(match lost {
        Some(note) => outcome.write(Purpose::Incident, vec![note]),
        None => outcome,
    })
}

/// Handles a read-only primary. Re-enables writes after a fence or restart, but respects an operator's setting.
pub fn read_only_primary(case: &Case<'_>, local: &LocalState, term: Term<'_>) -> Option<Outcome> {
    let topology = term.topology;
    let facts = case.facts()?;
    if case.takes_writes() || !case.healthy() {
        return None;
    }
    // A switchover has disabled writes, or is about to.
    if local.switchover.is_closing() {
        return None;
    }
    if kept_read_only(&topology.record)
        && let Some(request) = consent::by_hand(case).filter(|request| request.record.to != case.me())
    {
        return give_up_read_only(case, term, &request.record.to);
    }
    let server = &case.view.server;
    // If the process is unknown, the incarnation never changes. Detect a restart from the uptime instead.
    let younger =
        facts.uptime.zip(server.lifted).zip(case.facts_at()).is_some_and(|((ran, open), at)| at >= open + ran);
    let restarted = younger || local.opened_incarnation.as_ref().is_some_and(|life| *life != facts.incarnation);
    // Only fences set `offline_mode`. Neither an obsolete local fence nor a late remote one from a resumed host may
    // leave the primary read-only for good.
    //
    // While replicas acknowledge, a remote fence starts with read-only alone. If it stops there, it looks like an
    // operator's change. So assume a fence just after enabling writes, and during or just after the failsafe.
    let lately = |at: Option<Moment>| at.is_some_and(|at| case.now.since(at) < LATE_FENCE);
    // A write-enable overtaken by a remote fence counts as failed, but has already cleared `offline_mode`.
    let tried = server.came_of(MysqlKind::Open, case.now - LATE_FENCE).is_some();
    let late = tried
        || lately(server.opened)
        || lately(local.failsafe.resumed)
        || local.failsafe.on_acknowledgements.is_some();
    // The fence from [`give_up_read_only`] must not undo the operator's setting. The promotion request may expire
    // before the lease is released.
    let made_way = server.fenced.or(server.fence_begun.and(server.fence_for)) == Some(Reason::ReadOnlyByHand);
    // `closing` is recorded before a switchover disables writes. It may be the only trace if the agent then died.
    let for_switch = topology.record.closing;
    let ours = server.fenced.is_some() || server.fence_begun.is_some() || facts.offline_mode || late || for_switch;
    if !restarted && (made_way || !ours) {
        let text = "the primary was manually set read-only, so no server is writable; \
             hint: SET GLOBAL super_read_only=OFF, read_only=OFF";
        let outcome = Outcome::wait(Role::Primary, Reason::ReadOnlyByHand, text);
        if !is_published(case, &topology.record) {
            return Some(outcome);
        }
        let mut next = changes::without_primary(&topology.record, case, Reason::ReadOnlyByHand);
        if let Some(own) = next.members.get_mut(case.me()) {
            own.state = MemberState::Read;
        }
        return Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]));
    }
    let outcome = Outcome::wait(
        Role::Primary,
        Reason::Opening,
        "the primary is read-only but still holds the lease; enabling writes",
    )
    .urgent();
    Some(opens(case, local, &topology.record, outcome))
}

/// Gives up the role of a manually read-only primary when an operator promotes another member. An election follows. Our
/// own fence must complete first, since the variable reads ON while the operator's statement waits for commits.
fn give_up_read_only(case: &Case<'_>, Term { topology, held, .. }: Term<'_>, to: &str) -> Option<Outcome> {
    let closed = case.view.server.fenced.is_some() && case.facts().is_some_and(|facts| facts.super_read_only);
    if !closed {
        let text = format!("manually set read-only; fencing this server so that {to} can be promoted");
        let fence = Action::Fence(Reason::ReadOnlyByHand);
        return Some(Outcome::wait(Role::Primary, Reason::ReadOnlyByHand, text).act(fence).urgent());
    }
    let text = format!("manually set read-only; releasing the lease so that {to} can be promoted");
    let ops = release_ops(case, topology, Reason::ReadOnlyByHand, case.stays_closed(held))?;
    Some(Outcome::wait(Role::Replica, Reason::ReadOnlyByHand, text).write(Purpose::Release, ops).urgent())
}

/// Publishes this server as the primary again after an operator clears read-only.
pub fn name_again(case: &Case<'_>, topology: &Seen<Topology>) -> Option<Outcome> {
    if !kept_read_only(&topology.record) || !case.takes_writes() || !case.leased() {
        return None;
    }
    let mut next = changes::published(&topology.record, case);
    next.reason = Reason::Primary;
    let ops = vec![Op::set_topology(next, topology.version)];
    Some(
        Outcome::wait(Role::Primary, Reason::Opening, "writes are enabled again; publishing this server as primary")
            .write(Purpose::Publish, ops)
            .urgent(),
    )
}

/// Removes our votes from the election that we won.
pub fn drop_own_locks(case: &Case<'_>) -> Option<Outcome> {
    let (sequence, lock) = case.own_locks().next()?;
    let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
    Some(
        Outcome::wait(Role::Primary, Reason::Primary, "the election is over; withdrawing this server's vote")
            .write(Purpose::Withdraw, ops),
    )
}

/// The primary's steady state: persists settings, updates the members and reports status.
pub fn steady(case: &Case<'_>, local: &mut LocalState, topology: &Seen<Topology>, members: Option<Vec<Op>>) -> Outcome {
    // There are no facts if the agent could never log in (see `take_over`).
    if let Some(facts) = case.facts()
        && case.writable()
    {
        local.opened_incarnation = Some(facts.incarnation.clone());
    }
    let (reason, text) = match &case.view.server.health {
        Health::Blocked { by } => {
            (Reason::Blocked, format!("the primary keeps its role, but a write is blocked: {by}"))
        }
        Health::Slow { why } => (Reason::Blocked, format!("the primary is slow and keeps its role: {why}")),
        Health::Unreachable { why } => (Reason::Unhealthy, format!("the primary keeps its role: {why}")),
        Health::Unknown => (Reason::Starting, "waiting for the first response from the local MySQL server".to_owned()),
        Health::Healthy | Health::Failed { .. } => {
            (Reason::Primary, format!("primary of epoch {}", topology.record.epoch))
        }
    };
    let (reason, text) = match durability::note(case) {
        Some(note) if reason == Reason::Primary => (Reason::Degraded, join(&text, &note)),
        Some(note) => (reason, join(&text, &note)),
        None => (reason, text),
    };
    let text = terms::note(case).map_or_else(|| text.clone(), |note| join(&text, &note));
    let text = shut_out::note(case).map_or_else(|| text.clone(), |note| join(&text, &note));
    let unfenced = unfenced(case, local);
    let (reason, text) = match &unfenced {
        Some((old, _)) => (
            if reason == Reason::Primary { Reason::OldPrimaryUnfenced } else { reason },
            join(
                &text,
                &format!(
                    "the old primary {old} may still be writable, retrying the fence every {} s; \
                     hint: no action is needed if that host is powered off",
                    FENCE_AGAIN.as_secs()
                ),
            ),
        ),
        None => (reason, text),
    };
    let mut outcome = Outcome::wait(Role::Primary, reason, text);
    if let Some(since) = local.failsafe.on_acknowledgements.take_if(|_| case.leased()) {
        local.failsafe.resumed = Some(case.now);
        outcome = outcome.write(Purpose::Incident, vec![outage_is_over(case, since)]);
    }
    if let Some(ops) = members {
        outcome = outcome.write(Purpose::Members, ops);
    }
    let retry = case.view.server.failed_at().is_none_or(|at| case.now.since(at) > Duration::from_secs(10));
    let missing = case.facts().filter(|_| case.healthy() && retry).and_then(|facts| missing(case, topology, facts));
    let load = if case.takes_writes() {
        plugins::load(case, &mut local.loading, &local.eligibility.progress, false)
    } else {
        None
    };
    let action = load.or(missing).or(unfenced.and_then(|(_, fence)| fence));
    match action {
        Some(action) => outcome.mysql(action),
        None => outcome,
    }
}

/// Returns the next outstanding setup or cleanup action for a primary.
fn missing(case: &Case<'_>, topology: &Seen<Topology>, facts: &ServerFacts) -> Option<MysqlAction> {
    if !facts.persisted_read_only {
        Some(MysqlAction::PersistReadOnly)
    } else if !facts.heartbeat_table {
        Some(MysqlAction::CreateHeartbeatTable)
    } else {
        (case.writable() && left_over_channel(&topology.record, facts)).then_some(MysqlAction::ForgetSource)
    }
}

/// Returns checks that each new member's agent is still registered. A stale snapshot could re-add one that just left.
fn still_there(case: &Case<'_>, before: &Topology, next: &Topology) -> Vec<Op> {
    let new = next.members.keys().filter(|name| !before.members.contains_key(*name));
    let agent =
        |name: &String| Some(Op::Check(Path::Agent(name.clone()), case.view.ensemble.agents.get(name)?.version));
    new.filter_map(agent).collect()
}

/// Returns an incident that records how long the failsafe kept the primary writable.
fn outage_is_over(case: &Case<'_>, since: Moment) -> Op {
    let length = case.now.since(since).as_secs_f64();
    Op::Create(
        Path::NewIncident,
        Record::Incident(Incident {
            at: case.view.wall.clone(),
            kind: Reason::Failsafe,
            subject: case.me().to_owned(),
            noticed_by: case.me().to_owned(),
            detail: format!("ZooKeeper was unavailable; the failsafe kept the primary writable for {length:.1} s"),
        }),
    )
}

/// Returns true if a stopped channel to another member can be removed. Any other channel belongs to the operator.
fn left_over_channel(topology: &Topology, facts: &ServerFacts) -> bool {
    // Wait for a replica to connect. Deleting and syncing files would delay the first acknowledgement.
    !facts.replicas.is_empty()
        && facts.channel.as_ref().is_some_and(|channel| {
            channel.io == IoThread::No && topology.members.values().any(|member| member.address == channel.source)
        })
}

/// Returns the lease for a claim. If no wait is needed it is already `opened`, which saves a renewal.
pub(super) fn claim_lease(case: &Case<'_>, epoch: u64, wait_until: Moment) -> Option<Lease> {
    let lease = own_lease(case, epoch, case.now >= wait_until)?;
    Some(Lease { proof_ms: failsafe::claimed(case), ..lease })
}
