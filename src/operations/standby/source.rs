//! Logs in to the source as the members will.

use crate::config::Config;
use crate::local_server::target::{own_target, remote_replica};
use crate::mysql::admin::{provision, standby};
use crate::mysql::checksum::reader::PRIVILEGES;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};
use crate::mysql::peer;
use crate::os::clock;
use mysql_ha_core::eligibility::candidates::series;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::remote::RemoteView;

/// Reads the server at `address` with this host's replication account.
pub(super) async fn read(config: &Config, address: &str) -> Result<RemoteView, MysqlError> {
    let mut connection = LazyConnection::new(remote_replica(config, address, &config.mysql.replication.user)?);
    peer::external_source(&mut connection, clock::now()).await
}

/// Returns the text of an error from the source. Its hints are left out, because they are about the local server.
pub(super) fn without_hint(error: MysqlError) -> String {
    error.message().text().to_owned()
}

/// Proves that each of the `members` can replicate from `address` with TLS.
pub(super) async fn check_logins(
    config: &Config,
    remote: &Remote,
    address: &str,
    members: &[&AgentRecord],
) -> Result<(), Message> {
    let mut denied = Vec::new();
    for member in members {
        let login = remote_replica(config, address, &member.replication_user).map_err(without_hint)?;
        match login.try_replica_login(None, STATEMENT_TIMEOUT).await {
            Ok(()) => {}
            Err(error) if error.is_denied() || matches!(error, MysqlError::AccessDenied { .. }) => denied.push(*member),
            Err(error) => {
                let mut why = error
                    .message()
                    .context(format!("cannot replicate from {remote} with TLS"));
                if !remote.is_cluster() {
                    why = why.with_hint("if the source is a cluster, add --zookeeper");
                }
                return Err(why);
            }
        }
    }

    if !denied.is_empty() {
        return Err(describe_denied_logins(remote, &denied));
    }
    Ok(())
}

/// Lists the accounts that the source has rejected, with hints on how to create them there.
fn describe_denied_logins(remote: &Remote, denied: &[&AgentRecord]) -> Message {
    let users: Vec<&str> = denied.iter().map(|member| member.replication_user.as_str()).collect();
    let why = Message::new(format!(
        "{remote} denies replication to {}: the account is missing or has another password",
        users.join(", ")
    ));

    if !remote.is_cluster() {
        let statements: String = users.into_iter().map(create_account_statements).collect();
        return why.with_hint(format!(
            "run there, with the quoted mysql.replication.password of agent.yaml:{statements}"
        ));
    }

    let mut replicas = Vec::new();
    for member in denied {
        let (host, _port) = member.address.rsplit_once(':').unwrap_or_default();
        replicas.push(format!("{}={host}", member.name));
    }
    let replicas = replicas.join(",");

    why.with_hint(format!(
        "run 'mysql-ha-agent init --replicas {replicas}' on its primary"
    ))
    .with_hint("both clusters need the same passwords, which 'init --share' gives them")
}

/// Returns the SQL that creates a replication account, as indented lines with a placeholder for the password.
fn create_account_statements(user: &str) -> String {
    let create = provision::replication_account(user, "")
        .join(";\n  ")
        .replace("''", "<PASSWORD>");

    // `verify` reads the source with this account.
    format!(
        "\n  {create};\n  GRANT {} ON *.* TO {};",
        PRIVILEGES.join(", "),
        literal(user)
    )
}

/// Proves that a server with this `version` can clone `address`, and that its agent can log in afterwards.
pub(super) async fn check_clonable(config: &Config, address: &str, version: &str) -> Result<(), Message> {
    const DUMP: &str = "set this cluster up from a dump (docs/guides/standby.md), and add --keep-data";

    let mut donor = LazyConnection::new(own_target(config).at(address)?.encrypted());
    let donor_version = standby::version(&mut donor).await.map_err(|error| {
        let hint = format!("create {} there as grants.sql does, or {DUMP}", config.mysql.user);
        Message::new(format!("cannot clone the source: {}", without_hint(error))).with_hint(hint)
    })?;

    if series(&donor_version) != series(version) {
        return Err(Message::new(format!("MySQL {version} cannot clone {donor_version}")).with_hint(DUMP));
    }
    Ok(())
}
