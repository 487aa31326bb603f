//! Hostile MySQL servers, hostile ZooKeeper records, and enabling ZooKeeper authentication on a running cluster.

mod hostile;

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostile::Peer;
use mysql_async::OptsBuilder;
use mysql_ha_agent::mysql::connection::error::MysqlError;
use mysql_ha_agent::mysql::connection::{Connection, Location, Target};
use mysql_ha_client::{DataSource, StateDataSource, WatchOptions, ZkStateDataSource, ZkWatcher};
use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed};
use support::{Cluster, Kind, MYSQL_PORT, run, wait_for};
use zookeeper_client::{Acls, CreateMode, Error};

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    wait_for(what, LIMIT, async || condition().ok_or_else(|| "not yet".to_owned())).await;
}

/// Returns the findings of `check` on db1, by rule.
async fn check(cluster: &Cluster) -> Value {
    let report = cluster.subcommand("db1", &["check", "--json"]).await.json();
    let findings = report["findings"].as_array().into_iter().flatten();
    findings
        .map(|finding| (finding["rule"].as_str().unwrap_or_default(), finding.clone()))
        .collect()
}

fn assert_agents_run(cluster: &Cluster) {
    for host in &cluster.hosts {
        let panicked = host.log_tail(Kind::Agent, usize::MAX).contains("panicked");
        assert!(
            host.is_running(Kind::Agent) && !panicked,
            "{}",
            host.log_tail(Kind::Agent, 20)
        );
    }
}

#[tokio::test]
async fn a_hostile_server_costs_one_connection() {
    for peer in Peer::start_all(Ipv4Addr::LOCALHOST.into()).await {
        let target = Target::new(Location::tcp(&peer.address).unwrap(), "agent", "agent-secret");
        let error = Connection::open(&target, LIMIT).await.unwrap_err();
        assert!(
            !matches!(error, MysqlError::Timeout { .. }) && error.to_string().len() < 1000,
            "{}: {error}",
            peer.name
        );
        wait_until("the client has closed the socket", || peer.closed_connections() == 1).await;
    }
}

#[test]
#[ignore = "needs servers"]
fn hostile_members_and_records_stop_no_agent() {
    run("hostile_peers", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let peers = add_hostile_members(cluster).await;
        wait_until("the agents have tried each peer", || {
            peers.iter().all(|peer| peer.closed_connections() >= 3)
        })
        .await;
        assert_agents_run(cluster);
        assert!(
            !peers.iter().any(|peer| peer.was_queried()),
            "a hostile result set can abort the agent"
        );
        let findings = check(cluster).await;
        for rule in ["zookeeper-auth", "mysql-peers"] {
            assert_eq!(findings[rule]["verdict"], "warn", "{findings}");
        }
        the_library_returns_errors(cluster, &peers).await;
        assert_eq!(epoch(cluster).await, before);
        let (cluster, written) = bed.end().await;
        assert!(matches!(written.counts(), (_, 0, 0)), "writes failed");
        corrupt_records(&cluster).await;
        assert_agents_run(&cluster);
    });
}

async fn add_hostile_members(cluster: &Cluster) -> Vec<Arc<Peer>> {
    // The source address of the route to db1 is one at which the hosts reach this test.
    let route = UdpSocket::bind("0.0.0.0:0").expect("a port is free");
    route
        .connect((cluster.host("db1").address, MYSQL_PORT))
        .expect("the host is routable");
    let peers = Peer::start_all(route.local_addr().expect("the socket is bound").ip()).await;
    let mut topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
    for peer in &peers {
        topology["members"][peer.name] = json!({"address": peer.address, "server_uuid": peer.name, "state": "READ"});
    }
    // A copy for the library, in which no agent marks the peers as unavailable.
    let mut copy = topology.clone();
    copy["cluster"] = json!("copy");
    create(cluster, "/mysql-ha/copy", "").await;
    create(cluster, "/mysql-ha/copy/topology", &copy.to_string()).await;
    cluster.tree.put("topology", &topology.to_string()).await;
    peers
}

async fn create(cluster: &Cluster, path: &str, content: &str) {
    let client = cluster.tree.client().await.expect("ZooKeeper runs");
    let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
    client
        .create(path, content.as_bytes(), &options)
        .await
        .expect("the tree is writable");
}

