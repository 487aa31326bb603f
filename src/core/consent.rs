//! Whether this agent may promote its server now: what the operator has said about it (`failover.mode`, `fence`, `pause`,
//! `promote`), and `failover.cooldown`.
//!
//! **An ineligible member still votes, with priority 0,** because the leader may need the vote of every sync set member
//! (`docs/hazards.md#4-ack-after-vote`). The failover mode and the cooldown do not stop the last writer from resuming
//! its role, since that is no role change. A manually set read-only does stop it, even if the promotion of another
//! server has failed. Only an operator can undo that.
//!
//! **IO threads keep running until a member may lead.** If the mode or the cooldown rules out every candidate, no
//! member stops its IO thread or votes (rule O6). Whatever a replica acknowledges meanwhile is part of its later vote.
//! Only acknowledgements *after* a vote are unsafe (`docs/hazards.md#3-stale-votes`). A stopped thread stays stopped
//! (`docs/hazards.md#4-ack-after-vote`). A voter that finds no leader removes its lock, and restarts its IO thread only
//! to replicate from a primary.
//!
//! **Cooldown** counts on this agent's own monotonic clock, from when it first saw the present epoch opened; wall clocks,
//! `topology.since` among them, may jump. A restart of the agent finds the moment again in `state_dir` if it is of the same boot;
//! else it counts from its first look, which is later: it may wait too long, by one cooldown at most, and never too short.
//!
//! **Pause** is in force when the primary's *lease* carries it: such a lease is as long as the pause (`ttl_ms`), so
//! neither its holder fences nor do the others race for want of renewals, also when sessions expire. What was thought
//! through before the code:
//!
//! | hazard | rule |
//! | --- | --- |
//! | pause set while the primary is cut off from ZooKeeper | its lease does not carry it: it fences itself at the end of T, the others race; the verb says that the pause is not in force |
//! | the answer to the renewal that acknowledges is lost | the holder counts on the old end until it knows; the others wait the long one |
//! | resumed, or its time is up, while the primary is cut off | the others wait until a renewal without the pause is seen and T after *that*; or the lease is released; or its own `ttl_ms` is over; or (by hand) the old server is proven read-only over the network before the claim |
//! | the first renewal after `resume` shortens the lease, its answer is lost | the holder counts on the shorter end from sending it (`LeaseKeeper`) |
//! | the agent is restarted, or its session expires, during the pause | row O1: whoever is named in the unexpired paused lease makes `master` anew in the same epoch; the version of `topology` shows that nobody else has begun one |
//! | the host reboots during the pause | the same; its server came up read-only and is opened again |
//! | a second pause, longer or shorter | a new operation id: acknowledged by a new renewal; a shorter one shortens the lease as a resume does |
//! | mysqld of the primary is restarted during the pause | the role stays (rows P2, P3), and the server is opened again when it is back |
//! | `fence` on the primary during the pause | the lease is released and nobody races until `resume` or `promote`, or its time is over |
//! | by hand past a paused lease, and commits of the old primary wait for an acknowledgement when it is to become read-only | nobody freezes before the named candidate has proven it read-only (rows O6, O8) |
//! | the old primary's agent comes back to ZooKeeper after the proof, before the claim | it renews, or makes `master` anew: the claim names the version of `lease` it replaces, and fails |
//! | the old primary's agent has an open statement on its way while it is proven read-only for a claim | an open statement lasts only [`OPEN_WITHIN`], and row O8 looks again after that |

use std::time::Duration;

use super::case::Case;
use super::fitness;
use super::memory::{Memory, OpenedEpoch, PauseTerm};
use super::reason::Reason;
use super::records::{AgentRecord, Lease, Mode, Pause, Progress, SwitchoverRequest};
use super::time::Moment;
use super::view::Seen;

/// The longest that a statement which opens the server may be on its way, however long the lease is.
pub const OPEN_WITHIN: Duration = Duration::from_secs(5);

/// Why this agent is not to promote its server now.
pub type Bar = (Reason, String);

/// A promotion by hand that waits to be carried out by a race: there is no primary, or none that could hand over.
#[must_use]
pub fn by_hand<'a>(case: &Case<'a>) -> Option<&'a Seen<SwitchoverRequest>> {
    let request = case.view.ensemble.switchover.here()?;
    let pending = request.record.after_loss
        && request.record.progress == Progress::Requested
        && request.record.epoch == case.topology()?.record.epoch
        && case.now < request.first_seen + Duration::from_millis(request.record.timeout_ms);
    pending.then_some(request)
}

