//! Simulates the agent's ZooKeeper client: its session, its snapshot, and calls whose replies may be late or lost.

use mysql_ha_core::lease::{Outcome, ReadResult};
use mysql_ha_core::model::action::Op;

use super::agent::OP_TIMEOUT;
use super::ensemble::T;
use super::lease::Running;
use super::round_trips::WRITE;
use super::world::World;

/// How often a ZooKeeper member reports live sessions to its leader, in milliseconds.
const PASSED_ON: u64 = 200;

/// Who waits for the reply to a call.
#[derive(Clone, Copy)]
pub(crate) enum Caller {
    /// The running lease operation.
    Lease,
    /// The executor of the controller's other writes.
    Executor,
}

pub(crate) enum Request {
    ReadLease,
    Write(Vec<Op>),
}

#[derive(Clone)]
pub(crate) enum Reply {
    Read(ReadResult),
    Written(Outcome),
}

/// A call in flight.
pub(crate) struct Call {
    /// `None` once the call has timed out. It may still be applied.
    caller: Option<Caller>,
    session: i64,
    request: Request,
    apply_at: u64,
    reply_at: u64,
    deadline: u64,
    lost: bool,
    /// Set when ZooKeeper executes the call.
    reply: Option<Reply>,
}

impl Call {
    /// Returns the reply if it has arrived at time `t`.
    fn received(&self, t: u64, is_cut_off: bool) -> Option<&Reply> {
        self.reply
            .as_ref()
            .filter(|_| t >= self.reply_at && !is_cut_off && !self.lost)
    }

    fn timeout(&self) -> Reply {
        let why = "no answer".to_owned();
        match self.request {
            Request::ReadLease => Reply::Read(Err(why.into())),
            Request::Write(_) => Reply::Written(Outcome::Unknown { why: why.into() }),
        }
    }
}

impl World {
    /// Connects or disconnects, keeps the session alive, and refreshes the snapshot after changes.
    pub(crate) fn link(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let up = self.hosts[i].up && !self.without_zookeeper(i);
        if up {
            if !self.agents[i].connected {
                let known = self.agents[i].session.filter(|id| self.zk.sessions.contains_key(id));
                let id = known.unwrap_or_else(|| self.zk.open_session(t));
                let agent = &mut self.agents[i];
                // Requests on the old connection are rejected once the session has moved.
                agent.calls.retain(|call| call.caller.is_some());
                agent.schedule.on_session(id);
                (agent.session, agent.connected, agent.since) = (Some(id), true, now);
                agent.snapshot.session = agent.session_state();
                agent.snapshot.complete = false;
                agent.refresh_at = Some(t + 20);
                agent.dirty = true;
            }
            let agent = &mut self.agents[i];
            agent.heard = t;
            if let Some(heard) = agent.session.and_then(|id| self.zk.sessions.get_mut(&id)) {
                // A member that dies loses the session activity that it has not reported to the leader. A session can
                // therefore expire up to `PASSED_ON` early, while its lease is still valid. Without faults no member
                // dies, and a primary that is partitioned during an outage has the full TTL to return.
                if !self.faults || t / PASSED_ON != *heard / PASSED_ON {
                    *heard = t;
                }
            } else {
                agent.connected = false; // expired: the next tick opens a new one
                return;
            }
        } else if self.agents[i].connected && t - self.agents[i].heard >= OP_TIMEOUT {
            let agent = &mut self.agents[i];
            (agent.connected, agent.since) = (false, now);
            agent.snapshot.session = agent.session_state();
            agent.snapshot.complete = false;
            agent.dirty = true;
        }
        if !up || !self.agents[i].connected {
            return;
        }
        if self.agents[i].seen_revision != self.zk.revision && self.agents[i].refresh_at.is_none() {
            self.agents[i].refresh_at = Some(t + self.delay(0, 40));
        }
        if self.agents[i].refresh_at.is_some_and(|at| t >= at) {
            self.refresh(i);
        }
    }

    pub(crate) fn refresh(&mut self, i: usize) {
        let now = self.now(i);
        let cut = self.without_zookeeper(i);
        let agent = &mut self.agents[i];
        if !agent.connected || cut {
            agent.snapshot.complete = false;
            return;
        }
        agent.snapshot = self
            .zk
            .view(std::mem::take(&mut agent.snapshot), agent.session_state(), now);
        agent.seen_revision = self.zk.revision;
        agent.refresh_at = None;
        agent.dirty = true;
    }

