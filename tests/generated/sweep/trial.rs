//! One trial: applies a batch to a cluster, and runs the three checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;
use support::test_bed::LIMIT;
use support::{Cluster, Kind, Sandbox, Writer, WriterOptions};
use tokio::time::sleep;

use super::catalog::{Case, Target};
use super::clusters::Clusters;
use super::session::{Session, SqlError};
use super::steps::{self, Applied};
use crate::items;

/// How long `status` may take to notice an action.
pub(super) const NOTICE: Duration = Duration::from_secs(10);
/// How much longer than its estimate a failover may take.
const MARGIN: Duration = Duration::from_secs(3);
/// The estimate that is assumed if `status` has none. No trial builds up a real backlog.
const UNKNOWN_ESTIMATE: Duration = Duration::from_secs(10);
/// How long readiness may take to return. A degraded cluster alone needs 20 s.
const RECOVERY: Duration = Duration::from_secs(45);
const SYNTAX_ERROR: u16 = 1064;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Check {
    /// The primary keeps its role.
    Primary,
    /// If ready, a crash ends in time.
    Failover,
    /// If ready, a site switchover succeeds.
    Drill,
    /// Every acknowledged write is present, and the checksums are equal.
    Data,
    /// If not ready, `status` names the cause.
    Cause,
    /// Readiness returns after the undo.
    Undo,
    /// The sweep itself could do its work.
    Sweep,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) applied: Vec<Case>,
    pub(crate) refused: Vec<(Case, String)>,
    /// The cases that have a syntax error, found no connection, or took effect on only one of two hosts.
    pub(crate) broken: Vec<(Case, String)>,
    pub(crate) ready: bool,
    /// What `status` said after the actions.
    pub(crate) status: String,
    pub(crate) failures: Vec<(Check, String)>,
    /// How long the crash stopped writes, or the drill took.
    pub(crate) outage: Option<Duration>,
    /// The kinds of statement that the server counted.
    pub(crate) statements: BTreeSet<String>,
    /// The cases that were applied to the same servers before, and undone.
    pub(crate) earlier: Vec<String>,
    /// The logs of a failed trial, by file name.
    pub(crate) logs: Vec<(String, String)>,
}

/// Servers that run one trial after another.
pub(crate) struct Bench<'a> {
    pub(crate) clusters: Clusters,
    fixture: &'a str,
    /// Root's sessions. They are opened first, because an action may prevent logins.
    pub(super) admins: BTreeMap<String, Session>,
    /// The cases that were undone on these servers. `None` if the servers must be replaced.
    pub(super) history: Option<Vec<String>>,
}

impl<'a> Bench<'a> {
    pub(crate) async fn start(sandbox: &Sandbox, fixture: &'a str, has_standby: bool) -> Self {
        let clusters = Clusters::start(sandbox, has_standby).await;
        let mut bench = Self {
            clusters,
            fixture,
            admins: BTreeMap::new(),
            history: None,
        };
        bench.adopt().await;
        bench
    }

    async fn adopt(&mut self) {
        self.clusters
            .host("db1")
            .execute(&steps::split(self.fixture).collect::<Vec<_>>())
            .await;
        self.clusters.all().for_each(Cluster::start_agents);
        for host in self.clusters.hosts() {
            self.admins.insert(host.name.clone(), Session::new(host, false));
        }
        let at_rest = self.wait_for_status(LIMIT, is_at_rest).await;
        at_rest.unwrap_or_else(|status| panic!("a new cluster is not at rest: {status}"));
        if self.clusters.standby().is_some() {
            // A subcommand's first login takes so much processor time that it would time out beside the other clusters.
            self.clusters.renice(-20);
            self.link().await;
            self.clusters.renice(0);
        }
        self.history = Some(Vec::new());
    }

    pub(super) fn admin(&mut self, host: &str) -> &mut Session {
        self.admins.get_mut(host).expect("the host exists")
    }

