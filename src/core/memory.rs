//! What the core remembers between two steps: operations that take several of them.
//!
//! Everything here can be lost without danger: what safety needs is read from ZooKeeper and the server each time.
//! Memory only makes the way shorter and measures it. A restarted agent starts with none of it but
//! [`Memory::opened_incarnation`], which the shell keeps in `state_dir`.

use std::collections::BTreeMap;

use super::bounds::Bounds;
use super::degrade::Counters;
use super::fitness::Progress;
use super::gtid::GtidSet;
use super::reason::Reason;
use super::records::{Phases, Topology};
use super::rows::repair::Fault;
use super::time::Moment;
use super::unmanaged::Tracker;

/// The memory of one agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Memory {
    /// A race this agent takes part in.
    pub race: Option<Race>,
    /// A promotion that has claimed `master` and not been finished.
    pub promotion: Option<Promotion>,
    /// When this agent last gave a promotion up because its server could not be made writable, and why it could not.
    pub cannot_open: Option<(Moment, String)>,
    /// A planned switch that this primary carries out.
    pub switch: Option<Switch>,
    /// The incarnation that this agent made or found writable. None for a replica. If the primary is read-only without
    /// our fence, the same incarnation means that an operator set it, and a different one means a restart
    /// (`docs/hazards.md#13-last-writer-lockout`).
    pub opened_incarnation: Option<String>,
    /// Semi-sync replicas outside the sync set. Persisted in `state_dir`.
    pub unmanaged: Tracker,
    /// When this agent last asked to adopt its server as the primary.
    pub adopting: Option<Moment>,
    /// This process has held a lease under which its server took writes.
    pub had_lease: bool,
    /// The last time this agent asked to follow: whom, in which life of the server, when.
    pub follow: Option<FollowAttempt>,
    /// A planned switch has given the role to another server since then: the client connections here are to be ended.
    pub clients_to_end: Option<Moment>,
    /// The old primary, whose agent was lost, until its server is proven read-only: it may still take writes.
    pub unfenced: Option<String>,
    /// Acknowledgements that came and that were missing.
    pub degrade: Counters,
    /// Members of S that acknowledge: whether, since they began to, a marker has been committed while commits waited.
    pub marked: BTreeMap<String, Marker>,
    /// Members of S that cannot be counted on, and since when.
    pub missed: BTreeMap<String, Moment>,
    /// Since when enough members of S in other rooms acknowledge.
    pub elsewhere: Option<Moment>,
    /// The member that has confirmed that it acknowledges nothing more, and since when that is known here.
    pub confirmed: Option<(String, Moment)>,
    /// Members of S whose servers live anew, until they are counted on again.
    pub anew: BTreeMap<String, Anew>,
    /// Members whose agents say nothing of their servers, and since when.
    pub quiet: BTreeMap<String, Moment>,
    /// Members of S whose agents are gone, and since when.
    pub absent: BTreeMap<String, Moment>,
    /// The member that this primary is shutting out.
    pub shutting_out: Option<ShuttingOut>,
    /// The epoch in which this primary looks for members that are locked out and nobody has recorded, and since when.
    pub finding_locked: Option<(u64, Moment)>,
    /// How many acknowledgements commits are made to wait for, before that is recorded.
    pub setting: Option<Setting>,
    /// Semi-sync's plugins are missing on our server, and are to be loaded.
    pub loading: Option<Loading>,
    /// The version of `topology` that this process last replaced by one that says degraded: no earlier write of ours can land on
    /// what stands there since.
    pub degraded_over: Option<i32>,
    /// The version of `topology` on which the end of being degraded was last recorded; it may land late.
    pub restored_over: Option<i32>,
    /// When what this replica has received was last seen to grow.
    pub growth: Growth,
    /// Since when nothing can be received here, by our own doing.
    pub frozen: Frozen,
    /// The primary that renews no more, as looked at before its lease ends.
    pub early: Option<Early>,
    /// Since when this primary has been writing on acknowledgements alone; none once its lease holds again.
    pub on_acknowledgements: Option<Moment>,
    /// When our lease held again after that.
    pub resumed: Option<Moment>,
    /// The present epoch as it was first seen opened: `failover.cooldown` counts from it.
    pub opened_epoch: Option<OpenedEpoch>,
    /// The last epoch in which our server was the primary and was read as such.
    pub led_in: Option<u64>,
    /// The pause that our lease is to carry.
    pub pause: Option<PauseTerm>,
    /// `failover.mode: observe` with nothing adopted yet: the roles as they would be adopted.
    pub assumed: Option<Topology>,
    /// The attempt to copy another server's data that was asked for last.
    pub copying: Option<Attempt>,
    /// Since when the last attempt is known to be broken off.
    pub broken: Option<Moment>,
    /// Since when `rejoin` is to point this server at the primary.
    pub rejoining: Option<Moment>,
    /// A replica that is being mended.
    pub repair: Option<Repair>,
    /// A mysqld whose unit is to be started (`mysql.service_unit`).
    pub restart: Option<Restart>,
    /// What this replica's threads have come to.
    pub progress: Progress,
    /// What our server holds and the primary is not known to have, and whether that has been compared.
    pub compared: Option<Compared>,
    /// When this replica last tried to commit its no-ops on the primary.
    pub reconciled_at: Option<Moment>,
    /// Transactions that our server alone holds, as they were last seen.
    pub diverged: Option<Diverged>,
}

