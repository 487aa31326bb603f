//! Generates the fault schedule from the seed, so that a run can be repeated.
//!
//! Each round starts and ends with a stable cluster. A fault targets a numbered host or the current primary. Which host
//! is the primary depends on timing, but the plan does not.
//!
//! Every second round is a scenario. The scenarios are shuffled, and none repeats before all have been played.

use std::fmt;
use std::time::Duration;

use fixtures::rng::Rng;
use support::{Direction, Kind};

use super::shutdown::Shutdown;
use super::workload::Job;

/// The kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// SIGKILL, and started again afterwards.
    Kill(Kind),
    /// SIGSTOP, and SIGCONT afterwards.
    Freeze(Kind),
    /// SIGTERM, and started again afterwards.
    Stop(Kind),
    /// Shuts mysqld down, and starts it again afterwards.
    ShutDown(Shutdown),
    /// Shuts down the replicas and then the primary. The primary starts last, after the fault's length.
    ShutDownCluster(Shutdown),
    /// Kills mysqld on every host but the target.
    KillReplicas,
    /// Kills mysqld, the agent and the guard. They start again afterwards, without their data.
    LoseDisk,
    /// Suspends the host's agent and guard together.
    FreezeWatchers,
    /// Powers off the host.
    KillHost,
    /// Powers off the host's zone.
    KillZone,
    /// Suspends the whole host, like a paused VM.
    FreezeHost,
    /// Disconnects the host from the network.
    CutHost,
    /// Blocks traffic between the agent and ZooKeeper.
    CutZookeeper,
    /// Blocks ZooKeeper traffic in one direction.
    CutZookeeperOneWay(Direction),
    /// Blocks MySQL traffic between the host and one peer.
    CutMysql,
    /// Blocks MySQL traffic with one peer in one direction.
    CutMysqlOneWay(Direction),
    /// Blocks MySQL traffic between the host and all others.
    CutMysqlAll,
    /// `FLUSH TABLES WITH READ LOCK`.
    ReadLock,
    /// `LOCK INSTANCE FOR BACKUP`.
    InstanceLock,
    /// Repeatedly kills the agents' connections to the server.
    KillConnections,
    /// Exhausts `max_connections`.
    TakeConnections,
    /// `STOP REPLICA SQL_THREAD`.
    StopApplier,
    /// `STOP REPLICA IO_THREAD`.
    StopReceiver,
    /// Changes the agents' password in MySQL, and later in their configuration.
    RotatePassword,
    /// Fills the server's data disk.
    FillDisk,
    /// Runs `promote` without a target.
    Promote,
    /// Runs `pause` for the fault's duration.
    Pause,
    /// Suspends all ZooKeeper servers.
    FreezeEnsemble,
}

impl FaultKind {
    /// Returns the name used in the report.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Kill(kind) => format!("kill {kind:?}").to_lowercase(),
            Self::Freeze(kind) => format!("freeze {kind:?}").to_lowercase(),
            Self::Stop(kind) => format!("stop {kind:?}").to_lowercase(),
            Self::ShutDown(how) => format!("stop mysqld with {}", how.name()),
            Self::ShutDownCluster(how) => format!("stop cluster with {}", how.name()),
            Self::KillReplicas => "kill all replicas".into(),
            Self::LoseDisk => "lose disk".into(),
            Self::FreezeWatchers => "freeze agent and guard".into(),
            Self::KillHost => "kill host".into(),
            Self::KillZone => "kill zone".into(),
            Self::FreezeHost => "freeze host".into(),
            Self::CutHost => "cut host".into(),
            Self::CutZookeeper => "cut zookeeper".into(),
            Self::CutZookeeperOneWay(way) => format!("cut zookeeper {way:?}").to_lowercase(),
            Self::CutMysql => "cut mysql".into(),
            Self::CutMysqlOneWay(way) => format!("cut mysql {way:?}").to_lowercase(),
            Self::CutMysqlAll => "cut mysql from all".into(),
            Self::ReadLock => "read lock".into(),
            Self::InstanceLock => "instance lock".into(),
            Self::KillConnections => "kill connections".into(),
            Self::TakeConnections => "take connections".into(),
            Self::StopApplier => "stop applier".into(),
            Self::StopReceiver => "stop receiver".into(),
            Self::RotatePassword => "rotate password".into(),
            Self::FillDisk => "fill disk".into(),
            Self::Promote => "promote".into(),
            Self::Pause => "pause".into(),
            Self::FreezeEnsemble => "freeze ensemble".into(),
        }
    }

    /// Returns true if this fault must not change any role (`docs/internals/protocol.md#guarantees`).
    pub(crate) fn changes_no_role(self) -> bool {
        match self {
            Self::Kill(kind) | Self::Freeze(kind) => [Kind::Guard, Kind::Zookeeper].contains(&kind),
            Self::ReadLock
            | Self::InstanceLock
            | Self::KillConnections
            | Self::TakeConnections
            | Self::StopApplier
            | Self::StopReceiver
            | Self::RotatePassword
            | Self::Pause => true,
            _ => false,
        }
    }
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// The current or most recent primary.
    Primary,
    /// One of the other hosts, counted from 0.
    Replica(u8),
    /// On db`n`.
    Host(u8),
}

