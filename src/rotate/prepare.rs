//! The first round: this host learns the new secrets and accepts them. It still uses the old ones.

use std::path::Path;

use super::host::{Host, dry_run, failed, unset_password, write};
use super::options::Options;
use super::pending::{self, AGENT, CA, Pending, REPLICATION, SECOND, ZOOKEEPER};
use super::progress::{NO_ID, Progress};
use crate::config::Config;
use crate::init::settings::ensemble_ca_path;
use crate::init::{authority, ensemble, layout, observe};
use crate::mysql::admin::provision::{self, Server};
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Freshness, Stage};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

const HEADER: &str = "# Written by `mysql-ha-agent rotate`. Protect it like MySQL's root password.\n";

/// Runs the first round, and returns what is left for the operator. `wanted` has the passwords of `--to`.
pub(super) async fn prepare(
    host: &mut Host<'_>,
    args: &Options,
    wanted: Option<Pending>,
) -> Result<String, SubcommandError> {
    let existing = match &args.join {
        Some(file) => Some(Pending::from_join_file(file, &host.config, host.other_cluster()).map_err(usage)?),
        None if wanted.is_some() => wanted,
        None => Pending::read(&host.path, &host.config).map_err(usage)?,
    };
    let progress = host.progress().await.map_err(refused)?;

    let login = observe::login(args.defaults_file.as_deref()).map_err(usage)?;
    let mut admin = LazyConnection::new(observe::administrator(&host.config, &login));
    let connection = admin.open(STATEMENT_TIMEOUT).await.map_err(observe::unreachable)?;
    let server = observe::server(connection).await?;

    let pending = match existing {
        Some(pending) => {
            check_may_continue(host, args, &progress, &pending).map_err(refused)?;
            pending
        }
        None => start_rotation(host, args, &progress, &server).map_err(refused)?,
    };
    progress.may_prepare(&pending.id).map_err(refused)?;

    if let Some(own) = host.config.rotation()
        && own.id == pending.id
        && own.stage > Stage::Prepared
    {
        let finish = finish_instructions(host);
        return Ok(format!(
            "This host is past the first round of rotation {}. If not done yet, {finish}",
            pending.id
        ));
    }

    check_no_lockout(host, &pending, &server).await.map_err(refused)?;
    let planned = account_changes(host, &pending, &mut admin).await.map_err(refused)?;
    let users = planned.users.join(", ");
    if args.dry_run {
        return Ok(describe_steps(host, &pending, &users));
    }

    // `--to` repeats this round after an interrupted second one, which may have replaced password files. The agent
    // loads those only with the next stage, so waiting for that here would never end.
    let is_installed = args.to.is_some() && is_prepared(host, &progress, &pending.id);
    if !is_installed {
        install_secrets(host, &pending, &server).await.map_err(failed)?;
    }

    // The accounts change last, so that every host knows of the rotation before an account has two passwords.
    if !planned.statements.is_empty() {
        let current = account_changes(host, &pending, &mut admin).await.map_err(failed)?;
        host.change_accounts(&mut admin, &current.statements, |_| false)
            .await
            .map_err(failed)?;
    }
    if !users.is_empty() {
        host.done(&format!(
            "new passwords for {users}; other programs that use them must change too"
        ));
    }

    let progress = host.progress().await.map_err(failed)?;
    let mut next = next_steps(host, &pending, &progress);
    if pending.authority().is_some() {
        next += renew_zookeeper(host).await;
    }
    Ok(next)
}

