//! The second round: this host switches to the new secrets. The last host revokes the old ones.

use std::fs;
use std::os::fd::AsRawFd;

use mysql_ha_topology::tls::files::Files;

use super::host::{Host, dry_run, failed, io_message};
use super::pending::{self, AGENT, CA, Pending, REPLICATION, SECOND, ZOOKEEPER};
use crate::init::apply::PASSWORD_POLICY;
use crate::init::settings::secrets_path;
use crate::init::{authority, observe};
use crate::local_server::target::own_target;
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::{LazyConnection, Location, Target};
use crate::operations::session::Tree;
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Stage;

/// Returns what is left for the operator.
pub(super) async fn finish(host: &mut Host<'_>, is_dry_run: bool) -> Result<String, SubcommandError> {
    let pending = Pending::read(&host.path, &host.config).map_err(usage)?;
    let progress = host.progress().await.map_err(refused)?;
    let own = host.config.rotation().filter(|own| match &pending {
        Some(pending) => {
            pending.id == own.id && !progress.behind(&own.id, Stage::Prepared).contains(&&*host.config.name)
        }
        None => own.stage > Stage::Prepared && !progress.has_other_than(&own.id),
    });
    let Some(own) = own else {
        let id = pending.as_ref().map_or("", |pending| &pending.id);
        let incomplete = Message::new("this host has not completed the first round");
        let message = match progress.may_start(&host.config.name, id) {
            Ok(()) => incomplete.with_hint("run 'mysql-ha-agent rotate' on this host"),
            Err(other_rotation) => incomplete.and(other_rotation),
        };
        return Err(refused(message));
    };
    let unprepared = progress.behind(&own.id, Stage::Prepared).join(", ");
    if !unprepared.is_empty() {
        return Err(refused(
            Message::new(format!("the first round of rotation {} is not complete", own.id))
                .with_hint(format!("run 'mysql-ha-agent rotate --join FILE' on {unprepared}")),
        ));
    }
    let unfinished = progress.behind(&own.id, Stage::Finished);
    if is_dry_run {
        let is_last = unfinished.iter().all(|name| *name == host.config.name);
        match &pending {
            // The servers do not have their new certificates yet.
            Some(pending) => {
                verify(host, pending, None).await.map_err(refused)?;
                if let Some(new) = pending.password(AGENT).filter(|_| is_last) {
                    host.prove_others_use(new).map_err(refused)?;
                }
            }
            None if unfinished.is_empty() => drop(revocation(host, None).await.map_err(refused)?),
            None => {}
        }
        let steps = [
            (
                pending.as_ref().and_then(Pending::authority).is_some(),
                "load the new certificate on every server",
            ),
            (
                pending.is_some(),
                "switch the agent, the guard and replication to the new secrets",
            ),
            (is_last, "revoke every password that no agent or guard uses"),
        ];
        return Ok(dry_run(&format!("Second round of rotation {}.", own.id), &steps));
    }
    if let Some(pending) = &pending {
        switch(host, pending).await.map_err(failed)?;
    }
    let is_repeated = pending.is_none() && !unfinished.contains(&&*host.config.name);
    if !is_repeated {
        host.advance(&own.id, Stage::Finished, Vec::new())
            .await
            .map_err(failed)?;
    }
    let progress = host.progress().await.map_err(failed)?;
    match progress.behind(&own.id, Stage::Finished).join(", ").as_str() {
        "" => {
            revoke(host, pending.as_ref()).await.map_err(failed)?;
            Ok(match is_repeated {
                true => format!(
                    "No host has prepared a new rotation. All still use the secrets of {}.\n",
                    own.id
                ),
                false => {
                    format!(
                        "Rotation {} is complete. Delete the copies of the secrets file that you made.\n",
                        own.id
                    )
                }
            })
        }
        hosts => Ok(format!(
            "{} uses the new secrets. The old ones work until you have run this command on {hosts}.\n",
            host.config.name
        )),
    }
}

