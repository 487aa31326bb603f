//! We hold `master` and the lease of the present epoch: finish a promotion, keep the role, or give it up.

use std::time::Duration;

use super::adoption::{master_of, next_lease, own_lease, own_master};
use super::durability;
use super::{incident, join, operator, plugins, plural, restart, rooms, shut_out, terms};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::Case;
use crate::core::changes;
use crate::core::consent::{self, OPEN_WITHIN, paused_lease};
use crate::core::degrade::Counters;
use crate::core::failsafe;
use crate::core::fitness;
use crate::core::memory::{Memory, Promotion, Reached};
use crate::core::outcome::Outcome;
use crate::core::prospects;
use crate::core::reason::Reason;
use crate::core::records::{
    DurabilityMode, HistoryRecord, Incident, Lease, Member, MemberState, Phases, Progress, Role, SwitchoverRequest,
    Topology,
};
use crate::core::time::{Moment, in_ms};
use crate::core::view::{Health, Held, IoThread, Seen, ServerFacts};

/// The nodes of our dead predecessor: the role goes on where it stopped.
pub fn take_over(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    let master = case.predecessors_master()?;
    let topology = case.topology()?;
    let lease = case.lease_node()?;
    let ours = lease.record.name == case.me() && lease.record.epoch == topology.record.epoch && !lease.record.released;
    if !ours || master.record.epoch != topology.record.epoch || case.now >= case.lease_over_at() {
        return None;
    }
    // Its own server refuses it (a password that was changed and is wrong in the file): that is no reason for a change of roles. The
    // server is the one that the last process on this boot knew. The same applies to a server too slow to be read.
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
                // The version of topology says that no other epoch has begun; that of the lease, that nobody renewed it.
                Op::Check(Path::Topology, topology.version),
                Op::Delete(Path::Master, master.version),
                Op::Create(Path::Master, Record::Master(own)),
                Op::Set(Path::Lease, Record::Lease(next_lease(case)?), lease.version),
            ],
        )
        .urgent(),
    )
}

/// The case of a primary: our `master`, our lease, the present epoch.
pub(super) fn holder<'a>(case: &Case<'a>) -> Option<(&'a Seen<Topology>, &'a Held)> {
    let topology = case.topology()?;
    let held = case.view.held.as_ref()?;
    let ours = case.own_master()?.record.epoch == topology.record.epoch && held.epoch == topology.record.epoch;
    ours.then_some((topology, held))
}

fn is_published(case: &Case<'_>, topology: &Topology) -> bool {
    topology.primary.as_deref() == Some(case.me())
}

/// The holder of `master` is read-only because an operator wants it so.
fn kept_read_only(topology: &Topology) -> bool {
    topology.primary.is_none() && topology.reason == Reason::ReadOnlyByHand
}

/// mysqld is gone: proven dead, so the role can pass on at once.
pub fn mysqld_exited(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, held) = holder(case)?;
    let failed = matches!(case.view.server.health, Health::Failed { .. });
    if !case.exited() || !failed {
        return None;
    }
    memory.promotion = None;
    if let Some(stays) = operator::keeps_role(case, &restart::who_starts(case)) {
        return Some(restart::in_role(case, memory, stays));
    }
    // What `topology` and `history` give as the cause is what led to it, not the last rung of our own ladder.
    let cause = case.view.server.exit_cause();
    let text = match cause {
        Reason::MysqlDown => "mysqld is not running; releasing the lease".to_owned(),
        _ => format!("mysqld was stopped by a fence ({cause}); releasing the lease"),
    };
    let outcome = Outcome::wait(Role::Replica, cause, text);
    Some(outcome.write(Purpose::Release, release_ops(case, topology, cause, held.opened)?).urgent())
}

