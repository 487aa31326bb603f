//! Semi-synchronous replication. The source side: on before a server is opened in `lossless`, off on a replica. The replica
//! side: on only at members that are recorded as such, and only while they follow.
//!
//! With source-side semi-sync enabled, a replica's applier waits for acknowledgements that never come (seen on 9.7).
//! Disabling it while commits wait makes them return OK unacknowledged (`docs/hazards.md#10-released-commits`). The
//! replica-side setting takes effect only when the IO thread starts (`docs/hazards.md#4-ack-after-vote`).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::view::IoThread;

use super::connect::{Line, Row};
use super::control::{Control, ControlError, Doing, Done, STEP};
use super::fault::{Fault, code};
use super::wording::SemiSync;
use super::{blockers, close, grants};

/// The maximum semi-sync timeout, which is infinite in practice. The default falls back to asynchronous replication
/// after 10 s (`docs/hazards.md#9-semi-sync-fallback`).
pub(crate) const FOR_EVER: u32 = u32::MAX;

/// How long an IO thread may take to connect before it is left to itself.
const CONNECTING: Duration = Duration::from_secs(1);
/// Between two looks at it; the server offers no way to wait for it.
const POLL: Duration = Duration::from_millis(5);

/// Says a statement by the new names of the plugin's variables, then by the old ones; the generation that knew them and its
/// answer, none where no plugin is loaded. Asking which plugin it is first would take longer than most of these statements.
async fn by_name(
    line: &mut Line,
    doing: &'static str,
    statement: impl Fn(SemiSync) -> String,
) -> Result<Option<(SemiSync, Vec<Row>)>, ControlError> {
    for generation in [SemiSync::New, SemiSync::Old] {
        match line.rows(&statement(generation), STEP).await {
            Err(Fault::Server { code: code::UNKNOWN_VARIABLE, .. }) => {}
            answer => return answer.doing(doing).map(|rows| Some((generation, rows))),
        }
    }
    Ok(None)
}

/// The generation of the plugin that makes this server acknowledge; none where none is.
pub(crate) async fn replica_side(line: &mut Line) -> Result<Option<SemiSync>, ControlError> {
    let found = by_name(line, "checking for the semi-sync plugin", |generation| {
        format!("SELECT @@global.{}_enabled", generation.replica())
    });
    Ok(found.await?.map(|(generation, _)| generation))
}

/// A plugin that is not loaded, and its library.
type Missing = (&'static str, &'static str);
/// What a generation calls one of its two plugins.
type Name = fn(SemiSync) -> &'static str;

