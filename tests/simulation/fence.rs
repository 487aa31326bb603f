//! Simulates the fencing escalation of `src/mysql/fencing/fence.rs` and the agent's fencing task.

use mysql_ha_agent::model::reason::Reason;
use mysql_ha_agent::model::time::Moment;
use mysql_ha_agent::model::unit::Terminator;

use super::agent::BUDGET;
use super::world::World;

/// A fencing escalation in progress.
pub(crate) struct Escalation {
    started: u64,
    within: u64,
    /// How long the read-only statement takes if nothing blocks it.
    takes: u64,
    /// `offline_mode` has been set. It is set only once, even if something clears it.
    offline: bool,
}

pub(crate) enum EscalationResult {
    NotYet,
    /// Read-only, or dead.
    Done,
}

/// An agent's fence in progress.
pub(crate) struct Fencing {
    reason: Reason,
    escalation: Escalation,
    /// The lease deadline when the fence began. A renewal cancels a fence that was caused by lease expiry.
    until: Option<Moment>,
}

impl World {
    /// Starts an escalation with a budget of `within` milliseconds.
    pub(crate) fn begin_escalation(&mut self, i: usize, within: u64) -> Escalation {
        let takes = self.more.between(10, 100);
        self.servers[i].disabling_writes = self.servers[i].answers() && !self.servers[i].super_read_only;
        Escalation { started: self.t, within, takes, offline: false }
    }

    /// Advances an escalation.
    pub(crate) fn escalate(&mut self, i: usize, escalation: &mut Escalation) -> EscalationResult {
        let age = self.t - escalation.started;
        let server = &mut self.servers[i];
        if !server.up {
            return EscalationResult::Done;
        }
        if server.answers() {
            let closes = server.waiting.is_empty() && age >= escalation.takes;
            if !escalation.offline && (closes || age >= escalation.within / 5) {
                escalation.offline = true;
                server.go_offline();
            }
            if closes {
                (server.super_read_only, server.disabling_writes) = (true, false);
                return EscalationResult::Done;
            }
        }
        if age < escalation.within * 7 / 10 {
            return EscalationResult::NotYet;
        }
        self.log(i, "fence: SIGKILL".into());
        self.terminate_mysqld(i, Terminator::Fence);
        EscalationResult::Done
    }

    pub(crate) fn start_fence(&mut self, i: usize, reason: Reason) {
        if self.agents[i].fencing.is_some() {
            return;
        }
        self.log(i, format!("FENCE {reason}"));
        let until = self.agents[i].deadline();
        let escalation = self.begin_escalation(i, BUDGET);
        let now = self.now(i);
        self.agents[i].server.fence.begin(Some(reason), now);
        self.agents[i].fencing = Some(Fencing { reason, escalation, until });
    }

    /// One tick of the fencing task.
    pub(crate) fn fencer(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let held = self.agents[i].deadline();
        if let Some(mut fencing) = self.agents[i].fencing.take() {
            let renewed = fencing.reason == Reason::LeaseLost && held > fencing.until;
            let age = t - fencing.escalation.started;
            if renewed && age >= fencing.escalation.within * 45 / 100 {
                self.log(i, "fence: the lease was renewed, not needed any more".into());
                self.servers[i].disabling_writes = false;
                self.agents[i].last_fence = Some(t);
                return;
            }
            match self.escalate(i, &mut fencing.escalation) {
                EscalationResult::NotYet => self.agents[i].fencing = Some(fencing),
                EscalationResult::Done => self.fenced(i, fencing.reason),
            }
            return;
        }
        let Some(until) = held else { return };
        let agent = &self.agents[i];
        let rested = agent.last_fence.is_none_or(|last| t - last > 500);
        let writable = agent.server.facts.as_ref().is_some_and(|(facts, _)| facts.writable());
        if now + agent.config.fencing_budget >= until && rested && writable {
            self.start_fence(i, Reason::LeaseLost);
        }
    }

    fn fenced(&mut self, i: usize, reason: Reason) {
        let now = self.now(i);
        let agent = &mut self.agents[i];
        agent.last_fence = Some(self.t);
        agent.server.fence_returned(reason, now);
        agent.dirty = true;
    }
}
