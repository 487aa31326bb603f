//! Tests the HTTP endpoints on real servers, through role changes and under a flood of requests.

#[path = "../interface/http/schema.rs"]
mod schema;

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed};
use support::{Cluster, ClusterOptions, Host, Kind, Response, ask, open_connection, run, wait_for, wait_until_settled};
use tokio::io::AsyncWriteExt;

use self::schema::assert_is_status;

/// Uses a session timeout long enough that a busy machine causes no failover.
fn long_session_options() -> ClusterOptions {
    lossless().standalone().set("*", "zookeeper.session_timeout", "10s")
}

/// Waits until every host returns the status codes for its role.
async fn codes_fit(cluster: &Cluster, primary: &str) {
    for host in &cluster.hosts {
        let leads = host.name == primary;
        let expected = |yes: bool| if yes { 200 } else { 503 };
        for (target, code) in [
            ("/", expected(leads)),
            ("/primary", expected(leads)),
            ("/read-write", expected(leads)),
            ("/replica", expected(!leads)),
            ("/replica?lag=5s", expected(!leads)),
            ("/replica?tag_rack=none", 503),
            ("/replica?lag=five", 400),
            ("/read-only?lag=5s", 200),
            ("/health", 200),
            ("/liveness", 200),
            ("/readiness", 200),
            ("/status", 200),
            ("/topology", 200),
            ("/history", 200),
            ("/metrics", 200),
            ("/elsewhere", 404),
        ] {
            wait_for(
                &format!("{}{target} is {code}", host.name),
                LIMIT,
                async || match ask(host, target).await? {
                    response if response.code == code => Ok(()),
                    response => Err(format!("{response:?}")),
                },
            )
            .await;
        }
    }
}

/// Continuously polls `/primary` on every host.
struct Pollers {
    stop: tokio::sync::watch::Sender<bool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<PrimaryResponse>>>,
}

/// A 200 from `/primary`, with its request and response times.
#[derive(Debug, Clone)]
struct PrimaryResponse {
    host: String,
    sent: Instant,
    received: Instant,
}

impl Pollers {
    fn start(cluster: &Cluster) -> Self {
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let asks = |host: &Arc<Host>| {
            let (host, stopped) = (host.clone(), stopped.clone());
            tokio::spawn(async move {
                let mut all = Vec::new();
                while !*stopped.borrow() {
                    let sent = Instant::now();
                    if ask(&host, "/primary").await.is_ok_and(|response| response.code == 200) {
                        all.push(PrimaryResponse {
                            host: host.name.clone(),
                            sent,
                            received: Instant::now(),
                        });
                    }
                    tokio::time::sleep(Duration::from_millis(25)).await;
                }
                all
            })
        };
        Self {
            stop,
            tasks: cluster.hosts.iter().map(asks).collect(),
        }
    }

    /// Stops polling and returns the sequence of hosts that reported being primary, without consecutive duplicates.
    async fn assert_one_at_a_time(self) -> Vec<String> {
        self.stop.send_replace(true);
        let mut all = Vec::new();
        for task in self.tasks {
            all.extend(task.await.expect("the polling task does not panic"));
        }
        all.sort_by_key(|yes| yes.received);
        let mut order: Vec<PrimaryResponse> = Vec::new();
        for yes in all {
            // Overlapping requests have no known order.
            let ambiguous = order
                .last()
                .is_some_and(|last| last.host != yes.host && yes.sent < last.received);
            match order.last_mut() {
                _ if ambiguous => {}
                Some(last) if last.host == yes.host => *last = yes,
                _ => order.push(yes),
            }
        }
        order.into_iter().map(|yes| yes.host).collect()
    }
}

/// Through a switchover and a failover, the JSON matches the subcommands and the metrics count each change.
#[test]
#[ignore = "needs servers"]
fn http_follows_the_roles() {
    run("http_roles", async |sandbox| {
        let bed = TestBed::start(&sandbox, long_session_options()).await;
        let cluster = &bed.cluster;
        let pollers = Pollers::start(cluster);
        codes_fit(cluster, "db1").await;
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        codes_fit(cluster, "db2").await;
        assert!(
            metrics(cluster, "db2")
                .await
                .contains("mysql_ha_switchovers_total{result=\"done\"} 1\n")
        );
        same_as_the_subcommands(cluster, "db3").await;

        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db2").kill(Kind::Mysqld);
        drop(paused);
        let primary = bed.failed_over_from("db2").await;
        wait_for(
            "the agent of the dead server reports unhealthy",
            LIMIT,
            async || match ask(cluster.host("db2"), "/health").await? {
                response if response.code == 503 => Ok(()),
                response => Err(format!("{response:?}")),
            },
        )
        .await;
        bed.returns("db2", &primary).await;
        codes_fit(cluster, &primary).await;
        let page = metrics(cluster, &primary).await;
        assert!(
            page.contains("mysql_ha_failovers_total{reason=\"mysql_down\"} 1\n"),
            "{page}"
        );
        wait_for("the time of the failover is known", LIMIT, async || {
            let page = metrics(cluster, "db2").await;
            if page.contains("\nmysql_ha_last_failover_timestamp_seconds ") {
                Ok(())
            } else {
                Err(page)
            }
        })
        .await;
        let order = pollers.assert_one_at_a_time().await;
        assert_eq!(
            order,
            ["db1", "db2", &primary],
            "each host must report itself as primary only during its term"
        );

        // A reload disables the listener without other effects.
        cluster.host("db2").reload_with("http.listen", "off");
        wait_for("the port on db2 is closed", LIMIT, async || {
            match open_connection(cluster.host("db2")).await {
                Ok(_) => Err("still true".to_owned()),
                Err(_) => Ok(()),
            }
        })
        .await;
        at_rest(cluster, &primary).await;
        bed.end().await;
    });
}

