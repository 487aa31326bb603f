//! The connections and settings with which the local server is fenced. [`Fence::escalate`] runs a fence.
//!
//! The fence keeps three dedicated connections open ([`Fence::keep_open`]), because connecting takes 25 ms and logins
//! can hang behind blocked commits (`docs/internals/hazards.md#16-stuck-commits`). One runs the read-only statement,
//! which may block, and stays pending for as long as the server is contained. The second inspects, kills and verifies.
//! The third disconnects the clients of a server that is to be contained.
//!
//! Fencing never disables semi-sync, because unacknowledged commits would return OK
//! (`docs/internals/hazards.md#10-released-commits`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use mysql_ha_core::fencing::escalation::IfUndone;
use mysql_ha_core::model::time::Moment;

use super::containment::Inspection;
pub use super::report::{Fenced, Report};
pub use super::shared_proof::SharedProof;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::job::Job;
use crate::mysql::connection::queries::{Queries, State};
use crate::mysql::connection::{LazyConnection, Target};
use crate::mysql::sessions::spared::DisconnectPolicy;
use crate::mysql::sessions::{blockers, xa};
use crate::os::mysqld::process::Mysqld;

/// Interval and timeout of keepalives on the idle connections.
pub const KEEPALIVE: Duration = Duration::from_millis(500);
/// Minimum keepalive timeout. A shorter one would drop connections to a server that is merely busy.
const MIN_KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// Statement timeout after a fence has finished or been cancelled.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_millis(200);
pub(super) const OFFLINE: &str = "SET GLOBAL offline_mode = ON";

/// Returns the timeout for each of `uses` idle queries, when fencing may be due in `remaining`. It leaves a margin so
/// that a hung server cannot delay the fence. `None` if too little time is left.
pub fn keepalive_timeout(remaining: Duration, uses: u32) -> Option<Duration> {
    let limit = KEEPALIVE.min(remaining / (uses + 1));
    if limit < MIN_KEEPALIVE_TIMEOUT {
        return None;
    }
    Some(limit)
}

/// The sessions of a fence's three connections, and what they are set up for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sessions {
    ids: [u32; 3],
    has_lease: bool,
}

/// Executes the fencing escalation on dedicated connections.
#[derive(Debug)]
pub struct Fence {
    pub(super) spare_users: Vec<String>,
    pub(super) disconnect_policy: DisconnectPolicy,
    pub(super) if_undone: IfUndone,
    /// `fencing.command`.
    pub(super) command: Option<Vec<String>>,
    /// Runs the read-only statement, and returns whether it succeeded.
    pub(super) read_only: Job<LazyConnection, bool>,
    /// Disconnects clients for a containment, and returns their session ids.
    pub(super) disconnect: Job<LazyConnection, Result<Vec<u64>, MysqlError>>,
    /// The session ids that `disconnect` has returned since the fence began.
    pub(super) disconnected: BTreeSet<u64>,
    /// See [`Fence::share_proofs`].
    pub(super) shared_proof: Option<SharedProof>,
    /// See [`Fence::set_due_since`].
    pub(super) due_since: Option<Moment>,
    /// See [`Fence::set_has_lease`].
    has_lease: bool,
    /// The sessions that [`Fence::keep_open`] has set up.
    prepared: Option<Sessions>,
    /// The index of the connection that was pinged last.
    last_pinged: usize,
    /// Inspects, kills and verifies.
    pub(super) control_conn: LazyConnection,
    /// The current mysqld process, if known.
    pub(super) mysqld: watch::Receiver<Option<Arc<Mysqld>>>,
}

impl Fence {
    /// Creates a fence without connecting. The KILL step ends sessions of `spare_users` only if they block read-only.
    /// `mysqld` is the process to kill as a last resort.
    pub fn new(target: &Target, spare_users: Vec<String>, mysqld: watch::Receiver<Option<Arc<Mysqld>>>) -> Self {
        Self {
            spare_users,
            disconnect_policy: DisconnectPolicy::All,
            if_undone: IfUndone::Escalate,
            command: None,
            read_only: Job::new(LazyConnection::without_lock_timeout(target.clone())),
            disconnect: Job::new(LazyConnection::new(target.clone())),
            disconnected: BTreeSet::new(),
            shared_proof: None,
            due_since: None,
            has_lease: false,
            prepared: None,
            last_pinged: 0,
            control_conn: LazyConnection::new(target.clone()),
            mysqld,
        }
    }

