//! Changes the replication source: to the primary (`Replicate`) or to another voter (`Fetch`).
//!
//! With both threads stopped, any `CHANGE REPLICATION SOURCE` purges the relay log, which may hold the last copy of an
//! acknowledged write. The log is kept if the applier is running (`docs/internals/hazards.md#15-relay-log-purge`). So
//! never run the statement if nothing changes, or with both threads stopped while transactions are unapplied.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use mysql_ha_core::model::action::Tries;
use mysql_ha_core::model::backlog::FAR;
use mysql_ha_core::model::facts::{Channel, IoThread};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::control::{Control, MAX_INTERVALS_IN_SQL, READING_GTIDS, Settings, applier_error};
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, Location, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::peer;
use crate::mysql::replication::channel::{self, RETRY_COUNT};
use crate::mysql::replication::channel_options::{self, ChannelOptions};
use crate::mysql::replication::semisync;

/// Poll interval. MySQL offers no way to wait for the IO thread's progress.
const POLL: Duration = Duration::from_millis(5);

/// How long to wait for a newly started applier's first transaction. If it is slower, the next attempt finds it
/// running.
const APPLIER_START_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the applier before changing the source. It suffices for a replica without lag, and is short
/// because commits on the new primary may be waiting for this replica.
const APPLIER_WAIT: Duration = Duration::from_millis(100);

/// Minimum time that a fetch gives the IO thread to connect, even beyond its timeout.
const MIN_CONNECT_TIME: Duration = Duration::from_secs(1);

/// How long to wait for a restarted IO thread to connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a source other than the primary gets to answer. It is short because a switchover may need the executor.
pub(super) const REACH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the primary to commit a transaction that this server has already received, in seconds.
const COMMIT_WAIT_SECONDS: f64 = 1.0;

/// The kind of channel that [`replicate`] configures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Within the cluster, with or without semi-sync.
    Local { acknowledge: bool },
    /// To another site: always with TLS, and without semi-sync.
    Remote,
}

