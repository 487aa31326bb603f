//! Whether the link works, and whether a site switchover would succeed.

use std::time::Duration;

use super::choice::{self, Choice};
use super::gaps::{self, Gap};
use super::{trust, upstream};
use crate::context::Context;
use crate::durability::members::acknowledging_members;
use crate::eligibility::rehearsals;
use crate::message::{describe_errant, plural};
use crate::model::action::MysqlKind;
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::format;
use crate::model::gtid::GtidSet;
use crate::model::link::{Link, LinkReport};
use crate::model::message::Message;
use crate::model::records::{Durability, Topology};
use crate::model::remote::RemoteView;
use crate::model::time::milliseconds;
use crate::recovery::errant;

/// How long the other side may be silent before that is a problem. An election in its ZooKeeper takes less.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The age at which the report of the standby leader no longer shows that it is alive.
const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

/// Returns the state of the link for this agent to publish. `lag` is the local server's. `None` if this agent does not
/// hold `master`, or lacks a reading that the report needs.
pub(crate) fn of_holder(ctx: &Context<'_>, link: &Link, lag: Option<Duration>) -> Option<LinkReport> {
    ctx.own_master()?;

    if link.standby {
        return Some(as_standby_leader(ctx, link, lag));
    }
    if link.remote.is_cluster() {
        return Some(of_standby(ctx, link));
    }

    // This cluster is active and has no standby. It may still watch the external source that it has replaced.
    let topology = &ctx.topology()?.record;
    let remote = &ctx.view.server.remote;
    Some(LinkReport {
        lag_ms: None,
        problem: writes_after_cut_over(topology, &ctx.facts()?.executed, remote),
        obstacle: remote.error.clone(),
    })
}

/// Returns the standby leader's own report. A problem with the link is also an obstacle to a site switchover.
fn as_standby_leader(ctx: &Context<'_>, link: &Link, lag: Option<Duration>) -> LinkReport {
    let problem = problem(ctx, link);
    let obstacle = if problem.is_some() {
        problem.clone()
    } else if let Some(why) = ineligible(ctx) {
        Some(why)
    } else {
        obstacle(ctx, link, lag)
    };

    LinkReport {
        lag_ms: lag.map(milliseconds),
        problem,
        obstacle,
    }
}

/// Reports that the external source which this cluster has replaced has transactions beyond our `executed` set, or is
/// writable. `None` if neither is known. Both are checked, because `read_only` does not stop an administrator.
pub fn writes_after_cut_over(topology: &Topology, executed: &GtidSet, remote: &RemoteView) -> Option<Message> {
    const SHOWN_INTERVALS: usize = 3;

    let old_source = remote.head.as_ref()?;
    let name = &topology.link.as_ref()?.remote;

    // Ignore our members' GTIDs. If the old source replicates from us, it can have them before our own reading does.
    let mut extra = old_source.executed.subtract(executed);
    for member in topology.members.values() {
        extra = extra.of_others(&member.server_uuid);
    }

    let what = if extra.count() > 0 {
        format!(
            "has {} that this cluster lacks ({})",
            plural(extra.count(), "transaction"),
            extra.first_intervals(SHOWN_INTERVALS)
        )
    } else if old_source.writable && remote.error.is_none() {
        "is writable again".to_owned()
    } else {
        return None;
    };

    let message = Message::new(format!("the old {name} {what} after the cut-over"))
        .with_hint("stop whatever writes there, and repeat its writes here")
        .with_hint("to stop watching it, run 'mysql-ha-agent standby remove'");
    Some(message)
}

/// Returns the standby's report, as the active side sees it.
pub(crate) fn of_standby(ctx: &Context<'_>, link: &Link) -> LinkReport {
    let remote = &ctx.view.server.remote;
    if !remote.is_within(MAX_REPORT_AGE, ctx.now) {
        return LinkReport::broken(describe_silence(ctx, link));
    }

    if let Some(problem) = format::describe_too_old(&remote.cluster) {
        return LinkReport::broken(problem);
    }

    if remote.counterpart(link).is_none() {
        let problem = Message::new(format!("{} has no link to this cluster", link.remote));
        let hint = "run 'mysql-ha-agent standby follow' there, or 'standby remove' here";
        return LinkReport::broken(problem.with_hint(hint));
    }

    if let Some(leader) = &remote.agent
        && ctx.now.since(leader.first_seen) < MAX_REPORT_AGE
        && let Some(report) = &leader.record.link
    {
        return report.clone();
    }

    let problem = Message::new(format!("{} has no working standby leader", link.remote));
    LinkReport::broken(problem.with_hint("run 'status' there"))
}

/// Explains why there is no recent reading of the other side.
fn describe_silence(ctx: &Context<'_>, link: &Link) -> Message {
    let error = ctx.view.server.remote.error.clone();
    let why = error.unwrap_or_else(|| Message::new("it has not answered yet"));
    why.context(format!("cannot read {}", link.remote))
}

