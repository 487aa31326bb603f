//! Saves the rows that a clone or a restore would erase and the primary lacks (`docs/guides/recovery.md#saved-rows`).

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::archive_key;
use crate::config::Config;
use crate::mysql::checksum::salvage::{self, Salvage, Salvaged};
use crate::mysql::connection::Target;
use crate::os::clock;
use crate::os::files::encrypted::{self, Key, Output};
use crate::os::files::private;
use crate::os::mysqld::datadir;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::ClonePlan;

/// The directory in `state_dir`.
const DIRECTORY: &str = "rows";

/// The most that is saved. It is held in memory. With more, the clone is refused, and an operator takes a dump.
const MAX_BYTES: u64 = 128_000_000;

/// Compares the rows that `plan` calls unproven with the primary's, and writes those that differ to `state_dir`.
/// `local` is the agent's account on the local server. Returns the file, if there were any.
///
/// # Errors
/// Why some of them may exist nowhere else after the clone.
pub(crate) async fn save(
    config: &Config,
    local: &Target,
    plan: &ClonePlan,
    progress: impl Fn(String),
) -> Result<Option<String>, Message> {
    let state_dir = config.state_dir.clone();
    let found = compare(config, local, plan, progress).await?;
    if found.rows == 0 {
        info!(event = "rejoin", "the primary has every row of this server");
        return Ok(None);
    }

    let rows = found.rows;
    let key = archive_key::for_data_of(config, &[local]).await?;
    let written = spawn_blocking(move || write(&state_dir, &found.statements, key.as_ref())).await;
    let file = written
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| format!("those that differ from the primary's cannot be written to state_dir: {error}"))?;

    let file = file.display().to_string();
    warn!(
        event = "rows_saved",
        rows, file, "saved the rows that the primary lacks"
    );
    Ok(Some(file))
}

async fn compare(
    config: &Config,
    local: &Target,
    plan: &ClonePlan,
    progress: impl Fn(String),
) -> Result<Salvaged, Message> {
    let state_dir = config.state_dir.clone();
    let free_space = spawn_blocking(move || datadir::copy_budget(&state_dir)).await;
    let max_bytes = free_space.unwrap_or_default().min(MAX_BYTES);

    let primary = local.at(&plan.primary)?;
    let token = format!("{:016x}", RandomState::new().hash_one("token"));
    let describe = |error: salvage::SalvageError| Message::new(error.to_string());
    let mut salvage = Salvage::open(local, &primary, token, max_bytes)
        .await
        .map_err(describe)?;
    let tables = salvage
        .tables(&plan.unproven, &config.heartbeat.schema)
        .await
        .map_err(describe)?;

    for (position, table) in tables.iter().enumerate() {
        progress(format!("table {} of {}: {}", position + 1, tables.len(), table.name));
        salvage.compare(table).await.map_err(describe)?;
    }
    Ok(salvage.found)
}

/// Writes a new file durably, and returns its path. It gets its name only when it is complete.
fn write(state_dir: &Path, statements: &str, key: Option<&Key>) -> io::Result<PathBuf> {
    let temporary = state_dir.join("saved-rows.tmp");
    let mut file = Output::new(private::create_new(&temporary)?, key)?;
    file.write_all(salvage::HEADER.as_bytes())?;
    file.write_all(statements.as_bytes())?;
    file.finish()?.sync_all()?;

    let time = clock::wall().0.replace(['-', ':'], "");
    let directory = state_dir.join(DIRECTORY);
    let path = encrypted::name(&directory.join(format!("{time}.sql")), key);
    private::create_dir(&directory)?;
    fs::rename(&temporary, &path)?;
    File::open(directory)?.sync_all()?;
    File::open(state_dir)?.sync_all()?;
    Ok(path)
}
