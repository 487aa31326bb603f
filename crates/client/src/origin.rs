//! Tracks whether the server of a connection is still suitable for it.

use std::future::Future;
use std::io;

use super::server::ZkStateDataSource;
use super::snapshot::Snapshot;

/// Identifies a connection's server and tracks whether it is still suitable. Returned by
/// [`GroupDataSource::open`](super::GroupDataSource::open).
///
/// ```
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let primary = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector)
/// #         .waiting_up_to(std::time::Duration::ZERO);
/// #     assert!(matches!(example(&primary).await, Err(Error::NoneInTime { .. })));
/// # }
/// # async fn example(primary: &GroupDataSource) -> Result<(), Error> {
/// let (_stream, origin) = primary.open(tokio::net::TcpStream::connect).await?;
/// origin.lost().await;
/// println!("{} is {} now", origin.server().name(), origin.server().state());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Origin {
    pub(super) source: ZkStateDataSource,
    /// The number of the snapshot under which it was opened.
    pub(super) opened: u64,
    /// Whether it was opened for writes.
    pub(super) writes: bool,
}

/// What the topology says about a connection's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The connection may start new work.
    Serving,
    /// The primary drains for a switchover. It serves again if that is aborted.
    Draining,
    /// The connection is [`lost`](Origin::lost) or [`outgrown`](Origin::outgrown).
    Ended,
}

impl Origin {
    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.phase_in(&self.source.watcher().snapshot().borrow())
    }

    /// Waits until the phase differs from `phase`.
    pub async fn leaves(&self, phase: Phase) {
        self.wait_for(|snapshot| self.phase_in(snapshot) != phase).await;
    }

    /// Waits for [`Phase::Ended`].
    pub async fn ended(&self) {
        self.wait_for(|snapshot| self.phase_in(snapshot) == Phase::Ended).await;
    }

    fn phase_in(&self, snapshot: &Snapshot) -> Phase {
        let name = self.source.member();
        let is_lost = !snapshot.still_valid(name, self.opened, self.writes);
        let should_move_to_replica = !self.writes && snapshot.outgrown(name, self.opened);

        if is_lost || should_move_to_replica {
            Phase::Ended
        } else if snapshot.still_good(name, self.opened, self.writes) {
            Phase::Serving
        } else {
            Phase::Draining
        }
    }

    /// Waits until the latest snapshot satisfies `condition`.
    async fn wait_for(&self, condition: impl Fn(&Snapshot) -> bool) {
        let mut snapshots = self.source.watcher().snapshot();
        // Cannot fail, because our own source keeps the watcher alive.
        let _ = snapshots.wait_for(|snapshot| condition(snapshot)).await;
    }

    /// Returns the connection's server.
    #[must_use]
    pub fn server(&self) -> &ZkStateDataSource {
        &self.source
    }

    /// Whether the connection may start new work. The server must have stayed available since it was opened. For a
    /// write connection, it must also have stayed the primary, and must not be draining for a switchover.
    #[must_use]
    pub fn is_good(&self) -> bool {
        let snapshots = self.source.watcher().snapshot();
        snapshots
            .borrow()
            .still_good(self.source.member(), self.opened, self.writes)
    }

    /// Waits until `is_good` becomes false.
    pub(super) async fn unusable(&self) {
        self.wait_for(|snapshot| !snapshot.still_good(self.source.member(), self.opened, self.writes))
            .await;
    }

    /// Waits until the connection should be closed: the server is unavailable or, for a write connection, no longer
    /// the primary. A drain does not count, because open transactions may finish during it.
    pub async fn lost(&self) {
        self.wait_for(|snapshot| !snapshot.still_valid(self.source.member(), self.opened, self.writes))
            .await;
    }

    /// Waits until the server becomes unavailable, so that pending statements may never be answered. Unlike `lost`, it
    /// ignores a change to read-only, and maintenance of a server that still answers.
    pub async fn gone(&self) {
        let name = self.source.member();
        self.wait_for(|snapshot| {
            let is_valid_for_reads = snapshot.still_valid(name, self.opened, false);
            !is_valid_for_reads && !snapshot.is_drained_for_maintenance(name)
        })
        .await;
    }

    /// Waits until the connection's session must not continue on another server. For a write connection, the server has
    /// lost its role other than by a switchover, so its last commits may be lost. For a read connection, it is
    /// [`gone`](Self::gone).
    pub async fn failed(&self) {
        if !self.writes {
            return self.gone().await;
        }
        self.wait_for(|snapshot| snapshot.failed_as_primary(self.source.member(), self.opened))
            .await;
    }

    /// Waits until a read connection should move from the primary to a replica. Either its server was promoted, or it
    /// fell back to the primary and a replica has appeared. Readers that never move accumulate on the primary with each
    /// failure. Never returns for a write connection.
    pub async fn outgrown(&self) {
        self.wait_for(|snapshot| !self.writes && snapshot.outgrown(self.source.member(), self.opened))
            .await;
    }

    /// Runs `call`, and fails as soon as the server becomes unavailable. `mysql_async` closes a connection whose call
    /// was cancelled, so a late response cannot be mistaken for the next one.
    ///
    /// A change to read-only, as in a switchover, does not cancel the call. The server still answers and may commit.
    pub(super) async fn cancel_if_gone<T>(
        &self,
        call: impl Future<Output = mysql_async::Result<T>>,
    ) -> mysql_async::Result<T> {
        tokio::select! {
            biased;
            result = call => result,
            () = self.gone() => {
                let why = format!("{} became unavailable; statement outcome unknown", self.source.member());
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, why).into())
            }
        }
    }
}
