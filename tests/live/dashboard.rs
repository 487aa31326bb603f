//! Tests the dashboard in headless Chromium, behind a reverse proxy with a path prefix.

use std::sync::Arc;

use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, lossless};
use support::{Browser, Cluster, Host, Kind, open_connection, run, wait_for, wait_until_settled};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use zookeeper_client::{Acls, CreateMode};

const PREFIX: &str = "/mysql/orders";
const HOSTILE: &str = r#""><img id=injected src=x onerror=alert(1)><script>alert(2)</script>&amp;"#;

/// Serves the host's HTTP API under [`PREFIX`] only, and returns that URL.
async fn start_proxy(host: Arc<Host>) -> String {
    async fn forward(client: TcpStream, host: Arc<Host>) -> Option<()> {
        let (mut client, mut request) = (BufReader::new(client), String::new());
        client.read_line(&mut request).await.ok()?;
        let target = request.strip_prefix("GET ")?.strip_prefix(PREFIX)?;
        let mut agent = open_connection(&host).await.ok()?;
        agent.write_all(format!("GET {target}").as_bytes()).await.ok()?;
        copy_bidirectional(&mut client, &mut agent).await.ok().map(drop)
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let url = format!(
        "http://{}{PREFIX}",
        listener.local_addr().expect("the listener has an address")
    );
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, host.clone()));
        }
    });
    url
}

/// Waits until a visible element that matches `selector` contains `text`.
async fn shows(browser: &Browser, selector: &str, text: &str) {
    wait_for(&format!("{selector} shows {text}"), LIMIT, async || {
        match browser.texts(selector).await {
            texts if texts.iter().any(|found| found.contains(text)) => Ok(()),
            texts => Err(format!("{texts:?}; the page: {:?}", browser.texts("body").await)),
        }
    })
    .await;
}

/// Waits until the diagram has exactly these semi-sync edges, each as `[source, replica]`.
async fn shows_edges(browser: &Browser, expected: Value) {
    const EDGES: &str = "[...document.querySelectorAll('.edge')].filter(edge => edge.textContent == 'semi-sync')
        .map(edge => edge.closest('li'))
        .map(item => [item.parentElement.closest('li'), item].map(each => each.querySelector('.name').textContent))";
    wait_for(&format!("the edges are {expected}"), LIMIT, async || {
        match browser.evaluate(EDGES).await {
            edges if edges == expected => Ok(()),
            edges => Err(edges.to_string()),
        }
    })
    .await;
}

/// Waits until the page shows each problem of `status`, with its hint.
async fn shows_the_problems_of_status(browser: &Browser, cluster: &Cluster) {
    wait_until_settled("the page and status have the same problems", LIMIT, async || {
        let status = cluster.subcommand("db2", &["status", "--json"]).await.json();
        let problems: Vec<String> = serde_json::from_value(status["problems"].clone()).expect("a list of strings");
        // The page puts each hint in its own paragraph, and shows a quoted command as code.
        let plain = |texts: &[String]| texts.concat().replace("; hint: ", "hint: ").replace('\'', "");
        let shown = browser.texts(".notice.problem .message").await;
        if plain(&shown) == plain(&problems) {
            Ok(())
        } else {
            Err(format!("{shown:?} instead of {problems:?}"))
        }
    })
    .await;
}

async fn is_live(browser: &Browser) {
    shows(browser, "body:not(.stale):has(#stale[hidden]) #origin", "live from db1").await;
}

/// The page is loaded once, from the agent whose mysqld then dies.
#[test]
#[ignore = "needs servers"]
fn dashboard_follows_a_failover_and_marks_stale_data() {
    run("dashboard", async |sandbox| {
        let options = lossless().standalone().default_timing().set("db3", "zone", HOSTILE);
        let options = options
            .set("db1", "zone", "a")
            .set("db2", "zone", "b")
            .set("db2", "tags.note", HOSTILE);
        let cluster = Cluster::start(&sandbox, options).await;
        let browser = &cluster.start_browser().await;
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;
        let proxy = start_proxy(cluster.host("db1").clone()).await;
        browser.open(&format!("{proxy}/ui/")).await;
        browser.evaluate("window.loadedOnce = true").await;
        is_live(browser).await;
        shows_edges(browser, json!([["db1", "db2"], ["db1", "db3"]])).await;
        shows(browser, ".tile", "db2 or db3 would be promoted automatically").await;
        shows(browser, ".tile", "last verified: db1, db2, db3 at").await;
        shows(browser, ".tile", "estimated failover time: under 1 s").await;
        shows(browser, ".card", "sync set").await;

        let phases =
            json!({"raced": -1, "caught_up": 1e308, "claimed": 1e308, "waited": 0, "promoted": 0, "published": 0});
        let forged = json!({
            "epoch": 0, "at": HOSTILE, "cause": HOSTILE, "from": HOSTILE, "to": "db1", "asked_by": HOSTILE,
            "phases": phases, "received": "", "executed": "",
        });
        let (client, node) = (
            cluster.tree.client().await.unwrap(),
            format!("{}/history/0", cluster.options.node()),
        );
        let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
        wait_for("a forged history record exists", LIMIT, async || {
            let _ = client.create(&node, forged.to_string().as_bytes(), &persistent).await;
            cluster
                .tree
                .get("history/0")
                .await?
                .ok_or_else(|| "no such znode".to_owned())
        })
        .await;

        cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        shows_edges(
            browser,
            json!([[primary, if primary == "db2" { "db3" } else { "db2" }]]),
        )
        .await;
        shows(browser, ".tile:first-child .value", &primary).await;
        shows(browser, ".card.problem .name", "db1").await;
        shows(browser, "details[open] summary", &format!("db1 → {primary}")).await;
        shows(browser, "details[open] summary", "write downtime: ≤ ").await;
        let phases = browser.texts("details:first-child .timeline li > :first-child").await;
        assert_eq!(
            phases,
            [
                "election",
                "catch-up",
                "lease acquisition",
                "lease wait",
                "promotion",
                "publication"
            ]
        );
        shows(browser, ".notice.problem", "db1: ").await;
        shows_the_problems_of_status(browser, cluster).await;

        cluster
            .subcommand(&primary, &["pause", "--reason", HOSTILE])
            .await
            .expect_code(0);
        for selector in [".notice", ".card", "#servers", "summary"] {
            shows(browser, selector, HOSTILE).await;
        }
        assert_eq!(
            browser
                .evaluate("document.querySelectorAll('#injected, body script').length")
                .await,
            0
        );
        let (cluster, _) = bed.end().await;

        // A frozen agent accepts connections, so only a timeout can detect it.
        cluster.host("db1").pause(Kind::Agent);
        shows(browser, ".stale #stale", "No answer from the agent on db1").await;
        shows(browser, ".stale #health", "stale").await;
        cluster.host("db1").resume(Kind::Agent);
        is_live(browser).await;

        cluster.host("zk").kill(Kind::Zookeeper);
        shows(browser, ".stale #stale", "ZooKeeper unavailable").await;
        shows(browser, ".stale .tile:first-child .value", &primary).await;
        cluster.host("db1").kill(Kind::Agent);
        shows(browser, ".stale #stale", "No answer from the agent on db1").await;

        assert_eq!(browser.evaluate("window.loadedOnce").await, true);
        // Script errors and policy violations appear here. Only requests to the stopped agent may have failed.
        let mut console = browser.console().await;
        let poll = format!("{proxy}/ui/state ");
        console.retain(|entry| entry["source"] != "network" || !entry["message"].to_string().contains(&poll));
        assert!(console.is_empty(), "{console:#?}");
    });
}
