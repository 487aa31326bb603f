//! Our lease: every transaction that touches it, and until when it holds.
//!
//! The lease is a node that each renewal rewrites, independent of the session (`docs/protocol.md#lease`). It is valid
//! until `sent + T − drift` of the last confirmed write. T is the record's `ttl_ms`, which is also how long the others
//! wait after they first see that record.
//!
//! One mutex serializes all writes, because each must name the version that our previous write produced. Only that
//! version reveals a takeover, since a recreated `master` has version 0 again (`docs/hazards.md#1-stale-renewal`). Each
//! attempt has a unique sequence number, so after a lost reply the node shows which attempt was applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tracing::{debug, info, warn};

use super::Clock;
use super::name::Name;
use super::session::Live;
use super::tree::decode;
use super::writer::{Outcome, Refusal, Writer};
use crate::core::action::{Op, Path, Record, Write};
use crate::core::gtid::GtidSet;
use crate::core::memory::PauseTerm;
use crate::core::records::{AgentRecord, Lease, Sent};
use crate::core::time::Moment;
use crate::core::timing::lease_length;
use crate::core::view::Held;

/// `master` is created and deleted, never rewritten.
const MASTER_VERSION: i32 = 0;

/// The values that the core wants in the next renewal.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// The server is writable, or is about to be.
    pub opened: bool,
    /// The pause to record in the lease.
    pub pause: Option<&'a PauseTerm>,
    /// The failsafe window (`proof_ms`). `None` keeps the current one.
    pub proof: Option<Duration>,
}

/// The result of a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Renewal {
    /// Confirmed by the response or by reading the node back.
    Renewed {
        /// Time from sending to confirmation.
        took: Duration,
    },
    /// We hold no lease.
    NotHeld,
    /// The lease is definitely lost. [`LeaseKeeper::held`] is now `None`.
    Lost {
        /// The cause.
        why: String,
    },
    /// An earlier session owns our `master` node. Renewals resume once a transaction recreates it and writes the lease.
    /// The lease stays valid until it expires.
    OtherSession,
    /// No response. The lease stays valid until it expires. The next renewal first resolves this one.
    Unknown {
        /// The cause.
        why: String,
    },
    /// Definitely not applied. The lease stays valid until it expires.
    NotDone {
        /// The cause.
        why: String,
    },
}

/// A lease write that was sent.
#[derive(Debug, Clone)]
struct Attempt {
    record: Lease,
    sent: Moment,
    /// The session that owns our `master` once this write is applied.
    session: i64,
}

/// The lease as of our last confirmed write.
#[derive(Debug)]
struct Hold {
    last: Attempt,
    version: i32,
    /// A later write whose outcome is unknown.
    pending: Option<Attempt>,
}

/// A lease acquisition whose outcome is unknown.
#[derive(Debug)]
struct Claim {
    attempt: Attempt,
    /// The lease node's version if the write was applied.
    version: i32,
}

/// At most one of the fields is set.
#[derive(Debug, Default)]
struct Slot {
    hold: Option<Hold>,
    claim: Option<Claim>,
}

/// The result of resolving a pending write.
enum Settled {
    /// The lease is ours, and nothing is pending.
    Ours,
    /// The lease was taken over, deleted or released.
    Lost(String),
    /// The node could not be read.
    Unknown(String),
}

/// Holds our lease. One per agent.
#[derive(Debug)]
pub struct LeaseKeeper {
    writer: Writer,
    own: Arc<Name>,
    clock: Clock,
    name: String,
    instance: String,
    slot: Mutex<Slot>,
    held: watch::Sender<Option<Held>>,
    until: Arc<AtomicU64>,
}

impl LeaseKeeper {
    /// Creates the keeper for process `instance` of agent `name`. Renewals also publish the agent record through `own`.
    #[must_use]
    pub fn new(writer: Writer, own: Arc<Name>, name: String, instance: String, clock: Clock) -> Self {
        let (slot, held) = (Mutex::default(), watch::Sender::new(None));
        LeaseKeeper { writer, own, clock, name, instance, slot, held, until: Arc::default() }
    }

    /// Subscribes to the local lease. `None` means never held, released or lost. An expired lease remains `Some`.
    #[must_use]
    pub fn held(&self) -> watch::Receiver<Option<Held>> {
        self.held.subscribe()
    }

    /// Returns the expiry ([`Held::until`]) in nanoseconds, or 0 without a lease. Fencing must read it without locking.
    #[must_use]
    pub fn until(&self) -> Arc<AtomicU64> {
        self.until.clone()
    }

