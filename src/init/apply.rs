//! Executes the steps of the plan.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::Duration;

use super::layout::Units;
use super::plan::{Action, CERT_FILE, KEY_FILE};
use super::repair::{self, Repairer};
use crate::config::Config;
use crate::local_server::home;
use crate::local_server::target::own_target;
use crate::mysql::actions::events;
use crate::mysql::admin::rotation;
use crate::mysql::connection::Connection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::sessions::unlogged::{DISABLE_LOGGING, ENABLE_LOGGING};
use crate::operations::session::{self, Tree};
use crate::operations::{Reporter, bootstrap, rejoin};
use crate::os::systemd::systemctl::Systemctl;
use crate::store;
use mysql_ha_core::eligibility::problems;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::unit::Terminator;

/// Timeout for one statement, and for the agent's first report.
const TIMEOUT: Duration = Duration::from_secs(30);
/// `ER_NOT_VALID_PASSWORD`.
pub(crate) const PASSWORD_POLICY: u16 = 1819;
/// `ER_DA_SSL_LIBRARY_ERROR`.
const TLS_SETUP: u16 = 3888;

/// Carries out the plan's actions on this host.
pub(super) struct Executor<'a> {
    pub config: &'a Config,
    pub admin: Connection,
    /// The server that the plan was made for.
    pub server_uuid: &'a str,
    pub repairer: &'a Repairer<'a>,
    pub tree: &'a mut Tree,
    /// mysqld's systemd unit.
    pub unit: Option<&'a str>,
    pub reporter: &'a dyn Reporter,
}

impl Executor<'_> {
    /// Carries out one action.
    ///
    /// # Errors
    /// Why the action failed, without secrets.
    pub(super) async fn run(&mut self, action: &Action) -> Result<(), Message> {
        let systemctl = Systemctl::default();
        match action {
            Action::Write { path, text, mode } => {
                write(path, text, *mode).map_err(|error| Message::new(error.to_string()))
            }
            Action::Sql { statements, logged } => self.sql(statements, *logged).await,
            Action::UseCertificate => {
                let result = rotation::use_files(&mut self.admin, CERT_FILE, KEY_FILE).await;
                result.map(drop).map_err(|error| self.describe(&error))
            }
            Action::RepairAccounts => self
                .repairer
                .run(self.tree)
                .await
                .map_err(|why| self.repairer.mask(why)),
            Action::Remove(path) => match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Message::new(error.to_string())),
                _ => Ok(()),
            },
            Action::DiscardState => {
                let _lock = store::StateDir::take(&self.config.state_dir)?;
                let failures = store::remove_all(self.config);
                home::record(self.config);
                failures.first().map_or(Ok(()), |error| Err(error.message()))
            }
            Action::DisableEvents { enable_scheduler } => events::disable_all(&mut self.admin, *enable_scheduler)
                .await
                .map_err(|error| self.describe(&error)),
            Action::Reconnect => repair::kill_other_sessions(own_target(self.config))
                .await
                .map_err(|error| self.describe(&error)),
            Action::ReloadSystemd => systemctl.run(&["daemon-reload"]).await,
            Action::Stop(Units { guard, agent, .. }) => systemctl.run(&["stop", agent, guard]).await,
            Action::Start(Units { guard, agent, handover }) => {
                systemctl.run(&["enable", "--now", guard, agent]).await?;
                // This unit starts after multi-user.target, which may be waiting for our caller, such as cloud-init.
                systemctl.run(&["enable", "--now", "--no-block", handover]).await?;
                self.await_agent().await
            }
            Action::Bootstrap => self.bootstrap().await,
            Action::Rejoin { donor, allow_data_loss } => self.rejoin(donor.clone(), *allow_data_loss).await,
        }
    }

    /// Makes this server the first primary, once its agent is ready.
    async fn bootstrap(&mut self) -> Result<(), Message> {
        self.await_agent().await?;

        // The agent may still report the accounts that an earlier step has repaired.
        let reports_dump = |cluster: &ClusterSnapshot| {
            let agent = cluster.agents.get(&self.config.name);
            agent.is_some_and(|agent| problems::accounts_replaced_by_dump(&agent.record).is_some())
        };
        self.tree.until(TIMEOUT, |cluster| !reports_dump(cluster)).await;

        bootstrap::bootstrap(self.config)
            .await
            .map(drop)
            .map_err(|error| error.step_message())
    }

    /// Makes this server a replica, once its agent is ready. With a `donor`, it clones that member first.
    async fn rejoin(&mut self, donor: Option<String>, allow_data_loss: bool) -> Result<(), Message> {
        self.await_agent().await?;

        let args = rejoin::Options {
            clone: donor.is_some(),
            allow_data_loss,
            data_complete: false,
            from: donor,
        };
        let unit_to_start = if args.clone { self.unit } else { None };
        tokio::select! {
            result = rejoin::rejoin(self.config, &args, self.reporter) => result.map(drop).map_err(|error| error.step_message()),
            never = start_after_clone(unit_to_start) => never,
        }
    }

    /// Runs `statements` as the administrator, with the session's binary logging on or off.
    async fn sql(&mut self, statements: &[String], logged: bool) -> Result<(), Message> {
        let logging = if logged { ENABLE_LOGGING } else { DISABLE_LOGGING };
        for sql in std::iter::once(logging).chain(statements.iter().map(String::as_str)) {
            self.admin
                .run(sql, TIMEOUT)
                .await
                .map_err(|error| self.describe(&error))?;
        }
        Ok(())
    }

    /// Returns the message for `error`, without passwords, and with a hint if the cause is known.
    fn describe(&self, error: &MysqlError) -> Message {
        let hint = match error.code() {
            Some(PASSWORD_POLICY) => "relax validate_password until init is done; passwords have 32 characters",
            Some(TLS_SETUP) => "check that mysqld's user owns the data directory, and read mysqld's error log",
            _ if error.is_denied() => "use --defaults-file with an account that has ALL WITH GRANT OPTION",
            _ => "",
        };
        self.repairer.mask(error.message().with_hint(hint))
    }

    /// Waits until this host's agent reports this server as healthy. A clone must not be requested from an agent that
    /// manages another one.
    async fn await_agent(&mut self) -> Result<(), Message> {
        let is_healthy = |cluster: &ClusterSnapshot| {
            let agent = cluster.agents.get(&self.config.name);
            let server = agent.and_then(|agent| agent.record.server.as_ref());
            server.is_some_and(|server| server.healthy && server.server_uuid == self.server_uuid)
        };
        if self.tree.until(TIMEOUT, is_healthy).await {
            return Ok(());
        }

        let text = format!(
            "the agent has not reported this server as healthy within {} s",
            TIMEOUT.as_secs()
        );
        Err(Message::new(text).with_hint(store::platform(self.config).hint(Remedy::ReadLog)))
    }
}