    /// Sets `fencing.command`, which is tried before SIGKILL.
    #[must_use]
    pub fn with_command(self, command: Option<Vec<String>>) -> Self {
        Self { command, ..self }
    }

    /// Makes later fences publish their proofs of containment, and accept those of the host's other fence.
    pub fn share_proofs(&mut self, shared_proof: SharedProof) {
        self.shared_proof = Some(shared_proof);
    }

    /// Says that the next fence is late. A shared proof counts from `due_since` on, instead of from the fence's start.
    pub fn set_due_since(&mut self, due_since: Option<Moment>) {
        self.due_since = due_since;
    }

    /// Makes later fences honour `fencing.kill_connections` and `fencing.spare_users` (see `spared`). The caller must
    /// record each fence in a file, and call [`Fence::mark`] if that fails.
    pub fn set_kill_connections(&mut self, kill_connections: bool) {
        self.disconnect_policy = DisconnectPolicy::new(kill_connections, &self.spare_users);
    }

    /// Sets what later fences do if they are undone. By default they escalate.
    pub fn set_if_undone(&mut self, if_undone: IfUndone) {
        self.if_undone = if_undone;
    }

    /// Sets whether this host holds a lease. If so, [`Fence::keep_open`] takes the connections out of the general log,
    /// because their statements would otherwise wait for the log's disk.
    pub fn set_has_lease(&mut self, has_lease: bool) {
        self.has_lease = has_lease;
    }

    pub(super) fn has_command(&self) -> bool {
        self.command.is_some()
    }

    /// Pings one of the connections in turn. If any is lost or new, checks all of them and opens them as necessary.
    /// Call it regularly while idle.
    ///
    /// # Errors
    /// See [`MysqlError`]. A fence would then have to connect first.
    pub async fn keep_open(&mut self, limit: Duration) -> Result<(), MysqlError> {
        // A job's connection is idle only once its result has been collected.
        let _ = self.is_read_only_pending().await;
        let _ = self.collect_disconnected(Duration::ZERO).await;

        if self.prepared.is_some() && self.prepared == self.sessions() {
            match self.ping_next(limit).await {
                // Whatever has ended this session has probably ended the others too.
                Err(MysqlError::Lost { .. }) => {}
                result => return result,
            }
        }

        self.prepared = None;
        let result = self.prepare_all(limit).await;
        if result.is_ok() {
            self.prepared = self.sessions();
        }
        result.or_empty_if(MysqlError::is_denied)
    }

    /// Returns the current sessions, or `None` if a connection is closed or in use.
    fn sessions(&self) -> Option<Sessions> {
        let read_only = self.read_only.idle()?.id()?;
        let disconnect = self.disconnect.idle()?.id()?;

        Some(Sessions {
            ids: [read_only, disconnect, self.control_conn.id()?],
            has_lease: self.has_lease,
        })
    }

    /// Pings the connection whose turn it is.
    async fn ping_next(&mut self, limit: Duration) -> Result<(), MysqlError> {
        let Some(mut read_only) = self.read_only.idle() else {
            return Ok(());
        };
        let Some(mut disconnect) = self.disconnect.idle() else {
            return Ok(());
        };

        // A job that has to reconnect needs the current password.
        read_only.retarget(self.control_conn.target().clone());
        disconnect.retarget(self.control_conn.target().clone());

        self.last_pinged = (self.last_pinged + 1) % 3;
        let conn = match self.last_pinged {
            0 => &mut *read_only,
            1 => &mut *disconnect,
            _ => &mut self.control_conn,
        };
        conn.open(limit).await?.ping(limit).await
    }

