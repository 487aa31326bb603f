//! Maintains the ZooKeeper session, and opens a new one when it expires.
//!
//! Each connection uses a new client (`super::engine`) that resumes the session. Callers must therefore not keep a
//! client. They get the current [`LiveSession`] before each operation.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use zookeeper_client::{
    AddWatchMode, Client, Connector, Error, PersistentWatcher, SessionInfo, SessionState, Stat, TlsOptions,
    WatchedEvent,
};

use super::Clock;
use super::engine::{Avoided, ConnectError, Engine, accepting};
use crate::model::message::Message;
use crate::model::snapshot::Session;
use crate::model::time::Moment;
use crate::tls::files::{BadFile, Files, Material};
use crate::tls::probe;

/// Delay between connection rounds. During a leader election, servers close every connection immediately.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay once connecting has failed for `FAST_RETRY_PERIOD`.
const SLOW_RETRY_DELAY: Duration = Duration::from_millis(500);
const FAST_RETRY_PERIOD: Duration = Duration::from_secs(10);
/// Timeout for closing a subcommand's session.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// A call is slow once it has waited for `op_timeout` divided by this.
const SLOW_CALL_DIVISOR: u32 = 4;

/// How to reach the ensemble.
#[derive(Debug, Clone)]
pub struct Options {
    /// `zookeeper.hosts`, each `host:port`. Names are resolved at every attempt, and skipped if that fails.
    pub hosts: Vec<String>,
    /// The requested `zookeeper.session_timeout`. [`LiveSession::granted`] has the negotiated value.
    pub session_timeout: Duration,
    /// `zookeeper.op_timeout`: the timeout for one call, unless it is [patient](LiveSession::patient), and for a silent
    /// connection. If a patient call was waiting, the next connection to that server may be silent for twice as long.
    pub op_timeout: Duration,
    /// The identities of `zookeeper.auth` with which the session starts. There are two during a rotation.
    pub logins: Vec<Auth>,
    /// `zookeeper.tls`, or `None` for plaintext. The files are read for each connection.
    pub tls: Option<Files>,
    /// Keeps the session and its ephemeral nodes on exit, so that a restarted agent finds its lease intact. Subcommands
    /// close their sessions.
    pub keep_session: bool,
}

/// `zookeeper.auth`: digest authentication. Nodes are then writable by this user alone.
#[derive(Clone)]
pub struct Auth {
    pub user: String,
    pub password: String,
    /// Who may read `topology`, `agents` and `history`.
    pub readers: Readers,
}

/// `zookeeper.auth.readers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readers {
    World,
    /// The listed users, in ZooKeeper's digest form `user:base64(sha1(user:password))`.
    Digest(Vec<String>),
}

impl Auth {
    /// Returns `user:password`, as the `digest` scheme expects it.
    pub fn credentials(&self) -> String {
        format!("{}:{}", self.user, self.password)
    }
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("user", &self.user)
            .field("readers", &self.readers)
            .finish_non_exhaustive()
    }
}

/// A connected session.
#[derive(Debug, Clone)]
pub struct LiveSession {
    pub client: Client,
    /// When this connection was established.
    pub since: Moment,
    /// The session timeout that ZooKeeper granted.
    pub granted: Duration,
    /// The session's id: the owner of our ephemeral nodes.
    pub id: i64,
    op_timeout: Duration,
    limit: Limit,
    /// How long this connection may be silent.
    pub(super) connection_timeout: Limit,
    /// Watchers hold a strong reference. Upgrading fails once the client is being stopped.
    watched: Weak<()>,
    unresponsive: Arc<Notify>,
    /// When a patient call was last found to be slow.
    slow_call: watch::Sender<Option<Instant>>,
}

/// A recursive watch. Keeps its client from being stopped, which would make the crate panic.
pub(super) struct Events {
    // Dropped in this order.
    watcher: PersistentWatcher,
    _watched: Arc<()>,
}

