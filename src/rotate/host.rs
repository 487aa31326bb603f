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
use crate::init::apply;
use crate::local_server::fingerprint;
use crate::local_server::target::own_target;
use crate::mysql::admin::leave;
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::error::{MysqlError, OrEmpty};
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

pub(super) struct Host<'a> {
    pub config: Config,
    /// The configuration file.
    pub path: PathBuf,
    pub tree: Tree,
    /// The cluster at the other end of the link. It has the same secrets, so its hosts take part.
    other: Option<(Remote, Tree)>,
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

/// Returns the result of `--dry-run`, which lists the steps that apply.
pub(super) fn dry_run(title: &str, steps: &[(bool, &str)]) -> String {
    let steps: String = steps
        .iter()
        .filter(|(applies, _)| *applies)
        .flat_map(|(_, it)| ["  - ", it, "\n"])
        .collect();
    format!("{title}\nPlan:\n{steps}\nDry run: nothing was changed.\n")
}

pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Message> {
    apply::write(path, text, mode).map_err(|error| Message::new(format!("cannot write {}: {error}", path.display())))
}

async fn open_other(config: &Config, tree: &Tree) -> Result<Option<(Remote, Tree)>, SubcommandError> {
    let Some(link) = tree.now().topology.record().and_then(|topology| topology.link.clone()) else {
        return Ok(None);
    };
    match &link.remote {
        Remote::Cluster { name, zookeeper } => {
            let hint = |error: SubcommandError| {
                let message = error
                    .full_message()
                    .context(format!("{} must take part", link.remote))
                    .with_hint("restore it first");
                SubcommandError::new(error.exit, message)
            };
            Ok(Some((
                link.remote.clone(),
                session::open(&config.of_cluster(name, zookeeper)).await.map_err(hint)?,
            )))
        }
        Remote::Server { .. } if link.standby => Err(refused(
            Message::new(format!("the accounts come from {}", link.remote)).with_hint("rotate after the cut-over"),
        )),
        _ => Ok(None),
    }
}

impl<'a> Host<'a> {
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

    /// Opens new sessions, which present only the present ZooKeeper password.
    pub(super) async fn reconnect(&mut self) -> Result<(), SubcommandError> {
        self.tree = session::open(&self.config).await?;
        self.other = open_other(&self.config, &self.tree).await?;
        Ok(())
    }

    /// Returns our tree, and the other site's.
    pub(super) fn trees(&self) -> impl Iterator<Item = &Tree> {
        std::iter::once(&self.tree).chain(self.other.iter().map(|(_, tree)| tree))
    }

    /// Returns the name of the other site's cluster.
    pub(super) fn other_cluster(&self) -> Option<&str> {
        match &self.other {
            Some((Remote::Cluster { name, .. }, _)) => Some(name),
            _ => None,
        }
    }

    /// Returns the hosts that share the secrets, as one cluster.
    pub(super) fn cluster(&self) -> ClusterSnapshot {
        sites::merged(
            &self.tree.now(),
            self.other.as_ref().map(|(_, tree)| tree.now()).as_deref(),
        )
    }

    /// Returns the configuration with which the fingerprints of `agent` are computed.
    fn config_of(&self, agent: &AgentRecord) -> Config {
        let mut config = self.config.clone();
        sites::cluster_of(&agent.name)
            .unwrap_or(&self.config.cluster)
            .clone_into(&mut config.cluster);
        config
    }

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

    /// Sets the CAs that the agent and the replication channel trust. Both read them for each connection.
    pub(super) fn trust(&self, datadir: &str, certificates: &str) -> Result<(), Message> {
        write(&Path::new(datadir).join(rotation::CA_FILE), certificates, 0o644)?;
        write(&self.ca_file(), certificates, 0o644)
    }

    pub(super) async fn progress(&mut self) -> Result<Progress, Message> {
        let deadline = Instant::now() + MEMBER_TIMEOUT;
        while Progress::of(&self.cluster()).is_err() && Instant::now() < deadline {
            self.tree.changed().await;
        }
        Progress::of(&self.cluster())
    }