    /// Renews the lease with the values in `wanted`. One transaction checks that `master` exists, requires the `lease`
    /// version of our last write, and updates `agents/<name>`.
    ///
    /// Waits only for ZooKeeper: to resolve the previous write, to send this one, and to resolve it if the reply is
    /// lost.
    ///
    /// A pause extends the TTL to the rest of the pause. The next renewal without it restores the normal TTL. A shorter
    /// TTL or failsafe window applies as soon as it is sent, because other agents may have seen it.
    pub async fn renew(&self, agent: &AgentRecord, watermark: &GtidSet, wanted: Wanted<'_>) -> Renewal {
        let mut guarded = self.slot.lock().await;
        let Slot { hold: slot, claim } = &mut *guarded;
        if slot.is_none() && claim.is_none() {
            return Renewal::NotHeld;
        }
        let live = match self.writer.link.live() {
            Ok(live) => live,
            Err(why) => return Renewal::NotDone { why },
        };
        if let Err(why) = self.pick_up(&live, slot, claim).await {
            return Renewal::Unknown { why };
        }
        match self.settle(&live, slot).await {
            Settled::Ours => {}
            Settled::Lost(why) => return Renewal::Lost { why },
            Settled::Unknown(why) => return Renewal::Unknown { why },
        }
        let Some(hold) = slot.as_mut() else { return Renewal::NotHeld };
        if hold.last.session != live.id {
            // Another session owns `master` (`docs/hazards.md#1-stale-renewal`).
            return self.in_another_session(&live, slot, agent).await;
        }
        let last = &hold.last.record;
        // Never clear `opened`: `wanted` may predate the acquisition. Never shrink the watermark: earlier
        // acknowledgements still count even if this process has seen no heartbeat yet.
        let record = Lease {
            sequence: last.sequence + 1,
            opened: last.opened || wanted.opened,
            watermark: last.watermark.union(watermark),
            proof_ms: proof_ms(last, wanted.proof),
            ..with_pause(last, wanted.pause, live.granted, (self.clock)())
        };
        let outcome = self.send(&live, hold, record, agent).await;
        self.renewed(&live, slot, outcome).await
    }

    /// Checks for a takeover after the session that held the lease has ended. No renewal can detect one, because none
    /// is sent until we own `master` again. Without this check the local lease and our agent record would stay stale
    /// forever. In a chaos run, that made the primary treat a healthy replica as gone.
    async fn in_another_session(&self, live: &Live, slot: &mut Option<Hold>, agent: &AgentRecord) -> Renewal {
        let Some(hold) = slot.as_ref() else { return Renewal::NotHeld };
        let why = match live.read_back(&self.writer.tree.node(&Path::Lease)).await {
            Err(why) => return Renewal::Unknown { why: why.to_string() },
            Ok(Some((_, stat))) if stat.version == hold.version => {
                let published = self.own.publish(agent).await;
                debug!(?published, "published the agent record; the lease belongs to another session");
                return Renewal::OtherSession;
            }
            Ok(found) => whose(found.as_ref().map(|(bytes, _)| bytes.as_slice())),
        };
        self.lose(slot, &why);
        Renewal::Lost { why }
    }

    /// Sends the renewal. If the agent record causes a rejection, retries by recreating or omitting that record.
    async fn send(&self, live: &Live, hold: &mut Hold, record: Lease, agent: &AgentRecord) -> Outcome {
        let mut passenger = self.own.carried(agent, live);
        loop {
            // Count from before the call. Other agents may start their wait before the response arrives.
            let sent = (self.clock)();
            let record = Lease { sent: Some(Sent::new(&self.instance, sent)), ..record.clone() };
            let mut ops = vec![
                Op::Check(Path::Master, MASTER_VERSION),
                Op::Set(Path::Lease, Record::Lease(record.clone()), hold.version),
            ];
            ops.extend(passenger.clone());
            // Record the attempt first, in case the caller cancels this future.
            hold.pending = Some(Attempt { record, sent, session: live.id });
            self.publish(Some(hold));
            match self.writer.transact(live, &ops).await {
                Outcome::Rejected { path: Path::Agent(_), why, .. } => {
                    debug!(%why, "cannot update the agent record with the lease renewal");
                    passenger = match (passenger, why) {
                        (Some(Op::Set(..)), Refusal::NoNode) => Some(self.own.created(agent)),
                        _ => None,
                    };
                }
                outcome => return outcome,
            }
        }
    }

