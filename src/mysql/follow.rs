//! Pointing replication somewhere: `Follow` the primary, `Fetch` from another candidate.
//!
//! With both threads stopped, any `CHANGE REPLICATION SOURCE` purges the relay log, which may hold the last copy of an
//! acknowledged write. The log is kept if the applier is running (`docs/hazards.md#15-relay-log-purge`). So never run
//! the statement if nothing changes, or with both threads stopped while transactions are unapplied.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::gtid::GtidSet;
use crate::core::view::{Channel, IoThread};

use super::channel_options::{self, ChannelOptions};
use super::connect::{Connection, Line, Place, Row, Target, literal};
use super::control::{Control, ControlError, Doing, Done, MAX_INTERVALS_IN_SQL, STEP, applier_error};
use super::facts;
use super::fault::{Fault, code};

/// Attempts of the IO thread, one a second: 100 days. Its default gives up after 10 in 9.x.
/// The value also identifies a channel that the agent has configured.
pub(super) const RETRY_COUNT: u32 = 8_640_000;

/// Between two looks at what the IO thread has received; the server offers no way to wait for it.
const POLL: Duration = Duration::from_millis(5);

/// How long an applier that was just started may take for its first transaction; a longer one is met running at the next try.
const BEGINS: Duration = Duration::from_secs(1);

/// How long what was received may take to be applied before the channel is changed. A replica that keeps up needs less, and commits on the
/// new primary may already wait for its acknowledgement.
const KEEPS_UP: Duration = Duration::from_millis(100);

/// How long the IO thread has to connect to where something is to be fetched, however much of the try's limit is over by then.
const CONNECTS: Duration = Duration::from_secs(1);

/// How long a transaction may be on its way through the primary's commit while we have received it already.
const IN_COMMIT: f64 = 1.0;

/// See [`crate::core::action::MysqlAction::Follow`] and `FollowTarget`: nothing is followed where something is held here that
/// the other lacks; `promised` counts as being there.
pub(crate) async fn follow(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    promised: &GtidSet,
    acknowledge: bool,
) -> Result<Done, ControlError> {
    // Read-only before anything else, also where it turns out to have diverged; and its set cannot grow any more.
    close_for_following(control).await?;
    // Own set first: what the primary executes between the two reads must not look like missing there.
    let own = to_compare(control, server_uuid, promised).await?;
    let settled = own.is_empty() && !promised.is_empty();
    // In a planned switch nothing needs comparing: a login, on the server that is to become the primary at this moment, is
    // spared. That the right server answers is seen once the IO thread is connected (`Channel::source_uuid`).
    if !settled {
        let primary = connect_to_compare(control, address, server_uuid).await?;
        let extra = extra_here(primary, address, &own).await?;
        if !extra.is_empty() {
            return Ok(Done::Diverged { extra });
        }
        let missing = super::relay_log::reset_if_damaged(control, address, server_uuid).await?;
        if !missing.is_empty() {
            // These may have been acknowledged. The agent must observe the loss before the server receives again,
            // so that its vote does not count until it has caught up (`core::holdings`).
            return Ok(Done::NotYet { missing });
        }
    }
    let was_source = super::semisync::nobody_waits(&mut control.line).await?;
    repoint(control, address, &own_account(control)).await?;
    super::semisync::set_replica(&mut control.line, acknowledge).await?;
    if was_source {
        // It runs still where the role goes back within a second: it would wait for an acknowledgement with the first that it applies.
        control.run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier").await?;
        // That can take a second, since the thread that listens for acknowledgements looks up once a second, and in a set of two the new
        // primary's first commit waits for ours (seen on 9.7). The applier waits for it: what it applies would wait for an acknowledgement.
        control.run_on_channel("START REPLICA IO_THREAD", "starting the IO thread").await?;
        super::semisync::stop_waiting(&mut control.line).await?;
    }
    control.run_on_channel("START REPLICA", "starting replication").await?;
    match control.channel().await? {
        Some(channel) if !channel.sql_running => Err(ControlError::Replication(applier_error(&channel))),
        Some(_) => Ok(Done::Done),
        None => Err(ControlError::NotInForce("another client reset the new replication channel".into())),
    }
}