    /// Returns the changes that set a password, or remove it. If `old` is not in `agent.yaml`, the new one gets a file
    /// of its own. The old file or variable may serve other programs too.
    pub(super) fn set_password(&self, key: &str, old: &Secret, new: Option<&str>) -> Result<Vec<Change>, Message> {
        let (form, value) = match new {
            Some(new) if *old.origin() != SecretOrigin::Inline => {
                let file = self.path.with_extension(key);
                write(&file, &format!("{new}\n"), 0o640)?;
                ("_file", Some(Value::from(file.display().to_string())))
            }
            new => ("", new.map(Value::from)),
        };
        Ok(FORMS
            .map(|each| (format!("{key}{each}"), value.clone().filter(|_| each == form)))
            .into())
    }

    /// Applies `changes` and the new stage to `agent.yaml` in one write, and waits until the agent has loaded them.
    pub(super) async fn advance(&mut self, id: &str, stage: Stage, mut changes: Vec<Change>) -> Result<(), Message> {
        changes.push(("rotation.id".to_owned(), Some(id.into())));
        changes.push((
            "rotation.stage".to_owned(),
            Some(serde_yaml::to_value(stage).map_err(|error| error.to_string())?),
        ));
        let file = fs::canonicalize(&self.path).map_err(io_message)?;
        let (before, owner) = (
            fs::read_to_string(&file).map_err(io_message)?,
            fs::metadata(&file).map_err(io_message)?,
        );
        let after = edit(&before, &changes)?;
        let name = self.path.display().to_string();
        self.config = config::parse(&after, &name, &|name| std::env::var(name).ok())?;
        // Both processes are about to load the passwords in the file, which may have been edited.
        self.check_own_login().await?;
        if after != before {
            apply::write_like(&file, &after, owner.mode() & 0o777, &file)
                .map_err(|error| format!("cannot write {name}: {error}"))?;
        }
        let Config {
            run_dir, cluster, name, ..
        } = &self.config;
        let guard = presence::holder(&presence::guard_path(run_dir, cluster, name));
        for pid in guard
            .into_iter()
            .chain([self.agent_pid()?])
            .filter_map(|pid| Pid::from_raw(pid.cast_signed()))
        {
            kill_process(pid, Signal::HUP)
                .map_err(|error| format!("cannot reload the agent and the guard: {error}"))?;
        }
        let (mysql, loaded) = (&self.config.mysql, fingerprint::of_agent(&self.config));
        let has_reached = |cluster: &ClusterSnapshot| {
            let agent = &cluster.agents.get(name)?.record;
            let is_there = match agent.rotation.as_ref().filter(|own| own.id == id)?.stage {
                // A primary has no channel to reconnect.
                Stage::Switching => stage == Stage::Switching && agent.server.as_ref()?.writable,
                Stage::Reconnected => stage == Stage::Switching,
                own => own == stage,
            };
            let is_behind = || fingerprint::needs_another(&self.config, agent, &mysql.user, mysql.password.reveal());
            (is_there && loaded.is_subset(&agent.fingerprints) && !is_behind()).then_some(())
        };
        self.tree.wait(AGENT_TIMEOUT, has_reached).await.ok_or_else(|| {
            Message::new("the agent or the guard has not applied the change")
                .with_hint("replication must be running, see 'mysql-ha-agent status'")
                .with_hint("otherwise restart the guard and the agent")
        })
    }

    pub(super) async fn check_own_login(&self) -> Result<(), Message> {
        rotation::accepts(&own_target(&self.config))
            .await?
            .then_some(())
            .ok_or_else(|| {
                Message::new("MySQL rejects mysql.password in agent.yaml").with_hint(
                    "restore the password that is in use, or run 'mysql-ha-agent init' to repair the account",
                )
            })
    }

    /// Proves that every member has a running agent, and that none `lacks` the secret `what`.
    fn prove(&self, what: &str, lacks: impl Fn(&AgentRecord) -> bool) -> Result<(), Message> {
        let cluster = self.cluster();
        Progress::of(&cluster)?;
        let hosts = cluster
            .agents
            .iter()
            .filter(|(_, node)| lacks(&node.record))
            .map(|(name, _)| name.as_str());
        match Vec::from_iter(hosts).join(", ").as_str() {
            "" => Ok(()),
            hosts => Err(Message::new(format!(
                "the agent or guard on {hosts} does not use this host's {what}, and would be locked out"
            ))
            .with_hint("correct the agent.yaml that is outdated, and restart that host's guard and agent")),
        }
    }