    async fn renewed(&self, live: &Live, slot: &mut Option<Hold>, outcome: Outcome) -> Renewal {
        let Some(hold) = slot.as_mut() else { return Renewal::NotHeld };
        let Some(attempt) = hold.pending.clone() else { return Renewal::NotHeld };
        match outcome {
            Outcome::Done { .. } => {
                hold.took_effect();
                self.publish(slot.as_ref());
                Renewal::Renewed { took: (self.clock)().since(attempt.sent) }
            }
            Outcome::Rejected { path, why: why @ (Refusal::NoNode | Refusal::BadVersion), .. } => {
                let why = format!("{}: {why}", self.writer.tree.node(&path));
                self.lose(slot, &why);
                Renewal::Lost { why }
            }
            Outcome::Rejected { path, why, .. } => {
                hold.pending = None;
                self.publish(slot.as_ref());
                Renewal::NotDone { why: format!("{}: {why}", self.writer.tree.node(&path)) }
            }
            Outcome::NotDone { why } => {
                hold.pending = None;
                self.publish(slot.as_ref());
                Renewal::NotDone { why }
            }
            Outcome::Unknown { why } => match self.settle(live, slot).await {
                Settled::Ours if slot.as_ref().is_some_and(|hold| hold.last.sent == attempt.sent) => {
                    Renewal::Renewed { took: (self.clock)().since(attempt.sent) }
                }
                Settled::Ours => Renewal::NotDone { why: format!("the renewal was not applied: {why}") },
                Settled::Lost(why) => Renewal::Lost { why },
                Settled::Unknown(_) => Renewal::Unknown { why },
            },
        }
    }

    /// Executes a transaction for the core.
    ///
    /// While we hold the lease, a write to `lease` gets the keeper's version and sequence number, because renewals have
    /// continued since the core's snapshot. On success it acquires, extends or releases the local lease.
    ///
    /// After a lost response the node is read back. If that is inconclusive, usually because the connection is down,
    /// the result is [`Outcome::Unknown`] and the next call resolves it.
    pub async fn commit(&self, write: &Write) -> Outcome {
        if lease_of(&write.ops).is_none() {
            return self.writer.commit(write).await;
        }
        let mut guarded = self.slot.lock().await;
        let Slot { hold: slot, claim } = &mut *guarded;
        let live = match self.writer.link.live() {
            Ok(live) => live,
            Err(why) => return Outcome::NotDone { why },
        };
        match self.pick_up(&live, slot, claim).await {
            Ok(false) => {}
            // The core planned this write without knowing that we hold the lease.
            Ok(true) => {
                return Outcome::NotDone { why: "an earlier transaction already acquired the lease".to_owned() };
            }
            Err(why) => {
                return Outcome::NotDone {
                    why: format!("the outcome of the last lease acquisition is unknown: {why}"),
                };
            }
        }
        match self.settle(&live, slot).await {
            Settled::Ours => {}
            Settled::Lost(why) => return Outcome::NotDone { why: format!("the lease was already lost: {why}") },
            Settled::Unknown(why) => {
                return Outcome::NotDone { why: format!("the outcome of the last lease renewal is unknown: {why}") };
            }
        }
        let mut ops = write.ops.clone();
        let sent = (self.clock)();
        let mark = Sent::new(&self.instance, sent);
        let Some((record, version)) = continued(&mut ops, slot.as_ref(), mark) else {
            return Outcome::NotDone { why: "the lease can only be created or updated".to_owned() };
        };
        let keeps = record.name == self.name && !record.released;
        if !keeps {
            // Stop relying on the lease now. Another server may enable writes before the response arrives.
            self.publish(None);
        }
        let creates = ops.iter().any(|op| matches!(op, Op::Create(Path::Master, _)));
        let session = slot.as_ref().filter(|_| !creates).map_or(live.id, |hold| hold.last.session);
        let attempt = Attempt { record, sent, session };
        // Record the attempt first, in case the caller cancels this future.
        match slot.as_mut() {
            Some(hold) => hold.pending = Some(attempt.clone()),
            None => *claim = keeps.then(|| Claim { attempt: attempt.clone(), version }),
        }
        if keeps {
            // Other agents may see a shorter TTL or failsafe window before the response arrives.
            self.publish(slot.as_ref());
        }
        let outcome = match self.writer.transact(&live, &ops).await {
            Outcome::Unknown { why } => self.read_back(&live, &ops, &attempt.record, version, why).await,
            outcome => outcome,
        };
        debug!(purpose = ?write.purpose, ?outcome, "ZooKeeper write finished");
        match &outcome {
            Outcome::Done { .. } => {
                *slot = keeps.then_some(Hold { last: attempt, version, pending: None });
            }
            Outcome::Rejected { path: Path::Lease, why, .. } if slot.is_some() => {
                self.lose(slot, &format!("lease: {why}"));
            }
            Outcome::Rejected { .. } | Outcome::NotDone { .. } => {
                if let Some(hold) = slot.as_mut() {
                    hold.pending = None;
                }
            }
            // Publish nothing, since a release may have been applied. The next call resolves it.
            Outcome::Unknown { .. } => return outcome,
        }
        *claim = None;
        self.publish(slot.as_ref());
        outcome
    }

