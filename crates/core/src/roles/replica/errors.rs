//! Reports replication errors that the agent cannot repair.

use super::cascade::Upstream;
use super::source;
use super::state::Replica;
use crate::context::Context;
use crate::decision::Outcome;
use crate::model::facts::{Channel, IoThread, has_data_conflict};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::retry;

/// Reports broken replication from the correct source. Retries after a purged binlog or a rejected login, since the
/// configuration may have a newer password than the channel.
pub(super) fn report(ctx: &Context<'_>, replica: &mut Replica, upstream: &Upstream<'_>) -> Option<Outcome> {
    let channel = ctx.channel()?;
    let mut text = describe(ctx, channel, upstream)?;

    let durability = &ctx.topology()?.record.durability;
    if channel.io != IoThread::Yes && durability.is_locked_at(ctx.me(), upstream.name) {
        text = text.context(format!(
            "this replica was evicted while its agent was down or its server stalled; waiting for {} to unlock its \
             account",
            upstream.name
        ));
    }

    let retry_due = source::is_due(ctx, replica, upstream, retry::RECONNECT);
    let retry_may_help = channel.is_refused() || channel.is_purged();
    if channel.sql_running && retry_may_help && retry_due {
        return Some(source::change(ctx, replica, upstream, Reason::ReplicationBroken, text));
    }
    Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text))
}

/// Describes a data conflict, purged binlog or connection error on this channel.
pub(super) fn describe(ctx: &Context<'_>, channel: &Channel, upstream: &Upstream<'_>) -> Option<Message> {
    if has_data_conflict(channel) && channel.worker_table_dropped {
        let text = format!("the applier stopped: {}", channel.sql_error);
        let hint = format!("run 'mysql-ha-agent rejoin --clone' on {}", ctx.me());
        return Some(Message::new(text).with_hint(hint));
    }
    if has_data_conflict(channel) {
        let text = format!(
            "the applier stopped because the data differs from the primary's: {}",
            channel.sql_error
        );
        let clone = format!(
            "run 'mysql-ha-agent rejoin --clone' on {}, which keeps the rows that only it has in a file",
            ctx.me()
        );
        let warning = "do not skip the transaction, which would lose its other rows";
        return Some(Message::new(text).with_hint(clone).with_hint(warning));
    }

    if let Some(text) = describe_purged(ctx, channel) {
        return Some(text);
    }

    if channel.io == IoThread::Connecting && !channel.io_error.is_empty() {
        let source = if upstream.is_direct() {
            "the primary"
        } else {
            upstream.name
        };
        let message = Message::new(format!("cannot connect to {source}: {}", channel.io_error));
        if !channel.is_refused() {
            return Some(message);
        }

        let hint = "check the account on the primary and the user and password in mysql.replication; restart the \
                    agent after a change";
        return Some(message.with_hint(hint));
    }
    None
}

/// Returns a message if the primary has purged binlogs that this server needs.
pub(super) fn describe_purged(ctx: &Context<'_>, channel: &Channel) -> Option<Message> {
    if !channel.is_purged() {
        return None;
    }

    let text = format!(
        "the primary has purged binlogs that this server needs: {}",
        channel.io_error
    );
    let hint = format!(
        "run 'mysql-ha-agent rejoin --clone' on {}, or restore a backup",
        ctx.me()
    );
    Some(Message::new(text).with_hint(hint))
}
