//! Simulates the I/O layer of `src/guard` around the real `core::fencing::guard`.

use std::time::Duration;

use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::guard::{Action, Answer, FenceResult, GuardInputs, GuardState, Marker, Verdict, step};
use mysql_ha_core::fencing::tracking::{GuardReport, LeaseId};
use mysql_ha_core::model::reason::Reason;

use super::agent::BUDGET;
use super::fence::{Escalation, EscalationResult};
use super::mysqld::uuid;
use super::world::World;

/// In milliseconds: the poll interval, the delay after a fence, the query timeout and the keepalive interval.
const LOOK: u64 = 100;
const AGAIN: u64 = 50;
const ASK: u64 = 200;
const KEEP_OPEN: u64 = 300;

pub(crate) struct Guard {
    pub(crate) alive: bool,
    pub(crate) frozen: bool,
    /// When the guard last started or resumed.
    pub(crate) since: u64,
    state: GuardState,
    escalation: Option<(Escalation, Option<LeaseId>)>,
    /// The server was already read-only or down when the fence began.
    nothing_to_do: bool,
    /// When the pending query was sent.
    asking: Option<u64>,
    next: u64,
    kept: u64,
    rule: &'static str,
}

impl Guard {
    /// `guard_report` is the fence report left by the previous guard.
    pub(crate) fn new(alive: bool, guard_report: GuardReport, now: u64) -> Self {
        let state = GuardState {
            report: guard_report,
            ..GuardState::default()
        };
        Self {
            alive,
            frozen: false,
            since: now,
            state,
            escalation: None,
            nothing_to_do: false,
            asking: None,
            next: now,
            kept: 0,
            rule: "",
        }
    }

    pub(crate) fn works(&self) -> bool {
        self.alive && !self.frozen
    }

    pub(crate) fn fences(&self) -> bool {
        self.escalation.is_some()
    }
}

impl World {
    pub(crate) fn guard(&mut self, i: usize) {
        if self.guards[i].escalation.is_some() {
            return self.continue_guard_fence(i);
        }
        if self.t < self.guards[i].next {
            return;
        }
        let Some(verdict) = self.verdict(i) else { return };
        let rule = verdict.rule.name();
        if rule != self.guards[i].rule {
            self.guards[i].rule = rule;
            self.log(i, format!("guard: {rule} {}", verdict.message));
        }
        let now = self.now(i);
        match verdict.action {
            Action::Fence { within, lease } => {
                // Report before and after the fence, so that the agent attributes read-only to the guard.
                self.guards[i].state.fence_begins(reason(lease.as_ref()), now + within);
                self.tell(i);
                let server = &self.servers[i];
                self.guards[i].nothing_to_do = !server.up || (server.super_read_only && !server.disabling_writes);
                let escalation =
                    self.begin_escalation(i, u64::try_from(within.as_millis()).unwrap(), IfBlocked::Contain);
                self.guards[i].escalation = Some((escalation, lease));
            }
            Action::Wait(start) => {
                self.keep_open(i);
                let rest = start.map_or(LOOK, |start| {
                    u64::try_from(start.until(now).as_millis()).unwrap().min(LOOK)
                });
                self.guards[i].next = self.t + rest.max(10);
            }
            Action::Query => unreachable!("it was asked"),
        }
    }

