//! Applies and undoes a case on one host. `statements.yaml` describes the steps.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use support::{Host, Kind};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::catalog::Case;
use super::clusters::Clusters;
use super::session::{Session, SqlError, literal};

const OPERATOR_STEPS: [&str; 10] = [
    "stop-agent",
    "at",
    "sh",
    "run",
    "kill",
    "boot",
    "snapshot",
    "restore",
    "rebuild",
    "disconnect",
];
/// How long a clone may take. It can wait for the cluster to degrade first.
const CLONE: Duration = Duration::from_secs(45);
const COUNTED: &str = "SELECT SUBSTRING(EVENT_NAME, 15) \
    FROM performance_schema.events_statements_summary_by_thread_by_event_name WHERE COUNT_STAR > 0";

pub(crate) fn split(steps: &str) -> impl Iterator<Item = &str> {
    steps.split("; ").map(str::trim).filter(|step| !step.is_empty())
}

fn keyword(step: &str) -> (&str, &str) {
    step.split_once(' ').unwrap_or((step, ""))
}

/// Returns whether an application could try these steps.
pub(crate) fn is_only_sql(steps: &str) -> bool {
    split(steps).all(|step| !OPERATOR_STEPS.contains(&keyword(step).0))
}

/// A case in effect on one host.
pub(crate) struct Applied {
    case: Case,
    pub(crate) session: Session,
    undo: String,
    /// The sessions of `spawn` and `fill`.
    background: JoinSet<()>,
    background_ids: Vec<u32>,
}

impl Applied {
    /// Applies a case, and undoes it if MySQL refuses a step. `admin` is a session on the target host. Adds the kinds
    /// of statement that the server counted to `kinds`.
    pub(crate) async fn apply(
        clusters: &Clusters,
        case: &Case,
        admin: &mut Session,
        kinds: &mut BTreeSet<String>,
    ) -> Result<Self, SqlError> {
        let (session, undo) = (Session::new(&admin.host, case.by_app), case.action.undo.clone());
        let mut applied = Self {
            case: case.clone(),
            session,
            undo,
            background: JoinSet::new(),
            background_ids: Vec::new(),
        };
        if let Some(name) = case.action.variable.as_ref().filter(|_| applied.undo.is_empty()) {
            let old = admin.value(&format!("SELECT @@global.{name}")).await?;
            applied.undo = format!("SET GLOBAL {name} = {}", literal(old.as_deref()));
        }
        let mut refusal = None;
        for (done, step) in split(&case.action.steps).enumerate() {
            match applied.step(clusters, step, admin).await {
                Ok(()) | Err(SqlError::NoAnswer) => {}
                Err(error) => {
                    refusal = Some((done, error));
                    break;
                }
            }
        }
        if let Some(id) = applied.session.id.filter(|_| !case.by_app) {
            applied.session.finish_statement().await;
            kinds.extend(
                admin
                    .column(&format!("{COUNTED} AND THREAD_ID = PS_THREAD_ID({id})"))
                    .await
                    .unwrap_or_default(),
            );
        }
        let Some((done, error)) = refusal else {
            return Ok(applied);
        };
        if done > 0 {
            applied.undo(clusters, admin).await;
        }
        Err(error)
    }

    /// Undoes the case and ends its sessions. Returns the steps that failed.
    pub(crate) async fn undo(&mut self, clusters: &Clusters, admin: &mut Session) -> Vec<String> {
        self.background.shutdown().await;
        kill(admin, std::mem::take(&mut self.background_ids)).await;
        let mut errors = Vec::new();
        let host = std::sync::Arc::clone(&admin.host);
        for step in split(&self.undo.clone()) {
            // An evicted replica's agent restarts the IO thread at about this time, which would fail the change.
            let changes_channel = keyword(step).0 == "change";
            if changes_channel {
                host.signal_if_running(Kind::Agent, Signal::STOP);
            }
            errors.extend(
                self.step(clusters, step, admin)
                    .await
                    .err()
                    .map(|error| format!("{step}: {error}")),
            );
            if changes_channel {
                host.signal_if_running(Kind::Agent, Signal::CONT);
            }
        }
        self.release(admin).await;
        errors
    }

    /// Ends the case's sessions, and with them its locks.
    pub(crate) async fn release(&mut self, admin: &mut Session) {
        self.background.shutdown().await;
        kill(
            admin,
            self.background_ids.drain(..).chain(self.session.id.take()).collect(),
        )
        .await;
    }

