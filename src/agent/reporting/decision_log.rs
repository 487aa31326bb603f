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

/// Identifies a log line. A line with the same key counts as a repetition.
#[derive(Debug, PartialEq)]
struct Key {
    rule: &'static str,
    reason: Reason,
    epoch: u64,
    has_hint: bool,
}

#[derive(Debug, Default)]
pub(crate) struct DecisionLog {
    reported: Reported,
    /// Whether the current decision has yet to be logged.
    pending: bool,
    /// Whether it has a hint. A wait gains one when it starts to need an operator, and is then logged again.
    has_hint: bool,
    /// The lines of the last `REPEAT_INTERVAL`, and when each was logged.
    recent: Vec<(Key, Moment)>,
    /// The last report about unmanaged replicas.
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
        let mut gained_hint = false;
        if !outcome.routine {
            let has_hint = !outcome.detail.hints().is_empty();
            gained_hint = has_hint && !self.has_hint;
            self.has_hint = has_hint;
        }

        let has_changed = self.reported.update(decision);
        if has_changed || gained_hint {
            self.pending = true;
            notifier.status(&format!("{}: {}", outcome.role, outcome.detail));
        }

        if !write_deferred {
            // During a lease release, `master` still exists and looks stray.
            let is_releasing = outcome.reason == Reason::StrayMaster && outcome.actions.is_empty();
            if self.pending && !is_releasing && !outcome.routine {
                self.pending = false;
                self.log(decision.rule, outcome, epoch, now);
            }
            for ruling in &outcome.beside {
                self.log(ruling.rule, &ruling.outcome, epoch, now);
            }
        }

        if self.unmanaged != decision.unmanaged {
            self.unmanaged.clone_from(&decision.unmanaged);
            if let Some(report) = &self.unmanaged {
                warn!(event = "unmanaged_replica", hint = HINT, "{}", report.describe());
            }
        }
    }

    /// Logs one rule's outcome, unless the same line was logged within `REPEAT_INTERVAL`.
    fn log(&mut self, rule: Rule, outcome: &Outcome, epoch: u64, now: Moment) {
        let rule = rule.name();
        let key = Key {
            rule,
            reason: outcome.reason,
            epoch,
            has_hint: !outcome.detail.hints().is_empty(),
        };

        self.recent
            .retain(|(_, logged_at)| now.since(*logged_at) < REPEAT_INTERVAL);
        let is_repetition = self.recent.iter().any(|(logged, _)| *logged == key);
        if !is_repetition {
            self.recent.push((key, now));
            info!(event = "decided", rule, reason = %outcome.reason, role = %outcome.role, epoch, "{}", outcome.detail);
        }
    }
}
