//! Runs rounds of faults under load and checks the invariants after each.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::Value;
use support::test_bed::{at_rest, in_sync_set, lossless};
use support::{
    Cluster, ClusterOptions, Follow, Host, Kind, Probed, ReadOnlyProbe, Sandbox, Writer, WriterOptions, ask, ensemble,
    missing,
};

use super::injection::{FaultState, Injection, Why, host_of, room, supervise};
use super::password;
use super::plan::{Fault, FaultKind, Group, Place, Plan, Round, may_change_a_role};
use super::repair::{self, Repair};
use super::report::Counters;
use super::workload::{self, Job, Sysbench};

/// Timeout for full recovery after the last fault. Covers several session timeouts, crash recovery and a rebuild on a
/// busy machine.
const HEALED: Duration = Duration::from_secs(90);
/// The interval at which mysqld retries a write to a full disk.
const ROOM: Duration = Duration::from_secs(60);
/// The additional time to replace a lost disk, which can take a forced promotion and two clones.
const NEW_DISK: Duration = Duration::from_secs(150);
/// How long the agents get to replace a primary that has lost its disk, before a promotion may be forced.
const BEFORE_FORCING: Duration = Duration::from_secs(60);
/// A run of this length goes on until it has played every scenario.
const FULL_RUN: Duration = Duration::from_secs(30 * 60);
/// The default lease TTL.
const TTL: Duration = Duration::from_secs(4);
/// Number of writers. Each has `WORKERS` connections and writes `RATE` rows per second.
const WRITERS: usize = 3;
const WORKERS: u32 = 2;
const RATE: u32 = 20;
/// The size of each server's ext4 image in MB. It holds the data, the relay logs and ten minutes of binary logs.
const DISK: u32 = 6000;
/// Binary logs are kept longer than any server can be down.
const MYSQLD: [&str; 5] = [
    "--max-binlog-size=64M",
    "--binlog-expire-logs-seconds=600",
    "--innodb-buffer-pool-size=256M",
    "--innodb-log-buffer-size=16M",
    "--loose-innodb-redo-log-capacity=100M",
];

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    /// How long to run. The last round always completes.
    pub(crate) length: Duration,
    /// Decides the plan.
    pub(crate) seed: u64,
    /// 3 or 5.
    pub(crate) hosts: u8,
    /// Whether only the workload runs.
    pub(crate) no_faults: bool,
    /// `failover.fast_takeover`.
    pub(crate) fast_takeover: bool,
    /// Whether `flow_control.max_catch_up` is set.
    pub(crate) flow_control: bool,
    /// The only scenarios to play.
    pub(crate) only: Option<Group>,
}

/// The event log. It is shared so that it can be printed after a panic.
pub(crate) type EventLog = Arc<Mutex<Vec<String>>>;

struct Run<'a> {
    cluster: &'a Cluster,
    struck: &'a FaultState,
    story: &'a EventLog,
    sysbench_paused: &'a AtomicBool,
    fast_takeover: bool,
    /// Whether this round has more than one fault.
    faults_overlap: bool,
    figures: Counters,
    acknowledged: BTreeSet<u64>,
    /// The primary at the start of this round.
    primary: String,
    epoch: u64,
    started: Instant,
}

/// The state of a healthy cluster.
#[derive(Clone, Debug)]
struct SteadyState {
    primary: String,
    epoch: u64,
    renewals: u64,
}

