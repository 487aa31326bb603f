//! Decides what this server's health checks currently report to load balancers, and why (`docs/reference/http.md`).
//!
//! Each check uses the time of the request. A process that resumes after a stall has an old [`LoopSnapshot`], and must
//! not report a writable server from it. Three inputs expire: the lease (at `until − fencing.budget`), the last probe
//! (`max_probe_age`), and the last control loop cycle (`MAX_CYCLE_AGE`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::Context;
use crate::decision::Decision;
use crate::health::detector::STARTED;
use crate::model::duration::written;
use crate::model::facts::ServerFacts;
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::server::{Health, Lingering, Process, Server};
use crate::model::time::Moment;
use crate::model::view::View;
use crate::reads::{self, Progress};
use crate::verification;

/// Maximum age of the last control loop cycle. The loop runs several times a second.
const MAX_CYCLE_AGE: Duration = Duration::from_secs(5);

/// A snapshot of the last control loop cycle.
#[derive(Debug, Clone)]
pub struct LoopSnapshot {
    /// The state that the cycle observed.
    pub view: View,
    /// What the cycle decided from `view`.
    pub decision: Decision,
    /// When the cycle ran.
    pub at: Moment,
    /// When `failover.cooldown` ends, if it is active.
    pub cooldown: Option<Moment>,
}

/// A health check result, with a message for both success and failure.
pub type Verdict = Result<Message, Message>;

/// A client's requirements for a server to read from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaFilter {
    /// The maximum acceptable lag.
    pub lag: Option<Duration>,
    /// Tags that must match exactly.
    pub tags: BTreeMap<String, String>,
}

/// Returns the maximum age of a fresh probe: one interval, plus timeouts for the read, the write and the blocker query.
fn max_probe_age(config: &NodeConfig) -> Duration {
    config.heartbeat_interval + config.heartbeat_timeout * 3
}

/// The inputs of one health check request. Its methods are the checks.
#[derive(Debug, Clone, Copy)]
pub struct HealthCheck<'a> {
    /// The last control loop cycle.
    pub last_cycle: &'a LoopSnapshot,
    /// The latest server state, which may be newer than `last_cycle`.
    pub server: &'a Server,
    /// The time of the request.
    pub now: Moment,
}