/// mysqld lives and does not answer: it is fenced (at the last by SIGKILL), and the role passes on once that is proven.
pub fn mysqld_silent(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, held) = holder(case)?;
    let Health::Failed { since, why } = &case.view.server.health else { return None };
    if let Some(stays) = operator::keeps_role(case, why) {
        return Some(stays);
    }
    // The fence has returned, not only begun: while its statement waits for commits the variable reads ON already.
    let server = &case.view.server;
    let seen = case.facts_at().max(server.fenced_at).is_some_and(|at| at > *since);
    let read_only_since = server.fenced.is_some() && seen && !case.writable();
    if read_only_since {
        memory.promotion = None;
        let text = format!("releasing the lease of the fenced primary: {why}");
        let ops = release_ops(case, topology, Reason::MysqlSilent, case.stays_closed(held))?;
        return Some(Outcome::wait(Role::Replica, Reason::MysqlSilent, text).write(Purpose::Release, ops).urgent());
    }
    if let Some(reason) = reason_not_to_fence(case, memory, *since) {
        let text = join(why, &format!("not fencing: {reason}"));
        return Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text));
    }
    let text = format!("fencing the primary: {why}");
    Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text).act(Action::Fence(Reason::MysqlSilent)).urgent())
}

/// Returns why a primary that has been failing `since` is left running. A stall may end, while a fence may force crash
/// recovery.
fn reason_not_to_fence(case: &Case<'_>, memory: &Memory, since: Moment) -> Option<String> {
    if case.view.server.fenced_by_hand || consent::by_hand(case).is_some() {
        return None;
    }
    if case.view.server.recovering {
        return Some("the server is answering again".to_owned());
    }
    prospects::failover_obstacle(case, since, consent::cooldown_left(case, memory).is_some())
}

/// Gives up the role. `proven` means that this server had writes enabled and is now certainly read-only or dead
/// (`docs/hazards.md#2-early-release`).
pub(super) fn release_ops(case: &Case<'_>, topology: &Seen<Topology>, reason: Reason, proven: bool) -> Option<Vec<Op>> {
    let master = case.own_master()?;
    let next = changes::without_primary(&topology.record, case, reason);
    let mut ops = vec![Op::set_topology(next, topology.version), Op::Delete(Path::Master, master.version)];
    // A mysqld that has ended, or that a fence has killed and a disk keeps from being gone, is started again. It would come up writable where
    // read-only is not persisted: then the lease has to run out, and the writer is fenced when it is back.
    let ends = case.exited() || case.view.server.own_end.is_some();
    if proven && (!ends || case.facts().is_some_and(|facts| facts.persisted_read_only)) {
        ops.push(released_lease(case)?);
    }
    Some(ops)
}

/// The lease, given up in so many words. Its version is the keeper's, not the view's: a renewal may be under way.
pub(super) fn released_lease(case: &Case<'_>) -> Option<Op> {
    let lease = case.lease_node()?;
    let released = Lease { released: true, sequence: lease.record.sequence + 1, ..lease.record.clone() };
    Some(Op::Set(Path::Lease, Record::Lease(released), lease.version))
}

/// A promotion whose memory was lost (a restart between claiming and opening) waits a full T from now.
fn promotion<'m>(case: &Case<'_>, memory: &'m mut Memory, topology: &Topology) -> Option<&'m mut Promotion> {
    let stale = memory.promotion.as_ref().is_none_or(|promotion| promotion.epoch != topology.epoch);
    if stale {
        let race = memory.race.take();
        let claim = race.as_ref().and_then(|race| race.claim);
        let (_, granted) = case.connected()?;
        let proof = Duration::from_millis(case.lease_node().map_or(0, |lease| lease.record.proof_ms));
        let noticed = race.as_ref().map_or(case.now, |race| race.noticed);
        let led = race.as_ref().and_then(|race| race.led).unwrap_or(noticed);
        let caught_up = race.as_ref().and_then(|race| race.caught_up).unwrap_or(led);
        memory.promotion = Some(Promotion {
            epoch: topology.epoch,
            cause: topology.reason,
            from: race.as_ref().and_then(|race| race.from.clone()).or_else(|| topology.last_writer.clone()),
            received: race.as_ref().map(|race| race.received.clone()).unwrap_or_default(),
            expected: race.as_ref().map_or_else(|| topology.lost.clone(), |race| race.expected.clone()),
            wait_until: claim.map_or(case.now + granted.max(proof), |claim| claim.wait_until),
            lease_over: claim.map_or(case.now + granted, |claim| claim.lease_over),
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
        });
    }
    memory.promotion.as_mut()
}

