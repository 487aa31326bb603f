//! MySQL connections with a timeout on every statement.
//!
//! A connection whose statement timed out is closed, or the next statement would receive the old result. Closing it
//! does not stop the statement on the server. If that matters, use [`Connection::run_or_kill`].

pub(crate) mod dialect;
pub mod error;
pub(super) mod job;
pub(super) mod outcome;
pub mod queries;

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::prelude::{FromValue, Queryable};
use mysql_async::{ClientIdentity, Conn, Opts, OptsBuilder, SslOpts, Value};
use mysql_ha_client::driver;
use mysql_ha_core::model::message::Message;
use mysql_ha_topology::tls::files::{BadFile, Files, Material};
use tokio::net::lookup_host;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::os::mysqld::socket::TrustedSocket;
use error::{MysqlError, code};
use mysql_ha_core::model::gtid::GtidSet;

/// Default statement timeout. The slowest statements, which start and stop replication, take about 10 ms on an idle
/// server.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// MySQL's maximum `lock_wait_timeout`: one year, in seconds.
pub(super) const MAX_LOCK_WAIT: u64 = 31_536_000;

/// How long to wait for a killed statement to return.
const KILL_GRACE: Duration = Duration::from_millis(200);

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Socket(PathBuf),
    Tcp {
        /// Host name or address, without brackets.
        host: String,
        port: u16,
    },
}

/// An address that is not a valid `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct BadAddress(String);

impl BadAddress {
    /// Returns the error with its hint.
    pub fn message(&self) -> Message {
        Message::new(format!("invalid address '{}'", self.0)).with_hint("use host:port, or [address]:port for IPv6")
    }
}

impl From<BadAddress> for Message {
    fn from(error: BadAddress) -> Self {
        error.message()
    }
}