/// Runs rounds until time is up and returns the statistics. Panics on a violation, which keeps the hosts' files.
pub(crate) async fn run(stage: &Sandbox, order: Order, story: &EventLog) -> Counters {
    let mut options = ClusterOptions {
        name: "chaos".into(),
        hosts: order.hosts,
        small_disks: Some(DISK),
        ext4: true,
        mysqld: MYSQLD.map(String::from).into(),
        ..lossless().default_timing()
    };
    if order.no_faults {
        // Stands in for ZooKeeper's own disk. On the shared one, a large transaction delays its syncs by a second.
        options.zookeeper.push("forceSync=no".into());
    }
    // With five hosts the loss of one replica and the primary must leave a quorum: |S| - k + 1 = 3 of 4.
    let options = options.set("*", "failover.sync_replicas", if order.hosts > 3 { 2 } else { 1 });
    let options = options.set("*", "failover.fast_takeover", order.fast_takeover);
    // The bound is short, so that the backlogs after faults and large jobs exceed it.
    let options = if order.flow_control {
        options.set("*", "flow_control.max_catch_up", "2s")
    } else {
        options
    };
    let options = (1..=order.hosts)
        .map(|host| format!("db{host}"))
        .fold(options, |options, host| {
            options.set(&host, "zone", room(&host, usize::from(order.hosts)))
        });
    let cluster = Cluster::start(stage, options).await;
    workload::prepare(cluster.host("db1")).await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    let mut plan = Plan::new(order.seed, order.hosts, order.only);
    let must_play_all = !order.no_faults && (order.only.is_some() || order.length >= FULL_RUN);
    let struck = FaultState::default();
    let sysbench_paused = AtomicBool::new(false);
    let mut run = Run {
        cluster: &cluster,
        struck: &struck,
        story,
        sysbench_paused: &sysbench_paused,
        fast_takeover: order.fast_takeover,
        faults_overlap: false,
        figures: Counters::default(),
        acknowledged: BTreeSet::new(),
        primary: "db1".into(),
        epoch: 1,
        started: Instant::now(),
    };
    let readiness = RefCell::new(BTreeMap::new());
    let rounds = async {
        let mut sysbench = Sysbench::default();
        while run.started.elapsed() < order.length || (must_play_all && !plan.played_all()) {
            sysbench_paused.store(false, Ordering::Relaxed);
            let faults = if order.no_faults { Round::new() } else { plan.round() };
            tokio::select! {
                () = run.round(&faults, plan.job()) => {}
                never = sysbench.run(&cluster, &sysbench_paused) => never,
            }
        }
        run.figures.sysbench_transactions = sysbench.stop();
        run.figures.readiness = readiness.borrow().clone();
        assert!(
            !order.no_faults || !run.figures.readiness.is_empty(),
            "failover was never ready"
        );
        run.everywhere().await;
        workload::assert_equal_checksums(&cluster, HEALED).await;
        run.tell("table checksums are equal on all servers".into());
        run.roles_passed_on();
    };
    tokio::select! {
        () = rounds => {}
        fault = disturbance(&cluster), if order.no_faults => panic!("{fault}"),
        never = sample_readiness(&cluster, &readiness), if order.no_faults => never,
        fault = supervise(&cluster, &struck), if !order.no_faults => panic!("{fault}"),
        fault = epochs_grow(&cluster) => panic!("{fault}"),
        () = exempt_deposed(&cluster, &struck), if order.fast_takeover => panic!("cannot watch the topology"),
    }
    run.figures
}