/// When the newest heartbeat was written that our server has. Older than this host's boot: not known.
fn newest_heartbeat(case: &Case<'_>) -> Option<Moment> {
    let (age, read) = case.facts()?.heartbeat_age.zip(case.facts_at())?;
    (read.since(Moment(0)) > age).then(|| read - age)
}

/// Who has asked for the promotion that began this epoch.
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

/// What fencing the old primary over the network may cost where its lease is over and nothing else is waited for.
const REMOTE_FENCE: Duration = Duration::from_millis(200);
/// How often it is tried again afterwards, and what each try may cost: the lane is taken meanwhile, yet a dozen round trips to another room, by a
/// server that has just woken up, must find room in it, or it would never get beyond the first statement. A virtual machine that its hypervisor had stopped
/// may not see that time has passed (its clock stood still, too), and its own agent would let it write on for the rest of its lease.
const FENCE_AGAIN: Duration = Duration::from_secs(1);
const FENCE_LATER: Duration = Duration::from_millis(500);
/// How long after an opening a fence over the network may still arrive: it is given up after a second, and its host may be slow.
const LATE_FENCE: Duration = Duration::from_secs(5);
/// How long opening is tried before the role is left to another.
const OPENING: Duration = Duration::from_secs(5);
/// How long a failed try rests: refused at once it would come three hundred times a second.
const OPEN_AGAIN: Duration = Duration::from_millis(100);
/// How often it is tried again while opening waits for it.
const PROVE_AGAIN: Duration = Duration::from_secs(1);

/// `master` is ours; the server stays read-only until the lease that was replaced cannot be in use any more.
///
/// A lease that nobody gave up (its agent is gone) is as a rule over when its holder's session is: nothing is left to wait for,
/// yet nobody says that the old server is read-only. It is fenced over the network before ours opens, where it answers.
///
/// The old primary may stay writable for one failsafe window after our quorum stopped its IO threads
/// (`docs/protocol.md#failsafe`). The wait ends early if a fence that began after its lease expired proves it
/// read-only. Nothing re-enables writes after that.
pub fn wait_old_lease(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, held) = holder(case)?;
    if is_published(case, &topology.record) || kept_read_only(&topology.record) {
        return None;
    }
    let promotion = promotion(case, memory, &topology.record)?;
    let proven = proven_after_lease(case, promotion);
    let waits = !held.opened && case.now < promotion.wait_until && !proven;
    let for_proof = waits && case.now >= promotion.lease_over;
    let old = promotion.from.clone().filter(|name| name != case.me());
    // Over before the wait is: the action that opens must not find its lane taken by a host that is gone.
    let rest = promotion.wait_until.until(case.now);
    let limit = if waits { (rest * 3 / 4).min(Duration::from_secs(1)) } else { REMOTE_FENCE };
    let asked = promotion.remote_fence;
    // A busy lane drops an action: asked for until an answer is noted, or for as long as one may take.
    let tried = asked.is_some_and(|asked| remote_fence(case, asked).is_some() || case.now >= asked + limit * 2);
    let again = asked.is_some_and(|asked| asked < promotion.lease_over || (tried && case.now >= asked + PROVE_AGAIN));
    let tried = tried && !(for_proof && again);
    promotion.remote_fence = asked.filter(|_| tried || !(for_proof && again));
    // Whatever the cause: also who promotes by hand may do it because agent and guard of a living server are gone.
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
            memory.unfenced = Some(name);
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

/// How the last remote fence since `asked` came out: whether that server is proven read-only.
fn remote_fence(case: &Case<'_>, asked: Moment) -> Option<bool> {
    case.view.server.came_of(MysqlKind::FenceRemote, asked).map(|came| came.is_ok())
}

