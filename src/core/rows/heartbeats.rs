//! Heartbeats that our server alone holds: the primary gets them, and it is back by itself.
//!
//! This is common after a network failure. A heartbeat waits for an acknowledgement, the fence has to kill mysqld, and
//! crash recovery commits the heartbeat. It contains no client data, so our agent commits it on the new primary under
//! the same GTID, and it replicates from there. The hazards and their rules:
//!
//! | hazard | rule |
//! | --- | --- |
//! | a client's transaction stands among them | all or none: each was found in the binary log and changes rows of the heartbeat's table alone ([`crate::binlog`]) |
//! | the empty transaction that a replication filter leaves in the place of a client's | is no heartbeat: another server may hold the real one |
//! | the set is that of an earlier look | it is judged and given exactly as it was found last on a server that is read-only, and compared anew before it follows |
//! | another becomes the primary meanwhile | the old one is read-only and refuses, or has committed it as any transaction, with or without an acknowledgement: then it is among what *that* server holds when it returns, and is given again. What the next one has already is passed over by its number |
//! | the transaction brought the row of its server into being (its first heartbeat ever): left out elsewhere, the next change of that row would stop every replica (1032) | it is given with the rows as they stand here, not empty |
//! | the present primary numbered it, and lacks it (it has lost what it had) | it may give that number to a client at this moment: left to an operator |
//! | `prestart` takes it back while it is being given | it is fetched from the primary like any other |
//! | a replica holds the same number with the real heartbeat | it passes ours over; the row differs until that server writes it again, and is found by its key |
//! | the primary's commits wait for an acknowledgement, where there is no other replica for ours | so does this one. It stands in the primary's binary log by then, and counts as had there: our server follows, joins the sync set, and is the one that acknowledges it |
//! | the primary dies a moment after it has got them, and before it has published what it holds | the replica that has them from there would take them for its own, and with it the only voter would take no part: they are published here before they are given |
//! | a rebuild was asked for by hand | it goes ahead |

use std::time::Duration;

use super::{incident, plural, replica};
use crate::core::action::{MysqlAction, MysqlKind, Purpose};
use crate::core::case::Case;
use crate::core::memory::Memory;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Master, Role};

/// One hangs at a time; in `async`, those of a session timeout come together. More than that is no accident of an end.
const MOST: u64 = 100;
/// How long it rests where it has failed. In a set of two the primary's writes wait for this server, and what it gives with them: the next
/// try finds that there, sends nothing twice, and the server can follow.
const AGAIN: Duration = Duration::from_secs(1);
/// How long `rejoin` waits for what the binary log tells.
const EXAMINED_WITHIN: Duration = Duration::from_secs(10);

/// Gives them to the primary.
pub fn give(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let primary = replica::primary(case)?;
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
        // `rejoin` tells it and ends.
        return server.rejoin.is_none().then(|| Outcome::wait(Role::Replica, Reason::Diverged, text));
    }
    let published = case.agent(case.me()).and_then(|agent| agent.server.as_ref());
    if !published.is_some_and(|server| server.given.contains(errant)) {
        let text = format!("notifying the other agents before copying {what}");
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text));
    }
    let text = format!("copying {what} before rejoining");
    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, text.clone()).mysql(action(primary, case)).urgent();
    Some(match replica::tells_of(case, memory, true) {
        true => outcome.write(Purpose::Incident, vec![incident(case, Reason::Diverged, case.me(), text)]),
        false => outcome,
    })
}

/// Whether what our server alone holds is heartbeats, and can be given to the primary.
pub(in crate::core) fn holds_nothing_else(case: &Case<'_>) -> bool {
    let server = &case.view.server;
    let errant = &server.errant;
    let examined = server.examined.as_ref().filter(|examined| examined.extra == *errant);
    let of_others = || replica::primary(case).is_some_and(|primary| errant.of_others(&primary.server_uuid) == *errant);
    examined.is_some_and(|examined| examined.heartbeats) && errant.count() <= MOST && of_others()
}

fn action(primary: &Master, case: &Case<'_>) -> MysqlAction {
    MysqlAction::GiveHeartbeats {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        set: case.view.server.errant.clone(),
    }
}

/// `rejoin` would be told that it has failed, a moment before it is known that nothing stands in its way.
fn awaited(case: &Case<'_>) -> Option<Outcome> {
    let server = &case.view.server;
    if server.rejoin.is_none() || server.examined.as_ref().is_some_and(|examined| examined.extra == server.errant) {
        return None;
    }
    let (_, compared) = server.done.filter(|(kind, _)| *kind == MysqlKind::Follow)?;
    let text = "inspecting errant transactions in the binlog";
    (case.now.since(compared) < EXAMINED_WITHIN).then(|| Outcome::wait(Role::Replica, Reason::Diverged, text))
}