    async fn step(&mut self, clusters: &Clusters, step: &str, admin: &mut Session) -> Result<(), SqlError> {
        let (host, step) = match keyword(step) {
            ("at", rest) => (clusters.host(keyword(rest).0), keyword(rest).1),
            _ => (clusters.host(&admin.host.name), step),
        };
        let step = expand(clusters, host, step).await;
        let (data, folder) = (host.data_directory().display().to_string(), host.folder.display());
        match keyword(&step) {
            ("sleep", seconds) => sleep(Duration::from_secs(seconds.parse().expect("a number of seconds"))).await,
            ("sh", script) => drop(host.run(&["sh", "-c", script])),
            ("run", line) => drop(
                clusters
                    .of(&host.name)
                    .subcommand(&host.name, &line.split(' ').collect::<Vec<_>>())
                    .await,
            ),
            ("kill", _) => host.kill(Kind::Mysqld),
            ("boot", _) if host.is_running(Kind::Mysqld) => {}
            ("boot", _) => boot(clusters, host).await,
            ("stop-agent", _) => drop(host.stop(Kind::Agent).await),
            ("start-agent", _) => host.start(Kind::Agent),
            ("snapshot", _) => {
                host.pause(Kind::Mysqld);
                host.run(&[
                    "sh",
                    "-c",
                    &format!("rm -rf '{folder}/snapshot' && cp -a '{data}' '{folder}/snapshot'"),
                ]);
                host.resume(Kind::Mysqld);
            }
            ("restore", from) => {
                let from = clusters.host(from).folder.display();
                host.run(&[
                    "sh",
                    "-c",
                    &format!("rm -rf '{data}' && cp -a '{from}/snapshot' '{data}'"),
                ]);
            }
            ("rebuild", _) => rebuild(clusters, host).await?,
            ("disconnect", user) => {
                let ids = format!("SELECT ID FROM performance_schema.processlist WHERE USER LIKE '{user}'");
                let ids = admin.column(&ids).await?;
                kill(admin, ids.iter().filter_map(|id| id.parse().ok()).collect()).await;
            }
            ("spawn", sql) => {
                let (mut session, sql) = (Session::new(host, self.case.by_app), sql.to_owned());
                self.background_ids.push(session.connect().await?.id());
                self.background.spawn(async move {
                    let Ok(conn) = session.connect().await else { return };
                    drop(mysql_async::prelude::Queryable::query_drop(conn, sql).await);
                });
                sleep(Duration::from_millis(300)).await;
            }
            ("fill", _) => {
                // Like a pool, it takes every slot that becomes free.
                let host = std::sync::Arc::clone(host);
                self.background.spawn(async move {
                    let mut pool = Vec::new();
                    loop {
                        match host.connect(true).await {
                            Ok(conn) => pool.push(conn),
                            Err(_) => sleep(Duration::from_millis(250)).await,
                        }
                    }
                });
                sleep(Duration::from_secs(2)).await;
            }
            ("change", options) => {
                self.sql("STOP REPLICA", admin).await?;
                let changed = self
                    .sql(&format!("CHANGE REPLICATION SOURCE TO {options}"), admin)
                    .await;
                self.sql("START REPLICA", admin).await.and(changed)?;
            }
            ("try", sql) => drop(self.sql(sql, admin).await),
            _ if host.name != admin.host.name => drop(Session::new(host, false).rows(&step).await?),
            _ => self.sql(&step, admin).await?,
        }
        Ok(())
    }

    async fn sql(&mut self, sql: &str, admin: &mut Session) -> Result<(), SqlError> {
        // A batch has more variables than the server has connections.
        let session = if self.case.action.variable.is_some() {
            admin
        } else {
            &mut self.session
        };
        if !self.case.action.local || session.by_app || session.host.name == "db1" {
            return session.rows(sql).await.map(drop);
        }
        // The agent would fence a writable replica.
        let host = std::sync::Arc::clone(&session.host);
        host.signal_if_running(Kind::Agent, Signal::STOP);
        let result = async {
            session
                .rows("SET sql_log_bin = 0, GLOBAL super_read_only = OFF")
                .await?;
            let result = session.rows(sql).await.map(drop);
            session.rows("SET GLOBAL super_read_only = ON").await.and(result)
        }
        .await;
        host.signal_if_running(Kind::Agent, Signal::CONT);
        result
    }
}

async fn kill(admin: &mut Session, ids: Vec<u32>) {
    for id in ids {
        // The session may have ended already.
        drop(admin.rows(&format!("KILL {id}")).await);
    }
}

/// Replaces the placeholders.
async fn expand(clusters: &Clusters, host: &Host, step: &str) -> String {
    let mut step = step
        .replace("{host}", &host.name)
        .replace("{data}", &host.data_directory().display().to_string());
    for other in clusters.hosts() {
        step = step.replace(&format!("{{{}}}", other.name), &other.address.to_string());
    }
    if step.contains("{reset}") {
        step = step.replace(
            "{reset}",
            if host.is_mysql_8_0().await {
                "MASTER"
            } else {
                "BINARY LOGS AND GTIDS"
            },
        );
    }
    if step.contains("{next}") {
        let next = "SELECT CONCAT(@@server_uuid, ':', \
            20 + SUBSTRING_INDEX(REGEXP_SUBSTR(@@gtid_executed, CONCAT(@@server_uuid, ':[0-9-]+')), '-', -1))";
        step = step.replace("{next}", &clusters.host("db1").value::<String>(next).await);
    }
    step
}

/// Starts mysqld as its unit would.
async fn boot(clusters: &Clusters, host: &Host) {
    let cluster = clusters.of(&host.name);
    cluster.may_start(&host.name).await;
    cluster.start_mysqld(&host.name).await;
}

/// Runs `rejoin --clone` until it is accepted, and starts mysqld after the clone.
async fn rebuild(clusters: &Clusters, host: &Host) -> Result<(), SqlError> {
    let mut answer = "it did not return".to_owned();
    let commands = async {
        loop {
            let output = clusters
                .of(&host.name)
                .subcommand(&host.name, &["rejoin", "--clone"])
                .await;
            answer = output.stdout + &output.stderr;
            sleep(Duration::from_secs(2)).await;
        }
    };
    let exited = async {
        while host.is_running(Kind::Mysqld) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = exited => {}
        _ = tokio::time::timeout(CLONE, commands) => {}
    }
    if host.is_running(Kind::Mysqld) {
        return Err(SqlError::NotSent(format!(
            "no clone within {CLONE:?} of `rejoin --clone`: {answer}"
        )));
    }
    boot(clusters, host).await;
    Ok(())
}
