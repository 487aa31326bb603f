//! Inspects the local server, its host and the primary. Changes nothing.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mysql_ha_topology::tls::files::Files;
use rustix::fs::{MemfdFlags, memfd_create};

use super::layout;
use super::plan::{Account, Input, Systemd, is_same_host};
use super::settings::{SIGNATURE, Settings, replication_user};
use crate::config::{Config, Secret};
use crate::local_server::target::{account, own_target};
use crate::mysql::admin::clone_checks;
use crate::mysql::admin::grants;
use crate::mysql::admin::provision::{self, Server};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, LazyConnection, Location, STATEMENT_TIMEOUT, Target};
use crate::mysql::facts::{self, Reading};
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::os::systemd::systemctl::Systemctl;
use crate::store;
use mysql_ha_core::eligibility::filters::{heartbeat_not_applied, heartbeat_not_logged};
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::rejoin::Recipient;
use mysql_ha_core::recovery::gate::{self, Cleared, Donor};

/// `lock_wait_timeout` in seconds. `super_read_only` waits for the applier's transactions.
pub(super) const LOCK_WAIT: u64 = 10;

fn read_optional(path: &Path) -> Result<Option<String>, Message> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(Message::new(format!("cannot read {}: {error}", path.display())).with_hint("run this command as root"))
        }
    }
}

fn read_required(path: &Path) -> Result<String, Message> {
    read_optional(path)?
        .ok_or_else(|| Message::new(format!("{} does not exist", path.display())).with_hint("check the path"))
}

/// Reads a configuration or secrets file, if it exists.
pub(crate) fn settings(path: &Path) -> Result<Option<Settings>, Message> {
    read_optional(path)?.map(|text| parse(path, &text)).transpose()
}

/// Returns whether `init` wrote this configuration, and no agent has managed the server with it yet.
pub(super) fn is_provisional(config: &Config, path: &Path) -> bool {
    std::fs::read_to_string(path).is_ok_and(|text| text.starts_with(SIGNATURE))
        && store::member(&config.state_dir)
            .try_read()
            .is_ok_and(|member| member.is_none_or(|member| !member.adopted))
}

fn parse(path: &Path, text: &str) -> Result<Settings, Message> {
    Settings::parse(text).map_err(|why| why.context(path.display()))
}

/// Reads the file of `--join`, which may be a pipe.
pub(crate) fn secrets(path: &Path) -> Result<Settings, Message> {
    if std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0) {
        return Err(Message::new(format!("{} is readable by all users", path.display()))
            .with_hint(format!("chmod 600 {}", path.display())));
    }
    // /dev/stdin cannot be opened if it is a socket, or another user's pipe.
    let text = if path == Path::new("/dev/stdin") {
        read_stdin()?
    } else {
        read_required(path)?
    };
    let secrets = parse(path, &text)?;
    if secrets.text("cluster").is_none() {
        return Err(
            Message::new(format!("{} is empty or is not a secrets file", path.display())).with_hint(
                "check the command that copies agent.secrets from the first host, where only root can read it",
            ),
        );
    }
    Ok(secrets)
}

fn read_stdin() -> Result<String, Message> {
    if std::io::stdin().is_terminal() {
        return Err(Message::new("/dev/stdin is a terminal").with_hint("pipe the secrets file into this command"));
    }
    std::io::read_to_string(std::io::stdin()).map_err(|error| Message::new(format!("cannot read /dev/stdin: {error}")))
}

/// Returns the administrator's client options, from `defaults_file` or `~/.my.cnf`.
pub(crate) fn login(defaults_file: Option<&Path>) -> Result<BTreeMap<String, String>, Message> {
    let text = match defaults_file {
        Some(path) => read_required(path)?,
        None => read_optional(&std::env::home_dir().unwrap_or_default().join(".my.cnf"))?.unwrap_or_default(),
    };
    Ok(provision::client_options(&text))
}

/// Returns the administrator's account on the local server. `login` is the result of [`login`].
pub(crate) fn administrator(config: &Config, login: &BTreeMap<String, String>) -> Target {
    let (user, password) = (login.get("user").map_or("root", String::as_str), login.get("password"));
    Target::new(
        own_target(config).location().clone(),
        user,
        password.map_or("", String::as_str),
    )
}

pub(crate) fn unreachable(error: MysqlError) -> SubcommandError {
    let hint = "put an administrator's user and password under [client] in ~/.my.cnf, or use --defaults-file";
    let message = match error {
        MysqlError::AccessDenied { at, message } => Message::new(message).context(at).with_hint(hint),
        error => error.message(),
    };
    SubcommandError::new(Exit::MysqlUnreachable, message)
}

