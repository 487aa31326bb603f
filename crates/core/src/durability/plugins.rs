//! Loads missing semi-sync plugins at runtime. Otherwise an adopted `lossless` cluster would stay degraded until each
//! mysqld was restarted with `packaging/mysql-ha.cnf`.
//!
//! `super_read_only` prevents that, so a replica disables it for a fraction of a second. `read_only` stays on, and only
//! administrators could write. The hazards and their rules:
//!
//! - A probe may see the gap. Rule `WritableWithoutLease` does not fence while the action may be running
//!   (`is_loading`).
//! - The guard may see the gap. It fences only after 2 s (`AdminGrace`), and the action is then retried.
//! - A long applier transaction could block `super_read_only` until a fence kills mysqld. The applier is therefore
//!   stopped meanwhile, but never during a long transaction.
//! - The action could undo a former primary's fence. `super_read_only` is disabled only while another member is
//!   primary.
//! - A manually fenced server is left alone.
//! - Failures (missing privilege or library) are retried with backoff ([`retry::LOAD_PLUGINS`]).
//! - A lock, such as a backup's, could block `super_read_only` for hours. The action then fails before changing
//!   anything, which does not count as an attempt.

use std::time::Duration;

use crate::context::Context;
use crate::eligibility::problems::ReplicationProgress;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::DurabilityMode;
use crate::model::time::Moment;
use crate::retry;

/// An applier transaction that runs this long postpones loading.
const LONG_TRANSACTION: Duration = Duration::from_secs(1);

/// Upper bound on the action's duration, allowing one of its statements to time out.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A pending installation of the semi-sync plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loading {
    /// When the current attempt was requested. `None` between attempts.
    pub(crate) asked: Option<Moment>,
    tries: u32,
    /// When the next attempt is due.
    due: Moment,
}

/// Returns the action that loads the plugins, if `lossless` needs them and an attempt is due. `lift` is true on a
/// replica, where `super_read_only` must be disabled briefly.
pub(crate) fn load(
    ctx: &Context<'_>,
    state: &mut Option<Loading>,
    progress: &ReplicationProgress,
    lift: bool,
) -> Option<MysqlAction> {
    let semi_sync = ctx
        .facts()
        .filter(|_| ctx.healthy() && !ctx.view.server.manually_fenced)?
        .semi_sync;
    let lossless =
        ctx.topology()?.record.durability.has_sync_set() || ctx.view.config.durability == DurabilityMode::Lossless;
    if !lossless || (semi_sync.source.is_some() && semi_sync.replica.is_some()) {
        *state = None;
        return None;
    }
    if lift && progress.is_stalled(LONG_TRANSACTION) {
        return None;
    }
    let loading = state.get_or_insert(Loading {
        asked: None,
        tries: 0,
        due: ctx.now,
    });
    if ctx.now < loading.due {
        return None;
    }
    // Repeat until it completes, since a busy executor drops actions. Refresh a timestamp too old for `is_loading`.
    let asked = loading
        .asked
        .filter(|asked| ctx.now.since(*asked) < LOAD_TIMEOUT)
        .unwrap_or(ctx.now);
    loading.asked = Some(asked);
    let attempts = ctx.attempts(MysqlKind::LoadSemiSync);
    if attempts.returned_at() >= Some(asked) {
        let tries = if attempts.failure().is_some_and(|failure| !failure.touched) {
            0
        } else {
            loading.tries + 1
        };
        *loading = Loading {
            asked: None,
            tries,
            due: retry::LOAD_PLUGINS.after(tries).due_at(ctx.now),
        };
        return None;
    }
    Some(MysqlAction::LoadSemiSync { lift })
}

/// Returns true if loading may be in progress, with `super_read_only` disabled.
pub(crate) fn is_loading(ctx: &Context<'_>, state: Option<&Loading>) -> bool {
    let Some(asked) = state.and_then(|loading| loading.asked) else {
        return false;
    };
    ctx.now.since(asked) < LOAD_TIMEOUT && ctx.attempts(MysqlKind::LoadSemiSync).returned_at() < Some(asked)
}
