//! Reads from the standby while the active site serves none (`route.standby_reads`).

use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use serde_json::json;
use support::test_bed::{LIMIT, two_leases_pass};
use support::{Cluster, Kind, Router, ask, run, wait_for};
use tokio::time::{sleep, timeout};

use super::bed::{Bed, command, head, options};

const FALLBACK: &str = "reading from the standby";

async fn server_id(session: &mut Conn) -> Result<u32, String> {
    let id: Option<u32> = session
        .query_first("SELECT @@server_id")
        .await
        .map_err(|error| error.to_string())?;
    Ok(id.expect("the query returns a row"))
}

/// Waits until the read port leads to `cluster`, and returns that connection.
async fn reads_from(router: &Router, cluster: &Cluster) -> Conn {
    let mut ids = Vec::new();
    for host in &cluster.hosts {
        ids.push(host.value::<u32>("SELECT @@server_id").await);
    }

    wait_for(&format!("reads go to {}", cluster.options.name), LIMIT, async || {
        let mut session = router.reads().await.map_err(|error| error.to_string())?;
        let id = server_id(&mut session).await?;
        if ids.contains(&id) {
            Ok(session)
        } else {
            Err(format!("they go to server {id}"))
        }
    })
    .await
}

#[test]
#[ignore = "needs root"]
fn reads_go_to_the_standby_only_while_the_active_site_serves_none() {
    run("standby_reads", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let east = &bed.sites.east;
        let west = &bed.sites.west;
        let standby = json!({"cluster": "west", "zookeeper": west.ensemble()});
        let settings = json!({"standby": standby, "standby_reads": true, "max_lag": "3s", "wait": "10s"});
        let router = east.start_router(settings.clone());
        let keeping = east.start_router(json!({"standby": standby, "standby_reads": true, "keep_sessions": true}));
        let without_setting = east.start_router(json!({"standby": standby, "wait": "1s"}));
        reads_from(&router, east).await;

        // An outage of ZooKeeper is not an outage of MySQL.
        east.members.iter().for_each(|host| host.pause(Kind::Zookeeper));
        sleep(Duration::from_secs(6)).await;
        reads_from(&router, east).await;
        east.members.iter().for_each(|host| host.resume(Kind::Zookeeper));
        bed.ready().await;
        assert!(!router.log().contains(FALLBACK), "{}", router.log());

        // Only the MySQL servers die, and come back.
        let paused = bed.writers.pause_between_writes().await;
        east.hosts.iter().for_each(|host| host.kill(Kind::Mysqld));
        reads_from(&router, west).await;
        let mut kept = reads_from(&keeping, west).await;
        let on_standby = server_id(&mut kept).await.unwrap();
        assert!(without_setting.reads().await.is_err());

        join_all(east.hosts.iter().map(|host| east.restart_mysqld(&host.name))).await;
        drop(paused);
        bed.ready().await;
        reads_from(&router, east).await;
        assert!(router.log().contains(FALLBACK), "{}", router.log());
        // The session has moved, or has ended because its new server was fenced in the failover.
        assert_ne!(server_id(&mut kept).await, Ok(on_standby));

        // After a drill, west is active. Its hosts lose power, and close no connection.
        command(west, "standby switchover").await.expect_code(0);
        bed.ready().await;
        let mut stranded = reads_from(&router, west).await;
        let (_, probed) = bed.writers.stop().await;
        probed.assert_one_writer();
        for host in west.members.iter().chain(&west.hosts) {
            west.kill_host(&host.name);
        }
        let result = timeout(LIMIT, server_id(&mut stranded)).await;
        assert!(result.expect("the router closes the connection").is_err());
        reads_from(&router, east).await;
        assert!(router.writes().await.is_err());

        // The lag exceeds `max_lag` by now. Routers start with a cache, without one, and with only the standby.
        two_leases_pass().await;
        let mut with_cache = settings.clone();
        with_cache["state_dir"] = json!(router.state);
        drop(router);
        let routers = [with_cache, settings, json!({"standby_reads": true, "max_lag": "3s"})]
            .map(|settings| east.start_router(settings));
        for router in &routers {
            reads_from(router, east).await;
        }
        for host in &east.hosts {
            for path in ["/replica", "/read-only"] {
                assert_eq!(ask(host, path).await.unwrap().code, 200, "{} {path}", host.name);
            }
        }

        // Neither a kept session nor a new connection notices the promotion.
        let mut kept = reads_from(&keeping, east).await;
        let reading = async {
            loop {
                server_id(&mut kept).await.expect("the session is alive");
                for router in &routers {
                    router.reads().await.expect("reads continue");
                }
                if matches!(head(east).await.is_writable().await, Ok(true)) {
                    break;
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        let promoting = async {
            command(east, "standby promote --allow-data-loss").await.expect_code(0);
        };
        tokio::join!(reading, promoting);
        server_id(&mut kept).await.expect("the session is alive");
        for router in &routers {
            router.writes().await.expect("writes go to the promoted cluster");
            reads_from(router, east).await;
        }
    });
}
