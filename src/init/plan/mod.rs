//! Decides what `init` does on this host. The plan is a pure function of what was observed.
//!
//! Every step is planned only if its result is missing. A second run therefore has no steps, and a run that was
//! interrupted continues where it stopped.

mod backup;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::authority::{self, Identity};
use super::layout::{self, Read, config_option};
use super::options::Options;
use super::settings::{replication_user, secrets_path};
use crate::config::{Config, Secret};
use crate::mysql::admin::provision::{self, Server};
use crate::mysql::admin::restored::Leftovers;
use crate::mysql::admin::rotation::CA_FILE;
use crate::mysql::connection::literal;
use mysql_ha_core::eligibility::requirements::{self, Init};
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{AgentRecord, DurabilityMode, Mode};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// The name and library of each plugin that the agent needs.
const PLUGINS: [(&str, &str); 3] = [
    ("rpl_semi_sync_source", "semisync_source.so"),
    ("rpl_semi_sync_replica", "semisync_replica.so"),
    ("clone", "mysql_clone.so"),
];

/// The names of mysqld's first certificate and key, in the data directory.
pub(super) const CERT_FILE: &str = "mysql-ha-cert.pem";
pub(super) const KEY_FILE: &str = "mysql-ha-key.pem";

/// Everything that the plan depends on.
pub(super) struct Input<'a> {
    pub args: &'a Options,
    pub config: &'a Config,
    /// The configuration file.
    pub path: &'a Path,
    /// The content of the configuration file and of the secrets file, if they are new.
    pub agent_yaml: Option<String>,
    pub secrets: Option<String>,
    /// Whether `agent_yaml` replaces that of an earlier run.
    pub is_corrected: bool,
    pub tls: Option<Tls>,
    /// The server, without what came with a backup.
    pub server: &'a Server,
    /// What came with a backup, and the server as it is now.
    pub backup: Option<(&'a Backup, &'a Server)>,
    /// The state of each of [`accounts`] that exists on this server.
    pub accounts: BTreeMap<String, Account>,
    /// The users that a member has to repair, or why it must not.
    pub broken: Result<Vec<String>, Message>,
    pub cluster: &'a ClusterSnapshot,
    /// Why this host cannot log in to the [`primary`] or the donor with the cluster's accounts.
    pub login_error: Option<Message>,
    /// mysqld's `--defaults-file`.
    pub defaults_file: Option<PathBuf>,
    /// `None` unless systemd runs mysqld.
    pub systemd: Option<Systemd>,
    pub read: Read<'a>,
}

/// Why a server with a backup is set up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The server came from another cluster, and starts or joins this one.
    Copy,
    /// A dump has replaced the grant tables of a member.
    Accounts,
}

/// What a server has from a backup.
pub(super) struct Backup {
    pub purpose: Purpose,
    pub leftovers: Leftovers,
    /// Whether `state_dir` describes other data.
    pub discards_state: bool,
    /// The other cluster's keys, certificates and secrets.
    pub files: Vec<PathBuf>,
}

pub(super) struct Tls {
    /// The certificate of the cluster's CA.
    pub ca: String,
    /// A new certificate for this server.
    pub identity: Identity,
    /// Whether the server uses a certificate that mysqld did not generate.
    pub has_certificate: bool,
}

pub(super) struct Systemd {
    /// mysqld's unit.
    pub unit: String,
    /// Whether the files of that unit or of ours have changed since systemd read them.
    pub needs_reload: bool,
    /// The guard, agent and handover units, if they are installed.
    pub units: Option<[String; 3]>,
    /// Whether all three are enabled and active.
    pub started: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Account {
    Ready,
    /// It accepts our password, but lacks its privileges.
    Incomplete,
    /// It rejects our password.
    Foreign,
}

/// How this server relates to the cluster. This follows from the servers' state and not from the options, so the same
/// command is still correct after a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    /// It will be the first primary.
    Primary,
    /// It already replicates from the primary.
    Replica,
    /// It does not replicate yet.
    New,
    /// It is in the cluster's topology.
    Member,
}

/// Has no `Debug`, because files and statements contain passwords.
pub(super) enum Action {
    /// Writes a file that has the owner and group of its directory.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
    },
    /// Runs statements as the administrator. Unless `logged`, they bypass the binary log.
    Sql {
        statements: Vec<String>,
        logged: bool,
    },
    /// Loads and persists [`CERT_FILE`] and [`KEY_FILE`].
    UseCertificate,
    RepairAccounts,
    Remove(PathBuf),
    DiscardState,
    /// Disables every scheduled event. With `true`, the scheduler is on afterwards.
    DisableEvents(bool),
    /// Ends the sessions of the agent's account.
    Reconnect,
    ReloadSystemd,
    /// Stops the first two of the guard, agent and handover units.
    Stop([String; 3]),
    /// Enables and starts the guard, agent and handover units.
    Start([String; 3]),
    Bootstrap,
    /// Runs `rejoin`, with a clone of `donor` if there is one.
    Rejoin {
        donor: Option<String>,
        allow_data_loss: bool,
    },
}

