//! Contacts other servers. Every contact has a time limit and a connection of its own.
//!
//! | Function | Question | Asked by |
//! | --- | --- | --- |
//! | [`reach`] | Does the host accept connections? | a replica whose primary is silent, fast takeover |
//! | [`connect`] | Is it the expected member? The caller then asks more. | comparisons, clones, `remove` |
//! | [`gtids`] | Which server is it, and what has it executed? | `check`, `prestart` |
//! | [`external_source`] | How far is a standby's source, and is it writable? | the agent, `standby` |
//! | [`greets`] | Is a server running there? | `standby` |
//! | [`greets_at`], [`unmanaged_writer`] | Has another server taken a member's place? | the agent |
//!
//! A [rehearsal](super::probe::rehearsal) is different: it logs in as the IO thread would, and parses no result.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use super::connection::error::{MysqlError, OrEmpty, code};
use super::connection::outcome::{ControlError, WithOperation};
use super::connection::queries::{Gtids, Queries};
use super::connection::{Connection, LazyConnection, STATEMENT_TIMEOUT, Target, identifier, within};
use super::replication::heartbeat_table::WRITER;
use mysql_ha_core::model::action::Tries;
use mysql_ha_core::model::remote::{RemoteServer, RemoteView};
use mysql_ha_core::model::time::Moment;

/// The number of connections for [`Tries::AnyOfSeveral`]. If a quarter of the packets are lost, two in three fail.
const OVERLAPPING_TRIES: u32 = 12;
/// The number of connections for [`check_link`]. It is repeated throughout a stall, so it must hardly ever pass by luck.
const CONSECUTIVE_TRIES: u32 = 12;

/// Checks that the host accepts TCP connections (`MysqlAction::Reach`). With `greeting`, the server must respond too.
/// Does not wait for a login, because a hung login would be inconclusive.
pub(super) async fn reach(target: &Target, limit: Duration, greeting: bool, tries: Tries) -> Result<(), ControlError> {
    let further_tries = 0;
    connect_without_login(target, limit, greeting, tries, further_tries).await
}

/// Checks that many connections in a row get the greeting within `limit` (`MysqlAction::CheckLink`).
pub(super) async fn check_link(target: &Target, limit: Duration) -> Result<(), ControlError> {
    let greeting = true;
    connect_without_login(target, limit, greeting, Tries::One, CONSECUTIVE_TRIES - 1).await
}

/// Connects as [`reach`] does. After a success, each of `further_tries` must succeed too.
async fn connect_without_login(
    target: &Target,
    limit: Duration,
    greeting: bool,
    tries: Tries,
    further_tries: u32,
) -> Result<(), ControlError> {
    let at = target.location().to_string();

    // A resolver failure says nothing about the primary, and hits all replicas at once.
    let Ok(Ok(resolved)) = timeout(limit, lookup_host(&at)).await else {
        return Ok(());
    };
    let addresses: Vec<_> = resolved.collect();

    // The attempts start at even intervals within `limit`. The first one to finish decides.
    let attempt_count = if tries == Tries::AnyOfSeveral {
        OVERLAPPING_TRIES
    } else {
        1
    };
    let attempts = (0..attempt_count).map(|number| {
        let delay = limit * number / attempt_count;
        Box::pin(connect_after(delay, &addresses, &at, greeting))
    });
    let first_to_finish = async {
        let (result, ..) = select_all(attempts).await;
        result
    };
    let mut result = within(limit, &at, first_to_finish).await;
    let has_connected = result.is_ok();

    if has_connected {
        for _ in 0..further_tries {
            result = within(limit, &at, connect_after(Duration::ZERO, &addresses, &at, greeting)).await;
            if result.is_err() {
                break;
            }
        }
    }

    // MySQL counts a connection without a login towards `max_connect_errors`, and eventually blocks this host. A login
    // resets the count ("DNS Lookups and the Host Cache" in the manual).
    if has_connected {
        let target = target.clone();
        tokio::spawn(async move { Connection::open(&target, STATEMENT_TIMEOUT).await.map(drop) });
    }

    result.doing("checking that the host is reachable")
}