/// The old primary whose agent was lost, as long as nobody says that its server is read-only: neither its agent, come back,
/// nor a fence over the network, tried again and again.
fn unfenced(case: &Case<'_>, memory: &mut Memory) -> Option<(String, Option<MysqlAction>)> {
    let name = memory.unfenced.clone().filter(|name| name != case.me())?;
    let by_agent = case.agent(&name).and_then(|agent| agent.server.as_ref()).is_some_and(|server| !server.writable);
    let member = case.topology()?.record.members.get(&name);
    let (Some(member), false) = (member, by_agent || remote_fence(case, Moment(0)) == Some(true)) else {
        memory.unfenced = None;
        return None;
    };
    let last = case.view.server.failure_of(MysqlKind::FenceRemote);
    let due = last.is_none_or(|failure| case.now.since(failure.at) >= FENCE_AGAIN);
    Some((name, due.then(|| fence_remote(member, FENCE_LATER))))
}

/// The server is to take writes: `opened` is recorded first, then the statement, which carries the lease's end.
pub fn open(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    if is_published(case, &topology.record)
        || kept_read_only(&topology.record)
        || case.takes_writes()
        || !case.healthy()
    {
        return None;
    }
    let now = case.now;
    let promotion = promotion(case, memory, &topology.record)?;
    reach(promotion, Reached::Waited, now);
    // The target of a planned switch has claimed by a reading from before it; that of its IO thread's end is here before it opens.
    if promotion.reached < Reached::Opened {
        promotion.heartbeat = newest_heartbeat(case);
    }
    let failed = case.view.server.came_of(MysqlKind::Open, promotion.last).and_then(Result::err);
    let text = match failed {
        Some(failure) if now >= promotion.last + OPENING => {
            if fitness::another_could_lead(case, &topology.record).is_some() {
                memory.cannot_open = Some((now, failure.why.clone()));
                return give_up(case, topology, &failure.why);
            }
            format!("cannot enable writes, and no other candidate can take over: {}", failure.why)
        }
        Some(failure) => format!("enabling writes; the last attempt failed: {}", failure.why),
        None => "enabling writes".to_owned(),
    };
    let outcome = opens(case, memory, &topology.record, Outcome::wait(Role::Replica, Reason::Opening, text).urgent());
    if !outcome.actions.is_empty() {
        // Record it first. Otherwise a restarted agent could vote while this server still has commits in flight.
        memory.opened_incarnation = case.facts().map(|facts| facts.incarnation.clone());
    }
    Some(outcome)
}

