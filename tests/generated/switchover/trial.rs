//! One switchover with at most one fault, and the checks that follow it.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::test_bed::{LIMIT, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Follow, Host, Kind, Outcome, Sandbox, Writer, WriterOptions, Written, ask,
    assert_nothing_lost, is_stalled, light_mysqld, repository, wait_for,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::{Cases, Fault, Job, ROLES};
use crate::items;
use crate::runner::{Runner, lock};

/// The longest write stall that needs no timeout to explain it, on a machine that runs many clusters.
const BRIEF: Duration = Duration::from_millis(2500);
/// How long the old primary waits for the target's claim.
const HANDOVER: Duration = Duration::from_secs(5);
/// Without the third server, the new primary's commits wait until the old one has attached and joined the sync set.
const REJOIN: Duration = Duration::from_millis(3500);
/// MySQL cannot stop an IO thread that is logging in to a frozen server before `replica_net_timeout`
/// (`docs/internals/hazards.md#31-early-attach`).
const STUCK_LOGIN: Duration = Duration::from_secs(5);
/// The longest stall if the holder of the lease fails.
const FAILOVER: Duration = Duration::from_secs(20);
/// The primary must not disable writes for a target that failed longer ago than this.
const NOTICE: Duration = Duration::from_millis(500);

/// A cluster that runs one trial after another.
pub(crate) struct Bench {
    cluster: Cluster,
    variant: &'static str,
    socket: PathBuf,
}

/// What has happened in a switchover.
struct Trial<'a> {
    /// In the order of [`ROLES`].
    hosts: [&'a Host; 3],
    fault: Option<(Fault, Instant)>,
    /// When the primary first decided to disable writes.
    disabling: Option<Instant>,
    /// Whether the target has decided to claim the role.
    claimed: bool,
}

impl Bench {
    pub(crate) async fn start(sandbox: &Sandbox, variant: &'static str) -> Self {
        // The shortest lease that these intervals and timeouts allow.
        let mut options = lossless()
            .standalone()
            .default_timing()
            .set("*", "zookeeper.session_timeout", "6s");
        for (key, value) in [
            ("zookeeper.renew_interval", "1s"),
            ("zookeeper.op_timeout", "1200ms"),
            ("heartbeat.interval", "1s"),
        ] {
            options = options.set("*", key, value);
        }
        if variant == "hooks" {
            options = options
                .set("*", "hooks.pre_demote", ["sleep", "0.7"])
                .set("*", "hooks.pre_promote", ["true"]);
        }
        let socket = sandbox.sockets().join("breakpoint");
        let options = ClusterOptions {
            own_accounts: true,
            mysqld: light_mysqld(),
            ..options.with_breakpoints(&socket)
        };
        let cluster = Cluster::start(sandbox, options).await;
        cluster.start_agents();
        let bench = Self {
            cluster,
            variant,
            socket,
        };
        bench.recover().await;
        bench
    }

