//! Applications that write continuously, one through the client library and one through the router.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mysql_async::Error;
use mysql_async::prelude::Queryable;
use mysql_ha_client::{ActiveDsSelector, ConnectionPool, GroupDataSource, PoolOptions, Work, ZkWatcher, run};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::manual_topology::{LIMIT, app, options};
use crate::{Cluster, Router, wait_for};

/// The two running applications.
pub struct Applications {
    progress: [Arc<Progress>; 2],
    tasks: [JoinHandle<()>; 2],
}

impl Applications {
    /// Starts both applications and a router. Each sleeps for `pause` between writes.
    pub async fn start(cluster: &Cluster, pause: Duration) -> Self {
        let progress = [Progress::new(pause), Progress::new(pause)];
        let [library_progress, router_progress] = progress.clone();

        let primary = GroupDataSource::new(&ZkWatcher::start(options(cluster)), app(), ActiveDsSelector);
        let pool = ConnectionPool::new(primary, PoolOptions::default().ending_when_lost());

        let router = cluster.start_router(json!({}));
        wait_for("the router forwards to the primary", LIMIT, async || {
            router.writes().await.map(drop).map_err(|error| error.to_string())
        })
        .await;

        let tasks = [
            tokio::spawn(write_through_library(pool, library_progress)),
            tokio::spawn(write_through_router(router, router_progress)),
        ];
        Self { progress, tasks }
    }

    /// Waits until both have written 20 more rows.
    pub async fn wait_for_progress(&self) {
        for (progress, which) in self.progress.iter().zip(["library", "router"]) {
            let before = progress.so_far();
            let what = format!("the application using the {which} makes progress");
            wait_for(&what, LIMIT, async || {
                let more = progress.so_far() - before;
                if more < 20 {
                    return Err(format!("{more} more rows"));
                }
                Ok(())
            })
            .await;
        }
    }

    /// Stops both after their current write. Panics if either saw an unexpected error.
    pub async fn stop(self) -> [Arc<Progress>; 2] {
        for progress in &self.progress {
            progress.stop_requested.store(true, Ordering::Relaxed);
        }
        for application in self.tasks {
            application.await.expect("the application saw no error");
        }
        self.progress
    }
}

/// An application's progress and stop flag.
pub struct Progress {
    /// The first row id of this application's range.
    first_id: u64,
    pause: Duration,
    answers: Mutex<Vec<Instant>>,
    refused: AtomicU64,
    stop_requested: AtomicBool,
}

impl Progress {
    fn new(pause: Duration) -> Arc<Self> {
        const IDS_PER_APPLICATION: u64 = 1 << 32;
        static NEXT_FIRST_ID: AtomicU64 = AtomicU64::new(1 << 40);

        Arc::new(Self {
            first_id: NEXT_FIRST_ID.fetch_add(IDS_PER_APPLICATION, Ordering::Relaxed),
            pause,
            answers: Mutex::default(),
            refused: AtomicU64::new(0),
            stop_requested: AtomicBool::new(false),
        })
    }

    /// When each write so far was acknowledged.
    pub fn answers(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of errors received from a server that was disabling writes.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of acknowledged writes.
    pub fn so_far(&self) -> u64 {
        self.answers().len() as u64
    }

    /// Returns a query that counts this application's rows.
    pub fn count(&self) -> String {
        format!(
            "SELECT COUNT(*) FROM app.t WHERE id BETWEEN {} AND {}",
            self.first_id,
            self.first_id + self.so_far() - 1
        )
    }

    fn should_stop(&self) -> bool {
        self.stop_requested.load(Ordering::Relaxed)
    }

    /// Returns whether the connection was lost, or the server is disabling writes before `topology` shows it. Counts
    /// every error from the server in [`Self::refused`].
    fn tolerate(&self, error: &Error) -> bool {
        const SERVER_SHUTDOWN: u16 = 1053;
        const READ_ONLY: u16 = 1290;
        const QUERY_INTERRUPTED: u16 = 1317;
        const OFFLINE: u16 = 3032;
        const SESSION_KILLED: u16 = 3169;

        let Error::Server(refusal) = error else {
            return error.is_fatal();
        };

        self.refused.fetch_add(1, Ordering::Relaxed);
        [SERVER_SHUTDOWN, READ_ONLY, QUERY_INTERRUPTED, OFFLINE, SESSION_KILLED].contains(&refusal.code)
    }

    /// Returns the statement that inserts the next row. It is safe to repeat.
    fn next_insert(&self) -> String {
        format!(
            "INSERT INTO t (id) VALUES ({}) ON DUPLICATE KEY UPDATE id = id",
            self.first_id + self.so_far()
        )
    }

    async fn record_write_and_pause(&self) {
        self.answers().push(Instant::now());
        tokio::time::sleep(self.pause).await;
    }
}

/// Writes through the client library, which must hide every error.
async fn write_through_library(pool: ConnectionPool, progress: Arc<Progress>) {
    while !progress.should_stop() {
        let insert = progress.next_insert();
        let written = run(&pool, Work::idempotent().within(LIMIT), |mut transaction| {
            let insert = insert.clone();
            async move { transaction.query_drop(insert).await }
        });
        written.await.expect("a waiting client sees no error");
        progress.record_write_and_pause().await;
    }
}

/// Writes through the router. When the primary changes, reconnects and repeats the unconfirmed write.
async fn write_through_router(router: Router, progress: Arc<Progress>) {
    while !progress.should_stop() {
        let mut conn = match router.writes().await {
            Ok(conn) => conn,
            Err(error) => {
                assert!(
                    progress.tolerate(&error),
                    "the router must hold a new connection until it can forward it: {error}"
                );
                continue;
            }
        };
        while !progress.should_stop() {
            match conn.query_drop(progress.next_insert()).await {
                Ok(()) => progress.record_write_and_pause().await,
                Err(error) => {
                    assert!(progress.tolerate(&error), "{error}");
                    break;
                }
            }
        }
    }
}
