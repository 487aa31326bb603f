//! What both rounds do on a host: change its files, reload its services, and find the cluster's accounts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use serde_yaml::Value;
use tokio::time::Instant;

use super::edit::{Change, edit};
use super::pending::FORMS;
use super::progress::Progress;
use super::sites;
use crate::config::{self, Config, Secret, SecretOrigin};
use crate::init::{apply, authority};
use crate::local_server::fingerprint;
use crate::local_server::target::own_target;
use crate::mysql::admin::leave;
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, Target};
use crate::operations::Reporter;
use crate::operations::session::{self, Tree};
use crate::os::files::lease_file::LeaseFile;
use crate::os::files::presence;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{AgentRecord, Stage};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long an agent may take to publish a stage.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a member that is restarting.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster at the other end of the standby link. It has the same secrets, so its hosts take part in a rotation.
struct OtherSite {
    cluster: String,
    tree: Tree,
}

/// The host on which `rotate` runs, and its ZooKeeper sessions.
pub(super) struct Host<'a> {
    pub config: Config,
    /// The configuration file.
    pub path: PathBuf,
    pub tree: Tree,
    other: Option<OtherSite>,
    reporter: &'a dyn Reporter,
    /// Keeps a second `rotate` out of the configuration's directory.
    _lock: File,
}

pub(super) fn io_message(error: std::io::Error) -> Message {
    Message::new(error.to_string())
}

/// Returns the result of a round that stopped after it may have changed something.
pub(super) fn failed(why: Message) -> SubcommandError {
    SubcommandError::new(
        Exit::No,
        why.with_hint("the cluster keeps working; fix this and repeat the command"),
    )
}

/// Returns the output of `--dry-run`.
pub(super) fn dry_run(title: &str, steps: &[&str]) -> String {
    let steps: String = steps.iter().flat_map(|step| ["  - ", step, "\n"]).collect();
    format!("{title}\nPlan:\n{steps}\nDry run: nothing was changed.\n")
}

pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Message> {
    apply::write(path, text, mode).map_err(|error| Message::new(format!("cannot write {}: {error}", path.display())))
}

/// Opens a session to the linked cluster. Returns `None` if there is none.
///
/// # Errors
/// That cluster cannot be reached, or this one is the standby of an external source.
async fn open_other(config: &Config, tree: &Tree) -> Result<Option<OtherSite>, SubcommandError> {
    let Some(link) = tree.now().topology.record().and_then(|topology| topology.link.clone()) else {
        return Ok(None);
    };

    match &link.remote {
        Remote::Cluster { name, zookeeper } => {
            let other_config = config.of_cluster(name, zookeeper);
            let tree = session::open(&other_config).await.map_err(|error| {
                let message = error
                    .full_message()
                    .context(format!("{} must take part", link.remote))
                    .with_hint("make its ZooKeeper reachable first");
                SubcommandError::new(error.exit, message)
            })?;
            Ok(Some(OtherSite {
                cluster: name.clone(),
                tree,
            }))
        }
        Remote::Server { .. } if link.standby => Err(refused(
            Message::new(format!("the accounts come from {}", link.remote)).with_hint("rotate after the cut-over"),
        )),
        _ => Ok(None),
    }
}

impl<'a> Host<'a> {
    /// Locks the configuration's directory, and connects to ZooKeeper. Refuses a host without a running agent.
    pub(super) async fn open(config: Config, path: &Path, reporter: &'a dyn Reporter) -> Result<Self, SubcommandError> {
        let usage = |error: std::io::Error| SubcommandError::new(Exit::Usage, format!("{}: {error}", path.display()));
        let path = std::path::absolute(path).map_err(usage)?;
        let lock = File::open(path.parent().unwrap_or(&path)).map_err(usage)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| refused(Message::new("another 'rotate' is running on this host").with_hint("wait for it")))?;

        let tree = session::open(&config).await?;
        let other = open_other(&config, &tree).await?;
        let host = Self {
            config,
            path,
            tree,
            other,
            reporter,
            _lock: lock,
        };

