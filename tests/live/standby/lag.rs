//! Failovers while appliers lag.

use std::time::Duration;

use support::test_bed::{LIMIT, says};
use support::{Direction, Kind, run};
use tokio::time::sleep;

use super::bed::{Bed, command, head, options, reports};
use super::faults::{assert_no_clone, recover};

#[test]
#[ignore = "needs root"]
fn a_failover_with_lagging_appliers_needs_no_clone_at_either_site() {
    run("standby_lag", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let east = &bed.sites.east;
        let west = &bed.sites.west;

        let mut locks = Vec::new();
        for replica in ["db2", "db3"] {
            locks.push(east.host(replica).hold("LOCK TABLES app.t READ").await);
        }
        sleep(Duration::from_secs(12)).await;

        let sql = "SELECT HOST FROM performance_schema.replication_connection_configuration";
        let upstream: String = head(west).await.value(sql).await;
        assert_ne!(upstream, east.host("db1").address.to_string());
        reports(east, &["the standby has not applied the last"]).await;
        let status = command(west, "status --json").await.stdout;
        assert!(status.contains("s behind, because its upstream replica"), "{status}");

        // Only the standby can still reach the primary.
        east.cut_zookeeper("db1");
        for replica in ["db2", "db3"] {
            east.cut_mysql("db1", replica, &[Direction::In, Direction::Out]);
        }
        let has_failed_over =
            |topology: &serde_json::Value| topology["primary"].as_str().is_some_and(|name| name != "db1");
        east.wait_for_topology("it has failed over", LIMIT, has_failed_over)
            .await;
        drop(locks);

        assert_no_clone(&recover(&bed).await);

        // The old standby leader keeps receiving without its agent, and gets ahead of a successor that lags.
        let old_leader = head(west).await;
        old_leader.kill(Kind::Agent);
        let has_successor = |topology: &serde_json::Value| {
            topology["link"]["leader"]
                .as_str()
                .is_some_and(|name| name != old_leader.name)
        };
        west.wait_for_topology("it has another leader", LIMIT, has_successor)
            .await;
        let lock = head(west).await.hold("LOCK TABLES app.t READ").await;
        bed.writers.wait_for_acknowledged(100).await;
        old_leader.start(Kind::Agent);
        says(west, &old_leader.name, "following").await;
        drop(lock);

        assert_eq!(recover(&bed).await, [""; 0]);
        bed.end().await;
    });
}