/// One fault.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// The kind of fault.
    pub(crate) what: FaultKind,
    /// The target.
    pub(crate) place: Place,
    /// The other end of a partial partition, as an offset from the target host.
    pub(crate) peer: u8,
    /// The delay before the fault starts.
    pub(crate) after: Duration,
    /// The duration.
    pub(crate) length: Duration,
}

impl Fault {
    /// Returns whether the primary is down for much longer than the lease TTL (4 s), so a failover is expected.
    pub(crate) fn outlasts_the_lease(&self) -> bool {
        let away = matches!(
            self.what,
            FaultKind::Kill(Kind::Mysqld) | FaultKind::KillHost | FaultKind::FreezeHost | FaultKind::CutHost
        );
        away && self.place == Place::Primary && self.length > Duration::from_secs(10)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = match self.place {
            Place::Primary => "the primary".to_owned(),
            Place::Replica(_) => "a replica".to_owned(),
            Place::Host(number) => format!("db{number}"),
        };
        let name = self.what.name();
        write!(
            out,
            "{name} at {place}, {:.1} s from {:.1} s",
            self.length.as_secs_f64(),
            self.after.as_secs_f64()
        )
    }
}

/// A round's faults.
pub(crate) type Round = Vec<Fault>;

/// Returns whether these faults may change a role. Losing several ZooKeeper servers at once also counts.
pub(crate) fn may_change_a_role(faults: &[Fault]) -> bool {
    let members = [FaultKind::Kill(Kind::Zookeeper), FaultKind::Freeze(Kind::Zookeeper)];
    let of_members = faults.iter().filter(|fault| members.contains(&fault.what)).count();
    of_members > 1 || faults.iter().any(|fault| !fault.what.changes_no_role())
}

/// Other faults wait this long for a pause to take effect.
const IN_FORCE: Duration = Duration::from_secs(3);

/// A group of scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Group {
    /// Each way to stop one mysqld, on the primary and on a replica.
    Stops,
    /// Shutdowns of the whole cluster.
    Cluster,
    /// The loss of one disk, alone and during other faults.
    Disks,
}

/// The plan of a seed, round by round.
pub(crate) struct Plan {
    chance: Rng,
    hosts: u8,
    only: Option<Group>,
    /// The scenarios that remain before any repeats.
    scenarios: Vec<Round>,
    played_all: bool,
    scenario_is_next: bool,
}

impl Plan {
    /// Creates the plan for a cluster of `hosts` hosts.
    pub(crate) fn new(seed: u64, hosts: u8, only: Option<Group>) -> Self {
        Self {
            chance: Rng::new(seed),
            hosts,
            only,
            scenarios: Vec::new(),
            played_all: false,
            scenario_is_next: false,
        }
    }

    /// Returns whether every scenario has had a round.
    pub(crate) fn played_all(&self) -> bool {
        self.played_all
    }

