//! Since when mysqld is down, for `prestart`, which may keep it down for a while: noted by agent and guard when a fence has ended it, and by
//! `prestart` itself the first time that it keeps down one that died otherwise.
//!
//! In `run_dir`, which a reboot empties: the guard can write there and not in `state_dir`, and what a fence did in another boot keeps
//! nobody from starting a server. It names the life that was ended by the agent's note of it (`state_dir/server.json`), so that it says
//! nothing of a later one.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::rewind::last_seen;
use super::state_dir::write_whole;
use crate::core::rewind::FileId;
use crate::core::successor::{Down, Noted};
use crate::core::time::Moment;

/// Where it is noted.
#[derive(Debug, Clone)]
pub struct KilledNote {
    state_dir: PathBuf,
    path: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
struct Killed {
    /// [`crate::core::rewind::LastSeen::life`].
    life: FileId,
    /// On the clock that decisions use. Unit: nanoseconds.
    at: u64,
    noted: Noted,
}

impl KilledNote {
    /// Of the agent `name` of `cluster`.
    #[must_use]
    pub fn new(run_dir: &std::path::Path, state_dir: PathBuf, cluster: &str, name: &str) -> Self {
        Self { state_dir, path: run_dir.join(format!("{cluster}-{name}.killed")) }
    }

    /// Notes that the server's present life was ended, or is seen to be over, at `now`. Nothing is noted of one that the agent has not seen. Reads and writes a
    /// disk.
    ///
    /// # Errors
    /// The file system says no: then mysqld starts whatever waits in it.
    pub fn note(&self, now: Moment, noted: Noted) -> io::Result<()> {
        let Some(seen) = last_seen(&self.state_dir)? else { return Ok(()) };
        write_whole(&self.path, &serde_json::to_vec(&Killed { life: seen.life, at: now.0, noted })?)
    }

    /// The same of a fence, beside, for whoever must not wait for a disk that hangs. Must run within tokio.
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

    /// Since when this life is over; none where that was not noted.
    #[must_use]
    pub fn down(&self, life: FileId, now: Moment) -> Option<Down> {
        let killed: Killed = serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        // A moment that is still to come is of another boot.
        let of_this = killed.life == life && killed.at <= now.0;
        of_this.then(|| Down { ago: now.since(Moment(killed.at)), noted: killed.noted })
    }
}
