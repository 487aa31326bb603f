//! Simulates `rejoin` requests and the CLONE plugin (`src/agent/effects/rejoin.rs`, `src/mysql/actions/clone.rs`).
//!
//! A cloned server keeps its `server_uuid`, as it does when `auto.cnf` cannot be removed. It never reuses a GTID.

use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::{
    CloneParams, CloneProgress, CloneRecord, CloneState, CloneStatus, RejoinRequest, RejoinResult,
};
use mysql_ha_core::model::server::{Examined, Verdict};
use mysql_ha_core::model::unit::Terminator;

use super::mysqld::{SITE, uuid};
use super::throughput::{MB, per_tick};
use super::world::World;

/// The size of every server's data.
const DATA_BYTES: u64 = 200 * MB;
/// How often the agent reads the request and the clone's status, in milliseconds.
const POLL_INTERVAL: u64 = 500;

/// A server's last clone.
pub(crate) struct CloneJob {
    pub(crate) donor: usize,
    pub(crate) status: CloneStatus,
}

impl CloneJob {
    fn end(&mut self, state: CloneState, error: &str) {
        (self.status.state, self.status.running, self.status.error) = (state, false, error.into());
    }
}

impl World {
    /// Runs `rejoin`, or `rejoin --clone`.
    pub(crate) fn request_rejoin(&mut self, i: usize, clone: bool) {
        let (operation, epoch) = (format!("rejoin{}", self.t), Some(self.epoch()));
        self.hosts[i].rejoin = Some(RejoinRequest {
            operation,
            clone,
            allow_data_loss: false,
            data_complete: false,
            from: None,
            epoch,
        });
    }

    /// Reads the request and, during a clone, the server's status.
    pub(crate) fn watch_rejoin(&mut self, i: usize) {
        let (host, now) = (&self.hosts[i], self.now(i));
        let (server, mysqld) = (&mut self.agents[i].server, &self.servers[i]);
        // A restarted agent reads this file before its first step.
        server.clone_record.clone_from(&host.clone_record);
        if !self.t.is_multiple_of(POLL_INTERVAL) {
            return;
        }
        server.rejoin.clone_from(&host.rejoin);
        // A clone waits until the errant transactions are saved.
        if server.rejoin.is_some() && !server.errant.is_empty() {
            let verdict = Verdict {
                unacknowledged: GtidSet::new(),
                why: "not simulated".into(),
            };
            let extra = server.errant.clone();
            server.examined = Some(Examined {
                extra,
                verdict,
                copy: None,
                whole: true,
                error: None,
                heartbeats: false,
            });
        }
        if server.clone_record.is_some() && mysqld.answers() {
            let status = mysqld
                .clone_job
                .as_ref()
                .map(|job| job.status.clone())
                .unwrap_or_default();
            let unchanged = server
                .cloning
                .as_ref()
                .filter(|before| before.status.bytes == status.bytes);
            let grew = unchanged.map_or(now, |before| before.grew);
            server.cloning = Some(CloneProgress {
                incarnation: mysqld.incarnation_id(host.boot),
                status,
                grew,
            });
        }
    }

    /// Removes a finished request. A newer one is kept.
    pub(crate) fn finish_rejoin(&mut self, i: usize, result: RejoinResult) {
        self.log(i, format!("rejoin ends: {}", result.detail));
        let (host, agent) = (&mut self.hosts[i], &mut self.agents[i]);
        host.rejoin.take_if(|request| request.operation == result.operation);
        host.clone_record = None;
        agent.server.rejoin.clone_from(&host.rejoin);
        (agent.server.clone_record, agent.server.cloning, agent.server.rejoined) = (None, None, Some(result));
        agent.dirty = true;
    }

    /// Records the attempt, drops the server's data and starts the transfer.
    pub(crate) fn start_clone(&mut self, i: usize, params: &CloneParams) -> Result<(), String> {
        let donor = self.host_at(&params.address);
        assert_eq!(uuid(self.server(donor).id), params.server_uuid);
        let is_same = |record: &CloneRecord| record.operation == params.operation && record.attempt >= params.attempt;
        if self.hosts[i].clone_record.as_ref().is_some_and(is_same) {
            return Ok(());
        }
        let record = CloneRecord {
            operation: params.operation.clone(),
            donor: params.donor.clone(),
            from: params.from.clone(),
            attempt: params.attempt,
            incarnation: self.servers[i].incarnation_id(self.hosts[i].boot),
            before: self.servers[i]
                .clone_job
                .as_ref()
                .and_then(|job| job.status.began.clone()),
            dropped: params.dropped,
            server_uuid: Some(uuid(self.servers[i].id)),
        };
        self.hosts[i].clone_record = Some(record.clone());
        (self.agents[i].server.clone_record, self.agents[i].server.cloning) = (Some(record), None);
        if !self.servers[i].super_read_only {
            return Err("clone not started: this server is not read-only".into());
        }
        if !self.reaches(i, donor) || !self.server(donor).answers() {
            return Err("cannot connect".into());
        }
        self.assert_data_is_dispensable(i);
        let status = CloneStatus {
            state: CloneState::InProgress,
            began: Some(self.t.to_string()),
            running: true,
            dropped: true,
            emptied: true,
            stage: "file copy".into(),
            of: DATA_BYTES,
            ..CloneStatus::default()
        };
        self.servers[i].drop_data();
        self.servers[i].clone_job = Some(CloneJob { donor, status });
        Ok(())
    }

    pub(crate) fn cancel_clone(&mut self, i: usize) -> Result<(), String> {
        if let Some(job) = self.servers[i].clone_job.as_mut().filter(|job| job.status.running) {
            job.end(CloneState::Failed, "error 1317: Query execution was interrupted");
        }
        Ok(())
    }

    /// Removes the cloned channel, and replaces the clone's record with a plain `rejoin` request.
    pub(crate) fn clean_up_clone(&mut self, i: usize, operation: &str) -> Result<(), String> {
        self.servers[i].channel = None;
        let operation = operation.to_owned();
        let request = RejoinRequest {
            operation,
            clone: false,
            allow_data_loss: false,
            data_complete: false,
            from: None,
            epoch: None,
        };
        (self.hosts[i].rejoin, self.hosts[i].clone_record) = (Some(request.clone()), None);
        let server = &mut self.agents[i].server;
        (server.rejoin, server.clone_record, server.cloning) = (Some(request), None, None);
        (server.errant, server.filtered, server.relaxed_in) = (GtidSet::new(), None, None);
        Ok(())
    }

    /// Runs every clone for one tick. A clone needs no agent, and waits for a donor that is unreachable.
    pub(crate) fn transfer_clones(&mut self) {
        for i in 0..self.plan.hosts {
            let Some(job) = self.servers[i].clone_job.as_ref().filter(|job| job.status.running) else {
                continue;
            };
            let donor = job.donor;
            if !self.reaches(i, donor) {
                continue;
            }
            let [server, source] = match &mut self.other {
                Some(other) if donor >= SITE => [&mut self.servers[i], &mut other.servers[donor - SITE]],
                _ => self.servers.get_disjoint_mut([i, donor]).unwrap(),
            };
            if !server.answers() || !source.answers() {
                continue;
            }
            let job = server.clone_job.as_mut().unwrap();
            job.status.bytes += per_tick(server.speeds.link);
            if job.status.bytes >= DATA_BYTES {
                job.end(CloneState::Completed, "");
                server.copy_data(source);
                self.log(i, format!("the clone from db{} is complete", donor + 1));
                self.terminate_mysqld(i, Terminator::Clone);
            }
        }
    }
}
