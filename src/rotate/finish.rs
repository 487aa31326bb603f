//! The second round: this host switches to the new secrets. The last host revokes the old ones.

use std::fs;

use mysql_ha_topology::tls::files::Files;

use super::edit::Change;
use super::host::{Host, dry_run, failed, io_message, unset_password};
use super::pending::{self, AGENT, CA, Pending, REPLICATION, SECOND, ZOOKEEPER};
use super::progress::{NO_ID, Progress};
use super::revoke::{plan_revocation, repair_acls, revoke};
use crate::init::settings::secrets_path;
use crate::init::{authority, observe};
use crate::local_server::target::own_target;
use crate::mysql::admin::rotation::{self, Accounts};
use crate::mysql::connection::{LazyConnection, Location, Target};
use crate::os::files::errors::if_exists;
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Stage;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// A rotation whose first round is complete on every host.
struct PreparedRotation {
    id: String,
    /// The new secrets. `None` if an earlier run has switched this host to them.
    pending: Option<Pending>,
    progress: Progress,
}

/// Runs the second round, and returns what is left for the operator.
pub(super) async fn finish(host: &mut Host<'_>) -> Result<String, SubcommandError> {
    let PreparedRotation { id, pending, progress } = prepared_rotation(host).await?;
    let is_unfinished = progress
        .behind(&id, Stage::Finished)
        .contains(&host.config.name.as_str());
    let is_repeated = pending.is_none() && !is_unfinished;

    if let Some(pending) = &pending {
        switch(host, pending).await.map_err(failed)?;
    }
    if !is_repeated {
        host.advance(&id, Stage::Finished, Vec::new()).await.map_err(failed)?;
    }

    let progress = host.progress().await.map_err(failed)?;
    let hosts = progress.behind(&id, Stage::Finished).join(", ");
    if !hosts.is_empty() {
        return Ok(format!(
            "{} uses the new secrets. The old ones work until you have run this command on {hosts}.\n",
            host.config.name
        ));
    }

    revoke(host, pending.as_ref()).await.map_err(failed)?;
    if is_repeated {
        return Ok(format!(
            "No host has prepared a new rotation. All still use the secrets of {id}.\n"
        ));
    }
    Ok(format!(
        "Rotation {id} is complete. Delete the copies of the secrets file that you made.\n"
    ))
}

/// Runs only the checks of the second round, and returns the output of `--dry-run`.
pub(super) async fn preview(host: &mut Host<'_>) -> Result<String, SubcommandError> {
    let PreparedRotation { id, pending, progress } = prepared_rotation(host).await?;
    let is_last = progress.others_have_finished(&host.config.name, &id);

    let mut steps = Vec::new();
    if let Some(pending) = &pending {
        // Leave out the new CA, because the servers do not use their new certificates yet.
        verify(host, pending, None).await.map_err(refused)?;
        if is_last && let Some(new) = pending.password(AGENT) {
            host.prove_others_use(new).map_err(refused)?;
        }

        if pending.authority().is_some() {
            steps.push("load the new certificate on every server");
        }
        steps.push("switch the agent, the guard and replication to the new secrets");
    } else if progress.behind(&id, Stage::Finished).is_empty() {
        plan_revocation(host, None).await.map_err(refused)?;
    }

    if is_last {
        steps.push("revoke every password that no agent or guard uses");
    }
    Ok(dry_run(&format!("Second round of rotation {id}."), &steps))
}

/// Returns the rotation to finish. Refuses if this or another host has not completed the first round.
async fn prepared_rotation(host: &mut Host<'_>) -> Result<PreparedRotation, SubcommandError> {
    let pending = Pending::read(&host.path, &host.config).map_err(usage)?;
    let progress = host.progress().await.map_err(refused)?;
    let id = locally_prepared_id(host, pending.as_ref(), &progress).map_err(refused)?;

    let unprepared = progress.behind(&id, Stage::Prepared).join(", ");
    if !unprepared.is_empty() {
        return Err(refused(
            Message::new(format!("the first round of rotation {id} is not complete"))
                .with_hint(format!("run 'mysql-ha-agent rotate --join FILE' on {unprepared}")),
        ));
    }
    Ok(PreparedRotation { id, pending, progress })
}

