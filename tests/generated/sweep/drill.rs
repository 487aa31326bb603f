//! The checks of a trial with a standby: if either side says `site switchover ready`, a drill must leave equal rows.

use std::time::{Duration, Instant};

use serde_json::Value;
use support::test_bed::LIMIT;
use support::{Cluster, MYSQL_PORT, Writer, wait_for};
use tokio::time::sleep;

use super::steps::Applied;
use super::trial::{self, Bench, Check, NOTICE, Outcome};

impl Bench<'_> {
    fn standby(&self) -> &Cluster {
        self.clusters.standby().expect("this trial has a standby")
    }

    /// Makes the second cluster the standby. Both began with the same data, which saves the clones.
    pub(super) async fn link(&self) {
        let (source, standby) = (self.clusters.source(), self.standby());
        for user in standby.hosts.iter().map(|host| standby.options.account(&host.name)) {
            let create = format!("CREATE USER IF NOT EXISTS {user} IDENTIFIED BY 'repl-secret'");
            source
                .host("db1")
                .execute(&[&create, &format!("GRANT REPLICATION SLAVE ON *.* TO {user}")])
                .await;
        }
        support::test_bed::at_rest(standby, "db4").await;
        let ensemble = source.ensemble().join(",");
        let follow = [
            "standby",
            "follow",
            &source.options.name,
            "--zookeeper",
            &ensemble,
            "--keep-data",
        ];
        standby.subcommand_within("db4", &follow, LIMIT).await.expect_code(0);
        standby
            .subcommand_within("db4", &["verify"], LIMIT)
            .await
            .expect_code(0);
        self.make_db4_the_leader().await;

        wait_for("db2 feeds a standby that is ready", LIMIT, async || {
            sleep(Duration::from_millis(500)).await;
            let result = self.is_linked().await;
            // The leader keeps whichever replica it has.
            if result.as_ref().is_err_and(|why| why == OTHER_FEEDER) {
                let address = source.host("db2").address;
                let change = format!("CHANGE REPLICATION SOURCE TO SOURCE_HOST='{address}', SOURCE_PORT={MYSQL_PORT}");
                standby
                    .host("db4")
                    .execute(&["STOP REPLICA", &change, "START REPLICA"])
                    .await;
            }
            result
        })
        .await;
    }

    /// The GTID reset of `--keep-data` ends with an election, which either member can win.
    async fn make_db4_the_leader(&self) {
        let standby = self.standby();
        let status = wait_for("the standby is ready", LIMIT, async || {
            sleep(Duration::from_millis(500)).await;
            let status = self.status(standby).await;
            if !is_ready(&status) {
                return Err(trial::describe(&status));
            }
            Ok(status)
        })
        .await;

        if status["link"]["leader"] != "db4" {
            println!("sweep: moving the standby leader to db4");
            let promotion = standby.subcommand_within("db4", &["promote", "db4"], LIMIT).await;
            promotion.expect_code(0);
        }
    }

    /// Fails unless both sides are ready, and db2 feeds db4.
    async fn is_linked(&self) -> Result<(), String> {
        let statuses = [
            self.status(self.clusters.source()).await,
            self.status(self.standby()).await,
        ];
        if !(statuses.iter().all(|it| is_ready(it) && it["healthy"] == true) && statuses[1]["link"]["leader"] == "db4")
        {
            return Err(describe(&statuses));
        }
        let source = statuses[1]["members"][0]["agent"]["server"]["source"]["address"]
            .as_str()
            .unwrap_or_default();
        let is_fed_by_db2 = source == format!("{}:{MYSQL_PORT}", self.clusters.host("db2").address);
        is_fed_by_db2.ok_or(OTHER_FEEDER.to_owned())
    }

    /// Runs the checks after the actions have had time to show.
    pub(super) async fn check_sites(&mut self, mut applied: Vec<Applied>, writers: [Writer; 2], outcome: &mut Outcome) {
        let [writer, next] = writers;
        let status = async |host| {
            self.clusters
                .of(host)
                .subcommand(host, &["status", "--json"])
                .await
                .json()
        };
        let statuses = [status("db3").await, status("db5").await];
        (outcome.ready, outcome.status) = (statuses.iter().any(is_ready), describe(&statuses));
        if !outcome.ready {
            self.clusters.renice(0);
            if let [case] = &outcome.applied.clone()[..] {
                outcome.fail(Check::Cause, trial::names_cause(case, &outcome.status));
                self.keep_if_undone(applied, outcome).await;
            }
            return;
        }
        let since = Instant::now();
        let drill = self
            .standby()
            .subcommand_within("db5", &["standby", "switchover", "--timeout", "10s"], LIMIT)
            .await;
        self.clusters.renice(0);
        if drill.code != 0 {
            return outcome.fail(
                Check::Drill,
                Err(format!("exit code {}: {}", drill.code, drill.stderr.trim_end())),
            );
        }
        outcome.outage = Some(since.elapsed());
        let since = Instant::now();
        while next.so_far().counts().0 == 0 && since.elapsed() < NOTICE {
            sleep(Duration::from_millis(100)).await;
        }
        let mut written = next.so_far();
        drop(next);
        if written.counts().0 == 0 {
            let status = trial::describe(&self.status(self.standby()).await);
            outcome.fail(
                Check::Drill,
                Err(format!("no write since: {:?}; then: {status}", written.first_error())),
            );
        }
        for action in &mut applied {
            action.release(self.admin(&action.session.host.name.clone())).await;
        }
        // The former source need not have the new writes, so these are left out.
        let first_new = written.writes.keys().next().copied().unwrap_or(u64::MAX);
        let former = statuses[0]["primary"].as_str().unwrap_or("db1");
        let (old, new) = (self.rows(former, first_new).await, self.rows("db4", first_new).await);
        if old.is_err() || old != new {
            outcome.fail(Check::Data, Err(format!("{former} has {old:?}, but db4 has {new:?}")));
        }
        written.writes.extend(writer.so_far().writes);
        drop(writer);
        let result = self.data_is_complete("db4", written.acknowledged_ids()).await;
        outcome.fail(Check::Data, result);
    }

    /// Keeps the servers for the next trial if a cheap undo restores them. New ones take longer than the trial.
    async fn keep_if_undone(&mut self, mut applied: Vec<Applied>, outcome: &Outcome) {
        let ([action], [case]) = (&mut applied[..], &outcome.applied[..]) else {
            return;
        };
        let is_cheap = !["rebuild", "boot", "rejoin"]
            .iter()
            .any(|step| case.action.undo.contains(step));
        let admin = self.admins.get_mut(&action.session.host.name).expect("the host exists");
        if !(is_cheap && outcome.failures.is_empty() && action.undo(&self.clusters, admin).await.is_empty()) {
            return;
        }
        let since = Instant::now();
        while since.elapsed() < NOTICE {
            sleep(Duration::from_millis(500)).await;
            if self.is_linked().await.is_ok() && trial::is_at_rest(&self.status(self.clusters.source()).await) {
                self.history = Some(outcome.earlier.iter().chain([&case.name]).cloned().collect());
                return;
            }
        }
    }

    /// Returns checksums of the fixture, and of the client's rows below `id`.
    async fn rows(&mut self, host: &str, id: u64) -> Result<Vec<String>, String> {
        let client = format!("SELECT CONCAT(COUNT(*), '/', BIT_XOR(CRC32(id))) FROM app.t WHERE id < {id}");
        let mut rows = Vec::new();
        for sql in [&client, "CHECKSUM TABLE app.data, app.isam"] {
            rows.extend(self.admin(host).column(sql).await.map_err(|error| error.to_string())?);
        }
        Ok(rows)
    }
}

const OTHER_FEEDER: &str = "another server feeds the standby";

fn is_ready(status: &Value) -> bool {
    status["link"]["switchover_ready"] == true
}

fn describe(statuses: &[Value; 2]) -> String {
    let side = |status: &Value| {
        let link = status["link"]["obstacle"]
            .as_str()
            .unwrap_or(if is_ready(status) { "ready" } else { "no link" });
        // The forecast of a failover that is ready names hosts, but no cause.
        let rest = trial::describe(status);
        let rest = if rest.starts_with("ready: ") {
            rest.split_once(" | ").unwrap_or_default().1
        } else {
            &rest
        };
        format!("site switchover: {link} | {rest}")
    };
    format!("SOURCE {} || STANDBY {}", side(&statuses[0]), side(&statuses[1]))
}
