//! Simulates the fencing escalation of `src/mysql/fencing/escalate.rs` and the agent's fencing task.

use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unit::Terminator;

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
    if_blocked: IfBlocked,
}

pub(crate) enum EscalationResult {
    NotYet,
    /// Read-only, or dead.
    Done,
    Contained,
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
    pub(crate) fn begin_escalation(&mut self, i: usize, within: u64, if_blocked: IfBlocked) -> Escalation {
        let takes = self.more.between(10, 100);
        let server = &mut self.servers[i];
        server.disabling_writes = server.is_held || (server.answers() && !server.super_read_only);
        Escalation {
            started: self.t,
            within,
            takes,
            offline: false,
            if_blocked,
        }
    }

    /// Advances an escalation.
    pub(crate) fn escalate(&mut self, i: usize, escalation: &mut Escalation) -> EscalationResult {
        let age = self.t - escalation.started;
        let server = &mut self.servers[i];
        if !server.up {
            return EscalationResult::Done;
        }
        if server.answers() {
            let may_contain = escalation.if_blocked == IfBlocked::Contain && !server.waiting.is_empty();
            let is_blocked = escalation.offline && age >= escalation.within * 45 / 100;
            if may_contain && server.offline && (server.is_held || is_blocked) {
                (server.disabling_writes, server.is_held) = (true, true);
                return EscalationResult::Contained;
            }
            let closes = server.waiting.is_empty() && age >= escalation.takes;
            if !escalation.offline && (closes || age >= escalation.within / 5) {
                escalation.offline = true;
                server.go_offline();
            }
            if closes {
                (server.super_read_only, server.disabling_writes, server.is_held) = (true, false, false);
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

    pub(crate) fn start_fence(&mut self, i: usize, reason: Reason, if_blocked: IfBlocked) {
        if self.agents[i].fencing.is_some() {
            return;
        }
        if self.agents[i].server.fence.contained().is_none() {
            self.log(i, format!("FENCE {reason}"));
        }
        let until = self.agents[i].deadline();
        let escalation = self.begin_escalation(i, BUDGET, if_blocked);
        let now = self.now(i);
        self.agents[i].server.fence.begin(Some(reason), now);
        self.agents[i].fencing = Some(Fencing {
            reason,
            escalation,
            until,
        });
    }

    /// One tick of the fencing task.
    pub(crate) fn fencer(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let held = self.agents[i].deadline();
        let has_lease = held.is_some_and(|until| now + self.agents[i].config.fencing_budget < until);
        if let Some(mut fencing) = self.agents[i].fencing.take() {
            let renewed = match fencing.escalation.if_blocked {
                IfBlocked::Contain => has_lease,
                IfBlocked::Retire | IfBlocked::Kill => fencing.reason == Reason::LeaseLost && held > fencing.until,
            };
            let age = t - fencing.escalation.started;
            if renewed && age >= fencing.escalation.within * 45 / 100 {
                self.log(i, "fence: the lease was renewed, not needed any more".into());
                self.servers[i].cancel_read_only();
                return self.end_fence(i, None);
            }
            match self.escalate(i, &mut fencing.escalation) {
                EscalationResult::NotYet => self.agents[i].fencing = Some(fencing),
                EscalationResult::Contained => self.end_fence(i, Some(fencing.reason)),
                EscalationResult::Done => {
                    self.agents[i].server.fence_returned(fencing.reason, now);
                    self.end_fence(i, None);
                }
            }
            return;
        }
        if let Some(reason) = self.agents[i].server.fence.contained() {
            match self.agents[i].last_fence {
                Some(last) if t < last + 100 => {}
                _ if has_lease => self.end_fence(i, None),
                _ => self.start_fence(i, reason, IfBlocked::Contain),
            }
            return;
        }
        let Some(until) = held else { return };
        let agent = &self.agents[i];
        let rested = agent.last_fence.is_none_or(|last| t - last > 500);
        let writable = agent
            .server
            .facts
            .as_ref()
            .is_some_and(|(facts, _)| !facts.super_read_only);
        if now + agent.config.fencing_budget >= until && rested && writable {
            self.start_fence(i, Reason::LeaseLost, IfBlocked::Contain);
        }
    }

    fn end_fence(&mut self, i: usize, contained: Option<Reason>) {
        if contained.is_some() && self.agents[i].server.fence.contained().is_none() {
            self.log(i, "fence: contained".into());
        }
        let now = self.now(i);
        let agent = &mut self.agents[i];
        agent.last_fence = Some(self.t);
        agent.server.fence.set_contained(contained, now);
        agent.dirty = true;
    }
}
