//! Loads missing semi-sync plugins at runtime. Otherwise an adopted `lossless` cluster would stay degraded until each
//! mysqld was restarted with `packaging/mysql-ha.cnf`.
//!
//! `super_read_only` prevents that, so a replica disables it for a few milliseconds. `read_only` stays on, and only
//! administrators could write. The hazards and their rules:
//!
//! - A probe may see the gap. S4 does not fence while the action may be running (`is_loading`).
//! - The guard may see the gap. Its fence is harmless, and rule F5 clears `offline_mode` if it was set.
//! - A long applier transaction could block `super_read_only` until a fence kills mysqld. The applier is therefore
//!   stopped meanwhile, but never during a long transaction.
//! - The action could undo a former primary's fence. `super_read_only` is disabled only while another member is
//!   primary.
//! - A manually fenced server is left alone.
//! - Failures (missing privilege or library) are retried with backoff (`Bounds`).
//! - A lock, such as a backup's, could block `super_read_only` for hours. The action then fails before changing
//!   anything, which does not count as an attempt.

use std::time::Duration;

use crate::core::backoff::Bounds;
use crate::core::context::Case;
use crate::core::eligibility::problems::Progress;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::DurabilityMode;
use crate::model::time::Moment;

/// Initial retry delay. It doubles with each attempt.
const INITIAL_DELAY: Duration = Duration::from_secs(10);

/// An applier transaction that runs this long postpones loading.
const LONG_TRANSACTION: Duration = Duration::from_secs(1);

/// Upper bound on the action's duration, allowing one of its statements to time out.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A pending installation of the semi-sync plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loading {
    /// When the current attempt was requested. `None` between attempts.
    pub asked: Option<Moment>,
    /// The retry backoff.
    pub bounds: Bounds,
}

/// Returns the action that loads the plugins, if `lossless` needs them and an attempt is due. `lift` is true on a
/// replica, where `super_read_only` must be disabled briefly.
pub(crate) fn load(
    case: &Case<'_>,
    state: &mut Option<Loading>,
    progress: &Progress,
    lift: bool,
) -> Option<MysqlAction> {
    let semi_sync = case.facts().filter(|_| case.healthy() && !case.view.server.fenced_by_hand)?.semi_sync;
    let in_force = case.topology()?.record.durability.mode;
    let lossless = [in_force, case.view.own.durability].contains(&DurabilityMode::Lossless);
    if !lossless || (semi_sync.source.is_some() && semi_sync.replica.is_some()) {
        *state = None;
        return None;
    }
    if lift && progress.stands_still(LONG_TRANSACTION) {
        return None;
    }
    let fresh = Loading { asked: None, bounds: Bounds::new(case.now, Duration::ZERO) };
    let loading = state.get_or_insert(fresh);
    if loading.bounds.left(case.now).is_some() {
        return None;
    }
    // Repeat until it completes, since a busy executor drops actions. Refresh a timestamp too old for `is_loading`.
    let asked = loading.asked.filter(|asked| case.now.since(*asked) < LOAD_TIMEOUT).unwrap_or(case.now);
    loading.asked = Some(asked);
    if let Some(came) = case.view.server.came_of(MysqlKind::LoadSemiSync, asked) {
        loading.asked = None;
        if came.is_err_and(|failure| !failure.touched) {
            loading.bounds = Bounds::new(case.now, INITIAL_DELAY);
        } else {
            loading.bounds.count(case.now, INITIAL_DELAY);
        }
        return None;
    }
    Some(MysqlAction::LoadSemiSync { lift })
}

/// Returns true if loading may be in progress, with `super_read_only` disabled.
pub(crate) fn is_loading(case: &Case<'_>, state: Option<&Loading>) -> bool {
    let Some(asked) = state.and_then(|loading| loading.asked) else { return false };
    case.now.since(asked) < LOAD_TIMEOUT && case.view.server.came_of(MysqlKind::LoadSemiSync, asked).is_none()
}