/// The same, where it names this server.
#[must_use]
pub fn told<'a>(case: &Case<'a>) -> Option<&'a Seen<SwitchoverRequest>> {
    by_hand(case).filter(|request| request.record.to == case.me())
}

/// The lease as it stands carries a pause, and its holder may still rely on it.
#[must_use]
pub fn paused_lease(case: &Case<'_>) -> bool {
    case.lease_node()
        .is_some_and(|lease| lease.record.paused.is_some() && !lease.record.released && case.now < case.lease_over_at())
}

/// When the time for which a pause was asked is over. Counted from our first look: never too early.
fn end_of(pause: &Seen<Pause>) -> Moment {
    let ms = pause.record.for_ms.map_or(Lease::FOREVER_MS, |ms| ms.min(Lease::FOREVER_MS));
    pause.first_seen + Duration::from_millis(ms)
}

/// The time for which a pause was asked is over.
#[must_use]
pub fn is_over(case: &Case<'_>, pause: &Seen<Pause>) -> bool {
    case.now >= end_of(pause)
}

/// A pause is asked for, whether it is in force or not, and its time is not over.
#[must_use]
pub fn asked_to_pause(case: &Case<'_>) -> bool {
    case.view.ensemble.pause.here().is_some_and(|pause| !is_over(case, pause))
}

/// A pause is in force, in words.
#[must_use]
pub fn paused(case: &Case<'_>) -> Option<String> {
    let lease = &case.lease_node()?.record;
    let operation = lease.paused.as_ref()?;
    let asked = case.view.ensemble.pause.here().filter(|pause| pause.record.operation == *operation);
    match asked {
        // Given up in the pause, the lease has no end of its own: nobody would race for ever.
        Some(pause) if paused_lease(case) || (lease.released && !is_over(case, pause)) => {
            Some(in_words(lease, Some(&pause.record)))
        }
        None if paused_lease(case) => Some(in_words(lease, None)),
        _ => None,
    }
}

/// What a lease means that carries a pause. `pause`: as it was asked for; none: it was ended since.
#[must_use]
pub fn in_words(lease: &Lease, pause: Option<&Pause>) -> String {
    let Some(pause) = pause else {
        return format!(
            "failover was resumed, but {} has not renewed its lease since and may still be writable; \
             hint: wait for the renewal, or run 'promote NAME' (add --allow-data-loss only if {0} is certainly \
             powered off)",
            lease.name
        );
    };
    let why = if pause.reason.is_empty() { String::new() } else { format!(" ({})", pause.reason) };
    let end = pause.for_ms.map_or_else(String::new, |ms| format!(", for at most {} s", ms / 1000));
    format!("failover paused since {}{why}{end}; hint: mysql-ha-agent resume", pause.at.0)
}

/// What keeps this agent from promoting its server by itself; none where nothing does. A promotion by hand asks nobody.
#[must_use]
pub fn barred(case: &Case<'_>, memory: &Memory) -> Option<Bar> {
    let own = &case.view.own;
    if let Some(why) = paused(case) {
        return Some((Reason::Paused, why));
    }
    if case.view.server.fenced_by_hand {
        return Some((Reason::FencedByHand, "the server is manually fenced; hint: mysql-ha-agent unfence".to_owned()));
    }
    if case.last_writer() == Some(case.me()) {
        // Where another has had the role since it was promoted as that was meant.
        return (case.view.server.fenced == Some(Reason::ReadOnlyByHand)).then(|| {
            let text = format!(
                "the server was manually set read-only and no other member took over; \
                 hint: SET GLOBAL super_read_only=OFF, read_only=OFF, or run 'promote {}'",
                case.me()
            );
            (Reason::ReadOnlyByHand, text)
        });
    }
    if own.mode == Mode::Manual {
        let text = "failover.mode is manual; hint: mysql-ha-agent promote NAME".to_owned();
        return Some((Reason::NotAutomatic, text));
    }
    let left = cooldown_left(case, memory)?;
    let text = format!(
        "failover.cooldown allows the next failover in {} s; hint: run 'promote NAME' to skip the wait",
        left.as_secs_f64().ceil()
    );
    Some((Reason::NotAutomatic, text))
}

/// What is left of `failover.cooldown`.
#[must_use]
pub fn cooldown_left(case: &Case<'_>, memory: &Memory) -> Option<Duration> {
    let topology = &case.topology()?.record;
    let opened = memory.opened_epoch.as_ref()?;
    // What an operator has fenced is to be taken over: it is no fault that travels with the role. One that could not be
    // opened has not taken writes in this epoch, and one that was lost before it was named hardly any.
    let unnamed = case.last_writer() != topology.last_writer.as_deref();
    let given_up = matches!(topology.reason, Reason::FencedByHand | Reason::CannotOpen);
    let at_once = topology.primary.is_none() && (unnamed || given_up);
    let left = (opened.at + case.view.own.cooldown).until(case.now);
    (opened.failover && !at_once && !left.is_zero()).then_some(left)
}