pub(super) struct Step {
    /// What the step does, without secrets.
    pub text: String,
    pub action: Action,
}

pub(super) struct Plan {
    pub role: Role,
    pub steps: Vec<Step>,
    /// Whether an agent runs, or the steps start one.
    pub has_agent: bool,
    /// What is left for the operator.
    pub next: Vec<String>,
}

/// Returns the steps in order.
///
/// # Errors
/// Why `init` must not run here, with a hint.
pub(super) fn plan(input: &Input<'_>) -> Result<Plan, Message> {
    let mut plan = Plan {
        role: role(input)?,
        steps: Vec::new(),
        has_agent: false,
        next: Vec::new(),
    };
    check_role_change(input, plan.role)?;
    check_startup_options(input)?;
    if needs_restart(input) && units(input).is_none() && input.cluster.agents.contains_key(&input.config.name) {
        return Err(
            Message::new("the agent runs with an agent.yaml or a state that this command would replace")
                .with_hint("stop the agent and the guard, and repeat the command"),
        );
    }
    // mysqld is not trusted, and the path goes into a unit that runs as root.
    if input
        .server
        .variable("datadir")
        .contains(|it: char| it.is_control() || "\"\\%".contains(it))
    {
        return Err(
            Message::new("the data directory's path has a quote, backslash, % or control character")
                .with_hint("rename it"),
        );
    }
    // The passwords must be on disk before any account uses them.
    plan.files(input);
    if let Some((backup, server)) = input.backup {
        plan.clean_up(backup, server);
    }
    let options = plan.option_file(input);
    plan.variables(input)?;
    plan.certificate(input)?;
    let broken = if plan.role == Role::Member {
        input.broken.clone()?.join(", ")
    } else {
        String::new()
    };
    if !broken.is_empty() {
        plan.add(format!("repair the MySQL accounts {broken}"), Action::RepairAccounts);
    }
    match input.backup.map(|(backup, _)| backup.purpose) {
        Some(Purpose::Accounts) => plan.add("repair the cluster's MySQL accounts", Action::RepairAccounts),
        Some(Purpose::Copy) => {
            plan.accounts_and_plugins(input, &options)?;
            // A session keeps the privileges of its login.
            plan.add("end the sessions of the old accounts", Action::Reconnect);
        }
        None => plan.accounts_and_plugins(input, &options)?,
    }
    plan.services(input);
    plan.next_steps(input);
    Ok(plan)
}

/// Returns the agent of the writable server, or of a standby's leader, that this host would replicate from.
pub(super) fn primary<'a>(cluster: &'a ClusterSnapshot, me: &str) -> Option<&'a AgentRecord> {
    let is_named = |name: &String| {
        cluster
            .topology
            .record()
            .is_none_or(|it| it.primary.as_ref() == Some(name))
    };
    let is_writable = |agent: &AgentRecord| agent.server.as_ref().is_some_and(|server| server.writable);
    let is_standby = cluster
        .topology
        .record()
        .is_some_and(|topology| topology.standby().is_some());
    let mut agents = cluster.agents.values().map(|node| &node.record);
    agents.find(|agent| agent.name != me && is_named(&agent.name) && (is_standby || is_writable(agent)))
}

/// Returns the user and password of the agent's account, of this host's replication account, and of those for
/// `--replicas`.
pub(super) fn accounts<'a>(args: &Options, config: &'a Config) -> Vec<(String, &'a Secret)> {
    let (mysql, replication) = (&config.mysql, &config.mysql.replication);
    let others = args
        .replicas
        .iter()
        .filter(|name| !is_same_host(name, &config.name))
        .map(|name| replication_user(name));
    let users = std::iter::once(replication.user.clone()).chain(others);
    std::iter::once((mysql.user.clone(), &mysql.password))
        .chain(users.map(|user| (user, &replication.password)))
        .collect()
}

/// Compares two host names, of which one may lack the domain.
pub(super) fn is_same_host(one: &str, other: &str) -> bool {
    one == other || one.split('.').next() == Some(other) || other.split('.').next() == Some(one)
}

