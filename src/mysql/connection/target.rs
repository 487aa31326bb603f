//! Where a server listens, and how to log in to it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use std::{fmt, io};

use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Conn, Opts, OptsBuilder, SslOpts};
use mysql_ha_client::driver;
use mysql_ha_core::model::message::Message;
use mysql_ha_topology::tls::files::{Files, Material};
use tokio::net::lookup_host;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::error::{MysqlError, within};
use crate::os::mysqld::socket::TrustedSocket;

/// The `wait_timeout` of our sessions, in seconds.
pub(in crate::mysql) const WAIT_TIMEOUT: u32 = 1 << 24;

/// MySQL's maximum `max_allowed_packet`, in bytes.
const MAX_PACKET: usize = 1 << 30;

/// The largest packet that we accept from a server that may be hostile, in bytes.
const MAX_UNTRUSTED_PACKET: usize = 1 << 16;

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
        let invalid = || BadAddress(address.to_owned());

        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        let in_brackets = host.strip_circumfix('[', ']');
        let host = in_brackets.unwrap_or(host);
        let port: u16 = port.parse().map_err(|_| invalid())?;
        if host.is_empty() || port == 0 {
            return Err(invalid());
        }

        Ok(Self::Tcp {
            host: host.to_owned(),
            port,
        })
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
    encryption: Encryption,
    /// See [`Target::resolved_to`].
    ip: Option<IpAddr>,
}

/// Whether a TCP connection uses TLS if there is no CA to verify the server with. The names are those of `--ssl-mode`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encryption {
    Disabled,
    Preferred,
    Required,
}

#[derive(Clone)]
struct Secrets {
    password: String,
    /// The files with which the server is verified. Ignored for unix sockets.
    tls: Option<Files>,
}

impl Target {
    /// Creates a target that uses TLS if the server can, without verifying it.
    pub fn new(location: Location, user: &str, password: &str) -> Self {
        let secrets = Secrets {
            password: password.to_owned(),
            tls: None,
        };
        Self::of(location, user, secrets)
    }

    fn of(location: Location, user: &str, secrets: Secrets) -> Self {
        Self {
            location,
            user: user.to_owned(),
            secrets: Arc::new(RwLock::new(secrets)),
            encryption: Encryption::Preferred,
            ip: None,
        }
    }

    /// Never falls back to clear text.
    pub(crate) fn encrypted(self) -> Self {
        Self {
            encryption: Encryption::Required,
            ..self
        }
    }

    /// Connects as a channel without TLS does, unless there is a CA to verify the server with.
    pub(crate) fn in_clear_text(self) -> Self {
        Self {
            encryption: Encryption::Disabled,
            ..self
        }
    }

    /// Connects to `ip` without asking DNS. TLS still verifies the host's name.
    pub(crate) fn resolved_to(self, ip: IpAddr) -> Self {
        Self { ip: Some(ip), ..self }
    }

