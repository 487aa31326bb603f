//! Logs the controller's decisions when they change, and reports them to systemd.

use std::time::Duration;

use tracing::{info, warn};

use crate::os::systemd::notify::Notifier;
use mysql_ha_core::decision::{Decision, Outcome, Reported};
use mysql_ha_core::durability::unmanaged::HINT;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::Report;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::time::Moment;

/// How long a recurring decision is not logged again, such as probing a silent primary twice a second.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The rule, reason and epoch of a log line, and whether it has a hint.
type Key = (&'static str, Reason, u64, bool);

#[derive(Debug, Default)]
pub(crate) struct DecisionLog {
    reported: Reported,
    /// Whether the current decision has yet to be logged.
    pending: bool,
    /// Whether it has a hint. A wait gains one when it starts to need an operator, and is then logged again.
    has_hint: bool,
    recent: Vec<(Key, Moment)>,
    unmanaged: Option<Report>,
}

impl DecisionLog {
    /// Logs a decision only once its write starts, since the write in progress may make it unnecessary.
    pub(crate) fn record(
        &mut self,
        decision: &Decision,
        write_deferred: bool,
        epoch: u64,
        notifier: &Notifier,
        now: Moment,
    ) {
        let outcome = &decision.outcome;
        let has_hint = !outcome.detail.hints().is_empty();
        let gained_hint = !outcome.routine && !std::mem::replace(&mut self.has_hint, has_hint) && has_hint;
        if self.reported.update(decision) || gained_hint {
            self.pending = true;
            notifier.status(&format!("{}: {}", outcome.role, outcome.detail));
        }
        // During a lease release, `master` still exists and looks stray.
        let releasing = outcome.reason == Reason::StrayMaster && outcome.actions.is_empty();
        if self.pending && !write_deferred && !releasing && !outcome.routine {
            self.pending = false;
            self.log(decision.rule, outcome, epoch, now);
        }
        for ruling in outcome.beside.iter().filter(|_| !write_deferred) {
            self.log(ruling.rule, &ruling.outcome, epoch, now);
        }
        if self.unmanaged != decision.unmanaged {
            self.unmanaged.clone_from(&decision.unmanaged);
            if let Some(report) = &self.unmanaged {
                warn!(event = "unmanaged_replica", hint = HINT, "{}", report.describe());
            }
        }
    }

    fn log(&mut self, rule: Rule, outcome: &Outcome, epoch: u64, now: Moment) {
        let rule = rule.name();
        let key = (rule, outcome.reason, epoch, !outcome.detail.hints().is_empty());
        self.recent.retain(|(_, at)| now.since(*at) < REPEAT_INTERVAL);
        if !self.recent.iter().any(|(logged, _)| *logged == key) {
            self.recent.push((key, now));
            info!(event = "decided", rule, reason = %outcome.reason, role = %outcome.role, epoch, "{}", outcome.detail);
        }
    }
}
