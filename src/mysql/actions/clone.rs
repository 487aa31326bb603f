//! Replaces the local data with the CLONE plugin. [`mysql_ha_core::recovery::preconditions`] describes the plugin's
//! behaviour on 9.7.

use std::time::Duration;

use futures_util::FutureExt;
use mysql_ha_core::model::message::Message;
use mysql_ha_topology::tls::files::Files;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::control::Control;
use super::{change_source, partial_transaction};
use crate::mysql::connection::error::{MysqlError, OrEmpty, code};
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::{
    Connection, LazyConnection, Location, MAX_LOCK_WAIT, STATEMENT_TIMEOUT, Target, literal,
};
use crate::mysql::replication::semisync;
use mysql_ha_core::model::rejoin::{CloneState, CloneStatus};

/// Timeout for CLONE to report its start. It first connects to the donor and validates it.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for dropping the local data. `super_read_only` must stay off until then (observed on 9.7).
const DROP_TIMEOUT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(5);
/// Timeout for the whole clone, unlimited in practice.
const CLONE_TIMEOUT: Duration = Duration::from_hours(30 * 24);
/// `ER_RESTART_SERVER_FAILED`: the clone is complete, but mysqld exits because no supervisor restarts it.
const RESTART_FAILED: u16 = 3707;

const STATUS: &str = "SELECT s.STATE AS state, CAST(s.BEGIN_TIME AS CHAR) AS began, \
     CONCAT(IF(s.ERROR_NO = 0, '', CONCAT('error ', s.ERROR_NO, ': ')), IFNULL(s.ERROR_MESSAGE, '')) AS error, \
     EXISTS (SELECT 1 FROM performance_schema.processlist p WHERE p.ID = s.PID AND p.COMMAND = 'Query' \
     AND p.ID <> CONNECTION_ID()) AS running, \
     (SELECT COUNT(*) FROM performance_schema.clone_progress \
     WHERE STAGE = 'DROP DATA' AND STATE <> 'Not Started') AS dropped, \
     (SELECT COUNT(*) FROM performance_schema.clone_progress \
     WHERE STAGE = 'DROP DATA' AND STATE IN ('Completed', 'Failed')) AS emptied, \
     (SELECT STAGE FROM performance_schema.clone_progress \
     WHERE STATE <> 'Not Started' ORDER BY BEGIN_TIME DESC, END_TIME IS NULL DESC \
     LIMIT 1) AS stage, \
     (SELECT CAST(SUM(DATA) AS UNSIGNED) FROM performance_schema.clone_progress) AS bytes, \
     (SELECT CAST(SUM(ESTIMATE) AS UNSIGNED) FROM performance_schema.clone_progress) AS estimate \
     FROM performance_schema.clone_status s";

/// Reads the status of the server's last clone.
pub async fn status(conn: &mut LazyConnection, limit: Duration) -> Result<CloneStatus, MysqlError> {
    let rows = match conn.rows(STATUS, limit).await {
        Err(error) if error.code() == Some(code::NO_SUCH_TABLE) => {
            return Ok(CloneStatus {
                no_plugin: true,
                error: missing_plugin(),
                ..CloneStatus::default()
            });
        }
        other => other?,
    };
    let Some(row) = rows.first() else {
        return Ok(CloneStatus::default());
    };

    let state = match row.text_or_empty("state").as_str() {
        "In Progress" => CloneState::InProgress,
        "Completed" => CloneState::Completed,
        "Failed" => CloneState::Failed,
        _ => CloneState::None,
    };
    Ok(CloneStatus {
        no_plugin: false,
        state,
        began: row.text("began"),
        error: row.text_or_empty("error").into(),
        running: row.is_on("running"),
        dropped: row.number("dropped").is_some_and(|count| count > 0),
        emptied: row.number("emptied").is_some_and(|count| count > 0),
        stage: row.text_or_empty("stage").to_ascii_lowercase(),
        bytes: row.number("bytes").unwrap_or(0),
        of: row.number("estimate").unwrap_or(0),
        omitted: Vec::new(),
    })
}

impl Control {
    /// Returns the `BEGIN_TIME` of the last clone, if any. [`status`] reports a different one once a new clone starts.
    pub async fn last_clone(&mut self) -> Result<Option<String>, ControlError> {
        let last = status(&mut self.conn, STATEMENT_TIMEOUT)
            .await
            .doing("reading performance_schema.clone_status")?;
        Ok(last.began)
    }
}