    /// Returns the next round. It loses at most one disk.
    pub(crate) fn round(&mut self) -> Round {
        let is_scenario = self.scenario_is_next || self.only.is_some();
        self.scenario_is_next = !is_scenario;
        if !is_scenario {
            return self.random_round();
        }

        if self.scenarios.is_empty() {
            self.scenarios = match self.only {
                Some(Group::Stops) => self.stops(),
                Some(Group::Cluster) => self.cluster_stops(),
                Some(Group::Disks) => self.disk_losses(),
                None => [self.stops(), self.cluster_stops(), self.disk_losses()].concat(),
            };
        }

        let remaining = u8::try_from(self.scenarios.len()).expect("below 256");
        let index = usize::from(self.small(remaining));
        self.played_all |= remaining == 1;
        self.scenarios.swap_remove(index)
    }

    fn stops(&mut self) -> Vec<Round> {
        let mut rounds = Vec::new();
        for place in [Place::Primary, self.replica()] {
            rounds.push(vec![self.fault_at(FaultKind::Kill(Kind::Mysqld), place)]);
            for how in self.shutdowns() {
                rounds.push(vec![self.fault_at(FaultKind::ShutDown(how), place)]);
            }
        }
        rounds
    }

    fn cluster_stops(&mut self) -> Vec<Round> {
        let mut rounds = Vec::new();
        for how in [Shutdown::Statement, Shutdown::Signal] {
            let mut stop = self.fault_at(FaultKind::ShutDownCluster(how), Place::Primary);
            // Long enough for the replicas to elect a primary.
            stop.length = self.milliseconds(15_000, 25_000);
            rounds.push(vec![stop]);
        }
        rounds
    }

    fn disk_losses(&mut self) -> Vec<Round> {
        let mut rounds = Vec::new();
        for place in [Place::Primary, self.replica()] {
            rounds.push(vec![self.fault_at(FaultKind::LoseDisk, place)]);
            rounds.push(self.disk_loss_without_replicas(place));
            rounds.push(self.disk_loss_during_random_round(place));
        }
        rounds
    }

    /// A primary that stopped waiting for its replicas would have the only copy of many writes by the time of the loss.
    fn disk_loss_without_replicas(&mut self, place: Place) -> Round {
        let mut loss = self.fault_at(FaultKind::LoseDisk, place);
        loss.after = self.milliseconds(31_000, 36_000);

        let mut outage = self.fault_at(FaultKind::KillReplicas, Place::Primary);
        outage.length = loss.after + self.milliseconds(1000, 5000);
        vec![outage, loss]
    }

    fn disk_loss_during_random_round(&mut self, place: Place) -> Round {
        let mut round = self.random_round();
        let other = round.iter().find(|fault| fault.what != FaultKind::Pause);
        let other = other.expect("a pause comes with another fault");

        let mut loss = self.fault_at(FaultKind::LoseDisk, place);
        loss.after = other.after + other.length * u32::from(self.small(100)) / 100;
        round.push(loss);
        round
    }

    /// Returns a fault that starts with its round.
    fn fault_at(&mut self, what: FaultKind, place: Place) -> Fault {
        Fault {
            what,
            place,
            peer: 1,
            after: Duration::ZERO,
            length: self.length(),
        }
    }

    fn replica(&mut self) -> Place {
        Place::Replica(self.small(self.hosts - 1))
    }

    fn shutdowns(&mut self) -> [Shutdown; 4] {
        let interrupted = Shutdown::Interrupted(self.milliseconds(20, 2500));
        [Shutdown::Signal, Shutdown::Statement, Shutdown::Prestop, interrupted]
    }

    /// Returns a time that is shorter than, close to, or much longer than the 4 s session timeout.
    fn length(&mut self) -> Duration {
        match self.chance.between(0, 3) {
            0 => self.milliseconds(100, 2500),
            1 => self.milliseconds(2500, 6000),
            _ => self.milliseconds(6000, 25_000),
        }
    }

