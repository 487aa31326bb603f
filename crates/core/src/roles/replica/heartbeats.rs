//! Copies errant heartbeats to the primary, so that this server can rejoin automatically.
//!
//! This is common after a network failure. A heartbeat waits for an acknowledgement, the fence has to kill mysqld, and
//! crash recovery commits the heartbeat. It contains no client data, so our agent commits a marker on the new primary
//! under the same GTID, and it replicates from there. The hazards and their rules:
//!
//! - The set may include a client transaction. Nothing is copied unless every transaction is found in the binlog and
//!   changes only the heartbeat table (the agent's `binlog` module).
//! - An empty transaction left by a replication filter is not a heartbeat. Another server may have the real one.
//! - The set may be stale. We copy exactly the set last found on the read-only server, and compare again before
//!   replication starts.
//! - The primary may change. It then either refuses the write as read-only, or has committed it and copies it in turn
//!   when it rejoins. The next primary skips GTIDs that it already has.
//! - A GTID with the current primary's UUID means that the primary lost data and could reuse the GTID at any time. This
//!   is left to an operator.
//! - If `prestart` rewinds a heartbeat that is being copied, it replicates back from the primary.
//! - A replica that has the original heartbeat skips the copy. Its row differs until the next update, which finds the
//!   row by key.
//! - With no other replica, the copy blocks on semi-sync. It is in the primary's binlog by then, which counts as
//!   present. This server then replicates, joins the sync set and acknowledges it.
//! - The primary may die before it publishes the copied GTIDs. A replica that has them would consider them errant and
//!   not vote. We therefore publish them before copying.
//! - A manually requested clone takes precedence.

use std::time::Duration;

use crate::context::Context;
use crate::decision::Outcome;
use crate::local_state::LocalState;
use crate::message::plural;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::reason::Reason;
use crate::model::records::{Master, Role};
use crate::recovery::errant;

/// How long `rejoin` waits for the binlog scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies errant heartbeats to the primary.
pub(super) fn copy_to_primary(ctx: &Context<'_>, local: &mut LocalState, primary: &Master) -> Option<Outcome> {
    let server = &ctx.view.server;
    let errant = &server.errant;
    let clone_requested = server.rejoin.as_ref().is_some_and(|request| request.clone);
    if errant.is_empty() || clone_requested {
        return None;
    }
    if !errant::are_only_heartbeats(ctx) {
        return await_scan(ctx);
    }

    let subject = format!(
        "{} ({errant}) to {}",
        plural(errant.count(), "errant heartbeat"),
        primary.name
    );
    let attempts = ctx.attempts(MysqlKind::ReconcileHeartbeats);
    if attempts.is_withheld()
        && let Some(failure) = attempts.failure()
    {
        // Let a pending `rejoin` request report the failure and finish.
        if server.rejoin.is_some() {
            return None;
        }
        let text = failure.why.clone().context(format!("cannot copy {subject}, retrying"));
        return Some(Outcome::wait(Role::Replica, Reason::Diverged, text));
    }

    let published = ctx.server_of(ctx.me());
    let is_announced = published.is_some_and(|server| server.given.contains(errant));
    if !is_announced {
        let text = format!("notifying the other agents before copying {subject}");
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text));
    }

    let text = format!("copying {subject} before rejoining");
    let copy = MysqlAction::ReconcileHeartbeats {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        set: errant.clone(),
    };
    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, text.clone())
        .mysql(copy)
        .urgent();

    let examined = true;
    Some(errant::report_once(ctx, &mut local.diverged, examined, outcome, text))
}

/// Makes `rejoin` wait for the binlog scan, which may show that the errant transactions are only heartbeats.
fn await_scan(ctx: &Context<'_>) -> Option<Outcome> {
    let server = &ctx.view.server;
    if server.rejoin.is_none() || errant::examined(ctx).is_some() {
        return None;
    }

    let compared_at = ctx.attempts(MysqlKind::Replicate).succeeded_at()?;
    if ctx.now.since(compared_at) >= SCAN_TIMEOUT {
        return None;
    }

    let text = "inspecting errant transactions in the binlog";
    Some(Outcome::wait(Role::Replica, Reason::Diverged, text))
}
