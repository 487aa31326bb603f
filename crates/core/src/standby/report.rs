//! Whether the link works, and whether a site switchover would succeed.

use std::time::Duration;

use super::{trust, upstream};
use crate::context::Context;
use crate::durability::members::acknowledging_members;
use crate::eligibility::rehearsals;
use crate::message::{describe_errant, plural};
use crate::model::action::MysqlKind;
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::link::{Link, LinkReport};
use crate::model::message::Message;
use crate::model::records::Topology;
use crate::model::remote::RemoteView;
use crate::model::time::milliseconds;
use crate::recovery::errant;

/// How long the other side may be silent before that is a problem. An election in its ZooKeeper takes less.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The age at which the report of the standby's leader no longer shows that it is alive.
const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

/// The lag up to which a site switchover starts. Writes are down while the standby catches up.
const MAX_LAG: Duration = Duration::from_secs(1);

/// Returns what the holder of the lease publishes. `lag` is the local server's.
pub(crate) fn of_holder(ctx: &Context<'_>, link: &Link, lag: Option<Duration>) -> Option<LinkReport> {
    ctx.own_master()?;
    if !link.standby && link.remote.is_cluster() {
        return Some(of_standby(ctx, link));
    } else if !link.standby {
        let (topology, remote) = (&ctx.topology()?.record, &ctx.view.server.remote);
        let problem = writes_after_cut_over(topology, &ctx.facts()?.executed, remote);
        return Some(LinkReport {
            lag_ms: None,
            problem,
            obstacle: remote.error.clone(),
        });
    }
    let problem = problem(ctx, link);
    let obstacle = problem
        .clone()
        .or_else(|| ineligible(ctx))
        .or_else(|| obstacle(ctx, link, lag));
    Some(LinkReport {
        lag_ms: lag.map(milliseconds),
        problem,
        obstacle,
    })
}

/// Reports what the replaced outside server has committed beyond `executed`, or that it is writable. `read_only` does
/// not stop an administrator.
pub fn writes_after_cut_over(topology: &Topology, executed: &GtidSet, remote: &RemoteView) -> Option<Message> {
    let (head, name, members) = (
        remote.head.as_ref()?,
        &topology.link.as_ref()?.remote,
        topology.members.values(),
    );
    // As our replica, it can have a member's transactions before our own reading does.
    let extra = members.fold(head.executed.subtract(executed), |set, it| {
        set.of_others(&it.server_uuid)
    });
    let what = match extra.count() {
        0 => (head.writable && remote.error.is_none()).then(|| "is writable again".to_owned())?,
        count => format!(
            "has {} that this cluster lacks ({})",
            plural(count, "transaction"),
            extra.first_intervals(3)
        ),
    };
    Some(
        Message::new(format!("the old {name} {what} after the cut-over"))
            .with_hint("stop whatever writes there, and repeat its writes here")
            .with_hint("to stop watching it, run 'mysql-ha-agent standby remove'"),
    )
}

/// Returns the standby's report, as the active side sees it.
pub(crate) fn of_standby(ctx: &Context<'_>, link: &Link) -> LinkReport {
    const HINT: &str = "run 'mysql-ha-agent standby follow' there, or 'standby remove' here";
    let remote = &ctx.view.server.remote;
    let leader = remote
        .agent
        .as_ref()
        .filter(|agent| ctx.now.since(agent.first_seen) < MAX_REPORT_AGE);
    match (
        leader.and_then(|agent| agent.record.link.as_ref()),
        remote.counterpart(link),
    ) {
        _ if !remote.is_within(MAX_REPORT_AGE, ctx.now) => LinkReport::broken(describe_silence(ctx, link)),
        (_, None) => {
            LinkReport::broken(Message::new(format!("{} has no link to this cluster", link.remote)).with_hint(HINT))
        }
        (Some(report), _) => report.clone(),
        _ => LinkReport::broken(
            Message::new(format!("{} has no working leader", link.remote)).with_hint("run 'status' there"),
        ),
    }
}

fn describe_silence(ctx: &Context<'_>, link: &Link) -> Message {
    let error = ctx.view.server.remote.error.clone();
    let why = error.unwrap_or_else(|| Message::new("it has not answered yet"));
    why.context(format!("cannot read {}", link.remote))
}

/// Returns why the leader does not replicate from the source, or could not follow a failover there.
pub(crate) fn problem(ctx: &Context<'_>, link: &Link) -> Option<Message> {
    let (server, remote, name) = (&ctx.view.server, &ctx.view.server.remote, &link.remote);
    if !server.errant.is_empty() {
        let extra = describe_errant(&server.errant);
        let mut message = Message::new(format!("the standby has diverged from {name}: {extra} on {}", ctx.me()));
        if let Some(examined) = errant::examined(ctx) {
            message = message.and(examined.text());
        }

        let hint = "run 'mysql-ha-agent standby follow' on the standby, which replaces its data with a clone";
        return Some(message.with_hint(hint));
    }
    if link.final_set.is_some() && ctx.now.since(ctx.topology()?.first_seen) > MAX_REPORT_AGE {
        return Some(
            Message::new(format!(
                "no cluster is active: {name} has not taken over after the site switchover"
            ))
            .with_hint(
                "it does once its leader has caught up; if it is lost, run 'mysql-ha-agent standby promote \
                 --allow-data-loss' on the former source",
            ),
        );
    }
    if !remote.is_within(MAX_SILENCE, ctx.now) && remote.error.is_some() {
        let silence = describe_silence(ctx, link);
        return Some(silence.with_hint("if it is lost, see 'mysql-ha-agent standby promote --dry-run'"));
    }
    let is_known = remote.counterpart(link).is_some_and(|other| other.remote.is_cluster());
    if name.is_cluster() && remote.read_at.is_some() && !is_known {
        let hint = "run 'mysql-ha-agent standby follow'";
        return Some(
            Message::new(format!(
                "{name} does not know this standby, and would not ask it after an outage"
            ))
            .with_hint(hint),
        );
    }
    let failure = ctx
        .attempts(MysqlKind::FollowSource)
        .failure()
        .map(|failure| failure.why.clone());
    let why = ctx
        .channel()
        .and_then(describe_error)
        .or(failure)
        .filter(|_| !upstream::is_connected(ctx));
    let why = why.map(|why| why.context(format!("not replicating from {name}")));
    upstream::shared_server_id(&ctx.view.snapshot, &remote.server_ids).or(why)
}

