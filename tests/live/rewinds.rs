//! Old primaries that died with commits in flight (`prestart`).

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, Direction, Host, Kind, Writer, WriterOptions, run, wait_for, wait_until_settled,
};

/// Ids that the writing client does not use.
const OWN: u64 = 1 << 60;

/// Kills `primary` while commits await acknowledgements, and returns the new primary.
pub(super) async fn dies_with_commits_in_flight(bed: &TestBed, primary: &str) -> String {
    commits_wait(bed, primary).await;
    bed.cluster.host(primary).kill(Kind::Mysqld);
    let next = bed.failed_over_from(primary).await;
    bed.cluster.heal(primary);
    next
}

/// Reads the agent's `server.json` state file.
fn last_seen(host: &Host) -> Result<serde_json::Value, String> {
    let record =
        std::fs::read_to_string(host.state_directory().join("server.json")).map_err(|error| error.to_string())?;
    serde_json::from_str(&record).map_err(|error| error.to_string())
}

/// Cuts `primary` off from its replicas and leaves commits waiting for acknowledgements.
pub(super) async fn commits_wait(bed: &TestBed, primary: &str) {
    let cluster = &bed.cluster;
    let host = cluster.host(primary);
    wait_for("the agent has recorded lossless writes", LIMIT, async || {
        let record = last_seen(host)?;
        let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
        let wrote = &record["wrote"];
        let recorded = wrote["epoch"] == topology["epoch"] && wrote["lossless"] == true && wrote["waited"] == true;
        if recorded { Ok(()) } else { Err(record.to_string()) }
    })
    .await;
    for other in cluster.hosts.iter().filter(|other| other.name != primary) {
        cluster.cut_mysql(primary, &other.name, &Direction::BOTH);
    }
    for id in 0..3 {
        let mut session = host.connect(false).await.expect("the server accepts a login");
        tokio::spawn(async move {
            session
                .query_drop(format!("INSERT INTO app.t (id) VALUES ({})", OWN + id))
                .await
        });
    }
    let waiting = "SELECT COUNT(*) FROM performance_schema.processlist WHERE STATE LIKE 'Waiting for semi-sync ACK%'";
    wait_for("a commit waits", LIMIT, async || {
        match host.try_query::<(u64,)>(waiting).await?.first() {
            Some((count,)) if *count > 0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Returns the GTIDs that `host` has executed and `primary` has not.
pub(super) async fn beyond(cluster: &Cluster, host: &str, primary: &str) -> String {
    // Read `host` first, so that newly replicated transactions do not count.
    let has: String = cluster.host(host).value("SELECT @@global.gtid_executed").await;
    cluster
        .host(primary)
        .value(&format!("SELECT GTID_SUBTRACT('{has}', @@global.gtid_executed)"))
        .await
}

/// Waits until `primary` has all GTIDs of `host`. A replica can apply a commit while the primary still awaits its
/// acknowledgement.
pub(super) async fn nothing_beyond(cluster: &Cluster, host: &str, primary: &str) {
    wait_for(
        &format!("{host} has no transactions that {primary} lacks"),
        LIMIT,
        async || {
            let more = beyond(cluster, host, primary).await;
            if more.is_empty() { Ok(()) } else { Err(more) }
        },
    )
    .await;
}

/// Waits for the `rewound` incident of `host`. `prestart` waits only 0.3 s for that write, so it can appear later.
async fn rewound(cluster: &Cluster, host: &str) {
    wait_for(
        &format!("an incident reports the rewound commits of {host}"),
        LIMIT,
        async || {
            let incidents = cluster.tree.children("incidents").await?;
            let rewound = |incident: &serde_json::Value| incident["kind"] == "rewound" && incident["subject"] == *host;
            if incidents.values().any(rewound) {
                Ok(())
            } else {
                Err(format!("{incidents:?}"))
            }
        },
    )
    .await;
}

/// With `prestart`, the old primary rejoins automatically, without a clone or errant transactions. The next primary
/// crashes in the same way but starts without `prestart`. It has errant transactions, stays out and is reported.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[test]
#[ignore = "needs root"]
fn in_flight_commits_are_rewound_after_a_promotion() {
    run("rewind", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        let cluster = &bed.cluster;
        let running = cluster.subcommand("db1", &["prestart"]).await.expect_code(5);
        assert!(running.stderr.contains("mysqld is running"), "{running:?}");

        let primary = dies_with_commits_in_flight(&bed, "db1").await;
        // An unreachable new primary is reported as such, not as a general timeout.
        cluster.cut_mysql("db1", &primary, &Direction::BOTH);
        let silent = cluster
            .subcommand("db1", &["--json", "prestart", "--dry-run"])
            .await
            .expect_code(4)
            .json();
        assert!(
            silent["cut"] == false && silent["row"] == "SuccessorUnreachable",
            "{silent}"
        );
        cluster.heal("db1");
        let would = cluster
            .subcommand("db1", &["--json", "prestart", "--dry-run"])
            .await
            .expect_code(0)
            .json();
        assert!(would["cut"] == true && would["copy"].is_null(), "{would}");
        let begun = std::time::Instant::now();
        let done = cluster
            .subcommand("db1", &["--json", "prestart"])
            .await
            .expect_code(0)
            .json();
        eprintln!("prestart took {:?}: {done}", begun.elapsed());
        let mut warnings = done["warnings"].as_array().into_iter().flatten();
        let unreported = warnings.all(|warning| warning.to_string().contains("cannot record the rewind incident"));
        assert!(
            done["cut"] == true && done["gtids"] == would["gtids"] && unreported,
            "{done}"
        );
        assert!(
            std::path::Path::new(done["copy"].as_str().expect("a path")).exists(),
            "{done}"
        );
        rewound(cluster, "db1").await;
        cluster.start_mysqld("db1").await;
        nothing_beyond(cluster, "db1", &primary).await;
        at_rest(cluster, &primary).await;
        let rows = format!("SELECT COUNT(*) FROM app.t WHERE id >= {OWN}");
        assert_eq!(cluster.host("db1").value::<u64>(&rows).await, 0);
        // `prestart` leaves a replica unchanged. It relies on the state file, which the agent writes in the background.
        wait_for(
            "the agent has recorded that the server is read-only",
            LIMIT,
            async || {
                let record = last_seen(cluster.host("db1"))?;
                if record["wrote"].is_null() {
                    Ok(())
                } else {
                    Err(record.to_string())
                }
            },
        )
        .await;
        cluster.host("db1").kill(Kind::Mysqld);
        let replica = cluster
            .subcommand("db1", &["--json", "prestart"])
            .await
            .expect_code(0)
            .json();
        assert!(replica["cut"] == false && replica["row"] == "NotWritable", "{replica}");
        cluster.start_mysqld("db1").await;
        at_rest(cluster, &primary).await;

        let next = dies_with_commits_in_flight(&bed, &primary).await;
        cluster.start_mysqld(&primary).await;
        assert_ne!(beyond(cluster, &primary, &next).await, "");
        wait_for("the old primary stays out and is reported", LIMIT, async || {
            let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
            let agent = cluster
                .tree
                .get(&format!("agents/{primary}"))
                .await?
                .ok_or("the agent is not registered")?;
            match topology["members"][&primary]["state"] == "NA" && agent["reason"] == "diverged" {
                true => Ok(()),
                false => Err(format!("{topology}; {agent}")),
            }
        })
        .await;
        let extra = beyond(cluster, &primary, &next).await;
        // Logging is asynchronous.
        wait_until_settled(
            &format!("status and the agent's log report {extra}"),
            LIMIT,
            async || {
                let status = cluster.subcommand(&next, &["status"]).await.stdout;
                let log = cluster.host(&primary).log_tail(Kind::Agent, usize::MAX);
                if status.contains(&extra) && log.contains(&extra) {
                    Ok(())
                } else {
                    Err(format!("{status}\n{log}"))
                }
            },
        )
        .await;
        wait_for(
            "the errant transactions are reported as unacknowledged and saved",
            LIMIT,
            async || {
                let agent = cluster
                    .tree
                    .get(&format!("agents/{primary}"))
                    .await?
                    .ok_or("the agent is not registered")?;
                let (errant, reported) = (&agent["server"]["errant"], &agent["server"]["divergence"]);
                let incidents = cluster.tree.children("incidents").await?;
                let written = incidents.values().any(|incident| {
                    let named = incident["detail"]
                        .as_str()
                        .is_some_and(|detail| detail.contains(&extra));
                    incident["kind"] == "diverged" && incident["subject"] == *primary && named
                });
                let copy = reported["copy"]
                    .as_str()
                    .is_some_and(|copy| std::path::Path::new(copy).join("about.json").exists());
                match errant.is_string() && reported["unacknowledged"] == *errant && copy && written {
                    true => Ok(()),
                    false => Err(format!("{agent}; {incidents:?}")),
                }
            },
        )
        .await;
        bed.end().await;
    });
}

/// Two old primaries with commits in flight return together. They must not deadlock waiting for each other to rejoin.
#[test]
#[ignore = "needs root"]
fn two_old_primaries_return_at_once() {
    run("two_return", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                hosts: 4,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        let second = dies_with_commits_in_flight(&bed, "db1").await;
        // The sync set may so far contain only one of the two remaining replicas.
        let whole =
            |topology: &serde_json::Value| topology["durability"]["sync"].as_array().is_some_and(|s| s.len() == 2);
        cluster
            .wait_for_topology("the other replicas acknowledge", LIMIT, whole)
            .await;
        let third = dies_with_commits_in_flight(&bed, &second).await;
        tokio::join!(
            cluster.comes_back("db1", &third, LIMIT),
            cluster.comes_back(&second, &third, LIMIT)
        );
        at_rest(cluster, &third).await;
        for old in ["db1", &second] {
            rewound(cluster, old).await;
        }
        bed.end().await;
    });
}

/// The agent and mysqld die together, as in a container, and restart at once. The lease was not released, so the
/// failover waits for it to expire. mysqld's start must wait for that failover.
#[test]
#[ignore = "needs root"]
fn an_old_primary_that_lost_its_agent_too_waits_for_the_takeover() {
    run("both_die", async |sandbox| {
        sandbox.require_namespaces();
        // Longer than one run of `prestart`.
        let options = lossless().standalone().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        commits_wait(&bed, "db1").await;
        for kind in [Kind::Agent, Kind::Mysqld] {
            cluster.host("db1").kill(kind);
        }
        cluster.host("db1").start(Kind::Agent);
        let taken_over = async {
            let next = bed.failed_over_from("db1").await;
            // Heal only now, or the kernel would still deliver what the dead server had sent.
            cluster.heal("db1");
            next
        };
        let (next, ()) = tokio::join!(taken_over, cluster.restart_mysqld("db1"));
        at_rest(cluster, &next).await;
        rewound(cluster, "db1").await;
        bed.end().await;
    });
}

/// A shutdown without `prestop` returns OK to waiting commits. They must not be rewound if mysqld is then killed.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[test]
#[ignore = "needs root"]
fn interrupted_clean_shutdown_rewinds_nothing() {
    run("end_cut_short", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        commits_wait(&bed, "db1").await;
        db1.signal(Kind::Mysqld, Signal::TERM);
        while std::os::unix::net::UnixStream::connect(db1.socket()).is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Halt the shutdown after the socket has closed.
        db1.pause(Kind::Mysqld);
        wait_for("the agent has recorded the shutdown", LIMIT, async || {
            let record = last_seen(db1)?;
            if record["ending"] == true {
                Ok(())
            } else {
                Err(record.to_string())
            }
        })
        .await;
        db1.kill(Kind::Mysqld);
        let left = cluster.may_start("db1").await;
        assert!(
            left.code == 5 && left.stdout.contains("\"KilledInShutdown\""),
            "{left:?}"
        );
    });
}

/// Returns the number of kills. `KILLS=20` runs the full test, which takes two minutes.
fn kills() -> usize {
    std::env::var("KILLS").map_or(4, |kills| kills.parse().expect("a number"))
}

/// The primary is repeatedly killed under load and restarted through `prestart`, as the packaged drop-in does. It
/// rejoins automatically each time, without a clone.
#[test]
#[ignore = "needs servers"]
fn repeatedly_killed_busy_primary_rejoins_automatically() {
    run("kills", async |sandbox| {
        let mut bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let busy = WriterOptions {
            workers: 16,
            rate: Some(500),
            ..WriterOptions::default()
        };
        let writer = Writer::start(&bed.cluster, busy);
        let (mut primary, mut back) = ("db1".to_owned(), Vec::new());
        for _ in 0..kills() {
            writer.wait_for_acknowledged(200).await;
            bed.cluster.host(&primary).kill(Kind::Mysqld);
            let restarted = async {
                let done = bed.cluster.may_start(&primary).await.json();
                // Print now, because this explains a failure to rejoin.
                eprintln!("prestart on {primary}: {done}");
                bed.cluster.start_mysqld(&primary).await;
                Instant::now()
            };
            let (next, up) = tokio::join!(bed.failed_over_from(&primary), restarted);
            wait_for(&format!("{primary} replicates from {next}"), LIMIT, async || {
                let topology = bed.cluster.tree.get("topology").await?.ok_or("there is no topology")?;
                let agent = bed
                    .cluster
                    .tree
                    .get(&format!("agents/{primary}"))
                    .await?
                    .ok_or("the agent is not registered")?;
                let receives = agent["server"]["source"]["io_running"] == true && agent["reason"] == "following";
                // Under this load it may not catch up, and then rightly gets no reads.
                let serves =
                    topology["members"][&primary]["state"] == "READ" || agent["server"]["freshness"] == "behind";
                let named = topology["primary"] == *next && serves;
                if named && receives {
                    Ok(())
                } else {
                    Err(format!("{topology}; {agent}"))
                }
            })
            .await;
            back.push(up.elapsed());
            nothing_beyond(&bed.cluster, &primary, &next).await;
            primary = next;
        }
        back.sort();
        eprintln!(
            "time from start to replica: median {:?}, maximum {:?}",
            back[back.len() / 2],
            back[back.len() - 1]
        );
        let written = writer.stop().await;
        eprintln!("{:?} written (acknowledged, failed, unknown)", written.counts());
        // Without that load, every replica must get its reads back.
        at_rest(&bed.cluster, &primary).await;
        bed.remember(written);
        bed.end().await;
    });
}