/// Returns the id of the current rotation. Fails unless this host has completed its first round.
fn locally_prepared_id(host: &Host<'_>, pending: Option<&Pending>, progress: &Progress) -> Result<String, Message> {
    let me = host.config.name.as_str();
    if let Some(own) = host.config.rotation() {
        let is_prepared = match pending {
            Some(pending) => pending.id == own.id && !progress.behind(&own.id, Stage::Prepared).contains(&me),
            // The file of pending secrets is gone once this host has switched to them.
            None => own.stage > Stage::Prepared && !progress.has_other_than(&own.id),
        };
        if is_prepared {
            return Ok(own.id);
        }
    }

    let pending_id = pending.map_or(NO_ID, |pending| &pending.id);
    let incomplete = Message::new("this host has not completed the first round");
    match progress.may_start(me, pending_id) {
        Ok(()) => Err(incomplete.with_hint("run 'mysql-ha-agent rotate' on this host")),
        Err(other_rotation) => Err(incomplete.and(other_rotation)),
    }
}

/// Makes this host use only the new secrets, after verifying that every member accepts them.
async fn switch(host: &mut Host<'_>, pending: &Pending) -> Result<(), Message> {
    // Only a rotation with certificates needs the data directory.
    let mut datadir = String::new();
    if pending.authority().is_some() {
        datadir = use_certificates(host, &pending.id).await?;
    }

    verify(host, pending, pending.authority()).await?;
    host.done("every member accepts the new secrets");

    extend_acls(host).await?;
    let changes = config_changes(host, pending)?;
    host.advance(&pending.id, Stage::Switching, changes).await?;
    host.done("the agent, the guard and replication use the new secrets");

    if pending.replaces(CA)
        && let Some(ca) = pending.authority()
    {
        host.trust(&datadir, &ca.certificate)?;
        rotation::use_certificate(&own_target(&host.config), &pending.id).await?;
        host.done("this host trusts only the new CA");
    }

    clean_up(host, pending, &datadir).map_err(|error| io_message(error).context("cannot remove the old secrets"))
}

/// Makes every server load its new certificate, and returns the local data directory. All hosts trust the new CA by
/// now. If each loaded only its own, dropping the old CA would take a third round.
async fn use_certificates(host: &Host<'_>, id: &str) -> Result<String, Message> {
    // The local server goes first, because its socket also works once the certificates have expired.
    let datadir = rotation::use_certificate(&own_target(&host.config), id).await?;

    let cluster = host.cluster();
    for member in cluster.agents.values().map(|node| &node.record) {
        let stage = member.rotation.as_ref().map(|rotation| rotation.stage);
        if member.name == host.config.name || stage != Some(Stage::Prepared) {
            continue;
        }

        if let Err(error) = rotation::use_certificate(&host.target(member)?, id).await {
            return Err(error
                .message()
                .context(format!("{} has not loaded its certificate", member.name))
                .with_hint("run this command there first"));
        }
    }

    host.done("every server uses its new certificate");
    Ok(datadir)
}

/// Logs in to every member as this host will, with only the new secrets. If `ca` is given, only that CA is trusted.
async fn verify(host: &Host<'_>, pending: &Pending, ca: Option<authority::Identity>) -> Result<(), Message> {
    let mysql = &host.config.mysql;
    let cluster = host.cluster();
    let local_server = own_target(&host.config);

    let ca_file = ca
        .map(|ca| observe::in_memory(&ca.certificate))
        .transpose()
        .map_err(io_message)?;
    let client_identity = mysql.tls().and_then(|tls| tls.identity.files());
    let tls_files = match &ca_file {
        Some(file) => Some(Files::new("mysql.tls", observe::path_of(file), client_identity)),
        None => local_server.tls(),
    };

    prove_new_zookeeper_password(host, pending)?;

    let logins = new_logins(host, pending, &cluster, local_server.location())?;
    let primary = host.primary()?.name;
    let hint = format!("run 'mysql-ha-agent rotate' on the primary, {primary}, and let the replicas catch up");
    for mut login in logins {
        if let Some(files) = &tls_files {
            login = login.with_tls(files.clone());
        }
        if !rotation::accepts(&login).await? {
            let user = login.user();
            return Err(Message::new(format!("{} rejects the new login of {user}", login.location())).with_hint(hint));
        }
    }

    if ca_file.is_some() {
        let accounts = Accounts::read(&mut LazyConnection::new(local_server)).await?;
        if !accounts.has_local(&mysql.user) {
            let text = format!("{} has no account for the socket, which has no TLS", mysql.user);
            return Err(Message::new(text).with_hint(hint));
        }
    }
    Ok(())
}

