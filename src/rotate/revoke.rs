//! The end of a rotation: MySQL and ZooKeeper stop accepting the old passwords.

use std::collections::BTreeSet;

use super::host::Host;
use super::pending::{AGENT, Pending, REPLICATION};
use crate::init::apply::PASSWORD_POLICY;
use crate::mysql::admin::rotation::Accounts;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::operations::session::Tree;
use mysql_ha_core::model::message::Message;

/// The account changes that revoke the old secrets. Has no `Debug`, because the statements contain passwords.
pub(super) struct Revocation {
    /// The connection on which to run the statements.
    primary: LazyConnection,
    statements: Vec<String>,
    /// The users that are left with only their current password.
    users: Vec<String>,
    /// Whether the statements also make the accounts require TLS.
    requires_tls: bool,
}

/// Revokes the old passwords. This needs only the configuration, so any host can repeat it.
pub(super) async fn revoke(host: &mut Host<'_>, pending: Option<&Pending>) -> Result<(), Message> {
    let mut revocation = plan_revocation(host, pending).await?;

    // One password that `validate_password` rejects must not keep the others alive.
    let violates_policy = |error: &MysqlError| error.code() == Some(PASSWORD_POLICY);
    let all_succeeded = host
        .change_accounts(&mut revocation.primary, &revocation.statements, violates_policy)
        .await?;
    if all_succeeded {
        revocation.report(host);
    }

    if host.config.zookeeper.auth().is_some() {
        // The first session may still present the old password.
        host.reconnect().await.map_err(|error| error.full_message())?;
        for tree in host.trees() {
            if tree.writer.acl_blockers(&tree.now()).await?.is_empty() {
                repair_acls(tree).await?;
                host.done("the cluster's ZooKeeper nodes accept only the current password");
            }
        }
    }

    if !all_succeeded {
        let text = "validate_password rejects a password in use, so an older one of that account may still work";
        return Err(Message::new(text).with_hint("relax the policy"));
    }
    Ok(())
}

/// Proves that no host needs the old secrets, and returns the changes that revoke them. Without `pending`, it is not
/// known which passwords were replaced, so this covers all.
pub(super) async fn plan_revocation(host: &Host<'_>, pending: Option<&Pending>) -> Result<Revocation, Message> {
    let mysql = &host.config.mysql;
    let primary = host.primary()?;
    let mut revocation = Revocation {
        // The statements contain passwords.
        primary: LazyConnection::new(host.target(&primary)?.encrypted()),
        statements: Vec::new(),
        users: Vec::new(),
        requires_tls: false,
    };
    let hint = format!("or run 'mysql-ha-agent rotate --finish' on {}", primary.name);
    let accounts = Accounts::read(&mut revocation.primary)
        .await
        .map_err(|error| error.message().with_hint(hint))?;

    let is_replaced = |key| pending.is_none_or(|pending| pending.replaces(key));
    if is_replaced(AGENT) {
        let statement = host.keep_only(&accounts, &mysql.user, mysql.password.reveal())?;
        revocation.add_user(&mysql.user, statement);
    }

    let replication_users = host.replication_users(&primary.address, &accounts).await?;
    if is_replaced(REPLICATION) {
        let password = mysql.replication.password.reveal();
        for user in &replication_users {
            match host.keep_only(&accounts, user, password) {
                Ok(statement) => revocation.add_user(user, statement),
                Err(lockout) => {
                    // Another host may have a password of its own, which no rotation has replaced. Skip its user.
                    let has_our_password =
                        *user == mysql.replication.user || host.accepts(&primary.address, user, password).await?;
                    if has_our_password {
                        return Err(lockout);
                    }
                }
            }
        }
    }

    if let Some(auth) = host.config.zookeeper.auth() {
        host.prove_zookeeper(auth.password.reveal(), &[mysql.password.reveal()])?;
    }

    revocation.require_tls(host, &accounts, &replication_users)?;
    Ok(revocation)
}

impl Revocation {
    fn add_user(&mut self, user: &str, statement: Option<String>) {
        self.statements.extend(statement);
        self.users.push(user.to_owned());
    }

    /// Adds `REQUIRE SSL` for the cluster's accounts, if this host uses TLS with our CA. Fails if another host would be
    /// locked out.
    fn require_tls(
        &mut self,
        host: &Host<'_>,
        accounts: &Accounts,
        replication_users: &BTreeSet<String>,
    ) -> Result<(), Message> {
        let mysql = &host.config.mysql;
        let uses_our_ca = host.uses_ca_file() && mysql.replication.tls == Some(true);
        // With a client certificate, REQUIRE SSL would replace a REQUIRE X509.
        self.requires_tls =
            uses_our_ca && host.uses_tls_without_client_certificate() && accounts.has_local(&mysql.user);
        if !self.requires_tls {
            return Ok(());
        }

        host.prove_tls()?;
        for user in replication_users.iter().chain([&mysql.user]) {
            self.statements.extend(accounts.require_tls(user));
        }
        Ok(())
    }

    /// Tells the operator what the statements have done.
    fn report(&self, host: &Host<'_>) {
        if !self.users.is_empty() {
            host.done(&format!("{} accept only the passwords in use", self.users.join(", ")));
        }
        if self.requires_tls {
            host.done("the cluster's accounts require TLS");
        }
    }
}

/// Gives every node of the cluster the ACL that the session's passwords ask for.
pub(super) async fn repair_acls(tree: &Tree) -> Result<(), Message> {
    let wrong = tree.writer.audit_acls().await?.wrong;

    let is_dry_run = false;
    let denials = tree.writer.repair_acls(&wrong, is_dry_run).await?;
    if let Some(denied) = denials.first() {
        return Err(Message::new(format!("cannot set the ACL of {}", denied.node)).with_hint(denied.admin_hint()));
    }
    Ok(())
}
