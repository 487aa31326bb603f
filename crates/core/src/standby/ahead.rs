//! A member that has more of the source's transactions than the standby leader, as a former standby leader may.
//!
//! Those transactions are errant only if the source lacks them. A comparison with the standby leader alone would report
//! a healthy server as diverged, and advise a clone.

use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::time::Moment;
use crate::records::topology;

/// Delays a member's change of source to the address `upstream` until its transactions can be judged. `None` if they
/// can, or in an active cluster.
pub(crate) fn await_source(ctx: &Context<'_>, upstream: &str) -> Option<Outcome> {
    let link = ctx.standby()?;
    let facts = ctx.facts()?;
    let remote = &ctx.view.server.remote;

    // Only another comparison can clear a member that has been judged.
    if !ctx.view.server.errant.is_empty() {
        return None;
    }

    // An attached member gets no further ahead, so any reading will do. A working channel is never stopped for one.
    if let Some(channel) = &facts.channel
        && channel.source == upstream
    {
        let is_working = channel.io == IoThread::Yes && channel.sql_running;
        if is_working || remote.head.is_some() {
            return None;
        }
    }

    let mut unexplained = facts
        .received()
        .subtract(&topology::acknowledged(&ctx.topology()?.record, ctx));
    if let Some(source) = &remote.head {
        unexplained = unexplained.subtract(&source.executed);
    }
    let is_ahead = !unexplained.of_others(&facts.server_uuid).is_empty();

    // No reading of the source can keep up with a running IO thread.
    if let Some(channel) = &facts.channel
        && channel.io != IoThread::No
        && (is_ahead || link.servers.contains(&channel.source))
    {
        let text = "stopping the IO thread, because this server may be ahead of the standby leader";
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text).mysql(MysqlAction::StopIo));
    }

    let stopped_at = ctx.attempts(MysqlKind::StopIo).succeeded_at().unwrap_or(Moment(0));
    let has_later_reading = match &remote.agent {
        Some(agent) => agent.has_read_since(stopped_at),
        None => remote.read_at > Some(stopped_at),
    };
    if !is_ahead || (has_later_reading && remote.head.is_some()) {
        return None;
    }

    let text = format!(
        "this server is ahead of the standby leader; waiting for a report of {}",
        link.remote
    );
    Some(Outcome::wait(Role::Replica, Reason::Repointing, text))
}