/// Opens a TCP connection after `delay`, and closes it again. With `greeting`, it first waits for the server to
/// respond. `at` names the server in an error.
async fn connect_after(delay: Duration, addresses: &[SocketAddr], at: &str, greeting: bool) -> Result<(), MysqlError> {
    sleep(delay).await;

    let refused = |error: std::io::Error| MysqlError::Refused {
        at: at.to_owned(),
        why: error.to_string().into(),
    };
    let stream = TcpStream::connect(addresses).await.map_err(refused)?;
    if greeting {
        stream.readable().await.map_err(refused)
    } else {
        Ok(())
    }
}

/// Returns whether `address` sends anything within `limit`. A running mysqld speaks first, with its greeting or an
/// error ("Connection Phase" in MySQL's source documentation). A frozen one does not.
pub(crate) async fn greets(address: &str, limit: Duration) -> bool {
    let first_byte = async { TcpStream::connect(address).await?.read_u8().await };
    matches!(timeout(limit, first_byte).await, Ok(Ok(_)))
}

/// Connects to a member and verifies its `server_uuid`. `limit` applies to each of the two.
pub(crate) async fn connect(target: &Target, server_uuid: &str, limit: Duration) -> Result<Connection, ControlError> {
    let mut connection = Connection::open(target, limit)
        .await
        .doing("connecting to another cluster member")?;

    let found = connection.state(limit).await.doing("reading server_uuid")?.uuid;
    if found.eq_ignore_ascii_case(server_uuid) {
        return Ok(connection);
    }

    Err(ControlError::WrongServer {
        address: connection.address(),
        expected: server_uuid.to_owned(),
        found,
    })
}

/// Connects to whichever server answers and reads its GTIDs, all within `limit`.
pub(crate) async fn gtids(target: &Target, limit: Duration) -> Result<Gtids, MysqlError> {
    let started = Instant::now();
    let mut connection = Connection::open(target, limit).await?;

    let remaining = limit.saturating_sub(started.elapsed());
    connection.gtids(remaining).await
}

/// Reads an external source, which has no agent. That needs no privileges. `now` is recorded as the time of the read.
pub(crate) async fn external_source(connection: &mut LazyConnection, now: Moment) -> Result<RemoteView, MysqlError> {
    const SQL: &str = "SELECT @@server_id AS id, @@global.gtid_purged AS purged";

    // `read_only` is ON before its statement has finished waiting, so the GTIDs are read afterwards.
    let state = connection.state(STATEMENT_TIMEOUT).await?;
    let row = connection.row(SQL, STATEMENT_TIMEOUT).await?;
    let gtids = connection.gtids(STATEMENT_TIMEOUT).await?;

    let address = connection.address();
    let stayed_read_only = state.read_only && gtids.state.read_only;
    let head = RemoteServer {
        purged: row.gtids("purged", &address)?,
        address,
        server_uuid: state.uuid,
        writable: !stayed_read_only,
        executed: gtids.executed.union(&gtids.committing),
        committing: gtids.committing,
        lag: None,
    };

    Ok(RemoteView {
        read_at: Some(now),
        addresses: [head.address.clone()].into(),
        server_ids: row.number_as::<u32>("id").into_iter().collect(),
        head: Some(head),
        ..RemoteView::default()
    })
}

/// Returns whether a connection to `address` arrives at the server `local`, which has this UUID. It needs no login at
/// `address`: the greeting has the connection's id ("Protocol::HandshakeV10" in MySQL's source documentation), and only
/// that server lists the id as a login in progress. Returns `None` if either server cannot be asked.
pub(crate) async fn greets_at(local: &Target, server_uuid: &str, address: &str, limit: Duration) -> Option<bool> {
    let mut local = connect(local, server_uuid, limit).await.ok()?;

    let login = match timeout(limit, begin_login(address)).await {
        Ok(Ok(Some(login))) => login,
        Ok(Ok(None)) => return Some(false),
        Ok(Err(_)) | Err(_) => return None,
    };

    let id = login.connection_id;
    let sql = format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {id} AND USER = 'unauthenticated user'");
    let sessions = local.rows(&sql, limit).await.ok()?;
    Some(!sessions.is_empty())
}

/// A connection that has received the server's greeting, and has not logged in.
struct PendingLogin {
    connection_id: u32,
    /// The server lists the login only while this stays open.
    _stream: BufReader<TcpStream>,
}

