//! What all steps of a restore share: the local server, and the records in ZooKeeper and in `state_dir`.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use super::error::RestoreError;
use super::options::Options;
use super::progress::Progress;
use crate::config::Config;
use crate::init::observe;
use crate::init::repair::Repairer;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::restore::server::{Original, Server};
use crate::operations::session::{self, Tree};
use crate::operations::{Reporter, maintenance};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::store::{self, StateFile};
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::admin::maintenance::{self as rules, Needs};
use mysql_ha_core::admin::restore;
use mysql_ha_core::findings;
use mysql_ha_core::model::action::{Op, Purpose, Write};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Restore, RestorePhase};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long the agents get to act on a record.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a member gets to leave the service, or to return.
pub(super) const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a change of the records is tried. The agents write them too.
const ATTEMPTS: usize = 5;

pub(super) struct Restorer<'a> {
    pub config: &'a Config,
    pub options: &'a Options,
    pub reporter: &'a Progress<'a>,
    pub tree: Tree,
    pub server: Server,
    /// Whether the checks are over, so that something may have been changed.
    has_begun: bool,
}

impl<'a> Restorer<'a> {
    /// Logs in to the local server as the administrator.
    pub(super) async fn open(
        config: &'a Config,
        options: &'a Options,
        tree: Tree,
        reporter: &'a Progress<'a>,
    ) -> Result<Self, SubcommandError> {
        let login = observe::login(options.defaults_file.as_deref()).map_err(usage)?;
        let mut server = Server::new(observe::administrator(config, &login));
        if let Err(cause) = server.version().await {
            let may_have_old_password = matches!(cause, MysqlError::AccessDenied { .. })
                && tree.now().planned_maintenance(&config.name).is_some();

            let mut error = observe::unreachable(cause);
            if may_have_old_password {
                error.message = error.message.with_hint("restored data may have an earlier password");
            }
            return Err(error);
        }

        Ok(Self {
            config,
            options,
            reporter,
            tree,
            server,
            has_begun: false,
        })
    }

