//! Repairs replication that broke after it had worked in this mysqld incarnation (rule F12).
//!
//! **Repaired.** A stopped thread is restarted, and a wrong or missing source is changed back to the primary. Attempts
//! back off ([`crate::core::bounds`]) and are recorded as incidents. If they all fail, `status` reports that with a
//! hint, and retries become infrequent.
//!
//! **Not repaired.** Errors 1032 and 1062 mean that the data differs. Transactions are never skipped, so a restart
//! would fail again. The same goes for purged binlogs. During a `pause`, stopped threads stay stopped. Otherwise a
//! cleanly stopped applier is left alone for [`BY_HAND`], for an inspection or a backup's last step. That delay does
//! not apply if an agent died while turning an old primary into a replica.
//!
//! **Safety.** A repair uses [`MysqlAction::Follow`](crate::core::action::MysqlAction), which never purges unapplied
//! transactions. The exception is an unreadable relay log whose transactions the primary has.
//!
//! **The agent's own stops** are not faults. It remembers stopping the IO thread ([`Receiver::frozen`](crate::core::failsafe::Receiver)), and an election
//! ends the replica role. Rule F5 then restarts replication without an incident.

use std::time::Duration;

use super::incident;
use super::replica::{Replica, follow};
use crate::core::action::Purpose;
use crate::core::bounds::{Bounds, TRIES};
use crate::core::case::Case;
use crate::core::consent;
use crate::core::memory::LocalState;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Master, Role};
use crate::core::view::{Channel, IoThread};

/// How long an applier that has stopped without an error is left alone.
pub const BY_HAND: Duration = Duration::from_secs(30);

/// Delay before the first repair of any other fault. It doubles with each attempt.
const FIRST: Duration = Duration::from_secs(2);

/// `ER_KEY_NOT_FOUND` and `ER_DUP_ENTRY`.
const DATA_DIFFER: [u32; 2] = [1032, 1062];

/// A repairable replication fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The IO thread is stopped.
    Receiver,
    /// The applier is stopped, with or without an error.
    Applier,
    /// The source is wrong or missing.
    Source,
}

/// A replication repair in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// The problem to repair.
    pub fault: Fault,
    /// The retry backoff.
    pub bounds: Bounds,
}

/// Returns true if the applier stopped on a data conflict, which only an operator can resolve.
#[must_use]
pub fn data_differ(channel: &Channel) -> bool {
    !channel.sql_running && DATA_DIFFER.contains(&channel.sql_errno)
}

/// Returns the fault to repair and its description.
fn fault(case: &Case<'_>, replica: &Replica, local: &LocalState, primary: &Master) -> Option<(Fault, String)> {
    let facts = case.facts()?;
    let ran = replica.follow.as_ref().is_some_and(|attempt| attempt.ran_from(&primary.address, &facts.incarnation));
    let Some(channel) = facts.channel.as_ref() else {
        return ran.then(|| (Fault::Source, "replication was reset".to_owned()));
    };
    if channel.source != primary.address {
        return ran.then(|| {
            (Fault::Source, format!("the replication source is {} instead of {}", channel.source, primary.address))
        });
    }
    if data_differ(channel) || channel.is_purged() {
        return None;
    }
    let because = |error: &str| if error.is_empty() { "without an error".to_owned() } else { error.to_owned() };
    let stopped = channel.io == IoThread::No;
    let both_by_hand = stopped && channel.io_error.is_empty() && channel.sql_error.is_empty();
    // A mysqld restart also leaves both threads stopped. That is a fault only if they ran in this incarnation.
    if !channel.sql_running && (!stopped || !channel.sql_error.is_empty() || (both_by_hand && ran)) {
        return Some((Fault::Applier, format!("the applier stopped ({})", because(&channel.sql_error))));
    }
    let frozen = local.receiver.frozen.since.as_ref().is_some_and(|(_, life)| *life == facts.incarnation);
    (stopped && ran && !frozen)
        .then(|| (Fault::Receiver, format!("the IO thread stopped ({})", because(&channel.io_error))))
}

/// Returns the delay between detecting a fault and the first repair.
fn patience(case: &Case<'_>, replica: &Replica, local: &LocalState, fault: Fault) -> Duration {
    let Some(facts) = case.facts() else { return FIRST };
    let clean = facts.channel.as_ref().is_some_and(|channel| channel.sql_error.is_empty());
    // The previous agent process died while turning this former primary into a replica.
    let ours = replica.follow.is_none() && local.opened_incarnation.as_ref() == Some(&facts.incarnation);
    if fault == Fault::Applier && clean && !ours { BY_HAND } else { FIRST }
}

/// Repairs a replication fault, with backoff.
pub fn repair(case: &Case<'_>, replica: &mut Replica, local: &LocalState, primary: &Master) -> Option<Outcome> {
    let Some((fault, words)) = fault(case, replica, local, primary) else {
        replica.repair = replica.repair.take().filter(|repair| !repair.bounds.is_over(case.now));
        return None;
    };
    let wait = |text: String| Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text));
    if consent::paused_lease(case) && fault != Fault::Source {
        replica.repair = None;
        return wait(format!(
            "{words}; not repairing during the pause; hint: run 'mysql-ha-agent resume' or START REPLICA"
        ));
    }
    let patience = patience(case, replica, local, fault);
    let fresh = Repair { fault, bounds: Bounds::new(case.now, patience) };
    let repair = replica.repair.take().filter(|repair| repair.fault == fault).unwrap_or(fresh);
    let repair = replica.repair.insert(repair);
    repair.bounds.see(case.now);
    if let Some(left) = repair.bounds.left(case.now) {
        return wait(waits(&words, repair, left));
    }
    let tries = repair.bounds.count(case.now, patience);
    let (mends, given_up) = (format!("{words}; {}", does(fault, primary)), format!("{words}; {}", gives_up(fault)));
    let text = if tries > TRIES { given_up.clone() } else { mends.clone() };
    let outcome = follow(case, replica, primary, Reason::ReplicationBroken, text);
    // Otherwise replication would look as if it had never run, and be restarted without backoff.
    if let Some(attempt) = &mut replica.follow {
        attempt.ran = true;
    }
    let told = match tries {
        1..=TRIES => format!("{mends}, attempt {tries} of {TRIES}"),
        _ if tries == TRIES + 1 => given_up,
        _ => return Some(outcome),
    };
    Some(outcome.write(Purpose::Incident, vec![incident(case, Reason::Repaired, case.me(), told)]))
}

fn waits(words: &str, repair: &Repair, left: Duration) -> String {
    if repair.bounds.given_up() {
        return format!("{words}; {}", gives_up(repair.fault));
    }
    let left = left.as_secs_f64().ceil();
    format!(
        "{words}; repairing in {left} s (attempt {} of {TRIES}); \
         hint: to keep a thread stopped, run 'mysql-ha-agent pause'",
        repair.bounds.tries + 1
    )
}

fn does(fault: Fault, primary: &Master) -> String {
    match fault {
        Fault::Receiver | Fault::Applier => "restarting replication".to_owned(),
        Fault::Source => format!("changing the source to {} ({})", primary.name, primary.address),
    }
}

fn gives_up(fault: Fault) -> &'static str {
    match fault {
        Fault::Receiver | Fault::Applier => {
            "repeated repairs failed, retrying every 10 minutes; \
             hint: fix the cause and run START REPLICA, or rebuild this server"
        }
        Fault::Source => {
            "repeated repairs failed, retrying every 10 minutes; \
             hint: find out what runs CHANGE REPLICATION SOURCE on this server"
        }
    }
}
