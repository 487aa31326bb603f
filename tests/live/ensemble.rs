//! Tests an ensemble that loses its data, a member that moves, and one whose data has diverged (as in ZOOKEEPER-4712,
//! and once seen in a five-host chaos run). See `docs/internals/hazards.md#32-empty-ensemble`.

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed, two_leases_pass};
use support::{ALONE_PORT, Cluster, Kind, ZOOKEEPER_PORT, run, wait_for};

/// Makes a follower lose its ephemeral nodes, and returns its name. It runs standalone until its sessions expire. The
/// ensemble commits more transactions meanwhile, so on rejoining it receives only the later ones.
async fn diverges(cluster: &Cluster) -> String {
    let leader = cluster.zookeeper_leader().await;
    let member = cluster
        .hosts
        .iter()
        .find(|host| host.name != leader.name)
        .expect("three hosts");
    let name = &member.name;
    member.kill(Kind::Zookeeper);
    member.start_zookeeper_alone();
    wait_for(
        "the standalone member expires all sessions",
        LIMIT,
        async || match cluster.ephemerals(name, ALONE_PORT).await? {
            none if none.is_empty() => Ok(()),
            some => Err(format!("{some:?}")),
        },
    )
    .await;
    member.kill(Kind::Zookeeper);
    renewed(cluster, 30).await;
    member.start(Kind::Zookeeper);
    wait_for("the member serves without the `master` node", LIMIT, async || {
        let is_master = |node: &String| node.ends_with("/master");
        let there = cluster
            .ephemerals(&leader.name, ZOOKEEPER_PORT)
            .await?
            .iter()
            .any(is_master);
        let here = cluster.ephemerals(name, ZOOKEEPER_PORT).await?.iter().any(is_master);
        if there && !here {
            Ok(())
        } else {
            Err(format!("present on the leader: {there}, on {name}: {here}"))
        }
    })
    .await;
    name.clone()
}

/// Cuts `agent` off from the other ZooKeeper members until it detects that `member` has diverged.
async fn reads_from(cluster: &Cluster, agent: &str, member: &str) {
    for other in cluster.hosts.iter().filter(|host| host.name != member) {
        cluster.silence_member(agent, &other.name);
    }
    let log = cluster.host(agent).log(Kind::Agent);
    wait_for(&format!("{agent} rejects the data from {member}"), LIMIT, async || {
        let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let noticed = text.contains("disagrees with its leader");
        if noticed {
            Ok(())
        } else {
            Err(format!("connected to {:?}", cluster.members_used_by(agent).await))
        }
    })
    .await;
    cluster.heal(agent);
}

/// Neither the primary nor a replica acts on the missing `master` node. Each moves its session to another member.
/// `check` names the diverged member, and wiping its data repairs it.
#[test]
#[ignore = "needs root"]
fn inconsistent_zookeeper_member_changes_nothing() {
    run("other_data", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless()).await;
        let before = epoch(&bed.cluster).await;
        let member = diverges(&bed.cluster).await;
        for agent in ["db1", "db2"] {
            reads_from(&bed.cluster, agent, &member).await;
            renewed(&bed.cluster, 3).await;
        }
        let rule = async || {
            let check = bed.cluster.subcommand("db3", &["check", "--json"]).await;
            check.findings("zookeeper-agrees").pop().unwrap_or_default()
        };
        let address = format!(
            "{}:{ZOOKEEPER_PORT} reports primary none",
            bed.cluster.host(&member).address
        );
        let parts = [address.as_str(), "majority reports primary db1"];
        // `check` finds no majority if a healthy member responds late.
        wait_for("check reports the member", LIMIT, async || match rule().await {
            report if report["verdict"] == "fail" && parts.iter().all(|part| report.to_string().contains(part)) => {
                Ok(())
            }
            report => Err(report.to_string()),
        })
        .await;

        bed.cluster.host(&member).empty_zookeeper();
        wait_for("all members agree", LIMIT, async || match rule().await {
            report if report["verdict"] == "pass" => Ok(()),
            report => Err(report.to_string()),
        })
        .await;
        at_rest(&bed.cluster, "db1").await;
        nothing_happened(bed, before).await;
    });
}

/// Follows the documented procedure. The member moves to new ports on the same host, with an empty data directory.
#[test]
#[ignore = "needs servers"]
fn zookeeper_member_changes_its_address() {
    run("zookeeper_moves", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        cluster
            .subcommand("db1", &["pause", "--for", "1h"])
            .await
            .expect_code(0);
        let db3 = cluster.host("db3");
        db3.stop(Kind::Zookeeper).await;
        let (old, new) = (
            format!("{}:12888:13888", db3.address),
            format!("{}:12889:13889", db3.address),
        );
        for host in &cluster.hosts {
            let file = host.folder.join("zoo.cfg");
            let text = std::fs::read_to_string(&file)
                .expect("the file exists")
                .replace(&old, &new);
            let text = if host.name == "db3" {
                text.replace("/zookeeper\n", "/moved\n")
            } else {
                text
            };
            std::fs::write(file, text).expect("the file is writable");
        }
        std::fs::create_dir(db3.folder.join("moved")).expect("the directory can be created");
        std::fs::write(db3.folder.join("moved/myid"), "3").expect("the file is writable");
        db3.start(Kind::Zookeeper);
        cluster.wait_for_ensemble().await;
        let leader = cluster.zookeeper_leader().await;
        let follower = cluster
            .hosts
            .iter()
            .find(|host| host.name != leader.name && host.name != "db3")
            .expect("one of the two hosts matches");
        for member in [follower, &leader] {
            member.stop(Kind::Zookeeper).await;
            member.start(Kind::Zookeeper);
            cluster.wait_for_ensemble().await;
        }
        cluster.subcommand("db1", &["resume"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        nothing_happened(bed, before).await;
    });
}

/// The ensemble is down for longer than the lease, and returns without its data.
async fn returns_empty(cluster: &Cluster) {
    cluster.members[0].kill(Kind::Zookeeper);
    two_leases_pass().await;
    cluster.members[0].empty_zookeeper();
}

#[test]
#[ignore = "needs servers"]
fn empty_ensemble_does_not_interrupt_a_writable_primary() {
    run("empty_ensemble", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        returns_empty(&bed.cluster).await;
        at_rest(&bed.cluster, "db1").await;
        renewed(&bed.cluster, 12).await;
        nothing_happened(bed, before).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn empty_ensemble_is_restored_by_a_fenced_primary() {
    run("empty_ensemble_fenced", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "failover.failsafe", false)).await;
        let before = epoch(&bed.cluster).await;
        returns_empty(&bed.cluster).await;
        let elected = |it: &serde_json::Value| it["primary"].is_string() && it["epoch"] == before + 1;
        let topology = bed
            .cluster
            .wait_for_topology("a primary is elected", LIMIT, elected)
            .await;
        at_rest(&bed.cluster, topology["primary"].as_str().unwrap()).await;
        bed.end().await;
    });
}
