//! What happens, where and when: decided by the seed alone, so that a run can be repeated.
//!
//! A plan is a list of rounds; each begins and ends at rest. Where a fault strikes is a place (*the primary* at the moment
//! of the fault, or a host by its number): who is the primary depends on the machine's timing, the plan does not.

use std::fmt;
use std::time::Duration;

use support::rng::Chance;
use support::{Kind, Way};

use super::workload::Job;

/// What is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    /// SIGKILL, and started again afterwards.
    Kill(Kind),
    /// SIGSTOP, and SIGCONT afterwards.
    Freeze(Kind),
    /// SIGTERM, and started again afterwards.
    Stop(Kind),
    /// Agent and guard of the host stand still at once.
    FreezeWatchers,
    /// The host's power.
    KillHost,
    /// The power of its whole room.
    KillRoom,
    /// The host's virtual machine stands still.
    FreezeHost,
    /// The host's cable.
    CutHost,
    /// Between the agent of the host and ZooKeeper.
    CutZookeeper,
    /// The same, one way.
    CutZookeeperOneWay(Way),
    /// MySQL's traffic between the host and one other.
    CutMysql,
    /// The same, one way.
    CutMysqlOneWay(Way),
    /// MySQL's traffic between the host and all others.
    CutMysqlAll,
    /// `FLUSH TABLES WITH READ LOCK`.
    ReadLock,
    /// `LOCK INSTANCE FOR BACKUP`.
    InstanceLock,
    /// The connections of the host's agent, killed again and again.
    KillConnections,
    /// Every connection that the host's server has to give.
    TakeConnections,
    /// `STOP REPLICA SQL_THREAD`.
    StopApplier,
    /// `STOP REPLICA IO_THREAD`.
    StopReceiver,
    /// The agents' password is changed on the servers; their files learn of it afterwards.
    RotatePassword,
    /// The disk with the data of the host's server is full.
    FillDisk,
    /// `promote`, to wherever the best candidate is.
    Promote,
    /// `pause` for the fault's length.
    Pause,
    /// All ZooKeeper members stand still.
    FreezeEnsemble,
}

impl What {
    /// The kind's name, for the figures at the end.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Kill(kind) => format!("kill {kind:?}").to_lowercase(),
            Self::Freeze(kind) => format!("freeze {kind:?}").to_lowercase(),
            Self::Stop(kind) => format!("stop {kind:?}").to_lowercase(),
            Self::FreezeWatchers => "freeze agent and guard".into(),
            Self::KillHost => "kill host".into(),
            Self::KillRoom => "kill room".into(),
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

    /// Returns true if this fault must not change any role (`docs/protocol.md#guarantees`).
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

/// Where it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// On the host of the primary, or of the last one.
    Primary,
    /// On db`n`.
    Host(u8),
}

/// One fault.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// What.
    pub(crate) what: What,
    /// Where.
    pub(crate) place: Place,
    /// The other end of a partial partition: this many hosts further.
    pub(crate) peer: u8,
    /// When, from the round's beginning.
    pub(crate) after: Duration,
    /// For how long.
    pub(crate) length: Duration,
}

impl Fault {
    /// Whether it keeps the primary away for much longer than its lease lasts (10 s): another has to take over meanwhile.
    pub(crate) fn outlasts_the_lease(&self) -> bool {
        let away = matches!(self.what, What::Kill(Kind::Mysqld) | What::KillHost | What::FreezeHost | What::CutHost);
        away && self.place == Place::Primary && self.length > Duration::from_secs(16)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = match self.place {
            Place::Primary => "the primary".to_owned(),
            Place::Host(number) => format!("db{number}"),
        };
        let name = self.what.name();
        write!(out, "{name} at {place}, {:.1} s from {:.1} s", self.length.as_secs_f64(), self.after.as_secs_f64())
    }
}

/// A round's faults.
pub(crate) type Round = Vec<Fault>;

/// Whether a role may change by these faults: by one alone, or because several ZooKeeper members are gone at once.
pub(crate) fn may_change_a_role(faults: &[Fault]) -> bool {
    let members = [What::Kill(Kind::Zookeeper), What::Freeze(Kind::Zookeeper)];
    let of_members = faults.iter().filter(|fault| members.contains(&fault.what)).count();
    of_members > 1 || faults.iter().any(|fault| !fault.what.changes_no_role())
}

