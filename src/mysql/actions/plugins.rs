//! Loads the semi-sync and clone plugins into a running server.

use mysql_ha_core::model::message::Message;

use super::control::Control;
use super::{clone, disable_writes};
use crate::mysql::admin::grants;
use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::replication::semisync::{self, Side};

/// A plugin that is not loaded, and its library.
struct Missing {
    plugin: &'static str,
    library: &'static str,
    is_semi_sync: bool,
}

/// Lists the plugins that are not loaded, those of semi-sync only if `semi_sync`. They have the new names, which all
/// supported versions know.
async fn missing(conn: &mut LazyConnection, semi_sync: bool) -> Result<Vec<Missing>, ControlError> {
    let sides: [(Side, &'static str); 2] = [
        (SemiSync::source, "semisync_source.so"),
        (SemiSync::replica, "semisync_replica.so"),
    ];

    let mut missing = Vec::new();
    for (side, library) in sides {
        if semi_sync && semisync::is_enabled(conn, side).await?.is_none() {
            missing.push(Missing {
                plugin: side(SemiSync::New),
                library,
                is_semi_sync: true,
            });
        }
    }

    let clone = conn.row(clone::LOADED, STATEMENT_TIMEOUT).await;
    if !clone.doing("checking for the clone plugin")?.is_on("loaded") {
        missing.push(Missing {
            plugin: "clone",
            library: "mysql_clone.so",
            is_semi_sync: false,
        });
    }
    Ok(missing)
}

/// Executes `MysqlAction::LoadPlugins`: installs the missing plugins, without enabling them. A replica needs
/// `lift_super_read_only`. See [`mysql_ha_core::durability::plugins`] for the hazards.
pub(crate) async fn load(
    control: &mut Control,
    lift_super_read_only: bool,
    semi_sync: bool,
) -> Result<ActionResult, ControlError> {
    let missing = missing(&mut control.conn, semi_sync).await?;
    if missing.is_empty() {
        return Ok(ActionResult::Done);
    }

    let grants = grants::of_session(&mut control.conn, STATEMENT_TIMEOUT)
        .await
        .doing("reading the agent's privileges")?;
    if !grants.can_insert("mysql", "plugin") {
        return Err(ControlError::NotInForce(
            Message::new("cannot load plugins: the agent lacks INSERT on mysql.plugin").with_hint(
                "run packaging/grants.sql on the primary, or include packaging/mysql-ha.cnf in my.cnf and restart \
                 mysqld",
            ),
        ));
    }

    if lift_super_read_only && control.state().await?.fenced {
        install_on_replica(control, &missing).await?;
    } else {
        install(&mut control.conn, &missing).await?;
    }
    Ok(ActionResult::Done)
}

async fn install(conn: &mut LazyConnection, missing: &[Missing]) -> Result<(), ControlError> {
    for Missing {
        plugin,
        library,
        is_semi_sync,
    } in missing
    {
        let sql = format!("INSTALL PLUGIN {plugin} SONAME '{library}'");
        conn.run(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("loading a plugin (see packaging/mysql-ha.cnf)")?;

        // my.cnf may enable the plugin, but only the controller may decide that.
        if *is_semi_sync {
            let sql = format!("SET GLOBAL {plugin}_enabled=OFF");
            conn.run(&sql, STATEMENT_TIMEOUT).await.doing("disabling semi-sync")?;
        }
    }
    Ok(())
}

/// Installs the plugins with `super_read_only` off and `read_only` on. Pauses the applier, whose transactions could
/// block restoring `super_read_only`.
async fn install_on_replica(control: &mut Control, missing: &[Missing]) -> Result<(), ControlError> {
    disable_writes::check_blockers(control).await?;
    if control.is_applier_running().await? {
        control
            .run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier")
            .await?;
    }

    control.lift_super_read_only("load plugins").await?;
    install(&mut control.conn, missing).await?;
    control.restore_super_read_only().await?;
    control.restart_threads().await
}
