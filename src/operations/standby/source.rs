//! Logs in to the source as the members will.

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::{provision, standby};
use crate::mysql::checksum::reader::PRIVILEGES;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::peer;
use crate::os::clock;
use mysql_ha_core::eligibility::candidates::series;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::remote::RemoteView;

fn replica_at(config: &Config, address: &str, user: &str) -> Result<Target, MysqlError> {
    let target = own_target(config).account_at(address, user, config.mysql.replication.password.reveal());
    target.map(Target::encrypted).map_err(|error| MysqlError::Refused { at: address.into(), why: error.to_string() })
}

/// Reads the server at `address` with this host's replication account.
pub(super) async fn read(config: &Config, address: &str) -> Result<RemoteView, MysqlError> {
    let mut connection = LazyConnection::new(replica_at(config, address, &config.mysql.replication.user)?);
    peer::outside_source(&mut connection, clock::now()).await
}

/// The hints of these errors are about the local server.
pub(super) fn without_hint(error: MysqlError) -> String {
    mysql_ha_core::message::split_hints(&error.to_string()).0.to_owned()
}

/// Proves that each of the `members` can replicate from `address` with TLS.
pub(super) async fn check_logins(
    config: &Config,
    remote: &Remote,
    address: &str,
    members: &[&AgentRecord],
) -> Result<(), String> {
    let mut denied = Vec::new();
    for member in members {
        let login = replica_at(config, address, &member.replication_user).map_err(without_hint)?;
        match login.try_replica_login(None, STATEMENT_TIMEOUT).await {
            Ok(()) => {}
            Err(error) if error.is_denied() || matches!(error, MysqlError::AccessDenied { .. }) => denied.push(*member),
            Err(error) => {
                let hint = if remote.is_cluster() { "" } else { "; hint: if the source is a cluster, add --zookeeper" };
                return Err(format!("cannot replicate from {remote} with TLS: {error}{hint}"));
            }
        }
    }
    if denied.is_empty() {
        return Ok(());
    }
    let list = |of: &dyn Fn(&AgentRecord) -> String, by| denied.iter().map(|it| of(it)).collect::<Vec<_>>().join(by);
    let hint = match remote {
        Remote::Cluster { .. } => format!(
            "run 'mysql-ha-agent init --replicas {}' on its primary; hint: both clusters need the same passwords, \
             which 'init --share' gives them",
            list(&|it| format!("{}={}", it.name, it.address.rsplit_once(':').unwrap_or_default().0), ",")
        ),
        _ => format!(
            "run there, with the quoted mysql.replication.password of agent.yaml:\n  {};",
            list(
                &|it| {
                    let create = provision::replication_account(&it.replication_user, "").join(";\n  ");
                    // `verify` reads the source with this account.
                    let read = format!("GRANT {} ON *.* TO {}", PRIVILEGES.join(", "), literal(&it.replication_user));
                    format!("{};\n  {read}", create.replace("''", "<PASSWORD>"))
                },
                ";\n  "
            )
        ),
    };
    let users = list(&|it| it.replication_user.clone(), ", ");
    Err(format!("{remote} denies replication to {users}: the account is missing or has another password; hint: {hint}"))
}

/// Proves that a server with this `version` can clone `address`, and that its agent can log in afterwards.
pub(super) async fn check_clonable(config: &Config, address: &str, version: &str) -> Result<(), String> {
    const DUMP: &str = "set this cluster up from a dump (docs/guides/standby.md), and add --keep-data";
    let mut donor = LazyConnection::new(own_target(config).at(address).map_err(|it| it.to_string())?.encrypted());
    let theirs = standby::donor_version(&mut donor).await.map_err(|error| {
        let why = without_hint(error);
        format!(
            "cannot clone the source: {why}; hint: create {} there as grants.sql does, or {DUMP}",
            config.mysql.user
        )
    })?;
    match series(&theirs) == series(version) {
        true => Ok(()),
        false => Err(format!("MySQL {version} cannot clone {theirs}; hint: {DUMP}")),
    }
}