    /// `choose` may name a case for a phase. Panics if writes are lost or the cluster does not recover.
    pub(super) async fn trial(
        &self,
        runner: &Runner<Job>,
        cases: &Mutex<Cases>,
        mut choose: impl FnMut(&str) -> Option<(String, Fault)>,
    ) {
        let (cluster, started) = (&self.cluster, Instant::now());
        let primary = self.primary().await;
        let first = cluster
            .hosts
            .iter()
            .position(|host| primary == host.name)
            .expect("the primary is a host");
        let hosts = [0, 1, 2].map(|offset| &*cluster.hosts[(first + offset) % 3]);
        let mut trial = Trial {
            hosts,
            fault: None,
            disabling: None,
            claimed: false,
        };
        let pids = hosts.map(|host| host.pid(Kind::Mysqld));
        let failed_logins = trial.failed_logins();
        // It writes to all servers, so a second writer would get rows.
        let options = WriterOptions {
            rate: Some(5),
            follow: Follow::All,
            ..WriterOptions::default()
        };
        let writer = Writer::start(cluster, options);
        writer.wait_for_acknowledged(1).await;

        let listener = UnixListener::bind(&self.socket).expect("the socket can be created");
        let arguments = ["promote", hosts[1].name.as_str(), "--timeout", "6s"];
        let mut case = None;
        let take = |phase: &str| {
            let (name, fault) = choose(phase)?;
            case = Some(name);
            Some(fault)
        };
        let promote = tokio::select! {
            output = cluster.subcommand(&hosts[2].name, &arguments) => output,
            () = trial.follow(listener, take) => unreachable!("it follows until it is dropped"),
        };
        std::fs::remove_file(&self.socket).expect("the socket exists");
        let answered = self.primary().await;

        // Writes must resume while the fault lasts.
        writer.wait_for_acknowledged(2).await;
        if let Some((fault, _)) = trial.fault {
            trial.host(fault.role).resume_all();
        }
        let clones = self.recover().await;
        writer.wait_for_acknowledged(1).await;
        let written = writer.stop().await;
        assert_nothing_lost(cluster, &written).await;

        let stall = written.longest_gap().length();
        let is_frozen = |(it, _): (Fault, _)| it.freezes && (it.role, it.process) == ("target", Kind::Mysqld);
        let was_stuck = trial.fault.is_some_and(is_frozen) && trial.failed_logins() > failed_logins;
        if was_stuck && trial.check_stall(stall).is_err() {
            lock(cases).stuck_logins.extend(case.clone());
        }
        let checks = [
            one_writer(&written),
            trial.check_answer(&promote, [answered, self.primary().await], &written),
            trial.check_stall(if was_stuck {
                stall.saturating_sub(STUCK_LOGIN)
            } else {
                stall
            }),
            trial.check_processes(pids),
        ];
        let findings: Vec<String> = checks.into_iter().filter_map(Result::err).collect();
        let name = case.as_deref().unwrap_or(self.variant);
        let (code, took) = (promote.code, started.elapsed());
        println!(
            "{name}: exit {code}, stall {stall:.1?}, {clones} clones, took {took:.0?} {}",
            findings.join("; ")
        );
        if !findings.is_empty() {
            let text = format!(
                "{}\n    logs:   {}",
                findings.join("; "),
                trial.save_logs(name).display()
            );
            runner.report(name, &text);
        }
    }

    async fn primary(&self) -> Value {
        self.cluster.wait_for_topology("it exists", LIMIT, |_| true).await["primary"].take()
    }

    /// Starts stopped servers and follows the hints until every agent reports a complete cluster that is ready for a
    /// failover. Returns the number of clones that this took.
    async fn recover(&self) -> usize {
        let mut clones = 0;
        wait_for("failover is ready", LIMIT, async || {
            sleep(Duration::from_millis(250)).await;
            for host in self.cluster.hosts.iter().filter(|host| !host.is_running(Kind::Mysqld)) {
                self.cluster.may_start(&host.name).await;
                self.cluster.start_mysqld(&host.name).await;
            }
            for host in &self.cluster.hosts {
                let status = read_status(host).await?;
                for agent in items(&status, "members").map(|member| &member["agent"]) {
                    if agent["detail"]
                        .as_str()
                        .is_some_and(|detail| detail.contains("rejoin --clone"))
                    {
                        self.clone_onto(self.cluster.host(agent["name"].as_str().expect("a name")))
                            .await;
                        clones += 1;
                    }
                }
                if !is_at_rest(&status) {
                    let details: Vec<String> = items(&status, "members")
                        .map(|it| it["agent"]["detail"].to_string())
                        .collect();
                    return Err(format!(
                        "{} {} {}",
                        status["failover"],
                        status["problems"],
                        details.join(" ")
                    ));
                }
            }
            Ok(())
        })
        .await;
        clones
    }

