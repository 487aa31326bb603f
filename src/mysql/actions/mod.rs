//! Executes the controller's MySQL actions, one at a time. The longer ones have their own modules.
//!
//! Every action is safe to repeat after a crash: it reads the state, changes what differs and verifies the result.
//! One that fails puts back what it had stopped or lifted ([`undo`]). The next cycle then decides again.

pub(crate) mod accounts;
mod binlog;
mod change_source;
pub mod clone;
pub(crate) mod commit_delay;
mod compare;
pub mod control;
mod delay;
mod disable_writes;
mod disconnect_clients;
pub mod enable_writes;
pub mod events;
mod fetch;
pub(crate) mod flushing;
mod heartbeat_conflict;
pub(super) mod heartbeats;
pub(crate) mod no_ops;
mod partial_transaction;
mod plugins;
mod relay_log;
mod release_commits;
pub(super) mod replicate;
mod reset_gtids;
mod reset_semi_sync;
mod undo;

use std::time::Duration;

use tokio::time::Instant;

use mysql_ha_core::model::action::{ActionError, MysqlAction};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::connection::outcome::{ActionResult, ControlError, WithOperation};
use super::connection::{LazyConnection, STATEMENT_TIMEOUT, identifier};
use super::peer;
use super::replication::heartbeat_table;
use super::replication::semisync::{self, restarts_read_only};
use super::sessions::{drain, dump_threads, lock_waits};
use change_source::Route;
use control::Control;
use undo::Undo;

/// An applier that is blocked again within this time would not catch up by killing one session after another.
const BLOCKED_AGAIN_WINDOW: Duration = Duration::from_secs(10);
/// How often such an applier is checked for the next lock.
const BLOCKED_AGAIN_POLL: Duration = Duration::from_millis(200);

impl Control {
    /// Executes one action. If a failover waits for the action, also kills the clients whose locks hold it up.
    pub async fn execute(&mut self, action: &MysqlAction) -> Result<ActionResult, ControlError> {
        // Any statement can be held up, because it may queue behind a STOP REPLICA that waits for a blocked applier.
        let watchdog = lock_waits::keep_unblocked(self.conn.target().clone(), self.conn.id());
        self.undo = Undo::for_action(action.kind());
        let result = tokio::select! {
            result = self.perform(action) => result,
            never = watchdog, if action.kind().delays_failover() => never,
        };

        if let Err(error) = &result
            && let Err(why) = self.undo_failed(error).await
        {
            tracing::warn!(event = "not_undone", action = action.kind().name(), %why, "cannot undo a failed MySQL action");
        }
        result
    }

    /// Puts back what an action had changed when it failed with `error`.
    async fn undo_failed(&mut self, error: &ControlError) -> Result<(), ControlError> {
        let restored = self.restore_super_read_only().await;

        // A `START` would queue behind the unanswered statement. Rule `RepairReplication` takes over.
        if !ActionError::from(error).may_still_act {
            self.restart_threads().await?;
        }
        restored
    }