/// Returns why the standby leader does not replicate from the source, or could not continue after a failover there.
/// `None` if no problem is known.
pub(crate) fn problem(ctx: &Context<'_>, link: &Link) -> Option<Message> {
    let remote = &ctx.view.server.remote;
    let name = &link.remote;

    if !ctx.view.server.errant.is_empty() {
        return Some(describe_divergence(ctx, link));
    }

    let has_offered_writes = link.final_set.is_some();
    if has_offered_writes && ctx.now.since(ctx.topology()?.first_seen) > MAX_REPORT_AGE {
        let text = format!("no cluster is active: {name} has not taken over after the site switchover");
        let hint = "wait for its standby leader; if that site is lost, run 'mysql-ha-agent standby promote \
                    --allow-data-loss' on the former source";
        return Some(Message::new(text).with_hint(hint));
    }

    if !remote.is_within(MAX_SILENCE, ctx.now) && remote.error.is_some() {
        let silence = describe_silence(ctx, link);
        return Some(silence.with_hint("if it is lost, see 'mysql-ha-agent standby promote --dry-run'"));
    }

    if let Some(problem) = format::describe_too_old(&remote.cluster) {
        return Some(problem);
    }

    let source_knows_us = remote.counterpart(link).is_some_and(|other| other.remote.is_cluster());
    if link.remote.is_cluster() && remote.read_at.is_some() && !source_knows_us {
        let text = format!("{name} does not know this standby, and would not ask it after an outage");
        return Some(Message::new(text).with_hint("run 'mysql-ha-agent standby follow'"));
    }

    if let Some(conflict) = upstream::shared_server_id(&ctx.view.snapshot, &remote.server_ids) {
        return Some(conflict);
    }

    if upstream::is_connected(ctx) {
        return None;
    }

    let has_applier_error = ctx.channel().is_some_and(|channel| !channel.sql_error.is_empty());
    let choice = ctx.facts().map(|facts| choice::choose(ctx, facts));
    if choice == Some(Choice::AwaitReplica) && remote.head.is_some() && !has_applier_error {
        let text = format!(
            "the standby lags until a replica of {name} is available, because a failover there could discard what the \
             primary sends"
        );
        return Some(Message::new(text).with_hint("run 'mysql-ha-agent status' on the source"));
    }

    let why = match ctx.channel().and_then(describe_error) {
        Some(error) => error,
        None => ctx.attempts(MysqlKind::FollowSource).failure()?.why.clone(),
    };
    Some(why.context(format!("not replicating from {name}")))
}

/// Describes the standby leader's errant transactions.
fn describe_divergence(ctx: &Context<'_>, link: &Link) -> Message {
    let name = &link.remote;
    let extra = describe_errant(&ctx.view.server.errant);
    let mut message = Message::new(format!("the standby has diverged from {name}: {extra} on {}", ctx.me()));
    if let Some(examined) = errant::examined(ctx) {
        message = message.and(examined.text());
    }

    message.with_hint("run 'mysql-ha-agent standby follow' on the standby, which replaces its data with a clone")
}

/// Returns the error that has stopped the channel's applier or IO thread, if any, with a hint.
fn describe_error(channel: &Channel) -> Option<Message> {
    const CLONE: &str = "run 'mysql-ha-agent standby follow --clone' on the standby, which replaces its data";

    if !channel.sql_running && !channel.sql_error.is_empty() {
        let hint = if channel.heartbeat_conflict {
            "the agent repairs its heartbeat table, except in a pause; if this lasts, see the standby leader's log"
                .into()
        } else {
            format!("fix the cause and run START REPLICA on the standby leader, or {CLONE}")
        };
        return Some(Message::new(&channel.sql_error).with_hint(hint));
    }

    if channel.is_purged() {
        let hint = format!("it has purged binary logs that are needed; {CLONE}");
        return Some(Message::new(&channel.io_error).with_hint(hint));
    }

    if channel.io == IoThread::Yes || channel.io_error.is_empty() {
        return None;
    }
    let hint = if channel.is_refused() {
        format!(
            "give '{}' on the source the password in mysql.replication",
            channel.user
        )
    } else {
        "check the source, and the network between the sites".to_owned()
    };
    Some(Message::new(&channel.io_error).with_hint(hint))
}

/// Returns why the standby leader must not take over, although it may have every GTID. `None` if no reason is known.
pub(super) fn ineligible(ctx: &Context<'_>) -> Option<Message> {
    let Some(server) = ctx.server_of(ctx.me()) else {
        return Some("the standby leader has not reported yet".into());
    };
    let topology = &ctx.topology()?.record;
    let subject = format!("{} cannot be promoted", ctx.me());

    let may_lack_rows = !server.filters.is_empty() || server.filtered.is_some() || server.lacks_rows;
    if may_lack_rows {
        let hint = "remove any replication filter, and run 'standby follow --clone'";
        return Some(Message::new("it may lack rows").with_hint(hint).context(subject));
    }

    if let Some(problem) = server.ineligible.first() {
        let why = server.blocked.as_ref().unwrap_or(&problem.why);
        return Some(why.clone().context(subject));
    }

    let unverified = trust::unverified_data(topology, ctx.me())?;

    // `verify` would wait for skipped transactions, so the operator must hear of those first.
    match gaps::find(ctx) {
        Some(gap @ Gap::Skipped(_)) => Some(gap.describe(ctx.me())),
        Some(Gap::Overtaken(_)) | None => Some(unverified),
    }
}