        host.agent_pid().map_err(refused)?;
        Ok(host)
    }

    /// Opens new sessions, which authenticate only with the current ZooKeeper password.
    pub(super) async fn reconnect(&mut self) -> Result<(), SubcommandError> {
        self.tree = session::open(&self.config).await?;
        self.other = open_other(&self.config, &self.tree).await?;
        Ok(())
    }

    /// Returns our tree, and the other site's.
    pub(super) fn trees(&self) -> impl Iterator<Item = &Tree> {
        std::iter::once(&self.tree).chain(self.other.iter().map(|site| &site.tree))
    }

    /// Returns the name of the other site's cluster.
    pub(super) fn other_cluster(&self) -> Option<&str> {
        self.other.as_ref().map(|site| site.cluster.as_str())
    }

    /// Returns the hosts that share the secrets, as one cluster.
    pub(super) fn cluster(&self) -> ClusterSnapshot {
        let own = self.tree.now();
        let other = self.other.as_ref().map(|site| site.tree.now());
        sites::merged(&own, other.as_deref())
    }

    /// Returns the configuration with which the fingerprints of `agent` are computed.
    fn config_of(&self, agent: &AgentRecord) -> Config {
        let mut config = self.config.clone();
        if let Some(other_cluster) = sites::cluster_of(&agent.name) {
            config.cluster = other_cluster.to_owned();
        }
        config
    }

    /// Tells the operator that `step` is done.
    pub(super) fn done(&self, step: &str) {
        self.reporter.step(&format!("  - {step}\n"));
    }

    /// The file that `mysql.tls.ca_file` names if we created the CA.
    pub(super) fn ca_file(&self) -> PathBuf {
        self.path.with_extension("ca.pem")
    }

    pub(super) fn uses_ca_file(&self) -> bool {
        self.config.mysql.tls().is_some_and(|tls| tls.ca_file == self.ca_file())
    }

    pub(super) fn uses_tls_without_client_certificate(&self) -> bool {
        self.config
            .mysql
            .tls()
            .is_some_and(|tls| tls.identity.files().is_none())
    }

    /// Sets the CAs that the agent and the replication channel trust. Both read them for each connection.
    pub(super) fn trust(&self, datadir: &str, certificates: &str) -> Result<(), Message> {
        let datadir = Path::new(datadir);
        write(
            &datadir.join(rotation::CA_FILE),
            &authority::trusted_by_mysqld(certificates, datadir),
            0o644,
        )?;
        write(&self.ca_file(), certificates, 0o644)
    }

    /// Returns the progress of all hosts. Waits briefly for one that cannot take part, in case it is restarting.
    pub(super) async fn progress(&mut self) -> Result<Progress, Message> {
        let deadline = Instant::now() + MEMBER_TIMEOUT;
        while Progress::of(&self.cluster()).is_err() && Instant::now() < deadline {
            self.tree.changed().await;
        }
        Progress::of(&self.cluster())
    }

    /// Returns the changes that set the password `key`. If `old` is not in `agent.yaml`, this writes the new one to a
    /// file of its own, because the old file or variable may serve other programs too.
    pub(super) fn set_password(&self, key: &str, old: &Secret, new: &str) -> Result<Vec<Change>, Message> {
        if *old.origin() == SecretOrigin::Inline {
            return Ok(set_one_form(key, "", new));
        }

        let file = self.path.with_extension(key);
        write(&file, &format!("{new}\n"), 0o640)?;
        Ok(set_one_form(key, "_file", &file.display().to_string()))
    }

    /// Applies `changes` and the new stage to `agent.yaml` in one write, and waits until the agent has loaded them.
    pub(super) async fn advance(&mut self, id: &str, stage: Stage, mut changes: Vec<Change>) -> Result<(), Message> {
        let stage_value = serde_yaml::to_value(stage).map_err(|error| error.to_string())?;
        changes.push(("rotation.id".to_owned(), Some(id.into())));
        changes.push(("rotation.stage".to_owned(), Some(stage_value)));

        self.edit_config(&changes).await?;
        self.reload_services()?;
        self.await_reload(id, stage).await
    }

    /// Applies `changes` to `self.config` and, if MySQL accepts the resulting login, to `agent.yaml`.
    async fn edit_config(&mut self, changes: &[Change]) -> Result<(), Message> {
        let file = fs::canonicalize(&self.path).map_err(io_message)?;
        let before = fs::read_to_string(&file).map_err(io_message)?;
        let permissions = fs::metadata(&file).map_err(io_message)?.mode() & 0o777;

        let after = edit(&before, changes)?;
        let name = self.path.display().to_string();
        self.config = config::parse(&after, &name, &|variable| std::env::var(variable).ok())?;
        // The agent and the guard are about to load the passwords in the file, which someone may have edited.
        self.check_own_login().await?;

        if after != before {
            apply::write_like(&file, &after, permissions, &file)
                .map_err(|error| format!("cannot write {name}: {error}"))?;
        }
        Ok(())
    }

    /// Sends SIGHUP to the guard, if it is running, and then to the agent.
    fn reload_services(&self) -> Result<(), Message> {
        let config = &self.config;
        let guard_pid = presence::holder(&presence::guard_path(&config.run_dir, &config.cluster, &config.name));
        let agent_pid = self.agent_pid()?;

        for pid in guard_pid.into_iter().chain([agent_pid]) {
            if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
                kill_process(pid, Signal::HUP)
                    .map_err(|error| format!("cannot reload the agent and the guard: {error}"))?;
            }
        }
        Ok(())
    }

    /// Waits until the agent publishes `stage` of the rotation `id`, and it and the guard have the configured secrets.
    async fn await_reload(&mut self, id: &str, stage: Stage) -> Result<(), Message> {
        let config = &self.config;
        let expected_fingerprints = fingerprint::of_agent(config);
        let has_reloaded = |cluster: &ClusterSnapshot| {
            let Some(node) = cluster.agents.get(&config.name) else {
                return false;
            };
            let agent = &node.record;
            has_completed_stage(agent, id, stage)
                && expected_fingerprints.is_subset(&agent.fingerprints)
                && !fingerprint::needs_another(config, agent, &config.mysql.user, config.mysql.password.reveal())
        };

        if self.tree.until(AGENT_TIMEOUT, has_reloaded).await {
            return Ok(());
        }
        Err(Message::new("the agent or the guard has not applied the change")
            .with_hint("replication must be running, see 'mysql-ha-agent status'")
            .with_hint("otherwise restart the guard and the agent"))
    }

    /// Fails unless the local server accepts the agent's configured password.
    pub(super) async fn check_own_login(&self) -> Result<(), Message> {
        if rotation::accepts(&own_target(&self.config)).await? {
            return Ok(());
        }
        Err(Message::new("MySQL rejects mysql.password in agent.yaml")
            .with_hint("restore the password that is in use, or run 'mysql-ha-agent init' to repair the account"))
    }

    /// Proves that every member has a running agent, and that none `lacks` the secret `what`.
    fn prove_none_lacks(&self, what: &str, lacks: impl Fn(&AgentRecord) -> bool) -> Result<(), Message> {
        let cluster = self.cluster();
        // This fails if a member has no working agent.
        Progress::of(&cluster)?;

        let lacking = cluster.agents.iter().filter(|(_, node)| lacks(&node.record));
        let hosts = Vec::from_iter(lacking.map(|(name, _)| name.as_str())).join(", ");
        if hosts.is_empty() {
            return Ok(());
        }

        let text = format!("the agent or guard on {hosts} does not use this host's {what}, and would be locked out");
        Err(Message::new(text)
            .with_hint("correct the agent.yaml that is outdated, and restart that host's guard and agent"))
    }

    /// Returns the statement that leaves `user` only this password, or `None` if the user has no account.
    ///
    /// # Errors
    /// An agent or a guard may need another password.
    pub(super) fn keep_only(&self, accounts: &Accounts, user: &str, password: &str) -> Result<Option<String>, Message> {
        self.prove_none_lacks(&format!("password for {user}"), |agent| {
            fingerprint::needs_another(&self.config_of(agent), agent, user, password)
        })?;
        Ok(accounts.keep_only(user, password))
    }

    /// Proves that the other hosts' agents and guards have loaded this `mysql.password`.
    pub(super) fn prove_others_use(&self, password: &str) -> Result<(), Message> {
        let Config { name, mysql, .. } = &self.config;
        self.prove_none_lacks(&format!("password for {}", mysql.user), |agent| {
            agent.name != *name && fingerprint::needs_another(&self.config_of(agent), agent, &mysql.user, password)
        })
    }

    /// Proves that every agent has `zookeeper_password`. A fingerprint also covers the agent's MySQL password, which
    /// must be one of `mysql_passwords`.
    pub(super) fn prove_zookeeper(&self, zookeeper_password: &str, mysql_passwords: &[&str]) -> Result<(), Message> {
        self.prove_none_lacks("passwords", |agent| {
            let config = self.config_of(agent);
            let has_passwords = mysql_passwords.iter().any(|mysql_password| {
                let expected = fingerprint::keyed(&config, zookeeper_password, &config.mysql.user, mysql_password);
                agent.fingerprints.contains(&expected)
            });
            !has_passwords
        })
    }

    /// Proves that every agent uses TLS.
    pub(super) fn prove_tls(&self) -> Result<(), Message> {
        self.prove_none_lacks("TLS settings", |agent| !agent.fingerprints.contains(fingerprint::TLS))
    }

    /// Returns the process id of the local agent, which holds the lease file.
    fn agent_pid(&self) -> Result<u32, Message> {
        let Config {
            run_dir, cluster, name, ..
        } = &self.config;
        presence::holder(&LeaseFile::path_in(run_dir, cluster, name)).ok_or_else(|| {
            Message::new("found no agent that manages this server")
                .with_hint("start it, leave observe mode, and run this as root")
        })
    }

    /// Returns the agent of the primary, which may be at the other site.
    pub(super) fn primary(&self) -> Result<AgentRecord, Message> {
        let cluster = self.cluster();
        let agent = cluster
            .topology
            .record()
            .and_then(|topology| cluster.agents.get(topology.primary.as_ref()?));
        agent
            .map(|node| node.record.clone())
            .ok_or_else(|| Message::new("the cluster has no primary"))
    }

    /// Returns the agent's account on a member. The local server is reached through its socket.
    pub(super) fn target(&self, member: &AgentRecord) -> Result<Target, Message> {
        let own = own_target(&self.config);
        if member.name == self.config.name {
            Ok(own)
        } else {
            own.at(&member.address).map_err(Message::from)
        }
    }

    /// Returns whether the server at `address` accepts this login.
    pub(super) async fn accepts(&self, address: &str, user: &str, password: &str) -> Result<bool, Message> {
        let login = own_target(&self.config).account_at(address, user, password)?;
        rotation::accepts(&login).await.map_err(Message::from)
    }

    /// Returns the members' replication users, and the others that `init` created with the same password. Those belong
    /// to hosts that have left, or have not joined yet.
    pub(super) async fn replication_users(
        &self,
        address: &str,
        accounts: &Accounts,
    ) -> Result<BTreeSet<String>, Message> {
        let cluster = self.cluster();
        let agents = cluster.agents.values();
        let mut users: BTreeSet<String> = agents.map(|node| node.record.replication_user.clone()).collect();

        let password = self.config.mysql.replication.password.reveal();
        for (user, host) in &accounts.0 {
            let may_be_from_init = user.starts_with("repl_") && host == "%";
            if may_be_from_init && !users.contains(user) && self.accepts(address, user, password).await? {
                users.insert(user.clone());
            }
        }
        Ok(users)
    }

    /// Runs account statements on the primary. One that waits for an acknowledgement blocks every login, so a harmless
    /// commit goes first (`docs/internals/hazards.md#16-stuck-commits`).
    ///
    /// Continues after an error that `is_harmless`. Returns whether all statements have succeeded.
    pub(super) async fn change_accounts(
        &self,
        primary: &mut LazyConnection,
        statements: &[String],
        is_harmless: fn(&MysqlError) -> bool,
    ) -> Result<bool, Message> {
        leave::mark(primary, &self.config.heartbeat.schema).await?;

        let mut all_succeeded = true;
        for sql in statements {
            // No retry: a second RETAIN CURRENT PASSWORD would drop the old password.
            let connection = primary.open(STATEMENT_TIMEOUT).await?;
            if let Err(error) = connection.run(sql, STATEMENT_TIMEOUT).await {
                if !is_harmless(&error) {
                    return Err(without_statement(&error).context("cannot change the accounts"));
                }
                all_succeeded = false;
            }
        }
        Ok(all_succeeded)
    }
}

