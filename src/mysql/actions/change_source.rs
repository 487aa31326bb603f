//! Changes the replication source: to the primary (`Replicate`) or to another voter (`Fetch`).
//!
//! With both threads stopped, any `CHANGE REPLICATION SOURCE` purges the relay log, which may hold the last copy of an
//! acknowledged write. The log is kept if the applier is running (`docs/internals/hazards.md#15-relay-log-purge`). So
//! never run the statement if nothing changes, or with both threads stopped while transactions are unapplied.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use mysql_ha_core::model::backlog::FAR;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::control::{Control, Settings};
use super::{partial_transaction, relay_log};
use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::{Connection, Location, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::replication::channel;
use crate::mysql::replication::channel_options::{self, ChannelOptions};
use crate::mysql::replication::semisync;

/// Poll interval. MySQL offers no way to wait for the IO thread's progress.
pub(super) const POLL: Duration = Duration::from_millis(5);

/// How long to wait for an applier without which the source cannot change. If it is slower, the next attempt finds it
/// further on.
const APPLIER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the applier before changing the source. It suffices for a replica without lag, and is short
/// because commits on the new primary may be waiting for this replica.
const APPLIER_WAIT: Duration = Duration::from_millis(100);

/// `ER_ACCESS_DENIED_ERROR`.
const ACCESS_DENIED: u64 = 1045;

/// The operation that unapplied transactions can prevent, for errors.
const CHANGE_SOURCE: &str = "change the replication source";

/// The kind of channel that [`ensure_source`] configures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Within the cluster, with or without semi-sync.
    Local { acknowledge: bool },
    /// To another site: always with TLS, and without semi-sync.
    Remote,
}

/// The account with which the IO thread logs in.
pub(super) struct Account {
    pub(super) user: String,
    pub(super) password: String,
}

impl Account {
    /// Returns the account in `mysql.replication`.
    pub(super) fn for_replication(settings: &Settings) -> Self {
        Self {
            user: settings.replication_user.clone(),
            password: settings.replication_password.clone(),
        }
    }
}