    /// Returns the statement that leaves `user` only this password, if no agent or guard needs another.
    pub(super) fn keep_only(&self, all: &Accounts, user: &str, password: &str) -> Result<Option<String>, Message> {
        let needs_another =
            |agent: &AgentRecord| fingerprint::needs_another(&self.config_of(agent), agent, user, password);
        self.prove(&format!("password for {user}"), needs_another)?;
        Ok(all.keep_only(user, password))
    }

    /// Proves that the other hosts' agents and guards have loaded this `mysql.password`.
    pub(super) fn prove_others_use(&self, password: &str) -> Result<(), Message> {
        let Config { name, mysql, .. } = &self.config;
        let lacks = |it: &AgentRecord| {
            it.name != *name && fingerprint::needs_another(&self.config_of(it), it, &mysql.user, password)
        };
        self.prove(&format!("password for {}", mysql.user), lacks)
    }

    /// Proves that every agent has the ZooKeeper password `key`. Each uses one of these `passwords` for MySQL.
    pub(super) fn prove_zookeeper(&self, key: &str, passwords: &[&str]) -> Result<(), Message> {
        let of = |agent: &AgentRecord, it| fingerprint::keyed(&self.config_of(agent), key, &self.config.mysql.user, it);
        self.prove("passwords", |agent| {
            !passwords.iter().any(|it| agent.fingerprints.contains(&of(agent, it)))
        })
    }

    pub(super) fn prove_tls(&self) -> Result<(), Message> {
        self.prove("TLS settings", |agent| !agent.fingerprints.contains(fingerprint::TLS))
    }

    fn agent_pid(&self) -> Result<u32, Message> {
        let Config {
            run_dir, cluster, name, ..
        } = &self.config;
        presence::holder(&LeaseFile::path_in(run_dir, cluster, name)).ok_or_else(|| {
            Message::new("found no agent that manages this server")
                .with_hint("start it, leave observe mode, and run this as root")
        })
    }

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
    pub(super) async fn replication_users(&self, address: &str, all: &Accounts) -> Result<BTreeSet<String>, Message> {
        let cluster = self.cluster();
        let mut users: BTreeSet<String> = cluster
            .agents
            .values()
            .map(|node| node.record.replication_user.clone())
            .collect();
        let password = self.config.mysql.replication.password.reveal();
        for (user, _) in all
            .0
            .iter()
            .filter(|(user, host)| user.starts_with("repl_") && host == "%")
        {
            if !users.contains(user) && self.accepts(address, user, password).await? {
                users.insert(user.clone());
            }
        }
        Ok(users)
    }

    /// Runs account statements on the primary. One that waits for an acknowledgement blocks every login, so a harmless
    /// commit goes first (`docs/internals/hazards.md#16-stuck-commits`).
    /// Returns false if a statement has failed harmlessly.
    pub(super) async fn change_accounts(
        &self,
        primary: &mut LazyConnection,
        all: &[String],
        is_harmless: fn(&MysqlError) -> bool,
    ) -> Result<bool, Message> {
        let mut is_complete = true;
        leave::mark(primary, &self.config.heartbeat.schema).await?;
        for sql in all {
            // No retry: a second RETAIN CURRENT PASSWORD would drop the old password.
            let connection = primary.open(STATEMENT_TIMEOUT).await?;
            let result = connection.run(sql, STATEMENT_TIMEOUT).await;
            is_complete &= result.is_ok();
            result.or_empty_if(is_harmless).map_err(|error| {
                // MySQL may quote the statement.
                let message = error.message();
                let without_statement = match message.text().split_once(" near '") {
                    Some((before, _)) => Message::new(before),
                    None => message,
                };
                without_statement.context("cannot change the accounts")
            })?;
        }
        Ok(is_complete)
    }
}