/// See [`crate::core::action::MysqlAction::Compare`].
pub(crate) async fn compare(control: &mut Control, address: &str, server_uuid: &str) -> Result<Done, ControlError> {
    let own = to_compare(control, server_uuid, &GtidSet::new()).await?;
    let primary = connect_to_compare(control, address, server_uuid).await?;
    let extra = extra_here(primary, address, &own).await?;
    Ok(if extra.is_empty() { Done::Done } else { Done::Diverged { extra } })
}

/// What is held here, but for what the primary certainly has or is about to have.
async fn to_compare(control: &mut Control, server_uuid: &str, promised: &GtidSet) -> Result<GtidSet, ControlError> {
    let position = control.position().await?;
    let own = position.received().subtract(promised).subtract(&control.no_ops.of_others(server_uuid));
    if position.channel.as_ref().is_none_or(|channel| channel.source_uuid != server_uuid) {
        return Ok(own);
    }
    // Received from this very primary and in its commit still: a transaction is sent before it is in
    // gtid_executed, and while an acknowledgement is missing it is not for long. It is no divergence.
    Ok(own.subtract(&all_of(server_uuid)?))
}

/// Every untagged transaction that `server_uuid` can have numbered.
fn all_of(server_uuid: &str) -> Result<GtidSet, ControlError> {
    // The largest number of a GTID is 2^63 - 2.
    facts::set(&format!("{server_uuid}:1-{}", i64::MAX - 1), server_uuid).doing("reading the primary's UUID")
}

/// What of `own` the primary has not executed.
async fn extra_here(mut primary: Connection, address: &str, own: &GtidSet) -> Result<GtidSet, ControlError> {
    if own.is_empty() {
        return Ok(GtidSet::new());
    }
    let (executed, _) = executed_there(&mut primary, address).await?;
    let extra = own.subtract(&executed);
    if extra.is_empty() {
        return Ok(extra);
    }
    // Others may have passed a transaction on to us that is in the primary's commit at this moment.
    let part = extra.first_intervals(MAX_INTERVALS_IN_SQL);
    let wait = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {IN_COMMIT})", literal(&part.to_string()));
    primary.rows(&wait, STEP).await.doing("waiting for the primary's commits")?;
    // What still is waits for an acknowledgement, perhaps for ours.
    let (executed, committing) = executed_there(&mut primary, address).await?;
    Ok(own.subtract(&executed).subtract(&committing))
}

/// What another server has executed, and what its sessions are about to commit.
pub(crate) async fn executed_there(server: &mut Connection, address: &str) -> Result<(GtidSet, GtidSet), ControlError> {
    const WHAT: &str = "reading the primary's gtid_executed";
    let sql = "SELECT @@global.gtid_owned AS owned, @@global.gtid_executed AS executed";
    let row = server.row(sql, STEP).await.doing(WHAT)?;
    let committing = facts::owned(&row.text_or_empty("owned"), address).doing(WHAT)?;
    Ok((facts::set(&row.text_or_empty("executed"), address).doing(WHAT)?, committing))
}

/// A connection to another server of the cluster, proven to be the one that is meant.
pub(crate) async fn connect_to(
    control: &Control,
    address: &str,
    server_uuid: &str,
    limit: Duration,
) -> Result<Connection, ControlError> {
    connect_as(&control.line.target().at(address)?, address, server_uuid, limit).await
}

/// Connects to the primary to read its GTID sets, which needs no privileges.
///
/// Falls back to the replication account if the agent's is refused (expired, locked or changed). Otherwise no replica
/// would attach to a new primary, and its commits would block until it degrades.
async fn connect_to_compare(control: &Control, address: &str, server_uuid: &str) -> Result<Connection, ControlError> {
    match connect_to(control, address, server_uuid, STEP).await {
        Err(refused @ ControlError::Fault { fault: Fault::RefusedPassword { .. }, .. }) if can_be_tried(control) => {
            let account = own_account(control);
            let target = control.line.target().account_at(address, &account.user, &account.password)?;
            connect_as(&target, address, server_uuid, STEP).await.or(Err(refused))
        }
        result => result,
    }
}

async fn connect_as(
    target: &Target,
    address: &str,
    server_uuid: &str,
    limit: Duration,
) -> Result<Connection, ControlError> {
    let mut connection = Connection::open(target, limit).await.doing("connecting to another cluster member")?;
    let row = connection.row("SELECT @@server_uuid AS uuid", limit).await.doing("reading server_uuid")?;
    let found = row.text_or_empty("uuid");
    if found.eq_ignore_ascii_case(server_uuid) {
        return Ok(connection);
    }
    Err(ControlError::WrongServer { address: address.to_owned(), expected: server_uuid.to_owned(), found })
}