/// Executes `MysqlAction::Clone`: starts replacing the local data with that of the donor at `address`. Returns once the
/// local data is dropped or the clone has ended. The transfer continues in the background.
pub(crate) async fn start(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
) -> Result<ActionResult, ControlError> {
    // Stop again, in case another client has restarted replication.
    semisync::set_replica(&mut control.conn, false).await?;
    control.stop_io().await?;
    // Fails if a commit is waiting, so that the clone cannot cause a false OK.
    semisync::disable_source(&mut control.conn).await?;

    if !control.state().await?.fenced {
        return Err(ControlError::NotInForce(
            "clone not started: this server is not read-only".into(),
        ));
    }
    // Persisted variables survive the clone, so the server restarts read-only.
    control.persist_read_only().await?;

    let row = control.row(LOADED, "checking for the clone plugin").await?;
    if row.number("loaded") != Some(1) {
        return Err(ControlError::NotInForce(missing_plugin().context("clone not started")));
    }

    let mut donor = control.connect_to(address, server_uuid).await?;
    load_plugin_on_donor(&mut donor).await?;

    if control.position().await?.unapplied().is_empty() {
        // The metadata locks of a partly received transaction would block the clone from dropping tables.
        partial_transaction::ensure_rolled_back(control).await?;
    }
    control.save_channel_options().await?;

    let dropped = launch_clone(control, address).await?;
    // This does not affect a clone that has dropped the local data.
    control.restore_super_read_only().await?;
    Ok(ActionResult::Cloning { dropped })
}

pub(super) const LOADED: &str = "SELECT COUNT(*) AS loaded FROM information_schema.PLUGINS \
     WHERE PLUGIN_NAME = 'clone' AND PLUGIN_STATUS = 'ACTIVE'";
pub(crate) const INSTALL: &str = "INSTALL PLUGIN clone SONAME 'mysql_clone.so'";

/// Describes a recipient without the plugin.
fn missing_plugin() -> Message {
    Message::new("the clone plugin is not loaded on this server")
        .with_hint("add plugin-load-add=mysql_clone.so to my.cnf, as packaging/mysql-ha.cnf does, and restart mysqld")
}

/// Returns whether a server has the plugin, without which it cannot receive a clone.
pub(crate) async fn has_plugin(server: &Target) -> Result<bool, MysqlError> {
    let mut conn = LazyConnection::new(server.clone());
    let row = conn.row(LOADED, STATEMENT_TIMEOUT).await?;
    Ok(row.is_on("loaded"))
}

/// Installs the plugin on the donor if necessary. A read-only donor refuses, and needs `packaging/mysql-ha.cnf`.
async fn load_plugin_on_donor(donor: &mut Connection) -> Result<(), ControlError> {
    let row = donor
        .row(LOADED, STATEMENT_TIMEOUT)
        .await
        .doing("checking for the clone plugin on the donor")?;
    if row.number("loaded") == Some(1) {
        return Ok(());
    }

    donor
        .run(INSTALL, STATEMENT_TIMEOUT)
        .await
        .doing("loading the clone plugin on the donor (see packaging/mysql-ha.cnf)")
}

/// Disables `super_read_only`, but not `read_only`, and starts the clone. Returns whether local data was dropped.
async fn launch_clone(control: &mut Control, address: &str) -> Result<bool, ControlError> {
    let Location::Tcp { host, port } = Location::tcp(address)? else {
        return Ok(false);
    };
    let previous_began = control.last_clone().await?;

    control.lift_super_read_only("start a clone").await?;
    let donors = format!(
        "SET GLOBAL clone_valid_donor_list={}",
        literal(&format!("{host}:{port}"))
    );
    control.run(&donors, "setting clone_valid_donor_list").await?;
    let tls_clause = require_tls(control).await?;

    let target = control.conn.target();
    let sql = format!(
        "CLONE INSTANCE FROM {}@{}:{port} IDENTIFIED BY {}{tls_clause}",
        literal(target.user()),
        literal(&host),
        literal(&target.password())
    );
    let conn = Connection::open_waiting(target, STATEMENT_TIMEOUT, MAX_LOCK_WAIT)
        .await
        .doing("connecting for CLONE")?;

    let (sender, result_receiver) = oneshot::channel();
    tokio::spawn(run_clone(conn, sql, control.copied.clone()).map(|result| sender.send(result)));
    await_data_drop(control, previous_began, result_receiver).await
}

/// Configures TLS for CLONE with mysqld's own files ([`change_source::ca_file`]) and returns the `REQUIRE SSL` clause,
/// if any. CLONE transfers all data, including accounts. By default it allows plaintext and verifies no certificate.
async fn require_tls(control: &mut Control) -> Result<&'static str, ControlError> {
    let agent_tls = control.conn.target().tls();
    let has_client_certificate = agent_tls.as_ref().is_some_and(Files::has_identity);

    let replica_status = control.replica_status().await?;
    let channel_uses_tls = replica_status.is_some_and(|row| row.is_on("Source_SSL_Allowed"));
    let replication_uses_tls = control.settings.replication_tls.unwrap_or(channel_uses_tls);
    if agent_tls.is_none() && !replication_uses_tls {
        return Ok("");
    }

    if let Some(ca) = change_source::ca_file(control).await? {
        let sql = format!("SET GLOBAL clone_ssl_ca={}", literal(&ca));
        control.run(&sql, "setting clone_ssl_ca").await?;
    }
    if has_client_certificate {
        let sql = "SET GLOBAL clone_ssl_cert=@@global.ssl_cert, GLOBAL clone_ssl_key=@@global.ssl_key";
        control.run(sql, "setting clone_ssl_cert and clone_ssl_key").await?;
    }
    Ok(" REQUIRE SSL")
}