    fn milliseconds(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.chance.between(low, high))
    }

    /// Returns one to three faults. A pause tests nothing alone, so it always gets another fault.
    fn random_round(&mut self) -> Round {
        let count = match self.chance.between(0, 10) {
            0..=5 => 1,
            6..=7 => 2,
            _ => 3,
        };
        let mut round: Round = Vec::new();
        while round.len() < count || round.iter().all(|fault| fault.what == FaultKind::Pause) {
            let fault = self.fault(round.is_empty());
            // Skip duplicates.
            if !round
                .iter()
                .any(|other| other.what == fault.what && other.place == fault.place)
            {
                round.push(fault);
            }
        }
        if round.iter().any(|fault| fault.what == FaultKind::Pause) {
            let others = round.iter_mut().filter(|fault| fault.what != FaultKind::Pause);
            others.for_each(|fault| fault.after += IN_FORCE);
        }
        round
    }

    /// The next round's job, and how long it runs before the faults begin.
    pub(crate) fn job(&mut self) -> (Job, Duration) {
        (
            Job::random(&mut self.chance),
            Duration::from_millis(self.chance.between(0, 3000)),
        )
    }

    fn fault(&mut self, first: bool) -> Fault {
        let what = self.what();
        let at_primary = match what {
            // Only the primary accepts `ALTER USER`.
            FaultKind::RotatePassword => true,
            // A fixed target allows one pause per round. A second would replace the first.
            FaultKind::Pause => true,
            // These have no effect on a primary.
            FaultKind::StopApplier | FaultKind::StopReceiver => false,
            _ => self.chance.percent(60),
        };
        let place = match at_primary {
            true => Place::Primary,
            false => Place::Host(1 + self.small(self.hosts)),
        };
        let after = if first || what == FaultKind::Pause {
            0
        } else {
            self.chance.between(0, 4000)
        };
        let length = if what == FaultKind::Pause {
            // Long enough that an unpaused cluster would fail over.
            self.milliseconds(20_000, 30_000)
        } else {
            self.length()
        };
        Fault {
            what,
            place,
            peer: 1 + self.small(self.hosts - 1),
            after: Duration::from_millis(after),
            length,
        }
    }

    fn small(&mut self, below: u8) -> u8 {
        u8::try_from(self.chance.between(0, u64::from(below))).expect("below 256")
    }

    fn what(&mut self) -> FaultKind {
        let way = if self.chance.percent(50) {
            Direction::In
        } else {
            Direction::Out
        };
        let program = match self.chance.between(0, 10) {
            0..=3 => Kind::Mysqld,
            4..=6 => Kind::Agent,
            7 => Kind::Guard,
            _ => Kind::Zookeeper,
        };
        match self.chance.between(0, 112) {
            0..=17 => FaultKind::Kill(program),
            18..=30 => FaultKind::Freeze(program),
            31..=32 => FaultKind::FreezeWatchers,
            33..=37 => FaultKind::Stop(Kind::Agent),
            38..=41 => FaultKind::KillHost,
            42..=43 => FaultKind::KillZone,
            44..=50 => FaultKind::FreezeHost,
            51..=55 => FaultKind::CutHost,
            56..=61 => FaultKind::CutZookeeper,
            62..=65 => FaultKind::CutZookeeperOneWay(way),
            66..=69 => FaultKind::CutMysql,
            70..=72 => FaultKind::CutMysqlOneWay(way),
            73..=75 => FaultKind::CutMysqlAll,
            76..=78 => FaultKind::ReadLock,
            79..=80 => FaultKind::InstanceLock,
            81..=82 => FaultKind::KillConnections,
            83..=84 => FaultKind::TakeConnections,
            85 => FaultKind::StopApplier,
            86 => FaultKind::StopReceiver,
            87..=88 => FaultKind::RotatePassword,
            89..=90 => FaultKind::FillDisk,
            91..=97 => FaultKind::Promote,
            98..=99 => FaultKind::FreezeEnsemble,
            100..=103 => FaultKind::Pause,
            _ => {
                let index = usize::from(self.small(4));
                FaultKind::ShutDown(self.shutdowns()[index])
            }
        }
    }
}