/// A returning server becomes read-only before clients are let in again.
async fn close_for_following(control: &mut Control) -> Result<(), ControlError> {
    let sql = "SELECT @@global.super_read_only AND @@global.read_only AS closed, @@global.offline_mode AS offline";
    let row = control.line.row(sql, STEP).await.doing("reading super_read_only")?;
    if !row.is_on("closed") {
        super::close::close(control, STEP).await?;
    }
    if row.is_on("offline") {
        control.line.run("SET GLOBAL offline_mode=OFF", STEP).await.doing("disabling offline_mode")?;
    }
    Ok(())
}

/// By whom a channel connects.
struct Account {
    user: String,
    password: String,
}

/// The account that our file names.
fn own_account(control: &Control) -> Account {
    let settings = &control.settings;
    Account { user: settings.replication_user.clone(), password: settings.replication_password.clone() }
}

/// On the server to fetch from our account may be locked: it was the primary and has shut us out, and being read-only it can let
/// nobody in. Or a fence has left it in `offline_mode`, which keeps every account without CONNECTION_ADMIN out. The agents' own account, which is the same everywhere, may read there too. Nothing is acknowledged by it: semi-sync
/// is off in a race, and whoever follows a primary does so by the account of its file.
async fn account_for_fetching(control: &Control, from: &str, limit: Duration) -> Result<Account, ControlError> {
    let own = own_account(control);
    let agents = control.line.target();
    // MySQL takes no longer one for replication.
    if !can_be_tried(control) || agents.password().len() > 32 {
        return Ok(own);
    }
    match Connection::open(&agents.account_at(from, &own.user, &own.password)?, limit).await {
        Err(Fault::RefusedPassword { .. } | Fault::Server { code: code::OFFLINE_MODE, .. }) => {
            Ok(Account { user: agents.user().to_owned(), password: agents.password().to_owned() })
        }
        // Whatever else is wrong, replication will say.
        _ => Ok(own),
    }
}

/// Whether the replication account can be tried by a login of ours: it may demand TLS, and `mysql.tls` is what we have of it.
fn can_be_tried(control: &Control) -> bool {
    control.settings.replication_tls != Some(true) || control.line.target().tls().is_some()
}

/// How the IO thread reaches its source.
enum Transport {
    /// As the operator set the channel up.
    Unchanged,
    /// With the source's public key (caching_sha2_password).
    Plain,
    /// With TLS, whatever certificate the source shows, or as somebody set the channel up by hand.
    Tls,
    /// With TLS, and the source's certificate has to be signed by an authority in this file and to name the source.
    Verified(String),
}

async fn transport(control: &mut Control) -> Result<Transport, ControlError> {
    Ok(match control.settings.replication_tls {
        None => Transport::Unchanged,
        Some(false) => Transport::Plain,
        Some(true) => authorities(control).await?.map_or(Transport::Tls, Transport::Verified),
    })
}

/// By which authorities this mysqld is to check another's certificate; none where `mysql.tls` is not set, or it knows none.
///
/// The file is mysqld's own (`ssl_ca`), not `mysql.tls.ca_file`: mysqld has to read it, at each connection, as
/// another user than the agent's and often under a profile (AppArmor, SELinux) that lets it read little else. What it uses for
/// its own clients it can read.
pub(crate) async fn authorities(control: &mut Control) -> Result<Option<String>, ControlError> {
    if control.line.target().tls().is_none() {
        return Ok(None);
    }
    let row = control.line.row("SELECT @@global.ssl_ca AS ca", STEP).await.doing("reading ssl_ca")?;
    let ca = row.text_or_empty("ca");
    if ca.is_empty() {
        tracing::warn!(
            event = "replication_tls",
            "cannot verify the source's certificate; hint: set ssl_ca on this server"
        );
    }
    Ok(Some(ca).filter(|ca| !ca.is_empty()))
}