async fn metrics(cluster: &Cluster, host: &str) -> String {
    let response = ask(cluster.host(host), "/metrics").await.expect("the agent answers");
    assert_eq!(response.code, 200);
    response.body
}

/// Polls until HTTP and the subcommands agree. Between two queries the primary may still record the old primary's
/// replication account, or a commit may block briefly.
async fn same_as_the_subcommands(cluster: &Cluster, host: &str) {
    let of_host = cluster.host(host);
    wait_for("the topology over HTTP matches ZooKeeper", LIMIT, async || {
        let over_http = ask(of_host, "/topology").await?.json();
        let there = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
        if over_http == there {
            Ok(())
        } else {
            Err(format!("{over_http} and {there}"))
        }
    })
    .await;
    wait_until_settled("the history is read again", LIMIT, async || {
        let over_http = ask(of_host, "/history").await?.json();
        let of_subcommand = cluster
            .subcommand(host, &["history", "--json"])
            .await
            .expect_code(0)
            .json();
        if over_http == of_subcommand && of_subcommand.as_array().is_some_and(|list| !list.is_empty()) {
            return Ok(());
        }
        Err(format!("{over_http} and {of_subcommand}"))
    })
    .await;
    let (status, of_subcommand) = wait_until_settled(
        "status over HTTP matches the subcommand and reports no problem",
        LIMIT,
        async || {
            let over_http = ask(of_host, "/status").await?.json();
            let subcommand = cluster.subcommand(host, &["status", "--json"]).await;
            let of_subcommand = subcommand.json();
            let same = |key: &&str| over_http[key] == of_subcommand[key];
            let same = ["cluster", "epoch", "primary", "healthy", "topology"].iter().all(same);
            if same && subcommand.code == 0 {
                Ok((over_http, of_subcommand))
            } else {
                Err(format!("{over_http} and {of_subcommand}"))
            }
        },
    )
    .await;
    for json in [&status, &of_subcommand] {
        assert_is_status(json);
    }
    let keys = |value: &Value| value.as_object().map(|map| map.keys().cloned().collect::<Vec<_>>());
    assert_eq!(keys(&status), keys(&of_subcommand));
}