/// Reads the local server. Refuses one that is not supported.
pub(crate) async fn server(admin: &mut Connection) -> Result<Server, SubcommandError> {
    provision::read(admin).await.map_err(unreachable)?.map_err(refused)
}

/// Splits an entry of `--replicas` into the member's name and its host.
pub(super) fn name_and_host(entry: &str) -> (&str, &str) {
    entry.split_once('=').unwrap_or((entry, entry))
}

/// Fails unless the `replicas` that would get an account resolve, and the addresses in a new configuration.
pub(super) async fn resolve(
    replicas: &[String],
    config: &Config,
    server: &Server,
    is_new: bool,
) -> Result<(), Message> {
    // The other ZooKeeper servers would hide a typo until one of them fails.
    for host in config
        .zookeeper
        .hosts
        .iter()
        .filter(|_| is_new)
        .map(ToString::to_string)
    {
        if let Err(error) = tokio::net::lookup_host(&host).await {
            return Err(
                Message::new(format!("cannot resolve the ZooKeeper server {host}: {error}"))
                    .with_hint("check the name and DNS"),
            );
        }
    }
    let resolves = async |host: &str| tokio::net::lookup_host((host, 0)).await.is_ok();
    let own = &config.mysql.advertise.host;
    if is_new && !resolves(own).await {
        return Err(Message::new(format!("cannot resolve {own}, this server's address"))
            .with_hint("add --set mysql.advertise=HOST:PORT"));
    }
    let mut unknown = Vec::new();
    for (name, host) in replicas.iter().map(|entry| name_and_host(entry)) {
        let exists = server.accounts.iter().any(|(user, _)| *user == replication_user(name));
        if exists || is_same_host(name, &config.name) {
            continue;
        }
        if name.is_empty() || name.parse::<IpAddr>().is_ok() {
            return Err(Message::new(format!("--replicas: '{name}' is not a member's name"))
                .with_hint("give a host name or NAME=ADDRESS"));
        }
        if !resolves(host).await {
            unknown.push(host);
        }
    }
    match unknown.join(", ").as_str() {
        "" => Ok(()),
        hosts => Err(Message::new(format!("--replicas: cannot resolve {hosts}"))
            .with_hint("check the spelling and DNS")
            .with_hint("if a member's name is not a host name, give NAME=ADDRESS")),
    }
}

/// Fails for a filter that drops the heartbeat. Such filters usually keep the new accounts from the replicas too.
pub(super) async fn filters(config: &Config, admin: Target) -> Result<(), Message> {
    let schema = &config.heartbeat.schema;
    // A server without GTIDs cannot be read yet. `check` reports its filters later.
    let Ok(Reading::Facts(facts)) = facts::once(&mut LazyConnection::new(admin), schema, STATEMENT_TIMEOUT).await
    else {
        return Ok(());
    };
    let problem = heartbeat_not_logged(&facts.log_filters, schema)
        .or_else(|| heartbeat_not_applied(facts.replication_filters(), schema));
    problem.map_or(Ok(()), Err)
}

/// Logs in to the local server with each of the `wanted` accounts that exists.
pub(super) async fn accounts(
    config: &Config,
    server: &Server,
    wanted: &[(String, &Secret)],
) -> Result<BTreeMap<String, Account>, MysqlError> {
    let mut accounts = BTreeMap::new();
    for (user, password) in wanted
        .iter()
        .filter(|(user, _)| server.accounts.iter().any(|(name, _)| name == user))
    {
        let target = account(config, own_target(config).location().clone(), user, password);
        // `grants.sql` gives both kinds of account this privilege, at the end.
        let state = match grants::of_session(&mut LazyConnection::new(target), STATEMENT_TIMEOUT).await {
            Ok(grants) if grants.has("REPLICATION SLAVE") => Account::Ready,
            Ok(_) => Account::Incomplete,
            // The socket has no TLS. `init` adds the requirement last, and only once the agent's account works.
            Err(MysqlError::AccessDenied { .. })
                if !server.plaintext_users.contains(user)
                    && accounts.get(&config.mysql.user) == Some(&Account::Ready) =>
            {
                Account::Ready
            }
            Err(MysqlError::AccessDenied { .. }) => Account::Foreign,
            // A limit or `offline_mode`, which `repair` and `check` deal with.
            Err(error) if !error.is_connection_broken() => Account::Ready,
            Err(error) => return Err(error),
        };
        accounts.insert(user.clone(), state);
    }
    Ok(accounts)
}

