//! Simulates the MySQL actions of `src/mysql`.

use std::collections::BTreeSet;

use mysql_ha_core::controller::dispatcher::Prerequisite;
use mysql_ha_core::model::action::{ActionError, ActionResult, MysqlAction, MysqlKind};
use mysql_ha_core::model::gtid::GtidSet;

use super::disk::StateFiles;
use super::mysqld::{Replication, to_gtids, uuid};
use super::round_trips::{ATTACH, COMPARISON, GREETING};
use super::world::World;

/// The statement timeout, in milliseconds.
const STEP: u64 = 1000;
const UNANSWERED: &str = "the local server did not answer in time";

/// The result of polling an action.
enum Done {
    NotYet,
    Yes,
    Diverged(GtidSet),
    Failed(String),
}

impl From<Result<(), String>> for Done {
    fn from(result: Result<(), String>) -> Self {
        result.map_or_else(Self::Failed, |()| Self::Yes)
    }
}

impl World {
    /// Runs one tick of the MySQL executor.
    pub(crate) fn act(&mut self, i: usize) {
        let Some(action_in_progress) = &self.agents[i].action_in_progress else {
            return;
        };
        if self.t < action_in_progress.ready {
            return;
        }
        let (action, started) = (
            action_in_progress.execution.action().clone(),
            action_in_progress.started,
        );
        let opened = |files: &StateFiles| files.controller.writable_incarnation.clone();
        let unpersisted = match action_in_progress.after {
            Some(Prerequisite::WritableIncarnation) => {
                opened(&self.hosts[i].disk.read()) != opened(&self.agents[i].files)
            }
            Some(Prerequisite::RelaxedIn) => self.hosts[i].disk.read().relaxed_in != self.agents[i].server.relaxed_in,
            Some(Prerequisite::CloneRecord) | None => false,
        };
        let done = match (self.servers[i].up, self.servers[i].frozen) {
            _ if unpersisted && self.t - started < STEP => Done::NotYet,
            _ if unpersisted => Done::Failed("cannot persist a state file".into()),
            (false, _) => Done::Failed("connection refused".into()),
            (true, true) if self.t - started < STEP => Done::NotYet,
            (true, true) => Done::Failed(UNANSWERED.into()),
            _ => self.poll_action(i, &action, started),
        };
        let executed = || self.servers[i].executed.gtids();
        let result = match (done, &action) {
            (Done::NotYet, _) => return,
            (Done::Failed(why), _) => Err(ActionError {
                touched: true,
                may_still_act: why == UNANSWERED,
                why: why.into(),
            }),
            (Done::Diverged(extra), _) => Ok(ActionResult::Diverged { extra }),
            (Done::Yes, MysqlAction::DisableWrites { .. }) => Ok(ActionResult::WritesDisabled { executed: executed() }),
            (Done::Yes, MysqlAction::Drain { .. }) if self.t < self.servers[i].transaction_until => {
                Ok(ActionResult::Draining)
            }
            (Done::Yes, MysqlAction::WaitApplied { set, .. }) if !executed().contains(set) => {
                Ok(ActionResult::NotYet {
                    missing: set.subtract(&executed()),
                })
            }
            (Done::Yes, MysqlAction::FindLocked) => Ok(ActionResult::Locked {
                members: self.servers[i].locked.values().cloned().collect(),
            }),
            (Done::Yes, _) => Ok(ActionResult::Done),
        };
        if action.kind() != MysqlKind::WaitApplied {
            let text = result
                .as_ref()
                .map_or_else(|error| error.why.to_string(), |_| "done".to_owned());
            self.log(i, format!("mysql {:?}: {text}", action.kind()));
        }
        let (execution, now) = (self.agents[i].action_in_progress.take().unwrap().execution, self.now(i));
        if let Ok(result) = &result {
            execution.confirm(&mut self.agents[i].server, result, now);
        }
        let read = self.read_back(i);
        execution.finish(&mut self.agents[i].server, result, read, now);
        self.agents[i].dirty = true;
    }