async fn switch(host: &mut Host<'_>, pending: &Pending) -> Result<(), Message> {
    let mut datadir = String::new();
    if pending.authority().is_some() {
        datadir = use_certificates(host, &pending.id).await?;
    }
    verify(host, pending, pending.authority()).await?;
    host.done("every member accepts the new secrets");
    if host
        .config
        .zookeeper
        .auth()
        .is_some_and(|auth| auth.second_password.is_some())
    {
        // Every agent now creates its nodes for both passwords. This covers the older nodes.
        for tree in host.trees() {
            repair_acls(tree).await?;
            for node in tree.writer.hand_over_ancestors().await? {
                host.done(&format!(
                    "the old ZooKeeper password keeps its permissions on {node}, which others share"
                ));
            }
        }
    }
    let mut changes = Vec::new();
    let mysql = &host.config.mysql;
    let auth = host.config.zookeeper.auth().map(|auth| (ZOOKEEPER, &auth.password));
    // ZooKeeper's password file first. Until it is replaced, `verify` needs the old MySQL password.
    for (key, old) in auth
        .into_iter()
        .chain([(AGENT, &mysql.password), (REPLICATION, &mysql.replication.password)])
    {
        if let Some(new) = pending.password(key) {
            changes.extend(host.set_password(key, old, Some(new))?);
        }
    }
    changes.extend(host.set_password(SECOND, &mysql.password, None)?);
    if pending.authority().is_some() {
        changes.push((
            "mysql.tls.ca_file".to_owned(),
            Some(host.ca_file().display().to_string().into()),
        ));
        changes.push(("mysql.replication.tls".to_owned(), Some(true.into())));
    }
    host.advance(&pending.id, Stage::Switching, changes).await?;
    host.done("the agent, the guard and replication use the new secrets");
    if let Some(ca) = pending.authority().filter(|_| pending.replaces(CA)) {
        host.trust(&datadir, &ca.certificate)?;
        rotation::use_certificate(&own_target(&host.config), &pending.id).await?;
        host.done("this host trusts only the new CA");
    }
    clean_up(host, pending, &datadir).map_err(|error| io_message(error).context("cannot remove the old secrets"))
}

/// Makes every server load its new certificate, and returns the local data directory. All hosts trust the new CA by
/// now. If each loaded only its own, dropping the old CA would take a third round.
async fn use_certificates(host: &Host<'_>, id: &str) -> Result<String, Message> {
    // First, because the socket also works once the certificates have expired.
    let datadir = rotation::use_certificate(&own_target(&host.config), id).await?;
    let cluster = host.cluster();
    for member in cluster.agents.values().map(|node| &node.record) {
        if member.name != host.config.name && member.rotation.as_ref().is_some_and(|it| it.stage == Stage::Prepared) {
            rotation::use_certificate(&host.target(member)?, id)
                .await
                .map_err(|error| {
                    error
                        .message()
                        .context(format!("{} has not loaded its certificate", member.name))
                        .with_hint("run this command there first")
                })?;
        }
    }
    host.done("every server uses its new certificate");
    Ok(datadir)
}

/// Logs in to every member as this host will, with only the new secrets.
async fn verify(host: &Host<'_>, pending: &Pending, ca: Option<authority::Identity>) -> Result<(), Message> {
    let (mysql, cluster, own) = (&host.config.mysql, host.cluster(), own_target(&host.config));
    let ca = ca
        .map(|ca| observe::in_memory(&ca.certificate))
        .transpose()
        .map_err(io_message)?;
    let identity = mysql.tls().and_then(|tls| tls.identity.files());
    let files = ca.as_ref().map(|ca| {
        Files::new(
            "mysql.tls",
            format!("/proc/self/fd/{}", ca.as_raw_fd()).into(),
            identity,
        )
    });
    let files = files.or_else(|| own.tls());
    let agent = (
        mysql.user.as_str(),
        pending.password(AGENT).unwrap_or(mysql.password.reveal()),
    );
    let password = pending
        .password(REPLICATION)
        .unwrap_or(mysql.replication.password.reveal());
    // The other hosts must be able to use the nodes that this agent creates from now on.
    if let Some(auth) = host.config.zookeeper.auth()
        && let Some(new) = pending.password(ZOOKEEPER).filter(|new| *new != auth.password.reveal())
    {
        host.prove_zookeeper(new, &[agent.1, mysql.password.reveal()])?;
    }
    let mut logins = vec![(own.location().clone(), agent)];
    for member in cluster.agents.values().map(|node| &node.record) {
        let location = Location::tcp(&member.address)?;
        logins.push((location.clone(), agent));
        // A former primary keeps an evicted account locked until it is promoted again.
        if !cluster
            .topology
            .record()
            .is_some_and(|it| it.durability.is_locked_at(&host.config.name, &member.name))
        {
            logins.push((location, (mysql.replication.user.as_str(), password)));
        }
    }
    let primary = host.primary()?.name;
    let hint = format!("run 'mysql-ha-agent rotate' on the primary, {primary}, and let the replicas catch up");
    for (location, (user, password)) in logins {
        let mut login = Target::new(location, user, password);
        if let Some(files) = &files {
            login = login.with_tls(files.clone());
        }
        if !rotation::accepts(&login).await? {
            return Err(Message::new(format!("{} rejects the new login of {user}", login.location())).with_hint(hint));
        }
    }
    if ca.is_some()
        && !Accounts::read(&mut LazyConnection::new(own))
            .await?
            .has_local(&mysql.user)
    {
        return Err(Message::new(format!(
            "{} has no account for the socket, which has no TLS",
            mysql.user
        ))
        .with_hint(hint));
    }
    Ok(())
}