impl Location {
    /// Reads `host:port` or `[address]:port`.
    pub fn tcp(address: &str) -> Result<Self, BadAddress> {
        let bad = || BadAddress(address.to_owned());
        let (host, port) = address.rsplit_once(':').ok_or_else(bad)?;
        let host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(bad)?;
        if host.is_empty() {
            Err(bad())
        } else {
            Ok(Self::Tcp {
                host: host.to_owned(),
                port,
            })
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "{}", path.display()),
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

/// A server and the account to use on it. Its `Debug` hides the password.
#[derive(Clone)]
pub struct Target {
    location: Location,
    user: String,
    /// Shared, so that a rotation reaches every task of the agent without a restart.
    secrets: Arc<RwLock<Secrets>>,
    /// See [`Target::encrypted`].
    always_encrypts: bool,
    /// See [`Target::resolved_to`].
    ip: Option<IpAddr>,
}

#[derive(Clone)]
struct Secrets {
    password: String,
    /// `None` disables TLS. Ignored for unix sockets.
    tls: Option<Files>,
}

impl Target {
    /// Creates a target without TLS.
    pub fn new(location: Location, user: &str, password: &str) -> Self {
        Self::of(
            location,
            user,
            Secrets {
                password: password.to_owned(),
                tls: None,
            },
        )
    }

    fn of(location: Location, user: &str, secrets: Secrets) -> Self {
        Self {
            location,
            user: user.to_owned(),
            secrets: Arc::new(RwLock::new(secrets)),
            always_encrypts: false,
            ip: None,
        }
    }

    /// Uses TLS even without a CA that verifies the server. That protects a password as well as the login does.
    pub(crate) fn encrypted(self) -> Self {
        Self {
            always_encrypts: true,
            ..self
        }
    }

    /// Connects to `ip` without asking DNS. TLS still verifies the host's name.
    pub(crate) fn resolved_to(self, ip: IpAddr) -> Self {
        Self { ip: Some(ip), ..self }
    }

    /// Enables TLS for TCP connections.
    #[must_use]
    pub fn with_tls(self, files: Files) -> Self {
        let secrets = Secrets {
            password: self.password(),
            tls: Some(files),
        };
        Self::of(self.location, &self.user, secrets)
    }

    /// Returns a target for another account at `address` (`host:port`), with the same TLS settings.
    pub(crate) fn account_at(&self, address: &str, user: &str, password: &str) -> Result<Self, BadAddress> {
        Ok(Self::of(
            Location::tcp(address)?,
            user,
            Secrets {
                password: password.to_owned(),
                tls: self.tls(),
            },
        ))
    }

    /// The same account on the server at `address` (`host:port`).
    pub fn at(&self, address: &str) -> Result<Self, BadAddress> {
        Ok(self.at_location(Location::tcp(address)?))
    }

    pub(crate) fn at_location(&self, location: Location) -> Self {
        Self {
            location,
            ip: None,
            ..self.clone()
        }
    }

    /// Takes the password and TLS files of `other`, also in all clones and at all locations. Connections stay open.
    pub(crate) fn rotate(&self, other: &Self) {
        let secrets = other.secrets();
        *self.secrets.write().unwrap_or_else(PoisonError::into_inner) = secrets;
    }

    fn secrets(&self) -> Secrets {
        self.secrets.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the TLS files, or `None` if TLS is disabled.
    pub fn tls(&self) -> Option<Files> {
        self.secrets().tls
    }

    pub(crate) fn password(&self) -> String {
        self.secrets().password
    }

    /// Verifies a unix socket's owner. The returned target leads to that socket for as long as the handle lives.
    ///
    /// # Errors
    /// [`MysqlError::Refused`] if the socket is missing or another user's.
    pub(crate) fn verified(&self) -> Result<(Self, Option<TrustedSocket>), MysqlError> {
        let Location::Socket(path) = &self.location else {
            return Ok((self.clone(), None));
        };
        let verified = TrustedSocket::open(path).and_then(|socket| {
            Ok((
                Self {
                    location: Location::Socket(socket.path()?),
                    ..self.clone()
                },
                Some(socket),
            ))
        });
        verified.map_err(|error| self.classify(error.into()))
    }

    /// Resolves the host's name within `limit`, so that a resolver that is down is not taken for a silent server.
    async fn resolve(&self, limit: Duration) -> Result<Option<Vec<IpAddr>>, MysqlError> {
        let Location::Tcp { host, port } = &self.location else {
            return Ok(None);
        };
        if let Some(ip) = self.ip {
            return Ok(Some(vec![ip]));
        }
        let why = match timeout(limit, lookup_host((host.as_str(), *port))).await {
            Ok(Ok(found)) => return Ok(Some(found.map(|address| address.ip()).collect())),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("DNS did not answer within {} ms", limit.as_millis()),
        };
        Err(MysqlError::Unresolved {
            at: self.location.to_string(),
            why,
        })
    }

    async fn connect(&self, addresses: Option<Vec<IpAddr>>) -> Result<Conn, MysqlError> {
        let (target, _socket) = self.verified()?;
        let options = OptsBuilder::from_opts(target.opts().await?).resolved_ips(addresses);
        driver::connect(options.into())
            .await
            .map_err(|error| self.classify(error))
    }

    /// Returns an option file (`--defaults-file`) for MySQL's client tools. It contains the password.
    pub fn option_file(&self) -> String {
        // Quoting follows "Using Option Files" in the MySQL manual.
        let escape = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let line = |key: &str, value: &str| format!("{key}=\"{}\"\n", escape(value));
        let mut text = format!(
            "[client]\n{}{}",
            line("user", &self.user),
            line("password", &self.password())
        );
        match &self.location {
            Location::Socket(path) => text += &line("socket", &path.to_string_lossy()),
            Location::Tcp { host, port } => {
                text += &format!(
                    "{}port={port}\nprotocol=TCP\nget-server-public-key\n",
                    line("host", host)
                );
                for (key, file) in self.tls().iter().flat_map(Files::named) {
                    text += &line(key, &file.to_string_lossy());
                }
            }
        }
        text
    }

    /// Logs in, and checks that the account has `REPLICATION SLAVE` by preparing a statement. `tls` overrides this
    /// target's settings.
    ///
    /// This is safe with a hostile server. No result set is parsed, and a prepared statement has at most 65,535
    /// columns. The RSA encryption, whose cost the server chooses, runs outside the runtime's worker threads. `limit`
    /// does not interrupt that computation.
    pub(crate) async fn try_replica_login(self, tls: Option<SslOpts>, limit: Duration) -> Result<(), MysqlError> {
        let at = self.location.to_string();
        let addresses = self.resolve(limit).await?;
        let login = async move {
            let exchange = async {
                let own = self.opts().await?;
                let tls = tls.or_else(|| own.ssl_opts().cloned());
                let options = OptsBuilder::from_opts(own)
                    .ssl_opts(tls)
                    .max_allowed_packet(Some(1 << 16));
                let options = options.resolved_ips(addresses);
                let mut conn = driver::connect(options.into())
                    .await
                    .map_err(|error| self.classify(error))?;
                let prepared = driver::contained(conn.prep("SHOW REPLICAS")).await.map(drop);
                let _ = driver::contained(conn.disconnect()).await;
                prepared.map_err(|error| self.classify(error))
            };
            within(limit, &self.location.to_string(), exchange).await
        };
        // A separate runtime, because the timers of the caller's would panic if it shut down meanwhile.
        let thread = spawn_blocking(|| {
            Builder::new_current_thread()
                .enable_all()
                .build()
                .map(|runtime| runtime.block_on(login))
        });
        let result = thread.await.unwrap_or_else(|error| Err(error.into()));
        result.unwrap_or_else(|error| {
            Err(MysqlError::Lost {
                at,
                why: error.to_string().into(),
            })
        })
    }

    async fn opts(&self) -> Result<Opts, MysqlError> {
        let Secrets { password, tls } = self.secrets();
        let opts = OptsBuilder::default()
            .user(Some(self.user.clone()))
            .pass(Some(password))
            // Otherwise a connection to another host would be swapped for one to a local socket of the same name.
            .prefer_socket(false)
            // Setting these saves the driver a round trip. A binlog event can be as large as MySQL's maximum.
            .max_allowed_packet(Some(1 << 30))
            .wait_timeout(Some(1 << 24))
            .stmt_cache_size(Some(0));
        let (host, port) = match &self.location {
            Location::Socket(path) => return Ok(opts.socket(Some(path.to_string_lossy())).into()),
            Location::Tcp { host, port } => (host, port),
        };
        let opts = opts.ip_or_hostname(host.clone()).tcp_port(*port).tcp_nodelay(true);
        let Some(files) = &tls else {
            let unverified = SslOpts::default()
                .with_danger_accept_invalid_certs(true)
                .with_danger_skip_domain_validation(true);
            return Ok(opts.ssl_opts(self.always_encrypts.then_some(unverified)).into());
        };
        let bad = |bad: BadFile| MysqlError::Tls {
            at: self.location.to_string(),
            why: bad.message(),
            rejection: None,
        };
        Ok(opts.ssl_opts(ssl_options(&*files.current().await.map_err(bad)?)).into())
    }

    /// Classifies a connection error, with a specific diagnosis for TLS failures.
    fn classify(&self, error: mysql_async::Error) -> MysqlError {
        let host = match &self.location {
            Location::Tcp { host, .. } => host.as_str(),
            Location::Socket(_) => "",
        };
        MysqlError::of_tls(&error, &self.location.to_string(), host, self.tls().as_ref())
            .unwrap_or_else(|| MysqlError::of(error, &self.location.to_string(), true))
    }
}

/// Trusts only the configured CAs, and verifies the host name.
pub(super) fn ssl_options(material: &Material) -> SslOpts {
    let bytes = |pem: &str| pem.as_bytes().to_vec().into();
    let identity = material
        .identity
        .as_ref()
        .map(|(chain, key)| ClientIdentity::new(bytes(chain), bytes(key)));
    SslOpts::default()
        .with_disable_built_in_roots(true)
        .with_root_certs(vec![bytes(&material.ca)])
        .with_client_identity(identity)
}

/// The `SET` clause for the encoding that [`literal`] and [`identifier`] assume. The handshake is not enough:
/// `init_connect` and `skip-character-set-client-handshake` override it.
pub(super) const UTF8: &str = "NAMES utf8mb4 COLLATE utf8mb4_general_ci";

/// The `wait_timeout` of our sessions, in seconds.
pub(super) const WAIT_TIMEOUT: u32 = 1 << 24;

/// Keeps our statements out of the slow log and of temporary files. They would fill that log, and wait for the disk.
/// It needs SESSION_VARIABLES_ADMIN, which only the agent's account has.
const AVOID_DISK: &str = "SET SESSION min_examined_row_limit=18446744073709551615, big_tables=0";

/// Returns the statement that makes a session independent of the server's defaults.
///
/// With `subquery_to_derived`, a lookup of one thread's user variables would copy those of every session.
fn session(lock_wait: u64) -> String {
    format!(
        "SET SESSION autocommit=1, sql_mode='', time_zone='+00:00', max_execution_time=0, wait_timeout={WAIT_TIMEOUT}, \
         innodb_lock_wait_timeout=1, lock_wait_timeout={lock_wait}, sql_quote_show_create=1, \
         sql_select_limit=18446744073709551615, sql_big_selects=1, sql_safe_updates=0, completion_type='NO_CHAIN', \
         transaction_read_only=0, /*!80021 optimizer_switch='subquery_to_derived=off', */ {UTF8}"
    )
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({} as {}, password hidden)", self.location, self.user)
    }
}

/// A text protocol row, accessed by column name.
#[derive(Debug, Clone)]
pub struct Row(mysql_async::Row);

impl Row {
    /// Returns the column as text, or `None` if it is NULL or missing.
    pub fn text(&self, column: &str) -> Option<String> {
        self.value(column)
    }

    /// The first column as text: for statements whose column names carry data (`SHOW GRANTS`).
    pub fn first_text(&self) -> Option<String> {
        self.0.get_opt(0).and_then(Result::ok)
    }

    /// The column as text, empty for NULL or no such column.
    pub fn text_or_empty(&self, column: &str) -> String {
        self.text(column).unwrap_or_default()
    }

    /// Like [`Row::text_or_empty`], for a column that quotes a client's bytes, which need not be UTF-8.
    pub(super) fn lossy_text(&self, column: &str) -> String {
        String::from_utf8_lossy(&self.bytes(column).unwrap_or_default()).into_owned()
    }

    /// Returns the column as a number, or `None` if it is NULL, missing or not numeric.
    pub fn number(&self, column: &str) -> Option<u64> {
        self.value(column)
    }

    /// Returns whether the column is `1`, `ON` or `Yes`.
    pub fn is_on(&self, column: &str) -> bool {
        self.text(column)
            .is_some_and(|text| matches!(text.to_ascii_uppercase().as_str(), "1" | "ON" | "YES"))
    }

    /// Returns the column as a GTID set. `at` names the server in an error.
    pub(super) fn gtids(&self, column: &str, at: &str) -> Result<GtidSet, MysqlError> {
        gtid_set(&self.text_or_empty(column), at)
    }

    /// Returns a binary column, or `None` if it is NULL or missing.
    pub(super) fn bytes(&self, column: &str) -> Option<Vec<u8>> {
        self.value(column)
    }

    /// Returns each column's name and bytes, in order.
    pub(super) fn columns(&self) -> impl Iterator<Item = (Cow<'_, str>, Option<&[u8]>)> {
        self.0
            .columns_ref()
            .iter()
            .enumerate()
            .map(|(index, column)| match self.0.as_ref(index) {
                Some(Value::Bytes(bytes)) => (column.name_str(), Some(bytes.as_slice())),
                _ => (column.name_str(), None),
            })
    }

    fn value<T: FromValue>(&self, column: &str) -> Option<T> {
        self.0.get_opt(column).and_then(Result::ok)
    }
}

/// A connection with an unfinished statement. Dropping it closes the socket at once.
///
/// `mysql_async` would read the rest of the result in a background task, with no timeout and no way to catch a panic.
struct InFlight(Option<Conn>);

impl InFlight {
    async fn query<T: Send>(
        &mut self,
        sql: &[u8],
        mut map: impl FnMut(Row) -> T + Send,
    ) -> mysql_async::Result<Vec<T>> {
        let conn = self.0.as_mut().expect("the connection is present until finish()");
        driver::contained(conn.query_map(sql, |row| map(Row(row)))).await
    }

    fn finish(mut self) -> Conn {
        self.0.take().expect("the connection is present until finish()")
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(conn) = self.0.take() {
            // The first poll marks the connection as disconnected, which prevents the background task.
            let _ = driver::contained(conn.disconnect()).now_or_never();
        }
    }
}

pub struct Connection {
    /// `None` once the connection is broken.
    conn: Option<Conn>,
    at: String,
    id: u32,
}

impl Drop for Connection {
    /// Sends `COM_QUIT`. `mysql_async` would only close the socket, which the server counts in `Aborted_clients`.
    fn drop(&mut self) {
        drop(InFlight(self.conn.take()));
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({}, id {}, usable: {})", self.at, self.id, self.usable())
    }
}

impl Connection {
    /// Connects, logs in and initializes the session, all within `limit`.
    pub async fn open(target: &Target, limit: Duration) -> Result<Self, MysqlError> {
        Self::open_waiting(target, limit, 1).await
    }

    /// Like [`Connection::open`], for statements that may wait longer for metadata locks (in seconds).
    pub async fn open_waiting(target: &Target, limit: Duration, lock_wait: u64) -> Result<Self, MysqlError> {
        let at = target.location.to_string();
        let deadline = Instant::now() + limit;
        let addresses = target.resolve(limit).await?;
        let opening = async {
            let mut conn = InFlight(Some(target.connect(addresses).await?));
            let setup = format!("{}; {AVOID_DISK}", session(lock_wait));
            match conn
                .query(setup.as_bytes(), drop)
                .await
                .map_err(|error| target.classify(error))
            {
                Err(error) if error.code() != Some(code::PRIVILEGE_NEEDED) => Err(error),
                _ => Ok(conn.finish()),
            }
        };
        let opened = timeout_at(deadline, opening).await;
        let conn = opened.unwrap_or_else(|_| {
            Err(MysqlError::Timeout {
                at: at.clone(),
                after: limit,
            })
        })?;
        Ok(Self {
            id: conn.id(),
            conn: Some(conn),
            at,
        })
    }

    /// Returns the driver's connection, which must be [`Self::usable`].
    pub(super) fn into_driver(mut self) -> Conn {
        self.conn.take().expect("the connection is usable")
    }

    /// Returns the connection id, for `KILL`.
    pub fn id(&self) -> u32 {
        self.id
    }

    pub fn at(&self) -> &str {
        &self.at
    }

    /// Returns whether the connection is open locally. Does not contact the server.
    pub fn usable(&self) -> bool {
        self.conn.is_some()
    }

    /// Returns whether the last statement had a warning.
    pub(super) fn has_warnings(&self) -> bool {
        self.conn.as_ref().is_none_or(|conn| conn.get_warnings() > 0)
    }

    /// Executes a statement without result.
    ///
    /// # Errors
    /// See [`MysqlError`]; after [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn run(&mut self, sql: &str, limit: Duration) -> Result<(), MysqlError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// Executes a query and returns all its rows.
    ///
    /// # Errors
    /// See [`MysqlError`]; after [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn rows(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        self.map_rows(sql.as_bytes(), limit, |row| row).await
    }

    /// Executes a statement that is encoded in the session's `character_set_client`. Holds one row at a time.
    pub(super) async fn map_rows<T: Send>(
        &mut self,
        sql: &[u8],
        limit: Duration,
        map: impl FnMut(Row) -> T + Send,
    ) -> Result<Vec<T>, MysqlError> {
        let Some(conn) = self.conn.take() else {
            return Err(MysqlError::Lost {
                at: self.at.clone(),
                why: "closed after an earlier failure".into(),
            });
        };
        // Put the connection back only after a response. Cancelling this future then closes it instead of leaving a
        // response pending.
        let mut conn = InFlight(Some(conn));
        let query = async {
            conn.query(sql, map)
                .await
                .map_err(|error| MysqlError::of(error, &self.at, false))
        };
        let result = within(limit, &self.at, query).await;
        if !result.as_ref().is_err_and(MysqlError::is_connection_broken) {
            self.conn = Some(conn.finish());
        }
        result
    }

    /// Executes a query and returns its first row.
    ///
    /// # Errors
    /// The result is empty or the query fails. After [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn row(&mut self, sql: &str, limit: Duration) -> Result<Row, MysqlError> {
        first_row(self.rows(sql, limit).await?, &self.at)
    }