/// A request queued at a paused agent is answered with the state after it resumes.
#[test]
#[ignore = "needs servers"]
fn a_thawed_agent_offers_no_writes() {
    run("http_thawed", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        codes_fit(&bed.cluster, "db1").await;
        db1.pause(Kind::Agent);
        is_stalled(db1).await;
        // The kernel queues the connections for the agent.
        let mut waiting = Vec::new();
        for _ in 0..20 {
            let mut stream = open_connection(db1).await.expect("the kernel accepts the connection");
            stream
                .write_all(b"GET /primary HTTP/1.1\r\nHost: db1\r\n\r\n")
                .await
                .expect("the kernel buffers the request");
            waiting.push(stream);
        }
        let primary = bed.failed_over_from("db1").await;
        for stream in &waiting {
            let read = stream.try_read(&mut [0; 16]);
            assert!(
                read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
                "the agent responded while paused"
            );
        }
        db1.resume(Kind::Agent);
        for stream in waiting {
            let response = tokio::time::timeout(LIMIT, Response::read(stream))
                .await
                .expect("a response arrives");
            assert_eq!(
                response.expect("the content is complete").code,
                503,
                "a stale snapshot reported the server as writable"
            );
        }
        bed.returns("db1", &primary).await;
        codes_fit(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// Waits until all agent threads have stopped. SIGSTOP only takes effect once the receiving thread is scheduled.
async fn is_stalled(host: &Host) {
    let pid = host.pid(Kind::Agent).expect("the agent runs");
    wait_for("every thread of the agent is paused", LIMIT, async || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_err(|error| error.to_string())?;
        for thread in threads.flatten() {
            let stat = std::fs::read_to_string(thread.path().join("stat")).map_err(|error| error.to_string())?;
            let state = stat.rsplit(") ").next().and_then(|rest| rest.chars().next());
            if state != Some('T') {
                return Err(stat);
            }
        }
        Ok(())
    })
    .await;
}

/// Under 1,000 idle connections, slow clients, garbage and large bodies, the agent renews its lease, bounds its memory
/// and answers valid requests.
#[test]
#[ignore = "needs servers"]
fn a_flood_of_requests_delays_nothing() {
    run("http_flood", async |sandbox| {
        let bed = TestBed::start(&sandbox, long_session_options()).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1").clone();
        let initial = resident_kb(&db1);
        let mut idle = Vec::new();
        for _ in 0..1000 {
            idle.push(open_connection(&db1).await.expect("the kernel accepts the connection"));
        }
        assert_eq!(
            ask(&db1, "/primary")
                .await
                .expect("the agent responds with a thousand idle connections")
                .code,
            200
        );
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let floods: Vec<_> = [
            b"GET /primary HT".to_vec(),
            b"\x16\x03\x01garbage\r\n\r\n".to_vec(),
            [
                b"POST /primary HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n".as_slice(),
                &[b'x'; 100_000],
            ]
            .concat(),
            [b"GET /".as_slice(), &[b'a'; 100_000]].concat(),
        ]
        .into_iter()
        .map(|bytes| tokio::spawn(flood(db1.clone(), bytes, stopped.clone())))
        .collect();
        let regular_client = tokio::spawn(regular_requests(db1.clone(), stopped.clone()));
        renewed(&bed.cluster, 40).await;
        let most = resident_kb(&db1);
        stop.send_replace(true);
        for task in floods {
            assert!(
                task.await.expect("the flood task does not panic") > 100,
                "the flood sent too few requests"
            );
        }
        let (answered, unanswered) = regular_client.await.expect("the task does not panic");
        eprintln!("answered {answered}, unanswered {unanswered}; resident {initial} kB before, {most} kB in the flood");
        assert!(answered > 20, "only {answered} were answered");
        assert_eq!(unanswered, 0, "the flood starved regular clients");
        assert!(most < initial + 30_000, "{most} kB resident, {initial} before");
        drop(idle);
        nothing_happened(bed, before).await;
    });
}

fn resident_kb(host: &Host) -> u64 {
    let pid = host.pid(Kind::Agent).expect("the agent runs");
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process has a status");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .expect("a process has a resident size");
    line.trim()
        .trim_end_matches(" kB")
        .parse()
        .expect("the size is a number")
}

/// Sends `bytes` on new connections, keeping up to 200 open. Returns the total number opened.
async fn flood(host: Arc<Host>, bytes: Vec<u8>, stopped: tokio::sync::watch::Receiver<bool>) -> usize {
    let mut open = std::collections::VecDeque::new();
    let mut count = 0;
    while !*stopped.borrow() {
        if let Ok(mut stream) = open_connection(&host).await {
            let _ = tokio::time::timeout(Duration::from_millis(100), stream.write_all(&bytes)).await;
            open.push_back(stream);
            count += 1;
        }
        if open.len() > 200 {
            open.pop_front();
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    count
}

async fn regular_requests(host: Arc<Host>, stopped: tokio::sync::watch::Receiver<bool>) -> (usize, usize) {
    let (mut answered, mut unanswered) = (0, 0);
    while !*stopped.borrow() {
        match ask(&host, "/primary").await {
            Ok(Response { code: 200, .. }) => answered += 1,
            other => {
                eprintln!("{other:?}");
                unanswered += 1;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    (answered, unanswered)
}

#[test]
#[ignore = "needs servers"]
fn lag_is_zero_until_a_replica_stalls() {
    run("zero_lag", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        let lags = async || {
            let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
            [1, 2].map(|member| status["members"][member]["agent"]["server"]["lag_ms"].as_u64())
        };
        let shows = async |what: &str, expected: fn([Option<u64>; 2]) -> bool| {
            wait_for(what, LIMIT, async || {
                let lags = lags().await;
                if expected(lags) {
                    Ok(())
                } else {
                    Err(format!("{lags:?}"))
                }
            })
            .await;
        };
        shows("both replicas are up to date", |lags| lags == [Some(0); 2]).await;
        let lock = cluster.host("db3").hold("LOCK TABLES app.t READ").await;
        cluster
            .host("db1")
            .execute(&["INSERT INTO app.t (id) VALUES (1)"])
            .await;
        shows("only db3 lags", |[db2, db3]| db2 == Some(0) && db3 > Some(2_000)).await;
        drop(lock);
        shows("db3 has caught up", |lags| lags == [Some(0); 2]).await;
    });
}