    /// Refreshes the snapshot. `sync` and the following reads are answered only after all earlier requests.
    pub(crate) fn refresh_after_pending_calls(&mut self, i: usize) {
        if self.agents[i].calls.iter().any(|call| call.reply.is_none()) {
            self.agents[i].snapshot.complete = false;
            self.agents[i].refresh_at = Some(self.t + OP_TIMEOUT * 3);
        } else {
            self.refresh(i);
        }
    }

    pub(crate) fn send(&mut self, i: usize, caller: Caller, session: i64, request: Request) {
        let t = self.t;
        let slow = self.faults && self.rng.percent(2);
        let lost = self.faults && self.rng.percent(2);
        // Renewals get no latency. Whether a write has to wait for one is a matter of chance.
        let is_renewal = matches!(
            (caller, &self.agents[i].running),
            (Caller::Lease, Some(Running::Renew(_)))
        );
        let network = if is_renewal { 0 } else { self.latency(WRITE) };
        let apply_at = t + network + self.delay(1, if slow { OP_TIMEOUT * 3 } else { 20 });
        let reply_at = apply_at + self.delay(1, 20);
        // ZooKeeper executes a session's calls in order. But a server that lags can answer a read before a write that
        // went through another server is committed.
        let can_overtake = matches!(request, Request::ReadLease) && self.faults && self.more.percent(50);
        let apply_at = self.agents[i]
            .calls
            .iter()
            .filter(|_| !can_overtake)
            .map(|call| call.apply_at)
            .fold(apply_at, u64::max);
        let reply_at = reply_at.max(apply_at + 1);
        // A renewal waits for a late reply. It notices a lost one after `op_timeout`.
        let deadline = if is_renewal && !lost {
            reply_at.clamp(t + OP_TIMEOUT, t + T)
        } else {
            t + OP_TIMEOUT
        };
        let caller = Some(caller);
        self.agents[i].calls.push(Call {
            caller,
            session,
            request,
            apply_at,
            reply_at,
            deadline,
            lost,
            reply: None,
        });
    }

    /// Delivers due calls to ZooKeeper, including those sent just before a partition or an agent stall.
    pub(crate) fn land(&mut self, i: usize) {
        if self.hosts[i].calls_delayed {
            return;
        }
        for call in &mut self.agents[i].calls {
            if call.reply.is_none() && self.t >= call.apply_at {
                call.reply = Some(match &call.request {
                    Request::ReadLease => Reply::Read(self.zk.read_lease(call.session)),
                    Request::Write(ops) => Reply::Written(self.zk.transact(call.session, ops)),
                });
            }
        }
    }

    /// Delivers replies and timeouts to the agent.
    pub(crate) fn answers(&mut self, i: usize) {
        let t = self.t;
        let cut = self.without_zookeeper(i) || !self.agents[i].connected;
        self.land(i);
        let has_ended =
            |call: &&mut Call| call.caller.is_some() && (call.received(t, cut).is_some() || t >= call.deadline);
        while let Some(call) = self.agents[i].calls.iter_mut().find(has_ended) {
            let reply = call.received(t, cut).cloned().unwrap_or_else(|| call.timeout());
            let (caller, session) = (call.caller.take(), call.session);
            match (caller, reply) {
                (Some(Caller::Executor), Reply::Written(outcome)) => self.wrote(i, &outcome),
                (_, reply) => self.continue_lease_operation(i, session, reply),
            }
            self.agents[i].dirty = true;
        }
        self.agents[i]
            .calls
            .retain(|call| call.caller.is_some() || call.reply.is_none());
    }

    /// Returns whether a transaction that ZooKeeper has yet to execute contains a matching operation.
    pub(crate) fn is_in_transit(&self, i: usize, matches: impl Fn(&Op) -> bool) -> bool {
        let mut pending = self.agents[i].calls.iter().filter(|call| call.reply.is_none());
        pending.any(|call| matches!(&call.request, Request::Write(ops) if ops.iter().any(&matches)))
    }
}
