//! The options of a watcher.

use std::path::PathBuf;
use std::time::Duration;

use mysql_ha_topology::tls::files::Files;
use mysql_ha_topology::zookeeper::session::{Auth, Options, Readers};
use mysql_ha_topology::zookeeper::tree::Tree;

use super::snapshot::LastTopology;

/// Which cluster to watch, and how to connect to ZooKeeper.
///
/// ```
/// use mysql_ha_client::WatchOptions;
///
/// let options = WatchOptions::new("orders", "zk1:2181,zk2:2181,zk3:2181").root("/mysql-ha").user("reader", "secret");
/// ```
#[derive(Debug, Clone)]
pub struct WatchOptions {
    pub(super) tree: Tree,
    session: Options,
    /// The name and the ZooKeeper hosts of the cluster at the other site.
    standby: Option<(String, Vec<String>)>,
    /// Whether the standby serves reads while the active site serves none.
    pub(super) standby_reads: bool,
    /// What a probe sends before it waits for a server's greeting.
    pub(super) proxy_header: Vec<u8>,
    /// Whether replica lag is tracked.
    pub(super) lag: bool,
    /// The cached topology and its age.
    pub(super) cached: Option<(LastTopology, Duration)>,
}

impl WatchOptions {
    /// Takes the agents' `cluster` name and the ZooKeeper hosts as `host:port,…`.
    #[must_use]
    pub fn new(cluster: &str, hosts: &str) -> Self {
        let session = Options {
            hosts: split_hosts(hosts),
            session_timeout: Duration::from_secs(10),
            op_timeout: Duration::from_millis(1200),
            logins: Vec::new(),
            tls: None,
            keep_session: false,
        };
        Self {
            tree: Tree::new("/mysql-ha", cluster),
            session,
            standby: None,
            standby_reads: false,
            proxy_header: Vec::new(),
            lag: false,
            cached: None,
        }
    }

    /// Sets the agents' `zookeeper.root`. The default is `/mysql-ha`.
    #[must_use]
    pub fn root(self, root: &str) -> Self {
        Self {
            tree: Tree::new(root, self.tree.cluster()),
            ..self
        }
    }

    /// Also watches the cluster at the other site, and uses whichever is active. It has the same root, credentials and
    /// TLS files. Its members are named `cluster/member`.
    #[must_use]
    pub fn standby(self, cluster: &str, hosts: &str) -> Self {
        Self {
            standby: Some((cluster.to_owned(), split_hosts(hosts))),
            ..self
        }
    }

    /// Makes the standby's members readable while no readable server of the active cluster answers. Their data may be
    /// of any age. Connections for writes are not affected. Implies [`WatchOptions::with_lag`].
    #[must_use]
    pub fn with_standby_reads(self) -> Self {
        Self {
            standby_reads: true,
            ..self.with_lag()
        }
    }

    /// Sets the PROXY protocol header that the servers expect from this host. For the router.
    #[doc(hidden)]
    #[must_use]
    pub fn proxy_header(self, proxy_header: Vec<u8>) -> Self {
        Self { proxy_header, ..self }
    }

    /// Sets digest credentials for one of `zookeeper.auth.readers`. Needed if `topology` is not world-readable.
    #[must_use]
    pub fn user(mut self, user: &str, password: &str) -> Self {
        self.session.logins = vec![Auth {
            user: user.into(),
            password: password.into(),
            readers: Readers::World,
        }];
        self
    }

    /// Sets the timeout for one call and for leaving a silent ZooKeeper member, like `zookeeper.op_timeout`. The
    /// default is 1.2 s.
    #[must_use]
    pub fn op_timeout(mut self, limit: Duration) -> Self {
        self.session.op_timeout = limit;
        self
    }

    /// Enables TLS to ZooKeeper. Takes PEM files: the trusted CAs, and optionally a client certificate and key.
    #[must_use]
    pub fn tls(mut self, ca: PathBuf, identity: Option<(PathBuf, PathBuf)>) -> Self {
        self.session.tls = Some(Files::new("zookeeper.tls", ca, identity));
        self
    }

    /// Also tracks replica lag, for selectors with a lag limit. This costs a few reads per second, because `agents`
    /// changes with every heartbeat.
    #[must_use]
    pub fn with_lag(self) -> Self {
        Self { lag: true, ..self }
    }

    /// Sets a cached topology to start with if ZooKeeper does not answer within 3 s or has no readable `topology`.
    /// `age` is the time since it was last known to be current, and is included in
    /// [`ZkWatcher::age`](super::ZkWatcher::age). A topology of another cluster is ignored.
    #[must_use]
    pub fn beginning_with(self, last: LastTopology, age: Duration) -> Self {
        Self {
            cached: Some((last, age)),
            ..self
        }
    }

    /// Returns the tree and the session options of each site.
    pub(super) fn sites(&self) -> Vec<(Tree, Options)> {
        let mut sites = vec![(self.tree.clone(), self.session.clone())];
        if let Some((cluster, hosts)) = &self.standby {
            let session = Options {
                hosts: hosts.clone(),
                ..self.session.clone()
            };
            sites.push((self.tree.sibling(cluster), session));
        }
        sites
    }
}

fn split_hosts(hosts: &str) -> Vec<String> {
    hosts.split(',').map(|host| host.trim().to_owned()).collect()
}
