//! Inspects the local server, its host and the primary. Changes nothing.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mysql_ha_topology::tls::files::Files;
use rustix::fs::{MemfdFlags, memfd_create};

use super::layout::{self, Units};
use super::plan::{Account, Input, Systemd, WantedAccount, is_same_host};
use super::settings::{SIGNATURE, Settings, replication_user};
use crate::config::{Config, HostPort, Secret};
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
use mysql_ha_core::model::password;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::rejoin::Recipient;
use mysql_ha_core::recovery::gate::{self, Cleared, Donor};

/// `lock_wait_timeout` in seconds. `super_read_only` waits for the applier's transactions.
pub(super) const LOCK_WAIT: u64 = 10;

/// Where a container keeps the password that root has now.
pub(crate) const CONTAINER_ROOT_PASSWORD: &str = "/var/lib/mysql-ha-agent/config/root.password";

/// The permission bit that lets all users read a file.
const WORLD_READABLE: u32 = 0o004;

pub(super) fn read_optional(path: &Path) -> Result<Option<String>, Message> {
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
    let is_from_init = std::fs::read_to_string(path).is_ok_and(|text| text.starts_with(SIGNATURE));
    if !is_from_init {
        return false;
    }

    match store::member(&config.state_dir).try_read() {
        Ok(Some(member)) => !member.adopted,
        Ok(None) => true,
        Err(_) => false,
    }
}

fn parse(path: &Path, text: &str) -> Result<Settings, Message> {
    Settings::parse(text).map_err(|why| why.context(path.display()))
}

/// Reads a file with secrets that the operator has copied. It may be a pipe.
pub(super) fn private_settings(path: &Path) -> Result<Settings, Message> {
    if std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & WORLD_READABLE != 0) {
        return Err(Message::new(format!("{} is readable by all users", path.display()))
            .with_hint(format!("chmod 600 {}", path.display())));
    }

    // /dev/stdin cannot be opened if it is a socket, or another user's pipe.
    let text = if path == Path::new("/dev/stdin") {
        read_stdin()?
    } else {
        read_required(path)?
    };

    parse(path, &text)
}

