//! A cluster with agents and guards, a writing client and a probe, and the checks that end every live test.

use std::time::Duration;

use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::voting::VotingRules;
use serde_json::Value;

use crate::{
    Cluster, ClusterOptions, Host, Kind, ReadOnlyProbe, Sandbox, Span, Writer, WriterOptions, Written,
    assert_nothing_lost, next_heartbeat, wait_for, wait_until_settled,
};

/// The test timeout. Speed is measured by the benchmarks, not here.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Returns how long to sustain a condition that the cluster must tolerate. `usual` must exceed every relevant timeout.
/// `LASTING` overrides it in seconds; `tests/run --soak` uses 60.
pub fn lasting(usual: Duration) -> Duration {
    std::env::var("LASTING").map_or(usual, |seconds| Duration::from_secs(seconds.parse().expect("a number")))
}

/// Returns the options of most tests: `lossless` mode, with semi-sync left to the agents.
pub fn lossless() -> ClusterOptions {
    ClusterOptions {
        semi_sync: false,
        ..ClusterOptions::default()
    }
    .set("*", "failover.durability", "lossless")
}

/// A running cluster with its client and its probe.
pub struct TestBed {
    pub cluster: Cluster,
    pub writer: Writer,
    pub probe: ReadOnlyProbe,
    forgiven: Vec<(String, Span)>,
    others: Vec<Written>,
}

impl TestBed {
    /// Starts everything and waits until the replica set is adopted and stable.
    pub async fn start(sandbox: &Sandbox, options: ClusterOptions) -> Self {
        Self::of(Cluster::start(sandbox, options).await).await
    }

    /// Like `start`, for a running cluster without agents.
    pub async fn of(cluster: Cluster) -> Self {
        // This is enough to detect lost writes. Tests of commits in flight bring their own load.
        Self::with(
            cluster,
            WriterOptions {
                rate: Some(50),
                ..WriterOptions::default()
            },
        )
        .await
    }

    /// Like `of`, with the given writer options.
    pub async fn with(cluster: Cluster, client: WriterOptions) -> Self {
        cluster.start_agents();
        Self::with_running_agents(cluster, client).await
    }

    /// Like `with`, if the caller has started the agents.
    pub async fn with_running_agents(cluster: Cluster, client: WriterOptions) -> Self {
        at_rest(&cluster, "db1").await;
        let writer = Writer::start(&cluster, client);
        let probe = ReadOnlyProbe::start(&cluster);
        writer.wait_for_acknowledged(25).await;
        Self {
            cluster,
            writer,
            probe,
            forgiven: Vec::new(),
            others: Vec::new(),
        }
    }

    /// Waits until a primary other than `old` accepts the client's writes, and returns its name.
    pub async fn failed_over_from(&self, old: &str) -> String {
        let topology = self
            .cluster
            .wait_for_topology("another server is writable", LIMIT, |topology| {
                topology["primary"].is_string() && topology["primary"] != old
            })
            .await;
        self.writer.wait_for_acknowledged(50).await;
        topology["primary"].as_str().unwrap_or_default().to_owned()
    }

    /// Waits until `old` has automatically rejoined as a replica of `primary` and the cluster is stable.
    pub async fn returns(&self, old: &str, primary: &str) {
        self.cluster.comes_back(old, primary, LIMIT).await;
        at_rest(&self.cluster, primary).await;
    }

    /// Exempts `host` from the single-writer check during `span`. A resumed host has one second to fence itself.
    pub fn exempt_from_writer_check(&mut self, host: &str, span: Span) {
        self.forgiven.push((host.to_owned(), span));
    }

    /// Includes another client's writes in the final check.
    pub fn remember(&mut self, written: Written) {
        self.others.push(written);
    }

