//! The writer's connection to one server. It reconnects automatically, and a hung server blocks no other connection.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use tokio::sync::{OwnedRwLockReadGuard, mpsc, oneshot};
use tokio::task::JoinSet;

use super::sql::connect_app;
use super::writer::{Log, Outcome, Write, WriterOptions, entries};

/// A server or proxy that accepts the application's logins.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) name: String,
    pub(super) address: SocketAddrV4,
    pub(super) secure: bool,
}

/// A write to be made.
pub(super) struct Order {
    /// The row's id.
    pub(super) id: u64,
    /// Receives the result, unless the worker has moved on.
    pub(super) reply: oneshot::Sender<Answer>,
    /// Held while the write is in flight.
    pub(super) open: OwnedRwLockReadGuard<()>,
}

/// The result reported to the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// OK.
    Acknowledged,
    /// Any other result, including a failure to connect.
    Other,
}

/// A connection handle. The connection closes on drop.
pub(super) struct WriterConnection(mpsc::Sender<Order>);

impl WriterConnection {
    /// Spawns the task that connects to the endpoint.
    pub(super) fn open(endpoint: &Endpoint, log: &Log, options: &WriterOptions) -> Self {
        let (sender, orders) = mpsc::channel(1);
        let task = Task {
            endpoint: endpoint.clone(),
            log: log.clone(),
            options: options.clone(),
            conn: None,
            has_stopped: false,
        };
        tokio::spawn(task.work(orders));
        Self(sender)
    }

    /// Queues a write. Returns false if another is still queued.
    pub(super) fn send(&self, order: Order) -> bool {
        self.0.try_send(order).is_ok()
    }
}

/// As many connections to one server as its writes need.
pub(super) struct Pool {
    endpoint: Endpoint,
    log: Log,
    idle: Vec<Conn>,
    busy: JoinSet<Option<Conn>>,
}

impl Pool {
    const MAX_IDLE: usize = 10;

    pub(super) fn new(endpoint: Endpoint, log: &Log) -> Self {
        Self {
            endpoint,
            log: log.clone(),
            idle: Vec::new(),
            busy: JoinSet::new(),
        }
    }

    /// Starts a write, without waiting for earlier ones.
    pub(super) fn send(&mut self, order: Order) {
        while let Some(returned) = self.busy.try_join_next() {
            self.idle.extend(returned.expect("a write does not panic"));
        }
        self.idle.truncate(Self::MAX_IDLE);

        let mut task = Task {
            endpoint: self.endpoint.clone(),
            log: self.log.clone(),
            options: WriterOptions::default(),
            conn: self.idle.pop(),
            has_stopped: false,
        };
        self.busy.spawn(async move {
            task.write(order).await;
            task.conn
        });
    }
}

struct Task {
    endpoint: Endpoint,
    log: Log,
    options: WriterOptions,
    conn: Option<Conn>,
    has_stopped: bool,
}

impl Task {
    async fn work(mut self, mut orders: mpsc::Receiver<Order>) {
        loop {
            // Ping while idle, so that the first write after a role change does not hit a dead connection.
            let idle = Duration::from_millis(if self.conn.is_some() { 250 } else { 20 });
            match tokio::time::timeout(idle, orders.recv()).await {
                Ok(Some(order)) => self.write(order).await,
                Ok(None) => return,
                // Reconnecting would hide that the server has closed the connection.
                Err(_) if self.options.stops_at_error => {}
                Err(_) => self.keep_open().await,
            }
        }
    }

    async fn keep_open(&mut self) {
        self.conn = match self.conn.take() {
            None => connect_app(self.endpoint.address, self.endpoint.secure).await.ok(),
            Some(mut conn) => {
                let alive = tokio::time::timeout(Duration::from_millis(500), conn.ping()).await;
                matches!(alive, Ok(Ok(()))).then_some(conn)
            }
        };
    }

    async fn write(&mut self, Order { id, reply, open }: Order) {
        if self.conn.is_none() && !self.has_stopped {
            self.conn = connect_app(self.endpoint.address, self.endpoint.secure).await.ok();
        }
        let Some(mut conn) = self.conn.take() else {
            let _ = reply.send(Answer::Other);
            return;
        };
        let write = Write {
            host: self.endpoint.name.clone(),
            sent: Instant::now(),
            outcome: Outcome::Unknown,
            error: None,
        };
        entries(&self.log).insert(id, write);
        let answer = tokio::time::timeout(
            self.options.timeout,
            conn.query_drop(format!("INSERT INTO app.t (id) VALUES ({id})")),
        )
        .await;
        let (outcome, error, usable) = match answer {
            Ok(Ok(())) => (Outcome::Acknowledged(Instant::now()), None, true),
            Ok(Err(error)) => (classify(&error), Some(error.to_string()), !error.is_fatal()),
            Err(_) => (Outcome::Unknown, Some("timed out".to_owned()), false),
        };
        if let Some(write) = entries(&self.log).get_mut(&id) {
            (write.outcome, write.error) = (outcome, error);
        }
        self.has_stopped = self.options.stops_at_error && !matches!(outcome, Outcome::Acknowledged(_));
        if usable && !self.has_stopped {
            self.conn = Some(conn);
        }
        drop(open);
        // The worker may have gone on to another primary.
        let acknowledged = matches!(outcome, Outcome::Acknowledged(_));
        let _ = reply.send(if acknowledged {
            Answer::Acknowledged
        } else {
            Answer::Other
        });
    }
}

/// Classifies an error. Only a rejection before execution proves that the write was not committed.
fn classify(error: &mysql_async::Error) -> Outcome {
    const READ_ONLY: u16 = 1290;
    const READ_ONLY_TRANSACTION: u16 = 1836;
    const OFFLINE: u16 = 3032;
    match error {
        mysql_async::Error::Server(error) if [READ_ONLY, READ_ONLY_TRANSACTION, OFFLINE].contains(&error.code) => {
            Outcome::Failed
        }
        _ => Outcome::Unknown,
    }
}