/// A replica that is being mended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// What is wrong.
    pub fault: Fault,
    /// How often it was tried, and when it is next.
    pub bounds: Bounds,
}

/// A mysqld that our own hand has ended and nobody has started again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restart {
    /// Since when that is seen here.
    pub since: Moment,
    /// How often its unit was started, and when it is next.
    pub bounds: Bounds,
}

/// Transactions that the primary was not known to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// Which.
    pub extra: GtidSet,
    /// When the comparison with the primary's server was first asked for.
    pub asked: Moment,
    /// When it had come to its end.
    pub ended: Option<Moment>,
}

/// Transactions that our server alone holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diverged {
    /// Which.
    pub extra: GtidSet,
    /// Since when they are known here.
    pub since: Moment,
    /// The incident is written: once for each set.
    pub told: bool,
}

/// An attempt to copy another server's data, and when it was first asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The wish's name.
    pub operation: String,
    /// 1 for the first.
    pub number: u32,
    /// When.
    pub asked: Moment,
}

/// An epoch in which a server took writes, as first seen by this agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedEpoch {
    /// The epoch.
    pub epoch: u64,
    /// Who took writes.
    pub primary: String,
    /// When this agent first saw it, on its own clock.
    pub at: Moment,
    /// It began with a failover that nobody had asked for, to another server than the one before.
    pub failover: bool,
}

/// A member whose accounts are being locked here. What an earlier term did proves nothing in this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShuttingOut {
    /// The member.
    pub member: String,
    /// The epoch.
    pub epoch: u64,
    /// When it was first asked for, recorded as about to be done.
    pub asked: Moment,
}

/// A commit that makes a sync set member acknowledge what it received before it enabled semi-sync
/// (`docs/hazards.md#16-stuck-commits`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// Since when it has been asked for, or when it was sent.
    pub at: Moment,
    /// Sent, or not needed: no commit waited.
    pub sent: bool,
    /// How many have come to nothing since commits began to wait.
    pub before: u32,
}

/// A sync set member whose incarnation differs from the recorded one (`docs/hazards.md#7-relay-log-loss`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anew {
    /// That life.
    pub life: String,
    /// When this agent first knew of it.
    pub since: Moment,
    /// What had been executed here before the first heartbeat that was sent after that and acknowledged.
    pub watermark: Option<GtidSet>,
}

/// A change of the number of acknowledgements that commits wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// The number; 0: none.
    pub count: u32,
    /// When it was first asked for.
    pub asked: Moment,
    /// In force since then at the latest: the reading that showed it was asked for then.
    pub since: Option<Moment>,
}

/// Semi-sync's plugins that are to be loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loading {
    /// Since when the present try is asked for; none between two tries.
    pub asked: Option<Moment>,
    /// How often it was tried, and when it is next.
    pub bounds: Bounds,
}

/// Since when the IO thread has certainly been stopped: from the first [`super::action::MysqlAction::StopIo`] that came to its
/// end after the last action that may have started it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Frozen {
    /// Since when, and in which life of the server.
    pub since: Option<(Moment, String)>,
    /// When an action that may start it was asked for last. What ended before says nothing.
    pub thawed: Option<Moment>,
}

/// A lease that is not renewed: whether its holder's server still answers us.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Early {
    /// The version of `lease` that has been standing there.
    pub lease: i32,
    /// When its holder's server was to be reached last.
    pub asked: Moment,
    /// How many looks in a row before that have found nobody.
    pub missed: u32,
    /// It did not answer: nothing is received from it any more under this lease.
    pub silent: bool,
    /// That was found without a session: it ends without one, too.
    pub blind: bool,
}

/// A pause that the lease carries from the next renewal on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseTerm {
    /// Its operation id.
    pub operation: String,
    /// When it ends by itself.
    pub until: Moment,
}

