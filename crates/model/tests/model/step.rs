//! The model's transitions.
//!
//! Each step is a function that returns the next state if the step is enabled. Agents decide on ZooKeeper's current
//! state, but their transactions may be applied later or never. This models stale reads.

use std::fmt;

use stateright::{Model, Property};

use crate::invariants;
use crate::rules::Scope;
use crate::world::{Server, World, servers};
use crate::{election, ensemble, faults, mysql, proof, role, symmetry, sync_set, time, unmanaged};

/// A state transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// All clocks advance by one tick.
    Tick,
    Of(Server, What),
}

/// What happens at one server or its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum What {
    // ZooKeeper
    Land,
    LandLate,
    Answer,
    // mysqld
    Write,
    Receive,
    Acknowledged,
    Apply,
    Restart,
    // the holder of `master`
    Renew,
    CheckEnableWrites,
    EnableWrites,
    Publish,
    DisableWrites,
    WritesDisabled,
    Release,
    Undo,
    Yield,
    DropStray,
    // the others
    ClearPrimary,
    StopIo,
    StopIoEarly,
    Vote,
    Prepare,
    Claim,
    Withdraw,
    Replicate,
    AttachEarly,
    // sync set changes
    Add,
    Remove,
    RecordIncarnation,
    Intend,
    ReadTopology,
    Enable,
    Disable,
    // the failsafe
    HeartbeatSent,
    HeartbeatReceived,
    HeartbeatDone,
    ReclaimMaster,
    FenceOld,
    Unmanaged(unmanaged::Event),
    // faults
    Crash,
    PowerLost,
    Pause,
    Thaw,
    Expire,
    GiveUp,
}

/// Ordered by priority in a fault-free run (see `invariants::heals`).
pub(crate) const ALL: &[What] = &[
    What::Thaw,
    What::Restart,
    What::Land,
    What::LandLate,
    What::Answer,
    What::Yield,
    What::Acknowledged,
    What::Apply,
    What::HeartbeatReceived,
    What::HeartbeatDone,
    What::HeartbeatSent,
    What::WritesDisabled,
    What::CheckEnableWrites,
    What::EnableWrites,
    What::Publish,
    What::Add,
    What::RecordIncarnation,
    What::DropStray,
    What::ReclaimMaster,
    What::ClearPrimary,
    What::StopIo,
    What::Withdraw,
    What::Vote,
    What::Prepare,
    What::Claim,
    What::Replicate,
    What::Intend,
    What::ReadTopology,
    What::Enable,
    What::Receive,
    What::Renew,
    What::Write,
    What::AttachEarly,
    What::StopIoEarly,
    What::FenceOld,
    What::DisableWrites,
    What::Release,
    What::Undo,
    What::Disable,
    What::Remove,
    What::Crash,
    What::PowerLost,
    What::Pause,
    What::Expire,
    What::GiveUp,
];

impl What {
    /// Returns whether the recovery check skips this step, as it does faults and client or operator requests.
    pub(crate) fn is_optional(self) -> bool {
        use What::{
            AttachEarly, Crash, Disable, DisableWrites, Expire, FenceOld, GiveUp, Pause, PowerLost, Release, Remove,
            StopIoEarly, Undo, Write,
        };
        matches!(
            self,
            Write
                | AttachEarly
                | StopIoEarly
                | FenceOld
                | DisableWrites
                | Release
                | Undo
                | Disable
                | Remove
                | Crash
                | PowerLost
                | Pause
                | Expire
                | GiveUp
        )
    }
}

