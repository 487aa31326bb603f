//! What a forced promotion can keep of the standby's data (`docs/internals/standby.md#the-relay-log`).

use crate::context::Context;
use crate::message::plural;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::SwitchoverRequest;
use crate::model::snapshot::{ClusterSnapshot, Versioned};
use crate::model::time::Moment;
use crate::retry;

/// The standby leader's state for one request of `standby promote`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ForcedPromotion {
    operation: String,
    /// When any version of the request was first seen. An answered request never becomes pending again, so the source
    /// could have read it at any time since.
    pub(super) since: Moment,
    last_stop: Option<ApplierStop>,
}

/// Where the applier was found stopped.
#[derive(Debug, Clone, PartialEq)]
struct ApplierStop {
    /// The number of executed transactions.
    executed: u64,
    noticed: Moment,
    /// The error that has recurred after a restart. It counts during further tries, which may take long to fail.
    error: Option<Message>,
}

/// The state of the standby leader's relay log.
pub(super) enum RelayLog {
    /// No transaction is known to be unapplied.
    Applied,
    /// The applier runs, or may run after the action.
    Applying(Option<MysqlAction>),
    /// A restart has not got the applier past an error. It may be trying again.
    Blocked {
        unapplied: GtidSet,
        error: Message,
        /// The next restart, if it is due. The operator may have fixed the cause.
        restart: Option<MysqlAction>,
    },
}

impl ForcedPromotion {
    /// Returns the state for `request`. It replaces that of any other request.
    pub(super) fn track<'a>(last: &'a mut Option<Self>, request: &Versioned<SwitchoverRequest>) -> &'a mut Self {
        last.take_if(|last| last.operation != request.record.operation);
        last.get_or_insert_with(|| Self {
            operation: request.record.operation.clone(),
            since: request.first_seen,
            last_stop: None,
        })
    }

    /// Finds out whether the relay log can be applied, by trying.
    pub(super) fn relay_log(&mut self, ctx: &Context<'_>) -> RelayLog {
        let Some((facts, channel)) = ctx.facts().zip(ctx.channel()) else {
            return RelayLog::Applied;
        };
        let unapplied = channel.retrieved.subtract(&facts.executed);
        if unapplied.is_empty() {
            return RelayLog::Applied;
        }

        let executed = facts.executed.count();
        self.last_stop.take_if(|stop| stop.executed != executed);

        let starts = ctx.attempts(MysqlKind::StartApplier);
        if !channel.sql_running {
            // An error counts only once the applier has been restarted at the same transaction.
            let stop = self.last_stop.get_or_insert(ApplierStop {
                executed,
                noticed: ctx.now,
                error: None,
            });
            stop.error = match starts.since(stop.noticed).result() {
                None => return RelayLog::Applying(Some(MysqlAction::StartApplier)),
                Some(_) if !channel.sql_error.is_empty() => Some(Message::new(&channel.sql_error)),
                Some(Err(failure)) => Some(failure.why.clone()),
                Some(Ok(_)) => None,
            };
        } else if !channel.delay.is_zero() && ctx.attempts(MysqlKind::LiftDelay).is_due(retry::START_APPLIER) {
            return RelayLog::Applying(Some(MysqlAction::LiftDelay));
        }

        // For a running applier, the action only kills the sessions that block it.
        let restart = starts.is_due(retry::START_APPLIER).then_some(MysqlAction::StartApplier);
        match self.last_stop.as_ref().and_then(|stop| stop.error.clone()) {
            Some(error) => RelayLog::Blocked {
                unapplied,
                error,
                restart,
            },
            None => RelayLog::Applying(restart),
        }
    }
}

/// Counts and names `transactions`.
pub fn describe(transactions: &GtidSet) -> String {
    format!("{} ({transactions})", plural(transactions.count(), "transaction"))
}

/// Explains that `error` keeps the standby leader from applying `unapplied`, and how to go on.
pub fn describe_blocked(leader: &str, unapplied: &GtidSet, error: Message) -> Message {
    error
        .context(format!(
            "{leader} cannot apply {} in its relay log",
            describe(unapplied)
        ))
        .with_hint(format!(
            "fix the cause on {leader}; 'standby promote' restarts the applier"
        ))
        .with_hint(
            "to save them to files and go on without them, run 'mysql-ha-agent standby promote --allow-data-loss \
             --discard-unapplied'",
        )
}

/// Returns a line about each other reason to doubt the standby leader, which has `received` these transactions.
pub fn caveats(snapshot: &ClusterSnapshot, leader: &str, received: &GtidSet) -> Vec<String> {
    let topology = snapshot.topology.record();

    let mut lines = Vec::new();
    for (name, agent) in &snapshot.agents {
        let Some(server) = &agent.record.server else { continue };

        if name == leader {
            for problem in &server.ineligible {
                lines.push(format!("warning: {name}: {}", problem.why.text()));
            }
            continue;
        }

        let extra = server.received().subtract(received).subtract(&server.no_ops);
        let is_detached = topology.is_some_and(|topology| topology.is_detached(name));
        if !extra.is_empty() && !is_detached {
            lines.push(format!(
                "more may be lost: {name} has {} that {leader} lacks",
                describe(&extra)
            ));
        }
    }
    lines
}
