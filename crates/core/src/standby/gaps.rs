//! Finds transactions that the standby leader lacks although it has later ones (`docs/internals/standby.md#gaps`).
//!
//! MySQL silently skips events that carry the replica's own `server_id`. A gap alone does not prove such a skip. An
//! upstream without `replica_preserve_commit_order` sends transactions out of order.

use super::{choice, upstream};
use crate::context::Context;
use crate::eligibility::skips::out_of_order;
use crate::message::plural;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;

/// Transactions that the upstream has executed, and that the standby leader lacks.
pub(super) enum Gap {
    /// The upstream has sent them, so the standby leader has skipped them.
    Skipped(GtidSet),
    /// They may still be on their way.
    Overtaken(GtidSet),
}

impl Gap {
    /// Describes the gap. A reconnect can leave stale rows and hide the gap. It is advised only for a proven skip,
    /// which also marks the data as unverified.
    pub(super) fn describe(&self, leader: &str) -> Message {
        match self {
            Self::Skipped(transactions) => {
                let count = plural(transactions.count(), "transaction");
                let reconnect =
                    format!("run STOP REPLICA; START REPLICA on {leader}, and then 'mysql-ha-agent verify'");
                Message::new(format!("data is missing: {leader} has skipped {count}"))
                    .with_hint(reconnect)
                    .with_hint(format!(
                        "if the gap remains, give {leader} a server_id that the source has never used, and repeat"
                    ))
            }
            Self::Overtaken(transactions) => {
                let count = plural(transactions.count(), "transaction");
                Message::new(format!("{leader} lacks {count}, although it has later ones")).with_hint(
                    "wait for them; if replication is restarted before they arrive, run 'mysql-ha-agent verify'",
                )
            }
        }
    }
}

/// Returns the local server's gap. `None` if it has none, if its IO thread is not connected to the source, or if the
/// upstream's GTIDs are unknown.
pub(super) fn find(ctx: &Context<'_>) -> Option<Gap> {
    let facts = ctx.facts()?;
    let upstream = Upstream::current(ctx)?;

    let received = facts.received();
    let mut local_sets = vec![&received];
    // The retrieved set also lists transactions that the applier has passed without executing them.
    if facts.commits_in_order {
        local_sets.push(&facts.executed);
    }

    let out_of_order = match &ctx.view.server.remote.head {
        Some(primary) => out_of_order(&primary.executed, &primary.server_uuid),
        None => GtidSet::new(),
    };

    let mut skipped = GtidSet::new();
    let mut overtaken = GtidSet::new();
    for local in local_sets {
        let missing = upstream.logged.subtract(local);
        skipped = skipped.union(&upstream.already_sent(ctx, &missing, local));

        let before_local = local.subtract(&out_of_order).without_gaps();
        overtaken = overtaken.union(&missing.intersection(&before_local));
    }

    if !skipped.is_empty() {
        return Some(Gap::Skipped(skipped));
    }
    if !overtaken.is_empty() {
        return Some(Gap::Overtaken(overtaken));
    }
    None
}

/// The last reading of the server from which the standby leader receives.
struct Upstream<'a> {
    server_uuid: &'a str,
    /// The transactions that it had executed or was committing.
    executed: &'a GtidSet,
    /// Those that were certainly in its binary log.
    logged: GtidSet,
    /// Whether it was read after the standby leader last changed its source.
    is_read_since_change: bool,
}

impl<'a> Upstream<'a> {
    /// Returns `None` if the IO thread is not connected to the source, or if that server has not been read.
    fn current(ctx: &Context<'a>) -> Option<Self> {
        let link = ctx.standby()?;
        if !upstream::is_receiving(ctx) {
            return None;
        }
        let remote = &ctx.view.server.remote;
        let changed_at = upstream::source_unchanged_since(ctx);

        if link.remote.is_cluster() {
            let agent = remote.cluster.agents.get(&choice::current(ctx)?.name)?;
            let server = agent.record.server.as_ref()?;
            return Some(Self {
                server_uuid: &server.server_uuid,
                executed: &server.executed,
                logged: server.executed.clone(),
                is_read_since_change: changed_at.is_some_and(|at| agent.has_read_since(at)),
            });
        }

        let source = upstream::source(ctx, link)?;
        Some(Self {
            server_uuid: &source.server_uuid,
            executed: &source.executed,
            logged: source.executed.subtract(&source.committing),
            is_read_since_change: changed_at.is_some_and(|at| remote.read_at > Some(at)),
        })
    }

    /// Returns the part of `missing` that this upstream logged before some transaction in `local`.
    fn already_sent(&self, ctx: &Context<'_>, missing: &GtidSet, local: &GtidSet) -> GtidSet {
        // `local` may be the work of a former upstream, and this one may only be starting to send.
        if !self.is_read_since_change {
            return GtidSet::new();
        }

        // A newer write of the primary was logged after everything in this reading.
        let newer = local.subtract(self.executed);
        if let Some(primary) = &ctx.view.server.remote.head
            && !newer.of_server(&primary.server_uuid).is_empty()
        {
            return missing.clone();
        }

        // Another server's GTID may have come by another way, so it proves only the lower numbers of that server.
        let before_newer = newer.without_gaps();

        // A server logs the numbers that it assigns in ascending order.
        let own = local.of_server(self.server_uuid);
        let before_own = own
            .subtract(&out_of_order(self.executed, self.server_uuid))
            .without_gaps();

        missing.intersection(&before_newer.union(&before_own))
    }
}