/// Renews the certificate of this host's ZooKeeper server, if there is one. Returns what is left for the operator. The
/// rotation does not depend on it, and `status` warns if it is left undone.
async fn renew_zookeeper(host: &Host<'_>) -> &'static str {
    let uses_ensemble_ca = host
        .config
        .zookeeper
        .tls()
        .is_some_and(|tls| tls.ca_file == ensemble_ca_path(&host.path));
    if !uses_ensemble_ca {
        return "";
    }

    let may_end_quorum = false;
    let dry_run = false;
    match ensemble::renew(&host.path, may_end_quorum, dry_run).await {
        Ok(Some(result)) => host.done(&result),
        Ok(None) => {}
        Err(error) if error.exit == Exit::No => {
            host.done(&format!(
                "warning: ZooKeeper may be down on this host: {}",
                error.message
            ));
            return "FIRST make sure that ZooKeeper runs on this host, with its new certificate.\n";
        }
        Err(error) => {
            host.done(&format!(
                "warning: ZooKeeper keeps its certificate: {}",
                error.message.text()
            ));
            return "On this host, and on each ZooKeeper host without MySQL, run:\n  mysql-ha-agent rotate --ensemble\n";
        }
    }
    "On each ZooKeeper host without MySQL, run:\n  mysql-ha-agent rotate --ensemble\n"
}

/// Returns whether this host's file of new secrets, its configuration and its agent all have the rotation `id`.
fn is_prepared(host: &Host<'_>, progress: &Progress, id: &str) -> bool {
    let config = &host.config;
    let is_stored = matches!(Pending::read(&host.path, config), Ok(Some(stored)) if stored.id == id);
    let is_configured = config.rotation().is_some_and(|rotation| rotation.id == id);
    let is_published = !progress.behind(id, Stage::Prepared).contains(&config.name.as_str());
    is_stored && is_configured && is_published
}

/// Checks that this host may join or resume the rotation whose secrets are `pending`.
fn check_may_continue(host: &Host<'_>, args: &Options, progress: &Progress, pending: &Pending) -> Result<(), Message> {
    if args.to.is_some() {
        return Ok(());
    }
    if args.join.is_some() {
        return progress.may_join(&pending.id);
    }

    if args.tls && pending.authority().is_none() {
        return Err(
            Message::new(format!("rotation {} was started without --tls", pending.id)).with_hint("finish it first"),
        );
    }
    progress.may_start(&host.config.name, &pending.id)
}

/// Generates the secrets of a new rotation. Fails if another rotation is under way.
fn start_rotation(host: &Host<'_>, args: &Options, progress: &Progress, server: &Server) -> Result<Pending, Message> {
    progress.may_prepare(NO_ID)?;
    progress.may_start(&host.config.name, NO_ID)?;

    let has_ca = host.uses_ca_file() && authority::is_issued(&server.certificate);
    Pending::generate(args, &host.path, &host.config, has_ca)
}

/// Refuses a rotation that would lock out this host or a client.
async fn check_no_lockout(host: &Host<'_>, pending: &Pending, server: &Server) -> Result<(), Message> {
    let cluster = host.cluster();
    host.check_own_login().await?;

    for agent in cluster.agents.values().map(|node| &node.record) {
        if agent.replication_user == host.config.mysql.user {
            return Err(Message::new(format!("{} replicates as mysql.user", agent.name))
                .with_hint("give it its own mysql.replication.user"));
        }
    }

    if pending.replaces(ZOOKEEPER) {
        check_acls_can_change(host).await?;
    }
    check_certificates(host, pending, server)
}

/// Fails unless the ACLs of the ZooKeeper nodes can be set at every site. Changes nothing.
async fn check_acls_can_change(host: &Host<'_>) -> Result<(), Message> {
    for tree in host.trees() {
        let blockers = tree.writer.acl_blockers(&tree.now()).await?;
        let wrong = tree.writer.audit_acls().await?.wrong;

        let is_dry_run = true;
        let can_change = blockers.is_empty() && tree.writer.repair_acls(&wrong, is_dry_run).await?.is_empty();
        if !can_change {
            return Err(Message::new("the agents cannot set their ACLs in ZooKeeper").with_hint("mysql-ha-agent check"));
        }
    }
    Ok(())
}

/// Refuses to replace certificates that clients may rely on, or to issue new ones from an old CA that is not trusted.
fn check_certificates(host: &Host<'_>, pending: &Pending, server: &Server) -> Result<(), Message> {
    let Some(ca) = pending.authority() else { return Ok(()) };

    let current = Path::new(server.variable("datadir")).join(&server.certificate);
    let has_foreign_ca = host.config.mysql.tls().is_some() && !host.uses_ca_file();
    let has_foreign_certificate =
        current.is_file() && !authority::is_issued(&server.certificate) && !authority::is_auto_generated(&current);
    let invalidates_client_certificates = pending.replaces(CA) && server.verifies_clients;
    if has_foreign_ca || has_foreign_certificate || invalidates_client_certificates {
        return Err(
            Message::new("this would replace certificates that this server's clients may rely on")
                .with_hint("leave out --tls, and 'ca' from --only")
                .with_hint("see \"Renew your own certificates\" in docs/guides/tls.md"),
        );
    }

    if !pending.replaces(CA) && !trusted_cas(host).contains(ca.certificate.trim()) {
        return Err(
            Message::new("the CA in the secrets file is not in mysql.tls.ca_file").with_hint("add 'ca' to --only")
        );
    }
    Ok(())
}

/// Returns the content of this host's CA file, or an empty string if it cannot be read.
fn trusted_cas(host: &Host<'_>) -> String {
    std::fs::read_to_string(host.ca_file()).unwrap_or_default()
}

/// Writes the new secrets and the certificate, and has the agent publish that this host is prepared.
async fn install_secrets(host: &mut Host<'_>, pending: &Pending, server: &Server) -> Result<(), Message> {
    // The passwords must be on disk before any account uses them.
    let file = pending::path(&host.path);
    write(&file, &format!("{HEADER}{}", pending.settings.yaml()), 0o600)?;
    host.done(&format!("the new secrets are in {}", file.display()));

    write_certificate(host, pending, server.variable("datadir"))?;

    let mut changes = Vec::new();
    if let Some(auth) = host.config.zookeeper.auth() {
        changes = match pending.password(ZOOKEEPER) {
            Some(new) if new != auth.password.reveal() => host.set_password(SECOND, &auth.password, new)?,
            _ => unset_password(SECOND),
        };
    }
    host.advance(&pending.id, Stage::Prepared, changes).await?;
    host.done("the agent has reloaded its configuration");
    Ok(())
}

/// Trusts the new CA, and writes a certificate that mysqld does not use yet.
fn write_certificate(host: &Host<'_>, pending: &Pending, datadir: &str) -> Result<(), Message> {
    let Some(ca) = pending.authority() else { return Ok(()) };

    let trusted = trusted_cas(host);
    if !trusted.contains(ca.certificate.trim()) {
        let old_and_new = format!("{}\n{}", trusted.trim(), ca.certificate);
        host.trust(datadir, old_and_new.trim_start())?;
        host.done("this host trusts the new CA");
    }

    let certificate_file = Path::new(datadir).join(rotation::file_name(&pending.id, "cert"));
    let key_file = Path::new(datadir).join(rotation::file_name(&pending.id, "key"));
    // Keep an existing certificate. Another host may have made mysqld load it already.
    if certificate_file.exists() {
        return Ok(());
    }

    let mut mysql = host.config.mysql.clone();
    let extra_names = pending.settings.list("mysql.tls.extra_names");
    mysql.tls.extra_names.extend(extra_names);
    let identity = authority::issue_for_mysqld(&ca, &mysql, Path::new(datadir))
        .map_err(|error| format!("cannot issue a certificate: {error}"))?;

    write(&key_file, &identity.key, 0o600)?;
    write(&certificate_file, &identity.certificate, 0o644)?;
    host.done(&format!("the new certificate is in {}", certificate_file.display()));
    Ok(())
}

/// What the first round changes in MySQL's accounts. Has no `Debug`, because the statements contain passwords.
#[derive(Default)]
struct AccountChanges {
    /// The users that get their new password.
    users: Vec<String>,
    statements: Vec<String>,
}

struct PasswordChange<'a> {
    user: String,
    old: &'a str,
    new: &'a str,
}