/// Points the channel at `address` with the IO thread stopped; changes nothing where it points there already.
async fn repoint(control: &mut Control, address: &str, account: &Account) -> Result<(), ControlError> {
    let Place::Tcp { host, port } = Place::tcp(address)? else { return Ok(()) };
    let transport = transport(control).await?;
    let row = control.replica_status().await?;
    let present = row.as_ref();
    if present.is_some_and(|row| points_there(row, &host, port, &transport, account)) {
        return Ok(());
    }
    if present.is_some_and(|row| another_account(row, &host, port, control)) {
        try_account(control, address).await?;
    }
    let by_position = present.is_some_and(|row| !row.is_on("Auto_Position"));
    if present.is_some() {
        let missing = control.stop_receiving().await?.unapplied();
        keep_relay_logs(control, by_position, missing).await?;
    }
    if matches!(transport, Transport::Plain) && present.is_some_and(|row| row.is_on("Source_SSL_Allowed")) {
        // By somebody's will or by the default of 9.x, which the server does not tell apart.
        tracing::info!(
            event = "replication_tls",
            source = address,
            "disabling TLS for replication because mysql.replication.tls is false"
        );
    }
    let (name, options) = match present {
        Some(row) => (super::channel::name(row), ChannelOptions::default()),
        None => {
            let options = channel_options::for_new_channel(control, address).await?;
            (options.name.clone(), options)
        }
    };
    let change = change_source(&transport, options, account, &host, port, present.is_none() || by_position);
    let sql = format!("{change} FOR CHANNEL {}", literal(&name));
    control.line.run(&sql, STEP).await.doing("changing the replication source")?;
    if present.is_none() {
        control.option_store.clear().await;
    }
    Ok(())
}

/// Whether nothing would change. A refused password counts as a change: the one in the file may be new, and the
/// server does not show the one it has.
fn points_there(row: &Row, host: &str, port: u16, transport: &Transport, account: &Account) -> bool {
    let reached = match transport {
        Transport::Unchanged | Transport::Plain => row.is_on("Get_Source_public_key"),
        Transport::Tls => row.is_on("Source_SSL_Allowed"),
        Transport::Verified(ca) => {
            row.is_on("Source_SSL_Allowed")
                && row.is_on("Source_SSL_Verify_Server_Cert")
                && row.text_or_empty("Source_SSL_CA_File") == *ca
        }
    };
    row.text_or_empty("Source_Host") == host
        && row.number("Source_Port") == Some(port.into())
        && row.text_or_empty("Source_User") == account.user
        && row.is_on("Auto_Position")
        && row.number("Connect_Retry") == Some(1)
        && row.number("Source_Retry_Count") == Some(RETRY_COUNT.into())
        && reached
        && row.number("Last_IO_Errno") != Some(1045)
}

/// Sees to it that `CHANGE REPLICATION SOURCE` throws nothing away; the IO thread has stopped, `missing` is what was
/// received and not executed then.
async fn keep_relay_logs(control: &mut Control, by_position: bool, missing: GtidSet) -> Result<(), ControlError> {
    const WHAT: &str = "change the replication source";
    if by_position {
        // Switching to auto-position needs both threads stopped, and so everything executed.
        if !missing.is_empty() {
            // Nobody else starts it beside a primary, after a restart of mysqld.
            control.start_applier().await?;
            return Err(ControlError::Unapplied { what: WHAT, missing });
        }
        super::partial_transaction::ensure_rolled_back(control).await?;
        return control.run_on_channel("STOP REPLICA", "stopping replication").await;
    }
    if missing.is_empty() {
        return Ok(());
    }
    let applies = control.channel().await?.is_some_and(|channel| channel.sql_running)
        || (control.start_applier().await.is_ok() && begins_to_apply(control, &missing).await?);
    if !applies {
        return Err(ControlError::Unapplied { what: WHAT, missing });
    }
    // Should the applier stop after the last look at it (an error, an operator), the change finds both threads stopped. Where all is applied
    // by then nothing is lost by that. A replica that lags further is not kept from its new source, perhaps for hours: for it the moment
    // between that look and the change is left. It gets again what it lost, and its vote counts only after that (`core::holdings`).
    control.wait_applied(&missing, KEEPS_UP).await.map(drop)
}

/// An applier that was just started runs for a moment also where it is about to fail, and the change would find both threads stopped.
async fn begins_to_apply(control: &mut Control, missing: &GtidSet) -> Result<bool, ControlError> {
    let end = Instant::now() + BEGINS;
    while Instant::now() < end {
        let position = control.position().await?;
        if !position.channel.as_ref().is_some_and(|channel| channel.sql_running) {
            return Ok(false);
        }
        if position.unapplied() != *missing {
            return Ok(true);
        }
        sleep(POLL).await;
    }
    Ok(false)
}

