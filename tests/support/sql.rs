//! Connections to the servers under test.

use std::net::SocketAddrV4;
use std::path::Path;
use std::time::Duration;

use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{Conn, OptsBuilder, SslOpts};

/// An error message.
pub(crate) type Failure = String;

/// Connects as root through the socket, which works in a partition and under `offline_mode`. Retries once: just after a
/// fence, a login may get a killed connection's handshake and hang (see `fence` in
/// `src/mysql/peer.rs`).
pub(crate) async fn connect_root(socket: &Path) -> Result<Conn, Failure> {
    let login = || {
        connect(
            OptsBuilder::default().user(Some("root")).socket(socket.to_str()),
            Duration::from_secs(2),
        )
    };
    match login().await {
        Ok(conn) => Ok(conn),
        Err(_) => login().await,
    }
}

/// Connects as the applications do, over TCP.
pub(crate) async fn connect_app(address: SocketAddrV4, secure: bool) -> Result<Conn, Failure> {
    // Only the agents' certificate verification is under test.
    let tls = secure.then(|| SslOpts::default().with_danger_accept_invalid_certs(true));
    let options = OptsBuilder::default()
        .ip_or_hostname(address.ip().to_string())
        .tcp_port(address.port());
    let options = options.prefer_socket(false).user(Some("app")).pass(Some("app-secret"));
    connect(options.ssl_opts(tls), Duration::from_millis(500)).await
}

pub(crate) async fn connect(options: OptsBuilder, limit: Duration) -> Result<Conn, Failure> {
    // The driver has no connect timeout, and a paused server accepts connections without replying.
    match tokio::time::timeout(limit, Conn::new(options)).await {
        Ok(Ok(conn)) => Ok(conn),
        Ok(Err(error)) => Err(format!("cannot connect: {error}")),
        Err(_) => Err(format!("cannot connect within {limit:?}")),
    }
}

/// Runs a query as root on a new connection.
pub(crate) async fn query<T: FromRow + Send + 'static>(socket: &Path, sql: &str) -> Result<Vec<T>, Failure> {
    let mut conn = connect_root(socket).await?;
    let limit = Duration::from_secs(20);
    match tokio::time::timeout(limit, conn.query(sql)).await {
        Ok(Ok(rows)) => {
            // A dropped connection would stay open until a background task closes it.
            let _ = conn.disconnect().await;
            Ok(rows)
        }
        Ok(Err(error)) => Err(format!("`{sql}`: {error}")),
        Err(_) => Err(format!("`{sql}`: no answer within {limit:?}")),
    }
}
