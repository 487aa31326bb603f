//! Saves a relay log in `state_dir/unapplied` before a forced promotion discards it.
//!
//! The files are copied whole and unparsed. They may be damaged, and a transaction can span several of them.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use tokio::task::spawn_blocking;
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::os::clock;
use crate::os::diverged::{self, About, Part, TOOL};
use crate::os::mysqld::datadir;
use crate::store;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::server::SavedRelayLog;
use mysql_ha_core::standby::forced;

/// The directory in `state_dir`. It may have the only copy of acknowledged writes, so it is never pruned.
const DIRECTORY: &str = "unapplied";

/// Checks that [`save`] could read the relay log and store its copy.
pub(super) async fn check(ctx: &TaskContext) -> Result<(), Message> {
    let (files, server_uuid) = files_and_uuid(ctx)?;
    let state_dir = ctx.config.state_dir.clone();
    let prepared = spawn_blocking(move || prepare(&state_dir, files, &server_uuid)).await;
    prepared.map_err(|error| Message::new(error.to_string()))?.map(drop)
}

fn files_and_uuid(ctx: &TaskContext) -> Result<(ServerFiles, String), Message> {
    let reading = ctx.shared.server.inspect(|server| server.facts.clone());
    let Some((facts, _)) = reading else {
        return Err(Message::new("the server has not been read"));
    };
    let Some(files) = facts.files.clone() else {
        return Err(Message::new("cannot locate the data files from the server's variables"));
    };
    Ok((files, facts.server_uuid.clone()))
}

/// Copies the relay log, which has the `unapplied` transactions, and records the copy for the request `operation`.
pub(super) async fn save(ctx: &TaskContext, operation: &str, unapplied: &GtidSet) -> Result<(), Message> {
    let (files, server_uuid) = files_and_uuid(ctx)?;
    let epoch = ctx
        .snapshot
        .borrow()
        .topology
        .record()
        .map_or(0, |topology| topology.epoch);
    let about = About {
        server_uuid,
        extra: unapplied.clone(),
        primary: None,
        epoch,
        unacknowledged: GtidSet::new(),
        why: "the standby received them from its source, and could not apply them".to_owned(),
        cut: None,
        not_decoded: None,
    };
    let state_dir = ctx.config.state_dir.clone();
    let copied = spawn_blocking(move || copy(&state_dir, files, about)).await;
    let copied = copied.map_err(|error| Message::new(error.to_string()))??;

    let description = describe(&ctx.config.name, unapplied, copied);
    warn!(event = "relay_log_saved", "{description}");

    let operation = operation.to_owned();
    let saved = SavedRelayLog { operation, description };
    ctx.shared.server.update(|server| server.saved_relay_log = Some(saved));
    Ok(())
}

/// Tells the operator what has become of the transactions that the member `name` could not apply.
fn describe(name: &str, unapplied: &GtidSet, copied: Option<(PathBuf, About)>) -> Message {
    let problem = format!("{name} could not apply {}", forced::describe(unapplied));
    let Some((path, about)) = copied else {
        return Message::new(format!(
            "{problem}, and has saved nothing, because its relay log files are gone"
        ));
    };

    let path = path.display();
    let description = Message::new(format!("{problem}, and has saved its relay log in {path}")).with_hint(format!(
        "mysqlbinlog --verbose --include-gtids='{unapplied}' {path}/*[0-9]"
    ));
    match about.not_decoded {
        Some(why) => description.and(Message::new(why.text())),
        None => description,
    }
}

/// Makes the copy, unless an earlier attempt has. `None` if there are no files. Blocks on disk I/O.
fn copy(state_dir: &Path, files: ServerFiles, about: About) -> Result<Option<(PathBuf, About)>, Message> {
    let directory = state_dir.join(DIRECTORY);
    if let Some(earlier) = diverged::existing_in(&directory, &about.server_uuid, &about.extra) {
        return Ok(Some(earlier));
    }

    let parts = prepare(state_dir, files, &about.server_uuid)?;
    if parts.is_empty() {
        return Ok(None);
    }

    let timestamp = clock::wall().0.replace([':', '-'], "");
    diverged::save_in(&directory, &timestamp, about, parts, Path::new(TOOL))
        .map(Some)
        .map_err(|error| cannot_write(&directory, &error))
}

/// Opens the files to copy, and checks that they can be stored. Blocks on disk I/O.
fn prepare(state_dir: &Path, mut files: ServerFiles, server_uuid: &str) -> Result<Vec<Part>, Message> {
    let last_seen = store::last_seen(state_dir).read();
    files.owner = last_seen.and_then(|last_seen| last_seen.files.owner);
    let parts = whole_files(&files, server_uuid).map_err(|error| {
        Message::new(format!("{}: {error}", files.relay))
            .with_hint("give the agent read access to mysqld's files, or move an unreadable one to another directory")
    })?;

    if !parts.is_empty() {
        prepare_directory(state_dir, &parts).map_err(|error| cannot_write(&state_dir.join(DIRECTORY), &error))?;
    }
    Ok(parts)
}

/// Creates [`DIRECTORY`], and checks that it is writable and has space for `parts`. It may be a mount point.
fn prepare_directory(state_dir: &Path, parts: &[Part]) -> io::Result<()> {
    let directory = state_dir.join(DIRECTORY);
    diverged::create_private_dir(&directory)?;
    File::open(state_dir)?.sync_all()?;
    access(&directory, Access::WRITE_OK)?;

    let bytes: u64 = parts
        .iter()
        .flat_map(|part| &part.ranges)
        .map(|(start, end)| end - start)
        .sum();
    if bytes > datadir::copy_budget(&directory) {
        return Err(io::Error::other(format!(
            "{bytes} bytes are more than half of the free space"
        )));
    }
    Ok(())
}

fn cannot_write(directory: &Path, error: &io::Error) -> Message {
    let directory = directory.display();
    Message::new(format!("{directory}: {error}")).with_hint(format!(
        "free disk space, or run 'mount --bind LARGER_DIRECTORY {directory}'"
    ))
}

/// Opens every relay log file of the server with `server_uuid`.
fn whole_files(files: &ServerFiles, server_uuid: &str) -> io::Result<Vec<Part>> {
    if datadir::server_uuid(Path::new(&files.datadir)).as_deref() != Some(server_uuid) {
        return Err(io::Error::other("cannot find this server's files"));
    }

    let mut parts = Vec::new();
    for (path, file) in datadir::open_relay_logs(files)? {
        let length = file.metadata()?.len();
        parts.push(Part {
            file: path,
            source: Box::new(file),
            // An encrypted relay log is copied as it is.
            key_file: None,
            head: 0,
            ranges: vec![(0, length)],
        });
    }
    Ok(parts)
}