/// How long a pause may take to be in force: nothing else strikes before.
const IN_FORCE: Duration = Duration::from_secs(3);

/// The plan of a seed, round by round.
pub(crate) struct Plan {
    chance: Chance,
    hosts: u8,
}

impl Plan {
    /// The plan for so many hosts.
    pub(crate) fn new(seed: u64, hosts: u8) -> Self {
        Self { chance: Chance::new(seed), hosts }
    }

    /// The next round: one fault as a rule, several at once now and then. During a pause something always fails: by itself it shows nothing.
    pub(crate) fn round(&mut self) -> Round {
        let count = match self.chance.between(0, 10) {
            0..=5 => 1,
            6..=7 => 2,
            _ => 3,
        };
        let mut round: Round = Vec::new();
        while round.len() < count || round.iter().all(|fault| fault.what == What::Pause) {
            let fault = self.fault(round.is_empty());
            // Twice the same at one place is one.
            if !round.iter().any(|other| other.what == fault.what && other.place == fault.place) {
                round.push(fault);
            }
        }
        if round.iter().any(|fault| fault.what == What::Pause) {
            let others = round.iter_mut().filter(|fault| fault.what != What::Pause);
            others.for_each(|fault| fault.after += IN_FORCE);
        }
        round
    }

    /// The next round's job, and how long it runs before the faults begin.
    pub(crate) fn job(&mut self) -> (Job, Duration) {
        (Job::random(&mut self.chance), Duration::from_millis(self.chance.between(0, 3000)))
    }

    fn fault(&mut self, first: bool) -> Fault {
        let what = self.what();
        let at_primary = match what {
            // No other server takes the statement.
            What::RotatePassword => true,
            // One in a round: a second would take the place of the first.
            What::Pause => true,
            // On a primary nothing happens by these.
            What::StopApplier | What::StopReceiver => false,
            _ => self.chance.percent(60),
        };
        let place = match at_primary {
            true => Place::Primary,
            false => Place::Host(1 + self.small(self.hosts)),
        };
        let after = if first || what == What::Pause { 0 } else { self.chance.between(0, 4000) };
        // Shorter than a session's timeout, about as long, and much longer (it is 10 s).
        let length = match self.chance.between(0, 3) {
            // So long that without it others would take over meanwhile.
            _ if what == What::Pause => self.chance.between(20_000, 30_000),
            0 => self.chance.between(100, 6000),
            1 => self.chance.between(6000, 14_000),
            _ => self.chance.between(14_000, 25_000),
        };
        let ms = Duration::from_millis;
        Fault { what, place, peer: 1 + self.small(self.hosts - 1), after: ms(after), length: ms(length) }
    }

    fn small(&mut self, below: u8) -> u8 {
        u8::try_from(self.chance.between(0, u64::from(below))).expect("below 256")
    }

    fn what(&mut self) -> What {
        let way = if self.chance.percent(50) { Way::In } else { Way::Out };
        let program = match self.chance.between(0, 10) {
            0..=3 => Kind::Mysqld,
            4..=6 => Kind::Agent,
            7 => Kind::Guard,
            _ => Kind::Zookeeper,
        };
        match self.chance.between(0, 104) {
            0..=17 => What::Kill(program),
            18..=30 => What::Freeze(program),
            31..=32 => What::FreezeWatchers,
            33..=37 => What::Stop(Kind::Agent),
            38..=41 => What::KillHost,
            42..=43 => What::KillRoom,
            44..=50 => What::FreezeHost,
            51..=55 => What::CutHost,
            56..=61 => What::CutZookeeper,
            62..=65 => What::CutZookeeperOneWay(way),
            66..=69 => What::CutMysql,
            70..=72 => What::CutMysqlOneWay(way),
            73..=75 => What::CutMysqlAll,
            76..=78 => What::ReadLock,
            79..=80 => What::InstanceLock,
            81..=82 => What::KillConnections,
            83..=84 => What::TakeConnections,
            85 => What::StopApplier,
            86 => What::StopReceiver,
            87..=88 => What::RotatePassword,
            89..=90 => What::FillDisk,
            91..=97 => What::Promote,
            98..=99 => What::FreezeEnsemble,
            _ => What::Pause,
        }
    }
}
