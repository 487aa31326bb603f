//! A replica that had replicated from the primary and does not any more, in the same life of its server: mended, within bounds, and
//! written down (row F12).
//!
//! **What is mended.** A thread that stopped, by an error or by hand, is started again; replication from another server than the primary,
//! or none at all, is pointed back. Each try is an incident. They come at growing intervals ([`crate::core::bounds`]); then it is given up, which
//! `status` says with what to do.
//!
//! **What is not.** Error 1032 or 1062: the data differ, and nothing is ever skipped, so starting again shows the same. What the
//! primary has purged. During a `pause` a stopped thread stays stopped: that is how an operator keeps it so; without a pause a
//! clean stop of the applier is left alone for [`BY_HAND`], for a short look or a backup's last step. Not so where an agent has died
//! while it made an old primary a replica: that stop is our own.
//!
//! **What could be lost by it.** Nothing: it is the action with which every replica follows ([`MysqlAction::Follow`](crate::core::action::MysqlAction)), which never purges what
//! is received and not executed. The exception is an unreadable relay log whose transactions the primary has.
//!
//! **What our own hand has stopped** is no fault: a freeze is remembered ([`Memory::frozen`]), and a race forgets whom this server
//! had followed (`enter`), so that row F5 follows anew without a word.

use std::time::Duration;

use super::incident;
use super::replica::{follow, primary};
use crate::core::action::Purpose;
use crate::core::bounds::{Bounds, TRIES};
use crate::core::case::Case;
use crate::core::consent;
use crate::core::memory::{Memory, Repair};
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Master, Role};
use crate::core::view::{Channel, IoThread};

/// How long an applier that has stopped without an error is left alone.
pub const BY_HAND: Duration = Duration::from_secs(30);
/// The same for all else; the pauses double from there.
const FIRST: Duration = Duration::from_secs(2);
/// A row that is to be changed or deleted is not there; one that is to be added is.
const DATA_DIFFER: [u32; 2] = [1032, 1062];

/// What is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The IO thread does not run.
    Receiver,
    /// The applier does not run; without an error, or with one.
    Applier,
    /// It replicates from another server, or from none.
    Source,
}

/// The applier has stopped for good: only a person can tell which data are right.
#[must_use]
pub fn data_differ(channel: &Channel) -> bool {
    !channel.sql_running && DATA_DIFFER.contains(&channel.sql_errno)
}

/// What is to be mended, and in words.
fn fault(case: &Case<'_>, memory: &Memory, primary: &Master) -> Option<(Fault, String)> {
    let facts = case.facts()?;
    let ran = memory.follow.as_ref().is_some_and(|attempt| attempt.ran_from(&primary.address, &facts.incarnation));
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
    // Both stopped is also how a restart of mysqld leaves them: a fault only where they had run in this life.
    if !channel.sql_running && (!stopped || !channel.sql_error.is_empty() || (both_by_hand && ran)) {
        return Some((Fault::Applier, format!("the applier stopped ({})", because(&channel.sql_error))));
    }
    let frozen = memory.frozen.since.as_ref().is_some_and(|(_, life)| *life == facts.incarnation);
    (stopped && ran && !frozen)
        .then(|| (Fault::Receiver, format!("the IO thread stopped ({})", because(&channel.io_error))))
}

/// How long after its sight the first try comes.
fn patience(case: &Case<'_>, memory: &Memory, fault: Fault) -> Duration {
    let Some(facts) = case.facts() else { return FIRST };
    let clean = facts.channel.as_ref().is_some_and(|channel| channel.sql_error.is_empty());
    // It took writes in this life and has not followed since, and this process has not made it follow: the one before was about to.
    let ours = memory.follow.is_none() && memory.opened_incarnation.as_ref() == Some(&facts.incarnation);
    if fault == Fault::Applier && clean && !ours { BY_HAND } else { FIRST }
}

/// Mends what had been right in this life of the server.
pub fn repair(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let primary = primary(case)?;
    let Some((fault, words)) = fault(case, memory, primary) else {
        memory.repair = memory.repair.take().filter(|repair| !repair.bounds.is_over(case.now));
        return None;
    };
    let wait = |text: String| Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text));
    if consent::paused_lease(case) && fault != Fault::Source {
        memory.repair = None;
        return wait(format!(
            "{words}; not repairing during the pause; hint: run 'mysql-ha-agent resume' or START REPLICA"
        ));
    }
    let patience = patience(case, memory, fault);
    let fresh = Repair { fault, bounds: Bounds::new(case.now, patience) };
    let repair = memory.repair.take().filter(|repair| repair.fault == fault).unwrap_or(fresh);
    let repair = memory.repair.insert(repair);
    repair.bounds.see(case.now);
    if let Some(left) = repair.bounds.left(case.now) {
        return wait(waits(&words, repair, left));
    }
    let tries = repair.bounds.count(case.now, patience);
    let (mends, given_up) = (format!("{words}; {}", does(fault, primary)), format!("{words}; {}", gives_up(fault)));
    let text = if tries > TRIES { given_up.clone() } else { mends.clone() };
    let outcome = follow(case, memory, primary, Reason::ReplicationBroken, text);
    // Else it would count as never having run, and be followed anew without bounds.
    if let Some(attempt) = &mut memory.follow {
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
