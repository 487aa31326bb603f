//! Records when mysqld went down, so that `prestart` can delay its restart. The agent and the guard write the record
//! when a fence kills mysqld. After any other exit, `prestart` writes it when it first delays the start.
//!
//! It is in `run_dir`, because the guard cannot write to `state_dir` and a fence must not delay a start after a reboot.
//! It names the incarnation from `state_dir/server.json`, so it never applies to a later one.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::rewind::last_seen;
use super::state_dir::write_whole;
use crate::core::rewind::FileId;
use crate::core::successor::{Down, Noted};
use crate::core::time::Moment;

/// A handle to the exit record.
#[derive(Debug, Clone)]
pub struct KilledNote {
    state_dir: PathBuf,
    path: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
struct Killed {
    /// [`crate::core::rewind::LastSeen::life`].
    life: FileId,
    /// Nanoseconds on `CLOCK_BOOTTIME`.
    at: u64,
    noted: Noted,
}

impl KilledNote {
    /// Returns the handle for agent `name` in `cluster`.
    #[must_use]
    pub fn new(run_dir: &std::path::Path, state_dir: PathBuf, cluster: &str, name: &str) -> Self {
        Self { state_dir, path: run_dir.join(format!("{cluster}-{name}.killed")) }
    }

    /// Records that mysqld was killed or found dead at `now`. Does nothing if the agent has never seen the server.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// An I/O error. mysqld then starts without delay, even with in-flight commits.
    pub fn note(&self, now: Moment, noted: Noted) -> io::Result<()> {
        let Some(seen) = last_seen(&self.state_dir)? else { return Ok(()) };
        write_whole(&self.path, &serde_json::to_vec(&Killed { life: seen.life, at: now.0, noted })?)
    }

    /// Records a kill by a fence in the background, so that a hung disk cannot block the caller. Requires tokio.
    pub fn note_beside(&self, now: Moment) {
        let note = self.clone();
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = note.note(now, Noted::Fenced) {
                tracing::warn!(
                    event = "not_noted", %error,
                    "cannot record that fencing killed mysqld; 'prestart' will not delay its restart"
                );
            }
        }));
    }

    /// Returns the recorded exit of incarnation `life`, if any.
    #[must_use]
    pub fn down(&self, life: FileId, now: Moment) -> Option<Down> {
        let killed: Killed = serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        // A time in the future must be from another boot.
        let of_this = killed.life == life && killed.at <= now.0;
        of_this.then(|| Down { ago: now.since(Moment(killed.at)), noted: killed.noted })
    }
}
