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
        let [by_library, by_router] = progress.clone();
        let primary = GroupDataSource::new(&ZkWatcher::start(options(cluster)), app(), ActiveDsSelector);
        let pool = ConnectionPool::new(primary, PoolOptions::default().ending_when_lost());
        let router = cluster.start_router(json!({}));
        wait_for("the router forwards to the primary", LIMIT, async || {
            router.writes().await.map(drop).map_err(|error| error.to_string())
        })
        .await;
        let tasks = [
            tokio::spawn(with_the_library(pool, by_library)),
            tokio::spawn(with_the_router(router, by_router)),
        ];
        Self { progress, tasks }
    }

    /// Waits until both have written 20 more rows.
    pub async fn wait_for_progress(&self) {
        for (progress, which) in self.progress.iter().zip(["library", "router"]) {
            let before = progress.so_far();
            wait_for(
                &format!("the application using the {which} makes progress"),
                LIMIT,
                async || match progress.so_far() - before {
                    20.. => Ok(()),
                    more => Err(format!("{more} more rows")),
                },
            )
            .await;
        }
    }

    /// Stops both after their current write. Panics if either saw an unexpected error.
    pub async fn stop(self) -> [Arc<Progress>; 2] {
        self.progress
            .iter()
            .for_each(|progress| progress.ends.store(true, Ordering::Relaxed));
        for application in self.tasks {
            application.await.expect("the application saw no error");
        }
        self.progress
    }
}

/// An application's progress and stop flag.
pub struct Progress {
    /// The first row id of this application's range.
    first: u64,
    pause: Duration,
    answers: Mutex<Vec<Instant>>,
    refused: AtomicU64,
    ends: AtomicBool,
}

impl Progress {
    fn new(pause: Duration) -> Arc<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(1 << 40);
        let first = NEXT.fetch_add(1 << 32, Ordering::Relaxed);
        Arc::new(Self {
            first,
            pause,
            answers: Mutex::default(),
            refused: AtomicU64::new(0),
            ends: AtomicBool::new(false),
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

    pub fn so_far(&self) -> u64 {
        self.answers().len() as u64
    }

    /// Returns a query that counts this application's rows.
    pub fn count(&self) -> String {
        format!(
            "SELECT COUNT(*) FROM app.t WHERE id BETWEEN {} AND {}",
            self.first,
            self.first + self.so_far() - 1
        )
    }

    fn is_over(&self) -> bool {
        self.ends.load(Ordering::Relaxed)
    }

    /// Returns whether the connection was lost, or the server is disabling writes before `topology` shows it.
    fn is_closing(&self, error: &Error) -> bool {
        let Error::Server(output) = error else {
            return error.is_fatal();
        };
        self.refused.fetch_add(1, Ordering::Relaxed);
        [1053, 1290, 1317, 3032, 3169].contains(&output.code)
    }

    fn next(&self) -> String {
        format!(
            "INSERT INTO t (id) VALUES ({}) ON DUPLICATE KEY UPDATE id = id",
            self.first + self.so_far()
        )
    }

    async fn wrote(&self) {
        self.answers().push(Instant::now());
        tokio::time::sleep(self.pause).await;
    }
}

/// Writes through the client library, which must hide every error.
async fn with_the_library(pool: ConnectionPool, progress: Arc<Progress>) {
    while !progress.is_over() {
        let row = progress.next();
        let written = run(&pool, Work::idempotent().within(LIMIT), |mut transaction| {
            let row = row.clone();
            async move { transaction.query_drop(row).await }
        });
        written.await.expect("a waiting client sees no error");
        progress.wrote().await;
    }
}

/// Writes through the router. When the primary changes, reconnects and repeats the unconfirmed write.
async fn with_the_router(router: Router, progress: Arc<Progress>) {
    while !progress.is_over() {
        let mut conn = match router.writes().await {
            Ok(conn) => conn,
            Err(error) => {
                assert!(
                    progress.is_closing(&error),
                    "the router must hold a new connection until it can forward it: {error}"
                );
                continue;
            }
        };
        while !progress.is_over() {
            match conn.query_drop(progress.next()).await {
                Ok(()) => progress.wrote().await,
                Err(error) => {
                    assert!(progress.is_closing(&error), "{error}");
                    break;
                }
            }
        }
    }
}