/// Returns when any process has exited or the primary has changed. Without faults, neither may happen.
async fn disturbance(cluster: &Cluster) -> String {
    let topology = cluster.tree.follow_topology();
    loop {
        for host in &cluster.hosts {
            if let Some(kind) = Kind::ALL.into_iter().find(|kind| !host.is_running(*kind)) {
                return format!(
                    "{kind:?} on {} exited without a fault: {:?}",
                    host.name,
                    host.exit_status(kind)
                );
            }
        }
        if let Some(now) = topology
            .borrow()
            .as_ref()
            .filter(|now| now["primary"] != "db1" || now["epoch"] != 1)
        {
            return format!("a role changed without a fault: {now}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Counts the reasons in every agent's `mysql_ha_failover_ready`, four times a second, from the first `ready` on.
async fn sample_readiness(cluster: &Cluster, counts: &RefCell<BTreeMap<String, u32>>) -> ! {
    let (started, mut last) = (Instant::now(), BTreeMap::new());
    loop {
        for host in &cluster.hosts {
            let metrics = ask(host, "/metrics")
                .await
                .map(|response| response.body)
                .unwrap_or_default();
            let label = |line: &str| {
                Some(
                    line.strip_prefix("mysql_ha_failover_ready{reason=\"")?
                        .split_once('"')?
                        .0
                        .into(),
                )
            };
            let reason: String = metrics.lines().find_map(label).unwrap_or_else(|| "no answer".into());
            if reason != "ready" && !last.contains_key(&host.name) {
                continue;
            }
            *counts.borrow_mut().entry(reason.clone()).or_default() += 1;
            if last
                .insert(&host.name, reason.clone())
                .is_some_and(|before| before != reason)
            {
                let status = ask(host, "/status")
                    .await
                    .map(|response| response.json()["failover"].clone());
                let at = started.elapsed().as_secs_f64();
                println!(
                    "  {at:.1} s: {} reports {reason}: {}",
                    host.name,
                    status.unwrap_or_default()
                );
            }
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// Watches `topology` and returns only if its epoch decreases.
async fn epochs_grow(cluster: &Cluster) -> String {
    let mut topology = cluster.tree.follow_topology();
    let mut highest = 0;
    loop {
        if topology.changed().await.is_err() {
            return std::future::pending().await;
        }
        let now = topology
            .borrow_and_update()
            .as_ref()
            .and_then(|topology| topology["epoch"].as_u64());
        match now {
            Some(now) if now < highest => return format!("epoch {highest} was followed by epoch {now}"),
            Some(now) => highest = now,
            None => {}
        }
    }
}

/// Exempts each deposed primary from the single-writer check while its lease may run. The exemption starts earlier,
/// because the driver may hear of the takeover late.
async fn exempt_deposed(cluster: &Cluster, struck: &FaultState) {
    let mut topology = cluster.tree.follow_topology();
    let mut primary: Option<String> = None;
    while topology.changed().await.is_ok() {
        let Some(now) = topology.borrow_and_update().clone() else {
            continue;
        };
        if let Some(old) = primary.take_if(|old| now["reason"] == "fast_takeover" && now["primary"] != **old) {
            let seen = Instant::now();
            struck.exempt_from_writer_check(cluster.host(&old), seen - TTL, seen + TTL, Why::Deposed);
        }
        primary = now["primary"].as_str().map(str::to_owned).or(primary);
    }
}

impl Run<'_> {
    fn tell(&self, line: String) {
        println!("{line}");
        self.story.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }

    /// Injects one round of faults, waits for recovery and checks the invariants.
    async fn round(&mut self, faults: &Round, (job, head_start): (Job, Duration)) {
        let number = self.figures.rounds + 1;
        let at = self.started.elapsed().as_secs();
        self.tell(format!("round {number} ({}:{:02}): {job:?}", at / 60, at % 60));
        let probe = ReadOnlyProbe::start(self.cluster);
        let options = WriterOptions {
            workers: WORKERS,
            rate: Some(RATE),
            // Without faults every write must be answered, even behind a large commit.
            timeout: if faults.is_empty() {
                HEALED
            } else {
                Duration::from_secs(10)
            },
            ..WriterOptions::default()
        };
        let writers: Vec<Writer> = (0..WRITERS)
            .map(|_| Writer::start(self.cluster, options.clone()))
            .collect();
        // This client ignores role changes, so it tests that a deposed primary acknowledges nothing.
        let mut direct = None;
        if self.fast_takeover {
            let follow = Follow::Fixed(self.cluster.writable_host().await.name.clone());
            direct = Some(Writer::start(self.cluster, WriterOptions { follow, ..options }));
        }
        join_all(writers.iter().map(|writer| writer.wait_for_acknowledged(10))).await;

        self.faults_overlap = faults.len() > 1;
        let strikes = async {
            tokio::time::sleep(head_start).await;
            join_all(faults.iter().map(|fault| self.strike(fault))).await
        };
        let (job_result, names) = tokio::join!(job.run(self.cluster), strikes);
        if let Err(error) = job_result {
            assert!(!faults.is_empty(), "the job failed without a fault: {error}");
            self.tell(format!("  the job was interrupted: {error}"));
        }
        let paused = faults.iter().any(|fault| fault.what == FaultKind::Pause);
        for (fault, name) in faults.iter().zip(names) {
            *self.figures.faults.entry(name).or_default() += 1;
            self.figures.outlasting += u32::from(fault.outlasts_the_lease() && !paused);
        }
        let primary = self.heal(recovery_timeout(faults)).await;
        // Every client must make progress again.
        join_all(writers.iter().map(|writer| writer.wait_for_acknowledged(10))).await;

        for written in join_all(writers.into_iter().chain(direct).map(Writer::stop)).await {
            let (_, failed, unknown) = written.counts();
            assert!(
                !faults.is_empty() || failed + unknown == 0,
                "{failed} writes failed, {unknown} had no answer"
            );
            self.acknowledged.extend(written.acknowledged_ids());
        }
        self.figures.acknowledged = self.acknowledged.len();
        self.one_writer(probe.stop().await);
        self.nothing_lost(primary).await;
        self.paused_means_no_role_change().await;
        self.count_role_changes(faults).await;
        self.no_false_bypass();
        self.figures.rounds += 1;
    }

    /// Injects a fault, and returns the name under which the report counts it.
    async fn strike(&self, fault: &Fault) -> String {
        tokio::time::sleep(fault.after).await;
        let host = host_of(self.cluster, fault.place).await;
        self.tell(format!("  {fault} (on {})", host.name));
        let name = self.name_in_report(fault, host);
        Injection {
            cluster: self.cluster,
            struck: self.struck,
            host,
            fault,
        }
        .run()
        .await;
        name
    }

    /// Stops of mysqld and lost disks are counted for each role.
    fn name_in_report(&self, fault: &Fault, host: &Host) -> String {
        let name = fault.what.name();
        let circumstances = match fault.what {
            FaultKind::LoseDisk if self.faults_overlap => " during another fault",
            FaultKind::LoseDisk | FaultKind::ShutDown(_) | FaultKind::Kill(Kind::Mysqld) => "",
            _ => return name,
        };

        // Asking ZooKeeper again would delay the fault if the ensemble is down.
        let is_primary = match fault.place {
            Place::Primary => true,
            Place::Replica(_) => false,
            Place::Host(_) => host.name == self.primary,
        };
        let role = if is_primary { "the primary" } else { "a replica" };
        format!("{name} on {role}{circumstances}")
    }

    /// Waits for recovery and returns the primary. Intervenes only where an operator would have to.
    ///
    /// The published state may predate the last fault. The cluster must therefore stay healthy, with the same primary
    /// and epoch, for several lease renewals.
    async fn heal(&mut self, limit: Duration) -> String {
        const RENEWALS: u64 = 10;
        let mut over = Instant::now();
        let mut looked_at_ensemble = false;
        let mut well: Option<(Instant, SteadyState)> = None;
        loop {
            let seen = match self.look(over).await {
                Ok(now) => {
                    let (since, first) = match well.take() {
                        Some((since, first)) if first.primary == now.primary && first.epoch == now.epoch => {
                            (since, first)
                        }
                        _ => (Instant::now(), now.clone()),
                    };
                    if now.renewals >= first.renewals + RENEWALS {
                        let took = since.duration_since(over);
                        self.figures.longest_healing = self.figures.longest_healing.max(took);
                        let seconds = took.as_secs_f64();
                        self.tell(format!(
                            "  recovered {seconds:.1} s after the last fault: {} in epoch {}",
                            now.primary, now.epoch
                        ));
                        self.primary.clone_from(&now.primary);
                        return now.primary;
                    }
                    well = Some((since, first));
                    "all is well, and the lease is not renewed".to_owned()
                }
                Err(seen) => {
                    well = None;
                    seen
                }
            };
            if !looked_at_ensemble && over.elapsed() > HEALED / 3 {
                looked_at_ensemble = true;
                if self.repair_ensemble(&seen).await {
                    over = Instant::now();
                }
            }
            if over.elapsed() > limit {
                self.figures.unhealed += 1;
                self.tell(self.figures.to_string());
                panic!("not recovered {limit:?} after the last fault: {seen}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Repairs a stalled or inconsistent ensemble. Returns whether a repair was needed.
    async fn repair_ensemble(&mut self, seen: &str) -> bool {
        if let Some(leader) = ensemble::is_stalled(self.cluster).await {
            self.tell(format!(
                "  ZooKeeper is stalled; restarting its leader on {} ({seen})",
                leader.name
            ));
            self.figures.stood_still += 1;
            leader.kill(Kind::Zookeeper);
            leader.start(Kind::Zookeeper);
        } else if let Some(member) = ensemble::holds_other_data(self.cluster).await {
            self.tell(format!(
                "  ZooKeeper on {} has diverged; wiping it ({seen})",
                member.name
            ));
            self.figures.other_data += 1;
            member.empty_zookeeper();
        } else {
            return false;
        }
        true
    }

    /// Returns the cluster's state if it is healthy, or else the first problem.
    async fn look(&mut self, faults_ended: Instant) -> Result<SteadyState, String> {
        // Do this first, because a wrong password can block all other recovery.
        let put_back = password::put_back(self.cluster, self.struck).await;

        // A lost disk alone must never need a forced promotion.
        let may_force = self.faults_overlap && faults_ended.elapsed() > BEFORE_FORCING;
        if let Some(repair) = repair::next(self.cluster, self.struck, may_force).await? {
            self.count_repair(&repair);
            return Err(repair.to_string());
        }

        let tree = &self.cluster.tree;
        let topology = tree.get("topology").await?.ok_or("there is no topology")?;
        let primary = topology["primary"]
            .as_str()
            .ok_or_else(|| topology.to_string())?
            .to_owned();
        for host in &self.cluster.hosts {
            let name = &host.name;
            let agent = tree
                .get(&format!("agents/{name}"))
                .await?
                .ok_or_else(|| format!("{name}: no agent"))?;
            let (reason, detail) = (&agent["reason"], &agent["detail"]);
            let (state, expected) = (&topology["members"][name]["state"], *name == primary);
            let well = match expected {
                true => *state == "READ_WRITE" && *reason == "primary",
                false => {
                    let receives = agent["server"]["source"]["io_running"] == Value::Bool(true);
                    *state == "READ" && *reason == "following" && receives
                }
            };
            if !well {
                // A replica that has lost its reads gets them back only once it has caught up.
                if *reason == "following" && agent["server"]["freshness"] == "behind" {
                    self.let_replicas_catch_up(faults_ended);
                }
                return Err(format!("{name} is {state}: {reason}: {detail} (primary {primary})"));
            }
        }
        // Durability must be restored too: not degraded, and with a complete sync set.
        let durability = &topology["durability"];
        let expected = in_sync_set(self.cluster, &primary, &topology).await?;
        if durability["degraded"] != false || durability["sync"] != serde_json::json!(expected) {
            return Err(format!("not protected as it should be: {durability}"));
        }
        self.alike(&primary)
            .await
            .inspect_err(|_| self.let_replicas_catch_up(faults_ended))?;
        put_back?;
        password::forget_second(self.cluster, self.struck).await?;
        let lease = tree.get("lease").await?.ok_or("there is no lease")?;
        let number = |value: &Value| value.as_u64().unwrap_or_default();
        Ok(SteadyState {
            primary,
            epoch: number(&topology["epoch"]),
            renewals: number(&lease["sequence"]),
        })
    }

    fn count_repair(&mut self, repair: &Repair) {
        self.tell(format!("  {repair}"));
        match repair {
            Repair::Rebuilt { .. } => self.figures.rebuilt += 1,
            Repair::DiskReplaced { .. } => self.figures.disks_replaced += 1,
            Repair::Degraded => self.figures.degraded += 1,
            Repair::ForcedPromotion { .. } => self.figures.forced += 1,
        }
    }

    /// Pauses sysbench if the lag persists. On a slow machine the appliers have no capacity left for a backlog.
    fn let_replicas_catch_up(&self, faults_ended: Instant) {
        if faults_ended.elapsed() > HEALED / 3 && !self.sysbench_paused.swap(true, Ordering::Relaxed) {
            self.tell("  replicas still lag: sysbench pauses until the next round".into());
        }
    }

    /// Checks directly in MySQL that each replica catches up with the primary and has no errant transactions.
    async fn alike(&self, primary: &str) -> Result<(), String> {
        let primary = self.cluster.host(primary);
        let of_primary = executed(primary).await?;
        for replica in self.cluster.hosts.iter().filter(|host| host.name != primary.name) {
            executes(replica, &of_primary).await?;
            // A replica can apply a transaction just before the primary commits it.
            executes(primary, &executed(replica).await?).await?;
        }
        Ok(())
    }

    /// Asserts that no two servers were writable at once, outside the exempt periods.
    fn one_writer(&mut self, probed: Probed) {
        let forgiven = self.struck.take_forgiven();
        let but_for = |probed: Probed, why: Why| {
            let spans = forgiven.iter().filter(|(_, _, its)| *its == why);
            spans.fold(probed, |probed, (host, span, _)| probed.without(host, *span))
        };
        let all = probed.overlapping();
        let probed = but_for(probed, Why::Thawed);
        let unthawed = probed.overlapping();
        let probed = but_for(probed, Why::Unwatched);
        let watched = probed.overlapping();
        let probed = but_for(probed, Why::Deposed);
        let left = probed.overlapping();
        self.figures.thawed += all.saturating_sub(unthawed);
        self.figures.unwatched += unthawed.saturating_sub(watched);
        self.figures.deposed += watched.saturating_sub(left);
        self.figures.two_writers += left;
        if !left.is_zero() {
            self.tell(self.figures.to_string());
        }
        probed.assert_one_writer();
    }

    /// Asserts that the primary has every acknowledged write. A disk stall on the test machine can cause another,
    /// legitimate failover. In that case the next primary is checked.
    async fn nothing_lost(&mut self, mut primary: String) {
        let missing = loop {
            match missing(self.cluster.host(&primary), &self.acknowledged).await {
                Ok(missing) => break missing,
                Err(failure) => self.tell(format!("  {primary} was lost again: {failure}")),
            }
            primary = self.heal(HEALED).await;
        };
        self.figures.lost += missing.len();
        if !missing.is_empty() {
            self.tell(self.figures.to_string());
            let some: Vec<&u64> = missing.iter().take(10).collect();
            panic!(
                "{} acknowledged writes are not on the primary {primary}: {some:?} …",
                missing.len()
            );
        }
    }

    /// Waits until every server has every acknowledged write.
    async fn everywhere(&mut self) {
        for host in &self.cluster.hosts {
            support::wait_for(
                &format!("{} has every acknowledged write", host.name),
                HEALED,
                async || match missing(host, &self.acknowledged).await?.len() {
                    0 => Ok(()),
                    count => Err(format!("{count} are missing")),
                },
            )
            .await;
        }
    }

    /// Asserts that failovers and switchovers do happen. A cluster that never changed primary would also recover.
    fn roles_passed_on(&self) {
        let Counters {
            outlasting,
            taken_over,
            switches,
            refused,
            ..
        } = self.figures;
        if (outlasting >= 3 && taken_over == 0) || (refused >= 10 && switches == 0) {
            self.tell(self.figures.to_string());
            panic!("no server ever took over from another, or none when asked to");
        }
    }

    /// Asserts that no automatic failover began during a pause. Checks only the first new epoch, because a manually
    /// promoted primary needs a moment to acknowledge the pause again.
    async fn paused_means_no_role_change(&mut self) {
        const MANUAL_CAUSES: [&str; 3] = ["switchover", "switchover_undone", "promoted_by_hand"];
        let pauses = std::mem::take(&mut *self.struck.pauses.lock().unwrap_or_else(PoisonError::into_inner));
        for began in pauses {
            self.figures.pauses += 1;
            let Some(epoch) = began else { continue };
            let history = self
                .cluster
                .tree
                .get(&format!("history/{epoch}"))
                .await
                .ok()
                .flatten()
                .unwrap_or_default();
            // An epoch that never enabled writes has no history.
            if history["cause"]
                .as_str()
                .is_some_and(|cause| !MANUAL_CAUSES.contains(&cause))
            {
                self.tell(self.figures.to_string());
                panic!("epoch {epoch} began automatically during a pause: {history}");
            }
        }
    }

    /// No fault bypasses semi-sync, so any such report is a false alarm.
    fn no_false_bypass(&self) {
        for host in &self.cluster.hosts {
            let log = std::fs::read(host.log(Kind::Agent)).expect("the agent has a log");
            let log = String::from_utf8_lossy(&log);
            let alarm = log.lines().find(|line| line.contains("semi_sync_bypassed"));
            assert_eq!(alarm, None, "{} has raised a false alarm", host.name);
        }
    }

    async fn count_role_changes(&mut self, faults: &Round) {
        let topology = self
            .cluster
            .tree
            .get("topology")
            .await
            .ok()
            .flatten()
            .unwrap_or_default();
        let now = topology["epoch"].as_u64().unwrap_or(self.epoch);
        for epoch in self.epoch + 1..=now {
            let history = self
                .cluster
                .tree
                .get(&format!("history/{epoch}"))
                .await
                .ok()
                .flatten()
                .unwrap_or_default();
            match history["cause"].as_str() {
                Some("switchover") => self.figures.switches += 1,
                // An epoch that never enabled writes has no history.
                Some(_) | None => {
                    let another = history["to"].is_string() && history["to"] != history["from"];
                    self.figures.failovers += 1;
                    self.figures.taken_over += u32::from(another);
                    self.figures.fast += u32::from(history["cause"] == "fast_takeover");
                    // Report but do not fail: a stalled test machine or disk looks the same.
                    if !may_change_a_role(faults) {
                        self.figures.unprovoked += 1;
                        self.tell(format!(
                            "  epoch {epoch} began unprovoked by this round's faults: {history}"
                        ));
                    }
                }
            }
        }
        self.epoch = now;
        let switches = std::mem::take(&mut *self.struck.switches.lock().unwrap_or_else(PoisonError::into_inner));
        self.figures.refused += u32::try_from(switches.iter().filter(|code| **code != 0).count()).unwrap_or(u32::MAX);
    }
}

/// Returns how long the cluster may take to recover from these faults.
fn recovery_timeout(faults: &[Fault]) -> Duration {
    let mut timeout = HEALED;
    if faults.iter().any(|fault| fault.what == FaultKind::FillDisk) {
        timeout += ROOM;
    }
    if faults.iter().any(|fault| fault.what == FaultKind::LoseDisk) {
        timeout += NEW_DISK;
    }
    timeout
}

/// Returns the server's `gtid_executed`.
pub(crate) async fn executed(host: &Host) -> Result<String, String> {
    let rows = host.try_query::<(String,)>("SELECT @@global.gtid_executed").await?;
    rows.into_iter()
        .next()
        .map(|row| row.0)
        .ok_or_else(|| format!("{} returned no gtid_executed", host.name))
}

/// Waits up to a second for the server to execute `gtids`.
async fn executes(host: &Host, gtids: &str) -> Result<(), String> {
    let wait = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{gtids}', 1)");
    match host.try_query::<(bool,)>(&wait).await?.as_slice() {
        [(false,)] => Ok(()),
        _ => Err(format!("{} has not executed all of {gtids}", host.name)),
    }
}