/// Waits for a rejoin or clone that an interrupted run left to the agent. The plan then covers whatever is missing.
pub(super) async fn await_rejoin(config: &Config, reporter: &dyn Reporter) {
    let Ok(Some(request)) = store::rejoin_request(&config.state_dir).try_read() else {
        return;
    };
    let Ok(mut tree) = session::open_as_is(config).await else {
        return;
    };

    let unit_to_start = if request.clone {
        config.mysql.service_unit.as_deref()
    } else {
        None
    };
    tokio::select! {
        _ = rejoin::wait_for_rejoin(config, &mut tree, &request, reporter) => {}
        never = start_after_clone(unit_to_start) => never,
    }
}

/// Starts mysqld once if it exits after the clone and systemd leaves it down. The agent does that only for members.
/// Never returns.
async fn start_after_clone<T>(unit: Option<&str>) -> T {
    if let Some(unit) = unit {
        let systemctl = Systemctl::default();
        while !systemctl.query(unit).await.may_start(Terminator::Clone) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        // `rejoin` reports a server that stays down.
        let _ = systemctl.start(unit, |state| state.may_start(Terminator::Clone)).await;
    }
    std::future::pending().await
}

/// Writes a file atomically, with the owner and group of its directory. Follows no symbolic link in that directory,
/// which may belong to mysqld.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    write_like(path, text, mode, path.parent().unwrap_or(path))
}

/// Like [`write()`], with the owner and group of `model`.
pub(crate) fn write_like(path: &Path, text: &str, mode: u32, model: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    let owner = fs::metadata(model)?;

    let temporary = directory.join(".mysql-ha-init.tmp");
    // An interrupted run may have left this file. If it cannot be removed, `create_new` fails.
    let _ = fs::remove_file(&temporary);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    if rustix::process::geteuid().is_root() {
        fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    }
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;

    fs::rename(&temporary, path)?;
    fs::File::open(directory)?.sync_all()
}