impl<'a> HealthCheck<'a> {
    /// Returns the last view, evaluated at the time of the request.
    pub fn context(&self) -> Context<'a> {
        Context {
            view: &self.last_cycle.view,
            now: self.now,
        }
    }

    /// Returns the remaining `failover.cooldown`, if any.
    pub fn cooldown_left(&self) -> Option<Duration> {
        let left = self.last_cycle.cooldown?.until(self.now);
        if left.is_zero() { None } else { Some(left) }
    }

    fn config(&self) -> &'a NodeConfig {
        &self.last_cycle.view.config
    }

    /// Returns the last probe's facts if they are fresh and mysqld has not exited since.
    fn fresh_facts(&self) -> Result<&'a ServerFacts, Message> {
        match self.server.process {
            Process::Exited { .. } => {
                let lingering = self.server.lingering.map(Lingering::message);
                return Err(lingering.unwrap_or_else(|| "mysqld has exited".into()));
            }
            Process::Started => return Err(STARTED.into()),
            Process::Alive | Process::Unknown => {}
        }

        let (facts, read_at) = self
            .server
            .facts
            .as_ref()
            .ok_or("the agent has not reached MySQL yet")?;
        let age = self.now.since(*read_at);

        // A slow server may delay the facts while it answers the liveness query. It must stay in the load balancer.
        // Its old facts therefore count as fresh, unless the last probe attempt has failed.
        let slow = matches!(self.server.health, Health::Slow { .. }) && !self.server.probe_retrying;
        if age > max_probe_age(self.config()) && !slow {
            return Err(format!("the server was last seen {} ago", written(age)).into());
        }
        Ok(facts)
    }

    /// Checks that the server responds to probes.
    ///
    /// # Errors
    /// The server is down or unresponsive, or the last probe is stale.
    pub fn responds(&self) -> Verdict {
        self.fresh_facts()?;
        match &self.server.health {
            Health::Healthy => Ok("MySQL is responding".into()),
            Health::Slow { why } => Ok(why.clone().context("MySQL is responding slowly")),
            Health::Blocked { by } => Ok(by.clone().context("MySQL is responding, but writes are blocked")),
            Health::Unknown => Err("MySQL has not responded yet".into()),
            Health::Unreachable { why } | Health::Failed { why, .. } => Err(why.clone()),
        }
    }

    /// Checks that this server is writable and allowed to be.
    ///
    /// # Errors
    /// Describes the first condition that fails.
    pub fn accepts_writes(&self) -> Verdict {
        let decision = &self.last_cycle.decision;
        if !decision.heartbeat_write {
            return Err(decision.outcome.detail.clone());
        }
        // Requires the lease or the failsafe, with the fencing budget still to spare.
        if !self.context().may_write() {
            return Err("the lease has expired or is about to expire".into());
        }

        let facts = self.fresh_facts()?;
        if self.server.fence.is_active() {
            return Err("the server is being fenced".into());
        }
        if let Health::Failed { why, .. } = &self.server.health {
            return Err(why.clone());
        }

        if facts.accepts_writes() {
            Ok(decision.outcome.detail.clone())
        } else {
            Err("the server is read-only".into())
        }
    }

    /// Checks that this server is a readable replica (`READ` in `topology`) that satisfies `filter`.
    ///
    /// Reads continue during an election, although the IO thread is stopped. Use `lag` to limit staleness.
    ///
    /// # Errors
    /// Describes the first condition that fails.
    pub fn replicates(&self, filter: &ReplicaFilter) -> Verdict {
        let outcome = &self.last_cycle.decision.outcome;
        // The role is unknown without ZooKeeper, but a replica can still serve reads.
        if outcome.role != Role::Replica && outcome.reason != Reason::NoZookeeper {
            return Err(format!("the server's role is {}", outcome.role).into());
        }
        let snapshot = &self.last_cycle.view.snapshot;
        if snapshot.maintenance_of(&self.config().name).is_some() {
            return Err("the server is in maintenance, or is shutting down".into());
        }

        self.responds()?;
        let facts = self.fresh_facts()?;
        if facts.writable() || facts.offline_mode {
            return Err("the server is writable or in offline_mode".into());
        }

        let (Some(topology), Some(_)) = (snapshot.topology.record(), self.context().member()) else {
            return Err("the server is not a cluster member".into());
        };
        self.check_data()?;

        let channel = facts.channel.as_ref().ok_or("replication is not configured")?;
        if !channel.sql_running {
            return Err("the applier is not running".into());
        }
        let progress = Progress {
            is_delayed: !channel.delay.is_zero(),
            freshness: self.last_cycle.decision.freshness,
            lag: self.lag(),
        };
        if let Some(why) = reads::why_none(snapshot, topology, &self.config().name, progress) {
            return Err(why.to_string().into());
        }

        self.check_lag(filter)?;
        self.check_tags(filter)?;
        Ok(outcome.detail.clone())
    }

    /// Checks that nothing known about this replica's data rules out reads.
    fn check_data(&self) -> Result<(), Message> {
        if !self.server.errant.is_empty() {
            return Err(format!("the server has errant transactions: {}", self.server.errant).into());
        }
        if self.last_cycle.decision.lacks_rows {
            return Err(Message::new("the server may lack rows").with_hint("see 'mysql-ha-agent status'"));
        }

        let topology = self.last_cycle.view.snapshot.topology.record();
        if topology.is_some_and(|topology| verification::withholds_reads(topology, &self.config().name)) {
            return Err(Message::new("the server's data differs").with_hint("see 'mysql-ha-agent status'"));
        }
        Ok(())
    }

    /// Checks that this server can serve reads, as the primary or as a replica.
    ///
    /// # Errors
    /// The server is neither, or does not satisfy `filter`.
    pub fn is_readable(&self, filter: &ReplicaFilter) -> Verdict {
        match self.accepts_writes() {
            // A primary does not lag.
            Ok(text) => {
                self.check_tags(filter)?;
                Ok(text)
            }
            Err(_) => self.replicates(filter),
        }
    }

    /// Returns the current [`ServerFacts::lag`].
    pub fn lag(&self) -> Option<Duration> {
        let (facts, read_at) = self.server.facts.as_ref()?;
        self.last_cycle.decision.lag.of(facts, self.now.since(*read_at))
    }

    /// Checks that the replication lag is within the filter's limit, if it has one.
    fn check_lag(&self, filter: &ReplicaFilter) -> Result<(), Message> {
        let Some(max_lag) = filter.lag else {
            return Ok(());
        };

        let lag = self.lag().ok_or("replication lag is unknown")?;
        if lag > max_lag {
            return Err(format!("replication lag is {}", written(lag)).into());
        }
        Ok(())
    }

    /// Checks that this server has every tag that the filter requires.
    fn check_tags(&self, filter: &ReplicaFilter) -> Result<(), Message> {
        for (name, value) in &filter.tags {
            if self.config().tags.get(name) != Some(value) {
                return Err(format!("tag {name} is not {value}").into());
            }
        }
        Ok(())
    }

    /// Checks that the control loop is running.
    ///
    /// # Errors
    /// The loop has stalled. The message says for how long.
    pub fn loop_is_running(&self) -> Verdict {
        let age = self.now.since(self.last_cycle.at);
        if age <= MAX_CYCLE_AGE {
            return Ok("the control loop is running".into());
        }
        Err(format!("the control loop has stalled for {}", written(age)).into())
    }

    /// Checks that the agent has determined its server's role.
    ///
    /// # Errors
    /// The role is unknown, or the control loop has stalled.
    pub fn has_role(&self) -> Verdict {
        self.loop_is_running()?;
        let outcome = &self.last_cycle.decision.outcome;
        match outcome.role {
            Role::Unknown => Err(outcome.detail.clone()),
            role => Ok(outcome.detail.clone().context(role)),
        }
    }
}