impl Events {
    /// Returns the next event. Must not be called after an event that ends the session.
    pub(super) async fn changed(&mut self) -> WatchedEvent {
        self.watcher.changed().await
    }
}

#[derive(Debug, Clone)]
pub enum State {
    Up(LiveSession),
    Down {
        /// When the outage began.
        since: Moment,
        why: Message,
    },
}

/// A handle to the session; cheap to clone. The session ends with its last handle (see [`Options::keep_session`]).
#[derive(Debug, Clone)]
pub struct SessionHandle {
    state: watch::Receiver<State>,
    /// The connection, identified by [`LiveSession::since`], whose server returned inconsistent data.
    inconsistent: Arc<watch::Sender<Option<Moment>>>,
    /// The identities that the session presents now.
    pub logins: Arc<watch::Sender<Vec<Auth>>>,
    options: Arc<Options>,
}

impl SessionHandle {
    /// Starts connecting in the background on the current tokio runtime.
    pub fn open(options: Options, clock: Clock) -> SessionHandle {
        let logins = Arc::new(watch::Sender::new(options.logins.clone()));
        let (sender, state) = watch::channel(State::Down {
            since: clock(),
            why: Message::new("not connected yet"),
        });
        let options = Arc::new(options);
        let (report, inconsistent) = watch::channel(None);

        let task = SessionTask {
            options: options.clone(),
            clock,
            state: sender,
            inconsistent,
            logins: logins.subscribe(),
            avoided: Avoided::default(),
            slow_server: None,
            failing_since: None,
        };
        tokio::spawn(task.run());

        SessionHandle {
            state,
            inconsistent: report.into(),
            logins,
            options,
        }
    }

    /// Moves the session to another server, because the current one repeatedly disagrees with the leader. A restarted
    /// server can keep uncommitted data permanently (ZOOKEEPER-4712). Its reads are then useless for decisions, since
    /// the leader validates the writes.
    pub fn report_inconsistency(&self, why: &str) {
        let Ok(live) = self.live() else { return };
        if self.options.hosts.len() <= 1 {
            return;
        }

        let connection = Some(live.since);
        let is_first_report = self.inconsistent.send_if_modified(|reported| {
            let changed = *reported != connection;
            *reported = connection;
            changed
        });
        if is_first_report {
            let message = Message::new("ZooKeeper server disagrees with its leader; switching servers")
                .with_hint("run mysql-ha-agent check");
            warn!(event = "zookeeper_doubted", why, "{message}");
        }
    }

    /// Subscribes to [`State`] changes. Even a very short disconnect counts as a change.
    pub fn changes(&self) -> watch::Receiver<State> {
        self.state.clone()
    }

    /// Returns the connected session.
    ///
    /// # Errors
    /// ZooKeeper is disconnected.
    pub fn live(&self) -> Result<LiveSession, Message> {
        match &*self.state.borrow() {
            State::Up(live) => Ok(live.clone()),
            State::Down { why, .. } => {
                let hosts = self.options.hosts.join(",");
                Err(why.clone().context(format!("ZooKeeper ({hosts})")))
            }
        }
    }

    /// Returns why ZooKeeper is disconnected, or `None` if it is connected.
    pub fn why_down(&self) -> Option<Message> {
        match &*self.state.borrow() {
            State::Up(_) => None,
            State::Down { why, .. } => Some(why.clone()),
        }
    }

    /// Waits for a connected session.
    ///
    /// # Errors
    /// ZooKeeper is still disconnected after `limit`.
    pub async fn connected(&self, limit: Duration) -> Result<LiveSession, Message> {
        let mut state = self.state.clone();
        let up = state.wait_for(|state| matches!(state, State::Up(_)));
        // Only the final state matters.
        let _ = timeout(limit, up).await.map(|found| found.map(drop));
        self.live()
    }

    pub fn options(&self) -> &Options {
        &self.options
    }
}

