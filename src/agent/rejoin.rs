//! What stands in `state_dir` of a rejoin: the wish, which the verb writes and we remove, and the note that a copy was begun, which is
//! ours alone. And how far the copy is, by the server's own words.
//!
//! The verb writes a file, as `fence` does, since the agent owns the server: whoever copies beside it would be fenced, pointed elsewhere
//! or voted with in the midst of it. How far it is, and how it ended, stands in `agents/<name>`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::shared::{ServerCell, Shared, now};
use super::watcher::{Watched, incarnation};
use crate::core::action::MysqlAction;
use crate::core::left_out::LeftOut;
use crate::core::rejoin::{Begin, Copy, CopySeen, Ended, Wish};
use crate::core::view::Server;
use crate::host::state_dir::{self, StateDirError};
use crate::mysql::connect::{Line, Target};
use crate::mysql::copy;

/// How often the wish is looked for, and the copy looked at.
const LOOK: Duration = Duration::from_millis(500);
/// One question's limit.
const ASK: Duration = Duration::from_secs(5);
/// How long a disk may take before it counts as hanging: nothing is begun then.
const DISK: Duration = Duration::from_secs(5);

/// What an earlier process left. A note that cannot be read says that a copy was begun all the same.
pub fn found(state_dir: &Path, server: &ServerCell) {
    let copy = state_dir::copy(state_dir).unwrap_or_else(|error| {
        warn!(
            event = "note_unreadable", %error,
            "cannot read the clone state file; treating this server's data as incomplete"
        );
        Some(Copy::unknown())
    });
    server.change(|server| server.copy = copy);
}

/// Follows both.
pub struct Rejoins {
    /// Where they stand.
    pub state_dir: PathBuf,
    /// Where they are told.
    pub shared: Shared,
    /// Our own server.
    pub target: Target,
    /// Its process.
    pub mysqld: Watched,
    /// Wishes that have come to an end.
    pub ended: mpsc::Receiver<Ended>,
}

impl Rejoins {
    /// Runs until the program ends.
    pub async fn run(mut self) {
        let mut line = Line::new(self.target.clone());
        loop {
            tokio::select! {
                () = sleep(LOOK) => {}
                Some(ended) = self.ended.recv() => self.end(ended).await,
            }
            self.look_for_wish().await;
            if self.shared.server.look(|server| server.copy.is_some()) {
                self.look_at_copy(&mut line).await;
            }
        }
    }

    async fn look_for_wish(&self) {
        let folder = self.state_dir.clone();
        let wish = match on_disk(move || state_dir::wish(&folder)).await {
            Ok(wish) => wish,
            // What was known counts.
            Err(why) => return tracing::debug!(%why, "cannot read the rejoin request"),
        };
        if self.shared.server.look(|server| server.rejoin != wish) {
            info!(event = "rejoin", ?wish, "the rejoin request changed");
            self.shared.server.change(|server| {
                // Do not wait for the request to end. That needs a primary, whose election may need this vote.
                if wish.as_ref().is_some_and(|wish| wish.data_complete)
                    && let Some((facts, _)) = &server.facts
                {
                    server.left_out = LeftOut::after_data_complete(facts);
                }
                server.rejoin = wish;
            });
        }
    }

    async fn look_at_copy(&self, line: &mut Line) {
        let life = incarnation(&self.mysqld, &self.shared.own.borrow().boot_id);
        let Ok(said) = copy::said(line, ASK).await else { return };
        self.shared.server.change(|server| {
            let before = server
                .copying
                .as_ref()
                .filter(|before| before.said.bytes == said.bytes && before.said.stage == said.stage);
            let grew = before.map_or_else(now, |before| before.grew);
            server.copying = Some(CopySeen { life, said, grew });
        });
    }