async fn the_library_returns_errors(cluster: &Cluster, peers: &[Arc<Peer>]) {
    let watcher = ZkWatcher::start(WatchOptions::new("copy", &cluster.ensemble().join(",")));
    for peer in peers {
        let account = OptsBuilder::default().user(Some("app")).pass(Some("app-secret"));
        let source = ZkStateDataSource::new(&watcher, peer.name, account).waiting_up_to(Duration::ZERO);
        wait_until("the library knows the peer", || source.is_available()).await;
        let error = source.get_connection().await.expect_err(peer.name).to_string();
        assert!(
            peer.name != "garbage-key" || error.contains("cannot process the server's reply"),
            "{error}"
        );
    }
}

/// Whoever can write these nodes can stop writes. The agents must still run and report.
async fn corrupt_records(cluster: &Cluster) {
    let record = async |node: &str| {
        cluster
            .tree
            .get(node)
            .await
            .expect("ZooKeeper runs")
            .expect("the node exists")
    };
    let long = json!("x".repeat(900_000)).to_string();
    for node in [
        "agents/x",
        "election/lock--1",
        "control/pause",
        "control/switchover",
        "history/99",
    ] {
        create(cluster, &format!("{}/{node}", cluster.options.node()), "{").await;
    }
    let (mut lease, mut topology) = (record("lease").await, record("topology").await);
    for field in ["epoch", "sequence", "ttl_ms", "proof_ms"] {
        lease[field] = json!(u64::MAX);
    }
    (topology["epoch"], topology["primary"]) = (json!(u64::MAX), Value::Null);
    for (node, content) in [
        ("lease", lease.to_string()),
        ("topology", topology.to_string()),
        ("topology", long),
    ] {
        cluster.tree.put(node, &content).await;
        for node in ["agents/db1", "agents/db2", "agents/db3"] {
            let before = record(node).await;
            wait_for("the agent publishes again", LIMIT, async || {
                (record(node).await["at"] != before["at"]).ok_or_else(|| before.to_string())
            })
            .await;
        }
        let status = cluster.subcommand("db2", &["status"]).await;
        assert!(
            status.code <= 1 && status.stdout.len() < 100_000,
            "exit code {}: {}",
            status.code,
            status.stderr
        );
    }
}

#[test]
#[ignore = "needs servers"]
fn authentication_is_enabled_one_agent_at_a_time() {
    run("rolling_authentication", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let restart = async |name: &str, password: &str| {
            let host = cluster.host(name);
            host.configure("zookeeper.auth.user", "ha");
            host.configure("zookeeper.auth.password", password);
            host.stop(Kind::Agent).await;
            host.start(Kind::Agent);
        };
        // An anonymous client sees everything while an agent has no password, or a different one.
        for (name, password, blockers) in [("db1", "a", "db2, db3"), ("db2", "a", "db3"), ("db3", "typo", "db3")] {
            restart(name, password).await;
            renewed(cluster, 5).await;
            at_rest(cluster, "db1").await;
            cluster.tree.get("master").await.unwrap();
            let finding = &check(cluster).await["zookeeper-acl"];
            assert!(
                finding["mend"].to_string().contains(&format!("on {blockers},")),
                "{finding}"
            );
        }
        restart("db3", "a").await;
        let started = Instant::now();
        wait_for("the ACLs are repaired", LIMIT, async || {
            let finding = &check(cluster).await["zookeeper-acl"];
            (finding["verdict"] == "pass").ok_or_else(|| finding.to_string())
        })
        .await;
        println!("ACLs repaired {:?} after the last restart", started.elapsed());

        let anonymous = cluster.tree.client().await.unwrap();
        for node in [
            "",
            "/topology",
            "/lease",
            "/master",
            "/agents",
            "/agents/db3",
            "/election",
            "/control",
            "/history",
        ] {
            let path = format!("{}{node}", cluster.options.node());
            assert_eq!(
                anonymous.set_data(&path, b"", None).await.unwrap_err(),
                Error::NoAuth,
                "{path}"
            );
        }
        assert!(cluster.tree.is_denied("lease").await);
        cluster
            .subcommand("db3", &["promote", "--dry-run"])
            .await
            .expect_code(0);
        nothing_happened(bed, before).await;
    });
}
