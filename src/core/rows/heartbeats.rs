//! Copies errant heartbeats to the primary, so that this server can rejoin automatically.
//!
//! This is common after a network failure. A heartbeat waits for an acknowledgement, the fence has to kill mysqld, and
//! crash recovery commits the heartbeat. It contains no client data, so our agent commits it on the new primary under
//! the same GTID, and it replicates from there. The hazards and their rules:
//!
//! - The set may include a client transaction. Nothing is copied unless every transaction is found in the binlog and
//!   changes only the heartbeat table ([`crate::binlog`]).
//! - An empty transaction left by a replication filter is not a heartbeat. Another server may have the real one.
//! - The set may be stale. We copy exactly the set last found on the read-only server, and compare again before
//!   replication starts.
//! - The primary may change. It then either refuses the write as read-only, or has committed it and copies it in turn
//!   when it rejoins. The next primary skips GTIDs that it already has.
//! - A server's first heartbeat inserts its row. Without that row, the next update would stop every replica (error
//!   1032). We therefore copy the current rows rather than an empty transaction.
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

use super::{incident, plural, replica};
use crate::core::action::{MysqlAction, MysqlKind, Purpose};
use crate::core::case::Case;
use crate::core::memory::LocalState;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Master, Role};

/// Maximum number to copy. A crash leaves one errant heartbeat, or a session timeout's worth in `async` mode.
const MOST: u64 = 100;

/// Delay before a retry. In a two-node cluster the first attempt blocks on this server's acknowledgement. The retry
/// finds the GTIDs present and sends nothing, so replication can start.
const AGAIN: Duration = Duration::from_secs(1);

/// How long `rejoin` waits for the binlog scan.
const EXAMINED_WITHIN: Duration = Duration::from_secs(10);

/// Copies errant heartbeats to the primary.
pub fn give(case: &Case<'_>, local: &mut LocalState, primary: &Master) -> Option<Outcome> {
    let server = &case.view.server;
    let errant = &server.errant;
    let rebuilt = server.rejoin.as_ref().is_some_and(|wish| wish.clone);
    if errant.is_empty() || rebuilt || !case.healthy() {
        return None;
    }
    if !holds_nothing_else(case) {
        return awaited(case);
    }
    let what = format!("{} ({errant}) to {}", plural(errant.count(), "errant heartbeat"), primary.name);
    let failure = server.failure.as_ref().filter(|failure| failure.kind == MysqlKind::GiveHeartbeats);
    if let Some(failure) = failure.filter(|failure| case.now.since(failure.at) < AGAIN) {
        let text = format!("cannot copy {what}, retrying: {}", failure.why);
        // Let a pending `rejoin` request report the failure and finish.
        return server.rejoin.is_none().then(|| Outcome::wait(Role::Replica, Reason::Diverged, text));
    }
    let published = case.agent(case.me()).and_then(|agent| agent.server.as_ref());
    if !published.is_some_and(|server| server.given.contains(errant)) {
        let text = format!("notifying the other agents before copying {what}");
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text));
    }
    let text = format!("copying {what} before rejoining");
    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, text.clone()).mysql(action(primary, case)).urgent();
    Some(match replica::tells_of(case, &mut local.diverged, true) {
        true => outcome.write(Purpose::Incident, vec![incident(case, Reason::Diverged, case.me(), text)]),
        false => outcome,
    })
}

/// Returns true if all errant transactions are heartbeats that can be copied to the primary.
pub(in crate::core) fn holds_nothing_else(case: &Case<'_>) -> bool {
    let server = &case.view.server;
    let errant = &server.errant;
    let examined = server.examined.as_ref().filter(|examined| examined.extra == *errant);
    let of_others = || case.other_primary().is_some_and(|primary| errant.of_others(&primary.server_uuid) == *errant);
    examined.is_some_and(|examined| examined.heartbeats) && errant.count() <= MOST && of_others()
}

fn action(primary: &Master, case: &Case<'_>) -> MysqlAction {
    MysqlAction::GiveHeartbeats {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        set: case.view.server.errant.clone(),
    }
}

/// Makes `rejoin` wait for the binlog scan, which may show that the errant transactions are only heartbeats.
fn awaited(case: &Case<'_>) -> Option<Outcome> {
    let server = &case.view.server;
    if server.rejoin.is_none() || server.examined.as_ref().is_some_and(|examined| examined.extra == server.errant) {
        return None;
    }
    let (_, compared) = server.done.filter(|(kind, _)| *kind == MysqlKind::Follow)?;
    let text = "inspecting errant transactions in the binlog";
    (case.now.since(compared) < EXAMINED_WITHIN).then(|| Outcome::wait(Role::Replica, Reason::Diverged, text))
}