/// Reads a cluster's secrets from the file of `--join`.
pub(crate) fn secrets(path: &Path) -> Result<Settings, Message> {
    let secrets = private_settings(path)?;
    if !secrets.list("servers").is_empty() {
        let problem = format!(
            "{} has the secrets of ZooKeeper's ensemble, not of a cluster",
            path.display()
        );
        return Err(Message::new(problem).with_hint("use agent.secrets, or add --ensemble"));
    }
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

/// Returns the administrator's client options, from `defaults_file`, `~/.my.cnf` or a container's password file.
pub(crate) fn login(defaults_file: Option<&Path>) -> Result<BTreeMap<String, String>, Message> {
    if let Some(path) = defaults_file {
        return Ok(provision::client_options(&read_required(path)?));
    }

    let option_file = std::env::home_dir().unwrap_or_default().join(".my.cnf");
    default_login(&option_file, Path::new(CONTAINER_ROOT_PASSWORD))
}

fn default_login(option_file: &Path, root_password: &Path) -> Result<BTreeMap<String, String>, Message> {
    // `exists` is also false if a container's user cannot enter its home directory.
    if !option_file.exists() && root_password.exists() {
        let text = read_required(root_password)?;
        return Ok(BTreeMap::from([(
            "password".to_owned(),
            password::in_file(&text).to_owned(),
        )]));
    }

    let text = read_optional(option_file)?.unwrap_or_default();
    Ok(provision::client_options(&text))
}

/// Returns the administrator's account on the local server. `login` is the result of [`login`].
pub(crate) fn administrator(config: &Config, login: &BTreeMap<String, String>) -> Target {
    let user = login.get("user").map_or("root", String::as_str);
    let password = login.get("password").map_or("", String::as_str);
    Target::new(own_target(config).location().clone(), user, password)
}

/// Returns the subcommand's error for a failure of the administrator's connection.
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

/// Fails unless every ZooKeeper server resolves. The others would hide a typo until one of them fails.
pub(super) async fn resolve_zookeeper(hosts: &[HostPort]) -> Result<(), Message> {
    for host in hosts.iter().map(ToString::to_string) {
        if let Err(error) = tokio::net::lookup_host(&host).await {
            return Err(
                Message::new(format!("cannot resolve the ZooKeeper server {host}: {error}"))
                    .with_hint("check the name and DNS"),
            );
        }
    }
    Ok(())
}

/// Fails unless every ZooKeeper server and this server's own address resolve.
pub(super) async fn resolve_config(config: &Config) -> Result<(), Message> {
    resolve_zookeeper(&config.zookeeper.hosts).await?;

    let own = &config.mysql.advertise.host;
    if !resolves(own).await {
        return Err(Message::new(format!("cannot resolve {own}, this server's address"))
            .with_hint("add --set mysql.advertise=HOST:PORT"));
    }
    Ok(())
}

/// Fails unless each entry of `--replicas` that would get an account has a valid name and a host that resolves.
pub(super) async fn resolve_replicas(entries: &[String], config: &Config, server: &Server) -> Result<(), Message> {
    let mut unresolved = Vec::new();
    for entry in entries {
        let (name, host) = name_and_host(entry);
        if has_user(server, &replication_user(name)) || is_same_host(name, &config.name) {
            continue;
        }

        if name.is_empty() || name.parse::<IpAddr>().is_ok() {
            return Err(Message::new(format!("--replicas: '{name}' is not a member's name"))
                .with_hint("give a host name or NAME=ADDRESS"));
        }
        if !resolves(host).await {
            unresolved.push(host);
        }
    }

    let hosts = unresolved.join(", ");
    if hosts.is_empty() {
        return Ok(());
    }
    Err(Message::new(format!("--replicas: cannot resolve {hosts}"))
        .with_hint("check the spelling and DNS")
        .with_hint("if a member's name is not a host name, give NAME=ADDRESS"))
}

async fn resolves(host: &str) -> bool {
    tokio::net::lookup_host((host, 0)).await.is_ok()
}

/// Returns whether `server` has an account for `user`, with any host.
pub(super) fn has_user(server: &Server, user: &str) -> bool {
    server.accounts.iter().any(|(name, _)| name == user)
}

/// Fails for a filter that drops the heartbeat. Such filters usually keep the new accounts from the replicas too.
pub(super) async fn check_filters(config: &Config, admin: Target) -> Result<(), Message> {
    let schema = &config.heartbeat.schema;
    let reading = facts::once(&mut LazyConnection::new(admin), schema, STATEMENT_TIMEOUT).await;
    // A server without GTIDs cannot be read yet. `check` reports its filters later.
    let Ok(Reading::Facts(facts)) = reading else {
        return Ok(());
    };

    if let Some(problem) = heartbeat_not_logged(&facts.log_filters, schema) {
        return Err(problem);
    }
    if let Some(problem) = heartbeat_not_applied(facts.replication_filters(), schema) {
        return Err(problem);
    }
    Ok(())
}

/// Logs in to the local server with each of the `wanted` accounts that exists. Returns their states by user.
pub(super) async fn accounts(
    config: &Config,
    server: &Server,
    wanted: &[WantedAccount<'_>],
) -> Result<BTreeMap<String, Account>, MysqlError> {
    let mut accounts = BTreeMap::new();
    for WantedAccount { user, password, .. } in wanted {
        if !has_user(server, user) {
            continue;
        }

        let requires_tls = !server.plaintext_users.contains(user);
        let agent_account_works = accounts.get(&config.mysql.user) == Some(&Account::Ready);
        let target = account(config, own_target(config).location().clone(), user, password);
        let state = match grants::of_session(&mut LazyConnection::new(target), STATEMENT_TIMEOUT).await {
            // `grants.sql` gives both kinds of account these privileges, at the end.
            Ok(grants) if grants.has("REPLICATION SLAVE") && grants.has("CONNECTION_ADMIN") => Account::Ready,
            Ok(_) => Account::Incomplete,
            // The socket has no TLS. `init` adds the requirement last, and only once the agent's account works.
            Err(MysqlError::AccessDenied { .. }) if requires_tls && agent_account_works => Account::Ready,
            Err(MysqlError::AccessDenied { .. }) => Account::Foreign,
            // The cause is a resource limit or `offline_mode`, which `repair` and `check` deal with.
            Err(error) if !error.is_connection_broken() => Account::Ready,
            Err(error) => return Err(error),
        };
        accounts.insert(user.clone(), state);
    }
    Ok(accounts)
}

/// Tests the agent's account on the primary and on the clone's donor, and this host's replication account on the
/// primary. `ca` is the cluster's CA, which may not be on disk yet.
pub(super) async fn check_logins(
    config: &Config,
    primary: &AgentRecord,
    donor: Option<&AgentRecord>,
    ca: Option<&str>,
) -> Result<(), Message> {
    let ca = load_ca(ca)?;

    for peer in std::iter::once(primary).chain(donor) {
        let target = peer_target(config, peer, &config.mysql.user, &config.mysql.password, ca.as_ref())?;
        let hint = format!(
            "use the current secrets file; its mysql.password must be that in {}'s agent.yaml",
            peer.name
        );
        check_login(&peer.name, &target, &[hint]).await?;
    }

    let name = &primary.name;
    let replication = &config.mysql.replication;
    let target = peer_target(config, primary, &replication.user, &replication.password, ca.as_ref())?;
    let hints = [
        format!("run 'mysql-ha-agent init --replicas {}' on {name}", config.name),
        format!("if you have, copy mysql.replication.password from {name}'s agent.yaml into the secrets file"),
    ];
    check_login(name, &target, &hints).await
}

/// Logs in to `target` on the member `name`, as a replica would.
async fn check_login(name: &str, target: &Target, hints_if_denied: &[String]) -> Result<(), Message> {
    match target.clone().try_replica_login(None, STATEMENT_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(MysqlError::AccessDenied { .. }) => {
            let user = target.user();
            let denied = Message::new(format!("{name} denies access to the account {user}"));
            Err(hints_if_denied.iter().fold(denied, Message::with_hint))
        }
        Err(error) => Err(error
            .message()
            .map_text(|why| format!("cannot reach {name} at {why}"))
            .with_hint(format!("check the firewall, and mysql.advertise on {name}"))),
    }
}

/// Puts the CA's certificate, if there is one, into a file in memory.
pub(super) fn load_ca(certificate: Option<&str>) -> Result<Option<std::fs::File>, Message> {
    let file = certificate.map(in_memory).transpose();
    file.map_err(|error| Message::new(format!("cannot load the CA: {error}")))
}

/// Returns a file that contains `text` and exists only in memory.
pub(crate) fn in_memory(text: &str) -> std::io::Result<std::fs::File> {
    let mut file = std::fs::File::from(memfd_create("ca", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Returns a path under which this process can read `file` for as long as it stays open.
pub(crate) fn path_of(file: &std::fs::File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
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

    match ca {
        Some(file) => Ok(target.with_tls(Files::new("mysql.tls", path_of(file), None))),
        None => Ok(target),
    }
}

/// Checks that the local server, which `admin` logs in to, may be replaced by a clone of `donor`.
pub(super) async fn check_clone(
    input: &Input<'_>,
    admin: &Target,
    donor: &AgentRecord,
    ca: Option<&str>,
) -> Result<Cleared, Message> {
    let Input { config, cluster, .. } = input;
    let mut plan = gate::plan(cluster, findings::topology(cluster)?, &config.name, &Donor::of(donor));
    plan.allow_data_loss = input.args.allow_data_loss;
    // This server is not a member, even if it has a member's name.
    plan.recipient = Recipient::Unmanaged;

    let ca = load_ca(ca)?;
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

    let main_pid = Systemctl::default().property(unit, "MainPID").await?;
    if main_pid != pid.to_string() {
        return None;
    }
    Some(unit.to_owned())
}

/// Reads the state of mysqld's `unit`, and of the units for the configuration at `path`.
pub(super) async fn systemd(unit: String, path: &Path) -> Systemd {
    let units = layout::units(path);
    let mut installed = true;
    let mut started = true;
    let mut needs_reload = property_is(&unit, "NeedDaemonReload", "yes").await;

    for our_unit in units.iter().flat_map(Units::all) {
        installed &= property_is(our_unit, "LoadState", "loaded").await;
        let is_enabled = property_is(our_unit, "UnitFileState", "enabled").await;
        started &= is_enabled && property_is(our_unit, "ActiveState", "active").await;
        needs_reload |= property_is(our_unit, "NeedDaemonReload", "yes").await;
    }

    Systemd {
        unit,
        needs_reload,
        units: if installed { units } else { None },
        started,
    }
}

/// Returns whether systemd reports the `expected` value for a property of `unit`.
async fn property_is(unit: &str, name: &str, expected: &str) -> bool {
    let value = Systemctl::default().property(unit, name).await;
    value.is_some_and(|value| value == expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_needs_no_option_file() {
        let directory = tempfile::tempdir().unwrap();
        let option_file = directory.path().join(".my.cnf");
        let root_password = directory.path().join("root.password");
        let options = || default_login(&option_file, &root_password).unwrap();
        assert!(options().is_empty());

        std::fs::write(&root_password, " a\"\n#b \r\n").unwrap();
        assert_eq!(options()["password"], " a\"\n#b ");

        std::fs::write(&option_file, "[client]\nuser=dba\n").unwrap();
        assert!(!options().contains_key("password"));
    }
}