/// Returns the changes after which the accounts accept both their old and their new passwords. There are none unless
/// this host is the primary.
async fn account_changes(
    host: &Host<'_>,
    pending: &Pending,
    admin: &mut LazyConnection,
) -> Result<AccountChanges, Message> {
    let mut changes = AccountChanges::default();
    if host.primary()?.name != host.config.name {
        return Ok(changes);
    }

    let mysql = &host.config.mysql;
    let mut accounts = Accounts::read(admin).await?;
    if pending.authority().is_some() && !accounts.has_local(&mysql.user) {
        changes.statements = socket_account_statements(&host.config);
        accounts.0.push((mysql.user.clone(), "localhost".to_owned()));
    }

    let address = mysql.advertise.to_string();
    let passwords = password_changes(host, pending, &address, &accounts).await?;
    let cluster = host.cluster();
    for PasswordChange { user, old, new } in passwords {
        let primary_accepts_new = host.accepts(&address, &user, new).await?;
        // A replica may have been restored or repaired since the password was added.
        if primary_accepts_new && !any_member_rejects(host, &cluster, &user, new).await {
            continue;
        }

        // RETAIN drops the secondary password. After an abandoned rotation, that is the one in use. So first return
        // the account to its old password alone.
        if primary_accepts_new || rotation::has_two_passwords(admin, &user).await? {
            match host.keep_only(&accounts, &user, old) {
                Ok(reset) => changes.statements.extend(reset),
                Err(_) if primary_accepts_new => continue,
                Err(error) => return Err(error),
            }
        }

        let add_password = format!("IDENTIFIED BY {} RETAIN CURRENT PASSWORD", literal(new));
        changes.statements.extend(accounts.alter(&user, &add_password));
        changes.users.push(user);
    }
    Ok(changes)
}

