//! The writer's connection to one server. It reconnects automatically, and a hung server blocks no other connection.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use tokio::sync::{OwnedRwLockReadGuard, mpsc, oneshot};
use tokio::task::JoinSet;

use super::sql::connect_app;
use super::writer::{Log, WriterOptions, entries};
use super::written::{Outcome, Write};

const PING_INTERVAL: Duration = Duration::from_millis(250);
const PING_TIMEOUT: Duration = Duration::from_millis(500);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// A server or proxy that accepts the application's logins.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) name: String,
    pub(super) address: SocketAddrV4,
    pub(super) secure: bool,
}

/// A write to be made.
pub(super) struct WriteRequest {
    /// The row's id.
    pub(super) id: u64,
    /// Receives the result, unless the worker has moved on.
    pub(super) reply: oneshot::Sender<Answer>,
    /// Held while the write is in flight, so that pausing the writer waits for it.
    pub(super) permit: OwnedRwLockReadGuard<()>,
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
pub(super) struct WriterConnection(mpsc::Sender<WriteRequest>);

impl WriterConnection {
    /// Spawns the task that connects to the endpoint.
    pub(super) fn open(endpoint: &Endpoint, log: &Log, options: &WriterOptions) -> Self {
        let (sender, requests) = mpsc::channel(1);
        let task = Task {
            endpoint: endpoint.clone(),
            log: log.clone(),
            options: options.clone(),
            conn: None,
            has_stopped: false,
        };
        tokio::spawn(task.work(requests));
        Self(sender)
    }

    /// Queues a write. Returns false if another is still queued.
    pub(super) fn send(&self, request: WriteRequest) -> bool {
        self.0.try_send(request).is_ok()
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
    pub(super) fn send(&mut self, request: WriteRequest) {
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
            task.write(request).await;
            task.conn
        });
    }
}

/// Owns one connection, and executes writes on it.
struct Task {
    endpoint: Endpoint,
    log: Log,
    options: WriterOptions,
    conn: Option<Conn>,
    /// Whether a write has failed under [`WriterOptions::stops_at_error`].
    has_stopped: bool,
}

impl Task {
    async fn work(mut self, mut requests: mpsc::Receiver<WriteRequest>) {
        loop {
            // Ping while idle, so that the first write after a role change does not hit a dead connection.
            let idle = if self.conn.is_some() {
                PING_INTERVAL
            } else {
                RECONNECT_INTERVAL
            };
            match tokio::time::timeout(idle, requests.recv()).await {
                Ok(Some(request)) => self.write(request).await,
                Ok(None) => return,
                // Reconnecting would hide that the server has closed the connection.
                Err(_) if self.options.stops_at_error => {}
                Err(_) => self.keep_open().await,
            }
        }
    }

    /// Connects if there is no connection. Otherwise pings it, and drops it if the ping fails.
    async fn keep_open(&mut self) {
        let Some(mut conn) = self.conn.take() else {
            self.conn = connect_app(self.endpoint.address, self.endpoint.secure).await.ok();
            return;
        };

        let ping = tokio::time::timeout(PING_TIMEOUT, conn.ping()).await;
        if matches!(ping, Ok(Ok(()))) {
            self.conn = Some(conn);
        }
    }

    /// Inserts the requested row, and records the write in the log. Records nothing if there is no connection.
    async fn write(&mut self, WriteRequest { id, reply, permit }: WriteRequest) {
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

        let result = insert_row(&mut conn, id, self.options.timeout).await;
        if let Some(write) = entries(&self.log).get_mut(&id) {
            write.outcome = result.outcome;
            write.error = result.error;
        }

        let is_acknowledged = matches!(result.outcome, Outcome::Acknowledged(_));
        self.has_stopped = self.options.stops_at_error && !is_acknowledged;
        if result.is_connection_usable && !self.has_stopped {
            self.conn = Some(conn);
        }
        drop(permit);

        let answer = if is_acknowledged {
            Answer::Acknowledged
        } else {
            Answer::Other
        };
        // The worker may have gone on to another primary.
        let _ = reply.send(answer);
    }
}

struct InsertResult {
    outcome: Outcome,
    error: Option<String>,
    is_connection_usable: bool,
}

async fn insert_row(conn: &mut Conn, id: u64, timeout: Duration) -> InsertResult {
    let insert = conn.query_drop(format!("INSERT INTO app.t (id) VALUES ({id})"));
    match tokio::time::timeout(timeout, insert).await {
        Ok(Ok(())) => InsertResult {
            outcome: Outcome::Acknowledged(Instant::now()),
            error: None,
            is_connection_usable: true,
        },
        Ok(Err(error)) => InsertResult {
            outcome: classify(&error),
            error: Some(error.to_string()),
            is_connection_usable: !error.is_fatal(),
        },
        Err(_) => InsertResult {
            outcome: Outcome::Unknown,
            error: Some("timed out".to_owned()),
            is_connection_usable: false,
        },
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