    /// Executes a statement. After `limit`, kills it through `killer` and waits for its outcome.
    ///
    /// # Errors
    /// [`MysqlError::Timeout`]: the statement was aborted. [`MysqlError::Lost`]: the outcome is unknown.
    pub async fn run_or_kill(
        &mut self,
        sql: &str,
        limit: Duration,
        killer: &mut LazyConnection,
    ) -> Result<(), MysqlError> {
        let (at, id) = (self.at.clone(), self.id);
        let interrupted = |error: MysqlError| match error {
            MysqlError::Server {
                at,
                code: code::INTERRUPTED | code::LOCK_WAIT_TIMEOUT,
                ..
            } => MysqlError::Timeout { at, after: limit },
            other => other,
        };
        let statement = self.run(sql, limit + KILL_GRACE * 2);
        tokio::pin!(statement);
        if let Ok(result) = timeout(limit, &mut statement).await {
            return result.map_err(interrupted);
        }
        // Only the statement's own result shows whether the KILL worked.
        let _ = killer.run(&format!("KILL QUERY {id}"), KILL_GRACE).await;
        match timeout(KILL_GRACE, statement).await {
            Ok(result) => result.map_err(interrupted),
            // Dropping the unfinished statement closes the connection.
            Err(_) => Err(MysqlError::Lost {
                at,
                why: "statement still running after KILL QUERY".into(),
            }),
        }
    }
}