    async fn clone_onto(&self, host: &Host) {
        let unit = async {
            loop {
                host.start_if_ended(Kind::Mysqld);
                sleep(Duration::from_millis(250)).await;
            }
        };
        tokio::select! {
            output = self.cluster.subcommand(&host.name, &["rejoin", "--clone"]) => drop(output.expect_code(0)),
            () = unit => {}
        }
    }
}

impl Trial<'_> {
    fn host(&self, role: &str) -> &Host {
        self.hosts[ROLES.iter().position(|it| *it == role).expect("a role")]
    }

    /// Receives the agents' decisions. An agent stays at its decision until the fault is in effect.
    async fn follow(&mut self, listener: UnixListener, mut take: impl FnMut(&str) -> Option<Fault>) {
        loop {
            let mut agent = BufReader::new(listener.accept().await.expect("a connection can be accepted").0);
            let mut line = String::new();
            // The fault may have hit an agent that had just connected.
            if !matches!(timeout(NOTICE, agent.read_line(&mut line)).await, Ok(Ok(1..))) {
                continue;
            }
            let phase = self.phase(&line);
            if phase.starts_with("primary-DisableWrites") {
                self.disabling.get_or_insert_with(Instant::now);
            }
            self.claimed |= phase.starts_with("target-") && phase.contains("claiming");
            // The limit on the stall alone would tolerate commits that depend on the target during this short hook.
            if self.fault.is_none() && phase.contains("hooks-pre-demote") {
                let sql = "SELECT HOST FROM performance_schema.replication_connection_configuration";
                let source: String = self.host("third").value(sql).await;
                assert_eq!(
                    source,
                    self.host("primary").address.to_string(),
                    "the third server's source during the hook"
                );
            }
            if self.fault.is_none()
                && let Some(fault) = take(&phase)
            {
                self.inject(fault);
                self.fault = Some((fault, Instant::now()));
            }
        }
    }

    /// Names a decision without what differs between switchovers.
    fn phase(&self, line: &str) -> String {
        let line = self
            .hosts
            .iter()
            .zip(ROLES)
            .fold(line.to_owned(), |line, (host, role)| line.replace(&host.name, role));
        let line = line.replace("switchover to target", "").replace("switchover:", "");
        let words = line.split(|c: char| !c.is_alphanumeric());
        let words = words.filter(|word| !word.is_empty() && word.chars().all(char::is_alphabetic));
        words.take(12).collect::<Vec<_>>().join("-")
    }

    fn inject(&self, Fault { freezes, role, process }: Fault) {
        let host = self.host(role);
        assert!(
            host.is_running(process),
            "{process:?} on {} has exited before the fault",
            host.name
        );
        if freezes {
            host.pause(process);
            while !is_stalled(host.pid(process).expect("it was started")) {
                std::thread::sleep(Duration::from_millis(1));
            }
        } else {
            host.kill(process);
            // A killed agent comes back without its state. A frozen one stands for one that stays away.
            host.start_if_ended(Kind::Agent);
        }
    }

    /// Returns whether the fault may cause a failover, whatever the switchover does.
    fn hit_lease_holder(&self) -> bool {
        self.fault
            .is_some_and(|(fault, _)| fault.role == "primary" || (fault.role == "target" && self.claimed))
    }

    /// `primaries` are those just after the answer and after the recovery.
    fn check_answer(&self, promote: &CommandOutput, primaries: [Value; 2], written: &Written) -> Result<(), String> {
        let stays = |role| primaries.iter().all(|primary| *primary == self.host(role).name);
        let never = |role| primaries.iter().all(|primary| *primary != self.host(role).name);
        let hit = |role| self.fault.is_some_and(|(fault, _)| fault.role == role);
        let old = &self.host("primary").name;
        let was_read_only = written
            .writes
            .values()
            .any(|it| it.host == *old && it.outcome == Outcome::Failed);
        let is_true = match promote.code {
            // The target may have failed just after its promotion.
            0 => stays("target") || (hit("target") && self.claimed),
            // Nothing else is a reason to fail.
            _ if !hit("primary") && !hit("target") => false,
            1 => stays("primary") || (never("target") && self.hit_lease_holder()),
            5 => stays("primary") && !was_read_only,
            _ => false,
        };
        if is_true {
            Ok(())
        } else {
            Err(format!("{old} was followed by {primaries:?}, but: {promote:?}"))
        }
    }

    fn check_stall(&self, stall: Duration) -> Result<(), String> {
        let is_too_late = |at: Instant| self.disabling.is_some_and(|disabling| disabling < at + NOTICE);
        let limit = match self.fault {
            _ if self.hit_lease_holder() => FAILOVER,
            Some((fault, at)) if fault.role == "target" && is_too_late(at) => HANDOVER + BRIEF,
            Some((fault, _)) if fault.role == "third" => REJOIN + BRIEF,
            _ => BRIEF,
        };
        if stall <= limit {
            Ok(())
        } else {
            Err(format!("writes stalled for {stall:.1?}, more than {limit:?}"))
        }
    }

    /// Returns how often the third server's IO thread has given up a login to the target.
    fn failed_logins(&self) -> usize {
        let (log, target) = (
            self.host("third").log_tail(Kind::Mysqld, usize::MAX),
            self.host("target").address,
        );
        log.lines()
            .filter(|line| line.contains("Error connecting") && line.contains(&format!("@{target}:")))
            .count()
    }

    /// Only the mysqld that got the fault may have been restarted.
    fn check_processes(&self, before: [Option<u32>; 3]) -> Result<(), String> {
        let victim = self
            .fault
            .filter(|(fault, _)| fault.process == Kind::Mysqld)
            .map(|(fault, _)| fault.role);
        let mut others = ROLES.into_iter().zip(before).filter(|(role, _)| Some(*role) != victim);
        match others.find(|(role, pid)| self.host(role).pid(Kind::Mysqld) != *pid) {
            Some((role, _)) => Err(format!("the {role}'s healthy mysqld was stopped")),
            None => Ok(()),
        }
    }

    fn save_logs(&self, case: &str) -> PathBuf {
        let folder = repository().join("target/switchover").join(case);
        std::fs::create_dir_all(&folder).expect("the directory can be created");
        for role in ROLES {
            for kind in [Kind::Agent, Kind::Guard, Kind::Mysqld] {
                let file = folder.join(format!("{role}-{}", kind.log()));
                std::fs::write(file, self.host(role).log_tail(kind, 200) + "\n").expect("the file can be written");
            }
        }
        folder
    }
}

