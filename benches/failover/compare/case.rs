//! The cases and the systems that they compare.

use clap::ValueEnum;

/// One or more rows of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Case {
    /// The primary's mysqld is killed.
    Crash,
    /// The primary's host loses power. It runs a ZooKeeper follower.
    Host,
    /// The same, but the host runs ZooKeeper's leader.
    LeaderHost,
    /// A switchover.
    Switchover,
    /// A switchover with latency between the hosts.
    DistantSwitchover,
    /// mysqld is killed, with latency between the hosts.
    DistantCrash,
    /// mysqld is killed after sysbench has outrun the appliers. On disk.
    Backlog,
    /// The primary's link is down for 3.5 s.
    LinkDown,
    /// No host reaches any other for 8 s.
    NetworkDown,
    /// Throughput and commit latency, without a fault.
    Commits,
    /// `leader-host` with fast takeover.
    FastTakeover,
    /// `backlog` with flow control.
    FlowControl,
    /// mysqld crashes with 5 GB of memory, and dumps core to a disk.
    CoreDump,
    /// A host is killed and returns. Then the new primary's host is killed.
    SecondHost,
    /// Statements and ZooKeeper writes, when idle and with a light load.
    Cost,
    /// The same with a GTID set of 48 kB.
    LargeGtidCost,
}

impl Case {
    pub(super) fn is_in_readme(self) -> bool {
        self <= Self::Commits
    }

    pub(super) fn default_runs(self) -> u32 {
        match self {
            // Multiples of three, so that each host is promoted equally often.
            Self::Switchover => 21,
            Self::DistantSwitchover => 9,
            Self::Crash | Self::Host | Self::Commits => 5,
            Self::LeaderHost | Self::DistantCrash | Self::LinkDown | Self::NetworkDown | Self::FastTakeover => 3,
            Self::Backlog
            | Self::FlowControl
            | Self::CoreDump
            | Self::SecondHost
            | Self::Cost
            | Self::LargeGtidCost => 1,
        }
    }

    /// Returns the first of the cases that can run on the same cluster as this one.
    pub(super) fn cluster_owner(self) -> Self {
        match self {
            Self::Host | Self::LeaderHost | Self::Switchover | Self::LinkDown | Self::NetworkDown => Self::Crash,
            Self::DistantCrash => Self::DistantSwitchover,
            other => other,
        }
    }

    pub(super) fn applies_to(self, system: System) -> bool {
        match system {
            System::Agent | System::Previous => true,
            System::Group => self.is_in_readme() || self == Self::FastTakeover,
            System::SemiSync => self == Self::Commits,
        }
    }

    pub(super) fn needs_whole_machine(self) -> bool {
        self.needs_cluster_per_run() || self == Self::Commits
    }

    pub(super) fn needs_cluster_per_run(self) -> bool {
        self.is_overload() || self == Self::CoreDump
    }

    pub(super) fn is_overload(self) -> bool {
        matches!(self, Self::Backlog | Self::FlowControl)
    }

    pub(super) fn uses_sysbench(self) -> bool {
        self.is_overload() || self == Self::Commits
    }

    pub(super) fn is_outage(self) -> bool {
        matches!(self, Self::LinkDown | Self::NetworkDown)
    }
}

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum System {
    /// The agent.
    Agent,
    /// The binary given by `--previous`.
    Previous,
    /// Group Replication.
    Group,
    /// Semi-sync without agents or ZooKeeper. Only in the case `commits`.
    SemiSync,
}

impl System {
    pub(super) fn has_agents(self) -> bool {
        matches!(self, Self::Agent | Self::Previous)
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Agent => "mysql-ha-agent",
            Self::Previous => "Previous agent",
            Self::Group => "Group Replication",
            Self::SemiSync => "Plain semi-sync",
        }
    }
}