/// A dedicated connection that opens on first use and reconnects when lost.
#[derive(Debug)]
pub struct LazyConnection {
    target: Target,
    /// `lock_wait_timeout` of its sessions, in seconds.
    lock_wait: u64,
    connection: Option<Connection>,
}

impl LazyConnection {
    /// Creates the handle without connecting.
    pub fn new(target: Target) -> Self {
        Self {
            target,
            lock_wait: 1,
            connection: None,
        }
    }

    /// Like `new`, but statements wait indefinitely for metadata locks. The process list then shows what they wait for,
    /// which a timeout error would not.
    pub fn without_lock_timeout(target: Target) -> Self {
        Self {
            target,
            lock_wait: MAX_LOCK_WAIT,
            connection: None,
        }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Changes the target for future connections. An open connection stays in use.
    pub fn retarget(&mut self, target: Target) {
        self.target = target;
    }

    /// Returns the connection, opening it within `limit` if necessary.
    pub async fn open(&mut self, limit: Duration) -> Result<&mut Connection, MysqlError> {
        let connection = match self.connection.take().filter(Connection::usable) {
            Some(connection) => connection,
            None => Connection::open_waiting(&self.target, limit, self.lock_wait).await?,
        };
        Ok(self.connection.insert(connection))
    }

    /// Returns the connection id, if connected.
    pub fn id(&self) -> Option<u32> {
        self.connection
            .as_ref()
            .filter(|connection| connection.usable())
            .map(Connection::id)
    }

    /// Executes an idempotent statement. Retries once if an existing connection was lost, because it may just have been
    /// killed while idle.
    pub async fn run(&mut self, sql: &str, limit: Duration) -> Result<(), MysqlError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// Returns the rows of an idempotent query. Retries once if an existing connection was lost.
    pub async fn rows(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        let was_open = self.id().is_some();
        match self.open(limit).await?.rows(sql, limit).await {
            Err(MysqlError::Lost { .. }) if was_open => self.open(limit).await?.rows(sql, limit).await,
            other => other,
        }
    }

    /// Returns the first row of an idempotent query.
    ///
    /// # Errors
    /// The result is empty or the query fails. See [`MysqlError`].
    pub async fn row(&mut self, sql: &str, limit: Duration) -> Result<Row, MysqlError> {
        first_row(self.rows(sql, limit).await?, &self.target.location.to_string())
    }
}

/// Parses a GTID set from the server.
fn gtid_set(text: &str, at: &str) -> Result<GtidSet, MysqlError> {
    text.parse().map_err(|error| MysqlError::Lost {
        at: at.to_owned(),
        why: format!("invalid GTID set in the response: {error}").into(),
    })
}

fn first_row(rows: Vec<Row>, at: &str) -> Result<Row, MysqlError> {
    rows.into_iter().next().ok_or_else(|| MysqlError::Lost {
        at: at.to_owned(),
        why: "empty result set".into(),
    })
}

/// Applies one timeout to work that takes several round trips.
pub(crate) async fn within<T>(
    limit: Duration,
    at: &str,
    work: impl Future<Output = Result<T, MysqlError>>,
) -> Result<T, MysqlError> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        Err(MysqlError::Timeout {
            at: at.to_owned(),
            after: limit,
        })
    })
}