/// Tests the agent's account on the primary and on the clone's donor, and this host's replication account on the
/// primary. `ca` is the cluster's CA, which may not be on disk yet.
pub(super) async fn logins(
    config: &Config,
    primary: &AgentRecord,
    donor: Option<&AgentRecord>,
    ca: Option<&str>,
) -> Result<(), Message> {
    let ca = ca
        .map(in_memory)
        .transpose()
        .map_err(|error| format!("cannot load the CA: {error}"))?;
    let try_login = async |peer: &AgentRecord, user: &str, password: &Secret, hints: &[String]| {
        let name = &peer.name;
        let target = peer_target(config, peer, user, password, ca.as_ref())?;
        target
            .try_replica_login(None, STATEMENT_TIMEOUT)
            .await
            .map_err(|error| match error {
                MysqlError::AccessDenied { .. } => {
                    let denied = Message::new(format!("{name} denies access to the account {user}"));
                    hints.iter().fold(denied, Message::with_hint)
                }
                error => error
                    .message()
                    .map_text(|why| format!("cannot reach {name} at {why}"))
                    .with_hint(format!("check the firewall, and mysql.advertise on {name}")),
            })
    };
    for peer in std::iter::once(primary).chain(donor) {
        let hint = format!(
            "use the current secrets file; its mysql.password must be that in {}'s agent.yaml",
            peer.name
        );
        try_login(peer, config.mysql.user.as_str(), &config.mysql.password, &[hint]).await?;
    }
    let (name, replication) = (&primary.name, &config.mysql.replication);
    let hints = [
        format!("run 'mysql-ha-agent init --replicas {}' on {name}", config.name),
        format!("if you have, copy mysql.replication.password from {name}'s agent.yaml into the secrets file"),
    ];
    try_login(primary, replication.user.as_str(), &replication.password, &hints).await
}

pub(crate) fn in_memory(text: &str) -> std::io::Result<std::fs::File> {
    let mut file = std::fs::File::from(memfd_create("ca", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Returns an account on another member. `ca` stands in for `mysql.tls.ca_file`, which may not be written yet.
fn peer_target(
    config: &Config,
    peer: &AgentRecord,
    user: &str,
    password: &Secret,
    ca: Option<&std::fs::File>,
) -> Result<Target, Message> {
    let location = Location::tcp(&peer.address)?;
    let target = account(config, location, user, password);
    let Some(file) = ca else { return Ok(target) };
    Ok(target.with_tls(Files::new(
        "mysql.tls",
        format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
        None,
    )))
}

/// Asks the gate whether the local server, which `admin` logs in to, may become a clone of `donor`.
pub(super) async fn clone(
    input: &Input<'_>,
    admin: &Target,
    donor: &AgentRecord,
    ca: Option<&str>,
) -> Result<Cleared, Message> {
    let Input {
        config, cluster, args, ..
    } = input;
    let mut plan = gate::plan(cluster, findings::topology(cluster)?, &config.name, &Donor::of(donor));
    plan.allow_data_loss = args.allow_data_loss;
    // It may only have a member's name.
    plan.recipient = Recipient::Unmanaged;

    let ca = ca
        .map(in_memory)
        .transpose()
        .map_err(|error| format!("cannot load the CA: {error}"))?;
    let donor = peer_target(config, donor, &config.mysql.user, &config.mysql.password, ca.as_ref())?;
    clone_checks::check(&plan, admin, &donor, &config.heartbeat.schema)
        .await
        .map_err(Message::from)
}

/// Returns the `--defaults-file` of the process `pid`.
pub(super) fn defaults_file(pid: i32) -> Option<PathBuf> {
    let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    line.split('\0')
        .find_map(|argument| argument.strip_prefix("--defaults-file="))
        .map(PathBuf::from)
}

/// Returns the service whose main process is `pid`.
pub(super) async fn unit_of(pid: i32) -> Option<String> {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let unit = groups
        .lines()
        .filter_map(|line| line.rsplit('/').next())
        .find(|name| name.ends_with(".service"))?;
    (Systemctl::default().property(unit, "MainPID").await? == pid.to_string()).then(|| unit.to_owned())
}

/// Reads the state of mysqld's `unit`, and of the units for the configuration at `path`.
pub(super) async fn systemd(unit: String, path: &Path) -> Systemd {
    let has = async |unit: &str, name: &str, value: &str| {
        Systemctl::default()
            .property(unit, name)
            .await
            .is_some_and(|found| found == value)
    };
    let units = layout::units(path);
    let (mut installed, mut started) = (true, true);
    let mut needs_reload = has(&unit, "NeedDaemonReload", "yes").await;
    for own in units.iter().flatten() {
        installed &= has(own, "LoadState", "loaded").await;
        started &= has(own, "UnitFileState", "enabled").await && has(own, "ActiveState", "active").await;
        needs_reload |= has(own, "NeedDaemonReload", "yes").await;
    }
    Systemd {
        unit,
        needs_reload,
        units: units.filter(|_| installed),
        started,
    }
}
