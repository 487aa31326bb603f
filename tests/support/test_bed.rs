//! A cluster with agents and guards, a writing client and a probe, and the checks that end every live test.

use std::collections::BTreeSet;
use std::time::Duration;

use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::voting::VotingRules;
use serde_json::Value;

use crate::past::{self, Past};
use crate::{
    Cluster, ClusterOptions, Host, Kind, ReadOnlyProbe, Sandbox, Span, Writer, WriterOptions, Written,
    assert_nothing_lost, next_heartbeat, wait_for, wait_until_settled,
};

/// The test timeout. Speed is measured by the benchmarks, not here.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Returns how long to sustain a condition that the cluster must tolerate. `usual` must exceed every relevant timeout.
/// `LASTING` overrides it in seconds; `tests/run --soak` uses 60.
pub fn lasting(usual: Duration) -> Duration {
    match std::env::var("LASTING") {
        Ok(seconds) => Duration::from_secs(seconds.parse().expect("a number")),
        Err(_) => usual,
    }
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
    /// The hosts and times that the single-writer check ignores.
    exemptions: Vec<(String, Span)>,
    /// The writes of other clients, which must not be lost either.
    other_writes: Vec<Written>,
    /// The rows of `legacy` at the start, if the cluster has a past and the test leaves them alone.
    past_rows: Option<BTreeSet<String>>,
}

impl TestBed {
    /// Starts everything and waits until the replica set is adopted and stable.
    pub async fn start(sandbox: &Sandbox, options: ClusterOptions) -> Self {
        Self::of(Cluster::start(sandbox, options).await).await
    }