    /// Stops the client and the probe. Asserts that there was never a second writer and no acknowledged write was lost.
    pub async fn end(self) -> (Cluster, Written) {
        self.writer.wait_for_acknowledged(20).await;
        let written = self.writer.stop().await;
        // For the documentation's table.
        println!(
            "the client's longest gap: {:.0} ms",
            written.longest_gap().length().as_secs_f64() * 1000.0
        );
        let probed = self.probe.stop().await;
        let probed = self
            .forgiven
            .iter()
            .fold(probed, |probed, (host, span)| probed.without(host, *span));
        probed.assert_one_writer();
        for written in self.others.iter().chain([&written]) {
            assert_nothing_lost(&self.cluster, written).await;
        }
        (self.cluster, written)
    }
}

/// Waits for two lease TTLs (8 s), long enough for a session to expire.
pub async fn two_leases_pass() {
    tokio::time::sleep(Duration::from_secs(8)).await;
}

/// Waits until `primary` is published, all replicas have seen a heartbeat, the sync set is complete, and read-only is
/// persisted everywhere.
pub async fn at_rest(cluster: &Cluster, primary: &str) {
    wait_until_settled(
        &format!("{primary} is the primary and all others replicate from it"),
        LIMIT,
        async || {
            let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
            if topology["primary"] != primary || topology["durability"]["degraded"] != false {
                return Err(topology.to_string());
            }
            let sync = in_sync_set(cluster, primary, &topology).await?;
            if topology["durability"]["mode"] == "lossless" && topology["durability"]["sync"] != serde_json::json!(sync)
            {
                return Err(format!("expected {sync:?} to acknowledge: {topology}"));
            }
            for host in &cluster.hosts {
                let expected = if host.name == primary { "READ_WRITE" } else { "READ" };
                let state = &topology["members"][&host.name]["state"];
                if state != expected {
                    return Err(format!("{} is {state}", host.name));
                }
                let agent = cluster
                    .tree
                    .get(&format!("agents/{}", host.name))
                    .await?
                    .ok_or("an agent is missing")?;
                if host.is_running(Kind::Guard) && agent["guard"] != true {
                    return Err(format!("the agent of {} has not seen its guard yet", host.name));
                }
                let server = &agent["server"];
                if host.name != primary
                    && !(server["lag_ms"].is_u64() && server["source"]["io_running"] == Value::Bool(true))
                {
                    return Err(format!("{} has seen no heartbeat yet: {agent}", host.name));
                }
                if sync.contains(&host.name) && topology["durability"]["mode"] == "lossless" {
                    acknowledges(host).await?;
                }
            }
            persisted(cluster).await
        },
    )
    .await;
}

/// Waits until ZooKeeper shows `replicas` as voting sync set members, and the primary has reported an acknowledged
/// heartbeat since. `status` and `check` read these records, which lag behind the servers.
pub async fn steady_state_published(cluster: &Cluster, primary: &str, replicas: &[&str]) {
    wait_until_settled(
        &format!("{replicas:?} are published as voting sync set members"),
        LIMIT,
        async || {
            let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
            let durability = serde_json::from_value::<Topology>(topology)
                .map_err(|error| error.to_string())?
                .durability;
            for name in replicas {
                let agent = cluster
                    .tree
                    .get(&format!("agents/{name}"))
                    .await?
                    .ok_or("an agent is missing")?;
                let server = &agent["server"];
                let votes = durability.sync.iter().any(|member| member == name)
                    && durability.retains_all(name, server["incarnation"].as_str().unwrap_or_default());
                if !(votes && agent["reason"] == "following" && server["acknowledging"] == true) {
                    return Err(format!("{durability:?}\n{agent}"));
                }
            }
            if durability.degraded {
                Err(format!("{durability:?}"))
            } else {
                Ok(())
            }
        },
    )
    .await;
    next_heartbeat(cluster.host(primary)).await;
    // The first renewal may carry an observation from before that heartbeat.
    renewed(cluster, 2).await;
}

