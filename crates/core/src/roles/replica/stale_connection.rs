//! Replaces a replication connection that a network outage has left behind.
//!
//! TCP doubles its retransmission delay, so such a connection can stay silent for as long again as the outage lasted
//! (RFC 6298, section 5.5). MySQL replaces it only after `replica_net_timeout`, while the primary's commits wait.

use std::time::Duration;

use super::state::{Phase, Silence};
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::acks;
use crate::fencing::failsafe::Growth;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::reason::Reason;
use crate::model::records::{Master, Role, ServerRecord};
use crate::model::time::Moment;
use crate::model::timers::failsafe::{CONNECT_TIMEOUT, PROBE_INTERVAL};

/// The first check waits for one heartbeat interval plus this margin.
const FIRST_CHECK_MARGIN: Duration = Duration::from_millis(100);

/// Restarts the IO thread once the primary is reachable, if there is a sign of an outage: a failed check, a connection
/// that the primary has lost, or a new connection to ZooKeeper. Any other silence, such as that of our own disk,
/// would only block the restart.
pub(super) fn reconnect(
    ctx: &Context<'_>,
    silence: &mut Option<Silence>,
    growth: &Growth,
    primary: &Master,
) -> Option<Outcome> {
    // The silence is forgotten, unless this step finds it again.
    let previous = silence.take();

    let facts = ctx.facts()?;
    let source = ctx.server_of(&primary.name)?;
    let channel = ctx.channel()?;
    let is_attached = channel.source == primary.address && channel.io != IoThread::No;
    let acknowledges = acks::allowed(ctx) && acks::announced(ctx);
    if !is_attached || !acknowledges || facts.received().contains(&source.unacknowledged) {
        return None;
    }

    let current = match previous {
        Some(previous) if previous.position == channel.read_position => previous,
        _ => begin_silence(ctx, channel.read_position),
    };
    let silence = silence.insert(current);

    if let Phase::Checking { due, was_down } = silence.phase {
        let is_reachable = match ctx.attempts(MysqlKind::CheckLink).since(due).result() {
            Some(result) => result.is_ok(),
            None if ctx.now < due => return None,
            None => return Some(check_reachability(primary)),
        };
        let had_outage = was_down || !lists_replica(source, facts) || has_reconnected(ctx, growth, silence.since);

        silence.phase = if is_reachable && had_outage {
            Phase::Reconnecting { since: ctx.now }
        } else {
            Phase::Checking {
                due: ctx.now + PROBE_INTERVAL,
                was_down: was_down || !is_reachable,
            }
        };
    }

    match silence.phase {
        Phase::Checking { .. } => None,
        Phase::Reconnecting { since } => restart_io_thread(ctx, primary, since),
    }
}

/// Returns a silence that begins now, with the IO thread at `position`.
fn begin_silence(ctx: &Context<'_>, position: u64) -> Silence {
    // Wait for another probe, because our reading may be older than the primary's report.
    let due = ctx.now + ctx.view.config.heartbeat_interval + FIRST_CHECK_MARGIN;
    Silence {
        position,
        since: ctx.now,
        phase: Phase::Checking { due, was_down: false },
    }
}

fn check_reachability(primary: &Master) -> Outcome {
    // Over a link that still loses packets, a login takes longer than the next retransmission.
    let reach = MysqlAction::CheckLink {
        address: primary.address.clone(),
        limit: CONNECT_TIMEOUT,
    };

    let text = format!("nothing arrives from {}; checking that it is reachable", primary.name);
    Outcome::wait(Role::Replica, Reason::Replicating, text)
        .mysql(reach)
        .urgent()
        .routine()
}

/// Returns whether `source` reports a connection from `replica`.
fn lists_replica(source: &ServerRecord, replica: &ServerFacts) -> bool {
    source
        .replicas
        .iter()
        .any(|uuid| uuid.eq_ignore_ascii_case(&replica.server_uuid))
}

/// Returns whether this agent has connected to ZooKeeper since the last transaction arrived. A probe after
/// `silent_since` must have confirmed the silence.
fn has_reconnected(ctx: &Context<'_>, growth: &Growth, silent_since: Moment) -> bool {
    let Some((connected_at, _)) = ctx.connected() else {
        return false;
    };

    let is_confirmed = ctx.facts_at() > Some(silent_since);
    is_confirmed && growth.grew().is_some_and(|last_received| last_received < connected_at)
}

/// Restarts the IO thread by enabling semi-sync again. Returns `None` once the attempt from `asked` has returned.
fn restart_io_thread(ctx: &Context<'_>, primary: &Master, asked: Moment) -> Option<Outcome> {
    if ctx.attempts(MysqlKind::Acknowledge).since(asked).has_returned() {
        return None;
    }

    let text = format!("nothing arrives from {}; reconnecting", primary.name);
    let outcome = Outcome::wait(Role::Replica, Reason::Replicating, text);
    Some(outcome.mysql(MysqlAction::Acknowledge { on: true }).urgent())
}
