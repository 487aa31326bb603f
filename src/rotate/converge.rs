//! `rotate --to`: both rounds, with passwords that every host finds in its own files. Containers use it to follow their
//! Secret, which changes on each host at another time, and may change again meanwhile.

use std::path::{Path, PathBuf};

use super::host::{Host, failed, io_message};
use super::options::Options;
use super::pending::{self, Pending};
use super::progress::Progress;
use super::{finish, prepare};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::records::Stage;

/// Goes as far as the other hosts allow. Succeeds once every host uses the passwords, and the old ones are revoked.
pub(super) async fn converge(host: &mut Host<'_>, args: &Options, directory: &Path) -> Result<String, SubcommandError> {
    let wanted = Pending::from_files(directory, &host.config).map_err(usage)?;
    let id = wanted.id.clone();
    let initial_progress = host.progress().await.map_err(refused)?;

    if initial_progress.may_prepare(&id).is_err() {
        finish_earlier_rotation(host, args, &initial_progress).await?;
        return Err(SubcommandError::new(Exit::No, "an earlier rotation must finish first"));
    }

    let latest = host.config.rotation();
    let is_mid_rotation = latest.as_ref().is_some_and(|latest| latest.stage < Stage::Finished);
    // This is `None` if the host has not begun the wanted rotation.
    let own_stage = latest.filter(|latest| latest.id == id).map(|latest| latest.stage);
    if own_stage.is_none() && !is_mid_rotation && wanted.is_in_use(&host.config) {
        // Otherwise the others would wait for a host that has joined with the new passwords.
        if initial_progress.has(&id) {
            host.advance(&id, Stage::Finished, Vec::new()).await.map_err(failed)?;
        }
        return Ok("This host uses these passwords already.\n".to_owned());
    }

    if matches!(own_stage, None | Some(Stage::Prepared)) {
        save_superseded_secrets(host, &id)?;
        first_round(host, args, wanted).await?;
    }

    let progress = host.progress().await.map_err(failed)?;
    let unprepared = progress.behind(&id, Stage::Prepared).join(", ");
    if !unprepared.is_empty() {
        let message = format!("waiting for the same new passwords on {unprepared}");
        return Err(SubcommandError::new(Exit::No, message));
    }

    // Only a second round that begins after all others have ended is sure to revoke.
    let is_last = initial_progress.others_have_finished(&host.config.name, &id);
    let summary = finish::finish(host).await?;
    let _ = std::fs::remove_file(superseded_path(host));
    if !is_last {
        let message = "waiting for the other members to use the new passwords";
        return Err(SubcommandError::new(Exit::No, message));
    }
    Ok(summary)
}

async fn first_round(host: &mut Host<'_>, args: &Options, secrets: Pending) -> Result<(), SubcommandError> {
    prepare::prepare(host, args, Some(secrets)).await?;
    // The second round gives access to the ZooKeeper passwords of its session, which must include the new one.
    host.reconnect().await
}

/// Runs this host's second round of an earlier rotation, whose secrets some host uses already.
async fn finish_earlier_rotation(
    host: &mut Host<'_>,
    args: &Options,
    progress: &Progress,
) -> Result<(), SubcommandError> {
    // Another host may have switched to that rotation just as this one gave it up. If so, prepare it again.
    let superseded = Pending::read_file(&superseded_path(host), &host.config).map_err(usage)?;
    if let Some(superseded) = superseded
        && progress.may_prepare(&superseded.id).is_ok()
    {
        first_round(host, args, superseded).await?;
    }

    finish::finish(host).await?;
    Ok(())
}

/// Keeps a copy of another rotation's pending secrets, which preparing the rotation `id` would overwrite.
fn save_superseded_secrets(host: &Host<'_>, id: &str) -> Result<(), SubcommandError> {
    let pending = Pending::read(&host.path, &host.config).map_err(usage)?;
    if pending.is_some_and(|pending| pending.id != id) {
        std::fs::copy(pending::path(&host.path), superseded_path(host)).map_err(|error| failed(io_message(error)))?;
    }
    Ok(())
}

fn superseded_path(host: &Host<'_>) -> PathBuf {
    host.path.with_extension("secrets.superseded")
}