impl State {
    /// Converts the state to the snapshot's type.
    pub fn session(&self) -> Session {
        match self {
            State::Up(live) => Session::Connected {
                since: live.since,
                granted: live.granted,
                id: live.id,
            },
            State::Down { since, .. } => Session::Lost { since: *since },
        }
    }
}

impl LiveSession {
    /// Runs a call with a timeout. The crate queues calls indefinitely while disconnected.
    pub async fn limited<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, CallError> {
        let answered = tokio::select! {
            biased;
            answered = timeout(self.limit.length(), call) => answered,
            () = self.later_call_answered() => return Err(CallError::ReplyDropped),
            never = self.report_while_slow() => never,
        };

        match answered {
            Ok(answer) => answer.map_err(|error| self.call_error(error)),
            Err(_) => Err(CallError::TimedOut(self.limit)),
        }
    }

    /// Converts the error of a call on this connection.
    pub fn call_error(&self, error: Error) -> CallError {
        match error {
            // The crate calls it a bug if we stop the client during a call.
            Error::UnexpectedError(_) if self.watched.strong_count() == 0 => {
                CallError::Zookeeper(Error::ConnectionLoss)
            }
            error => CallError::Zookeeper(error),
        }
    }

    /// Keeps recording that a [patient](Self::patient) call is waiting. If the connection ends meanwhile, it has
    /// probably timed out. The crate does not tell that from a connection that was closed.
    async fn report_while_slow(&self) -> ! {
        // Only the lease holder gets a longer connection timeout. A replica that stayed connected to a slow ensemble
        // while the primary cannot would take the primary for lost.
        if matches!(self.limit, Limit::OpTimeout(_)) {
            std::future::pending::<!>().await;
        }

        loop {
            sleep(self.op_timeout / SLOW_CALL_DIVISOR).await;
            self.slow_call.send_replace(Some(Instant::now()));
        }
    }

    /// Sends a read after `op_timeout`, and returns if it is answered. A server answers a session's calls in order, so
    /// an earlier call without a reply will never get one. A member whose data has diverged drops replies.
    async fn later_call_answered(&self) {
        sleep(self.op_timeout).await;
        let is_answered = matches!(self.client.check_stat("/").await, Ok(_) | Err(Error::NoAuth));
        if !is_answered {
            // The earlier call reports the connection's error.
            std::future::pending().await
        }
    }

    /// Returns this session with the session timeout as the limit of each call, instead of `op_timeout`. A call still
    /// fails as soon as its connection ends or its reply is known to be dropped. A silent connection still times out.
    pub fn patient(self) -> Self {
        Self {
            limit: Limit::Extended(self.granted),
            ..self
        }
    }

    /// Asks to move the session to another server, because this one answers too late. The client's own timeout misses
    /// that, since late responses and watch events keep the connection from being silent.
    pub(super) fn report_unresponsive(&self) {
        self.unresponsive.notify_one();
    }

    /// Watches `node` recursively. Sends the request immediately, before it is awaited.
    pub(super) fn watch<'a>(&'a self, node: &'a str) -> impl Future<Output = Result<Events, Error>> + Send + 'a {
        let request = match self.watched.upgrade() {
            Some(guard) => Ok((guard, self.client.watch(node, AddWatchMode::PersistentRecursive))),
            // The client is being stopped.
            None => Err(Error::ConnectionLoss),
        };

        async move {
            let (guard, watching) = request?;
            let watcher = watching.await?;
            Ok(Events {
                watcher,
                _watched: guard,
            })
        }
    }

    /// Reads `node` after a `sync`. This sees any applied write, even one that was sent through another server.
    /// Returns `None` if the node does not exist.
    pub async fn read_back(&self, node: &str) -> Result<Option<(Vec<u8>, Stat)>, CallError> {
        // Pipelining is safe, because the server answers a session's calls in order.
        let sync = self.client.sync(node);
        let read = self.client.get_data(node);

        let both = async {
            sync.await?;
            match read.await {
                Ok(found) => Ok(Some(found)),
                Err(Error::NoNode) => Ok(None),
                Err(error) => Err(error),
            }
        };
        self.limited(both).await
    }
}

