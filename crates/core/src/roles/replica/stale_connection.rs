//! Replaces a replication connection that a network outage has left behind.
//!
//! TCP doubles its retransmission delay, so such a connection can stay silent for as long again as the outage lasted
//! (RFC 6298, section 5.5). MySQL replaces it only after `replica_net_timeout`, while the primary's commits wait.

use std::time::Duration;

use super::probe::{CONNECT_TIMEOUT, PROBE_INTERVAL};
use super::state::{Phase, Silence};
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::acks;
use crate::fencing::failsafe::Growth;
use crate::model::action::{MysqlAction, MysqlKind, Tries};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{Master, Role};

/// Restarts the IO thread once the primary is reachable, if there is a sign of an outage: a failed check, a connection
/// that the primary has lost, or a new connection to ZooKeeper. Any other silence, such as that of our own disk,
/// would only block the restart.
pub(super) fn reconnect(
    ctx: &Context<'_>,
    silence: &mut Option<Silence>,
    growth: &Growth,
    primary: &Master,
) -> Option<Outcome> {
    let previous = silence.take();
    let (facts, source) = (ctx.facts()?, ctx.server_of(&primary.name)?);
    let channel = ctx
        .channel()
        .filter(|channel| channel.source == primary.address && channel.io != IoThread::No)?;
    if facts.received().contains(&source.unacknowledged) || !acks::allowed(ctx) || !acks::announced(ctx) {
        return None;
    }
    // Our reading may be older than the primary's report.
    let due = ctx.now + ctx.view.config.heartbeat_interval + Duration::from_millis(100);
    let new = Silence {
        position: channel.read_position,
        since: ctx.now,
        phase: Phase::Checking { due, was_down: false },
    };
    let &mut Silence {
        ref mut phase, since, ..
    } = silence.insert(previous.filter(|it| it.position == new.position).unwrap_or(new));
    let outcome = |text: String| Outcome::wait(Role::Replica, Reason::Replicating, text).urgent();
    if let Phase::Checking { due, was_down } = *phase {
        let is_connected = source
            .replicas
            .iter()
            .any(|uuid| uuid.eq_ignore_ascii_case(&facts.server_uuid));
        let has_reconnected = growth
            .grew()
            .zip(ctx.connected())
            .is_some_and(|(grew, (connected, _))| grew < connected)
            && ctx.facts_at() > Some(since);
        *phase = match ctx.attempts(MysqlKind::Reach).since(due).result() {
            None if ctx.now < due => return None,
            None => {
                let (address, limit) = (primary.address.clone(), CONNECT_TIMEOUT);
                let text = format!("nothing arrives from {}; checking that it is reachable", primary.name);
                // Over a link that still loses packets, a login takes longer than the next retransmission.
                let reach = MysqlAction::Reach {
                    address,
                    limit,
                    greeting: true,
                    tries: Tries::AllOfSeveral,
                };
                return Some(outcome(text).mysql(reach).routine());
            }
            Some(Ok(_)) if was_down || !is_connected || has_reconnected => Phase::Reconnecting { since: ctx.now },
            Some(result) => Phase::Checking {
                due: ctx.now + PROBE_INTERVAL,
                was_down: was_down || result.is_err(),
            },
        };
    }
    let Phase::Reconnecting { since } = *phase else {
        return None;
    };
    let text = format!("nothing arrives from {}; reconnecting", primary.name);
    let is_done = ctx.attempts(MysqlKind::Acknowledge).since(since).has_returned();
    (!is_done).then(|| outcome(text).mysql(MysqlAction::Acknowledge { on: true }))
}