/// If the ZooKeeper password changes, proves that every agent has the new one. The other hosts must be able to use the
/// nodes that this agent creates from now on.
fn prove_new_zookeeper_password(host: &Host<'_>, pending: &Pending) -> Result<(), Message> {
    if let Some(auth) = host.config.zookeeper.auth()
        && let Some(new) = pending.password(ZOOKEEPER)
        && new != auth.password.reveal()
    {
        let old_mysql_password = host.config.mysql.password.reveal();
        let new_mysql_password = pending.password(AGENT).unwrap_or(old_mysql_password);
        host.prove_zookeeper(new, &[new_mysql_password, old_mysql_password])?;
    }
    Ok(())
}

/// Returns the logins that this host needs, with the new passwords: the agent's on the `local` server, and the agent's
/// and the replication user's on each member.
fn new_logins(
    host: &Host<'_>,
    pending: &Pending,
    cluster: &ClusterSnapshot,
    local: &Location,
) -> Result<Vec<Target>, Message> {
    let mysql = &host.config.mysql;
    let replication = &mysql.replication;
    let agent_password = pending.password(AGENT).unwrap_or(mysql.password.reveal());
    let replication_password = pending.password(REPLICATION).unwrap_or(replication.password.reveal());

    let mut logins = vec![Target::new(local.clone(), &mysql.user, agent_password)];
    for member in cluster.agents.values().map(|node| &node.record) {
        let location = Location::tcp(&member.address)?;
        logins.push(Target::new(location.clone(), &mysql.user, agent_password));

        // A former primary keeps an evicted account locked until it is promoted again.
        let topology = cluster.topology.record();
        let is_locked =
            topology.is_some_and(|topology| topology.durability.is_locked_at(&host.config.name, &member.name));
        if !is_locked {
            logins.push(Target::new(location, &replication.user, replication_password));
        }
    }
    Ok(logins)
}

/// If this host has a second ZooKeeper password, gives it access to the older nodes. Every agent already creates its
/// new nodes for both passwords.
async fn extend_acls(host: &Host<'_>) -> Result<(), Message> {
    let auth = host.config.zookeeper.auth();
    let has_second_password = auth.is_some_and(|auth| auth.second_password.is_some());
    if !has_second_password {
        return Ok(());
    }

    for tree in host.trees() {
        repair_acls(tree).await?;
        let shared_ancestors = tree.writer.hand_over_ancestors().await?;
        for node in shared_ancestors {
            host.done(&format!(
                "the old ZooKeeper password keeps its permissions on {node}, which others share"
            ));
        }
    }
    Ok(())
}

/// Returns the changes that make `agent.yaml` use the new secrets, and writes the password files that they refer to.
fn config_changes(host: &Host<'_>, pending: &Pending) -> Result<Vec<Change>, Message> {
    let mut changes = Vec::new();
    // ZooKeeper's password file must come first. Until it is replaced, `verify` needs the old MySQL password.
    for (key, old) in pending::current_passwords(&host.config) {
        if let Some(new) = pending.password(key) {
            changes.extend(host.set_password(key, old, new)?);
        }
    }
    changes.extend(unset_password(SECOND));

    if pending.authority().is_some() {
        let ca_file = host.ca_file().display().to_string();
        changes.push(("mysql.tls.ca_file".to_owned(), Some(ca_file.into())));
        changes.push(("mysql.replication.tls".to_owned(), Some(true.into())));
    }
    Ok(changes)
}

/// Deletes the old keys. The new secrets file stays only on a host that had the old one, or generated the new one.
fn clean_up(host: &Host<'_>, pending: &Pending, datadir: &str) -> std::io::Result<()> {
    // With a client certificate, the replication channel may name the old files.
    if pending.authority().is_some() && host.uses_tls_without_client_certificate() {
        remove_old_certificates(datadir, &pending.id)?;
    }

    // This file exists only if the ZooKeeper password is not in agent.yaml.
    if_exists(fs::remove_file(host.path.with_extension(SECOND)))?;

    let pending_file = pending::path(&host.path);
    let secrets_file = secrets_path(&host.path);
    let keeps_secrets = secrets_file.exists() || pending.is_from(&host.config.name);
    if !keeps_secrets {
        return fs::remove_file(pending_file);
    }

    fs::rename(pending_file, &secrets_file)?;
    host.done(&format!(
        "{} has the new secrets, for future hosts",
        secrets_file.display()
    ));
    Ok(())
}

/// Deletes the certificates and keys that we issued, except for those of the rotation `current_id`.
fn remove_old_certificates(datadir: &str, current_id: &str) -> std::io::Result<()> {
    for entry in fs::read_dir(datadir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();

        // A key is recognised by the name of its certificate.
        let is_ours = authority::is_issued(&name.replace("key.pem", "cert.pem"));
        if is_ours && !name.contains(current_id) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
