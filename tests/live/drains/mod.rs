//! Tests the drain of a switchover with real agents. The drain times are printed, not asserted.

mod java;

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_ha_client::{ActiveDsSelector, ConnectionPool, DataSource, GroupDataSource, PoolOptions, Work, ZkWatcher};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use support::manual_topology::{app, options};
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, Kind, Sandbox, run, wait_for};
use tokio::process::Command;
use tokio::task::JoinSet;

/// Starts a cluster without clients.
async fn idle_cluster(sandbox: &Sandbox) -> Cluster {
    let cluster = Cluster::start(sandbox, lossless().standalone()).await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    cluster
}

async fn count_rows(cluster: &Cluster) -> u64 {
    cluster.writable_host().await.value("SELECT COUNT(*) FROM app.t").await
}

/// Waits until `count` more rows have been written.
async fn wait_for_rows(cluster: &Cluster, count: u64) {
    let wanted = count_rows(cluster).await + count;
    wait_for("the application writes", LIMIT, async || {
        match count_rows(cluster).await {
            rows if rows >= wanted => Ok(()),
            rows => Err(format!("{rows} of {wanted} rows")),
        }
    })
    .await;
}

/// Switches over `count` times, with `rows` new rows before and after each. Prints the drain times.
async fn switch_over(cluster: &Cluster, what: &str, count: usize, rows: u64) {
    let mut times = Vec::new();
    wait_for_rows(cluster, rows).await;
    for _ in 0..count {
        let to = match cluster.writable_host().await.name.as_str() {
            "db1" => "db2",
            "db2" => "db3",
            _ => "db1",
        };
        cluster.subcommand(to, &["promote", to]).await.expect_code(0);
        wait_for_rows(cluster, rows).await;
        times.push(last_drain(cluster).await["ms"].as_u64().expect("the drain is recorded"));
    }
    times.sort_unstable();
    println!("drain times in ms, {what}: {times:?}");
}

/// Returns the drain of the switchover that began the current epoch.
async fn last_drain(cluster: &Cluster) -> Value {
    let path = format!("history/{}", support::test_bed::epoch(cluster).await);
    wait_for("the switchover is recorded", LIMIT, async || {
        Ok(cluster.tree.get(&path).await?.ok_or("there is no record")?["drain"].clone())
    })
    .await
}

/// Writers that use the library and never retry.
struct Writers {
    pool: ConnectionPool,
    next_id: Arc<AtomicU64>,
    stopped: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Adds a task that passes one `INSERT` after another to `write`, which panics on an error.
    fn add<F: Future<Output = ()> + Send>(&mut self, write: impl Fn(ConnectionPool, String) -> F + Send + 'static) {
        let (pool, next_id, stopped) = (self.pool.clone(), self.next_id.clone(), self.stopped.clone());
        self.tasks.spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let id = next_id.fetch_add(1, Ordering::Relaxed);
                write(pool.clone(), format!("INSERT INTO t (id) VALUES ({id})")).await;
            }
        });
    }

    /// Stops the tasks, and asserts that every write succeeded.
    async fn stop(&mut self, cluster: &Cluster) {
        self.stopped.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.tasks).join_all().await;
        self.stopped.store(false, Ordering::Relaxed);
        assert_eq!(count_rows(cluster).await, self.next_id.load(Ordering::Relaxed));
    }
}

#[test]
#[ignore = "needs servers"]
fn library_sees_no_error_in_switchovers() {
    run("drain_library", async |sandbox| {
        let cluster = idle_cluster(&sandbox).await;
        switch_over(&cluster, "idle", 3, 0).await;
        let primary = GroupDataSource::new(&ZkWatcher::start(options(&cluster)), app(), ActiveDsSelector);
        let pool = ConnectionPool::new(primary, PoolOptions::default().max(16));
        let mut writers = Writers {
            pool,
            next_id: Arc::default(),
            stopped: Arc::default(),
            tasks: JoinSet::new(),
        };
        writers.add(|pool, insert| async move {
            let pause = tokio::time::sleep(Duration::from_millis(5));
            let mut connection = pool.get_connection().await.expect("a primary is available");
            connection.query_drop(insert).await.expect("the write succeeds");
            drop(connection);
            pause.await;
        });
        switch_over(&cluster, "200 autocommit writes/s", 7, 20).await;
        writers.stop(&cluster).await;
        for _ in 0..16 {
            writers.add(|pool, insert| async move {
                let insert = &insert;
                let work = mysql_ha_client::run(&pool, Work::once(), |mut transaction| async move {
                    transaction.query_drop(insert).await?;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    Ok(())
                });
                work.await.expect("the transaction commits");
            });
        }
        switch_over(&cluster, "library, 16 tasks with 50 ms transactions", 7, 50).await;
        writers.stop(&cluster).await;
    });
}

async fn wait_for_announcement(cluster: &Cluster) {
    cluster
        .wait_for_topology("the switchover is announced", LIMIT, |topology| {
            topology["closing"] == true
        })
        .await;
}