    /// Runs a statement on each idle connection, which opens it if necessary.
    async fn prepare_all(&mut self, limit: Duration) -> Result<(), MysqlError> {
        let ping = if self.has_lease {
            "SET SESSION sql_log_off = ON"
        } else {
            "DO 1"
        };
        let target = self.control_conn.target();
        let (read_only, disconnect) = tokio::join!(
            ping_if_idle(&self.read_only, target, ping, limit),
            ping_if_idle(&self.disconnect, target, ping, limit)
        );
        let control = self.control_conn.run(ping, limit).await;

        control.and(read_only).and(disconnect)
    }

    /// Waits up to `limit` for a pending disconnect job, and remembers the sessions that it killed. Returns the job's
    /// error if it failed. A job that is still running is not an error.
    pub(super) async fn collect_disconnected(&mut self, limit: Duration) -> Result<(), MysqlError> {
        if let Some(result) = self.disconnect.result(limit).await {
            self.disconnected.extend(result?);
        }
        Ok(())
    }

    /// Returns whether the statement of an earlier fence is still waiting. Discards its result otherwise.
    pub(super) async fn is_read_only_pending(&mut self) -> bool {
        let _ = self.read_only.result(Duration::ZERO).await;
        self.read_only.is_pending()
    }

    /// Runs the fencing code without side effects, so that it is paged in before it is needed
    /// ([`crate::os::runtime::memory`]).
    ///
    /// # Errors
    /// See [`MysqlError`]. The caller should retry.
    pub async fn rehearse(&mut self, limit: Duration) -> Result<(), MysqlError> {
        self.read_state(limit).await?;
        Inspection::read(&mut self.control_conn, &self.disconnected, limit).await?;

        let sessions = blockers::sessions(&mut self.control_conn, limit).await?;
        let _ = blockers::describe(&sessions);

        // No session has id 0, so the server's error is expected.
        let killed = self.control_conn.run("KILL 0", limit).await;
        killed.or_empty_if(|error| error.code().is_some())?;

        if self.disconnect_policy != DisconnectPolicy::All {
            let _ = timeout(limit, xa::is_used(&mut self.control_conn)).await;
        }
        let _ = self.process_is_alive();
        Ok(())
    }

    /// Uses the credentials and TLS files of `target` for future connections, and keeps the working ones. The address
    /// does not change: the process watcher still uses the old one, and would consider a moved server dead.
    pub fn retarget(&mut self, target: &Target) {
        let local = target.at_location(self.control_conn.target().location().clone());
        self.control_conn.retarget(local);
    }

    /// Reads the server's state within `limit`.
    pub async fn read_state(&mut self, limit: Duration) -> Result<State, MysqlError> {
        self.control_conn.state(limit).await
    }

    /// Whether the process is known and has not exited.
    pub fn process_is_alive(&self) -> bool {
        self.mysqld.borrow().as_ref().is_some_and(|mysqld| !mysqld.has_exited())
    }

    /// Sets `offline_mode` after a fence that is [`Report::unmarked`] and could not be recorded.
    pub async fn mark(&mut self) {
        if let Err(error) = self.control_conn.run(OFFLINE, CLEANUP_TIMEOUT).await {
            tracing::warn!(event = "fence_unmarked", %error,
                "cannot set offline_mode; a restarted agent may mistake this fence for a manual change");
        }
    }
}

/// Runs `ping` on the job's connection, unless the job is using it. A new connection logs in with `target`.
async fn ping_if_idle<T: Send + 'static>(
    job: &Job<LazyConnection, T>,
    target: &Target,
    ping: &str,
    limit: Duration,
) -> Result<(), MysqlError> {
    let Some(mut conn) = job.idle() else { return Ok(()) };
    conn.retarget(target.clone());
    conn.run(ping, limit).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalives_leave_time_for_a_fence() {
        let ms = Duration::from_millis;
        assert_eq!(keepalive_timeout(Duration::MAX, 2), Some(KEEPALIVE));
        assert_eq!(keepalive_timeout(ms(600), 2), Some(ms(200)));
        assert_eq!(keepalive_timeout(ms(199), 3), None);
    }
}
