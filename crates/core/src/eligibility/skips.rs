//! Finds transactions that a replica lacks although it has later ones.
//!
//! MySQL does not check this: it silently skips events with the replica's `server_id`.

use crate::context::Context;
use crate::message::plural;
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;

/// Returns a server's own GTIDs above a gap in `executed`, as after `gtid_next` or `gtid_purged` with a high number.
///
/// MySQL assigns the smallest unused number (manual, "GTID Life Cycle"), so the gap is filled after them.
pub(crate) fn out_of_order(executed: &GtidSet, server_uuid: &str) -> GtidSet {
    let own = executed.of_server(server_uuid);
    own.subtract(&own.before_first_gap())
}

/// What the local server has skipped.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Skips {
    /// The transactions that replication has skipped. A skip shows only while this server is ahead of the floor or the
    /// watermark, so it is remembered until they arrive.
    skipped: GtidSet,
    /// The writer's GTIDs that have been [`out_of_order`]. The writer closes its gap before a lagging replica does.
    out_of_order: GtidSet,
}

impl Skips {
    /// Adds newly found skips, and forgets transactions that have arrived or are no longer needed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if ctx.is_restoring() {
            *self = Self::default();
            return;
        }

        let Some(facts) = ctx.facts() else { return };
        if let Some(writer) = Writer::current(ctx) {
            self.update_out_of_order(facts, &writer);
            let found = self.find_skipped(facts, &writer);
            self.skipped = self.skipped.union(&found);
        }

        self.skipped = self.skipped.subtract(&facts.executed);
        if self.skipped.is_empty() {
            return;
        }

        // A forced promotion may have given them up.
        if let Some(lease) = ctx.lease_node()
            && !lease.record.watermark.is_empty()
        {
            let mut on_primary = lease.record.watermark.clone();
            if let Some(topology) = ctx.topology() {
                on_primary = on_primary.union(&topology.record.durability.floor);
            }
            self.skipped = self.skipped.intersection(&on_primary);
        }
    }

    /// Describes the transactions that replication has skipped, if any. `name` is this member's name.
    pub(crate) fn describe(&self, name: &str) -> Option<Message> {
        const SHOWN_INTERVALS: usize = 3;

        if self.skipped.is_empty() {
            return None;
        }

        let problem = format!(
            "data is missing: replication has skipped {} ({})",
            plural(self.skipped.count(), "transaction"),
            self.skipped.first_intervals(SHOWN_INTERVALS)
        );
        let hint = format!(
            "run 'mysql-ha-agent rejoin --clone' on {name}, or restore a backup with a server_id that this cluster \
             has never used"
        );
        Some(Message::new(problem).with_hint(hint))
    }

    /// Remembers the writer's GTIDs after a gap, until the local server has filled that gap too.
    fn update_out_of_order(&mut self, facts: &ServerFacts, writer: &Writer<'_>) {
        let own = writer.own_transactions();
        let after_gap = out_of_order(&own, writer.server_uuid);

        // After a reset, the writer assigns the remembered numbers again.
        let remembered = self.out_of_order.intersection(&own);
        self.out_of_order = remembered
            .union(&after_gap)
            .subtract(&facts.executed.before_first_gap());
    }

    /// Returns transactions that the writer has published, and that the local server has skipped.
    fn find_skipped(&self, facts: &ServerFacts, writer: &Writer<'_>) -> GtidSet {
        let received = facts.received();
        let mut local_sets = vec![&received];
        // The retrieved set still lists transactions that the applier has passed, and whose GTIDs were lost since.
        if facts.commits_in_order {
            local_sets.push(&facts.executed);
        }

        for published in [writer.watermark, writer.floor] {
            for local in &local_sets {
                let skipped = self.skipped_part(published, local, writer.server_uuid);
                if !skipped.is_empty() {
                    return skipped;
                }
            }
        }
        GtidSet::new()
    }

    /// Returns the transactions of `published`, a set that the writer has executed, which `local` lacks although it has
    /// a later transaction of that writer.
    fn skipped_part(&self, published: &GtidSet, local: &GtidSet, writer_uuid: &str) -> GtidSet {
        // The writer had executed all of `published` before it assigned any GTID outside it.
        let from_writer = local.of_server(writer_uuid);
        let is_past_published = !published.contains(&from_writer);
        if is_past_published {
            return published.subtract(local);
        }

        // A number that the writer has assigned in order comes after all lower ones.
        let in_order = from_writer.subtract(&self.out_of_order);
        let expected = published.of_server(writer_uuid).intersection(&in_order.without_gaps());
        expected.subtract(&from_writer)
    }
}

/// The server that is writable in this epoch, and two sets of transactions that it has executed.
struct Writer<'a> {
    server_uuid: &'a str,
    watermark: &'a GtidSet,
    floor: &'a GtidSet,
}

impl<'a> Writer<'a> {
    /// Returns `None` if there is no writer in this epoch, or if it is the local server.
    fn current(ctx: &Context<'a>) -> Option<Self> {
        let topology = &ctx.topology()?.record;

        // The lease names the writer even during an election, in which a skip matters most.
        let lease = &ctx.lease_node()?.record;
        if lease.name == ctx.me() || !lease.writes_enabled || lease.epoch != topology.epoch {
            return None;
        }

        Some(Self {
            server_uuid: &topology.members.get(&lease.name)?.server_uuid,
            watermark: &lease.watermark,
            floor: &topology.durability.floor,
        })
    }

    /// Returns the published GTIDs that have the writer's UUID.
    fn own_transactions(&self) -> GtidSet {
        let in_watermark = self.watermark.of_server(self.server_uuid);
        in_watermark.union(&self.floor.of_server(self.server_uuid))
    }
}