/// Returns the changes that remove the password `key` in all its forms.
pub(super) fn unset_password(key: &str) -> Vec<Change> {
    FORMS.map(|form| (format!("{key}{form}"), None)).into()
}

/// Returns the changes that set one of the [`FORMS`] of the password `key`, and remove the others.
fn set_one_form(key: &str, chosen_form: &str, value: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    for form in FORMS {
        let value = if form == chosen_form {
            Some(Value::from(value))
        } else {
            None
        };
        changes.push((format!("{key}{form}"), value));
    }
    changes
}

/// Returns whether `agent` has done all that `stage` of the rotation `id` asks of it.
fn has_completed_stage(agent: &AgentRecord, id: &str, stage: Stage) -> bool {
    let Some(published) = &agent.rotation else { return false };
    if published.id != id {
        return false;
    }

    let is_writable = agent.server.as_ref().is_some_and(|server| server.writable);
    match published.stage {
        // A replica must still reconnect its channel. A primary has none.
        Stage::Switching => stage == Stage::Switching && is_writable,
        Stage::Reconnected => stage == Stage::Switching,
        Stage::Prepared | Stage::Finished => published.stage == stage,
    }
}

/// Returns the message of `error`, cut off where MySQL quotes the statement, which may contain a password.
fn without_statement(error: &MysqlError) -> Message {
    let message = error.message();
    match message.text().split_once(" near '") {
        Some((before, _)) => Message::new(before),
        None => message,
    }
}