/// Stops the IO thread and changes the source to `address`. Does nothing if the channel already matches.
pub(super) async fn ensure_source(
    control: &mut Control,
    address: &str,
    account: Account,
    route: Route,
) -> Result<(), ControlError> {
    let Location::Tcp { host, port } = Location::tcp(address)? else {
        return Ok(());
    };
    let tls = match route {
        Route::Local { .. } => control.settings.replication_tls,
        Route::Remote => Some(true),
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

    let Some(status) = control.replica_status().await? else {
        let options = options_for_new_channel(control, address, route).await?;
        run_change(control, &source.change_statement(options, AutoPosition::Enable)).await?;
        control.option_store.clear().await;
        return Ok(());
    };

    if !control.has_old_password && source.matches(&status) {
        return Ok(());
    }
    if source.has_address_of(&status) {
        test_new_account(control, address, &status).await?;
    }

    let auto_position = if status.is_on("Auto_Position") {
        stop_io_keeping_relay_logs(control, &status).await?;
        AutoPosition::Keep
    } else {
        prepare_auto_position(control, &status).await?;
        AutoPosition::Enable
    };

    if tls == Some(false) && status.is_on("Source_SSL_Allowed") {
        // MySQL does not show whether TLS was set explicitly or is the 9.x default.
        tracing::info!(
            event = "replication_tls",
            source = address,
            "disabling TLS for replication because mysql.replication.tls is false"
        );
    }

    // The channel keeps the options that the statement does not name.
    let mut options = ChannelOptions::default();
    options.name = channel::name(&status);
    run_change(control, &source.change_statement(options, auto_position)).await
}

/// Changes only the retry options. The IO thread stays stopped.
pub(super) async fn set_retry_options(control: &mut Control, status: &Row) -> Result<(), ControlError> {
    stop_io_keeping_relay_logs(control, status).await?;
    let sql = format!("CHANGE REPLICATION SOURCE TO {}", channel::retry_options());
    control.run_on_channel(&sql, "setting the retry options").await
}

/// Turns only TLS on or off. The IO thread stays stopped.
pub(super) async fn set_tls(control: &mut Control, status: &Row, on: bool) -> Result<(), ControlError> {
    stop_io_keeping_relay_logs(control, status).await?;
    let sql = format!("CHANGE REPLICATION SOURCE TO SOURCE_SSL={}", u8::from(on));
    control.run_on_channel(&sql, "setting SOURCE_SSL").await
}

/// Runs a `CHANGE REPLICATION SOURCE` statement, which also gives the channel the current password.
async fn run_change(control: &mut Control, sql: &str) -> Result<(), ControlError> {
    control.run(sql, "changing the replication source").await?;
    control.has_old_password = false;
    Ok(())
}

/// Returns the name and options for a new channel to `address`.
async fn options_for_new_channel(
    control: &mut Control,
    address: &str,
    route: Route,
) -> Result<ChannelOptions, ControlError> {
    let store = &control.option_store;
    let mut options = match route {
        Route::Local { .. } => {
            channel_options::for_new_channel(store, &mut control.conn, &control.settings.schema, address).await?
        }
        Route::Remote => store.load().await.unwrap_or_default(),
    };

    // Never overwrite one of the operator's other channels. Use the default channel instead.
    let taken_names = control.channels().await?.extra;
    if taken_names.iter().any(|name| name.eq_ignore_ascii_case(&options.name)) {
        options.name.clear();
    }
    Ok(options)
}

/// If the channel is connected as another user than the configured one, checks that the configured account can log in.
/// A bad account must not break working replication.
async fn test_new_account(control: &Control, address: &str, status: &Row) -> Result<(), ControlError> {
    let is_connected = status.text_or_empty("Replica_IO_Running") == "Yes";
    let is_new_account = status.text_or_empty("Source_User") != control.settings.replication_user;

    if is_connected
        && is_new_account
        && let Some(login) = replication_login(control, address)?
    {
        let tested = Connection::open(&login, STATEMENT_TIMEOUT).await;
        tested.doing("testing the new mysql.replication account (the current account stays in use)")?;
    }
    Ok(())
}

/// Stops and resets a channel that replicates by file position, so that auto-positioning can be enabled. That requires
/// stopping both threads, so this fails unless the applier catches up. `status` is the channel's row.
async fn prepare_auto_position(control: &mut Control, status: &Row) -> Result<(), ControlError> {
    // A replica that lags may never catch up while it receives. Unless commits need it, the next attempt continues.
    let acknowledges = semisync::is_enabled(&mut control.conn, SemiSync::replica).await? == Some(true);
    if !acknowledges || status.number("SQL_Delay") > Some(0) {
        control.stop_io().await?;
        control.undo.keep_stopped();
    }

    // Commits may wait while the IO thread is stopped, so an applier that lags fails before that.
    let unapplied = control.position().await?.unapplied();
    catch_up(control, &unapplied).await?;
    let unapplied = control.stop_io().await?.unapplied();
    catch_up(control, &unapplied).await?;

    partial_transaction::ensure_rolled_back(control).await?;
    control.run_on_channel("STOP REPLICA", "stopping replication").await?;

    // After a killed or failed applier, MySQL refuses any change until it has recovered the positions (error 1802).
    // They are obsolete, because the executed GTIDs replace them.
    relay_log::reset(control).await
}

/// Fails unless `unapplied` is applied within [`APPLIER_TIMEOUT`].
async fn catch_up(control: &mut Control, unapplied: &GtidSet) -> Result<(), ControlError> {
    if unapplied.is_empty() {
        return Ok(());
    }

    // After a mysqld restart, nothing else starts the applier while the cluster has a primary.
    control.start_applier().await?;
    match control.wait_applied(unapplied, APPLIER_TIMEOUT).await? {
        ActionResult::NotYet { missing } => Err(ControlError::Unapplied {
            what: CHANGE_SOURCE,
            missing,
        }),
        _ => Ok(()),
    }
}

/// Stops the IO thread, and ensures that `CHANGE REPLICATION SOURCE` will not purge unapplied transactions. `status` is
/// the channel's row.
async fn stop_io_keeping_relay_logs(control: &mut Control, status: &Row) -> Result<(), ControlError> {
    // Commits may wait while the IO thread is stopped, so a broken applier fails before that.
    if !status.is_on("Replica_SQL_Running") {
        let missing = control.position().await?.unapplied();
        require_applier(control, &missing).await?;
    }

    let missing = control.stop_io().await?.unapplied();
    if missing.is_empty() {
        return Ok(());
    }
    require_applier(control, &missing).await?;

    // If the applier stops between the last check and the change, the relay log is purged. That is harmless once
    // everything is applied. A lagging replica accepts the risk instead of waiting for hours: it receives the lost
    // transactions again, and its vote does not count until then (`model::high_water_mark`).
    if missing.count() > FAR {
        return Ok(());
    }
    control.wait_applied(&missing, APPLIER_WAIT).await?;
    Ok(())
}

/// Fails if transactions are `missing`, and the applier cannot be got to run. MySQL keeps the relay log only while it
/// does.
async fn require_applier(control: &mut Control, missing: &GtidSet) -> Result<(), ControlError> {
    if missing.is_empty() || control.is_applier_running().await? {
        return Ok(());
    }

    let has_started = control.start_applier().await.is_ok();
    if has_started && applier_progresses(control, missing).await? {
        return Ok(());
    }
    Err(ControlError::Unapplied {
        what: CHANGE_SOURCE,
        missing: missing.clone(),
    })
}

/// Returns whether a newly started applier makes progress. One that is about to fail also shows as running briefly.
async fn applier_progresses(control: &mut Control, missing: &GtidSet) -> Result<bool, ControlError> {
    let deadline = Instant::now() + APPLIER_TIMEOUT;
    while Instant::now() < deadline {
        let position = control.position().await?;
        if !position.channel.as_ref().is_some_and(|channel| channel.sql_running) {
            return Ok(false);
        }
        if !position.unapplied().contains(missing) {
            return Ok(true);
        }
        sleep(POLL).await;
    }
    Ok(false)
}

/// Returns the replication account at `address`. `None` if that requires TLS, for which the agent needs `mysql.tls`.
pub(super) fn replication_login(control: &Control, address: &str) -> Result<Option<Target>, ControlError> {
    let agent = control.conn.target();
    let settings = &control.settings;
    if settings.replication_tls == Some(true) && agent.tls().is_none() {
        return Ok(None);
    }

    let login = agent.account_at(address, &settings.replication_user, &settings.replication_password)?;
    if settings.replication_tls == Some(false) {
        return Ok(Some(login.in_clear_text()));
    }
    Ok(Some(login))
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
        return Ok(None);
    }
    Ok(Some(ca))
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

    let tls = settings.replication_tls;
    let verifies_source = tls == Some(true) && source.tls().is_some() && !ca.is_empty();
    let source = Source {
        host,
        port,
        account: Account::for_replication(settings),
        tls,
        ca: if verifies_source { Some(ca) } else { None },
    };
    source.change_statement(options, AutoPosition::Enable)
}