    /// Requires TLS for TCP connections, and verifies the server.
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
        let location = Location::tcp(address)?;
        let secrets = Secrets {
            password: password.to_owned(),
            tls: self.tls(),
        };
        Ok(Self::of(location, user, secrets))
    }

    /// The same account on the server at `address` (`host:port`).
    pub fn at(&self, address: &str) -> Result<Self, BadAddress> {
        Ok(self.at_location(Location::tcp(address)?))
    }

    /// Returns the same account at another location. Both targets share later rotations.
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

    /// Returns the TLS files, or `None` if the server is not verified.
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

        let socket = TrustedSocket::open(path).map_err(|error| self.classify(error.into()))?;
        let trusted_path = socket.path().map_err(|error| self.classify(error.into()))?;

        let target = Self {
            location: Location::Socket(trusted_path),
            ..self.clone()
        };
        Ok((target, Some(socket)))
    }

    /// Resolves the host's name within `limit`, so that a resolver that is down is not taken for a silent server.
    /// Returns `None` for a unix socket.
    pub(super) async fn resolve(&self, limit: Duration) -> Result<Option<Vec<IpAddr>>, MysqlError> {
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

    /// Connects and logs in, without a timeout. `addresses` is the result of [`Self::resolve`].
    pub(super) async fn connect(&self, addresses: Option<Vec<IpAddr>>) -> Result<Conn, MysqlError> {
        let (target, _socket) = self.verified()?;
        let options = OptsBuilder::from_opts(target.opts().await?).resolved_ips(addresses);
        self.log_in(options).await
    }

    /// Logs in with `options`. If TLS is only preferred and the handshake fails, tries again without it.
    async fn log_in(&self, options: OptsBuilder) -> Result<Conn, MysqlError> {
        let connect = async |options: OptsBuilder| {
            let result = driver::connect(options.into()).await;
            result.map_err(|error| self.classify(error))
        };
        let may_fall_back = self.encryption == Encryption::Preferred && self.tls().is_none();

        match connect(options.clone()).await {
            Err(MysqlError::Tls { .. }) if may_fall_back => connect(options.ssl_opts(None)).await,
            result => result,
        }
    }

    /// Returns an option file (`--defaults-file`) for MySQL's client tools. It contains the password.
    pub fn option_file(&self) -> String {
        let mut text = "[client]\n".to_owned();
        text += &option_line("user", &self.user);
        text += &option_line("password", &self.password());

        match &self.location {
            Location::Socket(path) => text += &option_line("socket", &path.to_string_lossy()),
            Location::Tcp { host, port } => {
                text += &option_line("host", host);
                text += &format!("port={port}\nprotocol=TCP\nget-server-public-key\n");
                for (key, file) in self.tls().iter().flat_map(Files::named) {
                    text += &option_line(key, &file.to_string_lossy());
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
    pub(crate) async fn try_replica_login(mut self, tls: Option<SslOpts>, limit: Duration) -> Result<(), MysqlError> {
        if tls.is_some() {
            self = self.encrypted();
        }
        let at = self.location.to_string();
        let addresses = self.resolve(limit).await?;

        let login = async move {
            let exchange = self.prepare_as_replica(tls, addresses);
            within(limit, &self.location.to_string(), exchange).await
        };
        match on_blocking_thread(login).await {
            Ok(result) => result,
            Err(error) => Err(MysqlError::Lost {
                at,
                why: error.to_string().into(),
            }),
        }
    }

    /// Logs in, prepares a statement that needs `REPLICATION SLAVE`, and disconnects.
    async fn prepare_as_replica(&self, tls: Option<SslOpts>, addresses: Option<Vec<IpAddr>>) -> Result<(), MysqlError> {
        let defaults = self.opts().await?;
        let tls = tls.or_else(|| defaults.ssl_opts().cloned());
        let options = OptsBuilder::from_opts(defaults)
            .ssl_opts(tls)
            .max_allowed_packet(Some(MAX_UNTRUSTED_PACKET))
            .resolved_ips(addresses);

        let mut conn = self.log_in(options).await?;
        let prepared = driver::contained(conn.prep("SHOW REPLICAS")).await.map(drop);
        let _ = driver::contained(conn.disconnect()).await;

        prepared.map_err(|error| self.classify(error))
    }

    /// Returns the driver's options, with the current password and the current contents of the TLS files.
    async fn opts(&self) -> Result<Opts, MysqlError> {
        let Secrets { password, tls } = self.secrets();
        let opts = OptsBuilder::default()
            .user(Some(self.user.clone()))
            .pass(Some(password))
            // Otherwise a connection to another host would be swapped for one to a local socket of the same name.
            .prefer_socket(false)
            // Setting these saves the driver a round trip. A binlog event can be as large as MySQL's maximum.
            .max_allowed_packet(Some(MAX_PACKET))
            .wait_timeout(Some(WAIT_TIMEOUT as usize))
            .stmt_cache_size(Some(0));

        let opts = match &self.location {
            Location::Socket(path) => opts.socket(Some(path.to_string_lossy())),
            Location::Tcp { host, port } => {
                let tls = self.tls_options(tls.as_ref()).await?;
                opts.ip_or_hostname(host.clone())
                    .tcp_port(*port)
                    .tcp_nodelay(true)
                    .ssl_opts(tls)
            }
        };
        Ok(opts.into())
    }

    /// Returns the TLS options for a TCP connection, or `None` if it is not encrypted.
    async fn tls_options(&self, files: Option<&Files>) -> Result<Option<SslOpts>, MysqlError> {
        if let Some(files) = files {
            let material = files.current().await.map_err(|bad_file| MysqlError::Tls {
                at: self.location.to_string(),
                why: bad_file.message(),
                rejection: None,
            })?;
            return Ok(Some(ssl_options(&material)));
        }

        if self.encryption == Encryption::Disabled {
            return Ok(None);
        }

        let unverified = SslOpts::default()
            .with_danger_accept_invalid_certs(true)
            .with_danger_skip_domain_validation(true);
        Ok(Some(unverified))
    }

    /// Returns the error for this server not responding within `limit`.
    pub(crate) fn timeout_error(&self, limit: Duration) -> MysqlError {
        MysqlError::Timeout {
            at: self.location.to_string(),
            after: limit,
        }
    }

    /// Classifies a connection error, with a specific diagnosis for TLS failures.
    pub(super) fn classify(&self, error: mysql_async::Error) -> MysqlError {
        let host = match &self.location {
            Location::Tcp { host, .. } => host.as_str(),
            Location::Socket(_) => "",
        };
        let at = self.location.to_string();

        if let Some(tls_error) = MysqlError::of_tls(&error, &at, host, self.tls().as_ref()) {
            return tls_error;
        }
        MysqlError::of(error, &at, true)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({} as {}, password hidden)", self.location, self.user)
    }
}

/// Returns TLS options that trust only the configured CAs, and verify the host name.
pub(in crate::mysql) fn ssl_options(material: &Material) -> SslOpts {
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

/// Formats a line of an option file. Quoting follows "Using Option Files" in the MySQL manual.
fn option_line(key: &str, value: &str) -> String {
    let escaped = value
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n")
        .replace('\r', r"\r");
    format!("{key}=\"{escaped}\"\n")
}

/// Runs `work` outside the runtime's worker threads. Fails if it cannot be started, or panics.
async fn on_blocking_thread<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
    let thread = spawn_blocking(|| {
        // Use a separate runtime, because the timers of the caller's would panic if it shut down meanwhile.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(work))
    });
    thread.await?
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