    fn poll_action(&mut self, i: usize, action: &MysqlAction, started: u64) -> Done {
        let over = |limit: std::time::Duration| u128::from(self.t - started) >= limit.as_millis();
        match action {
            MysqlAction::StopIo => {
                self.servers[i].replica_enabled = false;
                self.stop_io(i);
                Done::Yes
            }
            MysqlAction::StartApplier => {
                if let Some(channel) = &mut self.servers[i].channel {
                    channel.sql = true;
                }
                Done::Yes
            }
            MysqlAction::WaitApplied { set, limit } => {
                let applied = self.servers[i].executed.gtids().contains(set);
                if applied || over(*limit) {
                    Done::Yes
                } else {
                    Done::NotYet
                }
            }
            MysqlAction::RelaxFlushing { .. } => {
                self.servers[i].relaxed = true;
                Done::Yes
            }
            MysqlAction::RestoreFlushing => {
                self.servers[i].relaxed = false;
                // The flush is a second statement.
                if self.first_half(i, 10, 100) {
                    return Done::NotYet;
                }
                self.servers[i].unflushed = false;
                Done::Yes
            }
            // Delayed replicas are not simulated.
            MysqlAction::LiftDelay => Done::Yes,
            MysqlAction::CheckRelayLogCopy | MysqlAction::DiscardRelayLog { .. } => {
                unreachable!("no simulated operator allows it")
            }
            MysqlAction::Fetch { from, set, limit } => {
                let late = over(*limit);
                let received = self.servers[i].received().contains(set);
                if received {
                    self.stop_io(i);
                }
                if received || late {
                    return Done::Yes;
                }
                let source = self.host_at(from);
                if self.purged == Some(source) {
                    let user = self.servers[i].user.clone();
                    self.servers[i].point_at(source, &user);
                    self.stop_io(i);
                    self.servers[i].channel.as_mut().unwrap().io_error = "error 1236: purged".to_owned();
                    return Done::Failed("the source has purged it".into());
                }
                if !self.servers[i]
                    .channel
                    .as_ref()
                    .is_some_and(|channel| channel.source == source && channel.io)
                {
                    // Fall back to the agent account if the replication account is locked.
                    let own = self.servers[i].user.clone();
                    let locked = self.servers[source].locked.contains_key(&own);
                    self.servers[i].replica_enabled = false;
                    self.servers[i].point_at(source, if locked { "agent" } else { &own });
                    self.servers[i].channel.as_mut().unwrap().first_arrival = self.t + self.fetch_time;
                }
                Done::NotYet
            }
            MysqlAction::Replicate {
                address,
                server_uuid,
                via,
                known,
                acknowledge,
            } => {
                let (primary, source) = (self.host_at(address), self.host_at(via.as_ref().unwrap_or(address)));
                // A standby's leader is about to get what the source has.
                let has_known = self.server(primary).executed.gtids().contains(known) || self.is_standby();
                assert!(
                    has_known || self.primary() != Some(primary),
                    "the primary lacks the floor {known}"
                );
                self.follow(i, [primary, source], server_uuid, known, *acknowledge)
            }
            MysqlAction::FollowSource {
                address,
                server_uuid,
                via,
                known,
            } => {
                let hosts = [address, via.as_ref().unwrap_or(address)].map(|at| self.host_at(at));
                self.follow(i, hosts, server_uuid, known, false)
            }
            MysqlAction::ResetGtids { from, to } => self.servers[i].reset_gtids(from, to).into(),
            MysqlAction::Compare { address, server_uuid } => {
                let primary = self.host_at(address);
                if !self.reaches(i, primary) || !self.server(primary).answers() {
                    return Done::Failed("cannot connect".into());
                }
                let extra = self.errant_gtids(i, primary, server_uuid, &GtidSet::new());
                if extra.is_empty() {
                    Done::Yes
                } else {
                    Done::Diverged(extra)
                }
            }
            MysqlAction::ReplicateFromTarget {
                address,
                server_uuid,
                final_set,
                acknowledge,
            } => self.follow(i, [self.host_at(address); 2], server_uuid, final_set, *acknowledge),
            MysqlAction::Acknowledge { on } => {
                let server = &mut self.servers[i];
                server.replica_enabled = *on;
                let runs = server.channel.as_ref().is_some_and(|channel| channel.io);
                // STOP and START are two statements.
                if runs && self.first_half(i, 5, 40) {
                    self.stop_io(i);
                    return Done::NotYet;
                }
                if self.agents[i].action_in_progress.as_ref().unwrap().half_way
                    && let Some(channel) = self.servers[i].channel.as_mut()
                {
                    (channel.io, channel.connected, channel.acknowledges, channel.readmit) = (true, false, *on, None);
                }
                Done::Yes
            }
            MysqlAction::AwaitAcknowledgements { count } => {
                for tx in self.servers[i].wait_for(*count) {
                    self.acknowledge(i, tx);
                }
                Done::Yes
            }
            MysqlAction::ResetSemiSync { count } => {
                for tx in self.servers[i].reset_semi_sync(*count) {
                    self.acknowledge(i, tx);
                }
                Done::Yes
            }
            MysqlAction::ReleaseCommits { count } => {
                // Their clients are disconnected, so none is acknowledged.
                self.servers[i].wait_for(0);
                self.servers[i].wait_for(*count);
                Done::Yes
            }
            MysqlAction::PersistReadOnly => {
                self.servers[i].persisted_read_only = true;
                Done::Yes
            }
            MysqlAction::CommitMarker => {
                let _ = self.servers[i].commit(self.t, false);
                Done::Yes
            }
            MysqlAction::RemoveSource => {
                let server = &mut self.servers[i];
                if !server.executed.gtids().contains(&server.received()) {
                    return Done::Failed("not everything received is applied".into());
                }
                server.channel = None;
                Done::Yes
            }
            MysqlAction::EnableWrites {
                not_after,
                acknowledgements,
            } => {
                let server = &mut self.servers[i];
                if server.channel.is_some() && !server.executed.gtids().contains(&server.received()) {
                    return Done::Failed("not everything received is applied".into());
                }
                let now = self.now(i);
                // Stop receiving now. The channel is reset later.
                self.stop_io(i);
                let server = &mut self.servers[i];
                if *acknowledgements > 0 {
                    server.acknowledgements = *acknowledgements;
                }
                if server.is_held {
                    server.cancel_read_only();
                }
                server.offline = false;
                if now > *not_after {
                    return Done::Failed("too late".into());
                }
                (server.super_read_only, server.disabling_writes) = (false, false);
                Done::Yes
            }
            MysqlAction::CheckBlockers if self.servers[i].long_statement => Done::Failed("a long UPDATE".into()),
            MysqlAction::CheckBlockers => Done::Yes,
            MysqlAction::Drain { limit, .. } => {
                if self.t >= self.servers[i].transaction_until || over(*limit) {
                    Done::Yes
                } else {
                    Done::NotYet
                }
            }
            MysqlAction::DisableWrites { limit } => {
                let late = over(*limit);
                let server = &mut self.servers[i];
                server.disabling_writes = true;
                if server.waiting.is_empty() {
                    (server.super_read_only, server.disabling_writes) = (true, false);
                    Done::Yes
                } else if late {
                    server.disabling_writes = false;
                    Done::Failed("commits wait".into())
                } else {
                    Done::NotYet
                }
            }
            MysqlAction::Reach { address, limit, .. } | MysqlAction::CheckLink { address, limit } => {
                let other = self.host_at(address);
                let answers = self.reaches(i, other) && self.servers[other].answers();
                match (answers, over(*limit)) {
                    (true, _) => Done::Yes,
                    (false, true) => Done::Failed("no answer in time".into()),
                    (false, false) => Done::NotYet,
                }
            }
            MysqlAction::FenceRemote {
                address,
                server_uuid,
                limit,
                acknowledged,
            } => {
                let late = over(*limit);
                let old = self.host_at(address);
                assert_eq!(uuid(self.servers[old].id), *server_uuid);
                if self.outages.account_refused {
                    return Done::Failed("access denied".into());
                }
                if self.reaches(i, old) && self.servers[old].answers() {
                    let server = &mut self.servers[old];
                    // Block new writes, and give waiting commits half the timeout to be acknowledged.
                    if *acknowledged && !over(*limit / 2) && !server.waiting.is_empty() {
                        server.disabling_writes = true;
                        return Done::NotYet;
                    }
                    server.disabling_writes = server.is_held;
                    // `offline_mode` and read-only take separate round trips. The local agent may enable writes in
                    // between, so the second sets `offline_mode` too.
                    let (t, action_in_progress) = (self.t, self.agents[i].action_in_progress.as_mut().unwrap());
                    if !action_in_progress.half_way {
                        (action_in_progress.half_way, action_in_progress.ready) = (true, t + 5);
                        server.go_offline();
                    } else if server.waiting.is_empty() {
                        server.super_read_only = true;
                        server.go_offline();
                        return Done::Yes;
                    }
                }
                if late {
                    // Our blocked statement is killed or ends with its connection. On an unreachable server, the
                    // pending statement is the local agent's and continues.
                    self.servers[old].disabling_writes &= self.servers[old].is_held || !self.reaches(i, old);
                    return Done::Failed("no answer in time".into());
                }
                Done::NotYet
            }
            MysqlAction::Evict { .. } | MysqlAction::Readmit { .. } if self.servers[i].super_read_only => {
                Done::Failed("read-only".into())
            }
            MysqlAction::Evict { member, users } => self.evicted(i, member, users),
            MysqlAction::Readmit { member } => {
                self.servers[i].locked.retain(|_, of| of != member);
                Done::Yes
            }
            MysqlAction::Clone(params) => self.start_clone(i, params).into(),
            MysqlAction::CancelClone => self.cancel_clone(i).into(),
            MysqlAction::FinishClone { operation } => self.clean_up_clone(i, operation).into(),
            MysqlAction::FindLocked => Done::Yes,
            // These need binary log contents, which are not simulated.
            MysqlAction::ReconcileHeartbeats { .. } | MysqlAction::ReconcileNoOps { .. } => {
                panic!("server {i}: {action:?}")
            }
            MysqlAction::DisconnectReplicas { .. } => panic!("server {i} has no unmanaged replicas"),
            MysqlAction::SetRetryOptions => panic!("server {i} has other retry options"),
            MysqlAction::EncryptChannel => panic!("server {i} replicates in clear text"),
            // Simulated servers start with the plugins loaded.
            MysqlAction::LoadPlugins { .. } => panic!("server {i} lacks plugins"),
            MysqlAction::FlushBinaryLog
            | MysqlAction::EndLoginDelays
            | MysqlAction::SetSuperReadOnly
            | MysqlAction::CreateHeartbeatTable
            | MysqlAction::DisconnectClients => Done::Yes,
        }
    }