    /// Runs a trial. With `fresh`, or if the previous trial left traces, it replaces the servers first.
    pub(crate) async fn trial(&mut self, cases: &[Case], fresh: bool) -> Outcome {
        if self.history.as_ref().is_none_or(|history| fresh && !history.is_empty()) {
            for cluster in self.clusters.all() {
                cluster.start_over().await;
            }
            self.adopt().await;
        }
        let mut outcome = Outcome {
            earlier: self.history.take().unwrap_or_default(),
            ..Outcome::default()
        };
        for admin in self.admins.values_mut() {
            admin.connect().await.expect("root can log in");
        }
        let writer = Writer::start(self.clusters.source(), writer_options());
        // Its connections are opened before the actions too.
        let on_standby = self
            .clusters
            .standby()
            .map(|standby| Writer::start(standby, writer_options()));
        writer.wait_for_acknowledged(2).await;
        let epoch = support::test_bed::epoch(self.clusters.source()).await;

        let applied = self.apply(cases, &mut outcome).await;
        if outcome.applied.is_empty() {
            self.history = outcome.broken.is_empty().then(|| outcome.earlier.clone());
            return outcome;
        }
        // A standby that the other clusters starve of processor time lags, and is not ready for that reason.
        if on_standby.is_some() {
            self.clusters.renice(-20);
        }
        sleep(NOTICE).await;
        outcome.fail(Check::Primary, self.primary_is_unharmed(epoch).await);
        match on_standby {
            Some(next) => self.check_sites(applied, [writer, next], &mut outcome).await,
            None => self.check_failover(applied, writer, epoch, &mut outcome).await,
        }
        if !outcome.failures.is_empty() {
            for (host, kind) in self
                .clusters
                .hosts()
                .flat_map(|host| [(host, Kind::Agent), (host, Kind::Mysqld)])
            {
                outcome
                    .logs
                    .push((format!("{}-{}", host.name, kind.log()), host.log_tail(kind, 2000)));
            }
        }
        if self.history.is_none() {
            // Free the processors while this cluster waits for its turn to start.
            for host in self.clusters.hosts() {
                [Kind::Agent, Kind::Mysqld].into_iter().for_each(|kind| host.kill(kind));
            }
        }
        outcome
    }

    async fn check_failover(&mut self, mut applied: Vec<Applied>, writer: Writer, epoch: u64, outcome: &mut Outcome) {
        let status = self
            .clusters
            .source()
            .subcommand("db3", &["status", "--json"])
            .await
            .json();
        (outcome.ready, outcome.status) = (is_ready(&status), describe(&status));
        if outcome.ready {
            // The other clusters saturate the processors, which would slow every step of the failover tenfold.
            self.clusters.renice(-20);
            let outage = self.crash(&status, &writer).await;
            self.clusters.renice(0);
            outcome.outage = outage.as_ref().ok().copied();
            outcome.fail(Check::Failover, outage.map(drop));
            for action in &mut applied {
                action.release(self.admin(&action.session.host.name.clone())).await;
            }
            outcome.fail(Check::Data, self.data_is_complete("db1", stop(writer)).await);
        } else if let [case] = &outcome.applied.clone()[..] {
            outcome.fail(Check::Cause, names_cause(case, &outcome.status));
            self.undo(applied, writer, epoch, outcome).await;
        }
    }

    async fn apply(&mut self, cases: &[Case], outcome: &mut Outcome) -> Vec<Applied> {
        let mut all = Vec::new();
        for case in cases {
            let (before, mut refusal) = (all.len(), None);
            for host in case.target.hosts() {
                let admin = self.admins.get_mut(*host).expect("the host exists");
                match Applied::apply(&self.clusters, case, admin, &mut outcome.statements).await {
                    Ok(applied) => all.push(applied),
                    Err(error) => refusal = Some(error),
                }
            }
            match refusal {
                None => outcome.applied.push(case.clone()),
                Some(error @ SqlError::Refused(code, _)) if code != SYNTAX_ERROR && all.len() == before => {
                    outcome.refused.push((case.clone(), error.to_string()));
                }
                Some(error) => outcome.broken.push((case.clone(), error.to_string())),
            }
        }
        all
    }

    async fn primary_is_unharmed(&mut self, epoch: u64) -> Result<(), String> {
        if let Some(exit) = self.clusters.host("db1").exit_status(Kind::Mysqld) {
            return Err(format!("the primary's mysqld has ended ({exit})"));
        }
        let topology = self
            .clusters
            .source()
            .wait_for_topology("it exists", LIMIT, |_| true)
            .await;
        if topology["primary"] != "db1" || topology["epoch"] != epoch {
            let [primary, now, reason] = ["primary", "epoch", "reason"].map(|key| &topology[key]);
            return Err(format!(
                "db1 was demoted in epoch {epoch}; the primary of epoch {now} is {primary}: {reason}"
            ));
        }
        match self.admin("db1").value("SELECT @@read_only OR @@offline_mode").await {
            Ok(Some(fenced)) if fenced == "1" => Err("db1 is read-only or offline".to_owned()),
            _ => Ok(()),
        }
    }