/// Connects and reads the greeting. Returns `None` if the server sends something else.
async fn begin_login(address: &str) -> std::io::Result<Option<PendingLogin>> {
    const PROTOCOL_VERSION: u8 = 10;
    const MAX_VERSION_BYTES: u64 = 256;

    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    let _packet_header = stream.read_u32().await?;
    let protocol_version = stream.read_u8().await?;
    if protocol_version != PROTOCOL_VERSION {
        // This is an error packet, such as for a host without any account.
        return Ok(None);
    }

    let mut server_version = Vec::new();
    (&mut stream)
        .take(MAX_VERSION_BYTES)
        .read_until(0, &mut server_version)
        .await?;
    let connection_id = stream.read_u32_le().await?;

    Ok(Some(PendingLogin {
        connection_id,
        _stream: stream,
    }))
}

/// Returns the `server_uuid` of a server that applications can write to, unless an agent has written a heartbeat there
/// within a minute. That server is some cluster's primary, which can get a dead member's address.
pub(crate) async fn unmanaged_writer(
    conn: &mut LazyConnection,
    schema: &str,
    limit: Duration,
) -> Result<Option<String>, MysqlError> {
    let state = conn.state(limit).await?;
    if state.read_only {
        return Ok(None);
    }

    let sql = format!(
        "SELECT 1 FROM {}.heartbeat WHERE {WRITER} = @@server_uuid \
         AND written_at > UTC_TIMESTAMP() - INTERVAL 1 MINUTE",
        identifier(schema)
    );
    let heartbeats = conn.rows(&sql, limit).await.or_empty_if(MysqlError::is_missing_table)?;
    Ok(heartbeats.is_empty().then_some(state.uuid))
}

/// Makes the old primary read-only within `limit` (`MysqlAction::FenceRemote`). `acknowledged` means that its replicas
/// still acknowledge commits.
pub(crate) async fn fence(
    target: &Target,
    server_uuid: &str,
    limit: Duration,
    acknowledged: bool,
) -> Result<(), ControlError> {
    let fencing = set_read_only_and_offline(target, server_uuid, limit, acknowledged);
    match timeout(limit, fencing).await {
        Ok(result) => result,
        Err(_) => Err(target.timeout_error(limit)).doing("making the old primary read-only"),
    }
}

/// Runs the statements of [`fence`], which limits their total time.
async fn set_read_only_and_offline(
    target: &Target,
    server_uuid: &str,
    limit: Duration,
    acknowledged: bool,
) -> Result<(), ControlError> {
    // `offline_mode` tells that server's agent that read-only is a fence, and not an operator's setting. One statement
    // sets both or neither, even if it is killed or this host dies.
    const BOTH: &str = "SET GLOBAL super_read_only=ON, GLOBAL offline_mode=ON";
    // The old primary's agent may have cleared our `offline_mode` meanwhile, so this sets it again, but only if it is
    // off. Otherwise the invalid value 2 makes the second statement fail without effect (8.0 to 9.7). Setting it twice
    // would interrupt logins, and the next login on such a socket's descriptor hangs (strace, 9.7).
    const BOTH_UNLESS_OFFLINE: &str =
        "SET GLOBAL super_read_only=ON; SET GLOBAL offline_mode=IF(@@global.offline_mode, 2, 1)";

    let mut connection = connect(target, server_uuid, limit).await?;

    // Try read-only first, while replicas still acknowledge. `offline_mode` disconnects them, so a live agent's
    // heartbeat would hang and block read-only.
    if acknowledged {
        let mut killer = LazyConnection::new(target.clone());
        match connection.run_or_kill(BOTH, limit / 2, &mut killer).await {
            Ok(()) => return Ok(()),
            Err(error) => tracing::debug!(%error, "cannot make the old primary read-only; enabling offline_mode"),
        }
    }

    // Disconnect clients that wait for an acknowledgement, without an OK. They would block read-only forever. Do
    // this first, because a second login may hang behind blocked commits
    // (`docs/internals/hazards.md#16-stuck-commits`).
    connection
        .run("SET GLOBAL offline_mode=ON", limit)
        .await
        .doing("disconnecting the old primary's clients")?;

    let mut killer = LazyConnection::new(target.clone());
    killer.open(limit).await.doing("connecting to the old primary")?;
    let result = connection.run_or_kill(BOTH_UNLESS_OFFLINE, limit, &mut killer).await;
    result
        .or_empty_if(|error| error.code() == Some(code::WRONG_VALUE))
        .doing("making the old primary read-only")
}