/// See `MysqlAction::Replicate`, `ReplicateFromTarget` and `FollowSource`. Changes the source to `source`, unless this
/// server has transactions that the primary at `address` lacks. GTIDs in `assumed` count as present there.
pub(crate) async fn replicate(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    source: &str,
    assumed: &GtidSet,
    route: Route,
) -> Result<ActionResult, ControlError> {
    // Disable writes first, even on a diverged server, so that clients cannot add transactions.
    prepare_replica(control).await?;
    // Read the local set first, or transactions committed between the reads would look errant.
    let local = gtids_to_compare(control, server_uuid, assumed).await?;
    let skip_comparison = local.is_empty() && !assumed.is_empty();
    // The new primary's first commit waits for this server, and the login costs several round trips.
    if !skip_comparison {
        let primary = match route {
            Route::Local { .. } => connect_to_compare(control, address, server_uuid).await?,
            // A source without an agent has no other account.
            Route::Remote => {
                let Account { user, password } = replication_account(control);
                let login = control.conn.target().account_at(address, &user, &password)?.encrypted();
                peer::connect(&login, server_uuid, STATEMENT_TIMEOUT)
                    .await
                    .map_err(|error| match error {
                        ControlError::Mysql {
                            error: MysqlError::AccessDenied { message, .. },
                            ..
                        } => ControlError::NotInForce(
                            Message::new(message)
                                .with_hint(format!("give '{user}' on the source the password in mysql.replication")),
                        ),
                        error => error,
                    })?
            }
        };
        let errant = errant_gtids(primary, &local).await?;
        if !errant.is_empty() {
            // An old primary may keep sending no-ops, and no comparison would ever pass.
            let sends_them = |channel: &Channel| {
                channel.source != source
                    && channel.io != IoThread::No
                    && !errant.of_server(&channel.source_uuid).is_empty()
            };
            if route != Route::Remote && control.channel().await?.as_ref().is_some_and(sends_them) {
                // If our view is stale, the current source is the new primary, and its commits wait for us.
                let mut primary = connect_to_compare(control, address, server_uuid).await?;
                if primary
                    .state(STATEMENT_TIMEOUT)
                    .await
                    .doing("reading read_only")?
                    .read_only
                {
                    return Err(ControlError::NotInForce(Message::new(format!(
                        "{address} is read-only, and behind the current source"
                    ))));
                }
                control.stop_io().await?;
            }
            return Ok(ActionResult::Diverged { extra: errant });
        }
    }
    let missing = super::relay_log::reset_if_damaged(control, address, server_uuid).await?;
    if !missing.is_empty() {
        // These may have been acknowledged. The agent must observe the loss before the server receives again, so that
        // its vote does not count until it has caught up (`model::high_water_mark`).
        return Ok(ActionResult::NotYet { missing });
    }
    // The comparison reached only the primary. Do not leave the current source for one behind a firewall, or for a
    // frozen one: an IO thread that waits for the greeting cannot be stopped until `replica_net_timeout`.
    if source != address && control.channel().await?.is_none_or(|channel| channel.source != source) {
        peer::reach(&control.at(source)?, REACH_TIMEOUT, true, Tries::One).await?;
    }
    let was_source = semisync::check_no_waiting_commits(&mut control.conn).await?;
    ensure_source(control, source, replication_account(control), route).await?;
    semisync::set_replica(&mut control.conn, route == Route::Local { acknowledge: true }).await?;
    if was_source {
        // The applier is still running if the role moves back within a second. It would block on semi-sync.
        // Under a backup lock, the statement fails even if there is nothing to stop.
        if control.channel().await?.is_some_and(|channel| channel.sql_running) {
            control
                .run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier")
                .await?;
        }
        // Disabling source-side semi-sync can take a second, the ack receiver's poll interval (observed on 9.7). Start
        // the IO thread first, because with two members the new primary's commits wait for this server.
        control
            .run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
            .await?;
        semisync::disable_source(&mut control.conn).await?;
    }
    control.run_on_channel("START REPLICA", "starting replication").await?;
    match control.channel().await? {
        Some(channel) if !channel.sql_running => Err(ControlError::Replication(applier_error(&channel))),
        Some(_) => Ok(ActionResult::Done),
        None => Err(ControlError::NotInForce(
            "another client reset the new replication channel".into(),
        )),
    }
}

/// See `MysqlAction::Compare`.
pub(crate) async fn compare(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
) -> Result<ActionResult, ControlError> {
    let local = gtids_to_compare(control, server_uuid, &GtidSet::new()).await?;
    let primary = connect_to_compare(control, address, server_uuid).await?;
    let errant = errant_gtids(primary, &local).await?;
    Ok(if errant.is_empty() {
        ActionResult::Done
    } else {
        ActionResult::Diverged { extra: errant }
    })
}

/// Returns the local received set, minus what the primary is known to have or is about to have.
async fn gtids_to_compare(
    control: &mut Control,
    server_uuid: &str,
    assumed: &GtidSet,
) -> Result<GtidSet, ControlError> {
    let position = control.position().await?;
    let local = position
        .received()
        .subtract(assumed)
        .subtract(&control.no_ops.of_others(server_uuid));
    if position
        .channel
        .as_ref()
        .is_none_or(|channel| channel.source_uuid != server_uuid)
    {
        return Ok(local);
    }
    // The source sends a transaction before adding it to gtid_executed, and a missing acknowledgement prolongs that
    // gap. Its own GTIDs are therefore not errant.
    Ok(local.subtract(&GtidSet::all_of(server_uuid)))
}