/// Whether a statement sets `SOURCE_AUTO_POSITION`. MySQL rejects that while the applier runs, even if the value is
/// unchanged.
enum AutoPosition {
    Enable,
    Keep,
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
        let transport_column = if self.tls == Some(true) {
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
            && channel::has_retry_options(status)
            && status.is_on(transport_column)
            && self.ca.as_deref().is_none_or(verifies_with)
            && status.number("Last_IO_Errno") != Some(ACCESS_DENIED)
    }

    /// Returns the `CHANGE REPLICATION SOURCE` statement. This source's TLS settings override those in `options`.
    fn change_statement(&self, mut options: ChannelOptions, auto_position: AutoPosition) -> String {
        if let Some(tls) = self.tls {
            options.set("SOURCE_SSL", if tls { "YES" } else { "NO" });
        }
        if let Some(ca) = &self.ca {
            options.set("SOURCE_SSL_CA", ca);
            options.set("SOURCE_SSL_VERIFY_SERVER_CERT", "YES");
        }

        let host = literal(&self.host);
        let port = self.port;
        let user = literal(&self.account.user);
        let password = literal(&self.account.password);
        let auto_position = match auto_position {
            AutoPosition::Enable => ", SOURCE_AUTO_POSITION=1",
            AutoPosition::Keep => "",
        };
        let retry_options = channel::retry_options();
        let clauses = options.clauses();
        let name = literal(&options.name);

        format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST={host}, SOURCE_PORT={port}, SOURCE_USER={user}, \
             SOURCE_PASSWORD={password}, {retry_options}{auto_position}{clauses} FOR CHANNEL {name}"
        )
    }
}
