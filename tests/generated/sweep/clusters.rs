//! The servers of a trial: one cluster, or a source and its standby.

use std::sync::Arc;
use std::time::Duration;

use support::test_bed::lossless;
use support::{Cluster, ClusterOptions, Host, Sandbox, Sites, light_mysqld};

pub(crate) enum Clusters {
    One(Box<Cluster>),
    /// The standby has db4 and db5.
    Two(Box<Sites>),
}

impl Clusters {
    pub(crate) async fn start(sandbox: &Sandbox, has_standby: bool) -> Self {
        // The load of the other clusters must not expire the lease.
        let options = lossless().standalone().long_lease();
        // A case that breaks one replica still expects writes after a failover.
        let options = options.set("*", "degrade.allow_times", 10);
        // A fixed winner makes the cases on one replica repeatable.
        let options = options.set("db2", "failover.priority", 200);
        let zookeeper = vec!["tickTime=2000".into()];
        let options = ClusterOptions {
            own_accounts: true,
            zookeeper,
            mysqld: light_mysqld(),
            ..options
        };
        match has_standby {
            true => {
                let standby = ClusterOptions {
                    hosts: 2,
                    ..options.clone()
                };
                Self::Two(Box::new(
                    Sites::with_round_trip(sandbox, options, standby, Duration::from_millis(1)).await,
                ))
            }
            false => Self::One(Box::new(Cluster::start(sandbox, options).await)),
        }
    }

    /// Returns the cluster that is active at first.
    pub(crate) fn source(&self) -> &Cluster {
        match self {
            Self::One(cluster) => cluster,
            Self::Two(sites) => &sites.east,
        }
    }

    pub(crate) fn standby(&self) -> Option<&Cluster> {
        match self {
            Self::One(_) => None,
            Self::Two(sites) => Some(&sites.west),
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Cluster> {
        std::iter::once(self.source()).chain(self.standby())
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = &Arc<Host>> {
        self.all().flat_map(|cluster| &cluster.hosts)
    }

    /// Returns the cluster of a host.
    pub(crate) fn of(&self, host: &str) -> &Cluster {
        self.all()
            .find(|cluster| cluster.hosts.iter().any(|it| it.name == host))
            .expect("the host exists")
    }

    pub(crate) fn host(&self, name: &str) -> &Arc<Host> {
        self.of(name).host(name)
    }

    pub(crate) fn renice(&self, nice: i32) {
        self.all().for_each(|cluster| cluster.renice(nice));
    }
}