/// Returns the GTIDs in `local` that the primary has not executed and is not committing.
async fn errant_gtids(mut primary: Connection, local: &GtidSet) -> Result<GtidSet, ControlError> {
    if local.is_empty() {
        return Ok(GtidSet::new());
    }
    // A pending commit waits for an acknowledgement, possibly from this server.
    let extra = primary
        .gtids(STATEMENT_TIMEOUT)
        .await
        .doing(READING_GTIDS)?
        .lacks(local);
    if extra.is_empty() {
        return Ok(extra);
    }
    // Another replica may have relayed a transaction that the primary is still committing.
    let part = extra.first_intervals(MAX_INTERVALS_IN_SQL);
    let wait = format!(
        "SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {COMMIT_WAIT_SECONDS})",
        literal(&part.to_string())
    );
    primary
        .rows(&wait, STATEMENT_TIMEOUT)
        .await
        .doing("waiting for the primary's commits")?;
    Ok(primary
        .gtids(STATEMENT_TIMEOUT)
        .await
        .doing(READING_GTIDS)?
        .lacks(local))
}

/// Connects to the primary to read its GTID sets, which needs no privileges.
///
/// Falls back to the replication account if the agent's is refused (expired, locked or changed). Otherwise no replica
/// would attach to a new primary, and its commits would block until it degrades.
async fn connect_to_compare(control: &Control, address: &str, server_uuid: &str) -> Result<Connection, ControlError> {
    let result = control.connect_to(address, server_uuid).await;
    if matches!(
        result,
        Err(ControlError::Mysql {
            error: MysqlError::AccessDenied { .. },
            ..
        })
    ) && let Some(login) = replication_login(control, address)?
    {
        return peer::connect(&login, server_uuid, STATEMENT_TIMEOUT).await.or(result);
    }
    result
}

/// Makes a rejoining server read-only, then clears `offline_mode`.
async fn prepare_replica(control: &mut Control) -> Result<(), ControlError> {
    if !control.state().await?.fenced {
        super::disable_writes::disable_writes(control, STATEMENT_TIMEOUT).await?;
    }
    control.end_offline_mode().await
}

struct Account {
    user: String,
    password: String,
}

fn replication_account(control: &Control) -> Account {
    let settings = &control.settings;
    Account {
        user: settings.replication_user.clone(),
        password: settings.replication_password.clone(),
    }
}

/// Chooses the account for a fetch, falling back to the agent's cluster-wide account.
///
/// A former primary may have evicted this server, and cannot unlock the account while read-only. A fence may also have
/// left it in `offline_mode`, which requires CONNECTION_ADMIN. The agent's account never acknowledges: semi-sync is off
/// during an election, and `Replicate` always uses the replication account.
async fn account_for_fetching(control: &Control, from: &str, limit: Duration) -> Result<Account, ControlError> {
    let account = replication_account(control);
    let agent = control.conn.target();
    // MySQL limits replication passwords to 32 characters.
    let Some(login) = replication_login(control, from)?.filter(|_| agent.password().len() <= 32) else {
        return Ok(account);
    };
    match Connection::open(&login, limit).await {
        Err(
            MysqlError::AccessDenied { .. }
            | MysqlError::Server {
                code: code::OFFLINE_MODE,
                ..
            },
        ) => Ok(Account {
            user: agent.user().to_owned(),
            password: agent.password(),
        }),
        // The IO thread reports any other problem.
        _ => Ok(account),
    }
}

/// Returns the replication account at `address`. `None` if that requires TLS, for which the agent needs `mysql.tls`.
fn replication_login(control: &Control, address: &str) -> Result<Option<Target>, ControlError> {
    let (agent, settings) = (control.conn.target(), &control.settings);
    if settings.replication_tls == Some(true) && agent.tls().is_none() {
        return Ok(None);
    }
    Ok(Some(agent.account_at(
        address,
        &settings.replication_user,
        &settings.replication_password,
    )?))
}

/// Where and how the IO thread should connect.
struct Source {
    host: String,
    port: u16,
    account: Account,
    /// `None` keeps the channel's setting. Without TLS, it logs in with the source's public key.
    tls: Option<bool>,
    /// The CA file against which to verify the source's certificate and host name. `None` keeps the channel's settings.
    ca: Option<String>,
}

