//! `rotate --to`: both rounds, with passwords that every host finds in its own files. Containers use it to follow their
//! Secret, which changes on each host at another time, and may change again meanwhile.

use std::path::Path;

use super::host::{Host, failed, io_message};
use super::options::Options;
use super::pending::{self, Pending};
use super::{finish, prepare};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::records::Stage;

/// Goes as far as the other hosts allow. Succeeds once every host uses the passwords, and the old ones are revoked.
pub(super) async fn converge(host: &mut Host<'_>, args: &Options, directory: &Path) -> Result<String, SubcommandError> {
    let wanted = Pending::from_files(directory, &host.config).map_err(usage)?;
    let (progress, own) = (host.progress().await.map_err(refused)?, host.config.rotation());
    let (id, superseded) = (wanted.id.clone(), host.path.with_extension("secrets.superseded"));
    let is_unfinished = own.as_ref().is_some_and(|own| own.stage < Stage::Finished);
    let own_stage = own.filter(|own| own.id == id).map(|own| own.stage);
    if progress.may_prepare(&id).is_err() {
        // Another host has switched to a rotation just as this one gave it up.
        let previous = Pending::read_file(&superseded, &host.config).map_err(usage)?;
        if let Some(previous) = previous.filter(|previous| progress.may_prepare(&previous.id).is_ok()) {
            prepare::prepare(host, args, Some(previous)).await?;
        }
        finish::finish(host, false).await?;
        return Err(SubcommandError::new(Exit::No, "an earlier rotation must finish first"));
    }
    if own_stage.is_none() && !is_unfinished && wanted.is_in_use(&host.config) {
        // The others would wait for a host that has joined with the new passwords.
        if progress.has(&id) {
            host.advance(&id, Stage::Finished, Vec::new()).await.map_err(failed)?;
        }
        return Ok("This host uses these passwords already.\n".to_owned());
    }
    if own_stage <= Some(Stage::Prepared) {
        if Pending::read(&host.path, &host.config)
            .map_err(usage)?
            .is_some_and(|pending| pending.id != id)
        {
            std::fs::copy(pending::path(&host.path), &superseded)
                .map_err(io_message)
                .map_err(failed)?;
        }
        prepare::prepare(host, args, Some(wanted)).await?;
    }
    let unprepared = host
        .progress()
        .await
        .map_err(failed)?
        .behind(&id, Stage::Prepared)
        .join(", ");
    if !unprepared.is_empty() {
        return Err(SubcommandError::new(
            Exit::No,
            format!("waiting for the same new passwords on {unprepared}"),
        ));
    }
    // Only a second round that begins after all others have ended is sure to revoke.
    let is_last = progress
        .behind(&id, Stage::Finished)
        .iter()
        .all(|name| *name == host.config.name);
    let done = finish::finish(host, false).await?;
    let _ = std::fs::remove_file(superseded);
    if !is_last {
        return Err(SubcommandError::new(
            Exit::No,
            "waiting for the other members to use the new passwords",
        ));
    }
    Ok(done)
}
