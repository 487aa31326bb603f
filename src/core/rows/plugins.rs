//! Semi-sync's plugins on a server that was started without them, as in a replica set that ran before us: loaded while it runs, since
//! `lossless` would stay degraded until each mysqld was restarted with `packaging/mysql-ha.cnf`.
//!
//! A read-only server refuses that. So on a replica `super_read_only` is lifted for some milliseconds, and `read_only` stays: only
//! administrators could write.
//!
//! | hazard | rule |
//! | --- | --- |
//! | a probe looks just then, and S4 fences a replica | not while our own action may be under way (`loads`) |
//! | the guard looks just then | it closes what is about to be closed anyway; where it sets `offline_mode`, row F5 lifts that |
//! | `super_read_only` waits for a long transaction of the applier, is not back in time, and the fence for that kills mysqld | the applier stands still meanwhile, and is not stopped in the midst of a long one |
//! | a former primary has been fenced, and this lifts it | only where another is the primary; whoever takes writes needs nothing lifted |
//! | a server was fenced by hand | left alone |
//! | it cannot be done (no privilege, no such library) | tried within bounds ([`Bounds`]) |
//! | somebody holds a lock that `super_read_only` would wait for, a backup for hours | refused before anything is touched; that uses up no try |

use std::time::Duration;

use crate::core::action::{MysqlAction, MysqlKind};
use crate::core::bounds::Bounds;
use crate::core::case::Case;
use crate::core::memory::{Loading, Memory};
use crate::core::records::DurabilityMode;

/// From where the pauses between two tries double.
const FIRST: Duration = Duration::from_secs(10);
/// A transaction that the applier has been at for so long is a long one.
const LONG: Duration = Duration::from_secs(1);
/// The longest that the action may take: a few statements, of which one may run into its limit.
const LOADS: Duration = Duration::from_secs(30);

/// What loads them on our server; none where both are there, where nobody asks for `lossless`, and between two tries. `lift`: it follows
/// another, and is read-only.
pub(super) fn load(case: &Case<'_>, memory: &mut Memory, lift: bool) -> Option<MysqlAction> {
    let semi_sync = case.facts().filter(|_| case.healthy() && !case.view.server.fenced_by_hand)?.semi_sync;
    let in_force = case.topology()?.record.durability.mode;
    let lossless = [in_force, case.view.own.durability].contains(&DurabilityMode::Lossless);
    if !lossless || (semi_sync.source.is_some() && semi_sync.replica.is_some()) {
        memory.loading = None;
        return None;
    }
    if lift && memory.progress.stands_still(LONG) {
        return None;
    }
    let fresh = Loading { asked: None, bounds: Bounds::new(case.now, Duration::ZERO) };
    let loading = memory.loading.get_or_insert(fresh);
    if loading.bounds.left(case.now).is_some() {
        return None;
    }
    // Asked for until it has come back, as a busy lane drops it; anew where other rows have decided for so long that `loads` knows of it no more.
    let asked = loading.asked.filter(|asked| case.now.since(*asked) < LOADS).unwrap_or(case.now);
    loading.asked = Some(asked);
    if let Some(came) = case.view.server.came_of(MysqlKind::LoadSemiSync, asked) {
        loading.asked = None;
        if came.is_err_and(|failure| !failure.touched) {
            loading.bounds = Bounds::new(case.now, FIRST);
        } else {
            loading.bounds.count(case.now, FIRST);
        }
        return None;
    }
    Some(MysqlAction::LoadSemiSync { lift })
}

/// Whether that may be under way, and `super_read_only` lifted by it.
pub(super) fn loads(case: &Case<'_>, memory: &Memory) -> bool {
    let Some(asked) = memory.loading.as_ref().and_then(|loading| loading.asked) else { return false };
    case.now.since(asked) < LOADS && case.view.server.came_of(MysqlKind::LoadSemiSync, asked).is_none()
}
