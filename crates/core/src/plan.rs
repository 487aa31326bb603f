//! Combines a role's procedure with its upkeep, so that a rule that waits or fails holds up no other.

use super::context::Context;
use super::decision::{Outcome, Ruling};
use crate::model::action::{Action, MysqlAction};
use crate::model::message::Message;
use crate::model::rule::Rule;

/// One step of a role. Every rule of its upkeep runs, and adds actions and findings.
///
/// An executor takes one action per step. The procedure has priority, and then the rules in the order of the calls. An
/// action that backs off leaves its executor to the next.
pub(crate) struct Plan<'a> {
    ctx: &'a Context<'a>,
    /// What the role is doing or waiting for.
    lead: Ruling,
    /// The rules of the upkeep that act in this step. Their actions are in `lead`.
    acting: Vec<Ruling>,
    /// Describes the actions that keep failing.
    failures: Vec<Message>,
}

impl<'a> Plan<'a> {
    /// Starts with the ruling of the role's procedure, or with its steady state.
    pub(crate) fn new(ctx: &'a Context<'a>, mut lead: Ruling) -> Self {
        lead.outcome.withhold_retries(ctx);
        Self {
            ctx,
            lead,
            acting: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Adds the outcome of a rule, which is logged when it acts. A retry is not logged again.
    pub(crate) fn add(&mut self, rule: Rule, outcome: Option<Outcome>) {
        let Some(mut outcome) = outcome else { return };

        let mut has_new_action = false;
        for action in std::mem::take(&mut outcome.actions) {
            let is_retry = self.report_failure(&action);
            let was_added = self.act(action);
            if was_added && !is_retry {
                has_new_action = true;
            }
        }

        if has_new_action {
            self.acting.push(outcome.by(rule));
        }
    }

    /// Adds a routine action on MySQL, which needs no explanation unless it fails. It may take long, so it waits while
    /// another rule acts: that rule may need the executor for its next step.
    pub(crate) fn mysql(&mut self, action: Option<MysqlAction>) {
        let Some(action) = action.map(Action::Mysql) else {
            return;
        };
        self.report_failure(&action);
        if self.acting.is_empty() {
            self.act(action);
        }
    }

    /// Adds an action, unless it backs off or its executor is taken. Returns whether it was added.
    pub(crate) fn act(&mut self, action: Action) -> bool {
        let actions = &mut self.lead.outcome.actions;
        let executor = action.executor();
        let executor_is_taken = executor.is_some() && actions.iter().any(|other| other.executor() == executor);
        if executor_is_taken || !self.ctx.is_due(&action) {
            return false;
        }

        actions.push(action);
        true
    }

    /// Adds a finding to the role's message, unless that already includes it.
    pub(crate) fn report(&mut self, finding: Option<Message>) {
        let Some(finding) = finding else { return };
        let detail = &mut self.lead.outcome.detail;

        let has_text = detail.text().contains(finding.text());
        let has_hints = finding.hints().iter().all(|hint| detail.hints().contains(hint));
        if has_text && has_hints {
            return;
        }

        *detail = std::mem::take(detail).and(finding);
    }

    /// Adds a finding if the last attempt at `action` failed and is being retried. Returns whether it added one.
    fn report_failure(&mut self, action: &Action) -> bool {
        let Action::Mysql(action) = action else { return false };
        let Some(failure) = self.ctx.attempts(action.kind()).retried_failure() else {
            return false;
        };

        let subject = format!("cannot {}", failure.kind.name());
        self.failures.push(failure.why.clone().context(subject));
        true
    }

    /// Returns the ruling of the procedure, with the upkeep beside it.
    pub(crate) fn beside_procedure(mut self) -> Ruling {
        for failure in std::mem::take(&mut self.failures) {
            self.report(Some(failure));
            self.lead.outcome.needs_operator = true;
        }

        let Self { mut lead, acting, .. } = self;
        lead.outcome.urgent |= acting.iter().any(|ruling| ruling.outcome.urgent);
        lead.outcome.beside = acting;
        lead
    }

    /// Returns the ruling of the first rule that acts, with the others beside it. If no rule acts, returns the role's
    /// steady state.
    pub(crate) fn in_steady_state(mut self) -> Ruling {
        if !self.acting.is_empty() {
            let mut first = self.acting.remove(0);
            first.outcome.actions = self.lead.outcome.actions;
            self.lead = first;
        }
        self.beside_procedure()
    }
}