    async fn perform(&mut self, action: &MysqlAction) -> Result<ActionResult, ControlError> {
        match action {
            MysqlAction::StopIo => {
                // In this order, so that a restarted IO thread acknowledges nothing
                // (`docs/internals/hazards.md#4-ack-after-vote`).
                semisync::set_replica(&mut self.conn, false).await?;
                self.stop_io().await?;
                Ok(ActionResult::Done)
            }
            MysqlAction::StartApplier => {
                heartbeat_conflict::resolve(self, None).await?;
                self.start_applier().await?;
                self.unblock_applier().await
            }
            MysqlAction::WaitApplied { set, limit } => self.wait_for_applier(set, *limit).await,
            MysqlAction::RelaxFlushing { .. } => flushing::relax(&mut self.conn).await,
            MysqlAction::RestoreFlushing => flushing::restore(&mut self.conn).await,
            MysqlAction::LiftDelay => delay::lift(self).await,
            // The executor has checked the files.
            MysqlAction::CheckRelayLogCopy => Ok(ActionResult::Done),
            MysqlAction::DiscardRelayLog { set, .. } => relay_log::discard(self, set).await,
            MysqlAction::Fetch { from, set, limit } => fetch::fetch(self, from, set, *limit).await,
            MysqlAction::Replicate {
                address,
                server_uuid,
                via,
                known,
                acknowledge,
            } => {
                let source = via.as_ref().unwrap_or(address);
                let route = Route::Local {
                    acknowledge: *acknowledge,
                };
                replicate::replicate(self, address, server_uuid, source, known, route).await
            }
            MysqlAction::FollowSource {
                address,
                server_uuid,
                via,
                known,
            } => {
                let source = via.as_ref().unwrap_or(address);
                replicate::replicate(self, address, server_uuid, source, known, Route::Remote).await
            }
            MysqlAction::Compare { address, server_uuid } => compare::compare(self, address, server_uuid).await,
            MysqlAction::ReplicateFromTarget {
                address,
                server_uuid,
                final_set,
                acknowledge,
            } => {
                // A rollback could not get the IO thread back from a frozen target.
                replicate::require_greeting(self, address).await?;

                let route = Route::Local {
                    acknowledge: *acknowledge,
                };
                replicate::replicate(self, address, server_uuid, address, final_set, route).await
            }
            MysqlAction::ReconcileHeartbeats {
                address,
                server_uuid,
                set,
            } => heartbeats::commit_on_primary(self, address, server_uuid, set).await,
            MysqlAction::ReconcileNoOps {
                address,
                server_uuid,
                set,
            } => no_ops::reconcile(self, address, server_uuid, set).await,
            MysqlAction::Acknowledge { on } => replicate::acknowledge(self, *on).await,
            MysqlAction::SetRetryOptions => replicate::set_retry_options(self).await,
            MysqlAction::EncryptChannel => replicate::encrypt_channel(self).await,
            MysqlAction::AwaitAcknowledgements { count } => {
                semisync::await_acknowledgements(&mut self.conn, *count).await
            }
            MysqlAction::ResetSemiSync { count } => reset_semi_sync::reset(self, *count).await,
            MysqlAction::ReleaseCommits { count } => release_commits::release(self, *count).await,
            MysqlAction::LoadPlugins { lift, semi_sync } => {
                self.reader.forget();
                plugins::load(self, *lift, *semi_sync).await
            }
            MysqlAction::CommitMarker => self.commit_marker().await,
            MysqlAction::RemoveSource => enable_writes::forget_source(self).await,
            MysqlAction::EnableWrites {
                not_after,
                acknowledgements,
            } => enable_writes::enable_writes(self, *not_after, *acknowledgements).await,
            MysqlAction::CheckBlockers => disable_writes::precheck_switchover(self).await,
            MysqlAction::Drain { announced, limit } => {
                Ok(drain::wait(&mut self.conn, &mut self.killer, &mut self.draining, *announced, *limit).await)
            }
            MysqlAction::DisableWrites { limit } => disable_writes::disable_writes_for_switchover(self, *limit).await,
            MysqlAction::FenceRemote {
                address,
                server_uuid,
                limit,
                acknowledged,
            } => peer::fence(&self.at(address)?, server_uuid, *limit, *acknowledged)
                .await
                .map(|()| ActionResult::Done),
            MysqlAction::Reach {
                address,
                limit,
                greeting,
                tries,
            } => peer::reach(&self.at(address)?, *limit, *greeting, *tries)
                .await
                .map(|()| ActionResult::Done),
            MysqlAction::CheckLink { address, limit } => peer::check_link(&self.at(address)?, *limit)
                .await
                .map(|()| ActionResult::Done),
            MysqlAction::FlushBinaryLog => binlog::rotate(&mut self.conn, binlog::IDLE_ROTATE_BYTES)
                .await
                .map(|()| ActionResult::Done),
            MysqlAction::SetSuperReadOnly => disable_writes::disable_writes(self, STATEMENT_TIMEOUT)
                .await
                .map(|_| ActionResult::Done),
            MysqlAction::PersistReadOnly => self.persist_read_only().await,
            MysqlAction::CreateHeartbeatTable => self.create_heartbeat_table().await,
            MysqlAction::DisconnectClients => disconnect_clients::disconnect(self).await,
            MysqlAction::Evict { member, users } => accounts::evict(self, member, users).await,
            MysqlAction::Readmit { member } => accounts::readmit(self, member).await,
            MysqlAction::DisconnectReplicas { replicas } => dump_threads::disconnect(&mut self.conn, replicas).await,
            MysqlAction::EndLoginDelays => accounts::end_login_delays(&mut self.conn).await,
            MysqlAction::FindLocked => accounts::find_locked(&mut self.conn).await,
            MysqlAction::Clone(order) => clone::start(self, &order.address, &order.server_uuid).await,
            MysqlAction::ResetGtids { from, to } => reset_gtids::reset(self, from, to).await,
            MysqlAction::CancelClone => clone::cancel(self).await,
            MysqlAction::FinishClone { .. } => clone::forget_channels(self).await,
        }
    }

