//! The first round: this host learns the new secrets and accepts them. It still uses the old ones.

use std::path::Path;

use super::host::{Host, dry_run, failed, write};
use super::options::Options;
use super::pending::{self, AGENT, CA, Pending, REPLICATION, SECOND, ZOOKEEPER};
use crate::init::{authority, layout, observe};
use crate::mysql::admin::provision::{self, Server};
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Stage;

const HEADER: &str = "# Written by `mysql-ha-agent rotate`. Protect it like MySQL's root password.\n";

/// Returns what is left for the operator. `wanted` has the passwords of `--to`.
pub(super) async fn prepare(
    host: &mut Host<'_>,
    args: &Options,
    wanted: Option<Pending>,
) -> Result<String, SubcommandError> {
    let given = match &args.join {
        Some(file) => observe::secrets(file)
            .and_then(|settings| Pending::given(settings, &host.config, host.other_cluster()))
            .map(Some),
        None if wanted.is_some() => Ok(wanted),
        None => Pending::read(&host.path, &host.config),
    };
    let given = given.map_err(usage)?;
    let progress = host.progress().await.map_err(refused)?;
    let login = observe::login(args.defaults_file.as_deref()).map_err(usage)?;
    let mut admin = LazyConnection::new(observe::administrator(&host.config, &login));
    let server = observe::server(admin.open(STATEMENT_TIMEOUT).await.map_err(observe::unreachable)?).await?;
    let pending = match given {
        Some(pending) if args.to.is_some() => Ok(pending),
        Some(pending) if args.join.is_some() => progress.may_join(&pending.id).map(|()| pending),
        Some(pending) if args.tls && pending.authority().is_none() => {
            Err(Message::new(format!("rotation {} was started without --tls", pending.id)).with_hint("finish it first"))
        }
        Some(pending) => progress.may_start(&host.config.name, &pending.id).map(|()| pending),
        None => {
            let has_ca = host.uses_ca_file() && authority::is_issued(&server.certificate);
            let started = progress
                .may_prepare("")
                .and_then(|()| progress.may_start(&host.config.name, ""));
            started.and_then(|()| Pending::generate(args, &host.path, &host.config, has_ca))
        }
    };
    let pending = pending.map_err(refused)?;
    progress.may_prepare(&pending.id).map_err(refused)?;
    let option = layout::config_option(&host.path);
    let finish = format!("run on each host:\n  mysql-ha-agent rotate --finish{option}\n");
    if host
        .config
        .rotation()
        .is_some_and(|own| own.id == pending.id && own.stage > Stage::Prepared)
    {
        return Ok(format!(
            "This host is past the first round of rotation {}. If not done yet, {finish}",
            pending.id
        ));
    }
    check(host, &pending, &server).await.map_err(refused)?;
    let (users, statements) = accounts(host, &pending, &mut admin).await.map_err(refused)?;
    if args.dry_run {
        let steps = [
            (
                true,
                &*format!("write the new secrets to {}", pending::path(&host.path).display()),
            ),
            (pending.authority().is_some(), "trust their CA, and issue a certificate"),
            (true, "edit agent.yaml, and reload the guard and the agent"),
            (!users.is_empty(), &format!("add the new passwords to {users}")),
        ];
        return Ok(dry_run(&pending.describe(), &steps));
    }
    run(host, &pending, &server).await.map_err(failed)?;
    // Last, so that every host knows of the rotation before an account has two passwords.
    if !statements.is_empty() {
        let (_, statements) = accounts(host, &pending, &mut admin).await.map_err(failed)?;
        host.change_accounts(&mut admin, &statements, |_| false)
            .await
            .map_err(failed)?;
    }
    if !users.is_empty() {
        host.done(&format!(
            "new passwords for {users}; other programs that use them must change too"
        ));
    }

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
    let progress = host.progress().await.map_err(failed)?;
    Ok(
        match progress.behind(&pending.id, Stage::Prepared).join(", ").as_str() {
            "" => format!("{next}All hosts are prepared. Now {finish}"),
            hosts => {
                let file = pending::path(&host.path);
                let name = file.file_name().unwrap_or_default().display();
                let join = format!("mysql-ha-agent rotate --join {name}{option}");
                format!(
                    "{next}Copy {} to {hosts}, and run there:\n  {join}\nThen {finish}",
                    file.display()
                )
            }
        },
    )
}

/// Refuses a rotation that would lock out this host or a client.
async fn check(host: &Host<'_>, pending: &Pending, server: &Server) -> Result<(), Message> {
    let (mysql, cluster) = (&host.config.mysql, host.cluster());
    host.check_own_login().await?;
    if let Some(node) = cluster
        .agents
        .values()
        .find(|node| node.record.replication_user == mysql.user)
    {
        return Err(Message::new(format!("{} replicates as mysql.user", node.record.name))
            .with_hint("give it its own mysql.replication.user"));
    }
    for tree in host.trees().filter(|_| pending.replaces(ZOOKEEPER)) {
        let blockers = tree.writer.acl_blockers(&tree.now()).await?;
        let wrong = tree.writer.audit_acls().await?.wrong;
        if !blockers.is_empty() || !tree.writer.repair_acls(&wrong, true).await?.is_empty() {
            return Err(Message::new("the agents cannot set their ACLs in ZooKeeper").with_hint("mysql-ha-agent check"));
        }
    }
    let Some(ca) = pending.authority() else { return Ok(()) };
    let current = Path::new(server.variable("datadir")).join(&server.certificate);
    let is_foreign = (mysql.tls().is_some() && !host.uses_ca_file())
        || (current.is_file() && !authority::is_issued(&server.certificate) && !authority::is_auto_generated(&current));
    if is_foreign || (pending.replaces(CA) && server.verifies_clients) {
        return Err(
            Message::new("this would replace certificates that this server's clients may rely on")
                .with_hint("leave out --tls, and 'ca' from --only")
                .with_hint("see \"Renew your own certificates\" in docs/guides/tls.md"),
        );
    }
    if !pending.replaces(CA) && !trusted(host).contains(ca.certificate.trim()) {
        return Err(
            Message::new("the CA in the secrets file is not in mysql.tls.ca_file").with_hint("add 'ca' to --only")
        );
    }
    Ok(())
}