fn role(input: &Input<'_>) -> Result<Role, Message> {
    let Input {
        args,
        config,
        server,
        cluster,
        ..
    } = input;
    let (name, uuid) = (&config.name, server.variable("server_uuid"));
    let exists = !matches!(cluster.topology, Node::Absent);
    if input.secrets.is_some() && (exists || !cluster.agents.is_empty()) {
        return Err(
            Message::new(format!("the cluster '{}' already exists in ZooKeeper", config.cluster))
                .with_hint("run 'mysql-ha-agent init --join FILE' with its secrets file, or choose another name"),
        );
    }
    if cluster
        .topology
        .record()
        .and_then(|it| it.members.get(name))
        .is_some_and(|it| it.server_uuid == uuid)
    {
        return match input.is_corrected {
            true => Err(
                Message::new("this host has joined, and its agent.yaml differs from the command")
                    .with_hint("correct the command, or edit the file and restart the agent and the guard"),
            ),
            false => Ok(Role::Member),
        };
    }
    // The configuration or the data directory may be a copy of another member's.
    let copied =
        findings::duplicate_name(cluster, name, uuid).or_else(|| findings::duplicate_uuid(others(input), uuid));
    if let Some(copied) = copied {
        return Err(copied);
    }
    let Some(primary) = primary(cluster, name) else {
        return match server.sources.first() {
            _ if exists => Err(Message::new("the cluster has no writable primary").with_hint("mysql-ha-agent status")),
            Some((source, _)) => Err(
                Message::new(format!("this server replicates from {source}, which has no agent"))
                    .with_hint("run 'mysql-ha-agent init' on the primary first, then use --join here")
                    .with_hint("if this is the primary, run RESET REPLICA ALL")
                    .with_hint("if it is a backup from which a new cluster starts, add --bootstrap"),
            ),
            None if args.join.is_some() => {
                Err(Message::new("the primary's agent is not running")
                    .with_hint("run 'mysql-ha-agent init' there first"))
            }
            None if is_adoptable(server) || args.bootstrap => Ok(Role::Primary),
            None if server.expects_replicas && !server.is_on("read_only") => Err(Message::new(
                "no replica is connected; after a restart or an outage, each waits for its SOURCE_CONNECT_RETRY \
                 (60 s by default)",
            )
            .with_hint("wait, or run STOP REPLICA IO_THREAD and START REPLICA on one, and repeat the command")
            .with_hint("if this server has no replicas, see 'mysql-ha-agent init --help' for a new cluster")),
            None => Err(Message::new("this server has no connected replicas, or is read-only")
                .with_hint("add --bootstrap to start a new cluster from it; this briefly interrupts its writes")),
        };
    };
    joining_role(input, primary)
}

fn is_adoptable(server: &Server) -> bool {
    server.replicas > 0 && !server.is_on("read_only")
}

/// Returns the agents of the other hosts.
fn others<'a>(input: &'a Input<'_>) -> impl Iterator<Item = &'a AgentRecord> {
    input
        .cluster
        .agents
        .values()
        .map(|node| &node.record)
        .filter(|agent| agent.name != input.config.name)
}

fn joining_role(input: &Input<'_>, primary: &AgentRecord) -> Result<Role, Message> {
    let (server, name) = (input.server, &primary.name);
    let has_account = input.accounts.get(&input.config.mysql.user) == Some(&Account::Ready);
    match &server.sources[..] {
        [(source, uuid)] if primary.server.as_ref().is_none_or(|server| server.server_uuid != *uuid) => {
            Err(Message::new(format!(
                "this server replicates from {source} instead of {name}, the primary of the cluster '{}'",
                input.config.cluster
            ))
            .with_hint("check that this is the right cluster's secrets file")
            .with_hint(format!(
                "if it is, change the source to {} (CHANGE REPLICATION SOURCE TO, with SOURCE_AUTO_POSITION=1) \
                 and repeat the command",
                primary.address
            ))
            .with_hint(
                "to have the agent restore a cascade, also add --set replica.sync=false --set \
                 replica.source=MEMBER",
            ))
        }
        // With an outdated password, the advice below would mislead.
        _ if input.login_error.is_some() => Err(input.login_error.clone().unwrap_or_default()),
        [_] if has_account => Ok(Role::Replica),
        [_] => Err(
            Message::new(format!("the agent's account has not arrived from {name}")).with_hint(
                "check the threads and filters in SHOW REPLICA STATUS, and try again when this server has caught \
                 up",
            ),
        ),
        [_, ..] => Err(Message::new("this server has several replication channels").with_hint("remove the extra ones")),
        [] if server.replicas > 0 => Err(Message::new(format!(
            "this server has replicas of its own, but the primary is {name}"
        ))
        .with_hint("check the host")),
        [] if matches!(input.cluster.topology, Node::Absent) => Err(Message::new(format!(
            "{name} is waiting for its replicas"
        ))
        .with_hint(format!(
            "run 'init --join' on one of them first, or 'mysql-ha-agent bootstrap' on {name}"
        ))),
        [] if input.args.clone => {
            match input
                .args
                .from
                .as_ref()
                .filter(|from| !input.cluster.agents.contains_key(*from))
            {
                Some(from) => {
                    Err(Message::new(format!("{from} has no agent in this cluster")).with_hint("correct --from"))
                }
                None => Ok(Role::New),
            }
        }
        // A restored backup has the account and some of the cluster's transactions. So has a former member that now
        // serves another application.
        [] if has_account && !server.variable("gtid_executed").is_empty() => match server.is_on("read_only") {
            true => Ok(Role::New),
            false => Err(
                Message::new("this server is writable and does not replicate").with_hint(format!(
                    "if it is a restored backup of {name}, run SET PERSIST super_read_only=ON and repeat the command"
                )),
            ),
        },
        [] => Err(
            Message::new(format!("this server does not replicate from {name}")).with_hint(format!(
                "add --clone to REPLACE ALL ITS DATA and restart mysqld, or restore a backup of {name}"
            )),
        ),
    }
}