    /// Locks the accounts and kills their connections. Completes once a poll finds none.
    fn evicted(&mut self, i: usize, member: &str, users: &BTreeSet<String>) -> Done {
        for user in users {
            self.servers[i].locked.insert(user.clone(), member.to_owned());
        }
        let mut none = true;
        for server in &mut self.servers {
            let theirs = |channel: &&mut Replication| channel.source == i && users.contains(&channel.user);
            let channel = server
                .channel
                .as_mut()
                .filter(theirs)
                .filter(|channel| channel.readmit.is_some());
            if let Some(channel) = channel {
                (channel.connected, channel.readmit, none) = (false, None, false);
            }
        }
        if none { Done::Yes } else { Done::NotYet }
    }

    fn stop_io(&mut self, i: usize) {
        if let Some(channel) = &mut self.servers[i].channel {
            (channel.io, channel.connected, channel.readmit) = (false, false, None);
        }
    }

    /// Returns the server's errant GTIDs relative to `primary`, as `mysql::actions::replicate` does.
    fn errant_gtids(&self, i: usize, primary: usize, server_uuid: &str, known: &GtidSet) -> GtidSet {
        let mut own = self.servers[i].received().subtract(known);
        if self.servers[i]
            .channel
            .as_ref()
            .is_some_and(|channel| channel.source == primary)
        {
            own = own.subtract(&format!("{server_uuid}:1-9999999").parse().unwrap());
        }
        // Through another replica, a server can receive a commit that still waits for its acknowledgement.
        own = own.subtract(&to_gtids(&self.server(primary).awaiting_acknowledgement().collect()));
        own.subtract(&self.server(primary).executed.gtids())
    }