    /// Nothing of it stands there any more, also for the next process; another wish that has come meanwhile stays.
    async fn end(&self, ended: Ended) {
        let (folder, operation) = (self.state_dir.clone(), ended.operation.clone());
        let cleared = on_disk(move || {
            if state_dir::wish(&folder)?.is_some_and(|wish| wish.operation == operation) {
                state_dir::set_wish(&folder, None)?;
            }
            state_dir::set_copy(&folder, None)
        });
        if let Err(why) = cleared.await {
            return warn!(event = "note_kept", %why, "cannot remove the state files of a finished rejoin, retrying");
        }
        info!(event = "rejoined", done = ended.done, operation = ended.operation, "{}", ended.detail);
        self.shared.server.change(|server| {
            let wish = server.rejoin.take_if(|wish| wish.operation == ended.operation);
            // The filter may have stood there when it was asked.
            if ended.done && wish.is_some_and(|wish| wish.data_complete) {
                server.left_out = None;
            }
            // A backup has taken the place of the data that was compared.
            if server.copy.is_some() && server.rejoin.as_ref().is_some_and(|wish| wish.data_complete) {
                server.errant = Default::default();
            }
            (server.copy, server.copying) = (None, None);
            server.rejoined = Some(ended);
        });
    }
}

/// Notes that a copy is about to begin, on the disk before anything else; whether it is to begin: a repeated order is not.
///
/// # Errors
/// Why it cannot be noted, or the server not be asked: then nothing may begin.
pub async fn note_begin(
    state_dir: &Path,
    server: &ServerCell,
    action: &MysqlAction,
    life: String,
    before: Option<String>,
) -> Result<bool, String> {
    let MysqlAction::Clone(begin) = action else { return Ok(false) };
    let Begin { donor, operation, from, attempt, dropped, .. } = begin.as_ref();
    let begins = |copy: &Copy| copy.operation == *operation && copy.attempt >= *attempt;
    let begun = server.look(|server| server.copy.as_ref().is_some_and(begins));
    if begun {
        return Ok(false);
    }
    // An attempt that has dropped it has taken the UUID with it.
    let server_uuid = server.look(|server| match &server.copy {
        Some(copy) if *dropped => copy.server_uuid.clone(),
        _ => server.facts.as_ref().map(|(facts, _)| facts.server_uuid.clone()),
    });
    let copy = Copy {
        operation: operation.clone(),
        donor: donor.clone(),
        from: from.clone(),
        attempt: *attempt,
        life,
        before,
        dropped: *dropped,
        server_uuid,
    };
    let (folder, noted) = (state_dir.to_owned(), copy.clone());
    on_disk(move || state_dir::set_copy(&folder, Some(&noted))).await?;
    server.change(|server| (server.copy, server.copying) = (Some(copy), None));
    Ok(true)
}

/// A copy is complete: from here on the server only has to follow, for whichever process.
///
/// # Errors
/// Why it cannot be noted.
pub async fn note_copied(state_dir: &Path, server: &ServerCell, operation: &str) -> Result<(), String> {
    let wish = Wish { operation: operation.to_owned(), clone: false, data_complete: false, from: None, epoch: None };
    let (folder, noted) = (state_dir.to_owned(), wish.clone());
    on_disk(move || {
        state_dir::set_wish(&folder, Some(&noted))?;
        state_dir::set_copy(&folder, None)
    })
    .await?;
    if server.look(keeps_uuid) {
        warn!(
            event = "uuid_kept",
            "the server kept its server_uuid after the clone and may reuse discarded GTIDs; \
             hint: rebuild any member that is offline now, as it may still have those transactions"
        );
    }
    server.change(|server| {
        server.rejoin = Some(wish);
        (server.copy, server.copying) = (None, None);
        // What was compared is not there any more.
        server.errant = Default::default();
        server.left_out = None;
    });
    Ok(())
}

/// Whether it goes on numbering where it had stopped, whatever was the reason: `auto.cnf` could not be removed, mysqld had been started again by
/// then, or no agent was there.
fn keeps_uuid(server: &Server) -> bool {
    let before = server.copy.as_ref().and_then(|copy| copy.server_uuid.as_ref());
    before.is_some() && before == server.facts.as_ref().map(|(facts, _)| &facts.server_uuid)
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StateDirError> + Send + 'static,
) -> Result<T, String> {
    match timeout(DISK, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(done)) => done.map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("disk I/O in state_dir timed out after {} s", DISK.as_secs())),
    }
}
