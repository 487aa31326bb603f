//! Loads missing plugins at runtime. Otherwise an adopted cluster would stay degraded, and could clone no member, until
//! each mysqld was restarted with `packaging/mysql-ha.cnf`.
//!
//! `super_read_only` prevents that, so a replica disables it for a fraction of a second. `read_only` stays on, and only
//! administrators could write. The hazards and their rules:
//!
//! - A probe may see the gap. Rule `WritableWithoutLease` does not fence, because the action declares it.
//! - The guard may see the gap. It fences only after 2 s (`AdminGrace`), and the action is then retried.
//! - A long applier transaction could block `super_read_only` until a fence kills mysqld. The applier is therefore
//!   stopped meanwhile, but never during a long transaction.
//! - The action could undo a former primary's fence. `super_read_only` is disabled only while another member is
//!   primary.
//! - A manually fenced server is left alone, unless it is being cloned.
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

/// A pending installation of plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loading {
    /// When the current attempt was requested. `None` between attempts.
    asked: Option<Moment>,
    /// The number of attempts that count towards the backoff.
    tries: u32,
    /// When the next attempt is due.
    due: Moment,
}

/// Returns the action that loads the missing plugins, if an attempt is due. `lift` is true on a
/// replica, where `super_read_only` must be disabled briefly.
pub(crate) fn load(
    ctx: &Context<'_>,
    state: &mut Option<Loading>,
    progress: &ReplicationProgress,
    lift: bool,
) -> Option<MysqlAction> {
    if ctx.view.server.manually_fenced {
        return None;
    }
    next_attempt(ctx, state, progress, lift)
}

/// Like [`load`], for a read-only server that is to be cloned, or has been. An operator may have fenced it for that.
pub(crate) fn load_for_clone(
    ctx: &Context<'_>,
    state: &mut Option<Loading>,
    progress: &ReplicationProgress,
) -> Option<MysqlAction> {
    let lift = true;
    next_attempt(ctx, state, progress, lift)
}

fn next_attempt(
    ctx: &Context<'_>,
    state: &mut Option<Loading>,
    progress: &ReplicationProgress,
    lift: bool,
) -> Option<MysqlAction> {
    if !ctx.healthy() {
        return None;
    }

    let facts = ctx.facts()?;
    let has_sync_set = ctx
        .topology()
        .is_some_and(|topology| topology.record.durability.has_sync_set());
    let semi_sync = has_sync_set || ctx.view.config.durability == DurabilityMode::Lossless;
    let lacks_semi_sync = semi_sync && (facts.semi_sync.source.is_none() || facts.semi_sync.replica.is_none());
    if !lacks_semi_sync && !facts.no_clone_plugin {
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

    let asked = *loading.asked.get_or_insert(ctx.now);

    // Repeat the action until it returns, because a busy executor drops actions.
    let attempts = ctx.attempts(MysqlKind::LoadPlugins);
    let has_returned = attempts.returned_at() >= Some(asked);
    if !has_returned {
        return Some(MysqlAction::LoadPlugins { lift, semi_sync });
    }

    // The plugins are not seen yet, so schedule another attempt.
    let changed_nothing = attempts.failure().is_some_and(|failure| !failure.touched);
    loading.tries = if changed_nothing { 0 } else { loading.tries + 1 };
    loading.due = retry::LOAD_PLUGINS.after(loading.tries).due_at(ctx.now);
    loading.asked = None;
    None
}
