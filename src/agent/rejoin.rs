//! Tracks the rejoin request and the clone state in `state_dir`, and polls the server for clone progress.
//!
//! The `rejoin` subcommand only writes the request, and the agent executes and removes it. If the subcommand ran the
//! clone itself, the agent could fence the server, change its source or vote for it midway. The agent publishes
//! progress and the result in `agents/<name>`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{info, warn};

use super::shared::{ServerCell, Shared, now};
use crate::local::mysqld::{Watched, incarnation};
use crate::model::action::MysqlAction;
use crate::model::filtered::LeftOut;
use crate::model::rejoin::{Begin, Copy, CopySeen, Ended, Wish};
use crate::model::server::Server;
use crate::mysql::connect::{Line, Target};
use crate::mysql::copy;
use crate::store::{self, with_timeout};

/// Polling interval for the request and the clone's progress.
const LOOK: Duration = Duration::from_millis(500);
/// Timeout for one query.
const ASK: Duration = Duration::from_secs(5);
/// Timeout for disk I/O. A clone does not start after a timeout.
const DISK: Duration = Duration::from_secs(5);

/// The task that polls the rejoin request and the clone.
pub struct Rejoins {
    /// The directory of the state files.
    pub state_dir: PathBuf,
    /// Receives the results.
    pub shared: Shared,
    /// The local server.
    pub target: Target,
    /// The mysqld process.
    pub mysqld: Watched,
    /// Finished rejoin requests.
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
        let request = store::rejoin_request(&self.state_dir);
        let wish = match with_timeout(DISK, move || request.try_read()).await {
            Ok(wish) => wish,
            // Keep the last known value.
            Err(why) => return tracing::debug!(%why, "cannot read the rejoin request"),
        };
        if self.shared.server.look(|server| server.rejoin != wish) {
            match &wish {
                Some(wish) => info!(
                    event = "rejoin",
                    operation = wish.operation.as_str(),
                    clone = wish.clone,
                    data_complete = wish.data_complete,
                    from = wish.from.as_deref(),
                    "a rejoin request is pending"
                ),
                None => info!(event = "rejoin", "the rejoin request has ended"),
            }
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

    /// Removes a finished rejoin from disk and memory. A newer request is kept.
    async fn end(&self, ended: Ended) {
        let (folder, operation) = (self.state_dir.clone(), ended.operation.clone());
        let cleared = with_timeout(DISK, move || {
            if store::rejoin_request(&folder).try_read()?.is_some_and(|wish| wish.operation == operation) {
                store::rejoin_request(&folder).remove()?;
            }
            store::clone_state(&folder).remove()
        });
        if let Err(why) = cleared.await {
            return warn!(event = "note_kept", %why, "cannot remove the state files of a finished rejoin, retrying");
        }
        info!(event = "rejoined", done = ended.done, operation = ended.operation, "{}", ended.detail);
        self.shared.server.change(|server| {
            let wish = server.rejoin.take_if(|wish| wish.operation == ended.operation);
            // The filter may still have been set when the request arrived.
            if ended.done && wish.is_some_and(|wish| wish.data_complete) {
                server.left_out = None;
            }
            // A restored backup has replaced the data that was compared.
            if server.copy.is_some() && server.rejoin.as_ref().is_some_and(|wish| wish.data_complete) {
                server.errant = Default::default();
            }
            (server.copy, server.copying) = (None, None);
            server.rejoined = Some(ended);
        });
    }
}

/// Persists that a clone is about to start. Returns whether to start it, which is false for a duplicate request.
///
/// # Errors
/// The state file cannot be written. The clone must not start then.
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
    // An attempt that dropped the data also removed the UUID, so keep the recorded one.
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
    with_timeout(DISK, move || store::clone_state(&folder).write(&noted)).await.map_err(|error| error.to_string())?;
    server.change(|server| (server.copy, server.copying) = (Some(copy), None));
    Ok(true)
}

/// Persists that the clone is complete and that the server only needs to start replicating.
///
/// # Errors
/// The state files cannot be written.
pub async fn note_copied(state_dir: &Path, server: &ServerCell, operation: &str) -> Result<(), String> {
    let wish = Wish { operation: operation.to_owned(), clone: false, data_complete: false, from: None, epoch: None };
    let (folder, noted) = (state_dir.to_owned(), wish.clone());
    with_timeout(DISK, move || {
        store::rejoin_request(&folder).write(&noted)?;
        store::clone_state(&folder).remove()
    })
    .await
    .map_err(|error| error.to_string())?;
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
        // The clone has replaced the data that was compared.
        server.errant = Default::default();
        server.left_out = None;
    });
    Ok(())
}

/// Returns whether the server kept its UUID through the clone and can therefore reuse GTIDs. This happens if `auto.cnf`
/// could not be removed, mysqld restarted first, or no agent was running.
fn keeps_uuid(server: &Server) -> bool {
    let before = server.copy.as_ref().and_then(|copy| copy.server_uuid.as_ref());
    before.is_some() && before == server.facts.as_ref().map(|(facts, _)| &facts.server_uuid)
}
