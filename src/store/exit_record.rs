//! Records when mysqld went down, so that `prestart` can delay its restart. The agent and the guard write the record
//! when a fence kills mysqld. After any other exit, `prestart` writes it when it first delays the start.
//!
//! It is in `run_dir`, because the guard cannot write to `state_dir` and a fence must not delay a start after a reboot.
//! It names the incarnation from `state_dir/server.json`, so it never applies to a later one.

use super::error::StoreError;
use super::file::StateFile;
use super::files;
use super::formats::Killed;
use crate::config::Config;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::recovery::rewind::{FileId, LastSeen};
use mysql_ha_core::recovery::successor::{Down, ExitCause};

/// A handle to the record of mysqld's last exit.
#[derive(Debug, Clone)]
pub struct ExitRecord {
    last_seen: StateFile<LastSeen>,
    file: StateFile<Killed>,
}

impl ExitRecord {
    /// Creates the handle without touching the disk.
    pub fn new(config: &Config) -> Self {
        Self {
            last_seen: files::last_seen(&config.state_dir),
            file: files::killed(config),
        }
    }

    /// Records that mysqld was killed or found dead at `now`. Does nothing if the agent has never seen the server.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// An I/O error. mysqld then starts without delay, even with in-flight commits.
    pub fn write(&self, now: Moment, cause: ExitCause) -> Result<(), StoreError> {
        let Some(last_seen) = self.last_seen.try_read()? else {
            return Ok(());
        };

        self.file.write(&Killed {
            incarnation: last_seen.incarnation,
            at: now.0,
            cause,
        })
    }

    /// Records a kill by a fence. A hung disk cannot block the caller. Requires tokio.
    pub fn write_in_background(&self, now: Moment) {
        let record = self.clone();
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = record.write(now, ExitCause::Fenced) {
                tracing::warn!(
                    event = "not_noted", %error,
                    "cannot record that fencing killed mysqld; 'prestart' will not delay its restart"
                );
            }
        }));
    }

    /// Returns the recorded exit of `incarnation`, if any.
    pub fn down(&self, incarnation: FileId, now: Moment) -> Option<Down> {
        let killed = self.file.read()?;

        // A time in the future must be from another boot.
        if killed.incarnation != incarnation || killed.at > now.0 {
            return None;
        }

        Some(Down {
            ago: now.since(Moment(killed.at)),
            recorded_cause: killed.cause,
        })
    }
}
