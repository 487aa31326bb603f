//! The decision table: asked from top to bottom, the first row that does not pass decides.
//!
//! The ids are stable: they stand in logs, in `agents/<name>` and in tests. A new row gets a new id.

use super::action::{Action, MysqlAction};
use super::case::Case;
use super::consent;
use super::failsafe;
use super::fitness;
use super::memory::Memory;
use super::observe;
use super::outcome::{Decision, Outcome};
use super::permission;
use super::reason::Reason;
use super::records::{Mode, Role};
use super::rejoin::counted_on;
use super::rows::{
    adoption, durability, heartbeats, lead, operator, outage, primary, race, rejoin, repair, replica, restart, safety,
    shut_out, switchover, terms,
};
use super::time::Moment;
use super::unmanaged;
use super::view::View;

/// A row: decides or passes.
pub struct Row {
    /// Stable.
    pub id: &'static str,
    /// When it decides and what, in one line.
    pub says: &'static str,
    decide: fn(&Case<'_>, &mut Memory) -> Option<Outcome>,
}

const fn row(id: &'static str, says: &'static str, decide: fn(&Case<'_>, &mut Memory) -> Option<Outcome>) -> Row {
    Row { id, says, decide }
}

/// All rows in their order.
pub static TABLE: &[Row] = &[
    row("S1", "a server that cannot be managed: leave, nothing changed", safety::unsupported),
    row("S2", "another server has our UUID: leave, nothing changed", safety::duplicate_uuid),
    row("S3", "a writable stranger in an existing cluster: leave, nothing changed", safety::foreign_writable),
    row("S4", "writable without a lease that holds: fence", safety::writable_without_lease),
    row("U1", "primary with an unmanaged semi-sync replica: raise the ack count", unmanaged::raise_ack_count),
    row("F11", "ZooKeeper just lost, and the primary does not answer: stop the IO thread early", outage::freeze_blind),
    row("S5", "ZooKeeper cannot be asked: decide nothing", safety::no_zookeeper),
    row("S6", "topology cannot be read: roles stay", safety::unreadable_topology),
    row("S7", "a master node of ours without a lease: remove it", safety::stray_master),
    row("A1", "not adopted, own server not seen yet: wait", adoption::not_seen_yet),
    row("A2", "not adopted, two writable servers: refuse", adoption::two_writable),
    row("A3", "not adopted, ours is writable: adopt, or say what is missing", adoption::adopt),
    row("A4", "not adopted, ours is read-only: wait", adoption::wait_for_adoption),
    row("P12", "primary on acknowledgements, ZooKeeper is back: master is made anew", outage::take_back),
    row("P1", "our dead predecessor's nodes: take the role over", primary::take_over),
    row("O1", "paused, our node master is gone: make it anew", operator::take_again),
    row("P2", "primary, mysqld has exited: release", primary::mysqld_exited),
    row("P3", "primary, mysqld silent: fence, then release", primary::mysqld_silent),
    row("O3", "primary, fenced by hand: fence, then release", operator::fenced_primary),
    row("W0", "a switch that is over: forget it", switchover::forget),
    row("W1", "a switch is asked for: refuse, wait for the target, or go on", switchover::consider),
    row("W4", "switch: lead clients away, unless somebody is in the way", switchover::lead_away),
    row("W2", "switch: become read-only", switchover::close),
    row("W3", "switch: read-only, release to the target", switchover::release),
    row("P4", "promoted: wait until the old lease cannot be in use", primary::wait_old_lease),
    row("P5", "read-only by hand cleared: name it again", primary::name_again),
    row("P6", "primary, read-only: open again, or respect the operator", primary::read_only_primary),
    row("P7", "promoted: open", primary::open),
    row("P8", "promoted and writable: publish", primary::publish),
    row("P9", "promoted and published: write history", primary::record_history),
    row("P10", "primary with a lock left: remove it", primary::drop_own_locks),
    row("D11", "primary: a member that was shut out is back: let it in", shut_out::let_in),
    row("D0", "primary: counts acknowledgements that came and that are missing", durability::count),
    row("D7", "primary: its file asks for async, or for lossless again", terms::change_mode),
    row("D8", "primary: its file asks for another number of acknowledgements", terms::change_k),
    row("D5", "primary: acknowledgements are missing: degrade, or stop waiting", durability::degrade),
    row("U2", "primary: unmanaged replicas block commits: disconnect them", unmanaged::disconnect_stalled),
    row("D6", "primary: commits wait, a replica acknowledges again: a marker", durability::mark),
    row("D1", "primary: commits do not wait as recorded: switch semi-sync on", durability::keep_waiting),
    row("D2", "primary: degraded, and enough acknowledge: restore", durability::restore),
    row("D3", "primary: a member of S that fails is to leave it", durability::retire),
    row("D4", "primary: a member certainly acknowledges nothing more: out of S", durability::remove),
    row("D12", "primary: a member of S was restarted and has caught up: counted on again", durability::count_anew),
    row("D9", "primary: by which accounts a member of S connects is recorded", shut_out::learn),
    row("D10", "primary: a member of S whose agent is gone is shut out: out of S", shut_out::shut_out),
    row(
        "D13",
        "primary: a replica is refused: whether it is locked out here is looked up, and recorded",
        shut_out::take_over_locks,
    ),
    row("O4", "primary, a pause is over: remove it", operator::end_pause),
    row("P11", "primary: steady", primary::steady),
    row("C5", "its copy is complete, and mysqld has ended: start its unit, within bounds", restart::after_copy),
    row("C1", "its data is being replaced, or was dropped: no part in anything", rejoin::copying),
    row("O2", "no primary seen, its lease is paused: roles stay", operator::paused),
    row("R1", "no primary, session just back: settle", race::settle),
    row("R2", "no primary, one is still named: name nobody", race::name_nobody),
    row("R3", "planned switch names another: hold back", race::held_back),
    row("R4", "planned switch names us: catch up, claim", race::take_handover),
    row("R5", "planned switch past its deadline: take the role back", race::undo_handover),
    row("R16", "no primary, mysqld was ended by a fence: start its unit, within bounds", restart::without_primary),
    row("R6", "no primary, unfit: take no part", race::unfit),
    row("O6", "no primary, not to be promoted now, nobody leads: wait unfrozen", operator::not_told),
    row("O8", "to lead by hand past a paused lease: prove the old primary read-only", operator::prove_fenced),
    row("R15", "no primary, its server may still write: make it read-only over the network first", outage::close_first),
    row("R7", "no primary: stop the IO thread", race::freeze),
    row("R8", "no primary: vote", race::vote),
    row("R9", "no primary, another leads: wait, and apply what was received", race::another_leads),
    row("R10", "leads: wait for enough votes", lead::quorum),
    row("R11", "leads, but is behind another voter or cannot apply or fetch: yield", lead::give_way),
    row("R12", "leads: apply what was received", lead::catch_up),
    row("R13", "leads: fetch what another has received more", lead::fetch),
    row("R17", "leads with everything, its hook pre_promote has not agreed: wait, or give way", lead::permitted),
    row("R14", "leads with everything: claim", lead::win),
    row("F1", "another is primary: withdraw our lock", replica::withdraw),
    row("F13", "mysqld was ended by a fence: start its unit, within bounds", restart::beside_primary),
    row("F2", "replica, server does not answer: wait", replica::unhealthy),
    row("F10", "the primary neither renews nor answers: stop the IO thread early", outage::freeze_early),
    row("C2", "to be rebuilt: out of the sync set first, then the copy", rejoin::rebuild),
    row("F14", "replica, not recorded as one that acknowledges: does so no more", durability::acknowledge_no_more),
    row("F16", "replica whose own transactions are heartbeats of an agent: the primary gets them", heartbeats::give),
    row("C3", "to rejoin: point it at the primary, or say why not", rejoin::follow),
    row("F3", "no member: say how to join", replica::stranger),
    row("F4", "replica with transactions of its own: stay out", replica::diverged),
    row("F15", "replica with what the primary is not known to have: compare", replica::compare),
    row("C4", "a returning server, rejoin.policy is manual: left alone", replica::left_alone),
    row("F12", "replica that had replicated and does not any more: mend it, within bounds", repair::repair),
    row("F5", "replica not replicating from the primary: re-point", replica::repoint),
    row("F9", "replica: acknowledges exactly while it is recorded", durability::acknowledge),
    row("F6", "replica with a stopped thread: say so", replica::broken),
    row("F7", "replica: steady", replica::following),
    row("F8", "roles are changing: wait", replica::between),
];

/// One step: what is to be done now, given what was observed.
pub fn step(memory: &mut Memory, view: &View, now: Moment) -> Decision {
    match view.own.mode {
        Mode::Observe => observe::step(memory, view, now),
        Mode::Automatic | Mode::Manual => decide(memory, view, now),
    }
}

/// The table, asked from top to bottom.
pub(super) fn decide(memory: &mut Memory, view: &View, now: Moment) -> Decision {
    let case = Case { view, now };
    consent::note_opened(&case, memory);
    consent::note_led(&case, memory);
    let pause = consent::acknowledge(&case, memory);
    if let Some((facts, at)) = &view.server.facts {
        memory.growth.note(|| facts.received(), *at);
    }
    memory.progress.note(&case);
    memory.unmanaged.observe(&case);
    failsafe::note(&case, memory);
    rejoin::forget(&case, memory);
    restart::forget(&case, memory);
    let (row, outcome) = TABLE
        .iter()
        .find_map(|row| Some((row.id, (row.decide)(&case, memory)?)))
        .unwrap_or_else(|| ("none", Outcome::wait(Role::Unknown, Reason::Starting, "nothing decided")));
    // Beside whatever else is to be done: nothing of that waits for it.
    let outcome = match permission::to_ask(&case, memory) {
        Some(occasion) => outcome.act(Action::AskHook(occasion)),
        None => outcome,
    };
    failsafe::note_decided(&case, memory, &outcome);
    let closing = memory.switch.as_ref().is_some_and(|switch| switch.closing.is_some());
    // The keeper never takes `opened` back within a hold, so a decision from before the hold does no harm here.
    let waited = (matches!(row, "P6" | "P7") && outcome.reason == Reason::Opening)
        // A lease of our last process says nothing of the next one: recorded as opened at once, a claim would not wait for the old lease.
        || view.held.as_ref().is_some_and(|held| held.opened && !held.inherited);
    let decision = Decision {
        row,
        epoch: view.held.as_ref().map_or(0, |held| held.epoch),
        heartbeat_write: case.may_write() && case.writable() && !closing,
        want_opened: waited,
        may_acknowledge: durability::may(&case),
        pause,
        read_in: consent::read_in(&case, memory),
        led_in: memory.led_in,
        proof: case.connected().map(|_| failsafe::length(&case)),
        acknowledged_until: failsafe::until(&case),
        unfit: fitness::own(&case, memory),
        unmanaged: unmanaged::report(&case),
        permission: permission::record(&case),
        outcome,
    };
    assert_safe(&case, &decision);
    decision
}

/// The invariants of a decision, checked in release builds too: a fault here stops the agent, which fences.
fn assert_safe(case: &Case<'_>, decision: &Decision) {
    for action in &decision.outcome.actions {
        if let Action::Mysql(MysqlAction::Open { not_after, .. }) = action {
            let held = case.lease().expect("invariant: a server is opened under a lease that holds");
            assert!(
                held.opened && *not_after < held.until,
                "invariant: opened is recorded first, and the statement ends before the lease"
            );
        }
        if *action == Action::StartUnit {
            let server = &case.view.server;
            assert!(
                server.own_end.is_some() && server.is_down() && !consent::asked_to_pause(case),
                "invariant: only a mysqld that our own hand has ended is started, and none during a pause"
            );
        }
        if let Action::Mysql(MysqlAction::Clone(_)) = action {
            let counted = case.topology().is_none_or(|topology| counted_on(case, &topology.record));
            let closed = case.facts().is_some_and(|facts| facts.super_read_only);
            let stands = case.own_master().is_some() || case.may_write() || case.own_locks().next().is_some();
            assert!(
                closed && !stands && (case.view.server.copy.is_some() || !counted),
                "invariant: data is dropped on a read-only server that nobody counts on"
            );
        }
    }
    assert!(
        !decision.heartbeat_write || case.may_write(),
        "invariant: the heartbeat is written by a server that may take writes"
    );
}