/// Returns the expected sync set in recorded order. It excludes non-sync replicas, and the primary's zone if enough
/// replicas are elsewhere.
pub async fn in_sync_set(cluster: &Cluster, primary: &str, topology: &Value) -> Result<Vec<String>, String> {
    let agents = cluster.tree.children("agents").await?;
    let zone = |name: &str| agents.get(name).map_or(Value::Null, |agent| agent["zone"].clone());
    let is_sync = |name: &str| agents.get(name).is_none_or(|agent| agent["non_sync"] != true);
    let replicas: Vec<String> = cluster
        .hosts
        .iter()
        .map(|host| host.name.clone())
        .filter(|name| name != primary && is_sync(name))
        .collect();
    let elsewhere: Vec<String> = replicas
        .iter()
        .filter(|name| zone(name) != zone(primary))
        .cloned()
        .collect();
    let k = topology["durability"]["sync_replicas"].as_u64().unwrap_or(1);
    let mut expected = if elsewhere.len() as u64 >= k {
        elsewhere
    } else {
        replicas
    };
    // The record lists members in the order they joined.
    let recorded = topology["durability"]["sync"].as_array().cloned().unwrap_or_default();
    expected.sort_by_key(|name| recorded.iter().position(|member| member == name));
    Ok(expected)
}

async fn acknowledges(host: &Host) -> Result<(), String> {
    // The status is ON as soon as the IO thread starts, before it has connected.
    const STATUS: &str = "SELECT VARIABLE_VALUE FROM performance_schema.global_status \
        WHERE VARIABLE_NAME = 'Rpl_semi_sync_replica_status' \
        AND EXISTS (SELECT 1 FROM performance_schema.replication_connection_status WHERE SERVICE_STATE = 'ON')";
    match host.try_query::<(String,)>(STATUS).await?.first() {
        Some((status,)) if status == "ON" => Ok(()),
        other => Err(format!("{} is not acknowledging: {other:?}", host.name)),
    }
}

async fn persisted(cluster: &Cluster) -> Result<(), String> {
    const COUNT: &str = "SELECT COUNT(*) FROM performance_schema.persisted_variables \
                         WHERE VARIABLE_NAME IN ('super_read_only', 'skip_replica_start')";
    for host in &cluster.hosts {
        match host.try_query::<(u64,)>(COUNT).await?.first() {
            Some((2,)) => {}
            other => return Err(format!("read-only is not persisted on {}: {other:?}", host.name)),
        }
    }
    Ok(())
}

/// Returns the current epoch.
pub async fn epoch(cluster: &Cluster) -> u64 {
    let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
    topology["epoch"].as_u64().expect("the epoch is a number")
}

/// Returns the lease's sequence number.
async fn sequence(cluster: &Cluster) -> Result<u64, String> {
    let lease = cluster.tree.get("lease").await?.ok_or("there is no lease")?;
    lease["sequence"]
        .as_u64()
        .ok_or_else(|| format!("no sequence in {lease}"))
}

/// Waits for `times` more lease renewals.
pub async fn renewed(cluster: &Cluster, times: u64) {
    let start = wait_for("the lease can be read", LIMIT, async || sequence(cluster).await).await;
    wait_until_settled("the lease keeps being renewed", LIMIT, async || {
        match sequence(cluster).await? {
            now if now >= start + times => Ok(()),
            now => Err(format!("at {now}, from {start}")),
        }
    })
    .await;
}

/// Returns the reason code and detail that a host's agent publishes.
async fn published_state(cluster: &Cluster, host: &str) -> Result<(String, String), String> {
    let agent = cluster
        .tree
        .get(&format!("agents/{host}"))
        .await?
        .ok_or("the agent is not registered")?;
    let field = |key: &str| agent[key].as_str().unwrap_or_default().to_owned();
    Ok((field("reason"), field("detail")))
}

/// Waits until the agent of `host` publishes this reason code.
pub async fn says(cluster: &Cluster, host: &str, reason: &str) {
    wait_for(
        &format!("{host} reports {reason}"),
        LIMIT,
        async || match published_state(cluster, host).await? {
            (now, _) if now == reason => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
}

/// Ends the test, and asserts that the epoch is still `before` and that no write failed.
pub async fn nothing_happened(bed: TestBed, before: u64) {
    assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
    let (_, written) = bed.end().await;
    let (_, failed, unknown) = written.counts();
    assert_eq!((failed, unknown), (0, 0), "writes failed");
}