fn trusted(host: &Host<'_>) -> String {
    std::fs::read_to_string(host.ca_file()).unwrap_or_default()
}

async fn run(host: &mut Host<'_>, pending: &Pending, server: &Server) -> Result<(), Message> {
    // The passwords must be on disk before any account uses them.
    let file = pending::path(&host.path);
    write(&file, &format!("{HEADER}{}", pending.settings.yaml()), 0o600)?;
    host.done(&format!("the new secrets are in {}", file.display()));
    certificate(host, pending, server.variable("datadir"))?;
    let changes = match host.config.zookeeper.auth() {
        Some(auth) => {
            let new = pending.password(ZOOKEEPER).filter(|new| *new != auth.password.reveal());
            host.set_password(SECOND, &auth.password, new)?
        }
        None => Vec::new(),
    };
    host.advance(&pending.id, Stage::Prepared, changes).await?;
    host.done("the agent has reloaded its configuration");
    Ok(())
}

/// Trusts the new CA, and writes a certificate that mysqld does not use yet.
fn certificate(host: &Host<'_>, pending: &Pending, datadir: &str) -> Result<(), Message> {
    let Some(ca) = pending.authority() else { return Ok(()) };
    let trusted = trusted(host);
    if !trusted.contains(ca.certificate.trim()) {
        host.trust(datadir, format!("{}\n{}", trusted.trim(), ca.certificate).trim_start())?;
        host.done("this host trusts the new CA");
    }
    let [certificate, key] =
        ["cert", "key"].map(|kind| Path::new(datadir).join(rotation::file_name(&pending.id, kind)));
    // Another host may have made mysqld load it already.
    if !certificate.exists() {
        let mut mysql = host.config.mysql.clone();
        mysql
            .tls
            .extra_names
            .extend(pending.settings.list("mysql.tls.extra_names"));
        let identity = authority::issue(&ca, &mysql).map_err(|error| format!("cannot issue a certificate: {error}"))?;
        write(&key, &identity.key, 0o600)?;
        write(&certificate, &identity.certificate, 0o644)?;
        host.done(&format!("the new certificate is in {}", certificate.display()));
    }
    Ok(())
}

/// Returns the users that lack their new password, and the statements that add it. Only the primary has any.
async fn accounts(
    host: &Host<'_>,
    pending: &Pending,
    admin: &mut LazyConnection,
) -> Result<(String, Vec<String>), Message> {
    if host.primary()?.name != host.config.name {
        return Ok(Default::default());
    }
    let (mysql, address) = (&host.config.mysql, host.config.mysql.advertise.to_string());
    let mut all = Accounts::read(admin).await?;
    let mut statements = Vec::new();
    if pending.authority().is_some() && !all.has_local(&mysql.user) {
        let password = mysql.password.reveal();
        // The new account has only the role, while the old one may have had its privileges directly.
        statements = provision::agent_account(&mysql.user, password, &host.config.heartbeat.schema);
        statements.retain(|sql| !sql.contains("@'%'"));
        statements.extend(provision::local_account(&mysql.user, password));
        all.0.push((mysql.user.clone(), "localhost".to_owned()));
    }
    let mut users = Vec::new();
    if let Some(new) = pending.password(AGENT) {
        users.push((mysql.user.clone(), mysql.password.reveal(), new));
    }
    if let Some(new) = pending.password(REPLICATION) {
        let old = mysql.replication.password.reveal();
        users.extend(
            host.replication_users(&address, &all)
                .await?
                .into_iter()
                .map(|user| (user, old, new)),
        );
    }
    let (cluster, mut names) = (host.cluster(), Vec::new());
    for (user, old, new) in &users {
        let is_added = host.accepts(&address, user, new).await?;
        // A replica may have been restored or repaired since.
        let mut is_everywhere = is_added;
        for node in cluster.agents.values() {
            is_everywhere = is_everywhere && host.accepts(&node.record.address, user, new).await != Ok(false);
        }
        if is_everywhere {
            continue;
        }
        // RETAIN drops the secondary password. After an abandoned rotation, that is the one in use.
        if is_added || rotation::has_two_passwords(admin, user).await? {
            match host.keep_only(&all, user, old) {
                Err(_) if is_added => continue,
                reset => statements.extend(reset?),
            }
        }
        let add = all.alter(user, &format!("IDENTIFIED BY {} RETAIN CURRENT PASSWORD", literal(new)));
        statements.extend(add);
        names.push(user.as_str());
    }
    Ok((names.join(", "), statements))
}