/// Gives every node of the cluster the ACL that the session's passwords ask for.
async fn repair_acls(tree: &Tree) -> Result<(), Message> {
    let wrong = tree.writer.audit_acls().await?.wrong;
    match tree.writer.repair_acls(&wrong, false).await?.first() {
        Some(denied) => {
            Err(Message::new(format!("cannot set the ACL of {}", denied.node)).with_hint(denied.admin_hint()))
        }
        None => Ok(()),
    }
}

/// Deletes the old keys. Only a host that had the secrets file, or generated the new one, keeps that.
fn clean_up(host: &Host<'_>, pending: &Pending, datadir: &str) -> std::io::Result<()> {
    // With a client certificate, the channel may name the old files.
    if pending.authority().is_some()
        && host
            .config
            .mysql
            .tls()
            .is_some_and(|tls| tls.identity.files().is_none())
    {
        for entry in fs::read_dir(datadir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if authority::is_issued(&name.replace("key.pem", "cert.pem")) && !name.contains(&pending.id) {
                fs::remove_file(entry.path())?;
            }
        }
    }
    // It exists only if the ZooKeeper password is not in agent.yaml.
    let _ = fs::remove_file(host.path.with_extension(SECOND));
    let (new, secrets) = (pending::path(&host.path), secrets_path(&host.path));
    if !secrets.exists() && !pending.is_from(&host.config.name) {
        return fs::remove_file(new);
    }
    fs::rename(new, &secrets)?;
    host.done(&format!("{} has the new secrets, for future hosts", secrets.display()));
    Ok(())
}

/// Proves that no host needs the old secrets. Returns a connection to the primary, the statements that revoke them, and
/// their effects. Without `pending`, it is not known which passwords were replaced, so this covers all.
async fn revocation(
    host: &Host<'_>,
    pending: Option<&Pending>,
) -> Result<(LazyConnection, Vec<String>, Vec<String>), Message> {
    let (mysql, primary) = (&host.config.mysql, host.primary()?);
    // The statements contain passwords.
    let mut conn = LazyConnection::new(host.target(&primary)?.encrypted());
    let hint = format!("or run 'mysql-ha-agent rotate --finish' on {}", primary.name);
    let all = Accounts::read(&mut conn)
        .await
        .map_err(|error| error.message().with_hint(hint))?;
    let (mut statements, mut users) = (Vec::new(), Vec::new());
    let is_replaced = |key| pending.is_none_or(|pending| pending.replaces(key));
    if is_replaced(AGENT) {
        statements.extend(host.keep_only(&all, &mysql.user, mysql.password.reveal())?);
        users.push(mysql.user.clone());
    }
    let password = mysql.replication.password.reveal();
    let replication_users = host.replication_users(&primary.address, &all).await?;
    for user in replication_users.iter().filter(|_| is_replaced(REPLICATION)) {
        let statement = host.keep_only(&all, user, password);
        // Another host may have a password of its own, which no rotation has replaced.
        if statement.is_ok()
            || *user == mysql.replication.user
            || host.accepts(&primary.address, user, password).await?
        {
            statements.extend(statement?);
            users.push(user.clone());
        }
    }
    if let Some(auth) = host.config.zookeeper.auth() {
        host.prove_zookeeper(auth.password.reveal(), &[mysql.password.reveal()])?;
    }
    // REQUIRE SSL would replace a REQUIRE X509.
    let requires_tls = host.uses_ca_file()
        && mysql.replication.tls == Some(true)
        && mysql.tls().is_some_and(|tls| tls.identity.files().is_none())
        && all.has_local(&mysql.user);
    if requires_tls {
        host.prove_tls()?;
        statements.extend(
            replication_users
                .iter()
                .chain([&mysql.user])
                .filter_map(|user| all.require_tls(user)),
        );
    }
    let revoked = (!users.is_empty()).then(|| format!("{} accept only the passwords in use", users.join(", ")));
    let tls = requires_tls.then(|| "the cluster's accounts require TLS".to_owned());
    Ok((conn, statements, revoked.into_iter().chain(tls).collect()))
}

/// Ends the old passwords. Needs only the configuration, so any host can repeat it.
async fn revoke(host: &mut Host<'_>, pending: Option<&Pending>) -> Result<(), Message> {
    let (mut conn, statements, effects) = revocation(host, pending).await?;
    // One password that `validate_password` rejects must not keep the others alive.
    let is_complete = host
        .change_accounts(&mut conn, &statements, |error| error.code() == Some(PASSWORD_POLICY))
        .await?;
    effects
        .iter()
        .filter(|_| is_complete)
        .for_each(|effect| host.done(effect));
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
    is_complete.then_some(()).ok_or_else(|| {
        Message::new("validate_password rejects a password in use, so an older one of that account may still work")
            .with_hint("relax the policy")
    })
}