/// The test bed's writer ignores the announcement, and keeps writing throughout.
#[test]
#[ignore = "needs servers"]
fn switchover_waits_for_an_open_transaction_until_the_timeout() {
    run("drain_timeout", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            lossless().standalone().set("db1", "switchover.drain_timeout", "1m"),
        )
        .await;
        let cluster = &bed.cluster;
        let mut open = cluster.host("db1").hold("BEGIN").await;
        let plan = cluster
            .subcommand("db3", &["promote", "db2", "--dry-run"])
            .await
            .expect_code(0);
        assert!(
            plan.stdout.contains("for 1 open transaction(s) on db1"),
            "{}",
            plan.stdout
        );
        let commit = async {
            wait_for_announcement(cluster).await;
            bed.writer.wait_for_acknowledged(100).await;
            open.query_drop("INSERT INTO app.t (id) VALUES (0); COMMIT")
                .await
                .expect("db1 is still writable");
        };
        let (promoted, ()) = tokio::join!(
            cluster.subcommand("db3", &["promote", "db2", "--timeout", "50s"]),
            commit
        );
        promoted.expect_code(0);
        assert_eq!(last_drain(cluster).await["timed_out"], false);
        at_rest(cluster, "db2").await;
        assert_eq!(
            cluster
                .host("db2")
                .value::<u64>("SELECT COUNT(*) FROM app.t WHERE id = 0")
                .await,
            1
        );

        let _abandoned = cluster.host("db2").hold("BEGIN").await;
        let promoted = cluster.subcommand("db3", &["promote", "db3"]).await.expect_code(0);
        assert!(promoted.stdout.contains("the drain timed out"), "{}", promoted.stdout);
        assert_eq!(last_drain(cluster).await["timed_out"], true);
        switch_over(cluster, "100 autocommit writes/s that ignore the announcement", 3, 20).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn interrupt_cancels_a_draining_switchover() {
    run("drain_cancelled", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            lossless().standalone().set("db1", "switchover.drain_timeout", "1m"),
        )
        .await;
        let cluster = &bed.cluster;
        let mut open = cluster.host("db1").hold("BEGIN").await;
        let line = cluster.subcommand_line("db3", &["promote", "db2", "--timeout", "50s"]);
        let promote = Command::new(&line[0])
            .args(&line[1..])
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        wait_for_announcement(cluster).await;
        let pid = Pid::from_raw(promote.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::INT).unwrap();
        let output = promote.wait_with_output().await.unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && text.contains("was cancelled"),
            "{}: {text}",
            output.status
        );

        cluster
            .wait_for_topology("the announcement is withdrawn", LIMIT, |topology| {
                topology["closing"] != true
            })
            .await;
        open.query_drop("INSERT INTO app.t (id) VALUES (0); COMMIT")
            .await
            .expect("db1 is still writable");
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// Logs each event to `events`. `pre_demote` fails if the file `veto` exists.
const HOOK_SCRIPT: &str = r#"echo "$MYSQL_HA_EVENT $MYSQL_HA_OLD_PRIMARY $MYSQL_HA_NEW_PRIMARY" >> "$0/events"
[ "$MYSQL_HA_EVENT" != pre_demote ] || [ ! -e "$0/veto" ]"#;

#[test]
#[ignore = "needs servers"]
fn switchover_aborted_follows_pre_demote_after_a_veto_and_an_agent_crash() {
    run("drain_hooks", async |sandbox| {
        let folder = sandbox.folder().to_owned();
        let mut options = lossless().standalone().set("db1", "switchover.drain_timeout", "1m");
        for event in ["pre_demote", "switchover_aborted", "post_demote"] {
            options = options.set(
                "db1",
                &format!("hooks.{event}"),
                json!(["sh", "-c", HOOK_SCRIPT, folder]),
            );
        }
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let wait_for_events = async |expected: &[&str]| {
            wait_for(&format!("the hooks {expected:?} have run"), LIMIT, async || {
                let events = std::fs::read_to_string(folder.join("events")).unwrap_or_default();
                if events.lines().eq(expected.iter().copied()) {
                    Ok(())
                } else {
                    Err(events)
                }
            })
            .await;
        };
        let (drain, resume) = ("pre_demote db1 db2", "switchover_aborted db1 db2");

        std::fs::write(folder.join("veto"), "").expect("the file can be written");
        let refused = cluster.subcommand("db3", &["promote", "db2"]).await.expect_code(5);
        assert!(
            refused.stderr.contains("hooks.pre_demote on db1 failed"),
            "{}",
            refused.stderr
        );
        wait_for_events(&[drain, resume]).await;
        std::fs::remove_file(folder.join("veto")).expect("the file exists");

        // The restarted agent undoes its predecessor's attempt, and makes its own.
        let open = db1.hold("BEGIN").await;
        let crash = async {
            wait_for_announcement(cluster).await;
            db1.kill(Kind::Agent);
            db1.start(Kind::Agent);
            wait_for_events(&[drain, resume, drain, resume, drain]).await;
            drop(open);
        };
        let (promoted, ()) = tokio::join!(
            cluster.subcommand("db3", &["promote", "db2", "--timeout", "50s"]),
            crash
        );
        promoted.expect_code(0);
        at_rest(cluster, "db2").await;
        wait_for_events(&[drain, resume, drain, resume, drain, "post_demote db1 db2"]).await;
        bed.end().await;
    });
}