/// Rejects a `bootstrap` or `rejoin` that the configuration forbids. It would fail after all the other steps.
fn check_role_change(input: &Input<'_>, role: Role) -> Result<(), Message> {
    let failover = &input.config.failover;
    let bootstraps = role == Role::Primary && !is_adoptable(input.server);
    if failover.mode == Mode::Observe && (bootstraps || role == Role::New) {
        return Err(
            Message::new("failover.mode is observe, so the agent cannot promote, attach or clone this server")
                .with_hint("set up replication yourself first, or use another failover.mode"),
        );
    }
    if bootstraps && failover.priority == 0 {
        return Err(
            Message::new("failover.priority is 0, so this server cannot be the first primary")
                .with_hint("raise it, or use --bootstrap on another host"),
        );
    }
    Ok(())
}

/// Lists all the settings that need a restart of mysqld at once.
fn check_startup_options(input: &Input<'_>) -> Result<(), Message> {
    let server = input.server;
    let is_loopback = |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let hidden =
        server.variable("bind_address").split(',').all(is_loopback) && !is_loopback(&input.config.mysql.advertise.host);
    let unmet = requirements::unmet(&server.variables, input.config.failover.durability);
    let mut changes: Vec<_> = unmet
        .filter(|row| matches!(row.init, Some(Init::Refuse)))
        .map(|row| row.fix)
        .collect();
    // `check` needs no rule for these two, because it connects to `mysql.advertise`.
    changes.extend(server.is_on("skip_networking").then_some("remove skip_networking"));
    changes.extend(hidden.then_some("set bind_address to an address that the other hosts reach"));
    if changes.is_empty() {
        return Ok(());
    }
    Err(Message::new("mysqld needs other startup options").with_hint(requirements::startup_hint(&changes)))
}

fn units<'a>(input: &'a Input<'_>) -> Option<&'a [String; 3]> {
    input.systemd.as_ref()?.units.as_ref()
}

/// Returns whether the agent and the guard must not go on with what they have read.
fn needs_restart(input: &Input<'_>) -> bool {
    input.is_corrected || input.backup.is_some_and(|(backup, _)| backup.discards_state)
}

fn unfinished_rotation(input: &Input<'_>) -> Option<Message> {
    let published = input
        .cluster
        .agents
        .values()
        .filter_map(|node| node.record.rotation.as_ref());
    findings::unfinished_rotation(published.chain(&input.config.rotation()))
}

fn is_lossless(config: &Config) -> bool {
    config.failover.durability == DurabilityMode::Lossless
}

impl Plan {
    fn add(&mut self, text: impl Into<String>, action: Action) {
        self.steps.push(Step {
            text: text.into(),
            action,
        });
    }

    fn write(&mut self, what: &str, path: PathBuf, text: String, mode: u32) {
        self.add(
            format!("write {} ({what})", path.display()),
            Action::Write { path, text, mode },
        );
    }

    /// Writes a public file unless it exists. Returns whether it is new.
    fn create(&mut self, input: &Input<'_>, what: &str, (path, text): (PathBuf, String)) -> bool {
        let is_new = (input.read)(&path).is_none();
        if is_new {
            self.write(what, path, text, 0o644);
        }
        is_new
    }

    /// Adds statements that affect only this server.
    fn local_sql(&mut self, text: impl Into<String>, statements: Vec<String>) {
        self.add(
            text,
            Action::Sql {
                statements,
                logged: false,
            },
        );
    }

    fn statement(&mut self, sql: String) {
        self.local_sql(sql.clone(), vec![sql]);
    }

    fn files(&mut self, input: &Input<'_>) {
        // Stop first. After an interruption, nothing would show that they run with the old file.
        if let Some(units) = units(input).filter(|_| needs_restart(input)) {
            let why = if input.is_corrected {
                ", to correct agent.yaml"
            } else {
                ""
            };
            self.add(
                format!("stop the agent and the guard{why}"),
                Action::Stop(units.clone()),
            );
        }
        if let Some((backup, _)) = input.backup {
            self.delete_files(input, backup);
        }
        if let Some(text) = &input.secrets {
            self.write(
                "the secrets, for the other hosts",
                secrets_path(input.path),
                text.clone(),
                0o600,
            );
        }
        if let Some(text) = &input.agent_yaml {
            self.write("the agent's configuration", input.path.to_owned(), text.clone(), 0o640);
        }
        if let (Some(tls), Some(files)) = (&input.tls, input.config.mysql.tls()) {
            self.create(input, "the cluster's CA", (files.ca_file.clone(), tls.ca.clone()));
        }
    }