    fn continue_guard_fence(&mut self, i: usize) {
        let until = self.hosts[i].lease_file.as_ref().and_then(|lease| lease.until);
        let now = self.now(i);
        let budget = Duration::from_millis(BUDGET);
        if until.is_some_and(|until| now < until - budget) {
            self.log(i, "guard: a lease holds again: fences no more".into());
            self.servers[i].cancel_read_only();
            let lease = self.guards[i].escalation.take().and_then(|(_, lease)| lease);
            self.fence_ended(i, FenceResult::Withdrawn, lease);
            return;
        }
        let (mut escalation, lease) = self.guards[i].escalation.take().expect("one is under way");
        match self.escalate(i, &mut escalation) {
            EscalationResult::NotYet => self.guards[i].escalation = Some((escalation, lease)),
            EscalationResult::Contained => {
                self.fence_ended(i, FenceResult::Contained, lease);
                self.guards[i].next = self.t + LOOK;
            }
            EscalationResult::Done => {
                let ended = if self.guards[i].nothing_to_do {
                    FenceResult::NothingToDo
                } else {
                    FenceResult::Fenced
                };
                self.fence_ended(i, ended, lease);
                self.guards[i].next = self.t + AGAIN;
            }
        }
    }

    fn fence_ended(&mut self, i: usize, ended: FenceResult, lease: Option<LeaseId>) {
        // The agent runs first in a tick, so its reading at the same timestamp must count as earlier.
        let now = self.now(i) + Duration::from_nanos(1);
        self.guards[i].state.fence_ended(ended, lease, now);
        self.tell(i);
    }

    /// Writes the guard's fence report.
    fn tell(&mut self, i: usize) {
        self.hosts[i].guard_report.clone_from(&self.guards[i].state.report);
    }

    /// Returns the guard's decision, or `None` while a query is pending.
    fn verdict(&mut self, i: usize) -> Option<Verdict> {
        let now = self.now(i);
        let marker = if self.hosts[i].disk.state_dir.managed {
            Marker::Of(uuid(self.plan.first + i))
        } else {
            Marker::Absent
        };
        let mut inputs = GuardInputs {
            lease: self.hosts[i].lease_file.clone(),
            marker: Marker::Unknown,
            answer: None,
            observe: false,
            budget: Duration::from_millis(BUDGET),
        };
        let first = step(&mut self.guards[i].state, &inputs, now);
        if self.guards[i].asking.is_none() && matches!(first.action, Action::Wait(_)) {
            return Some(first);
        }
        inputs.marker = marker;
        if self.guards[i].asking.is_none() {
            let verdict = step(&mut self.guards[i].state, &inputs, now);
            if verdict.action != Action::Query {
                return Some(verdict);
            }
        }
        let asked = *self.guards[i].asking.get_or_insert(self.t);
        if self.servers[i].frozen && self.t < asked + ASK {
            return None;
        }
        self.guards[i].asking = None;
        inputs.answer = Some(self.asked(i));
        let verdict = step(&mut self.guards[i].state, &inputs, now);
        self.tell(i);
        Some(verdict)
    }

    fn asked(&self, i: usize) -> Answer {
        let server = &self.servers[i];
        match (server.up, server.frozen) {
            (false, _) => Answer::Down,
            (true, true) => Answer::Unresponsive("no answer".into()),
            // As in the real fence, a server whose read-only statement is blocked counts as writable.
            _ if server.super_read_only => Answer::ReadOnly {
                uuid: uuid(self.plan.first + i),
            },
            _ => Answer::Writable {
                uuid: uuid(self.plan.first + i),
                admins_only: false,
            },
        }
    }

    /// Queries the server while idle, so that the guard knows it before a fence is needed.
    fn keep_open(&mut self, i: usize) {
        if self.t < self.guards[i].kept + KEEP_OPEN || self.servers[i].frozen {
            return;
        }
        self.guards[i].kept = self.t;
        let inputs = GuardInputs {
            lease: self.hosts[i].lease_file.clone(),
            marker: Marker::Unknown,
            answer: Some(self.asked(i)),
            observe: false,
            budget: Duration::from_millis(BUDGET),
        };
        let now = self.now(i);
        let _ = step(&mut self.guards[i].state, &inputs, now);
        self.tell(i);
    }
}

fn reason(lease: Option<&LeaseId>) -> Reason {
    if lease.is_some() {
        Reason::LeaseLost
    } else {
        Reason::WritableWithoutLease
    }
}
