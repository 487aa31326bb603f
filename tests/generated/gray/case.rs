//! The dimensions of a case.

use std::fmt;
use std::time::Duration;

use strum::{Display, VariantArray};

#[derive(Clone, Copy, PartialEq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Fault {
    /// A quarter of the packets to and from the other hosts are lost.
    Loss,
    /// A round trip to the other hosts takes 400 ms.
    Delay,
    /// No packet reaches the other hosts. Clients still arrive.
    Outage,
    /// Each `fsync` takes 400 ms.
    SlowDisk,
    FullDisk,
    /// The disk of mysqld and ZooKeeper hangs.
    HungDisk,
    /// Idle clients take all connections.
    Connections,
}

#[derive(Clone, Copy, PartialEq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Place {
    Primary,
    Replica,
    All,
}

/// What connects, besides the requests that arrive at a fixed rate.
#[derive(Clone, Copy, PartialEq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Clients {
    /// Nothing, and `max_connections` has its default of 151.
    Few,
    /// 2,000 idle connections to the primary.
    Pooled,
}

/// What commits do if no replica acknowledges.
#[derive(Clone, Copy, PartialEq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Policy {
    Degrade,
    Block,
}

#[derive(Clone, Copy, PartialEq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Ending {
    /// The fault ends.
    Heal,
    /// The primary crashes during the fault.
    Crash,
}

#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) fault: Fault,
    pub(super) place: Place,
    pub(super) clients: Clients,
    pub(super) policy: Policy,
    pub(super) ending: Ending,
}

impl Case {
    pub(super) fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for &fault in Fault::VARIANTS {
            for &place in Place::VARIANTS {
                for &clients in Clients::VARIANTS {
                    for &policy in Policy::VARIANTS {
                        let with_ending = |&ending| Self {
                            fault,
                            place,
                            clients,
                            policy,
                            ending,
                        };
                        cases.extend(Ending::VARIANTS.iter().map(with_ending));
                    }
                }
            }
        }
        cases
    }

    /// Returns whether the name has every part of `filter`, such as `loss/heal`.
    pub(super) fn matches(self, filter: &str) -> bool {
        let name = self.to_string();
        filter
            .split('/')
            .all(|wanted| name.split('/').any(|part| part == wanted))
    }

    /// Returns how long the fault lasts. A complete stall ends before the cluster would degrade.
    pub(super) fn length(self) -> Duration {
        let stalls_commits = matches!(self.fault, Fault::Outage | Fault::HungDisk) && self.place != Place::Replica;
        Duration::from_secs(if stalls_commits { 10 } else { 25 })
    }

    pub(super) fn hosts(self) -> &'static [&'static str] {
        match self.place {
            Place::Primary => &["db1"],
            Place::Replica => &["db2"],
            Place::All => &["db1", "db2", "db3"],
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}/{}/{}",
            self.fault, self.place, self.clients, self.policy, self.ending
        )
    }
}