    /// Like `start`, for a running cluster without agents.
    pub async fn of(cluster: Cluster) -> Self {
        // This is enough to detect lost writes. Tests of commits in flight bring their own load.
        let client = WriterOptions {
            rate: Some(50),
            ..WriterOptions::default()
        };
        Self::with(cluster, client).await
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

        let mut past_rows = None;
        if cluster.options.past == Some(Past::Data) {
            past_rows = Some(past::rows(&cluster.hosts[0], "legacy").await);
        }
        Self {
            cluster,
            writer,
            probe,
            exemptions: Vec::new(),
            other_writes: Vec::new(),
            past_rows,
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
        self.exemptions.push((host.to_owned(), span));
    }

    /// Includes another client's writes in the final check.
    pub fn remember(&mut self, written: Written) {
        self.other_writes.push(written);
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

        let mut probed = self.probe.stop().await;
        for (host, span) in &self.exemptions {
            probed = probed.without(host, *span);
        }
        probed.assert_one_writer();

        for written in self.other_writes.iter().chain([&written]) {
            assert_nothing_lost(&self.cluster, written).await;
        }
        if let Some(rows) = self.past_rows {
            let primary = self.cluster.writable_host().await;
            assert_eq!(past::rows(&primary, "legacy").await, rows, "the old rows have changed");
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
    let what = format!("{primary} is the primary and all others replicate from it");
    wait_until_settled(&what, LIMIT, async || check_at_rest(cluster, primary).await).await;
}

/// Checks the conditions of [`at_rest`] once. The error describes the first one that does not hold.
async fn check_at_rest(cluster: &Cluster, primary: &str) -> Result<(), String> {
    let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
    let durability = &topology["durability"];
    if topology["primary"] != primary || durability["degraded"] != false {
        return Err(topology.to_string());
    }

    let is_lossless = durability["mode"] == "lossless";
    let sync_set = in_sync_set(cluster, primary, &topology).await?;
    if is_lossless && durability["sync"] != serde_json::json!(sync_set) {
        return Err(format!("expected {sync_set:?} to acknowledge: {topology}"));
    }

    for host in &cluster.hosts {
        check_member(cluster, host, primary, &topology).await?;
        if is_lossless && sync_set.contains(&host.name) {
            check_acknowledging(host).await?;
        }
    }

    check_read_only_persisted(cluster).await
}

/// Fails unless `host` is published in its expected state, its agent has seen its guard if one runs, and, on a replica,
/// the primary's heartbeats arrive.
async fn check_member(cluster: &Cluster, host: &Host, primary: &str, topology: &Value) -> Result<(), String> {
    let is_primary = host.name == primary;
    let expected = if is_primary { "READ_WRITE" } else { "READ" };
    let state = &topology["members"][&host.name]["state"];
    if state != expected {
        return Err(format!("{} is {state}", host.name));
    }

    let agent = agent_record(cluster, &host.name).await?;
    if host.is_running(Kind::Guard) && agent["guard"] != true {
        return Err(format!("the agent of {} has not seen its guard yet", host.name));
    }

    let server = &agent["server"];
    let receives_heartbeats = server["lag_ms"].is_u64() && server["source"]["io_running"] == true;
    if !is_primary && !receives_heartbeats {
        return Err(format!("{} has seen no heartbeat yet: {agent}", host.name));
    }
    Ok(())
}

/// Returns the record that an agent publishes. Fails if it has none.
async fn agent_record(cluster: &Cluster, name: &str) -> Result<Value, String> {
    let record = cluster.tree.get(&format!("agents/{name}")).await?;
    record.ok_or_else(|| "an agent is missing".to_owned())
}

/// Waits until ZooKeeper shows `replicas` as voting sync set members, and the primary has reported an acknowledged
/// heartbeat since. `status` and `check` read these records, which lag behind the servers.
pub async fn steady_state_published(cluster: &Cluster, primary: &str, replicas: &[&str]) {
    let what = format!("{replicas:?} are published as voting sync set members");
    wait_until_settled(&what, LIMIT, async || check_voting(cluster, replicas).await).await;

    next_heartbeat(cluster.host(primary)).await;
    // The first renewal may carry an observation from before that heartbeat.
    renewed(cluster, 2).await;
}

/// Fails unless all `replicas` are published as voting, acknowledging members of a sync set that is not degraded.
async fn check_voting(cluster: &Cluster, replicas: &[&str]) -> Result<(), String> {
    let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
    let topology: Topology = serde_json::from_value(topology).map_err(|error| error.to_string())?;
    let durability = topology.durability;

    for name in replicas {
        let agent = agent_record(cluster, name).await?;
        let server = &agent["server"];
        let incarnation = server["incarnation"].as_str().unwrap_or_default();

        let is_in_sync_set = durability.sync.iter().any(|member| member == name);
        let votes = is_in_sync_set && durability.retains_acked_writes(name, incarnation);
        let acknowledges = agent["reason"] == "following" && server["acknowledging"] == true;
        if !votes || !acknowledges {
            return Err(format!("{durability:?}\n{agent}"));
        }
    }

    if durability.degraded {
        return Err(format!("{durability:?}"));
    }
    Ok(())
}

/// Returns the expected sync set in recorded order. It excludes non-sync replicas, and the primary's zone if enough
/// replicas are elsewhere.
pub async fn in_sync_set(cluster: &Cluster, primary: &str, topology: &Value) -> Result<Vec<String>, String> {
    let agents = cluster.tree.children("agents").await?;
    let zone = |name: &str| agents.get(name).map_or(Value::Null, |agent| agent["zone"].clone());

    let mut replicas = Vec::new();
    let mut in_other_zones = Vec::new();
    for host in &cluster.hosts {
        let is_non_sync = agents.get(&host.name).is_some_and(|agent| agent["non_sync"] == true);
        if host.name == primary || is_non_sync {
            continue;
        }

        replicas.push(host.name.clone());
        if zone(&host.name) != zone(primary) {
            in_other_zones.push(host.name.clone());
        }
    }

    let ack_count = topology["durability"]["sync_replicas"].as_u64().unwrap_or(1);
    let mut expected = if in_other_zones.len() as u64 >= ack_count {
        in_other_zones
    } else {
        replicas
    };

    // The record lists members in the order they joined.
    let recorded = topology["durability"]["sync"].as_array().cloned().unwrap_or_default();
    expected.sort_by_key(|name| recorded.iter().position(|member| member == name));
    Ok(expected)
}

/// Fails unless the replica is connected to its source with semi-sync.
async fn check_acknowledging(host: &Host) -> Result<(), String> {
    // The status is ON as soon as the IO thread starts, before it has connected.
    const STATUS: &str = "SELECT VARIABLE_VALUE FROM performance_schema.global_status \
        WHERE VARIABLE_NAME = 'Rpl_semi_sync_replica_status' \
        AND EXISTS (SELECT 1 FROM performance_schema.replication_connection_status WHERE SERVICE_STATE = 'ON')";
    match host.try_query::<(String,)>(STATUS).await?.first() {
        Some((status,)) if status == "ON" => Ok(()),
        other => Err(format!("{} is not acknowledging: {other:?}", host.name)),
    }
}

/// Fails unless every server has persisted both `super_read_only` and `skip_replica_start`.
async fn check_read_only_persisted(cluster: &Cluster) -> Result<(), String> {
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

/// Waits until `status` shows the members' data in these `states`, in the order of their names. Returns that status.
pub async fn data_is(cluster: &Cluster, states: &[&str]) -> Value {
    wait_until_settled(&format!("the data is {states:?}"), LIMIT, async || {
        let status = cluster
            .subcommand(&cluster.hosts[0].name, &["status", "--json"])
            .await
            .json();
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let found: Vec<&Value> = members.iter().map(|member| &member["data"]).collect();
        if found != states {
            return Err(format!("{found:?} {} {}", status["problems"], status["warnings"]));
        }
        Ok(status)
    })
    .await
}

/// Returns the current epoch.
pub async fn epoch(cluster: &Cluster) -> u64 {
    let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
    topology["epoch"].as_u64().expect("the epoch is a number")
}

/// Returns the lease's sequence number.
async fn lease_sequence(cluster: &Cluster) -> Result<u64, String> {
    let lease = cluster.tree.get("lease").await?.ok_or("there is no lease")?;
    lease["sequence"]
        .as_u64()
        .ok_or_else(|| format!("no sequence in {lease}"))
}

/// Waits for `times` more lease renewals.
pub async fn renewed(cluster: &Cluster, times: u64) {
    let start = wait_for("the lease can be read", LIMIT, async || lease_sequence(cluster).await).await;
    wait_until_settled("the lease keeps being renewed", LIMIT, async || {
        let current = lease_sequence(cluster).await?;
        if current < start + times {
            return Err(format!("at {current}, from {start}"));
        }
        Ok(())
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
            (published, _) if published == reason => Ok(()),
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
