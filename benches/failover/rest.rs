//! Resource usage of the agent and the guard in a healthy, idle cluster.

use std::time::{Duration, Instant};

use support::{Cluster, Kind, cpu_time, resident_kb};

/// The measurement period.
const LENGTH: Duration = Duration::from_secs(20);

/// The measurements for the cluster.
pub(crate) struct Rest {
    /// One entry per host.
    pub(crate) agents: Vec<AgentAtRest>,
    /// The elapsed time.
    pub(crate) length: Duration,
    /// ZooKeeper transactions from all clients, counted by zxid.
    pub(crate) transactions: u64,
}

/// One agent.
pub(crate) struct AgentAtRest {
    /// Its host.
    pub(crate) name: String,
    /// `VmRSS`, in kB.
    pub(crate) resident_kb: u64,
    /// Processor time used, as a share of one core.
    pub(crate) cpu: f64,
    /// Writes to `agents/<name>`.
    pub(crate) reports: u64,
    /// `VmRSS` of the host's guard, in kB.
    pub(crate) guard_kb: u64,
}

/// Measures the agents and guards of an idle cluster.
pub(crate) async fn measure(cluster: &Cluster) -> Rest {
    let before = snapshot(cluster).await;
    let started = Instant::now();
    tokio::time::sleep(LENGTH).await;
    let after = snapshot(cluster).await;
    let length = started.elapsed();
    let agents = cluster
        .hosts
        .iter()
        .zip(before.agents.iter().zip(&after.agents))
        .map(|(host, (before, after))| {
            let cpu = (after.0 - before.0).as_secs_f64() / length.as_secs_f64();
            let guard = host.pid(Kind::Guard).expect("the guard runs");
            AgentAtRest {
                name: host.name.clone(),
                resident_kb: resident_kb(pid(host)),
                cpu,
                reports: after.1 - before.1,
                guard_kb: resident_kb(guard),
            }
        });
    Rest {
        agents: agents.collect(),
        length,
        transactions: after.zxid - before.zxid,
    }
}

struct Snapshot {
    zxid: u64,
    /// Processor time, and the version of the agent's node.
    agents: Vec<(Duration, u64)>,
}

async fn snapshot(cluster: &Cluster) -> Snapshot {
    // Connect first, because creating a session is also a transaction.
    let client = cluster
        .tree
        .client()
        .await
        .unwrap_or_else(|failure| panic!("{failure}"));
    let leader = cluster.zookeeper_leader().await;
    let answer = cluster
        .four_letters(&leader.name, "srvr")
        .await
        .unwrap_or_else(|failure| panic!("{failure}"));
    let zxid = answer
        .lines()
        .find_map(|line| line.strip_prefix("Zxid: 0x"))
        .expect("srvr shows the zxid");
    let mut agents = Vec::new();
    for host in &cluster.hosts {
        let node = format!("{}/agents/{}", cluster.options.node(), host.name);
        let stat = client
            .check_stat(&node)
            .await
            .unwrap_or_else(|error| panic!("{node}: {error}"));
        let version = stat.unwrap_or_else(|| panic!("there is no {node}")).version;
        agents.push((cpu_time(pid(host)), u64::try_from(version).unwrap_or(0)));
    }
    Snapshot {
        zxid: u64::from_str_radix(zxid.trim(), 16).expect("a zxid is hexadecimal"),
        agents,
    }
}

fn pid(host: &support::Host) -> u32 {
    host.pid(Kind::Agent).expect("the agent runs")
}
