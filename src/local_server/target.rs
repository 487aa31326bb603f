//! Builds MySQL connection targets from the configuration.

use mysql_ha_topology::tls::files::Files;

use crate::config::sections::{Endpoint, Tls};
use crate::config::{Config, HostPort, Secret};
use crate::mysql::actions::control::Settings;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Location, Target};

/// Returns the TLS files configured in `section`.
pub(crate) fn files(section: &'static str, tls: &Tls) -> Files {
    Files::new(section, tls.ca_file.clone(), tls.identity.files())
}

/// Returns the target for the agent's account on its own server.
pub(crate) fn own_target(config: &Config) -> Target {
    let location = match config.mysql.endpoint() {
        Endpoint::Socket(path) => Location::Socket(path),
        Endpoint::Tcp(address) => tcp(&address),
    };
    account(config, location, &config.mysql.user, &config.mysql.password)
}

/// Returns the target for the replication account `user` on a server of another site. It always uses TLS.
pub(crate) fn remote_replica(config: &Config, address: &str, user: &str) -> Result<Target, MysqlError> {
    let password = config.mysql.replication.password.reveal();
    match own_target(config).account_at(address, user, password) {
        Ok(target) => Ok(target.encrypted()),
        Err(error) => Err(MysqlError::Refused {
            at: address.into(),
            why: error.message(),
        }),
    }
}

/// Returns the target for an account at `location`. TCP connections verify the server if `mysql.tls` is set.
pub(crate) fn account(config: &Config, location: Location, user: &str, password: &Secret) -> Target {
    let target = Target::new(location, user, password.reveal());
    match config.mysql.tls() {
        Some(tls) => target.with_tls(files("mysql.tls", tls)),
        None => target,
    }
}

pub(crate) fn tcp(address: &HostPort) -> Location {
    Location::Tcp {
        host: address.host.clone(),
        port: address.port,
    }
}

/// Returns the settings that replication statements need.
pub(crate) fn control_settings(config: &Config) -> Settings {
    let replication = &config.mysql.replication;
    Settings {
        schema: config.heartbeat.schema.clone(),
        replication_user: replication.user.clone(),
        replication_password: replication.password.reveal().to_owned(),
        replication_tls: replication.tls,
        spare_users: config.fencing.spare_users.clone(),
    }
}
