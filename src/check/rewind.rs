//! Reports in advance what would keep `prestart` from rewinding this server after a crash.
//!
//! The conditions mirror [`mysql_ha_core::recovery::rewind`] and [`crate::binlog::tail`]. The rules `prestart` (the
//! systemd drop-in) and `birth-time` are in [`super::unit`].

use std::io::ErrorKind;

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use super::server::{Server, Variables};
use crate::config::Config;
use crate::local_server::mysqld;
use crate::mysql::connection::dialect::Version;
use crate::os::mysqld::datadir::{self, DatadirError};
use mysql_ha_core::model::facts::{ServerFacts, ServerFiles};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{DurabilityMode, Mode};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::rewind::XA_SINCE;

const RULE: &str = "rewind";

/// The agent's account cannot list application tables, but it can see which MyISAM files the server has used.
const MYISAM: &str = "SELECT MIN(FILE_NAME) AS file FROM performance_schema.file_instances \
    WHERE FILE_NAME LIKE '%.MYD' AND FILE_NAME NOT LIKE '%#sql%'";

/// Below this [`datadir::copy_budget`], even small transactions may not fit into `state_dir`. Unit: bytes.
const MIN_BUDGET: u64 = 1 << 20;

/// Conditions that rule out a rewind, and their fixes.
#[derive(Default)]
struct Obstacles(Vec<Message>);

/// Warns, in one finding, about everything that would keep `prestart` from rewinding this server.
pub(super) async fn rewind(
    config: &Config,
    report: &mut Report,
    snapshot: Option<&ClusterSnapshot>,
    server: &mut Server,
) {
    let facts = &server.facts;
    let Some(variables) = &server.variables else {
        return;
    };

    // These two are the operator's choice, so they are stated without a warning.
    if !config.rejoin.rewind {
        return report.pass(RULE, cannot_rewind("rejoin.rewind is false"));
    }
    if config.failover.durability != DurabilityMode::Lossless {
        return report.pass(RULE, cannot_rewind("failover.durability is async"));
    }

    let mut obstacles = Obstacles::default();
    match server.conn.row(MYISAM, QUERY_TIMEOUT).await {
        Ok(myisam) => obstacles.check_server(variables, myisam.text("file"), facts),
        Err(error) => {
            let message = error
                .message()
                .context("cannot read the settings that a rewind depends on");
            return report.warn(RULE, message, RUN_GRANTS);
        }
    }
    obstacles.check_files(config, facts);
    if let Some(snapshot) = snapshot {
        obstacles.check_cluster(snapshot, facts);
    }

    match Message::merge(obstacles.0) {
        Some(all) => report.found(RULE, Verdict::Warn, all.map_text(cannot_rewind)),
        None => report.pass(RULE, describe_limits(config, facts)),
    }
}

fn cannot_rewind(why: &str) -> String {
    format!("prestart cannot rewind, so a crashed primary may need a clone: {why}")
}

/// Says that a rewind is possible, with the limits that depend on the circumstances of a crash.
fn describe_limits(config: &Config, facts: &ServerFacts) -> String {
    let mut text = "prestart can rewind unacknowledged InnoDB transactions".to_owned();
    if Version::parse(&facts.version).is_some_and(|Version(major, minor, patch)| (major, minor, patch) < XA_SINCE) {
        text += " (XA needs MySQL 8.0.30)";
    }
    if config.failover.mode != Mode::Automatic || !config.heartbeat.exit_grace.is_zero() {
        text += ", but does not wait for a promotion with this failover.mode and heartbeat.exit_grace";
    }
    if config.mysql.service_unit.is_none() {
        text += "; set mysql.service_unit to verify that prestart is installed";
    }
    text
}

impl Obstacles {
    fn add(&mut self, problem: impl Into<Message>, hint: &str) {
        self.0.push(problem.into().with_hint(hint));
    }

