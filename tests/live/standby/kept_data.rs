//! A standby that begins with a dump of the application's schema.

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, at_rest};
use support::{Host, Sites, run, wait_for};

use super::bed::{Bed, command, default_options, follow_line, head, load_dump};

async fn applier_errors(host: &Host) -> Vec<String> {
    host.query("SELECT DATA FROM performance_schema.error_log WHERE PRIO = 'Error' AND DATA LIKE '%heartbeat%'")
        .await
}

#[test]
#[ignore = "needs root"]
fn an_old_cluster_from_a_dump_is_ready_within_a_minute_and_no_heartbeat_stops_it() {
    run("standby_kept", async |sandbox| {
        let sites = Sites::start(&sandbox, default_options(), default_options()).await;
        load_dump(&sites).await;

        // The standby will replay another primary's heartbeats and markers, and the record of a disabled event.
        let event = "CREATE EVENT app.nightly ON SCHEDULE EVERY 1 DAY DISABLE DO DO 0";
        sites.east.host("db1").execute(&[event]).await;
        command(&sites.east, "promote db2").await.expect_code(0);
        at_rest(&sites.east, "db2").await;

        let wrong_side = format!("{} --keep-data", follow_line(&sites.west));
        let refused = command(&sites.east, &wrong_side).await.expect_code(5);
        assert!(
            refused.stderr.contains("has a copy of this cluster's data"),
            "{refused:?}"
        );

        let since = Instant::now();
        let bed = Bed::keeping_data(sites).await;
        println!("ready after {:.1?}", since.elapsed());
        assert!(since.elapsed() < Duration::from_secs(60));

        let purged: String = head(&bed.sites.east).await.value("SELECT @@global.gtid_purged").await;
        assert_eq!(purged, "", "the source's GTIDs were edited");

        for _ in 0..2 {
            let [_, standby] = bed.ready().await;
            command(standby, "standby switchover").await.expect_code(0);
        }
        let [_, standby] = bed.ready().await;
        for (_, host) in bed.sites.hosts() {
            assert_eq!(applier_errors(host).await, [""; 0], "{}", host.name);
        }

        // A server that has lost the table, or its rows, needs no operator either.
        let damage = [
            "DROP SCHEMA mysql_ha",
            "DROP TABLE mysql_ha.heartbeat",
            "DELETE FROM mysql_ha.heartbeat",
        ];
        for (host, statement) in standby.hosts.iter().zip(damage) {
            let sql = format!("SET GLOBAL super_read_only=OFF; {statement}; SET GLOBAL super_read_only=ON");
            host.pause(support::Kind::Agent);
            host.execute(&["SET sql_log_bin=0", &sql]).await;
            host.resume(support::Kind::Agent);
        }
        for host in &standby.hosts {
            wait_for("heartbeats are applied again", LIMIT, async || {
                let sql = "SELECT 1 FROM mysql_ha.heartbeat WHERE sequence > 0";
                let rows = host.try_query::<(u8,)>(sql).await?;
                rows.first().copied().ok_or(format!("{} has none", host.name))
            })
            .await;
        }
        bed.end().await;
    });
}
