//! Gives an adopted channel the agent's retry options, so that it behaves like one that the agent has created.

use super::available::Available;
use crate::decision::Outcome;
use crate::eligibility::rehearsals;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::{Channel, IoThread};
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role};
use crate::retry;

/// Returns whether the channel needs the options, and restarting its IO thread now risks nothing.
pub(super) fn are_due(server: Available<'_>, reconnects_anyway: bool) -> bool {
    let ctx = server.ctx;
    let Some(channel) = ctx.channel().filter(|channel| channel.has_other_retry_options) else {
        return false;
    };

    // With a stopped applier, the change would purge the relay log.
    if !channel.sql_running || !ctx.attempts(MysqlKind::SetRetryOptions).is_due(retry::RETRY_OPTIONS) {
        return false;
    }
    if channel.io == IoThread::Connecting || reconnects_anyway {
        return true;
    }

    channel.io == IoThread::Yes && may_reconnect(server, channel)
}

/// Returns whether giving up the channel's working connection risks nothing.
pub(super) fn may_reconnect(server: Available<'_>, channel: &Channel) -> bool {
    let Available { ctx, upstream, .. } = server;

    // A connection can outlast its account or its certificate, so a new login must have been tried. Only the
    // configured account is, and the change to that one sets the options too.
    let configured_user = &ctx.view.config.replication_user;
    if !configured_user.is_empty() && channel.user != *configured_user {
        return false;
    }
    let own_record = ctx.view.snapshot.agents.get(ctx.me());
    let can_log_in = own_record.is_some_and(|agent| rehearsals::between(&agent.record, upstream.name).is_none());
    let request = ctx.view.snapshot.switchover.present();
    let is_switching_over = request.is_some_and(|request| request.record.progress == Progress::Requested);
    can_log_in && !is_switching_over
}

/// Sets the options.
pub(super) fn set(server: Available<'_>) -> Outcome {
    let text = format!(
        "replicating from {}; setting the channel's retry options",
        server.upstream.name
    );
    Outcome::wait(Role::Replica, Reason::Repointing, text).mysql(MysqlAction::SetRetryOptions)
}