/// Quotes an SQL string literal. Backslash escapes apply, because our sessions have an empty `sql_mode`. Quotes are
/// doubled, so the text cannot end the literal under `NO_BACKSLASH_ESCAPES` either.
pub(crate) fn literal(text: &str) -> String {
    format!(
        "'{}'",
        text.replace('\\', r"\\").replace('\'', "''").replace('\0', r"\0")
    )
}

pub(crate) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_hides_the_password() {
        let target = Target::new(Location::tcp("db1:3306").unwrap(), "agent", "se\"cret");
        assert!(!format!("{target:?} {:?}", LazyConnection::new(target.clone())).contains("cret"));
    }

    /// Matches how the 9.7 client tools parse option files.
    #[test]
    fn option_file_quotes_any_password() {
        let target = Target::new(Location::Socket("/run/s".into()), "agent", r#"a"b\#c 'd"#);
        let lines = [
            "[client]",
            r#"user="agent""#,
            r#"password="a\"b\\#c 'd""#,
            r#"socket="/run/s""#,
            "",
        ];
        assert_eq!(target.option_file(), lines.join("\n"));
        assert!(
            target
                .at("[::1]:3306")
                .unwrap()
                .option_file()
                .contains("host=\"::1\"\nport=3306\nprotocol=TCP\n")
        );
    }

    /// A resolver rejects an empty label without asking a server.
    #[tokio::test]
    async fn a_name_that_does_not_resolve_is_no_silent_server() {
        let target = Target::new(Location::tcp("db1..invalid:3306").unwrap(), "agent", "secret");
        let errors = [
            Connection::open(&target, STATEMENT_TIMEOUT).await.unwrap_err(),
            target.try_replica_login(None, STATEMENT_TIMEOUT).await.unwrap_err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| error.to_string().contains("does not resolve")),
            "{errors:?}"
        );
    }

    #[test]
    fn host_and_port_round_trip() {
        for text in ["db1:3306", "10.0.0.1:1", "[fe80::1]:3306"] {
            assert_eq!(Location::tcp(text).unwrap().to_string(), text);
        }
        for text in ["db1", "db1:", ":3306", "db1:0", "db1:70000"] {
            assert!(Location::tcp(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_line_break_cannot_add_a_client_option() {
        let target = Target::new(Location::tcp("db1\nplugin-dir=/tmp\n:3306").unwrap(), "agent", "secret");
        assert!(!target.option_file().contains("\nplugin-dir"));
    }

    #[test]
    fn quoting_cannot_be_escaped() {
        assert_eq!(literal(r"a'b\"), r"'a''b\\'");
        assert_eq!(literal("\\\0"), r"'\\\0'");
        assert_eq!(identifier("a`b"), "`a``b`");
    }
}