    /// Determines the outcome of a transaction that wrote `record` as `version` of the lease.
    async fn read_back(&self, live: &Live, ops: &[Op], record: &Lease, version: i32, why: String) -> Outcome {
        warn!(event = "lease_unknown", why, "no response to a lease update; reading the lease back");
        let found = match live.read_back(&self.writer.tree.node(&Path::Lease)).await {
            Ok(found) => found,
            Err(_) => return Outcome::Unknown { why },
        };
        match found {
            Some((bytes, stat)) if stat.version == version && holds(&bytes, record) => {
                info!(event = "lease_known", "the lease update was applied");
                done(ops)
            }
            // The node still has the previous version, or is still missing, so nothing was written.
            Some((_, stat)) if stat.version == version - 1 => {
                Outcome::NotDone { why: format!("the lease update was not applied: {why}") }
            }
            None if version == 0 => Outcome::NotDone { why: format!("the lease update was not applied: {why}") },
            // Another agent has written since, possibly after our write.
            _ => Outcome::Unknown { why },
        }
    }

    /// Resolves a pending claim and returns whether it acquired the lease. The TTL counts from before the claim was
    /// sent.
    async fn pick_up(&self, live: &Live, slot: &mut Option<Hold>, claim: &mut Option<Claim>) -> Result<bool, String> {
        let Some(Claim { attempt, version }) = claim else { return Ok(false) };
        let found = live.read_back(&self.writer.tree.node(&Path::Lease)).await.map_err(|error| error.to_string())?;
        let ours = found.is_some_and(|(bytes, stat)| stat.version == *version && holds(&bytes, &attempt.record));
        // A claim that is not visible now can no longer be applied. See `settle`.
        let Some(Claim { attempt, version }) = claim.take().filter(|_| ours) else { return Ok(false) };
        info!(event = "lease_known", "lease acquisition confirmed after a lost response");
        *slot = Some(Hold { last: attempt, version, pending: None });
        self.publish(slot.as_ref());
        Ok(true)
    }

    /// Resolves the pending write, if any.
    async fn settle(&self, live: &Live, slot: &mut Option<Hold>) -> Settled {
        let Some(hold) = slot.as_mut() else { return Settled::Ours };
        let Some(pending) = &hold.pending else { return Settled::Ours };
        let why = match live.read_back(&self.writer.tree.node(&Path::Lease)).await {
            Err(why) => return Settled::Unknown(why.to_string()),
            Ok(Some((bytes, stat))) if stat.version == hold.version + 1 && holds(&bytes, &pending.record) => {
                let ours = pending.record.name == self.name && !pending.record.released;
                hold.took_effect();
                if ours {
                    self.publish(slot.as_ref());
                    return Settled::Ours;
                }
                "this agent released the lease".to_owned()
            }
            // The write can no longer be applied. ZooKeeper executes a session's calls in order, and rejects those sent
            // through a server that the session has left.
            Ok(Some((_, stat))) if stat.version == hold.version => {
                hold.pending = None;
                self.publish(slot.as_ref());
                return Settled::Ours;
            }
            Ok(found) => whose(found.as_ref().map(|(bytes, _)| bytes.as_slice())),
        };
        self.lose(slot, &why);
        Settled::Lost(why)
    }

    fn lose(&self, slot: &mut Option<Hold>, why: &str) {
        warn!(event = "lease_lost", why, "lease lost");
        *slot = None;
        self.publish(None);
    }

    fn publish(&self, hold: Option<&Hold>) {
        let held = hold.map(Hold::held);
        // Fencing reads this value. Store it first, so that it never lags behind the core's.
        self.until.store(held.as_ref().map_or(0, |held| held.until.0), Ordering::Release);
        self.held.send_if_modified(|before| {
            let changed = *before != held;
            *before = held;
            changed
        });
    }
}