/// Returns why a standby whose link has no problem could not take over without a long wait.
fn obstacle(ctx: &Context<'_>, link: &Link, lag: Option<Duration>) -> Option<Message> {
    let durability = &ctx.topology()?.record.durability;
    let remote = &ctx.view.server.remote;
    let name = &link.remote;

    let source = match upstream::source(ctx, link) {
        Some(source) if remote.is_within(MAX_REPORT_AGE, ctx.now) => source,
        _ => return Some(format!("{name} has no primary").into()),
    };
    let Some(before_link) = &link.local else {
        return Some("the standby has not begun to replicate yet".into());
    };
    let facts = match ctx.facts() {
        Some(facts) if ctx.healthy() && upstream::is_connected(ctx) => facts,
        _ => return Some(format!("the standby leader is not connected to {name}").into()),
    };

    if let Some(obstacle) = obstacle_on_source(remote, link, facts) {
        return Some(obstacle);
    }

    if let Some(obstacle) = trust::unobserved_upstream(ctx, &link.upstreams) {
        return Some(obstacle);
    }

    let has_switchover_request = remote.pending(false).is_some();
    let may_be_handing_over = !link.remote.is_cluster() || has_switchover_request || remote.offer(link).is_some();
    if !source.writable && !may_be_handing_over {
        return Some(format!("the primary of {name} is read-only").into());
    }

    // A source that has disabled writes for a site switchover writes no heartbeats, so the lag says nothing then.
    let has_final_set = !source.writable && facts.executed.contains(&source.executed);
    if !has_final_set {
        let Some(lag) = lag else {
            return Some("the standby's lag is not known yet".into());
        };
        if lag > ctx.view.config.max_target_lag() {
            return Some(describe_lag(ctx, facts, lag));
        }
    }

    // The lag does not show a gap.
    if let Some(gap) = gaps::find(ctx) {
        return Some(gap.describe(ctx.me()));
    }

    if link.remote.is_cluster() && !source.executed.contains(before_link) {
        let why = Message::new(format!("{name} lacks GTIDs that the standby had before the link"));
        return Some(why.with_hint("see 'mysql-ha-agent standby follow --keep-data --dry-run' on the standby"));
    }

    too_few_acknowledgers(ctx, durability)
}

/// Returns an obstacle that the agent of the source's primary reports, if any. `local` describes the standby leader.
fn obstacle_on_source(remote: &RemoteView, link: &Link, local: &ServerFacts) -> Option<Message> {
    let agent = &remote.agent.as_ref()?.record;

    if let Some(server) = &agent.server
        && !server.log_filters.is_empty()
        && server.log_filters != local.log_filters
    {
        let name = &link.remote;
        let text = format!("{name} does not log all writes ({})", server.log_filters.join(", "));
        return Some(Message::new(text).with_hint("remove that filter"));
    }

    rehearsals::local_obstacle(agent).map(|obstacle| obstacle.why)
}

/// Reports that too few of the standby's replicas could acknowledge commits after a takeover, if that is so.
fn too_few_acknowledgers(ctx: &Context<'_>, durability: &Durability) -> Option<Message> {
    let acknowledging: Vec<&String> = acknowledging_members(ctx, durability).collect();
    let count = acknowledging.len();
    if !durability.has_sync_set() || durability.is_enough(count) {
        return None;
    }

    let message = Message::new(format!(
        "{count} of {} required replicas of the standby could acknowledge",
        durability.ack_count()
    ));

    let members = ctx.topology()?.record.members.keys();
    let others: Vec<&str> = members
        .filter(|name| *name != ctx.me() && !acknowledging.contains(name))
        .map(String::as_str)
        .collect();
    if others.is_empty() {
        return Some(message);
    }
    Some(message.and(format!("not acknowledging: {}", others.join(", "))))
}

/// Describes a lag that is too high for a site switchover.
fn describe_lag(ctx: &Context<'_>, facts: &ServerFacts, lag: Duration) -> Message {
    let behind = format!("the standby is {:.1} s behind", lag.as_secs_f64());

    if let Some(upstream) = choice::current(ctx)
        && let Some(server) = &upstream.server
        && server.lag_ms > Some(milliseconds(lag / 2))
    {
        let name = &upstream.name;
        return Message::new(format!("{behind}, because its upstream replica {name} lags")).with_hint(format!(
            "look for a lock or a long statement in SHOW PROCESSLIST on {name}"
        ));
    }
    if facts.executed.contains(&facts.received()) {
        return Message::new(behind);
    }

    Message::new(format!("{behind}, in the standby leader's applier"))
        .with_hint("look for a lock or a long statement in its SHOW PROCESSLIST")
}