    pub(super) fn name(&self) -> &'a str {
        &self.config.name
    }

    pub(super) fn cluster(&self) -> Arc<ClusterSnapshot> {
        self.tree.now()
    }

    /// Returns this member's restore record in ZooKeeper, or `None` if it is not being restored.
    pub(super) fn recorded_restore(&self) -> Option<Restore> {
        self.cluster().restore_of(self.name()).cloned()
    }

    /// Fails if another member is being restored and this one is not, which means that the operator is on the wrong
    /// host.
    pub(super) fn check_no_other_restore(&self) -> Result<(), Message> {
        let cluster = self.cluster();
        let mut entries = cluster.maintenance.record().into_iter().flatten();
        let Some((other, _)) = entries.find(|(_, entry)| entry.restore.is_some()) else {
            return Ok(());
        };
        if self.recorded_restore().is_some() {
            return Ok(());
        }

        Err(Message::new(format!("a restore is under way on {other}"))
            .with_hint("run this command there")
            .with_hint("if that host is lost, remove it from the cluster"))
    }

    pub(super) async fn server_uuid(&mut self) -> Result<String, RestoreError> {
        Ok(self.server.variable("server_uuid").await?)
    }

    /// Returns whether the server is the one in `topology`, and not one whose files were replaced.
    pub(super) async fn is_recorded_server(&mut self) -> Result<bool, RestoreError> {
        let uuid = self.server_uuid().await?;
        let cluster = self.cluster();
        let member = findings::topology(&cluster)?.members.get(self.name());
        Ok(member.is_some_and(|member| member.server_uuid == uuid))
    }

    /// Prints the plan, marks the start of the changes, and returns `None`.
    ///
    /// In a dry run, returns the plan instead. The caller must then stop, with that text as its result.
    pub(super) fn begin_unless_dry_run(&mut self, summary: &str, steps: &[String]) -> Option<String> {
        let mut plan = format!("{summary}\n\nPlan:\n");
        for (number, step) in (1..).zip(steps) {
            plan += &format!("{number:>4}. {step}\n");
        }

        if self.options.dry_run {
            return Some(format!("{plan}\nDry run: nothing was changed.\n"));
        }

        self.say(&plan);
        self.has_begun = true;
        None
    }

    /// Clears the progress line, and prints a line of text.
    pub(super) fn say(&self, text: &str) {
        self.reporter.progress("");
        self.reporter.step(&format!("{text}\n"));
    }

    /// Chooses the exit code for `error`. If the changes have begun, adds hints on how to continue, and records it.
    pub(super) fn end_with(&self, error: RestoreError) -> SubcommandError {
        if !self.has_begun {
            self.reporter.withdraw();
            return error.before_changes();
        }

        let exit = match &error {
            RestoreError::Operation(error) if error.exit == Exit::Unknown => Exit::Unknown,
            _ => Exit::No,
        };

        let hints = match self.recorded_restore() {
            None => vec!["see 'mysql-ha-agent status'".to_owned()],
            Some(_) if error.is_due_to_backup() => findings::after_bad_backup(self.name()),
            Some(restore) => findings::stopped_restore(self.name(), &restore).hints().to_vec(),
        };
        let with_hints = |message: Message| hints.iter().fold(message, Message::with_hint);

        self.reporter.fail(with_hints(error.without_rows()));
        SubcommandError::new(exit, with_hints(error.message()))
    }

    fn maintenance_request(&self) -> maintenance::Request<'static> {
        maintenance::Request {
            name: None,
            timeout: MAINTENANCE_TIMEOUT,
            length: None,
            reason: Some(rules::RESTORE_REASON),
            allow_newer: false,
            allow_no_failover: self.options.allow_no_failover,
            allow_degraded: self.options.allow_degraded,
        }
    }

    /// Returns whether this member's maintenance has taken effect, or already has a restore recorded.
    pub(super) fn is_out_of_service(&self) -> bool {
        let cluster = self.cluster();
        let Some(entry) = cluster.planned_maintenance(self.name()) else {
            return false;
        };
        entry.restore.is_some() || rules::why_not_out(&cluster, self.name()).is_none()
    }

    /// Checks that the cluster can do without this member, and describes the step that takes it out of service.
    /// Returns `None` if it is already out of service.
    pub(super) async fn plan_absence(&mut self) -> Result<Option<String>, RestoreError> {
        if self.is_out_of_service() {
            return Ok(None);
        }

        let name = self.name();
        maintenance::await_replica_reports(&mut self.tree, name).await;

        let cluster = self.cluster();
        let needs = self.maintenance_request().needs(&cluster, name);
        rules::check(&cluster, name, needs)?;

        let cost = if needs == Needs::Commits {
            "; until it is back, commits wait for NO replica, and there is NO failover"
        } else if rules::check(&cluster, name, Needs::Failover).is_err() {
            "; until it is back, there is NO failover"
        } else {
            ""
        };
        Ok(Some(format!("take {name} out of service{cost}")))
    }

    pub(super) async fn take_out_of_service(&mut self) -> Result<(), RestoreError> {
        if self.is_out_of_service() {
            return Ok(());
        }

        // On a primary, `maintenance on` would start a switchover.
        restore::check_replica(&self.cluster(), self.name())?;
        maintenance::on(self.config, &self.maintenance_request(), self.reporter).await?;
        let _ = self.tree.viewer.refresh_all().await;
        self.say(&format!("{} is out of service", self.name()));

        exit_on_interrupt();
        Ok(())
    }

    /// Records that `restore` enters `phase`.
    pub(super) async fn record(&mut self, restore: &Restore, phase: RestorePhase) -> Result<(), RestoreError> {
        let uuid = self.server_uuid().await?;
        let updated = Restore {
            phase,
            ..restore.clone()
        };

        self.commit(|cluster| restore::record(cluster, self.name(), &uuid, updated.clone()))
            .await
    }

    /// Commits the ZooKeeper transaction that `change` builds from the latest records. If ZooKeeper rejects it,
    /// builds it again, for a total of [`ATTEMPTS`] tries.
    pub(super) async fn commit(
        &self,
        change: impl Fn(&ClusterSnapshot) -> Result<Vec<Op>, Message>,
    ) -> Result<(), RestoreError> {
        let mut attempt = 1;
        loop {
            let write = Write {
                purpose: Purpose::Maintenance,
                ops: change(&self.cluster())?,
            };
            let outcome = self.tree.writer.commit(&write).await;
            let _ = self.tree.viewer.refresh_all().await;

            let should_retry = matches!(outcome, Outcome::Rejected { .. }) && attempt < ATTEMPTS;
            if !should_retry {
                return Ok(session::stored(outcome)?);
            }
            attempt += 1;
        }
    }

    /// Waits for a `condition` that depends on an agent. After [`AGENT_TIMEOUT`], fails with the condition's error.
    pub(super) async fn wait_for(
        &mut self,
        condition: impl Fn(&ClusterSnapshot) -> Result<(), Message>,
    ) -> Result<(), RestoreError> {
        let is_met = self
            .tree
            .until(AGENT_TIMEOUT, |cluster| condition(cluster).is_ok())
            .await;
        if !is_met {
            condition(&self.cluster())?;
        }
        Ok(())
    }

    /// Waits until the topology names a primary.
    pub(super) async fn wait_for_primary(&mut self) -> Result<(), RestoreError> {
        self.wait_for(|cluster| {
            let topology = findings::topology(cluster)?;
            findings::primary(topology)?;
            Ok(())
        })
        .await
    }

    fn state_file(&self) -> StateFile<Original> {
        store::restore_state(&self.config.state_dir)
    }

    /// Returns whether an earlier [`Self::acquire_server`] has not been undone.
    pub(super) fn has_state_file(&self) -> Result<bool, RestoreError> {
        Ok(store::has_restore_state(&self.config.state_dir)?)
    }

    /// Takes the server over from its agent and its guard, and returns the settings to put back afterwards.
    /// The restore must already be recorded in ZooKeeper.
    pub(super) async fn acquire_server(&mut self) -> Result<Original, RestoreError> {
        let persisted = self.state_file().try_read()?;
        let mut original = self.server.original(persisted).await?;
        self.state_file().write(&original)?;

        let name = self.name();
        self.wait_for(|cluster| {
            let agent = findings::agent(cluster, name)?;
            if agent.reason != Reason::Restoring {
                return Err(agent.detail.clone().context("the agent has not seen the restore"));
            }
            Ok(())
        })
        .await?;

        let mysql = &self.config.mysql;
        self.server
            .save_channel(&mysql.replication.user, &self.config.state_dir)
            .await?;
        self.server.isolate(&original, &mysql.user).await?;

        // Only a clone undoes a load. An adopted replica would get the plugin only when mysqld restarts.
        self.server.load_clone_plugin(&mut original).await?;
        self.state_file().write(&original)?;
        Ok(original)
    }

    /// Undoes [`Self::acquire_server`].
    pub(super) async fn release_server(&mut self, original: &Original) -> Result<(), RestoreError> {
        self.repair_accounts().await;
        self.server.reset_settings(original).await?;
        self.await_new_reading().await;
        self.state_file().remove()?;
        Ok(())
    }

    /// Waits until the agent has published the server as it is now. Once the state file is gone, the agent would take a
    /// reading from the middle of the restore for a writable server.
    ///
    /// The server is handed back even if the agent stays silent, because nothing more is done to it.
    async fn await_new_reading(&mut self) {
        let name = self.name();
        let since = clock::now();
        let has_new_reading = |cluster: &ClusterSnapshot| {
            let agent = cluster.agents.get(name);
            agent.is_some_and(|agent| agent.has_read_since(since))
        };

        // One interval until the next probe, and one that `has_read_since` takes as a margin.
        let limit = AGENT_TIMEOUT + self.config.heartbeat.interval * 2;
        self.tree.until(limit, has_new_reading).await;
    }

    /// Gives the cluster's own accounts their present passwords, which may be newer than the data.
    pub(super) async fn repair_accounts(&self) {
        let repairer = Repairer {
            config: self.config,
            admin: self.server.admin().clone(),
        };
        if let Err(why) = repairer.run(&self.tree).await {
            self.reporter.note(&format!(
                "warning: cannot repair the cluster's accounts: {}",
                repairer.mask(why)
            ));
        }
    }
}

/// Makes Ctrl-C end the process again, even during a blocking call. Once Tokio has waited for that signal, its default
/// action never returns.
pub(super) fn exit_on_interrupt() {
    tokio::spawn(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            let text = "\ninterrupted\nhint: 'mysql-ha-agent status' shows how to go on";
            let _ = writeln!(io::stderr(), "{text}");
            std::process::exit(Exit::No.code().into());
        }
    });
}