fn describe_error(channel: &Channel) -> Option<Message> {
    const CLONE: &str = "run 'mysql-ha-agent standby follow --clone' on the standby, which replaces its data";
    let (error, hint) = match channel {
        _ if !channel.sql_running && !channel.sql_error.is_empty() => (
            &channel.sql_error,
            format!("fix the cause and run START REPLICA on the leader, or {CLONE}"),
        ),
        _ if channel.is_purged() => (
            &channel.io_error,
            format!("it has purged binary logs that are needed; {CLONE}"),
        ),
        _ if channel.io == IoThread::Yes || channel.io_error.is_empty() => return None,
        _ if channel.is_refused() => (
            &channel.io_error,
            format!(
                "give '{}' on the source the password in mysql.replication",
                channel.user
            ),
        ),
        _ => (
            &channel.io_error,
            "check the source, and the network between the sites".to_owned(),
        ),
    };
    Some(Message::new(error).with_hint(hint))
}

/// Returns why the leader must not take over, although it may have every GTID.
pub(super) fn ineligible(ctx: &Context<'_>) -> Option<Message> {
    let Some(server) = ctx.server_of(ctx.me()) else {
        return Some("the leader has not reported yet".into());
    };
    let filters = (!server.filters.is_empty() || server.filtered.is_some() || server.lacks_rows).then(|| {
        Message::new("it may lack rows").with_hint("remove any replication filter, and run 'standby follow --clone'")
    });
    let why = filters.or(server
        .ineligible
        .first()
        .map(|it| server.blocked.as_ref().unwrap_or(&it.why).clone()));
    why.map(|why| why.context(format!("{} cannot be promoted", ctx.me())))
        .or(trust::doubt(&ctx.topology()?.record, ctx.me()))
}

/// Returns why a standby whose link has no problem could not take over without a long wait.
fn obstacle(ctx: &Context<'_>, link: &Link, lag: Option<Duration>) -> Option<Message> {
    let (durability, remote, name) = (
        &ctx.topology()?.record.durability,
        &ctx.view.server.remote,
        &link.remote,
    );
    let head = upstream::source(ctx, link).filter(|_| remote.is_within(MAX_REPORT_AGE, ctx.now));
    let Some((head, local)) = head.zip(link.local.as_ref()) else {
        return Some(format!("{name} has no primary").into());
    };
    let Some(facts) = ctx.facts().filter(|_| ctx.healthy() && upstream::is_connected(ctx)) else {
        return Some(format!("the leader is not connected to {name}").into());
    };
    let source = remote.agent.as_ref().map(|agent| &agent.record);
    let filters = source.and_then(|agent| Some(&agent.server.as_ref()?.log_filters));
    if let Some(filters) = filters.filter(|filters| !filters.is_empty() && **filters != facts.log_filters) {
        return Some(
            Message::new(format!("{name} does not log all writes ({})", filters.join(", ")))
                .with_hint("remove that filter"),
        );
    } else if let Some(found) = source.and_then(rehearsals::local_obstacle) {
        return Some(found.why);
    }

    let is_handing_over = !name.is_cluster() || remote.pending(false).is_some() || remote.offer(link).is_some();
    match lag {
        _ if !head.writable && !is_handing_over => return Some(format!("the primary of {name} is read-only").into()),
        // A source that has disabled writes for a site switchover writes no heartbeats.
        _ if !head.writable && facts.executed.contains(&head.executed) => {}
        Some(lag) if lag <= MAX_LAG => {}
        Some(lag) => return Some(describe_lag(facts, lag)),
        None => return Some("the standby's lag is not known yet".into()),
    }
    if name.is_cluster() && !head.executed.contains(local) {
        return Some(Message::new(format!(
            "{name} has yet to receive the GTIDs that the standby had before the link"
        )));
    }
    let count = acknowledging_members(ctx, durability).count();
    let why = format!(
        "{count} of {} required replicas of the standby could acknowledge",
        durability.ack_count()
    );
    (durability.has_sync_set() && !durability.is_enough(count)).then(|| why.into())
}

/// Describes a lag that is too high for a site switchover.
fn describe_lag(facts: &ServerFacts, lag: Duration) -> Message {
    let behind = format!("the standby is {:.1} s behind", lag.as_secs_f64());
    if facts.executed.contains(&facts.received()) {
        return Message::new(behind);
    }

    Message::new(format!("{behind}, in the leader's applier"))
        .with_hint("look for a lock or a long statement in its SHOW PROCESSLIST")
}
