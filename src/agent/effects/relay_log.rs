//! Saves a relay log in `state_dir/unapplied` before a forced promotion discards it.
//!
//! The files are copied whole and unparsed. They may be damaged, and a transaction can span several of them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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

/// Copies the relay log, which has the `unapplied` transactions, and records the copy for the request `operation`.
pub(super) async fn save(ctx: &TaskContext, operation: &str, unapplied: &GtidSet) -> Result<(), Message> {
    let reading = ctx.shared.server.inspect(|server| server.facts.clone());
    let Some((facts, _)) = reading else {
        return Err(Message::new("the server has not been read"));
    };
    let Some(files) = facts.files.clone() else {
        return Err(Message::new("cannot locate the data files from the server's variables"));
    };

    let epoch = ctx
        .snapshot
        .borrow()
        .topology
        .record()
        .map_or(0, |topology| topology.epoch);
    let about = About {
        server_uuid: facts.server_uuid.clone(),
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
    let (path, about) = copied.map_err(|error| Message::new(error.to_string()))??;

    let name = &ctx.config.name;
    let path = path.display();
    let transactions = forced::describe(unapplied);
    let mut description = Message::new(format!(
        "{name} could not apply {transactions}, and has saved its relay log in {path}"
    ))
    .with_hint(format!(
        "mysqlbinlog --verbose --include-gtids='{unapplied}' {path}/*[0-9]"
    ));
    if let Some(why) = about.not_decoded {
        description = description.and(Message::new(why.text()));
    }
    warn!(event = "relay_log_saved", "{description}");

    let operation = operation.to_owned();
    let saved = SavedRelayLog { operation, description };
    ctx.shared.server.update(|server| server.saved_relay_log = Some(saved));
    Ok(())
}

/// Makes the copy, unless an earlier attempt has. Blocks on disk I/O.
fn copy(state_dir: &Path, mut files: ServerFiles, about: About) -> Result<(PathBuf, About), Message> {
    let directory = state_dir.join(DIRECTORY);
    if let Some(earlier) = diverged::existing_in(&directory, &about.server_uuid, &about.extra) {
        return Ok(earlier);
    }

    let last_seen = store::last_seen(state_dir).read();
    files.owner = last_seen.and_then(|last_seen| last_seen.files.owner);
    let parts = whole_files(&files, &about.server_uuid).map_err(|error| {
        Message::new(format!("{}: {error}", files.relay))
            .with_hint("run the agent on the same host as mysqld, with read access to its files")
    })?;

    let cannot_write = |why: String| {
        Message::new(why)
            .context(state_dir.display())
            .with_hint("free disk space there")
    };
    let bytes: u64 = parts
        .iter()
        .flat_map(|part| &part.ranges)
        .map(|(start, end)| end - start)
        .sum();
    if bytes > datadir::copy_budget(state_dir) {
        return Err(cannot_write(format!(
            "{bytes} bytes are more than half of the free space"
        )));
    }

    let timestamp = clock::wall().0.replace([':', '-'], "");
    diverged::save_in(&directory, &timestamp, about, &parts, Path::new(TOOL))
        .map_err(|error| cannot_write(error.to_string()))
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
            source: Arc::new(file),
            head: 0,
            ranges: vec![(0, length)],
        });
    }

    if parts.is_empty() {
        return Err(io::Error::other("there are no relay log files"));
    }
    Ok(parts)
}