    /// Waits up to `limit` for `set` to be applied. If clients have recently blocked the applier, waits only briefly,
    /// and then kills any that block it now.
    async fn wait_for_applier(&mut self, set: &GtidSet, limit: Duration) -> Result<ActionResult, ControlError> {
        // Only the first lock holder gets time to finish. Several in a row would add up.
        let was_blocked = self.unblocked_at.is_some_and(|at| at.elapsed() < BLOCKED_AGAIN_WINDOW);
        if !was_blocked {
            return self.wait_applied(set, limit).await;
        }

        let result = self.wait_applied(set, BLOCKED_AGAIN_POLL.min(limit)).await?;
        if result != ActionResult::Done {
            self.unblock_applier().await?;
        }
        Ok(result)
    }

    /// Kills the clients for which an applier waits. If that is soon needed again, keeps all clients out until this
    /// server is promoted or replicates from a primary.
    async fn unblock_applier(&mut self) -> Result<ActionResult, ControlError> {
        let killed_any = lock_waits::unblock(&mut self.conn, |session| session.replicates, "the applier")
            .await
            .doing("killing sessions that block the applier")?;
        if !killed_any {
            return Ok(ActionResult::Done);
        }

        let previous_kill = self.unblocked_at.replace(Instant::now());
        if previous_kill.is_some_and(|at| at.elapsed() < BLOCKED_AGAIN_WINDOW) {
            tracing::warn!(
                event = "applier_freed",
                "clients keep blocking the applier; enabling offline_mode"
            );
            self.run(
                "SET GLOBAL offline_mode=ON",
                "disconnecting clients that block the applier",
            )
            .await?;
        }
        Ok(ActionResult::Done)
    }

    /// Makes mysqld restart read-only, with replication stopped and replica-side semi-sync off. Fails if a restart
    /// would ignore these settings.
    pub(crate) async fn persist_read_only(&mut self) -> Result<ActionResult, ControlError> {
        if self.is_persisted().await? {
            return Ok(ActionResult::Done);
        }

        let sql = "SET PERSIST_ONLY super_read_only=ON, PERSIST_ONLY read_only=ON, PERSIST_ONLY skip_replica_start=ON";
        self.reader.forget();
        self.run(sql, "persisting super_read_only and skip_replica_start")
            .await?;
        semisync::persist_replica_off(&mut self.conn).await?;

        if self.is_persisted().await? {
            return Ok(ActionResult::Done);
        }
        Err(ControlError::NotInForce(
            Message::new("a restart would ignore the persisted super_read_only or skip_replica_start")
                .with_hint("enable persisted_globals_load and remove these options from mysqld's command line"),
        ))
    }

    /// Returns whether a restart would use the settings of [`Self::persist_read_only`].
    async fn is_persisted(&mut self) -> Result<bool, ControlError> {
        const SQL: &str = concat!("SELECT ", restarts_read_only!(), " AS persisted");
        Ok(self.row(SQL, "reading persisted variables").await?.is_on("persisted"))
    }

    /// Creates the probe tables, unless they exist.
    async fn create_heartbeat_table(&mut self) -> Result<ActionResult, ControlError> {
        let schema = identifier(&self.settings.schema);

        // Check first. `IF NOT EXISTS` is logged even if it creates nothing, which would add GTIDs on every restart.
        let check = format!("SELECT 1 FROM {schema}.heartbeat, {schema}.local LIMIT 0");
        match self.conn.rows(&check, STATEMENT_TIMEOUT).await {
            Ok(_) => return Ok(ActionResult::Done),
            Err(error) if error.is_missing_table() => {}
            Err(error) => return Err(error).doing("checking for the heartbeat table"),
        }

        for sql in heartbeat_table::create_statements(&self.settings.schema) {
            self.run(&sql, "creating the heartbeat table").await?;
        }
        Ok(ActionResult::Done)
    }

    /// Commits a marker in the background, because it may block on semi-sync like any other commit.
    async fn commit_marker(&mut self) -> Result<ActionResult, ControlError> {
        const COMMIT_TIMEOUT: Duration = Duration::from_hours(24);

        let sql = heartbeat_table::marker(&self.settings.schema);
        let mut conn = LazyConnection::without_lock_timeout(self.conn.target().clone());
        heartbeats::open(&mut conn, STATEMENT_TIMEOUT, STATEMENT_TIMEOUT)
            .await
            .doing("connecting to write a marker transaction")?;
        tokio::spawn(async move { conn.run(&sql, COMMIT_TIMEOUT).await });
        Ok(ActionResult::Done)
    }
}
