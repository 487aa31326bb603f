//! Reloads and upgrades of the router under writes (`docs/guides/applications.md#reload-or-upgrade-the-router`).

use std::sync::atomic::{AtomicBool, Ordering};

use mysql_async::prelude::Queryable;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, Router, run, wait_for};

/// Ends the process that a router has started, which the sandbox does not know.
struct Successor(u32);

impl Drop for Successor {
    fn drop(&mut self) {
        let _ = kill_process(pid(self.0), Signal::KILL);
    }
}

fn pid(number: u32) -> Pid {
    Pid::from_raw(number.cast_signed()).unwrap()
}

/// Sends SIGHUP, and returns what the router logs up to `expected`.
async fn reload(router: &Router, process: u32, expected: &str) -> String {
    let start = router.log().len();
    kill_process(pid(process), Signal::HUP).unwrap();
    wait_for(expected, LIMIT, async || {
        let news = router.log().split_off(start);
        if news.contains(expected) { Ok(news) } else { Err(news) }
    })
    .await
}

async fn serves_http(router: &Router) {
    wait_for("the router serves HTTP", LIMIT, async || router.ask("/status").await).await;
}

/// Writes on one connection and on new ones, until `is_done`. Panics at the first error.
async fn write(router: &Router, is_done: &AtomicBool) -> u64 {
    let mut lasting = router.writes().await.unwrap();
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        let mut fresh = router.writes().await.unwrap();
        for conn in [&mut lasting, &mut fresh] {
            count += 1;
            conn.query_drop(format!("INSERT INTO app.reloads VALUES ({count})"))
                .await
                .unwrap();
        }
        fresh.disconnect().await.unwrap();
        router.reads().await.unwrap().disconnect().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    count
}

#[test]
#[ignore = "needs servers"]
fn a_writer_sees_no_error_through_reloads_and_an_upgrade() {
    run("router_reloads", async |sandbox| {
        let mut cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        cluster
            .host("db1")
            .execute(&["CREATE TABLE app.reloads (id INT PRIMARY KEY)"])
            .await;

        // Through a socket, a client can log in only once the server has cached its password.
        for host in &cluster.hosts {
            host.connect(true).await.unwrap();
        }

        let program = sandbox.folder().join("router");
        let install = |source: &std::path::Path| {
            let installed = std::process::Command::new("install").arg(source).arg(&program).status();
            assert!(installed.unwrap().success());
        };
        install(&support::binary());
        cluster.options.binary.clone_from(&program);
        let router = &cluster.start_router(json!({}));
        cluster.options.binary = support::binary();
        serves_http(router).await;

        let first: Value = serde_json::from_slice(&std::fs::read(&router.config).unwrap()).unwrap();
        let configure = |section: &str, key: &str, value: Value| {
            let mut config = first.clone();
            config[section][key] = value;
            std::fs::write(&router.config, config.to_string()).unwrap();
        };
        let mut oldest = router.writes().await.unwrap();
        let is_done = AtomicBool::new(false);

        let changes = async {
            reload(router, router.pid(), "unchanged").await;
            configure("route", "wiat", json!("1s"));
            reload(router, router.pid(), "keeps its configuration").await;
            configure("zookeeper", "root", json!("/mistyped"));
            reload(router, router.pid(), "has not sent the cluster's topology").await;

            let port = support::ports::free();
            configure("route", "changes", json!(format!("127.0.0.1:{port}")));
            reload(router, router.pid(), "use the new configuration").await;
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            serves_http(router).await;

            install("/bin/false".as_ref());
            reload(router, router.pid(), "keeps its version").await;
            install(&support::binary());
            let log = reload(router, router.pid(), " has the ports").await;
            let (before, _) = log.split_once(" has the ports").unwrap();
            let successor = Successor(before.rsplit(' ').next().unwrap().parse().unwrap());

            serves_http(router).await;
            configure("route", "wait", json!("9s"));
            reload(router, successor.0, "use the new configuration").await;
            assert!(tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err());
            is_done.store(true, Ordering::Relaxed);
            successor
        };
        let (count, _successor) = tokio::join!(write(router, &is_done), changes);
        assert_eq!(
            cluster
                .host("db1")
                .value::<u64>("SELECT COUNT(*) FROM app.reloads")
                .await,
            count
        );
        assert!(!router.log().contains("not_kept"), "{}", router.log());

        // The old process still follows the primary, and ends with its last connection.
        oldest.ping().await.unwrap();
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        wait_for("the old process has ended", LIMIT, async || {
            let state = std::fs::read_to_string(format!("/proc/{}/stat", router.pid())).unwrap_or_default();
            (state.is_empty() || state.contains(") Z ")).ok_or(state)
        })
        .await;
        let server_id: Option<u32> = router
            .writes()
            .await
            .unwrap()
            .query_first("SELECT @@server_id")
            .await
            .unwrap();
        assert_eq!(server_id, Some(2));
    });
}