impl Source {
    fn has_address_of(&self, status: &Row) -> bool {
        status.text_or_empty("Source_Host") == self.host && status.number("Source_Port") == Some(self.port.into())
    }

    /// Returns whether the channel already has these settings. A rejected password counts as a mismatch, because the
    /// configured one may be new and MySQL does not show the stored one.
    fn matches(&self, status: &Row) -> bool {
        let transport = if self.tls == Some(true) {
            "Source_SSL_Allowed"
        } else {
            "Get_Source_public_key"
        };
        let verifies_with = |ca: &str| {
            status.is_on("Source_SSL_Verify_Server_Cert") && status.text_or_empty("Source_SSL_CA_File") == ca
        };
        self.has_address_of(status)
            && status.text_or_empty("Source_User") == self.account.user
            && status.is_on("Auto_Position")
            && status.number("Connect_Retry") == Some(1)
            && status.number("Source_Retry_Count") == Some(RETRY_COUNT.into())
            && status.is_on(transport)
            && self.ca.as_deref().is_none_or(verifies_with)
            && status.number("Last_IO_Errno") != Some(1045)
    }

    fn change_statement(&self, mut options: ChannelOptions, auto_position: bool) -> String {
        // SOURCE_AUTO_POSITION is rejected while the applier runs, even if the value is unchanged.
        let auto_position = if auto_position { ", SOURCE_AUTO_POSITION=1" } else { "" };
        if let Some(tls) = self.tls {
            options.set("SOURCE_SSL", if tls { "YES" } else { "NO" });
        }
        if let Some(ca) = &self.ca {
            options.set("SOURCE_SSL_CA", ca);
            options.set("SOURCE_SSL_VERIFY_SERVER_CERT", "YES");
        }
        let (port, clauses) = (self.port, options.clauses());
        let [host, user, password, name] =
            [&self.host, &self.account.user, &self.account.password, &options.name].map(|text| literal(text));
        format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST={host}, SOURCE_PORT={port}, SOURCE_USER={user}, \
             SOURCE_PASSWORD={password}, GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1, \
             SOURCE_RETRY_COUNT={RETRY_COUNT}, SOURCE_HEARTBEAT_PERIOD=1{auto_position}{clauses} FOR CHANNEL {name}"
        )
    }
}

/// Returns the statement that creates a channel to `source`, where the agent has an account. `ca` is mysqld's `ssl_ca`.
pub(crate) fn new_channel_statement(
    source: &Target,
    settings: &Settings,
    ca: String,
    options: ChannelOptions,
) -> String {
    let Location::Tcp { host, port } = source.location().clone() else {
        unreachable!("a member has a TCP address")
    };
    let account = Account {
        user: settings.replication_user.clone(),
        password: settings.replication_password.clone(),
    };

    let tls = settings.replication_tls;
    let ca = (tls == Some(true) && source.tls().is_some() && !ca.is_empty()).then_some(ca);
    Source {
        host,
        port,
        account,
        tls,
        ca,
    }
    .change_statement(options, true)
}

/// Returns the CA file with which mysqld should verify other servers. `None` without `mysql.tls` or `ssl_ca`.
///
/// This is mysqld's own `ssl_ca`. mysqld reads the file on every connection, and permissions, AppArmor or SELinux may
/// deny it access to `mysql.tls.ca_file`.
pub(crate) async fn ca_file(control: &mut Control) -> Result<Option<String>, ControlError> {
    if control.conn.target().tls().is_none() {
        return Ok(None);
    }
    let row = control.row("SELECT @@global.ssl_ca AS ca", "reading ssl_ca").await?;
    let ca = row.text_or_empty("ca");
    if ca.is_empty() {
        let warning = Message::new("cannot verify the source's certificate").with_hint("set ssl_ca on this server");
        tracing::warn!(event = "replication_tls", "{warning}");
    }
    Ok(Some(ca).filter(|ca| !ca.is_empty()))
}