/// Whether it replicates from there, by another account than the file names.
fn another_account(row: &Row, host: &str, port: u16, control: &Control) -> bool {
    row.text_or_empty("Source_Host") == host
        && row.number("Source_Port") == Some(port.into())
        && row.text_or_empty("Replica_IO_Running") == "Yes"
        && row.text_or_empty("Source_User") != control.settings.replication_user
}

/// What replicates is not given up for an account that is not let in.
async fn try_account(control: &Control, address: &str) -> Result<(), ControlError> {
    if !can_be_tried(control) {
        return Ok(());
    }
    let own = own_account(control);
    let target = control.line.target().account_at(address, &own.user, &own.password)?;
    let tried = Connection::open(&target, STEP).await;
    tried.map(drop).doing("testing the new mysql.replication account (the current account stays in use)")
}

fn change_source(
    transport: &Transport,
    mut options: ChannelOptions,
    account: &Account,
    host: &str,
    port: u16,
    auto_position: bool,
) -> String {
    // SOURCE_AUTO_POSITION is refused while the applier runs, even where it changes nothing.
    let auto_position = if auto_position { ", SOURCE_AUTO_POSITION=1" } else { "" };
    match transport {
        Transport::Unchanged => {}
        Transport::Plain => options.set("SOURCE_SSL", "NO"),
        Transport::Tls => options.set("SOURCE_SSL", "YES"),
        Transport::Verified(ca) => {
            options.set("SOURCE_SSL", "YES");
            options.set("SOURCE_SSL_CA", ca);
            options.set("SOURCE_SSL_VERIFY_SERVER_CERT", "YES");
        }
    }
    let options = options.clauses();
    format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST={}, SOURCE_PORT={port}, SOURCE_USER={}, SOURCE_PASSWORD={}, \
         GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1, SOURCE_RETRY_COUNT={RETRY_COUNT}, \
         SOURCE_HEARTBEAT_PERIOD=1{auto_position}{options}",
        literal(host),
        literal(&account.user),
        literal(&account.password),
    )
}

/// See [`crate::core::action::MysqlAction::Fetch`].
pub(crate) async fn fetch(
    control: &mut Control,
    from: &str,
    set: &GtidSet,
    limit: Duration,
) -> Result<Done, ControlError> {
    let mut deadline = Instant::now() + limit;
    let position = control.position().await?;
    let connected = |channel: &Channel| channel.source == from && channel.io == IoThread::Yes;
    if !position.received().contains(set) && !position.channel.as_ref().is_some_and(connected) {
        start_fetch(control, from, limit).await?;
        deadline = deadline.max(Instant::now() + CONNECTS);
    }
    finish_fetch(control, from, set, deadline).await
}

async fn start_fetch(control: &mut Control, from: &str, limit: Duration) -> Result<(), ControlError> {
    super::semisync::set_replica(&mut control.line, false).await?;
    // Half of it at the most: what comes long after it was asked for may come after our claim (row R14).
    let account = account_for_fetching(control, from, limit / 2).await?;
    // An old primary's applier would wait for ever for an acknowledgement of what it applies.
    super::semisync::stop_waiting(&mut control.line).await?;
    repoint(control, from, &account).await?;
    control.run_on_channel("START REPLICA", "starting replication").await?;
    Ok(())
}

/// Waits for `set` to arrive. MySQL detects a stalled transfer itself, and reconnects after `replica_net_timeout`.
async fn finish_fetch(
    control: &mut Control,
    from: &str,
    set: &GtidSet,
    deadline: Instant,
) -> Result<Done, ControlError> {
    loop {
        let position = control.position().await?;
        let missing = set.subtract(&position.received());
        if missing.is_empty() {
            return control.stop_io().await;
        }
        if Instant::now() >= deadline {
            return match position.channel {
                Some(channel) if !channel.io_error.is_empty() => Err(ControlError::Replication(channel.io_error)),
                // Where packets are lost MySQL has no error before `replica_net_timeout`, a minute. By "not yet" we would lead the race
                // and try for ever; after a failure another leads that has everything (row R11).
                Some(channel) if channel.io != IoThread::Yes => {
                    Err(ControlError::Replication(format!("not connected to {from}")))
                }
                _ => Ok(Done::NotYet { missing }),
            };
        }
        sleep(POLL).await;
    }
}

/// A killer for statements on another server.
pub(crate) fn killer_for(control: &Control, address: &str) -> Result<Line, ControlError> {
    Ok(Line::new(control.line.target().at(address)?))
}