impl Attempt {
    fn until(&self) -> Moment {
        // Allows for 2% clock drift.
        self.sent + lease_length(Duration::from_millis(self.record.ttl_ms))
    }
}

/// Returns the failsafe window for the next renewal. It cannot shrink before we enable writes: the previous holder may
/// still be in failsafe mode, and our successor must wait for that too.
fn proof_ms(last: &Lease, wanted: Option<Duration>) -> u64 {
    let Some(wanted) = wanted.map(|wanted| u64::try_from(wanted.as_millis()).unwrap_or(u64::MAX)) else {
        return last.proof_ms;
    };
    if last.opened { wanted } else { wanted.max(last.proof_ms) }
}

/// Returns the lease with `pause` and the matching TTL.
fn with_pause(last: &Lease, pause: Option<&PauseTerm>, granted: Duration, now: Moment) -> Lease {
    let ms = |length: Duration| u64::try_from(length.as_millis()).unwrap_or(u64::MAX).min(Lease::FOREVER_MS);
    let (ttl_ms, paused) = match (pause, &last.paused) {
        (Some(pause), _) => (ms(pause.until.until(now).max(granted)), Some(pause.operation.clone())),
        (None, Some(_)) => (ms(granted), None),
        // The granted timeout can change with `session_timeout` or the ensemble's limits. We use the shorter TTL until
        // this write is confirmed ([`Hold::held`]). Other agents use the one they see.
        (None, None) => (ms(granted), None),
    };
    Lease { ttl_ms, paused, ..last.clone() }
}

impl Hold {
    fn held(&self) -> Held {
        let record = &self.last.record;
        // Other agents may already be using a shorter TTL from the pending write.
        let until = self.pending.as_ref().map_or(self.last.until(), |pending| self.last.until().min(pending.until()));
        let smaller =
            self.pending.as_ref().map_or(record.proof_ms, |pending| record.proof_ms.min(pending.record.proof_ms));
        let proof = Duration::from_millis(smaller);
        Held { epoch: record.epoch, until, opened: record.opened, inherited: false, proof }
    }

    fn took_effect(&mut self) {
        if let Some(pending) = self.pending.take() {
            self.last = pending;
            self.version += 1;
        }
    }
}

/// Describes what happened to a lost lease. `node` is `None` if it was deleted.
fn whose(node: Option<&[u8]>) -> String {
    match node.map(decode::<Lease>) {
        Some(Ok(other)) => format!("{} holds the lease in epoch {}", other.name, other.epoch),
        Some(Err(why)) => format!("the lease node was overwritten: {why}"),
        None => "the lease node was deleted".to_owned(),
    }
}

fn lease_of(ops: &[Op]) -> Option<&Lease> {
    ops.iter().find_map(|op| match op {
        Op::Set(Path::Lease, Record::Lease(lease), _) | Op::Create(Path::Lease, Record::Lease(lease)) => Some(lease),
        _ => None,
    })
}

/// Sets the expected version, sequence number and send time of the lease write in `ops`. Returns the record and the
/// node's resulting version.
fn continued(ops: &mut [Op], hold: Option<&Hold>, sent: Sent) -> Option<(Lease, i32)> {
    ops.iter_mut().find_map(|op| match op {
        Op::Set(Path::Lease, Record::Lease(lease), version) => {
            if let Some(hold) = hold {
                *version = hold.version;
                lease.sequence = lease.sequence.max(hold.last.record.sequence + 1);
            }
            lease.sent = Some(sent.clone());
            Some((lease.clone(), *version + 1))
        }
        Op::Create(Path::Lease, Record::Lease(lease)) => {
            lease.sent = Some(sent.clone());
            Some((lease.clone(), 0))
        }
        _ => None,
    })
}

/// Returns whether the node contains exactly this attempt.
fn holds(bytes: &[u8], attempt: &Lease) -> bool {
    decode::<Lease>(bytes).is_ok_and(|lease| lease == *attempt)
}

/// Builds the outcome for `ops` that were confirmed by reading back.
fn done(ops: &[Op]) -> Outcome {
    let (mut created, mut versions) = (Vec::new(), Vec::new());
    for op in ops {
        match op {
            Op::Create(Path::NewLock | Path::NewIncident, _) | Op::Check(..) | Op::Delete(..) => {}
            Op::Create(path, _) => {
                created.push(path.clone());
                versions.push((path.clone(), 0));
            }
            Op::Set(path, _, version) => versions.push((path.clone(), version + 1)),
        }
    }
    Outcome::Done { created, versions }
}