/// Returns the statements that create the agent's account for the unix socket, which has no TLS.
fn socket_account_statements(config: &Config) -> Vec<String> {
    let user = &config.mysql.user;
    let password = config.mysql.password.reveal();

    // Set up the role too. The new account has only that, while the old one may have had its privileges directly.
    let mut statements = provision::agent_account(user, password, &config.heartbeat.schema);
    statements.retain(|sql| !sql.contains("@'%'"));

    statements.extend(provision::local_account(user, password));
    statements
}

/// Returns each user whose password the rotation replaces. `accounts` are those of the server at `address`.
async fn password_changes<'a>(
    host: &'a Host<'_>,
    pending: &'a Pending,
    address: &str,
    accounts: &Accounts,
) -> Result<Vec<PasswordChange<'a>>, Message> {
    let mysql = &host.config.mysql;
    let mut changes = Vec::new();

    if let Some(new) = pending.password(AGENT) {
        changes.push(PasswordChange {
            user: mysql.user.clone(),
            old: mysql.password.reveal(),
            new,
        });
    }
    if let Some(new) = pending.password(REPLICATION) {
        let old = mysql.replication.password.reveal();
        for user in host.replication_users(address, accounts).await? {
            changes.push(PasswordChange { user, old, new });
        }
    }
    Ok(changes)
}

/// Returns whether any member rejects this login. One that cannot be reached does not count. Neither does one that
/// lags or has diverged, because adding the password again would not reach it.
async fn any_member_rejects(host: &Host<'_>, cluster: &ClusterSnapshot, user: &str, password: &str) -> bool {
    for node in cluster.agents.values() {
        let agent = &node.record;
        let is_cut_off = agent
            .server
            .as_ref()
            .is_some_and(|server| server.freshness != Freshness::CaughtUp || !server.errant.is_empty());
        if !is_cut_off && host.accepts(&agent.address, user, password).await == Ok(false) {
            return true;
        }
    }
    false
}

/// Returns the output of `--dry-run`. `users` lists those that would get a new password.
fn describe_steps(host: &Host<'_>, pending: &Pending, users: &str) -> String {
    let write_secrets = format!("write the new secrets to {}", pending::path(&host.path).display());
    let add_passwords = format!("add the new passwords to {users}");

    let mut steps = vec![write_secrets.as_str()];
    if pending.authority().is_some() {
        steps.push("trust their CA, and issue a certificate");
        if ensemble::secrets_path(&host.path).exists() {
            steps.push("restart this host's ZooKeeper server with a new certificate");
        }
    }
    steps.push("edit agent.yaml, and reload the guard and the agent");
    if !users.is_empty() {
        steps.push(&add_passwords);
    }
    dry_run(&pending.describe(), &steps)
}

/// Returns what the operator has to do now that this host is prepared.
fn next_steps(host: &Host<'_>, pending: &Pending, progress: &Progress) -> String {
    let mut next = format!(
        "{}\n{} is prepared. The old secrets are still in use.\n",
        pending.describe(),
        host.config.name
    );
    if pending.replaces(CA) {
        next += &format!(
            "Before the second round, give {} to clients that verify the server.\n",
            host.ca_file().display()
        );
    }

    let finish = finish_instructions(host);
    let hosts = progress.behind(&pending.id, Stage::Prepared).join(", ");
    if hosts.is_empty() {
        return format!("{next}All hosts are prepared. Now {finish}");
    }

    let file = pending::path(&host.path);
    let name = file.file_name().unwrap_or_default().display();
    let option = layout::config_option(&host.path);
    let join = format!("mysql-ha-agent rotate --join {name}{option}");
    format!(
        "{next}Copy {} to {hosts}, and run there:\n  {join}\nThen {finish}",
        file.display()
    )
}

fn finish_instructions(host: &Host<'_>) -> String {
    let option = layout::config_option(&host.path);
    format!("run on each host:\n  mysql-ha-agent rotate --finish{option}\n")
}
