//! Saves the rows that a clone would erase and the primary lacks (`docs/guides/recovery.md#saved-rows`).

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::mysql::checksum::salvage::{self, Salvage, Salvaged};
use crate::os::clock;
use crate::os::files::private;
use crate::os::mysqld::datadir;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::ComparisonReport;
use mysql_ha_core::model::rejoin::ClonePlan;

/// Begins the name of each file with saved rows.
const PREFIX: &str = "saved-rows-";

/// The most that is saved. It is held in memory. With more, the clone is refused, and an operator takes a dump.
const MAX_BYTES: u64 = 128_000_000;

/// How many files are reported.
const MAX_LISTED: usize = 5;

/// Publishes the progress, until it is dropped.
struct Progress<'a>(&'a TaskContext);

impl Progress<'_> {
    fn show(&self, text: String) {
        let report = ComparisonReport {
            is_running: true,
            detail: Message::new(text),
        };
        self.0.shared.server.update(|server| server.comparison = Some(report));
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.0.shared.server.update(|server| server.comparison = None);
    }
}

/// Compares the rows that `plan` calls unproven with the primary's, and writes those that differ to `state_dir`.
///
/// # Errors
/// Why some of them may exist nowhere else after the clone.
pub(super) async fn save(ctx: &TaskContext, plan: &ClonePlan) -> Result<(), Message> {
    let state_dir = ctx.config.state_dir.clone();
    let found = compare(ctx, plan).await?;
    if found.rows == 0 {
        info!(event = "rejoin", "the primary has every row of this server");
        return Ok(());
    }

    let rows = found.rows;
    let written = spawn_blocking(move || write(&state_dir, &found.statements)).await;
    let file = written
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| format!("those that differ from the primary's cannot be written to state_dir: {error}"))?;

    let file = file.display().to_string();
    warn!(
        event = "rows_saved",
        rows, file, "saved the rows that the primary lacks"
    );
    Ok(())
}

async fn compare(ctx: &TaskContext, plan: &ClonePlan) -> Result<Salvaged, Message> {
    let state_dir = ctx.config.state_dir.clone();
    let free_space = spawn_blocking(move || datadir::copy_budget(&state_dir)).await;
    let max_bytes = free_space.unwrap_or_default().min(MAX_BYTES);

    let primary = ctx.target.at(&plan.primary)?;
    let token = format!("{:016x}", RandomState::new().hash_one("token"));
    let describe = |error: salvage::SalvageError| Message::new(error.to_string());
    let mut salvage = Salvage::open(&ctx.target, &primary, token, max_bytes)
        .await
        .map_err(describe)?;
    let tables = salvage
        .tables(&plan.unproven, &ctx.config.heartbeat.schema)
        .await
        .map_err(describe)?;

    let progress = Progress(ctx);
    for (position, table) in tables.iter().enumerate() {
        progress.show(format!(
            "before its clone, table {} of {}: {}",
            position + 1,
            tables.len(),
            table.name
        ));
        salvage.compare(table).await.map_err(describe)?;
    }
    Ok(salvage.found)
}

/// Writes a new file durably, and returns its path. It gets its name only when it is complete.
fn write(state_dir: &Path, statements: &str) -> io::Result<PathBuf> {
    let temporary = state_dir.join("saved-rows.tmp");
    let mut file = private::create_new(&temporary)?;
    file.write_all(salvage::HEADER.as_bytes())?;
    file.write_all(statements.as_bytes())?;
    file.sync_all()?;

    let time = clock::wall().0.replace(['-', ':'], "");
    let path = state_dir.join(format!("{PREFIX}{time}.sql"));
    fs::rename(&temporary, &path)?;
    File::open(state_dir)?.sync_all()?;
    Ok(path)
}

/// Returns the paths of the first few files with saved rows.
pub(super) fn list(state_dir: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(state_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            paths.push(entry.path().display().to_string());
        }
    }

    paths.sort();
    paths.truncate(MAX_LISTED);
    paths
}
