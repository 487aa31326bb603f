//! A client that writes to the primary and looks for a second writable server.
//!
//! It uses the account `app`. An empty server lacks that account, and may be writable while it is provisioned.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use tokio::task::JoinSet;

use super::container::{HTTP_PORT, login_at};
use super::secret::APP_PASSWORD;
use crate::http::ask_at;

const INTERVAL: Duration = Duration::from_millis(100);
/// Lower ids are for the rows of dumps and tests.
pub(super) const FIRST_ID: u64 = 1_000_000;
static NEXT_ID: AtomicU64 = AtomicU64::new(FIRST_ID);

#[derive(Default)]
struct Observations {
    acknowledged: Mutex<Vec<u64>>,
    has_seen_two_writers: AtomicBool,
}

/// Runs until it is dropped.
pub(super) struct Application {
    observations: Arc<Observations>,
    _tasks: JoinSet<()>,
}

impl Application {
    pub(super) fn start(addresses: [Ipv4Addr; 2]) -> Self {
        let observations = Arc::new(Observations::default());
        let mut tasks = JoinSet::new();
        for address in addresses {
            tasks.spawn(write(address, observations.clone()));
        }
        tasks.spawn(probe(addresses, observations.clone()));
        Self {
            observations,
            _tasks: tasks,
        }
    }

    /// Returns the ids of the acknowledged rows of `app.t`.
    pub(super) fn acknowledged(&self) -> Vec<u64> {
        self.observations.acknowledged.lock().unwrap().clone()
    }

    pub(super) fn has_seen_two_writers(&self) -> bool {
        self.observations.has_seen_two_writers.load(Ordering::Relaxed)
    }
}

/// Writes whenever a load balancer would send writes to the server.
async fn write(address: Ipv4Addr, observations: Arc<Observations>) {
    let mut session = Session::new(address);
    loop {
        tokio::time::sleep(INTERVAL * 2).await;
        let health_check = ask_at((address, HTTP_PORT), "/primary").await;
        if !health_check.is_ok_and(|response| response.code == 200) {
            continue;
        }

        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let insert = format!("INSERT INTO app.t (id) VALUES ({id})");
        if session.query(&insert).await.is_some() {
            observations.acknowledged.lock().unwrap().push(id);
        }
    }
}

async fn probe(addresses: [Ipv4Addr; 2], observations: Arc<Observations>) {
    let [mut first, mut second] = addresses.map(Session::new);
    loop {
        tokio::time::sleep(INTERVAL).await;
        // The third sample rules out a role change between the first two.
        if first.is_writable().await && second.is_writable().await && first.is_writable().await {
            observations.has_seen_two_writers.store(true, Ordering::Relaxed);
        }
    }
}

/// A connection that is opened again after an error.
struct Session {
    address: Ipv4Addr,
    connection: Option<Conn>,
}

impl Session {
    fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            connection: None,
        }
    }

    async fn query(&mut self, sql: &str) -> Option<Vec<u64>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => login_at(self.address, "app", APP_PASSWORD).await.ok()?,
        };
        let rows: Vec<u64> = connection.query(sql).await.ok()?;
        self.connection = Some(connection);
        Some(rows)
    }

    async fn is_writable(&mut self) -> bool {
        self.query("SELECT NOT @@read_only AND NOT @@offline_mode").await == Some(vec![1])
    }
}