    /// Returns the content that our option file has or will have.
    fn option_file(&mut self, input: &Input<'_>) -> String {
        // The other instances on this host read the same global files.
        let is_instance = layout::instance(input.path).is_some()
            || input.systemd.as_ref().is_some_and(|systemd| systemd.unit.contains('@'));
        let is_shared = is_instance && input.defaults_file.is_none();
        let Some(path) = layout::option_file(input.defaults_file.as_deref(), input.read).filter(|_| !is_shared) else {
            self.next.push(
                "This mysqld has no !includedir of its own. Make sure that its option file has the settings of \
                 /usr/share/mysql-ha-agent/mysql-ha.cnf, except for plugins that mysql.plugin lists."
                    .to_owned(),
            );
            return String::new();
        };
        (input.read)(&path).unwrap_or_else(|| {
            let (lossless, libraries) = (is_lossless(input.config), self.libraries(input));
            let options = layout::options(input.server, lossless, self.is_cloned(input), &libraries);
            self.write("for mysqld's next start", path, options.clone(), 0o644);
            options
        })
    }

    fn is_cloned(&self, input: &Input<'_>) -> bool {
        self.role == Role::New && input.args.clone
    }

    /// On a running replica, INSTALL PLUGIN needs the agent's precautions (`core::durability::plugins`).
    fn installs_plugins(&self) -> bool {
        matches!(self.role, Role::Primary | Role::New)
    }