/// Stops the IO thread and changes the source to `address`. Does nothing if the channel already matches.
async fn ensure_source(
    control: &mut Control,
    address: &str,
    account: Account,
    route: Route,
) -> Result<(), ControlError> {
    let tls = if route == Route::Remote {
        Some(true)
    } else {
        control.settings.replication_tls
    };
    let Location::Tcp { host, port } = Location::tcp(address)? else {
        return Ok(());
    };
    let ca = if tls == Some(true) {
        ca_file(control).await?
    } else {
        None
    };
    let source = Source {
        host,
        port,
        account,
        tls,
        ca,
    };
    let row = control.replica_status().await?;
    let existing = row.as_ref();
    if !control.has_old_password && existing.is_some_and(|row| source.matches(row)) {
        return Ok(());
    }
    // Test a new account first, so that a bad one does not break working replication.
    if let Some(row) = existing.filter(|row| source.has_address_of(row))
        && row.text_or_empty("Replica_IO_Running") == "Yes"
        && row.text_or_empty("Source_User") != control.settings.replication_user
        && let Some(login) = replication_login(control, address)?
    {
        let tested = Connection::open(&login, STATEMENT_TIMEOUT).await;
        tested.doing("testing the new mysql.replication account (the current account stays in use)")?;
    }
    let by_position = existing.is_some_and(|row| !row.is_on("Auto_Position"));
    if existing.is_some() {
        let missing = control.stop_io().await?.unapplied();
        keep_relay_logs(control, by_position, missing).await?;
    }
    if tls == Some(false) && existing.is_some_and(|row| row.is_on("Source_SSL_Allowed")) {
        // MySQL does not show whether TLS was set explicitly or is the 9.x default.
        tracing::info!(
            event = "replication_tls",
            source = address,
            "disabling TLS for replication because mysql.replication.tls is false"
        );
    }
    let mut options = ChannelOptions::default();
    if let Some(row) = existing {
        options.name = channel::name(row);
    } else {
        let Control {
            option_store,
            conn,
            settings,
            ..
        } = control;
        options = match route {
            Route::Local { .. } => {
                channel_options::for_new_channel(option_store, conn, &settings.schema, address).await?
            }
            Route::Remote => option_store.load().await.unwrap_or_default(),
        };
        // Never overwrite one of the operator's other channels.
        if control
            .channels()
            .await?
            .extra
            .iter()
            .any(|name| name.eq_ignore_ascii_case(&options.name))
        {
            options.name.clear();
        }
    }
    let sql = source.change_statement(options, existing.is_none() || by_position);
    control.run(&sql, "changing the replication source").await?;
    control.has_old_password = false;
    if existing.is_none() {
        control.option_store.clear().await;
    }
    Ok(())
}

/// Ensures that `CHANGE REPLICATION SOURCE` does not purge the unapplied transactions in `missing`. The IO thread must
/// be stopped.
async fn keep_relay_logs(control: &mut Control, by_position: bool, missing: GtidSet) -> Result<(), ControlError> {
    const WHAT: &str = "change the replication source";
    if by_position {
        // Enabling auto-positioning requires stopping both threads, so everything must be applied first.
        if !missing.is_empty() {
            // After a mysqld restart, nothing else starts the applier while the cluster has a primary.
            control.start_applier().await?;
            return Err(ControlError::Unapplied { what: WHAT, missing });
        }
        super::partial_transaction::ensure_rolled_back(control).await?;
        control.run_on_channel("STOP REPLICA", "stopping replication").await?;
        // After a killed or failed applier, MySQL refuses any change until it has recovered the positions (error 1802).
        // They are obsolete, because the executed GTIDs replace them.
        return super::relay_log::reset(control).await;
    }
    if missing.is_empty() {
        return Ok(());
    }
    let applying = control.channel().await?.is_some_and(|channel| channel.sql_running)
        || (control.start_applier().await.is_ok() && applier_progresses(control, &missing).await?);
    if !applying {
        return Err(ControlError::Unapplied { what: WHAT, missing });
    }
    // If the applier stops between the last check and the change, the relay log is purged. That is harmless once
    // everything is applied. A lagging replica accepts the risk instead of waiting for hours: it receives the lost
    // transactions again, and its vote does not count until then (`model::high_water_mark`).
    if missing.count() > FAR {
        return Ok(());
    }
    control.wait_applied(&missing, APPLIER_WAIT).await.map(drop)
}

