//! Semi-sync replicas without an agent. They use the members' replication account.

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, renewed};
use support::{Cluster, ClusterOptions, Direction, Host, Kind, ask, run, wait_for};

const ACK_COUNT: &str = "SELECT @@global.rpl_semi_sync_source_wait_for_replica_count";

async fn ack_count_becomes(primary: &Host, expected: u32, cause: &str) {
    let start = Instant::now();
    wait_for(cause, LIMIT, async || match primary.value::<u32>(ACK_COUNT).await {
        count if count == expected => Ok(()),
        count => Err(format!("the ack count is {count}, not {expected}")),
    })
    .await;
    println!("{cause}: ack count {expected} after {:?}", start.elapsed());
}

#[test]
#[ignore = "needs root"]
fn unmanaged_replicas_neither_lose_writes_nor_block_the_primary() {
    run("unmanaged", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            hosts: 5,
            ..lossless().standalone().default_timing()
        };
        let mut cluster = Cluster::start(&sandbox, options.set("*", "degrade.allow_times", 0)).await;
        let unmanaged = cluster.hosts.split_off(3);
        for host in &unmanaged {
            host.execute(&["STOP REPLICA", "SET GLOBAL rpl_semi_sync_replica_enabled = ON"])
                .await;
        }
        let bed = TestBed::of(cluster).await;
        let (cluster, db1, db4, db5) = (&bed.cluster, bed.cluster.host("db1"), &unmanaged[0], &unmanaged[1]);
        db4.execute(&["START REPLICA IO_THREAD"]).await;
        ack_count_becomes(db1, 2, "db4 connects").await;
        db5.execute(&["START REPLICA IO_THREAD"]).await;
        ack_count_becomes(db1, 3, "db5 connects").await;
        renewed(cluster, 2).await;
        let uuid: String = db4.value("SELECT @@server_uuid").await;
        for command in ["status", "check"] {
            let output = cluster.subcommand("db2", &[command]).await.stdout;
            assert!(
                output.contains("unmanaged semi-sync replica") && output.contains(&uuid),
                "{output}"
            );
        }
        let metrics = ask(db1, "/metrics").await.unwrap().body;
        assert!(metrics.contains("mysql_ha_unmanaged_semi_sync_replicas 2"), "{metrics}");

        // Their dump threads stay behind, and two members cannot give three acknowledgements.
        unmanaged.iter().for_each(|host| host.pause(Kind::Mysqld));
        ack_count_becomes(db1, 2, "both replicas pause").await;
        bed.writer.wait_for_acknowledged(50).await;
        unmanaged.iter().for_each(|host| host.resume(Kind::Mysqld));
        ack_count_becomes(db1, 3, "both replicas resume").await;
        db5.kill(Kind::Mysqld);
        renewed(cluster, 3).await;
        db4.execute(&["STOP REPLICA"]).await;
        ack_count_becomes(db1, 2, "both replicas disconnect").await;
        db1.kill(Kind::Agent);
        db1.start(Kind::Agent);
        renewed(cluster, 3).await;
        bed.writer.wait_for_acknowledged(50).await;
        assert_eq!(
            db1.value::<u32>(ACK_COUNT).await,
            2,
            "the restarted agent must expect db4 back"
        );

        // db4 reconnects as the only replica that the primary can reach.
        for member in ["db2", "db3"] {
            cluster.cut_mysql("db1", member, &[Direction::In, Direction::Out]);
        }
        db4.execute(&["START REPLICA IO_THREAD"]).await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        cluster.kill_host("db1");
        bed.failed_over_from("db1").await;
        db4.kill(Kind::Mysqld);
        bed.end().await;
    });
}

/// The dump thread of its last semi-sync connection stays for a while, especially on an idle primary.
#[test]
#[ignore = "needs servers"]
fn a_member_that_leaves_the_sync_set_is_not_taken_for_unmanaged() {
    run("retired", async |sandbox| {
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                hosts: 4,
                ..lossless().standalone()
            },
        )
        .await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        for name in ["db3", "db4"] {
            let errant = [
                "SET GLOBAL super_read_only=0",
                "INSERT INTO app.t (id) VALUES (1)",
                "SET GLOBAL super_read_only=1",
            ];
            cluster.host(name).execute(&errant).await;
            let left = |topology: &serde_json::Value| !topology["durability"]["sync"].to_string().contains(name);
            cluster
                .wait_for_topology("the diverged member leaves the sync set", LIMIT, left)
                .await;
            renewed(&cluster, 2).await;
        }
        let log = std::fs::read_to_string(cluster.host("db1").log(Kind::Agent)).unwrap();
        assert!(!log.contains("unmanaged semi-sync replica"), "{log}");
    });
}
