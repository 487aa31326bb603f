//! The decision table. Rules are evaluated in order, and the first match decides.
//!
//! Rule ids are stable: they appear in logs, in `agents/<name>` and in tests. A new rule gets a new id.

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

/// A rule, which either decides or defers to the next one.
pub struct Row {
    /// The stable rule id.
    pub id: &'static str,
    /// The condition and the action, in one line.
    pub says: &'static str,
    decide: fn(&Case<'_>, &mut Memory) -> Option<Outcome>,
}

const fn row(id: &'static str, says: &'static str, decide: fn(&Case<'_>, &mut Memory) -> Option<Outcome>) -> Row {
    Row { id, says, decide }
}

/// All rules in evaluation order.
pub static TABLE: &[Row] = &[
    row("S1", "unsupported server: exit without changes", safety::unsupported),
    row("S2", "duplicate server_uuid: exit without changes", safety::duplicate_uuid),
    row("S3", "writable non-member in an existing cluster: exit without changes", safety::foreign_writable),
    row("S4", "writable without a valid lease: fence", safety::writable_without_lease),
    row("U1", "primary with an unmanaged semi-sync replica: raise the ack count", unmanaged::raise_ack_count),
    row("F11", "ZooKeeper just lost, and the primary does not answer: stop the IO thread early", outage::freeze_blind),
    row("S5", "ZooKeeper unavailable: wait", safety::no_zookeeper),
    row("S6", "unreadable topology: keep the current roles", safety::unreadable_topology),
    row("S7", "own master node without a lease: remove it", safety::stray_master),
    row("A1", "not adopted, no response from MySQL yet: wait", adoption::not_seen_yet),
    row("A2", "not adopted, two writable servers: refuse", adoption::two_writable),
    row("A3", "not adopted, writable: adopt, or report what is missing", adoption::adopt),
    row("A4", "not adopted, read-only: wait", adoption::wait_for_adoption),
    row("P12", "primary in failsafe, ZooKeeper is back: recreate master", outage::take_back),
    row("P1", "nodes of the previous session: take over the role", primary::take_over),
    row("O1", "paused, master node lost: recreate it", operator::take_again),
    row("P2", "primary, mysqld has exited: release", primary::mysqld_exited),
    row("P3", "primary, mysqld unresponsive: fence, then release", primary::mysqld_silent),
    row("O3", "primary, manually fenced: fence, then release", operator::fenced_primary),
    row("W0", "switchover finished: clear its state", switchover::forget),
    row("W1", "switchover requested: refuse, wait for the target, or proceed", switchover::consider),
    row("W4", "switchover: drain clients unless a session blocks read-only", switchover::lead_away),
    row("W2", "switchover: disable writes", switchover::close),
    row("W3", "switchover: release the lease to the target", switchover::release),
    row("P4", "promoted: wait for the old lease to expire", primary::wait_old_lease),
    row("P5", "manual read-only cleared: publish the primary again", primary::name_again),
    row("P6", "primary, read-only: enable writes unless set manually", primary::read_only_primary),
    row("P7", "promoted: enable writes", primary::open),
    row("P8", "promoted and writable: publish", primary::publish),
    row("P9", "promoted and published: write history", primary::record_history),
    row("P10", "primary with a leftover vote: withdraw it", primary::drop_own_locks),
    row("D11", "primary: readmit an evicted member", shut_out::let_in),
    row("D0", "primary: count received and missed acknowledgements", durability::count),
    row("D7", "primary: apply a change of failover.durability", terms::change_mode),
    row("D8", "primary: apply a change of failover.sync_replicas", terms::change_k),
    row("D5", "primary, acknowledgements missing: degrade and disable semi-sync", durability::degrade),
    row("U2", "primary: unmanaged replicas block commits: disconnect them", unmanaged::disconnect_stalled),
    row("D6", "primary, commits blocked, a replica resumed semi-sync: write a marker", durability::mark),
    row("D1", "primary: enforce the recorded semi-sync settings", durability::keep_waiting),
    row("D2", "primary, degraded, enough replicas acknowledge: restore semi-sync", durability::restore),
    row("D3", "primary: ask a failing member to leave the sync set", durability::retire),
    row("D4", "primary: remove a member that disabled semi-sync from the sync set", durability::remove),
    row("D12", "primary, a restarted member caught up: count its vote again", durability::count_anew),
    row("D9", "primary: record a sync set member's replication accounts", shut_out::learn),
    row("D10", "primary: evict a sync set member whose agent is down", shut_out::shut_out),
    row("D13", "primary, a replica cannot connect: find and record locked accounts", shut_out::take_over_locks),
    row("O4", "primary: remove an expired pause", operator::end_pause),
    row("P11", "primary: steady", primary::steady),
    row("C5", "clone complete, mysqld exited: start its unit, with backoff", restart::after_copy),
    row("C1", "clone running or failed: monitor or retry it, and do not vote", rejoin::copying),
    row("O2", "no primary, lease paused: keep the current roles", operator::paused),
    row("R1", "no primary, just reconnected: wait for a renewal", race::settle),
    row("R2", "no primary: clear topology.primary", race::name_nobody),
    row("R3", "switchover to another server: wait", race::held_back),
    row("R4", "switchover to this server: catch up, claim", race::take_handover),
    row("R5", "switchover timed out: reclaim the role", race::undo_handover),
    row("R16", "no primary, mysqld stopped by a fence: start its unit, with backoff", restart::without_primary),
    row("R6", "no primary, ineligible: do not vote", race::unfit),
    row("O6", "no primary or leader, promotion not allowed: wait without voting", operator::not_told),
    row("O8", "manual promotion under a paused lease: fence the old primary", operator::prove_fenced),
    row("R15", "no primary, the old one may be writable: fence it remotely", outage::close_first),
    row("R7", "no primary: stop the IO thread", race::freeze),
    row("R8", "no primary: vote", race::vote),
    row("R9", "another candidate leads: wait and apply the relay log", race::another_leads),
    row("R10", "leader: wait for a quorum", lead::quorum),
    row("R11", "leader, behind another voter or unable to apply or fetch: yield", lead::give_way),
    row("R12", "leader: apply the relay log", lead::catch_up),
    row("R13", "leader: fetch missing transactions", lead::fetch),
    row("R17", "leader, pre_promote has not succeeded: wait or yield", lead::permitted),
    row("R14", "leader, caught up: claim the role", lead::win),
    row("F1", "another server is primary: withdraw the vote", replica::withdraw),
    row("F13", "mysqld stopped by a fence: start its unit, with backoff", restart::beside_primary),
    row("F2", "replica, MySQL unavailable: wait", replica::unhealthy),
    row("F10", "ageing lease: probe the primary, and stop the IO thread if unreachable", outage::freeze_early),
    row("C2", "rebuild requested: leave the sync set, then clone", rejoin::rebuild),
    row("F14", "replica outside the sync set: disable semi-sync", durability::acknowledge_no_more),
    row("F16", "replica with only errant heartbeats: copy them to the primary", heartbeats::give),
    row("C3", "rejoin requested: replicate from the primary, or report why not", rejoin::follow),
    row("F3", "not a member: report how to join", replica::stranger),
    row("F4", "replica with errant transactions: stay read-only", replica::diverged),
    row("F15", "replica with possibly errant transactions: compare with the primary", replica::compare),
    row("C4", "returning server, rejoin.policy is manual: wait", replica::left_alone),
    row("F12", "replication stopped or was changed: repair it, with backoff", repair::repair),
    row("F5", "replica not replicating from the primary: change the source", replica::repoint),
    row("F9", "replica: enable semi-sync only while in the sync set", durability::acknowledge),
    row("F6", "replication is broken: report the error", replica::broken),
    row("F7", "replica: steady", replica::following),
    row("F8", "roles are changing: wait", replica::between),
];

/// Decides what to do next, given the current observations.
pub fn step(memory: &mut Memory, view: &View, now: Moment) -> Decision {
    match view.own.mode {
        Mode::Observe => observe::step(memory, view, now),
        Mode::Automatic | Mode::Manual => decide(memory, view, now),
    }
}

/// Evaluates the table.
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
        .unwrap_or_else(|| ("none", Outcome::wait(Role::Unknown, Reason::Starting, "no rule matched")));
    // The hook runs alongside the other actions and does not delay them.
    let outcome = match permission::to_ask(&case, memory) {
        Some(occasion) => outcome.act(Action::AskHook(occasion)),
        None => outcome,
    };
    failsafe::note_decided(&case, memory, &outcome);
    let closing = memory.switch.as_ref().is_some_and(|switch| switch.closing.is_some());
    // The lease keeper never clears `opened` during a lease, so a decision that predates the lease is harmless.
    let waited = (matches!(row, "P6" | "P7") && outcome.reason == Reason::Opening)
        // Ignore an inherited lease. Otherwise a new claim would be marked opened before the old lease expires.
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

/// Checks a decision's invariants, in release builds too. A violation stops the agent, which fences the server.
fn assert_safe(case: &Case<'_>, decision: &Decision) {
    for action in &decision.outcome.actions {
        if let Action::Mysql(MysqlAction::Open { not_after, .. }) = action {
            let held = case.lease().expect("invariant: enabling writes requires a valid lease");
            assert!(
                held.opened && *not_after < held.until,
                "invariant: enabling writes requires a lease marked opened and a deadline before its expiry"
            );
        }
        if *action == Action::StartUnit {
            let server = &case.view.server;
            assert!(
                server.own_end.is_some() && server.is_down() && !consent::asked_to_pause(case),
                "invariant: mysqld is started only after a fence or clone stopped it, and never during a pause"
            );
        }
        if let Action::Mysql(MysqlAction::Clone(_)) = action {
            let counted = case.topology().is_none_or(|topology| counted_on(case, &topology.record));
            let closed = case.facts().is_some_and(|facts| facts.super_read_only);
            let stands = case.own_master().is_some() || case.may_write() || case.own_locks().next().is_some();
            assert!(
                closed && !stands && (case.view.server.copy.is_some() || !counted),
                "invariant: a clone requires a read-only server outside the sync set, with no lease or vote"
            );
        }
    }
    assert!(
        !decision.heartbeat_write || case.may_write(),
        "invariant: only a server that is allowed to be writable writes the heartbeat"
    );
}