    /// Kills the primary's mysqld, and returns the time until another server acknowledges a write.
    async fn crash(&self, status: &Value, writer: &Writer) -> Result<Duration, String> {
        let primary = status["primary"].as_str().ok_or("it is ready without a primary")?;
        let estimate = status["failover"]["estimated_ms"]
            .as_u64()
            .map_or(UNKNOWN_ESTIMATE, Duration::from_millis);
        let (crashed, limit) = (Instant::now(), estimate + MARGIN);
        self.clusters.host(primary).kill(Kind::Mysqld);
        // Wait longer than allowed, to tell a slow failover from a stuck one.
        while crashed.elapsed() < limit + MARGIN {
            sleep(Duration::from_millis(100)).await;
            let first = writer
                .so_far()
                .writes
                .into_values()
                .find_map(|write| match write.outcome {
                    support::Outcome::Acknowledged(at) if write.host != primary && at > crashed => Some(at - crashed),
                    _ => None,
                });
            match first {
                Some(outage) if outage <= limit => return Ok(outage),
                Some(outage) => return Err(format!("writes resumed after {outage:.1?}, not within {limit:.1?}")),
                None => {}
            }
        }
        Err(format!(
            "no write {:.0?} after the crash; then: {}",
            crashed.elapsed(),
            describe(&self.status(self.clusters.source()).await)
        ))
    }

    /// Undoes a single case, and keeps the servers if they are as before.
    async fn undo(&mut self, applied: Vec<Applied>, writer: Writer, epoch: u64, outcome: &mut Outcome) {
        let mut errors = Vec::new();
        for mut action in applied {
            let admin = self.admins.get_mut(&action.session.host.name).expect("the host exists");
            errors.extend(action.undo(&self.clusters, admin).await);
        }
        let recovered = self.wait_for_status(RECOVERY, is_ready).await;
        let errors = errors
            .iter()
            .map(|error| format!(" (failed: {error})"))
            .collect::<String>();
        if let Err(status) = recovered {
            return outcome.fail(
                Check::Undo,
                Err(format!("{RECOVERY:?} after the undo{errors}: {status}")),
            );
        }
        outcome.fail(Check::Primary, self.primary_is_unharmed(epoch).await);
        outcome.fail(Check::Data, self.data_is_complete("db1", stop(writer)).await);
        if errors.is_empty() && outcome.failures.is_empty() && self.wait_for_status(MARGIN, is_at_rest).await.is_ok() {
            let undone = outcome.applied.iter().map(|case| case.name.clone());
            self.history = Some(outcome.earlier.iter().cloned().chain(undone).collect());
        }
    }