impl Scope {
    /// Returns the state after `step`, or `None` if the step is not enabled.
    pub(crate) fn after(&self, world: &World, step: Step) -> Option<World> {
        let (server, what) = match step {
            Step::Tick => return time::tick(self, world),
            Step::Of(server, what) => (server, what),
        };
        // A suspended host does nothing, but its requests in flight still arrive.
        if world.host(server).frozen && !matches!(what, What::Land | What::LandLate | What::Thaw | What::Expire) {
            return None;
        }
        match what {
            What::Land => ensemble::land(self, world, server),
            What::LandLate => ensemble::land_late(self, world, server),
            What::Answer => ensemble::answer(self, world, server),
            What::Write => mysql::write(self, world, server),
            What::Receive => mysql::receive(self, world, server),
            What::Acknowledged => mysql::acknowledged(self, world, server),
            What::Apply => mysql::apply(world, server),
            What::Restart => mysql::restart(self, world, server),
            What::Renew => role::renew(self, world, server),
            What::CheckEnableWrites => role::check_enable_writes(self, world, server),
            What::EnableWrites => role::enable_writes(self, world, server),
            What::Publish => role::publish(self, world, server),
            What::DisableWrites => role::disable_writes(self, world, server),
            What::WritesDisabled => role::writes_disabled(world, server),
            What::Release => role::release(self, world, server),
            What::Undo => role::undo(self, world, server),
            What::Yield => role::step_down(self, world, server),
            What::DropStray => role::drop_stray(self, world, server),
            What::ClearPrimary => election::clear_primary(self, world, server),
            What::StopIo => election::stop_io_for_election(self, world, server),
            What::StopIoEarly => proof::stop_io_early(self, world, server),
            What::Vote => election::vote(self, world, server),
            What::Prepare => election::prepare(self, world, server),
            What::Claim => election::claim(self, world, server),
            What::Withdraw => election::withdraw(self, world, server),
            What::Replicate => election::replicate(self, world, server),
            What::AttachEarly => election::attach_early(self, world, server),
            What::Add => sync_set::add(self, world, server),
            What::Remove => sync_set::remove(self, world, server),
            What::RecordIncarnation => election::record_incarnation(self, world, server),
            What::Intend => sync_set::intend(self, world, server),
            What::ReadTopology => sync_set::read_topology(self, world, server),
            What::Enable => sync_set::enable(self, world, server),
            What::Disable => sync_set::disable(self, world, server),
            What::HeartbeatSent => proof::heartbeat_sent(self, world, server),
            What::HeartbeatReceived => proof::heartbeat_received(world, server),
            What::HeartbeatDone => proof::heartbeat_done(self, world, server),
            What::ReclaimMaster => proof::reclaim_master(self, world, server),
            What::FenceOld => proof::fence_old(self, world, server),
            What::Unmanaged(event) => unmanaged::step(self, world, server, event),
            What::Crash => faults::crash(self, world, server),
            What::PowerLost => faults::power(self, world, server),
            What::Pause => faults::pause(self, world, server),
            What::Thaw => faults::thaw(self, world, server),
            What::Expire => faults::expire(self, world, server),
            What::GiveUp => faults::give_up(self, world, server),
        }
    }
}

impl Model for Scope {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::new(self.lease, self.faults);
        world.host_mut(0).unmanaged = self.unmanaged.then(Default::default);
        vec![world]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        for what in ALL.iter().chain(unmanaged::STEPS.iter().filter(|_| self.unmanaged)) {
            steps.extend(servers().map(|server| Step::Of(server, *what)));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let next = self.after(world, step)?;
        Some(if self.symmetry {
            symmetry::representative(&next)
        } else {
            next
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        invariants::all(self)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (server, what) = match self {
            Step::Tick => return write!(f, "time passes"),
            Step::Of(server, what) => (server + 1, what),
        };
        let text = match what {
            What::Land => "its transaction reaches ZooKeeper",
            What::LandLate => "its timed-out transaction reaches ZooKeeper",
            What::Answer => "gets the answer",
            What::Write => "a client writes",
            What::Receive => "receives",
            What::Acknowledged => "gets enough acknowledgements: commits return OK",
            What::Apply => "applies what it has received",
            What::Restart => "mysqld is started again",
            What::Renew => "sends a renewal of the lease",
            What::CheckEnableWrites => "checks that it may enable writes",
            What::EnableWrites => "enables writes",
            What::Publish => "is published in topology",
            What::DisableWrites => "requests read-only (switchover)",
            What::WritesDisabled => "read-only takes effect",
            What::Release => "releases the lease",
            What::Undo => "rolls back its switchover and enables writes, without master",
            What::Yield => "sees that it lost the role: sets read-only",
            What::DropStray => "removes a master node that it has no lease for",
            What::ClearPrimary => "clears the primary in topology",
            What::StopIo => "sees no primary: stops its IO thread",
            What::StopIoEarly => "sees the lease unchanged for T - P: stops its IO thread early",
            What::Vote => "sends its vote",
            What::Prepare => "applies and fetches the transactions of the counted votes",
            What::Claim => "sends its claim",
            What::Withdraw => "withdraws its lock",
            What::Replicate => "replicates from the holder of master",
            What::AttachEarly => "replicates from the other replica, the target of a switchover",
            What::Add => "adds a member to the sync set",
            What::RecordIncarnation => "has caught up in a new incarnation: its vote counts again",
            What::Remove => "sends the removal of a sync set member",
            What::Intend => "publishes its intent to acknowledge",
            What::ReadTopology => "reads that it is in the sync set",
            What::Enable => "acknowledges from now on",
            What::Disable => "stops acknowledging, restarts its IO thread and publishes that",
            What::HeartbeatSent => "commits a heartbeat",
            What::HeartbeatReceived => "acknowledges the heartbeat",
            What::HeartbeatDone => "its heartbeat returns acknowledged",
            What::FenceOld => "makes the old primary read-only over the network",
            What::ReclaimMaster => "sends a transaction that takes master back",
            What::Unmanaged(event) => return write!(f, "db{server}: unmanaged replica: {event:?}"),
            What::Crash => "FAULT: mysqld is killed",
            What::PowerLost => "FAULT: the host loses power and its unapplied transactions",
            What::Pause => "FAULT: the host is paused",
            What::Thaw => "the host resumes",
            What::Expire => "FAULT: ZooKeeper expires its session",
            What::GiveUp => "FAULT: its transaction times out",
        };
        write!(f, "db{server}: {text}")
    }
}