    /// Returns whether the first of an action's two statements should take effect now.
    fn first_half(&mut self, i: usize, least: u64, most: u64) -> bool {
        let (t, takes) = (self.t, self.delay(least, most));
        let action_in_progress = self.agents[i].action_in_progress.as_mut().unwrap();
        if action_in_progress.half_way {
            return false;
        }
        (action_in_progress.half_way, action_in_progress.ready) = (true, t + takes);
        true
    }

    fn follow(
        &mut self,
        i: usize,
        [primary, source]: [usize; 2],
        server_uuid: &str,
        known: &GtidSet,
        acknowledge: bool,
    ) -> Done {
        assert_eq!(uuid(self.server(primary).id), server_uuid);
        if self.agents[i].action_in_progress.as_ref().unwrap().half_way {
            let first_arrival = self.t + self.latency(ATTACH);
            let server = &mut self.servers[i];
            server.replica_enabled = acknowledge;
            let user = server.user.clone();
            server.point_at(source, &user);
            server.channel.as_mut().unwrap().first_arrival = first_arrival;
            return Done::Yes;
        }
        let compares = known.is_empty() || !known.contains(&self.servers[i].received());
        if compares && (!self.reaches(i, primary) || !self.server(primary).answers()) {
            return Done::Failed("cannot connect".into());
        }
        // Like `mysql::actions::replicate`, set read-only first. A waiting commit blocks that.
        if !self.servers[i].super_read_only && !self.servers[i].waiting.is_empty() {
            return Done::Failed("commits wait".into());
        }
        let server = &mut self.servers[i];
        (server.super_read_only, server.offline, server.disabling_writes) = (true, false, false);
        let extra = self.errant_gtids(i, primary, server_uuid, known);
        if !extra.is_empty() {
            return Done::Diverged(extra);
        }
        let is_new = self.servers[i]
            .channel
            .as_ref()
            .is_none_or(|channel| channel.source != source);
        let kind = self.agents[i]
            .action_in_progress
            .as_ref()
            .unwrap()
            .execution
            .action()
            .kind();
        let checks_source = (is_new && source != primary) || kind == MysqlKind::ReplicateFromTarget;
        if checks_source && !(self.reaches(i, source) && self.server(source).answers()) {
            return Done::Failed("cannot reach the source".into());
        }
        self.servers[i].acknowledgements = 0;
        // The IO thread is stopped for CHANGE REPLICATION SOURCE. START REPLICA comes last.
        let remote = self.latency(COMPARISON * u64::from(compares) + GREETING * u64::from(checks_source));
        self.first_half(i, 10 + remote, 100 + remote);
        self.stop_io(i);
        Done::NotYet
    }
}