/// Returns whether a newly started applier makes progress. One that is about to fail also shows as running briefly.
async fn applier_progresses(control: &mut Control, missing: &GtidSet) -> Result<bool, ControlError> {
    let deadline = Instant::now() + APPLIER_START_TIMEOUT;
    while Instant::now() < deadline {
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

/// See `MysqlAction::Fetch`.
pub(crate) async fn fetch(
    control: &mut Control,
    from: &str,
    set: &GtidSet,
    limit: Duration,
) -> Result<ActionResult, ControlError> {
    let mut deadline = Instant::now() + limit;
    let position = control.position().await?;
    let connected = |channel: &Channel| channel.source == from && channel.io == IoThread::Yes;
    if !position.received().contains(set) && !position.channel.as_ref().is_some_and(connected) {
        semisync::set_replica(&mut control.conn, false).await?;
        // Use at most half of the timeout. A late fetch could start after this server's claim (rule `Claim`).
        let account = account_for_fetching(control, from, limit / 2).await?;
        // A former primary's applier would otherwise wait forever for semi-sync acknowledgements.
        semisync::disable_source(&mut control.conn).await?;
        ensure_source(control, from, account, Route::Local { acknowledge: false }).await?;
        control.run_on_channel("START REPLICA", "starting replication").await?;
        deadline = deadline.max(Instant::now() + MIN_CONNECT_TIME);
    }
    // MySQL detects a stalled transfer itself, and reconnects after `replica_net_timeout`.
    loop {
        let position = control.position().await?;
        let missing = set.subtract(&position.received());
        if missing.is_empty() {
            return control.stop_io().await.map(|_| ActionResult::Done);
        }
        if Instant::now() >= deadline {
            return match position.channel {
                Some(channel) if !channel.io_error.is_empty() => Err(ControlError::Replication(channel.io_error)),
                // If packets are dropped, MySQL reports no error until `replica_net_timeout` (a minute). `NotYet` would
                // make this leader retry forever. An error makes it yield to a voter that has everything (rule
                // `Yield`).
                Some(channel) if channel.io != IoThread::Yes => {
                    Err(ControlError::Replication(format!("not connected to {from}")))
                }
                _ => Ok(ActionResult::NotYet { missing }),
            };
        }
        sleep(POLL).await;
    }
}

/// See `MysqlAction::Acknowledge`.
pub(crate) async fn acknowledge(control: &mut Control, on: bool) -> Result<ActionResult, ControlError> {
    semisync::set_replica(&mut control.conn, on).await?;
    if control
        .channel()
        .await?
        .is_some_and(|channel| channel.io != IoThread::No)
    {
        control
            .run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread")
            .await?;
        control
            .run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
            .await?;
        await_reconnect(control).await?;
    }
    Ok(ActionResult::Done)
}

/// Waits briefly for the IO thread to reconnect. Otherwise the next probe would show a disconnected replica, and a
/// switchover to it would be refused.
async fn await_reconnect(control: &mut Control) -> Result<(), ControlError> {
    let deadline = Instant::now() + RECONNECT_TIMEOUT;
    while Instant::now() < deadline
        && control
            .channel()
            .await?
            .is_some_and(|channel| channel.io == IoThread::Connecting)
    {
        sleep(POLL).await;
    }
    Ok(())
}