/// The sides of which neither generation is loaded, with the new one's names: every version that is managed has it.
async fn missing(line: &mut Line) -> Result<Vec<Missing>, ControlError> {
    let sides: [(Name, &'static str); 2] =
        [(SemiSync::source, "semisync_source.so"), (SemiSync::replica, "semisync_replica.so")];
    let mut missing = Vec::new();
    for (name, library) in sides {
        let found = by_name(line, "checking for the semi-sync plugins", |generation| {
            format!("SELECT @@global.{}_enabled", name(generation))
        });
        if found.await?.is_none() {
            missing.push((name(SemiSync::New), library));
        }
    }
    Ok(missing)
}

/// See [`crate::core::action::MysqlAction::LoadSemiSync`], and [`crate::core::rows::plugins`] for what could come of it.
pub(crate) async fn load(control: &mut Control, lift: bool) -> Result<Done, ControlError> {
    let missing = missing(&mut control.line).await?;
    if missing.is_empty() {
        return Ok(Done::Done);
    }
    let grants = grants::of_session(&mut control.line, STEP).await.doing("reading the agent's privileges")?;
    if !grants.adds_to("mysql", "plugin") {
        return Err(ControlError::NotInForce(
            "cannot load the semi-sync plugins: the agent lacks INSERT on mysql.plugin; \
             hint: run packaging/grants.sql on the primary, or include packaging/mysql-ha.cnf in my.cnf and restart \
             mysqld"
                .into(),
        ));
    }
    match lift {
        true => install_on_replica(control, &missing).await?,
        false => install(&mut control.line, &missing).await?,
    }
    Ok(Done::Done)
}

async fn install(line: &mut Line, missing: &[Missing]) -> Result<(), ControlError> {
    for (plugin, library) in missing {
        let sql = format!("INSTALL PLUGIN {plugin} SONAME '{library}'");
        line.run(&sql, STEP).await.doing("loading the semi-sync plugins (see packaging/mysql-ha.cnf)")?;
        // The server's file may have it on: nothing is to wait or to acknowledge before that is decided.
        let sql = format!("SET GLOBAL {plugin}_enabled=OFF");
        line.run(&sql, STEP).await.doing("disabling semi-sync")?;
    }
    Ok(())
}

/// With `super_read_only` lifted and `read_only` left. The applier stands still meanwhile, or its next transaction might keep
/// `super_read_only` from coming back.
async fn install_on_replica(control: &mut Control, missing: &[Missing]) -> Result<(), ControlError> {
    close::look(control).await?;
    let applies = control.channel().await?.is_some_and(|channel| channel.sql_running);
    let stopped = match applies {
        true => control.run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier").await,
        false => Ok(()),
    };
    let installed = match stopped {
        Ok(()) => lifted(control, missing).await,
        failed => failed,
    };
    // Whatever came of it.
    let closed =
        control.line.run("SET GLOBAL super_read_only=ON", STEP).await.doing("making the server read-only again");
    // Where stopping it took too long it stops later: row F12 sees to that.
    let started = if applies { control.start_applier().await.map(drop) } else { Ok(()) };
    installed.and(closed).and(started)
}

async fn lifted(control: &mut Control, missing: &[Missing]) -> Result<(), ControlError> {
    tracing::info!(
        event = "super_read_only_lifted",
        "briefly disabling super_read_only to load the semi-sync plugins; read_only stays ON"
    );
    let lifted = control.line.run("SET GLOBAL super_read_only=OFF", STEP).await;
    lifted.doing("disabling super_read_only for INSTALL PLUGIN")?;
    install(&mut control.line, missing).await
}

/// Whether the server would come up closed: read-only, without replicating, and with each loaded plugin of the replica's side off. What is persisted is
/// heeded only with `persisted_globals_load`, and the command line beats it. A variable of a plugin that is gone may stand there for ever.
macro_rules! restarts_closed {
    () => {
        "@@global.persisted_globals_load AND (SELECT COUNT(*) = 3 FROM performance_schema.persisted_variables \
         WHERE VARIABLE_VALUE IN ('ON', '1') AND VARIABLE_NAME IN ('super_read_only', 'read_only', 'skip_replica_start')) \
         AND NOT EXISTS (SELECT 1 FROM performance_schema.variables_info WHERE VARIABLE_SOURCE = 'COMMAND_LINE' \
          AND (VARIABLE_NAME IN ('super_read_only', 'read_only') \
           OR (VARIABLE_NAME IN ('skip_replica_start', 'skip_slave_start') AND NOT @@global.skip_replica_start))) \
         AND NOT EXISTS (SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE' AND ( \
         (PLUGIN_NAME = 'rpl_semi_sync_replica' AND NOT EXISTS (SELECT 1 FROM performance_schema.persisted_variables \
          WHERE VARIABLE_NAME = 'rpl_semi_sync_replica_enabled' AND VARIABLE_VALUE IN ('OFF', '0'))) \
         OR (PLUGIN_NAME = 'rpl_semi_sync_slave' AND NOT EXISTS (SELECT 1 FROM performance_schema.persisted_variables \
          WHERE VARIABLE_NAME = 'rpl_semi_sync_slave_enabled' AND VARIABLE_VALUE IN ('OFF', '0')))))"
    };
}
pub(crate) use restarts_closed;

/// Lets every commit wait for `count` acknowledgements, without end, before the engine commits it; 0: no commit waits.
pub(crate) async fn await_acknowledgements(line: &mut Line, count: u32) -> Result<Done, ControlError> {
    if count == 0 {
        // Recorded as degraded before: what waits may be answered.
        return switch_source_off(line, "disabling semi-sync").await.map(|()| Done::Done);
    }
    match by_name(line, "enabling semi-sync", |generation| source_on(generation, count)).await? {
        Some(_) => Ok(Done::Done),
        None => Err(ControlError::NotInForce(
            "failover.durability is lossless, but the semi-sync plugin is not loaded; \
             hint: include packaging/mysql-ha.cnf in my.cnf and restart mysqld"
                .into(),
        )),
    }
}

fn source_on(generation: SemiSync, count: u32) -> String {
    let (prefix, replica) = (generation.source(), generation.replica_word());
    format!(
        "SET GLOBAL {prefix}_timeout={FOR_EVER}, GLOBAL {prefix}_wait_no_{replica}=ON, \
         GLOBAL {prefix}_wait_for_{replica}_count={count}, GLOBAL {prefix}_wait_point=AFTER_SYNC, GLOBAL {prefix}_enabled=ON"
    )
}

/// No plugin: off already.
async fn switch_source_off(line: &mut Line, doing: &'static str) -> Result<(), ControlError> {
    by_name(line, doing, |generation| format!("SET GLOBAL {}_enabled=OFF", generation.source())).await.map(drop)
}

/// Switches the source side off on a server that becomes a replica; refused while a commit waits.
pub(crate) async fn stop_waiting(line: &mut Line) -> Result<(), ControlError> {
    if !nobody_waits(line).await? {
        return Ok(());
    }
    switch_source_off(line, "disabling source-side semi-sync on a replica").await
}

/// Whether the source side is on, and no commit waits; an error where one does.
pub(crate) async fn nobody_waits(line: &mut Line) -> Result<bool, ControlError> {
    let asked = by_name(line, "reading the semi-sync settings", |generation| {
        format!("SELECT @@global.{}_enabled AS enabled", generation.source())
    });
    if !asked.await?.is_some_and(|(_, rows)| rows.first().is_some_and(|row| row.is_on("enabled"))) {
        return Ok(false);
    }
    let sessions = blockers::sessions(line, STEP).await.doing("checking for waiting commits")?;
    if sessions.iter().any(blockers::Session::waits_for_ack) {
        return Err(ControlError::NotInForce(
            "commits are waiting for a semi-sync acknowledgement that cannot arrive; \
             hint: kill -9 mysqld and restart it (a clean shutdown would report them as committed)"
                .into(),
        ));
    }
    Ok(true)
}

/// Sets the replica side for the next start of the IO thread. Without the plugin this server acknowledges nothing and follows all the
/// same: only then is it loaded ([`load`]).
pub(crate) async fn set_replica(line: &mut Line, on: bool) -> Result<(), ControlError> {
    let value = if on { "ON" } else { "OFF" };
    let set = by_name(line, "configuring replica-side semi-sync", |generation| {
        format!("SET GLOBAL {}_enabled={value}", generation.replica())
    });
    set.await.map(drop)
}

/// Off after each restart, whatever the server's own file says: a returning replica must not acknowledge before it is recorded.
pub(crate) async fn persist_replica_off(line: &mut Line) -> Result<(), ControlError> {
    let doing = "persisting replica-side semi-sync as OFF";
    by_name(line, doing, |generation| format!("SET PERSIST_ONLY {}_enabled=OFF", generation.replica())).await.map(drop)
}

/// See [`crate::core::action::MysqlAction::Acknowledge`].
pub(crate) async fn acknowledge(control: &mut Control, on: bool) -> Result<Done, ControlError> {
    set_replica(&mut control.line, on).await?;
    if control.channel().await?.is_some_and(|channel| channel.io != IoThread::No) {
        control.run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread").await?;
        control.run_on_channel("START REPLICA IO_THREAD", "starting the IO thread").await?;
        connected_again(control).await?;
    }
    Ok(Done::Done)
}

/// Until the source has let it in, or it is clear that it does not soon: else the next reading shows a replica that does not
/// replicate, and a switch to it would be refused.
async fn connected_again(control: &mut Control) -> Result<(), ControlError> {
    let end = Instant::now() + CONNECTING;
    while Instant::now() < end && control.channel().await?.is_some_and(|channel| channel.io == IoThread::Connecting) {
        sleep(POLL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of MySQL 8.0's manual ("Semisynchronous Replication Installation and Configuration"). The server that tests run has the new plugins alone.
    #[test]
    fn the_old_plugins_have_variables_of_their_own() {
        assert_eq!(
            source_on(SemiSync::Old, 2),
            "SET GLOBAL rpl_semi_sync_master_timeout=4294967295, GLOBAL rpl_semi_sync_master_wait_no_slave=ON, \
             GLOBAL rpl_semi_sync_master_wait_for_slave_count=2, GLOBAL rpl_semi_sync_master_wait_point=AFTER_SYNC, \
             GLOBAL rpl_semi_sync_master_enabled=ON"
        );
    }
}