    /// Checks the cluster of `host`. Its primary must have the writes, and each replica must become equal or be reported.
    pub(super) async fn data_is_complete(&mut self, host: &str, acknowledged: BTreeSet<u64>) -> Result<(), String> {
        let names: Vec<String> = self
            .clusters
            .of(host)
            .hosts
            .iter()
            .map(|host| host.name.clone())
            .collect();
        let topology = self
            .clusters
            .of(host)
            .wait_for_topology("it exists", LIMIT, |_| true)
            .await;
        // A failover that does not end has been reported already.
        let Some(primary) = topology["primary"].as_str() else {
            return Ok(());
        };
        let ids = self.admin(primary).column("SELECT id FROM app.t").await;
        let ids = ids.map_err(|error| format!("cannot read {primary}: {error}"))?;
        let lost = acknowledged
            .difference(&ids.iter().filter_map(|id| id.parse().ok()).collect())
            .count();
        if lost > 0 {
            return Err(format!(
                "{primary} lacks {lost} of {} acknowledged writes",
                acknowledged.len()
            ));
        }
        let since = Instant::now();
        loop {
            let (status, mut differences) = (self.status(self.clusters.of(host)).await, Vec::new());
            let expected = self.checksums(primary).await;
            for name in names.iter().filter(|name| *name != primary) {
                if !self.clusters.host(name).is_running(Kind::Mysqld) || is_reported(&status, name) {
                    continue;
                }
                let found = self.checksums(name).await;
                if found.is_err() || found != expected {
                    differences.push(format!("{name} has {found:?}, but {primary} has {expected:?}"));
                }
            }
            if differences.is_empty() {
                return Ok(());
            }
            if since.elapsed() > NOTICE {
                return Err(format!(
                    "checksums differ: {}; then: {}",
                    differences.join("; "),
                    describe(&status)
                ));
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn checksums(&mut self, host: &str) -> Result<Vec<String>, String> {
        let sql = "CHECKSUM TABLE app.t, app.data, app.isam";
        self.admin(host).column(sql).await.map_err(|error| error.to_string())
    }

    pub(super) async fn status(&self, cluster: &Cluster) -> Value {
        crate::status(cluster.hosts.iter().map(|host| &**host)).await
    }

    async fn wait_for_status(&self, limit: Duration, condition: fn(&Value) -> bool) -> Result<(), String> {
        let since = Instant::now();
        loop {
            match self.status(self.clusters.source()).await {
                status if condition(&status) => return Ok(()),
                status if since.elapsed() > limit => return Err(describe(&status)),
                _ => sleep(Duration::from_millis(500)).await,
            }
        }
    }
}

impl Outcome {
    /// Records the first failure of each check.
    pub(super) fn fail(&mut self, check: Check, result: Result<(), String>) {
        if self.failures.iter().all(|(failed, _)| *failed != check) {
            self.failures.extend(result.err().map(|text| (check, text)));
        }
    }
}

/// Returns the acknowledged writes.
fn stop(writer: Writer) -> BTreeSet<u64> {
    writer.so_far().acknowledged_ids()
}

fn writer_options() -> WriterOptions {
    WriterOptions {
        rate: Some(5),
        ..WriterOptions::default()
    }
}

/// Omits the warning about guards, which the sweep does not start.
fn warnings(status: &Value) -> impl Iterator<Item = &Value> {
    items(status, "warnings").filter(|warning| !warning.as_str().is_some_and(|text| text.contains("mysql-ha-guard")))
}

fn is_ready(status: &Value) -> bool {
    status["failover"]["ready"] == true
}

pub(super) fn is_at_rest(status: &Value) -> bool {
    let replicates = |member: &&Value| {
        let server = &member["agent"]["server"];
        let has_own_account = server["source"]["user"]
            .as_str()
            .is_some_and(|user| user.starts_with("repl_"));
        member["in_sync_set"] == true && server["acknowledging"] == true && server["lag_ms"].is_u64() && has_own_account
    };
    let is_clean = status["healthy"] == true && warnings(status).count() == 0;
    is_ready(status)
        && is_clean
        && status["primary"] == "db1"
        && items(status, "members").filter(replicates).count() == 2
}

/// Returns whether `status` says that a member cannot be promoted, and therefore promises nothing about its data.
fn is_reported(status: &Value, name: &str) -> bool {
    status["not_promoted"][name].is_string()
}

/// Returns everything that `status` says, in one line.
pub(super) fn describe(status: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("no status").to_owned();
    let failover = &status["failover"];
    let mut parts = vec![format!("{}: {}", text(&failover["reason"]), text(&failover["text"]))];
    parts.extend(items(status, "problems").chain(warnings(status)).map(text));
    let not_promoted = status["not_promoted"].as_object().into_iter().flatten();
    parts.extend(not_promoted.map(|(name, why)| format!("{name} is not promoted: {}", text(why))));
    let members = items(status, "members").filter(|member| member["agent"].is_object());
    let unusual =
        members.filter(|member| !["primary", "following", "standby"].contains(&&*text(&member["agent"]["reason"])));
    for member in unusual {
        let detail = text(&member["agent"]["detail"]);
        if !parts.iter().any(|part| part.contains(&detail)) {
            parts.push(format!("{}: {detail}", text(&member["name"])));
        }
    }
    parts.join(" | ")
}

/// Looks for one of the action's `cause` words. If it has none, the name of an affected host must appear.
pub(super) fn names_cause(case: &Case, status: &str) -> Result<(), String> {
    let mut words: Vec<&str> = case.action.cause.iter().map(String::as_str).collect();
    if words.is_empty() {
        words.extend(case.target.hosts());
        words.extend((case.target == Target::Leader).then_some("leader"));
    }
    let is_named = words
        .iter()
        .any(|word| status.to_lowercase().contains(&word.to_lowercase()));
    if is_named {
        Ok(())
    } else {
        Err(format!("it mentions none of {words:?}"))
    }
}