/// With the opening, once our lease says `opened`, which rides in the next renewal (`Decision::want_opened`), and a failed try has rested.
fn opens(case: &Case<'_>, memory: &Memory, topology: &Topology, outcome: Outcome) -> Outcome {
    let failed = case.view.server.failure_of(MysqlKind::Open);
    let rests = failed.is_some_and(|failure| case.now.since(failure.at) < OPEN_AGAIN);
    match case.lease() {
        Some(held) if held.opened && !rests => outcome.mysql(open_action(case, memory, held, topology)),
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

fn open_action(case: &Case<'_>, memory: &Memory, held: &Held, topology: &Topology) -> MysqlAction {
    let durability = &topology.durability;
    let acknowledgements = match durability.mode {
        DurabilityMode::Lossless if !durability.degraded => memory.unmanaged.ack_count(durability.sync_replicas),
        _ => 0,
    };
    // A paused lease is long. Limit the deadline so that an old decision cannot take effect
    // (`docs/hazards.md#14-late-write-enable`).
    let end = held.until - case.view.own.fencing_budget;
    let not_after = if paused_lease(case) { end.min(case.now + OPEN_WITHIN) } else { end };
    MysqlAction::Open { not_after, acknowledgements }
}

/// The server takes writes: name it.
pub fn publish(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    // On acknowledgements alone nothing is published: `topology` would be rewritten in turn with members that name nobody.
    if is_published(case, &topology.record) || !case.takes_writes() || !case.leased() {
        return None;
    }
    memory.opened_incarnation = case.facts().map(|facts| facts.incarnation.clone());
    memory.clients_to_end = None;
    // Replicas connect to it anew: what kept them from acknowledging to the last primary, or to this one in an earlier term, says nothing.
    memory.degrade = Counters::unfailed();
    let now = case.now;
    reach(promotion(case, memory, &topology.record)?, Reached::Opened, now);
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

/// The request that a promotion fulfils or undoes is answered in the same transaction that names the primary.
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

/// A finished promotion is written down.
pub fn record_history(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    if !is_published(case, &topology.record) {
        return None;
    }
    memory.race = None;
    let mut promotion = memory.promotion.take()?;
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

/// Read-only though it should take writes: opened again where we did it, respected where an operator did.
pub fn read_only_primary(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    let facts = case.facts()?;
    let named = is_published(case, &topology.record) || kept_read_only(&topology.record);
    if !named || case.takes_writes() || !case.healthy() {
        return None;
    }
    // A switch has made it so, or is about to.
    if memory.switch.as_ref().is_some_and(|switch| switch.closing.is_some()) {
        return None;
    }
    if kept_read_only(&topology.record)
        && let Some(request) = consent::by_hand(case).filter(|request| request.record.to != case.me())
    {
        return give_up_read_only(case, memory, &request.record.to);
    }
    let server = &case.view.server;
    // Where the process is not known all its lives look alike: it has run for no longer than since it was seen to take writes.
    let younger =
        facts.uptime.zip(server.lifted).zip(case.facts_at()).is_some_and(|((ran, open), at)| at >= open + ran);
    let restarted = younger || memory.opened_incarnation.as_ref().is_some_and(|life| *life != facts.incarnation);
    // `offline_mode` is set by fences alone: by ours, also one that was not needed any more, and by one over the network that
    // its host sent late, when it thawed. None of them may leave the primary closed for ever (found by simulation).
    //
    // Where replicas still acknowledge, one over the network begins with read-only alone, and may be broken off there, since it
    // fences a server whose agent comes back at that moment: it looked as if an operator had set it, and no server took writes until
    // somebody cleared it (seen in chaos on real servers). So what comes right after an opening is none, nor what comes right after an outage
    // of ZooKeeper in which it wrote on acknowledgements: the others may just have been about to close it.
    let lately = |at: Option<Moment>| at.is_some_and(|at| case.now.since(at) < LATE_FENCE);
    // An opening that a fence over the network has overtaken had lifted `offline_mode` already, and is noted as failed.
    let tried = server.came_of(MysqlKind::Open, case.now - LATE_FENCE).is_some();
    let late = tried || lately(server.opened) || lately(memory.resumed) || memory.on_acknowledgements.is_some();
    // One fence takes nothing back of what was set by hand: that with which such a server makes way for a promotion ([`give_up_read_only`]). The
    // request may lapse before the lease is given up.
    let made_way = server.fenced.or(server.fence_begun.and(server.fence_for)) == Some(Reason::ReadOnlyByHand);
    // Recorded ahead of each closing for a switch. Whoever began that may have died while the statement waited, and have noted nothing.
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
    Some(opens(case, memory, &topology.record, outcome))
}

/// Read-only by hand, and an operator promotes another: the role passes on as after a loss, with the votes that takes. That the variable
/// reads ON proves nothing, since somebody's statement may wait for commits still: our own fence has to have returned.
fn give_up_read_only(case: &Case<'_>, memory: &mut Memory, to: &str) -> Option<Outcome> {
    let (topology, held) = holder(case)?;
    let closed = case.view.server.fenced.is_some() && case.facts().is_some_and(|facts| facts.super_read_only);
    if !closed {
        let text = format!("manually set read-only; fencing this server so that {to} can be promoted");
        let fence = Action::Fence(Reason::ReadOnlyByHand);
        return Some(Outcome::wait(Role::Primary, Reason::ReadOnlyByHand, text).act(fence).urgent());
    }
    memory.promotion = None;
    let text = format!("manually set read-only; releasing the lease so that {to} can be promoted");
    let ops = release_ops(case, topology, Reason::ReadOnlyByHand, case.stays_closed(held))?;
    Some(Outcome::wait(Role::Replica, Reason::ReadOnlyByHand, text).write(Purpose::Release, ops).urgent())
}

/// Named again after the operator cleared what was set by hand.
pub fn name_again(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    if !kept_read_only(&topology.record) || !case.takes_writes() || !case.leased() {
        return None;
    }
    memory.promotion = None;
    let mut next = changes::published(&topology.record, case);
    next.reason = Reason::Primary;
    let ops = vec![Op::set_topology(next, topology.version)];
    Some(
        Outcome::wait(Role::Primary, Reason::Opening, "writes are enabled again; publishing this server as primary")
            .write(Purpose::Publish, ops)
            .urgent(),
    )
}

/// Locks left from the race that made us the primary.
pub fn drop_own_locks(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    holder(case)?;
    let (sequence, lock) = case.own_locks().next()?;
    let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
    Some(
        Outcome::wait(Role::Primary, Reason::Primary, "the election is over; withdrawing this server's vote")
            .write(Purpose::Withdraw, ops),
    )
}

/// Steady: keep what a restart needs, record members, report.
pub fn steady(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let (topology, _) = holder(case)?;
    // None where it was never let in: see `take_over`.
    if let Some(facts) = case.facts()
        && case.writable()
    {
        memory.opened_incarnation = Some(facts.incarnation.clone());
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
    let unfenced = unfenced(case, memory);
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
    // Not while the server does not answer: a silent one would be declared NA by ourselves and back again.
    if let Some(since) = memory.on_acknowledgements.take_if(|_| case.leased()) {
        memory.resumed = Some(case.now);
        outcome = outcome.write(Purpose::Incident, vec![outage_is_over(case, since)]);
    }
    let elsewhere = rooms::enough_elsewhere(case, memory);
    if case.healthy()
        && case.writable()
        && case.leased()
        && let Some(next) = changes::members_changed(&topology.record, case, memory, elsewhere)
    {
        let mut ops = still_there(case, &topology.record, &next);
        ops.push(Op::set_topology(next, topology.version));
        outcome = outcome.write(Purpose::Members, ops);
    }
    let retry = case.view.server.failed_at().is_none_or(|at| case.now.since(at) > Duration::from_secs(10));
    let missing = case.facts().filter(|_| case.healthy() && retry).and_then(|facts| missing(case, topology, facts));
    let load = if case.takes_writes() { plugins::load(case, memory, false) } else { None };
    let action = load.or(missing).or(unfenced.and_then(|(_, fence)| fence));
    Some(match action {
        Some(action) => outcome.mysql(action),
        None => outcome,
    })
}

/// What a primary needs, or still has of its time as a replica.
fn missing(case: &Case<'_>, topology: &Seen<Topology>, facts: &ServerFacts) -> Option<MysqlAction> {
    if !facts.persisted_read_only {
        Some(MysqlAction::PersistReadOnly)
    } else if !facts.heartbeat_table {
        Some(MysqlAction::CreateHeartbeatTable)
    } else {
        (case.writable() && left_over_channel(&topology.record, facts)).then_some(MysqlAction::ForgetSource)
    }
}

/// Whoever is recorded as new has an agent at that moment: one that has just left the cluster would be recorded again, by a look from before it was
/// gone (found by a live test).
fn still_there(case: &Case<'_>, before: &Topology, next: &Topology) -> Vec<Op> {
    let new = next.members.keys().filter(|name| !before.members.contains_key(*name));
    let agent =
        |name: &String| Some(Op::Check(Path::Agent(name.clone()), case.view.ensemble.agents.get(name)?.version));
    new.filter_map(agent).collect()
}

/// How long writes have gone on without ZooKeeper, for whoever asks later.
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

/// The channel to an earlier primary, stopped when this server was opened. One that points elsewhere is an operator's.
fn left_over_channel(topology: &Topology, facts: &ServerFacts) -> bool {
    // Not while clients may still wait for the first acknowledgement: what is deleted and synced would hold it up.
    !facts.replicas.is_empty()
        && facts.channel.as_ref().is_some_and(|channel| {
            channel.io == IoThread::No && topology.members.values().any(|member| member.address == channel.source)
        })
}

/// A lease for a claim: opened at once where nothing has to be waited for, which saves a renewal.
pub(super) fn claim_lease(case: &Case<'_>, epoch: u64, wait_until: Moment) -> Option<Lease> {
    let lease = own_lease(case, epoch, case.now >= wait_until)?;
    Some(Lease { proof_ms: failsafe::claimed(case), ..lease })
}