/// Runs CLONE and logs its end. It continues even if the agent exits, so its progress is read from the server.
async fn run_clone(mut conn: Connection, sql: String, copied: watch::Sender<u32>) -> Result<(), MysqlError> {
    let result = conn.run(&sql, CLONE_TIMEOUT).await;
    match &result {
        Err(error) if error.code() == Some(RESTART_FAILED) => {
            let warning = Message::new("clone complete, but mysqld cannot restart itself")
                .with_hint("start mysqld if it stays down");
            tracing::warn!(event = "copied", "{warning}");
            copied.send_modify(|count| *count += 1);
        }
        // mysqld restarts itself at the end.
        Ok(()) | Err(MysqlError::Lost { .. }) => tracing::info!(event = "copied", "clone ended; mysqld is restarting"),
        Err(error) => tracing::warn!(event = "copy_failed", %error, "clone failed"),
    }
    result
}

/// Waits until the new clone has dropped the local data or ended. Returns whether data was dropped, which is not the
/// case if the donor refused. `previous_began` identifies the previous clone, whose status is ignored.
async fn await_data_drop(
    control: &mut Control,
    previous_began: Option<String>,
    mut result_receiver: oneshot::Receiver<Result<(), MysqlError>>,
) -> Result<bool, ControlError> {
    let mut deadline = Instant::now() + START_TIMEOUT;
    let mut started = false;
    let mut dropped = false;

    loop {
        if let Ok(progress) = status(&mut control.conn, STATEMENT_TIMEOUT).await
            && progress.began != previous_began
        {
            dropped |= progress.dropped;
            if progress.emptied || progress.state != CloneState::InProgress {
                return Ok(dropped);
            }
            if !started {
                started = true;
                deadline = Instant::now() + DROP_TIMEOUT;
            }
        }

        if let Ok(clone_result) = result_receiver.try_recv() {
            return match clone_result {
                // A small clone may have finished already.
                Ok(()) => Ok(true),
                Err(error) if error.code() == Some(RESTART_FAILED) => Ok(true),
                // mysqld restarted or was killed.
                Err(MysqlError::Lost { .. }) => Ok(dropped),
                Err(error) => Err(error).doing("starting the clone"),
            };
        }

        if Instant::now() >= deadline {
            let what = if started { "drop the local data" } else { "start" };
            let text = format!("CLONE did not {what} in time; aborting it by restoring super_read_only");
            return Err(ControlError::NotInForce(text.into()));
        }
        sleep(POLL).await;
    }
}

/// Executes `MysqlAction::CancelClone`: kills the running CLONE statement, if there is one.
pub(crate) async fn cancel(control: &mut Control) -> Result<ActionResult, ControlError> {
    let sql = "SELECT PID AS id FROM performance_schema.clone_status WHERE STATE = 'In Progress'";
    let rows = control.rows(sql, "checking for a running clone").await?;

    if let Some(id) = rows.first().and_then(|row| row.number("id")) {
        let killed = control.conn.run(&format!("KILL QUERY {id}"), STATEMENT_TIMEOUT).await;
        killed
            .or_empty_if(MysqlError::is_missing_session)
            .doing("cancelling the running clone")?;
    }
    Ok(ActionResult::Done)
}

/// Executes `MysqlAction::FinishClone`: removes the channels that were cloned from the donor.
///
/// Cloned channels have received nothing, but this is verified: if the clone's state file is unreadable, an old clone
/// can be mistaken for a new one.
pub(crate) async fn forget_channels(control: &mut Control) -> Result<ActionResult, ControlError> {
    if !control.state().await?.fenced {
        return Err(ControlError::NotInForce(
            "the server is not read-only after the clone".into(),
        ));
    }

    let missing = control.stop_io().await?.unapplied();
    if !missing.is_empty() {
        // The next attempt proceeds once the relay log is applied.
        control.start_applier().await?;
        return Err(ControlError::Unapplied {
            what: "reset the cloned replication channels",
            missing,
        });
    }

    control.run("STOP REPLICA", "stopping replication").await?;
    control
        .run("RESET REPLICA ALL", "resetting the cloned replication channels")
        .await?;
    Ok(ActionResult::Done)
}