/// Takes note of the first sight of an epoch in which a server takes writes.
pub fn note_opened(case: &Case<'_>, memory: &mut Memory) {
    let Some(topology) = case.connected().and_then(|_| case.topology()) else { return };
    let topology = &topology.record;
    let known = memory.opened_epoch.as_ref();
    // One that died before it was named had recorded in its lease that it opens.
    let lease = case.lease_node().map(|lease| &lease.record);
    let unnamed = lease.filter(|lease| lease.opened && lease.epoch == topology.epoch).map(|lease| &lease.name);
    let who = topology.primary.as_ref().or(unnamed);
    if known.is_some_and(|known| known.epoch >= topology.epoch || who.is_none()) {
        return;
    }
    // Lost by now, `reason` says why it was lost: how the epoch began is not known, so it may have been a failover.
    let failover = topology.reason.is_failover();
    let same = who.is_some() && known.is_some_and(|known| who == Some(&known.primary));
    memory.opened_epoch = Some(OpenedEpoch {
        epoch: topology.epoch,
        primary: who.cloned().unwrap_or_default(),
        at: case.now,
        failover: failover && !same,
    });
}

/// The newest epoch that this agent had seen opened before it last read its server.
pub fn read_in(case: &Case<'_>, memory: &Memory) -> Option<u64> {
    memory.opened_epoch.as_ref().filter(|opened| case.facts_at() >= Some(opened.at)).map(|opened| opened.epoch)
}

/// Notes that our server was read as the primary of the newest epoch.
pub fn note_led(case: &Case<'_>, memory: &mut Memory) {
    let led = memory.opened_epoch.as_ref().is_some_and(|opened| opened.primary == *case.me());
    if let Some(epoch) = read_in(case, memory).filter(|_| led) {
        memory.led_in = Some(epoch);
    }
}

/// The priority with which this agent votes: 0 where it may not lead now.
#[must_use]
pub fn priority(case: &Case<'_>, memory: &Memory) -> u32 {
    let own = case.view.own.priority;
    match by_hand(case) {
        Some(request) if request.record.to == case.me() => own.max(1),
        Some(_) => 0,
        None if barred(case, memory).is_some() || fitness::steps_back(case, memory).is_some() => 0,
        None => own,
    }
}

/// A primary whose server fails keeps its role, in words why: nobody would be promoted without being told.
#[must_use]
pub fn role_stays(case: &Case<'_>) -> Option<Bar> {
    if by_hand(case).is_some() || case.view.server.fenced_by_hand {
        return None;
    }
    if let Some(why) = paused(case) {
        return Some((Reason::Paused, why));
    }
    let manual = case.view.own.mode == Mode::Manual;
    let text = "failover.mode is manual, so this server remains the primary; \
         hint: wait for the server to recover, or run 'promote NAME'";
    manual.then(|| (Reason::NotAutomatic, text.to_owned()))
}

/// The pause that our lease is to carry: what stands in `control/pause`, while it lasts. Only a complete view changes it: a
/// break of the connection must not take a pause back.
pub fn acknowledge(case: &Case<'_>, memory: &mut Memory) -> Option<PauseTerm> {
    if case.connected().is_none() {
        return memory.pause.clone();
    }
    let lease = case.lease_node().filter(|lease| lease.record.name == case.me() && !lease.record.released);
    memory.pause = lease.and_then(|lease| {
        let pause = case.view.ensemble.pause.here()?;
        let asked = end_of(pause);
        // Acknowledged by our predecessor: what it left of it counts, not the whole anew.
        let carried = lease.record.paused.as_ref() == Some(&pause.record.operation);
        let until = if carried { asked.min(case.lease_over_at()) } else { asked };
        let known = memory.pause.as_ref().filter(|known| known.operation == pause.record.operation);
        let until = known.map_or(until, |known| known.until);
        (case.now < until).then(|| PauseTerm { operation: pause.record.operation.clone(), until })
    });
    memory.pause.clone()
}

/// Whether an agent could be promoted by itself, as far as the operator is concerned.
#[must_use]
pub fn is_candidate(agent: &AgentRecord) -> bool {
    agent.priority > 0 && agent.mode != Mode::Observe && !agent.fenced_by_hand
}
