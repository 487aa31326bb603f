//! Runs the lease operations of [`mysql_ha_core::lease`] against ZooKeeper, and shares the local lease with other
//! tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Mutex, watch};
use tracing::{debug, info, warn};

use super::Clock;
use super::registration::Registration;
use super::session::LiveSession;
use super::tree::decode_expanded;
use super::writer::{Outcome, Writer};
use mysql_ha_core::lease::{
    Commit, Connection, Event, Keeper, LeaseNode, Operation, ReadResult, Renew, Renewal, Step, Wanted, writes_lease,
};
use mysql_ha_core::model::action::{Path, Write};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::view::LocalLease;

/// Holds our lease. One per agent. Its calls may be cancelled at any point.
#[derive(Debug)]
pub struct LeaseKeeper {
    writer: Writer,
    registration: Arc<Registration>,
    clock: Clock,
    /// Locked for a whole operation.
    keeper: Mutex<Keeper>,
    lease: watch::Sender<Option<LocalLease>>,
    until: Arc<AtomicU64>,
}

impl LeaseKeeper {
    /// Creates the keeper for process `instance` of agent `name`. Renewals also publish the agent record.
    pub fn new(writer: Writer, registration: Arc<Registration>, name: String, instance: String, clock: Clock) -> Self {
        let keeper = Mutex::new(Keeper::new(name, instance, writer.tree.base().to_owned()));
        LeaseKeeper {
            writer,
            registration,
            clock,
            keeper,
            lease: watch::Sender::new(None),
            until: Arc::default(),
        }
    }

    /// Subscribes to the local lease ([`Keeper::lease`]).
    pub fn lease(&self) -> watch::Receiver<Option<LocalLease>> {
        self.lease.subscribe()
    }

    /// Returns the expiry ([`LocalLease::until`]) in nanoseconds, or 0 without a lease. Fencing must read it without
    /// locking.
    pub fn until(&self) -> Arc<AtomicU64> {
        self.until.clone()
    }

    /// Renews the lease with the values in `wanted` ([`Renew`]).
    ///
    /// Waits only for ZooKeeper: to resolve the previous write, to send this one, and to resolve it if the reply is
    /// lost. It waits for a late reply too, or an ensemble that is always late would never confirm a renewal.
    pub async fn renew(&self, agent: &AgentRecord, watermark: &GtidSet, wanted: Wanted<'_>) -> Renewal {
        let mut keeper = self.keeper.lock().await;
        if !keeper.may_hold() {
            return Renewal::NotHeld;
        }
        let live = match self.writer.session_handle.live() {
            Ok(live) => live.patient(),
            Err(why) => return Renewal::NotDone { why },
        };

        let update = self.registration.publish_op(agent, &live);
        let step = Renew::start(
            &mut keeper,
            connection(&live),
            wanted,
            watermark.clone(),
            update,
            (self.clock)(),
        );
        let renewal = self.drive(&mut keeper, &live, step).await;

        if renewal == Renewal::OtherSession {
            // A stale agent record would make the primary treat this replica as gone.
            let published = self.registration.publish(agent).await;
            debug!(
                ?published,
                "published the agent record; the lease belongs to another session"
            );
        }
        renewal
    }

    /// Executes a transaction for the core. One that writes the lease runs as a [`Commit`].
    pub async fn commit(&self, write: &Write) -> Outcome {
        if !writes_lease(&write.ops) {
            return self.writer.commit(write).await;
        }

        let mut keeper = self.keeper.lock().await;
        let live = match self.writer.session_handle.live() {
            Ok(live) => live,
            Err(why) => return Outcome::NotDone { why },
        };

        let step = Commit::start(&mut keeper, connection(&live), write.ops.clone(), (self.clock)());
        let outcome = self.drive(&mut keeper, &live, step).await;
        debug!(purpose = ?write.purpose, ?outcome, "ZooKeeper write finished");
        outcome
    }

    /// Performs the reads and writes that an operation asks for until it is done. Publishes the local lease and logs
    /// the events before each step.
    async fn drive<O: Operation>(&self, keeper: &mut Keeper, live: &LiveSession, mut step: Step<O>) -> O::Output {
        loop {
            self.publish(keeper.lease());
            while let Some(event) = keeper.poll_event() {
                log(event);
            }

            step = match step {
                Step::Read(operation) => {
                    let result = self.read(live).await;
                    operation.on_read(keeper, result, (self.clock)())
                }
                Step::Write(operation, ops) => {
                    let outcome = self.writer.transact(live, &ops).await;
                    operation.on_write(keeper, outcome, (self.clock)())
                }
                Step::Done(output) => return output,
            };
        }
    }

    /// Reads the `lease` node after a `sync`.
    async fn read(&self, live: &LiveSession) -> ReadResult {
        let node = live.read_back(&self.writer.tree.node(&Path::Lease)).await?;
        Ok(node.map(|(bytes, stat)| LeaseNode {
            record: decode_expanded(&bytes, &self.writer.snapshot()),
            version: stat.version,
        }))
    }

    /// Shares the local lease with the other tasks. Subscribers are woken only if it has changed.
    fn publish(&self, lease: Option<LocalLease>) {
        // Fencing reads this value. Store it first, so that it never lags behind the core's.
        let until_ns = lease.as_ref().map_or(0, |lease| lease.until.0);
        self.until.store(until_ns, Ordering::Release);

        self.lease.send_if_modified(|before| {
            let changed = *before != lease;
            *before = lease;
            changed
        });
    }
}

fn connection(live: &LiveSession) -> Connection {
    Connection {
        session: live.id,
        granted: live.granted,
    }
}

fn log(event: Event) {
    match event {
        Event::Lost(why) => warn!(event = "lease_lost", why = why.to_string(), "lease lost"),
        Event::CommitUnanswered(why) => {
            warn!(
                event = "lease_unknown",
                why = why.to_string(),
                "no response to a lease update; reading the lease back"
            );
        }
        Event::CommitConfirmed => info!(event = "lease_known", "the lease update was applied"),
        Event::ClaimConfirmed => info!(
            event = "lease_known",
            "lease acquisition confirmed after a lost response"
        ),
        Event::Replacing(why) => warn!(event = "unreadable", why = why.to_string(), "rewriting the lease znode"),
        Event::AgentRecordRejected(why) => debug!(%why, "cannot update the agent record with the lease renewal"),
    }
}