    /// Returns the plugins for the option file. mysqld logs an error for each that `mysql.plugin` or another option
    /// loads too. A clone replaces that table. The agent can then install semi-sync again, but not the clone plugin.
    fn libraries(&self, input: &Input<'_>) -> Vec<&'static str> {
        let server = input.server;
        let is_wanted = |name: &str| match name {
            "clone" if self.is_cloned(input) => !server.option_plugins.contains(name),
            _ if server.plugins.contains(name) => false,
            // Someone else's `plugin-load` may override our option.
            "clone" => !self.installs_plugins() || server.option_plugins.is_empty(),
            _ => !self.installs_plugins() && !is_lossless(input.config) && !server.has_old_semi_sync(),
        };
        PLUGINS
            .into_iter()
            .filter(|(name, _)| is_wanted(name))
            .map(|(_, library)| library)
            .collect()
    }

    /// Persists the values, because an option file that is read after ours may set others.
    fn variables(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let server = input.server;
        self.gtids(server)?;
        for row in requirements::unmet(&server.variables, input.config.failover.durability) {
            match row.init {
                Some(Init::Persist(value)) => self.statement(format!("SET PERSIST {}={value}", row.variable)),
                Some(Init::PersistOnly(value)) => self.statement(format!("SET PERSIST_ONLY {}={value}", row.variable)),
                Some(Init::Refuse) | None => {}
            }
        }
        // MHA turns this off and purges from cron. It still needs the relay logs while we only observe.
        if server.variable("relay_log_purge") == "OFF" && input.config.failover.mode != Mode::Observe {
            self.statement("SET PERSIST relay_log_purge=ON".to_owned());
        }
        let id = server.variable("server_id").parse().unwrap_or(0);
        let is_taken = findings::duplicate_server_id(others(input), id).is_some();
        // Hosts that join at the same time must not choose the same id, or keep the default, 1.
        let is_standby = self.role == Role::Primary && input.args.share.is_some();
        if (self.role == Role::New || is_standby) && (id <= 1 || is_taken) {
            let id = (crc32fast::hash(server.variable("server_uuid").as_bytes()) >> 1).max(2);
            self.statement(format!("SET PERSIST server_id={id}"));
        }
        Ok(())
    }

    fn gtids(&mut self, server: &Server) -> Result<(), Message> {
        // `gtid_mode` changes only one step at a time.
        const MODES: [&str; 4] = ["OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON"];
        let mode = server.variable("gtid_mode");
        if mode == "ON" {
            return Ok(());
        }
        if server.replicas > 0 || !server.sources.is_empty() {
            return Err(Message::new(format!("gtid_mode is {mode}")).with_hint(
                "enable GTIDs on the whole replica set first; see \"Enabling GTID Transactions Online\" in the \
                 MySQL manual",
            ));
        }
        let modes = MODES
            .into_iter()
            .skip_while(|step| *step != mode)
            .skip(1)
            .map(|step| format!("gtid_mode={step}"));
        let settings = std::iter::once("enforce_gtid_consistency=ON".to_owned()).chain(modes);
        self.local_sql(
            "enable GTIDs",
            settings.map(|setting| format!("SET PERSIST {setting}")).collect(),
        );
        Ok(())
    }

    /// The files go next to those that mysqld generates, where AppArmor and SELinux let it read them.
    fn certificate(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let server = input.server;
        let Some(tls) = &input.tls else {
            // An interrupted join has written agent.yaml. Only the secrets file has the CA's key.
            let uses_our_ca = input
                .config
                .mysql
                .tls()
                .is_some_and(|it| it.ca_file == input.path.with_extension("ca.pem"));
            if uses_our_ca && self.role != Role::Member && !authority::is_issued(&server.certificate) {
                return Err(Message::new("this server has no certificate from the cluster's CA yet")
                    .with_hint("run 'mysql-ha-agent init --join FILE' with the cluster's agent.secrets"));
            }
            return Ok(());
        };
        let path = |name: &str| Path::new(server.variable("datadir")).join(name);
        let is_ours = authority::is_issued(&server.certificate);
        // The files have several CAs during a rotation.
        let has_ca = |text: String| text.contains(tls.ca.trim());
        let is_trusted = input
            .config
            .mysql
            .tls()
            .is_some_and(|files| (input.read)(&files.ca_file).is_none_or(has_ca));
        // The member has moved to another CA since the secrets file was written, or is about to.
        if self.role == Role::Member
            && (unfinished_rotation(input).is_some() || (tls.has_certificate && !(is_ours && is_trusted)))
        {
            return Ok(());
        }
        if !is_trusted {
            return Err(
                Message::new("the CA in the secrets file is not this host's mysql.tls.ca_file")
                    .with_hint("use the secrets file with which this host was set up"),
            );
        }
        // On a new host, the files came with a copy of another member's data directory.
        let is_issued = is_ours && input.agent_yaml.is_none() && (input.read)(Path::new(&server.certificate)).is_some();
        let persisted = (input.read)(&path("mysqld-auto.cnf"));
        let is_persisted =
            persisted.is_some_and(|text| text.contains(server.certificate.rsplit('/').next().unwrap_or_default()));
        if is_issued && is_persisted && (input.read)(&path(CA_FILE)).is_some_and(has_ca) {
            return Ok(());
        }
        if !is_ours && (tls.has_certificate || server.verifies_clients) {
            let hint = match input.args.join {
                Some(_) => "this cluster uses --tls, so return this server to the certificate that mysqld generated",
                None => {
                    "use those instead of --tls, with --set mysql.tls.ca_file=PATH --set mysql.replication.tls=true"
                }
            };
            return Err(
                Message::new("--tls would replace certificates that this server's clients may rely on").with_hint(hint),
            );
        }
        let (host, Identity { certificate, key }) = (&input.config.mysql.advertise.host, tls.identity.clone());
        self.write("mysqld's private key", path(KEY_FILE), key, 0o600);
        self.write(
            &format!("a certificate for {host}"),
            path(CERT_FILE),
            certificate,
            0o644,
        );
        self.write("the cluster's CA", path(CA_FILE), tls.ca.clone(), 0o644);
        self.add("use that certificate for new TLS connections", Action::UseCertificate);
        Ok(())
    }

    /// Only the primary logs accounts, and its replicas receive them. A new server gets unlogged ones, which let its
    /// agent clone the primary. No server gets an errant GTID.
    fn accounts_and_plugins(&mut self, input: &Input<'_>, options: &str) -> Result<(), Message> {
        let (server, first) = (input.server, self.steps.len());
        self.accounts(input)?;
        if self.installs_plugins() {
            self.plugins(server);
            let loads = |library: &str| {
                options
                    .lines()
                    .any(|line| line.starts_with("plugin") && line.ends_with(library))
            };
            let twice: Vec<String> = PLUGINS
                .iter()
                .filter(|(_, library)| loads(library))
                .map(|(name, _)| literal(name))
                .collect();
            // The plugins stay loaded, and count as `option_plugins` from then on.
            if !twice.is_empty() && server.option_plugins.is_empty() && !self.is_cloned(input) {
                let sql = format!("DELETE FROM mysql.plugin WHERE name IN ({})", twice.join(", "));
                self.local_sql(format!("{sql} (the option file loads it)"), vec![sql]);
            }
        }
        let lifted = self.steps.len() > first && server.is_on("super_read_only");
        if lifted {
            self.statement("SET GLOBAL super_read_only=OFF".to_owned());
            self.steps[first..].rotate_right(1);
        }
        // `read_only` alone lets administrators write, so the agents would count this server as a second writer.
        if lifted || (matches!(self.role, Role::Replica | Role::New) && !server.is_on("super_read_only")) {
            // Another tool may promote an observed server, and no agent would make it writable after a restart.
            let scope = if input.config.failover.mode == Mode::Observe {
                "GLOBAL"
            } else {
                "PERSIST"
            };
            self.statement(format!("SET {scope} super_read_only=ON"));
        }
        Ok(())
    }

    fn accounts(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let wanted = accounts(input.args, input.config);
        let is_named = input
            .cluster
            .topology
            .record()
            .is_some_and(|it| it.primary.as_ref() == Some(&input.config.name));
        let is_primary =
            self.role == Role::Primary || (self.role == Role::Member && is_named && !input.server.is_on("read_only"));
        let (mysql, plaintext) = (&input.config.mysql, &input.server.plaintext_users);
        // In a running cluster, `rotate` adds the requirement once every member uses TLS.
        let requires_tls = match self.role {
            Role::Member => {
                mysql.tls().is_some() && mysql.replication.tls == Some(true) && !plaintext.contains(&mysql.user)
            }
            _ => input.tls.is_some(),
        };
        let broken = input
            .broken
            .as_deref()
            .ok()
            .filter(|_| self.role == Role::Member)
            .unwrap_or_default();
        let mut users = Vec::new();
        let mut statements = Vec::new();
        for (index, (user, password)) in wanted.iter().enumerate() {
            let is_agent = index == 0;
            if wanted[..index].iter().any(|(earlier, _)| earlier == user) {
                return Err(
                    Message::new(format!("two hosts would share the account {user}")).with_hint(
                        "list host names that differ before their first dot in --replicas, or choose others with --set \
                         name=NAME",
                    ),
                );
            }
            let is_shadowed = input
                .server
                .accounts
                .iter()
                .any(|(name, host)| name == user && host != "%");
            match input.accounts.get(user) {
                _ if broken.contains(user) => continue,
                Some(Account::Ready) if requires_tls && is_primary && plaintext.contains(user) => {}
                Some(Account::Ready) => continue,
                // An eviction may have locked it.
                Some(Account::Foreign) if self.role == Role::Member => continue,
                // An earlier run may have created it, and the clone replaces it anyway.
                Some(Account::Foreign) if self.is_cloned(input) && !is_shadowed => {
                    let (user, password) = (literal(user), literal(password.reveal()));
                    statements.push(format!("ALTER USER {user}@'%' IDENTIFIED BY {password} ACCOUNT UNLOCK"));
                }
                Some(Account::Foreign) => {
                    let other = if is_agent {
                        "--set mysql.user=NAME"
                    } else {
                        "another name for that host"
                    };
                    return Err(
                        Message::new(format!("the MySQL account {user} exists and has another password"))
                            .with_hint(format!("drop it, or use {other}")),
                    );
                }
                _ if is_primary || self.role == Role::New => {}
                // It exists on the primary, and replication will bring it.
                _ if self.role == Role::Replica || !broken.is_empty() => continue,
                _ => {
                    return Err(Message::new(format!("the account {user} is missing"))
                        .with_hint("run this command on the primary"));
                }
            }
            users.push(user.as_str());
            statements.extend(match is_agent {
                true => provision::agent_account(user, password.reveal(), &input.config.heartbeat.schema),
                false => provision::replication_account(user, password.reveal()),
            });
            if requires_tls {
                statements.extend(
                    provision::local_account(user, password.reveal())
                        .into_iter()
                        .filter(|_| is_agent),
                );
                statements.push(format!("ALTER USER {}@'%' REQUIRE SSL", literal(user)));
            }
        }
        // A new account would get only one of the two passwords.
        if let Some(rotation) = unfinished_rotation(input).filter(|_| is_primary && !users.is_empty()) {
            return Err(rotation);
        }
        if !users.is_empty() {
            let scope = if is_primary { "replicated" } else { "not logged" };
            let text = format!("create the MySQL accounts {} ({scope})", users.join(", "));
            self.add(
                text,
                Action::Sql {
                    statements,
                    logged: is_primary,
                },
            );
        }
        Ok(())
    }

    fn plugins(&mut self, server: &Server) {
        // Semi-sync plugins of the old and the new generation cannot be mixed.
        let is_old = server.has_old_semi_sync();
        let plugins = PLUGINS.into_iter().filter(|(name, _)| !is_old || *name == "clone");
        let (mut names, mut statements) = (Vec::new(), Vec::new());
        for (name, library) in plugins.filter(|(name, _)| !server.plugins.contains(*name)) {
            names.push(name);
            statements.push(format!("INSTALL PLUGIN {name} SONAME '{library}'"));
            // my.cnf may enable semi-sync, and commits would then wait for replicas that do not acknowledge yet.
            statements.extend((name != "clone").then(|| format!("SET GLOBAL {name}_enabled=OFF")));
        }
        if !names.is_empty() {
            self.local_sql(format!("load the plugins {}", names.join(", ")), statements);
        }
    }

    fn services(&mut self, input: &Input<'_>) {
        self.has_agent = input.cluster.agents.contains_key(&input.config.name);
        if let Some(systemd) = &input.systemd {
            let mut changed = systemd.needs_reload;
            if input.config.failover.mode == Mode::Observe {
                self.next
                    .push("When you have left observe mode, run 'mysql-ha-agent init' again.".to_owned());
            } else {
                let [start, stop] = layout::mysqld_drop_ins(&systemd.unit, input.path);
                changed |= self.create(input, "rewind after a crash", start);
                changed |= self.create(input, "switch over before a stop", stop);
            }
            let datadir = input.server.variable("datadir");
            if let Some(drop_in) = systemd
                .units
                .as_ref()
                .and_then(|[_, agent, _]| layout::datadir_drop_in(agent, datadir))
            {
                changed |= self.create(input, "access to the data directory", drop_in);
            }
            if changed {
                self.add("systemctl daemon-reload", Action::ReloadSystemd);
            }
            if let Some(units) = systemd
                .units
                .as_ref()
                .filter(|_| !systemd.started || needs_restart(input))
            {
                self.add(
                    format!("enable and start {}", units.join(", ")),
                    Action::Start(units.clone()),
                );
            }
            self.has_agent |= systemd.units.is_some();
        }
        if !self.has_agent {
            let option = config_option(input.path);
            self.next.push(format!(
                "Found no systemd units for this server. Run these as services, then repeat this command:\n  \
                 mysql-ha-agent guard{option}\n  mysql-ha-agent run{option}"
            ));
        } else if self.role == Role::Primary && !is_adoptable(input.server) {
            self.add(
                "make this server the first primary; this briefly interrupts its writes",
                Action::Bootstrap,
            );
        } else if let (Role::New, Some(primary)) = (self.role, primary(input.cluster, &input.config.name)) {
            let donor = input
                .args
                .clone
                .then(|| input.args.from.clone().unwrap_or_else(|| primary.name.clone()));
            let text = match &donor {
                Some(donor) => format!("REPLACE ALL DATA on this server with a clone of {donor}, and restart mysqld"),
                None => format!("replicate from {}", primary.name),
            };
            self.add(
                text,
                Action::Rejoin {
                    donor,
                    allow_data_loss: input.args.allow_data_loss,
                },
            );
        }
    }

    fn next_steps(&mut self, input: &Input<'_>) {
        let (config, option) = (input.config, config_option(input.path));
        let joined = || input.cluster.agents.keys().chain([&config.name]);
        let waiting = |name: &&String| !joined().any(|member| is_same_host(member, name));
        let hosts: Vec<&str> = input.args.replicas.iter().filter(waiting).map(String::as_str).collect();
        if self.role == Role::Primary || !hosts.is_empty() {
            let secrets = secrets_path(input.path);
            let has_secrets = input.secrets.is_some() || (input.read)(&secrets).is_some();
            // A new host needs a certificate, and agent.yaml lacks the CA's key.
            let is_elsewhere = !has_secrets && authority::is_issued(&input.server.certificate);
            let file = if has_secrets || is_elsewhere {
                secrets.as_path()
            } else {
                input.path
            };
            let from = if is_elsewhere {
                " from the host that ran the first init or the last rotate"
            } else {
                ""
            };
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let hosts = if hosts.is_empty() {
                "each other host".to_owned()
            } else {
                hosts.join(", ")
            };
            let clone = if self.role == Role::Primary && is_adoptable(input.server) {
                ""
            } else {
                " --clone"
            };
            let join = format!("mysql-ha-agent init --join {name}{clone}");
            // The accounts of a standby's hosts are created by the same command.
            self.next
                .push(match self.role == Role::Member && input.args.share.is_none() {
                    true => format!(
                        "Copy {}{from} to {hosts}. To make them a standby cluster (docs/guides/standby.md), run on the \
                     first:\n  mysql-ha-agent init --share {name} --cluster NAME --zookeeper HOSTS --replicas OTHERS \
                     --bootstrap\nTo add them to this cluster instead, run on each:\n  {join}",
                        file.display()
                    ),
                    false => format!("Copy {}{from} to {hosts}, and run there:\n  {join}", file.display()),
                });
        }
        if input.args.share.is_some() && input.cluster.topology.record().is_none_or(|it| it.link.is_none()) {
            let follow = format!("mysql-ha-agent standby follow SOURCE --zookeeper HOSTS{option}");
            self.next.push(format!(
                "When all hosts have joined, make this cluster the standby:\n  {follow}"
            ));
        }
        self.next.push(format!(
            "Some warnings are normal until all hosts have joined. Then wait for 'failover ready' in:\n  mysql-ha-agent status{option}"
        ));
        if let Some(listen) = &config.http.listen {
            let (host, port) = (&config.mysql.advertise.host, listen.port);
            self.next.push(match listen.host.parse::<IpAddr>() {
                Ok(ip) if ip.is_loopback() => format!(
                    "The dashboard is at http://localhost:{port}/ui. To open it from another machine, run there:\n  \
                     ssh -N -L {port}:{listen} {host}"
                ),
                Ok(ip) if ip.is_unspecified() => format!("The dashboard is at http://{host}:{port}/ui"),
                _ => format!("The dashboard is at http://{listen}/ui"),
            });
        }
    }
}

#[cfg(test)]
mod tests;