/// The role moves at most twice, to the target and on from there. Two writers would take turns more often.
fn one_writer(written: &Written) -> Result<(), String> {
    let acknowledged = written
        .writes
        .values()
        .filter(|write| matches!(write.outcome, Outcome::Acknowledged(_)));
    let mut writers: Vec<&str> = acknowledged.map(|write| write.host.as_str()).collect();
    writers.dedup();
    if writers.len() <= 3 {
        Ok(())
    } else {
        Err(format!("writes were acknowledged by {writers:?} in turn"))
    }
}

async fn read_status(host: &Host) -> Result<Value, String> {
    let response = ask(host, "/status")
        .await
        .map_err(|error| format!("{}: {error}", host.name))?;
    serde_json::from_str(&response.body).map_err(|error| error.to_string())
}

fn is_at_rest(status: &Value) -> bool {
    let replicates = |member: &&Value| {
        let (agent, primary) = (&member["agent"], status["primary"].as_str().unwrap_or_default());
        let is_steady = agent["detail"] == format!("replicating from {primary}") && agent["server"]["lag_ms"].is_u64();
        is_steady && member["in_sync_set"] == true && agent["server"]["acknowledging"] == true
    };
    // Readiness needs only one candidate, but either replica may be the next target.
    let are_eligible = status["not_promoted"]
        .as_object()
        .is_none_or(|members| members.is_empty());
    are_eligible
        && status["failover"]["ready"] == true
        && status["healthy"] == true
        && items(status, "members").filter(replicates).count() == 2
}
