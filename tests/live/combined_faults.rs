//! One fault must not hide another, nor leave anything behind. `tests/generated/gray` has the generated cases.

use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, lossless, says};
use support::{Cluster, ClusterOptions, Direction, Host, Kind, Writer, run, wait_for};

/// Stops the heartbeat, but no client.
async fn reject_heartbeats(cluster: &Cluster) {
    cluster
        .host("db1")
        .execute(&["ALTER DATABASE mysql_ha READ ONLY = 1"])
        .await;
    says(cluster, "db1", "blocked").await;
}

async fn wait_until(host: &Host, condition: &str) {
    wait_for(condition, LIMIT, async || {
        match host.try_query::<(bool,)>(&format!("SELECT {condition}")).await?[..] {
            [(true,)] => Ok(()),
            _ => Err("it does not hold".to_owned()),
        }
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_hung_disk_is_noticed_while_the_heartbeat_is_rejected() {
    run("rejected_and_hung", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            small_disks: Some(400),
            ext4: true,
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        reject_heartbeats(&bed.cluster).await;

        let frozen = bed.cluster.freeze_data_disk("db1");
        bed.failed_over_from("db1").await;
        drop(frozen);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_cluster_degrades_while_the_heartbeat_is_rejected() {
    run("rejected_and_alone", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 2)).await;
        reject_heartbeats(&bed.cluster).await;

        bed.cluster.host("db2").kill(Kind::Mysqld);
        bed.cluster.host("db3").kill(Kind::Mysqld);
        bed.cluster
            .wait_for_topology("the cluster degrades", LIMIT, |it| it["durability"]["degraded"] == true)
            .await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_new_primary_without_replicas_removes_its_channel() {
    run("alone_and_clean", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                hosts: 2,
                ..lossless().standalone().set("*", "degrade.allow_times", 10)
            },
        )
        .await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;

        let has_no_channel = "NOT EXISTS (SELECT 1 FROM performance_schema.replication_connection_configuration)";
        wait_until(bed.cluster.host("db2"), has_no_channel).await;
        bed.end().await;
    });
}

/// See `docs/internals/hazards.md#41-full-server`.
#[test]
#[ignore = "needs root"]
fn the_connection_limits_are_restored_even_without_the_agent() {
    run("full_and_orphaned", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().long_lease().without_guards()).await;
        let db1 = bed.cluster.host("db1");
        let mut operator = db1.hold("DO 0").await;

        let _clients = Writer::arriving(&bed.cluster, 100);
        for replica in ["db2", "db3"] {
            bed.cluster.cut_mysql("db1", replica, &Direction::BOTH);
        }
        wait_until(db1, "@@global.max_connections > 151").await;
        db1.kill(Kind::Agent);

        wait_for("the limits are as before", LIMIT, async || {
            match operator
                .query_first("SELECT @@global.max_connections, @@global.max_user_connections")
                .await
            {
                Ok(Some((151_u32, 0_u32))) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    });
}
