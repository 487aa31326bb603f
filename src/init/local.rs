//! Connects to the local server as its administrator, and derives this host's settings from it.

use std::net::IpAddr;
use std::path::Path;

use super::observe::{self, LOCK_WAIT, unreachable};
use super::options::Options;
use super::repair::Repairer;
use super::settings::{Draft, Settings, replication_user};
use super::{authority, layout};
use crate::config::{self, Config, HostPort};
use crate::local_server::mysqld;
use crate::mysql::admin::provision::Server;
use crate::mysql::connection::dialect::Version;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;

const DEFAULT_MYSQL_PORT: u16 = 3306;

/// The local server, and the configuration for it.
pub(super) struct Local {
    pub config: Config,
    pub admin_account: Target,
    /// A session of `admin_account`.
    pub admin: Connection,
    pub server: Server,
    /// mysqld's process, if it was found.
    pub pid: Option<i32>,
    /// mysqld's systemd unit.
    pub unit: Option<String>,
}

impl Local {
    pub(super) fn repairer(&self) -> Repairer<'_> {
        Repairer {
            config: &self.config,
            admin: self.admin_account.clone(),
        }
    }
}

/// Logs in as the administrator, and completes a new configuration with what the server reports.
pub(super) async fn inspect(args: &Options, path: &Path, draft: &mut Draft) -> Result<Local, SubcommandError> {
    let login = observe::login(args.defaults_file.as_deref()).map_err(usage)?;
    let config = if draft.exists {
        config::load(path).map_err(usage)?
    } else {
        if draft.settings.text("mysql.host").is_none()
            && let Some(socket) = login.get("socket")
        {
            draft.settings.fill("mysql.socket", socket.as_str());
        }
        preliminary_config(draft.settings.clone()).map_err(usage)?
    };

    let admin_account = observe::administrator(&config, &login);
    let mut admin = match Connection::open_waiting(&admin_account, STATEMENT_TIMEOUT, LOCK_WAIT).await {
        Ok(admin) => admin,
        Err(error @ MysqlError::Refused { .. }) if !draft.exists => {
            let message = error
                .message()
                .with_hint("for another socket, add --set mysql.socket=PATH");
            return Err(SubcommandError::new(Exit::MysqlUnreachable, message));
        }
        Err(error) => return Err(unreachable(error)),
    };
    let server = observe::server(&mut admin).await?;
    observe::check_filters(&config, admin_account.clone())
        .await
        .map_err(refused)?;

    let pid = mysqld::find_process(&config)
        .and_then(Result::ok)
        .map(|mysqld| mysqld.pid());
    let mut unit = config.mysql.service_unit.clone();
    if unit.is_none()
        && let Some(pid) = pid
    {
        unit = observe::unit_of(pid).await;
    }

    let mut local = Local {
        config,
        admin_account,
        admin,
        server,
        pid,
        unit,
    };
    if !draft.exists {
        if draft.wants_authority && can_replace_certificate(&local.server) {
            draft.add_authority(path).map_err(usage)?;
        }
        if draft.authority.is_some() && args.join.is_some() && !args.tls && !args.clone {
            check_clients_keep_working(&local.server).map_err(refused)?;
        }
        fill_host_settings(&mut draft.settings, &local, path);
        local.config = draft.settings.config().map_err(usage)?;
    }
    Ok(local)
}

/// Returns whether every client that accepts the server's certificate would accept one from the cluster's CA too.
fn can_replace_certificate(server: &Server) -> bool {
    /// The first version that sends the chain in `ssl_cert`.
    const SENDS_CHAIN: Version = Version(8, 0, 30);

    if server.verifies_clients || server.variable("tls_version").is_empty() {
        return false;
    }

    let datadir = Path::new(server.variable("datadir"));
    let current = datadir.join(&server.certificate);
    // One of ours has come with a backup of another cluster.
    if server.certificate.is_empty() || authority::is_issued(&server.certificate) {
        return true;
    }

    let sends_chain = Version::parse(server.variable("version")) >= Some(SENDS_CHAIN);
    authority::is_auto_generated(&current) && sends_chain && authority::generated_authority(datadir).is_some()
}

/// Fails if a joining server's generated certificate would be replaced by one that its clients reject. The plan refuses
/// to replace other certificates in any case.
fn check_clients_keep_working(server: &Server) -> Result<(), Message> {
    let current = Path::new(server.variable("datadir")).join(&server.certificate);
    if can_replace_certificate(server) || server.verifies_clients || !authority::is_auto_generated(&current) {
        return Ok(());
    }

    Err(Message::new(
        "clients that verify this server with its ca.pem would reject a certificate from the cluster's CA",
    )
    .with_hint("make any such client trust the primary's agent.ca.pem too, and then add --tls"))
}

/// Validates the options before the server is contacted, with placeholders for the two keys that are decided later.
fn preliminary_config(mut settings: Settings) -> Result<Config, Message> {
    settings.fill("mysql.advertise", "localhost:3306");
    settings.fill("mysql.replication.user", "repl");
    settings.config()
}

/// Sets the keys that describe this host, unless the operator has. `path` is the configuration file.
fn fill_host_settings(settings: &mut Settings, local: &Local, path: &Path) {
    let config = &local.config;
    settings.fill("name", config.name.as_str());
    settings.fill("mysql.replication.user", replication_user(&config.name));
    settings.fill("mysql.advertise", likely_address(&local.server).to_string());

    if let Some(socket) = &config.mysql.socket {
        settings.fill("mysql.socket", socket.display().to_string());
    }
    if let Some(unit) = &local.unit {
        settings.fill("mysql.service_unit", unit.as_str());
    }
    if let Some(instance) = layout::instance(path) {
        settings.fill("state_dir", config.state_dir.join(instance).display().to_string());
    }
}

/// Returns the address at which the other hosts most likely reach the server.
fn likely_address(server: &Server) -> HostPort {
    let report_host = server.variable("report_host");
    let bind_address = server.variable("bind_address");
    let is_specific = |ip: IpAddr| !ip.is_unspecified() && !ip.is_loopback();
    let host = if !report_host.is_empty() {
        report_host.to_owned()
    } else if bind_address.parse().is_ok_and(is_specific) {
        bind_address.to_owned()
    } else {
        rustix::system::uname().nodename().to_string_lossy().into_owned()
    };

    // The port is 0 with `skip_networking`, which the plan reports.
    let port = match server.variable("port").parse() {
        Ok(0) | Err(_) => DEFAULT_MYSQL_PORT,
        Ok(port) => port,
    };
    HostPort { host, port }
}