/// A race for `master`.
#[derive(Debug, Clone, PartialEq)]
pub struct Race {
    /// When this agent noticed that there is no primary.
    pub noticed: Moment,
    /// What it noticed.
    pub cause: Reason,
    /// Who took writes before.
    pub from: Option<String>,
    /// When it led with enough votes.
    pub led: Option<Moment>,
    /// What it had received then.
    pub received: GtidSet,
    /// When it had applied everything.
    pub caught_up: Option<Moment>,
    /// What the last primary had acknowledged as far as is known: what of it is missing here is lost.
    pub expected: GtidSet,
    /// The latest claim: when it was asked for and until when the lease it replaces may be in use.
    pub claim: Option<Claim>,
    /// When another candidate's transactions were last to be fetched.
    pub fetching: Option<Moment>,
    /// Since when the old primary, whose lease is paused, is to be proven read-only before the claim.
    pub proving: Option<Moment>,
    /// It was.
    pub proven: bool,
    /// The lock that it gave up to go to the end of the queue, and when. As long as that stands it was not done: a busy lane drops a write.
    pub requeued: Option<(i64, Moment)>,
    /// How many others could have led then.
    pub rivals: usize,
    /// The voters with more transactions that we yielded to, each with the sequence of the lock we withdrew.
    /// `None` for a voter that was ahead but not eligible.
    pub yielded_to: BTreeMap<String, Option<i64>>,
    /// When the old primary was to be made read-only over the network before this agent freezes.
    pub closing: Option<Moment>,
}

/// A claim that was asked for. The transaction names the exact version of `lease` it replaces, so if it succeeds,
/// the wait computed from that version is the right one; a later attempt replaces a later version and waits longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// When it was asked for.
    pub at: Moment,
    /// Until when its holder may take writes, by the lease or by acknowledgements; past for a released one.
    pub wait_until: Moment,
    /// Until when the replaced lease itself may be in use: from then on that holder can open nothing any more.
    pub lease_over: Moment,
    /// Its holder had given it up, which it does only where its server is proven read-only.
    pub released: bool,
}

/// A promotion under way or just finished.
#[derive(Debug, Clone, PartialEq)]
pub struct Promotion {
    /// Its epoch.
    pub epoch: u64,
    /// Why.
    pub cause: Reason,
    /// Who took writes before.
    pub from: Option<String>,
    /// What this server had received when it led.
    pub received: GtidSet,
    /// What the last primary had acknowledged as far as is known.
    pub expected: GtidSet,
    /// The server stays read-only until then.
    pub wait_until: Moment,
    /// When the replaced lease is over. What is left of the wait then is for acknowledgements.
    pub lease_over: Moment,
    /// Its holder had given it up: nobody else says that the old server is read-only.
    pub released: bool,
    /// When the newest heartbeat that this server had was written, moved to our own clock; none where none is known.
    pub heartbeat: Option<Moment>,
    /// The end of the last finished phase.
    pub last: Moment,
    /// Durations so far.
    pub phases: Phases,
    /// When the old primary was first to be fenced over the network.
    pub remote_fence: Option<Moment>,
    /// Which phases have ended.
    pub reached: Reached,
}

/// How far a promotion has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reached {
    /// `master` is ours.
    Claimed,
    /// The old lease cannot be in use any more.
    Waited,
    /// The server takes writes.
    Opened,
}

/// A planned switch, as the primary that gives its role away.
#[derive(Debug, Clone, PartialEq)]
pub struct Switch {
    /// The request's operation id.
    pub operation: String,
    /// To whom.
    pub to: String,
    /// When it was first seen.
    pub started: Moment,
    /// Past this everything is undone.
    pub deadline: Moment,
    /// Since when this try to become read-only is being prepared.
    pub preparing: Option<Moment>,
    /// When the server was asked to become read-only.
    pub closing: Option<Moment>,
    /// The last try to become read-only, where it has failed.
    pub failed: Option<FailedClose>,
}

/// A try to become read-only for a planned switch that came to nothing.
#[derive(Debug, Clone, PartialEq)]
pub struct FailedClose {
    /// Why, in words.
    pub why: String,
    /// How many such tries have held writes up so far.
    pub tries: u32,
    /// Not before then is it tried again: writes go on meanwhile.
    pub again: Moment,
}

/// An attempt to follow.
#[derive(Debug, Clone, PartialEq)]
pub struct FollowAttempt {
    /// Whom.
    pub source: String,
    /// In which life of the server.
    pub incarnation: String,
    /// When.
    pub at: Moment,
    /// Replication was seen running since: the attempt alone says nothing, a busy lane may have dropped it.
    pub ran: bool,
}

impl FollowAttempt {
    /// Replication from there was seen running in this life of the server.
    #[must_use]
    pub fn ran_from(&self, source: &str, life: &str) -> bool {
        self.ran && self.source == source && self.incarnation == life
    }
}

/// When the received set was last seen to grow: a sign of life of whoever writes, on our own clock.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Growth {
    seen: Option<(GtidSet, Moment)>,
    grew: Option<Moment>,
}

impl Growth {
    /// Takes note of a reading; `at` is when it was asked for.
    pub fn note(&mut self, received: impl FnOnce() -> GtidSet, at: Moment) {
        if self.seen.as_ref().is_some_and(|(_, seen)| *seen >= at) {
            return;
        }
        let received = received();
        if self.seen.as_ref().is_some_and(|(before, _)| *before != received) {
            self.grew = Some(at);
        }
        self.seen = Some((received, at));
    }

    /// When; none where that was not seen since the agent started.
    #[must_use]
    pub fn grew(&self) -> Option<Moment> {
        self.grew
    }
}