    /// Adds the obstacles in the server's settings and data. `myisam_file` is a MyISAM file that it has used, if any.
    fn check_server(&mut self, variables: &Variables, myisam_file: Option<String>, facts: &ServerFacts) {
        if variables.get("binlog_encryption") == "ON" {
            self.add(
                "binlog_encryption=ON",
                "encrypt the file system instead, or use rejoin.policy: clone",
            );
        }
        if variables.get("binlog_checksum") == "NONE" {
            self.add("binlog_checksum=NONE", "set binlog_checksum=CRC32");
        }

        if !facts.synced_commits {
            let problem = "sync_binlog or innodb_flush_log_at_trx_commit is not 1, or the redo log is not durable";
            self.add(problem, "see the rule durable-commits");
        }
        if facts.executed.has_tags() {
            self.add("gtid_executed contains tagged GTIDs", "use rejoin.policy: clone");
        }

        let engine = variables.get("default_storage_engine");
        if !engine.eq_ignore_ascii_case("InnoDB") {
            self.add(format!("default_storage_engine={engine}"), "use InnoDB for all tables");
        }
        if let Some(file) = myisam_file {
            self.add(
                format!("writes to MyISAM tables cannot be rolled back ({file})"),
                "use InnoDB for all tables",
            );
        }
    }

    /// Adds the obstacles on disk: too little space in `state_dir`, or server files that `prestart` cannot use.
    fn check_files(&mut self, config: &Config, facts: &ServerFacts) {
        if datadir::copy_budget(&config.state_dir) < MIN_BUDGET {
            self.add(
                "state_dir has no space for a copy of the rewound transactions",
                "free up space in state_dir",
            );
        }

        let Some(files) = facts.files.clone() else {
            return self.add(
                "the server's files cannot be located",
                "enable log_bin and do not use raw devices",
            );
        };
        let owner = mysqld::find_process(config).and_then(|mysqld| mysqld.ok()?.uid().ok());
        let files = ServerFiles { owner, ..files };

        if let Some(problem) = file_problem(&files, &facts.server_uuid) {
            let hint = "mysqld's files must be regular files that it owns, visible to the agent at the same paths";
            self.add(problem, hint);
        }
    }

    /// Adds the obstacles in the cluster: no semi-sync, or a server for which no agent reports what it has received.
    fn check_cluster(&mut self, snapshot: &ClusterSnapshot, facts: &ServerFacts) {
        let Some(topology) = snapshot.topology.record() else {
            return;
        };

        if topology.durability.degraded || !topology.durability.has_sync_set() {
            self.add(
                "replication is asynchronous or degraded",
                "restore semi-sync; see 'mysql-ha-agent status'",
            );
        }

        // A replica has nothing to rewind, so unmanaged servers may replicate from it.
        if facts.writable() {
            for uuid in &facts.replicas {
                let is_member = topology.members.values().any(|member| member.server_uuid == *uuid);
                if !is_member {
                    let hint = "run an agent on each replica, or let unmanaged servers replicate from a replica";
                    self.add(format!("unmanaged replica {uuid} is connected"), hint);
                }
            }
        }

        for name in topology.members.keys() {
            let server = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref());
            if server.is_none() {
                let hint = "start the missing agents, or run 'mysql-ha-agent remove NAME'";
                self.add(format!("no agent reports what {name} has received"), hint);
            }
        }
    }
}

/// Returns why `prestart` could not use the server's files. `None` if it could, or if this user may not read them.
fn file_problem(files: &ServerFiles, server_uuid: &str) -> Option<String> {
    match check_newest_binary_log(files) {
        Ok(()) => {}
        // `check` may run as an ordinary user, whereas `prestart` runs as root.
        Err(DatadirError::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => return None,
        Err(error) => return Some(error.to_string()),
    }

    let uuid_on_disk = datadir::server_uuid(files.datadir.as_ref());
    if uuid_on_disk.as_deref() != Some(server_uuid) {
        return Some(format!("auto.cnf in {} does not identify this server", files.datadir));
    }
    None
}

/// Fails unless the server's newest binary log can be found, and is a file that `prestart` may rewind.
fn check_newest_binary_log(files: &ServerFiles) -> Result<(), DatadirError> {
    let path = datadir::newest_binary_log(files.index.as_ref(), files.datadir.as_ref())?;
    datadir::check_rewindable(files, &path).map_err(|source| DatadirError::Io { path, source })
}
