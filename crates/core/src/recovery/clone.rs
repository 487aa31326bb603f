//! Starts clone attempts and tracks them. [`super::preconditions`] lists the hazards.

use std::time::Duration;

use super::gate::Donor;
use super::preconditions;
use crate::context::Context;
use crate::decision::Outcome;
use crate::message::{describe_errant, record_incident};
use crate::model::action::{Action, MysqlAction, MysqlKind};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::RejoinResult;
use crate::model::time::Moment;

/// A clone attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// The id of the `rejoin` request.
    pub(crate) operation: String,
    /// The attempt number, starting at 1.
    pub(crate) number: u32,
    donor: String,
    /// When the attempt was first requested.
    pub(crate) asked: Moment,
    /// When it was last requested. The comparison that precedes a first attempt can take hours, and the request is
    /// repeated until that has ended.
    pub(crate) last_asked: Moment,
}

/// The [`Attempt::number`] with which each operation begins.
const FIRST_ATTEMPT: u32 = 1;

/// The sum of all timeouts in the action that starts a clone.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(700);

/// Returns true if a clone that an earlier agent process has started may be running. CLONE keeps dropping tables, and a
/// fence would kill mysqld midway. `last` is the last attempt of this process.
pub(crate) fn is_inherited(ctx: &Context<'_>, last: Option<&Attempt>) -> bool {
    let server = &ctx.view.server;
    let may_be_running = server.cloning.as_ref().is_none_or(|progress| progress.status.running);
    server.clone_record.is_some() && last.is_none() && may_be_running
}

/// Returns true if the action that starts a clone may be running.
pub(crate) fn is_starting(ctx: &Context<'_>, last: Option<&Attempt>) -> bool {
    let Some(attempt) = last else {
        return false;
    };
    if ctx.view.server.clone_record.is_none() {
        return false;
    }

    let result = ctx.attempts(MysqlKind::Clone).since(attempt.asked).result();
    result.is_none() && ctx.now.since(attempt.last_asked) < START_TIMEOUT
}

/// Starts the first attempt of `operation`. If that was refused, an operator's request ends, and any other clone is
/// tried again after a backoff. `from` is the donor that the operator requires, if any.
pub(crate) fn start(
    ctx: &Context<'_>,
    last: &mut Option<Attempt>,
    donor: &Donor,
    operation: &str,
    from: Option<&str>,
) -> Outcome {
    if let Some(why) = refusal(ctx, last.as_ref(), operation, FIRST_ATTEMPT) {
        // A request must not erase the server at some later time, when nobody is watching.
        let request = ctx.view.server.rejoin.as_ref();
        if request.is_some_and(|request| request.operation == operation) {
            return give_up(operation, why.clone());
        }
        if ctx.attempts(MysqlKind::Clone).is_withheld() {
            return waiting(why.clone().context("cannot clone yet"));
        }
    }

    let is_new_operation = last.as_ref().is_none_or(|attempt| attempt.operation != operation);
    record_attempt(ctx, last, donor, operation, FIRST_ATTEMPT);

    let errant = &ctx.view.server.errant;
    let lost = if errant.is_empty() {
        String::new()
    } else {
        format!(", including {},", describe_errant(errant))
    };
    let text = format!(
        "after a last check, dropping this server's data{lost} and cloning from {}",
        donor.name
    );

    let is_data_dropped = false;
    let action = preconditions::clone_action(ctx, donor, operation, from, FIRST_ATTEMPT, is_data_dropped);
    let outcome = waiting(text.clone()).mysql(action).urgent();
    if is_new_operation {
        record_incident(ctx, outcome, Reason::Rebuilding, text)
    } else {
        outcome
    }
}

/// Returns why an attempt has ended before it was persisted: the gate has refused it, or `state_dir` is broken.
pub(crate) fn refusal<'a>(
    ctx: &Context<'a>,
    last: Option<&Attempt>,
    operation: &str,
    number: u32,
) -> Option<&'a Message> {
    let attempt = last.filter(|attempt| attempt.number == number && attempt.operation == operation)?;
    let failure = ctx.attempts(MysqlKind::Clone).since(attempt.asked).failure()?;
    Some(&failure.why)
}

/// Returns the donor of the last attempt, if that has failed.
pub(crate) fn failed_donor<'a>(ctx: &Context<'_>, last: Option<&'a Attempt>) -> Option<&'a str> {
    let attempt = last?;
    let has_failed = refusal(ctx, last, &attempt.operation, attempt.number).is_some();
    has_failed.then_some(attempt.donor.as_str())
}

/// Records when an attempt was first requested, or requested again after a refusal.
pub(crate) fn record_attempt(
    ctx: &Context<'_>,
    last: &mut Option<Attempt>,
    donor: &Donor,
    operation: &str,
    number: u32,
) {
    let is_known = last
        .as_ref()
        .is_some_and(|attempt| attempt.number == number && attempt.operation == operation);
    if !is_known || refusal(ctx, last.as_ref(), operation, number).is_some() {
        *last = Some(Attempt {
            operation: operation.to_owned(),
            number,
            donor: donor.name.clone(),
            asked: ctx.now,
            last_asked: ctx.now,
        });
    } else if let Some(attempt) = last
        && ctx.view.server.clone_record.is_none()
    {
        attempt.last_asked = ctx.now;
    }
}

/// Waits for the clone plugin, which starts a clone and shows how it has ended. `load` is the attempt that is due.
pub(crate) fn await_plugin(ctx: &Context<'_>, load: Option<MysqlAction>) -> Outcome {
    let mut text = Message::new("loading the clone plugin");
    if let Some(failure) = ctx.attempts(MysqlKind::LoadPlugins).failure() {
        text = text.and(failure.why.clone());
    }
    waiting(text).maybe_mysql(load)
}

/// Ends a clone that has dropped nothing.
pub(crate) fn give_up(operation: &str, why: impl Into<Message>) -> Outcome {
    finish(
        operation,
        Reason::Rebuilding,
        Message::new("gave up before the clone changed any data").and(why),
    )
}

/// Returns an outcome without actions, which reports that the server is being rebuilt.
pub(crate) fn waiting(text: impl Into<Message>) -> Outcome {
    Outcome::wait(Role::Replica, Reason::Rebuilding, text)
}

/// Finishes a `rejoin` request. It has succeeded only if `reason` is [`Reason::Replicating`].
pub(crate) fn finish(operation: &str, reason: Reason, detail: impl Into<Message>) -> Outcome {
    let detail = detail.into();
    let done = reason == Reason::Replicating;
    let result = RejoinResult {
        operation: operation.to_owned(),
        done,
        detail: detail.clone(),
    };
    Outcome::wait(Role::Replica, reason, detail).act(Action::Rejoined(result))
}

/// Clears the state of a finished clone.
pub(crate) fn clear_if_finished(ctx: &Context<'_>, last: &mut Option<Attempt>) {
    let is_seeding = ctx.standby().is_some_and(|link| link.seed.is_some());
    if !is_seeding && ctx.view.server.clone_record.is_none() && preconditions::pending_clone(ctx).is_none() {
        *last = None;
    }
}