/// How long a call may take.
#[derive(Debug, Clone, Copy)]
pub enum Limit {
    /// The value of `zookeeper.op_timeout`, which an error then names.
    OpTimeout(Duration),
    Extended(Duration),
}

impl Limit {
    pub(super) fn length(self) -> Duration {
        match self {
            Self::OpTimeout(length) | Self::Extended(length) => length,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OpTimeout(length) => write!(f, "{} ms (zookeeper.op_timeout)", length.as_millis()),
            Self::Extended(length) => write!(f, "{} ms", length.as_millis()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("{0}")]
    Zookeeper(Error),
    #[error("no response within {0}")]
    TimedOut(Limit),
    #[error("no response, although the server has answered a later request")]
    ReplyDropped,
}

impl From<CallError> for Message {
    fn from(error: CallError) -> Self {
        Message::new(error.to_string())
    }
}

/// The task behind a [`SessionHandle`].
struct SessionTask {
    options: Arc<Options>,
    clock: Clock,
    state: watch::Sender<State>,
    inconsistent: watch::Receiver<Option<Moment>>,
    logins: watch::Receiver<Vec<Auth>>,
    avoided: Avoided,
    slow_server: Option<SlowServer>,
    /// When connection attempts began to fail.
    failing_since: Option<Instant>,
}

/// A client that is connected to one server.
struct Connection {
    engine: Engine,
    server: String,
    /// How long the connection may be silent.
    timeout: Limit,
}

/// The last server whose connection ended while a call was slow.
struct SlowServer {
    address: String,
    left_at: Instant,
    /// The session timeout that it had granted.
    granted: Duration,
}

/// Why no client is connected.
enum ConnectFailure {
    SessionEnded,
    /// The files of `zookeeper.tls` cannot be used.
    Files(BadFile),
    /// No server accepted the session.
    Servers {
        /// The last client error.
        last: Error,
        /// Servers that accepted and then closed the connection. They are not serving, or TLS failed.
        closed_by: Vec<String>,
    },
}

/// Why an established connection has ended.
enum ConnectionEnd {
    /// The session may still be valid.
    Disconnected,
    /// The session is valid, but the server returned inconsistent data.
    Inconsistent,
    /// The session may still be valid, but the server answers too late.
    Unresponsive,
    SessionEnded(Message),
}

impl ConnectionEnd {
    /// Interprets the client's state. Returns `None` while the connection is usable.
    fn of_state(state: SessionState) -> Option<Self> {
        match state {
            SessionState::SyncConnected => None,
            SessionState::AuthFailed => Some(Self::SessionEnded(authentication_failed())),
            SessionState::Expired | SessionState::Closed => {
                Some(Self::SessionEnded(Message::new(format!("session {state}"))))
            }
            // We never request read-only mode, and no decision can rely on it.
            SessionState::Disconnected | SessionState::ConnectedReadOnly => Some(Self::Disconnected),
        }
    }
}

impl SessionTask {
    /// Connects, and reconnects whenever the connection ends, until all handles are dropped.
    async fn run(mut self) {
        // The session to resume. With `None`, the next connection opens a new one.
        let mut session: Option<SessionInfo> = None;
        loop {
            let publisher = self.state.clone();
            let found = tokio::select! {
                found = self.connect(session.clone()) => found,
                () = publisher.closed() => return,
            };

            match found {
                Ok(connection) => {
                    self.failing_since = None;
                    session = Some(connection.engine.client.session().clone());

                    let server = connection.server.clone();
                    match self.monitor(connection).await {
                        Some(ConnectionEnd::Disconnected) => {}
                        Some(ConnectionEnd::Inconsistent) => self.avoided.mark_inconsistent(&server),
                        Some(ConnectionEnd::Unresponsive) => self.avoided.mark_unresponsive(&server),
                        Some(ConnectionEnd::SessionEnded(why)) => {
                            session = None;
                            self.publish_down(why);
                        }
                        None => return,
                    }
                }
                Err(ConnectFailure::SessionEnded) => {
                    session = None;
                    self.publish_down(Message::new("session expired"));
                }
                Err(failure) => {
                    let since = *self.failing_since.get_or_insert_with(Instant::now);
                    let fast_retry = since.elapsed() < FAST_RETRY_PERIOD;

                    // Diagnosis is slow, so skip it for a brief disconnect.
                    if !fast_retry || session.is_none() {
                        let why = self.explain(&failure).await;
                        self.publish_down(why);
                    }

                    let delay = if fast_retry { RETRY_DELAY } else { SLOW_RETRY_DELAY };
                    sleep(delay).await;
                }
            }
        }
    }

    /// Connects to any server, and resumes `session` if given.
    async fn connect(&mut self, session: Option<SessionInfo>) -> Result<Connection, ConnectFailure> {
        let limit = self.options.op_timeout;
        let material = match &self.options.tls {
            Some(files) => Some(files.current().await.map_err(ConnectFailure::Files)?),
            None => None,
        };

        let mut last = Error::Timeout;
        let mut closed_by = Vec::new();
        for server in accepting(&self.options.hosts, &self.avoided, limit).await {
            let timeout = self.connection_timeout(&server);
            let started = match self.connector(session.clone(), material.as_deref(), timeout) {
                Ok(connector) => Engine::start(connector, &server, material.is_some(), limit).await,
                Err(error) => Err(ConnectError::Client(error)),
            };

            match started {
                Ok(engine) => {
                    return Ok(Connection {
                        engine,
                        server,
                        timeout,
                    });
                }
                Err(ConnectError::Unresponsive) => self.avoided.mark_unresponsive(&server),
                Err(ConnectError::Client(Error::SessionExpired | Error::SessionMoved)) => {
                    return Err(ConnectFailure::SessionEnded);
                }
                // The server is not serving, or its TLS settings differ.
                Err(ConnectError::Client(Error::NoHosts | Error::ConnectionLoss)) => {
                    self.avoided.mark_closed(&server);
                    closed_by.push(server);
                }
                Err(ConnectError::Client(error)) => last = error,
                Err(ConnectError::System(error)) => last = Error::UnexpectedError(error.to_string()),
            }
        }

        Err(ConnectFailure::Servers { last, closed_by })
    }

    /// Returns how long a new connection to `server` may be silent.
    ///
    /// The crate's default is 0.4 × the session timeout. With that, a powered-off ZooKeeper host would cost a healthy
    /// primary its lease. But a server that kept a call waiting and accepts the session again at once is slow, not
    /// dead. With the same timeout, every write to it would end the connection.
    fn connection_timeout(&self, server: &str) -> Limit {
        let op_timeout = self.options.op_timeout;
        match &self.slow_server {
            Some(slow) if slow.address == server && slow.left_at.elapsed() < op_timeout * 2 => {
                // The crate uses its default if the timeout exceeds 3/5 of the session timeout.
                let longest = slow.granted * 3 / 5;
                Limit::Extended((op_timeout * 2).min(longest).max(op_timeout))
            }
            _ => Limit::OpTimeout(op_timeout),
        }
    }

    /// Records that `connection` has ended while a call was slow.
    fn record_slow_server(&mut self, connection: &Connection) {
        // If the server hangs, another attempt would leave too little of the lease for the next server.
        if matches!(connection.timeout, Limit::Extended(_)) {
            self.avoided.mark_unresponsive(&connection.server);
        }

        self.slow_server = Some(SlowServer {
            address: connection.server.clone(),
            left_at: Instant::now(),
            granted: connection.engine.client.session_timeout(),
        });
    }

    /// Returns the settings for a new client, which resumes `session` if given.
    fn connector(
        &self,
        session: Option<SessionInfo>,
        tls: Option<&Material>,
        connection_timeout: Limit,
    ) -> Result<Connector, Error> {
        let options = &self.options;
        let mut connector = Client::connector()
            .with_session_timeout(options.session_timeout)
            .with_connection_timeout(connection_timeout.length());

        if let Some(material) = tls {
            let mut tls_options = TlsOptions::new().with_pem_ca(&material.ca)?;
            if let Some((chain, key)) = &material.identity {
                tls_options = tls_options.with_pem_identity(chain, key)?;
            }
            connector = connector.with_tls(tls_options);
        }

        for login in self.logins.borrow().iter() {
            connector = connector.with_auth("digest", login.credentials().as_bytes());
        }
        if let Some(session) = session {
            connector = connector.with_session(session);
        }
        if options.keep_session {
            connector = connector.with_detached();
        }
        Ok(connector)
    }

    /// Diagnoses a failure to connect. This can be slow, because it tries TLS handshakes and DNS lookups.
    async fn explain(&self, failure: &ConnectFailure) -> Message {
        let (last, closed_by) = match failure {
            ConnectFailure::SessionEnded => return Message::new("session expired"),
            ConnectFailure::Files(error) => return error.message(),
            ConnectFailure::Servers { last, closed_by } => (last, closed_by),
        };

        match last {
            Error::AuthFailed => return authentication_failed(),
            Error::Timeout => {}
            error => return Message::new(format!("cannot connect: {error}")),
        }

        for server in closed_by {
            if let Some(found) = self.tls_problem(server).await {
                return found.context(server);
            }
        }

        let unresolved = self.unresolved().await;
        if !unresolved.is_empty() {
            return Message::new(format!("no server responds; cannot resolve {}", unresolved.join(", ")));
        }
        Message::new("no server responds").with_hint("check that ZooKeeper is running, reachable and has a quorum")
    }

    /// Returns the TLS problem that made a server disconnect, if any. The crate does not report it.
    async fn tls_problem(&self, server: &str) -> Option<Message> {
        let limit = self.options.op_timeout;
        match &self.options.tls {
            Some(files) => probe::find_error(server, files, limit).await,
            None => probe::speaks_tls(server, limit).await.then(port_requires_tls),
        }
    }

    /// Returns each host whose name does not resolve, with the reason.
    async fn unresolved(&self) -> Vec<String> {
        let mut names = Vec::new();
        for host in &self.options.hosts {
            match timeout(self.options.op_timeout, tokio::net::lookup_host(host.as_str())).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => names.push(format!("{host} ({error})")),
                Err(_) => names.push(format!("{host} (DNS lookup timed out)")),
            }
        }
        names
    }

    /// Publishes a connection's state until it ends. Returns `None` once all handles are dropped.
    async fn monitor(&mut self, connection: Connection) -> Option<ConnectionEnd> {
        let client = &connection.engine.client;
        let mut watched = Arc::new(());
        // Subscribe before publishing the client, so that no change is missed.
        let mut states = client.state_watcher();
        let mut state = states.state();
        let unresponsive = Arc::new(Notify::new());
        let (slow_call, last_slow_call) = watch::channel(None);
        let since = self.publish_up(&connection, &watched, unresponsive.clone(), slow_call);

        let mut inconsistent = self.inconsistent.clone();
        // The original is never marked as seen, so the clone also reports a change that raced with connecting.
        let mut logins = self.logins.clone();

        let end = loop {
            if let Some(end) = ConnectionEnd::of_state(state) {
                break end;
            }

            state = tokio::select! {
                state = states.changed() => match state {
                    // The crate reconnected before we noticed, and lost the recursive watches.
                    SessionState::SyncConnected => break ConnectionEnd::Disconnected,
                    state => state,
                },
                // Ignore late reports about an earlier connection.
                Ok(()) = async { inconsistent.wait_for(|reported| *reported == Some(since)).await.map(drop) } => {
                    break ConnectionEnd::Inconsistent;
                }
                () = unresponsive.notified() => {
                    // We returned to an avoided server for lack of a better one. Moving again would only add delays.
                    if self.options.hosts.len() <= 1 || self.avoided.contains(&connection.server) {
                        continue;
                    }
                    break ConnectionEnd::Unresponsive;
                }
                Ok(()) = logins.changed() => {
                    // The request is sent at once, and a failure shows in the session's state.
                    for login in logins.borrow().iter() {
                        drop(client.auth("digest", login.credentials().as_bytes()));
                    }
                    continue;
                }
                () = self.state.closed() => {
                    self.close(connection.engine).await;
                    return None;
                }
            };
        };

        let slow_at = *last_slow_call.borrow();
        if slow_at.is_some_and(|at| at.elapsed() < self.options.op_timeout) {
            self.record_slow_server(&connection);
        }

        let why = match end {
            ConnectionEnd::Inconsistent => "the server returned inconsistent data",
            ConnectionEnd::Unresponsive => "the server does not respond within zookeeper.op_timeout",
            _ => "disconnected",
        };
        self.publish_down(Message::new(why));

        // The new state makes watchers drop their references. After that no new watch can start.
        while let Err(guard) = Arc::try_unwrap(watched) {
            watched = guard;
            sleep(Duration::from_millis(1)).await;
        }
        connection.engine.shutdown();
        Some(end)
    }

    /// Runs after the last handle is dropped. Closes the session unless `keep_session` is set.
    async fn close(&self, engine: Engine) {
        let mut states = engine.client.state_watcher();
        self.state.send_replace(State::Down {
            since: (self.clock)(),
            why: Message::new("closed"),
        });

        // Dropping the client closes the session, unless it is detached.
        drop(engine);
        if !self.options.keep_session {
            let session_ended = async {
                loop {
                    let state = states.changed().await;
                    if matches!(state, SessionState::Closed | SessionState::Expired) {
                        break;
                    }
                }
            };
            let _ = timeout(CLOSE_TIMEOUT, session_ended).await;
        }
    }

    /// Publishes the connection and returns its start time.
    fn publish_up(
        &self,
        connection: &Connection,
        watched: &Arc<()>,
        unresponsive: Arc<Notify>,
        slow_call: watch::Sender<Option<Instant>>,
    ) -> Moment {
        let client = &connection.engine.client;
        let live = LiveSession {
            client: client.clone(),
            since: (self.clock)(),
            granted: client.session_timeout(),
            id: client.session_id().0,
            op_timeout: self.options.op_timeout,
            limit: Limit::OpTimeout(self.options.op_timeout),
            connection_timeout: connection.timeout,
            watched: Arc::downgrade(watched),
            unresponsive,
            slow_call,
        };
        info!(
            event = "connected",
            session = %client.session_id(),
            granted_ms = live.granted.as_millis() as u64,
            "connected to ZooKeeper"
        );

        let since = live.since;
        self.state.send_replace(State::Up(live));
        since
    }

    /// Publishes and logs why there is no connection, unless that is known. An ongoing outage keeps its start time.
    fn publish_down(&self, why: Message) {
        let since = match &*self.state.borrow() {
            State::Up(_) => (self.clock)(),
            State::Down { why: published, .. } if *published == why => return,
            State::Down { since, .. } => *since,
        };

        warn!(
            event = "disconnected",
            why = why.to_string(),
            "no connection to ZooKeeper"
        );
        self.state.send_replace(State::Down { since, why });
    }
}

fn port_requires_tls() -> Message {
    Message::new("the port requires TLS").with_hint("set zookeeper.tls.ca_file, or use the plaintext port (clientPort)")
}

fn authentication_failed() -> Message {
    Message::new("authentication failed")
        .with_hint("check zookeeper.auth.user, its password, and ZooKeeper's enforce.auth.schemes")
}
