//! Loads the semi-sync plugins into a running server.

use mysql_ha_core::model::message::Message;

use super::control::Control;
use super::disable_writes;
use crate::mysql::admin::grants;
use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::replication::semisync::{self, Side};

/// A plugin that is not loaded, and its library.
struct Missing {
    plugin: &'static str,
    library: &'static str,
}

/// Lists the sides that have no plugin loaded. Uses the new names, which all supported versions have.
async fn missing(conn: &mut LazyConnection) -> Result<Vec<Missing>, ControlError> {
    let sides: [(Side, &'static str); 2] = [
        (SemiSync::source, "semisync_source.so"),
        (SemiSync::replica, "semisync_replica.so"),
    ];

    let mut missing = Vec::new();
    for (side, library) in sides {
        if semisync::is_enabled(conn, side).await?.is_none() {
            missing.push(Missing {
                plugin: side(SemiSync::New),
                library,
            });
        }
    }
    Ok(missing)
}

/// Executes `MysqlAction::LoadSemiSync`: installs the missing plugins, without enabling them. A replica needs
/// `lift_super_read_only`. See [`mysql_ha_core::durability::plugins`] for the hazards.
pub(crate) async fn load(control: &mut Control, lift_super_read_only: bool) -> Result<ActionResult, ControlError> {
    let missing = missing(&mut control.conn).await?;
    if missing.is_empty() {
        return Ok(ActionResult::Done);
    }

    let grants = grants::of_session(&mut control.conn, STATEMENT_TIMEOUT)
        .await
        .doing("reading the agent's privileges")?;
    if !grants.can_insert("mysql", "plugin") {
        return Err(ControlError::NotInForce(
            Message::new("cannot load the semi-sync plugins: the agent lacks INSERT on mysql.plugin").with_hint(
                "run packaging/grants.sql on the primary, or include packaging/mysql-ha.cnf in my.cnf and restart \
                 mysqld",
            ),
        ));
    }

    if lift_super_read_only {
        install_on_replica(control, &missing).await?;
    } else {
        install(&mut control.conn, &missing).await?;
    }
    Ok(ActionResult::Done)
}

async fn install(conn: &mut LazyConnection, missing: &[Missing]) -> Result<(), ControlError> {
    for Missing { plugin, library } in missing {
        let sql = format!("INSTALL PLUGIN {plugin} SONAME '{library}'");
        conn.run(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("loading the semi-sync plugins (see packaging/mysql-ha.cnf)")?;

        // my.cnf may enable the plugin, but only the controller may decide that.
        let sql = format!("SET GLOBAL {plugin}_enabled=OFF");
        conn.run(&sql, STATEMENT_TIMEOUT).await.doing("disabling semi-sync")?;
    }
    Ok(())
}

/// Installs the plugins with `super_read_only` off and `read_only` on. Pauses the applier, whose transactions could
/// block restoring `super_read_only`.
async fn install_on_replica(control: &mut Control, missing: &[Missing]) -> Result<(), ControlError> {
    disable_writes::check_blockers(control).await?;
    let applier_running = control.channel().await?.is_some_and(|channel| channel.sql_running);
    let installed = lift_and_install(control, missing, applier_running).await;

    // Restore `super_read_only` even after a failure.
    let restored = control
        .run("SET GLOBAL super_read_only=ON", "making the server read-only again")
        .await;

    // If STOP timed out, the applier stops later and rule `RepairReplication` restarts it.
    let started = if applier_running {
        control.start_applier().await.map(drop)
    } else {
        Ok(())
    };

    installed.and(restored).and(started)
}

/// Stops the applier if asked to, turns `super_read_only` off and installs the plugins. The caller must restore both.
async fn lift_and_install(control: &mut Control, missing: &[Missing], stop_applier: bool) -> Result<(), ControlError> {
    if stop_applier {
        control
            .run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier")
            .await?;
    }

    tracing::info!(
        event = "super_read_only_lifted",
        "briefly disabling super_read_only to load the semi-sync plugins; read_only stays ON"
    );
    control
        .run(
            "SET GLOBAL super_read_only=OFF",
            "disabling super_read_only for INSTALL PLUGIN",
        )
        .await?;
    install(&mut control.conn, missing).await
}
