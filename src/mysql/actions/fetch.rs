//! Fetches missing transactions from another voter during an election.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use mysql_ha_core::model::facts::{Channel, IoThread};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::password;

use super::change_source::{Account, POLL, Route, ensure_source, replication_login};
use super::control::Control;
use crate::mysql::connection::Connection;
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::outcome::{ActionResult, ControlError};
use crate::mysql::replication::semisync;

/// Minimum time that a fetch gives the IO thread to connect, even beyond its timeout.
const MIN_CONNECT_TIME: Duration = Duration::from_secs(1);

/// Executes `MysqlAction::Fetch`: replicates from the server at `from` until `set` is received, and then stops the IO
/// thread. Returns `NotYet` if the transfer is still running after `limit`.
pub(crate) async fn fetch(
    control: &mut Control,
    from: &str,
    set: &GtidSet,
    limit: Duration,
) -> Result<ActionResult, ControlError> {
    let mut deadline = Instant::now() + limit;
    let position = control.position().await?;
    let is_received = position.received().contains(set);
    let is_connected = position
        .channel
        .is_some_and(|channel| channel.source == from && channel.io == IoThread::Yes);

    if !is_received && !is_connected {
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
            control.stop_io().await?;
            return Ok(ActionResult::Done);
        }

        if Instant::now() >= deadline {
            if let Some(channel) = position.channel {
                require_connected(channel, from)?;
            }
            return Ok(ActionResult::NotYet { missing });
        }
        sleep(POLL).await;
    }
}

/// Fails if the IO thread has an error or is not connected. `from` names its source in the error.
fn require_connected(channel: Channel, from: &str) -> Result<(), ControlError> {
    if !channel.io_error.is_empty() {
        return Err(ControlError::Replication(channel.io_error));
    }

    // If packets are dropped, MySQL reports no error until `replica_net_timeout` (a minute). `NotYet` would make this
    // server retry forever. An error makes it yield to a voter that has everything (rule `Yield`).
    if channel.io != IoThread::Yes {
        return Err(ControlError::Replication(format!("not connected to {from}")));
    }
    Ok(())
}

/// Chooses the account for a fetch, falling back to the agent's cluster-wide account.
///
/// A former primary may have evicted this server, and cannot unlock the account while read-only. A fence may also have
/// left it in `offline_mode`, which requires CONNECTION_ADMIN. The agent's account never acknowledges: semi-sync is off
/// during an election, and `Replicate` always uses the replication account.
async fn account_for_fetching(control: &Control, from: &str, limit: Duration) -> Result<Account, ControlError> {
    let replication_account = Account::for_replication(&control.settings);
    let agent = control.conn.target();

    let Some(login) = replication_login(control, from)? else {
        return Ok(replication_account);
    };
    if password::check_replication(&agent.password()).is_err() {
        return Ok(replication_account);
    }

    let is_refused = match Connection::open(&login, limit).await {
        Ok(_) => false,
        Err(MysqlError::AccessDenied { .. }) => true,
        Err(error) => error.code() == Some(code::OFFLINE_MODE),
    };
    if !is_refused {
        // The IO thread reports any other problem.
        return Ok(replication_account);
    }

    Ok(Account {
        user: agent.user().to_owned(),
        password: agent.password(),
    })
}
