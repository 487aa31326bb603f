//! Faults on two sites. The oracles are the writers' log and the probe. The operator only follows hints.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fixtures::rng::Rng;
use support::test_bed::{LIMIT, lasting};
use support::{Cluster, ClusterOptions, Direction, Host, Kind, Sites, missing, run, wait_for, wait_until_settled};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::bed::{Bed, assert_everywhere, command_on, head, is_ready, load_dump, options, status};
use super::power_off;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut,
    Kill(Side, Kind),
    KillHost(Side),
    KillReplica(Side),
    /// The primary or standby leader loses its own site, but not the other one.
    Isolate(Side),
}

#[derive(Debug, Clone, Copy)]
enum Side {
    Active,
    Standby,
}

const FAULTS: [Fault; 13] = [
    Fault::Cut,
    Fault::Kill(Side::Active, Kind::Agent),
    Fault::Kill(Side::Standby, Kind::Agent),
    Fault::Kill(Side::Active, Kind::Mysqld),
    Fault::Kill(Side::Standby, Kind::Mysqld),
    Fault::Kill(Side::Active, Kind::Zookeeper),
    Fault::Kill(Side::Standby, Kind::Zookeeper),
    Fault::KillHost(Side::Active),
    Fault::KillHost(Side::Standby),
    Fault::KillReplica(Side::Active),
    Fault::KillReplica(Side::Standby),
    Fault::Isolate(Side::Active),
    Fault::Isolate(Side::Standby),
];

/// Returns the words of `text` that are the same in every site switchover, joined by hyphens.
fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_alphanumeric());
    let is_fixed = |word: &&str| word.chars().all(char::is_alphabetic) && !["", "east", "west"].contains(word);
    words
        .filter(is_fixed)
        .take(16)
        .collect::<Vec<_>>()
        .join("-")
        .to_lowercase()
}

/// The clusters and their heads before a fault, in the order of [`Side`].
struct Roles<'a> {
    bed: &'a Bed,
    sides: [(&'a Cluster, &'a Host); 2],
}

impl<'a> Roles<'a> {
    async fn of(bed: &'a Bed) -> Self {
        let [active, standby] = bed.sites.roles().await;
        Self {
            bed,
            sides: [(active, head(active).await), (standby, head(standby).await)],
        }
    }

    fn replica(&self, side: Side) -> &'a Host {
        let (cluster, head) = self.sides[side as usize];
        cluster
            .hosts
            .iter()
            .find(|host| host.name != head.name)
            .expect("there is a replica")
    }

    fn inject(&self, fault: Fault) {
        match fault {
            Fault::Cut => self.bed.sites.cut(),
            Fault::Kill(side, Kind::Zookeeper) => self.sides[side as usize].0.members[0].kill(Kind::Zookeeper),
            Fault::Kill(side, kind) => self.sides[side as usize].1.kill(kind),
            Fault::KillHost(side) => self.sides[side as usize].0.kill_host(&self.sides[side as usize].1.name),
            Fault::KillReplica(side) => self.sides[side as usize].0.kill_host(&self.replica(side).name),
            Fault::Isolate(side) => {
                let (cluster, head) = self.sides[side as usize];
                cluster.cut_zookeeper(&head.name);
                for peer in cluster.hosts.iter().filter(|peer| peer.name != head.name) {
                    cluster.cut_mysql(&head.name, &peer.name, &[Direction::In, Direction::Out]);
                }
            }
        }
    }

    /// Holds up the appliers of one side, until the returned sessions end.
    async fn block_appliers(&self, side: Side) -> Vec<mysql_async::Conn> {
        let (cluster, _) = self.sides[side as usize];
        let (_, primary) = self.sides[Side::Active as usize];

        let mut locks = Vec::new();
        for host in cluster.hosts.iter().filter(|host| host.name != primary.name) {
            locks.push(host.hold("LOCK TABLES app.t READ").await);
        }
        locks
    }

    /// Runs `standby switchover`, and returns its exit code.
    async fn switch_sites(&self) -> i32 {
        let (standby, host) = (self.sides[1].0, self.replica(Side::Standby));
        command_on(standby, &host.name, "standby switchover --timeout 5s")
            .await
            .code
    }
}

/// Starts whatever has ended, except mysqld.
fn start_processes(cluster: &Cluster) {
    cluster.members[0].start_if_ended(Kind::Zookeeper);
    for host in &cluster.hosts {
        cluster.heal(&host.name);
        host.start_if_ended(Kind::Guard);
        host.start_if_ended(Kind::Agent);
    }
}

/// Starts each mysqld that has ended, without waiting for `prestart`.
fn start_servers(cluster: &Cluster) {
    cluster.hosts.iter().for_each(|host| host.start_if_ended(Kind::Mysqld));
}

/// Ends all faults, and follows the hints until both sites are complete. Returns the commands that this took.
pub(super) async fn recover(bed: &Bed) -> Vec<&'static str> {
    bed.sites.heal();
    bed.sites.both().into_iter().for_each(start_processes);
    let mut commands = Vec::new();
    wait_until_settled("both sites have recovered", LIMIT * 4, async || {
        sleep(Duration::from_millis(250)).await;
        for (cluster, host) in bed.sites.hosts().filter(|(_, host)| !host.is_running(Kind::Mysqld)) {
            cluster.restart_mysqld(&host.name).await;
        }
        for (cluster, host) in bed.sites.hosts() {
            let status = status(host).await?;
            let own = status["members"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|member| member["name"] == *host.name);
            let detail = own
                .and_then(|member| member["agent"]["detail"].as_str())
                .unwrap_or_default();
            let detail = format!(
                "{detail}; {}",
                status["link"]["obstacle"]
                    .as_str()
                    .filter(|_| status["link"]["leader"] == *host.name)
                    .unwrap_or_default()
            );
            let hints = [
                ("standby follow' on the standby", "standby follow"),
                ("agent rejoin --clone'", "rejoin --clone"),
                ("agent verify' on the standby", "verify"),
            ];
            if let Some((_, command)) = hints.into_iter().find(|(hint, _)| detail.contains(hint)) {
                println!("{}: {detail}", host.name);
                command_on(cluster, &host.name, command).await;
                commands.push(command);
            }
        }
        is_ready(&bed.sites.east).await.and(is_ready(&bed.sites.west).await)
    })
    .await;
    bed.ready().await;
    commands
}

/// Asserts that none of the `commands` of a recovery has cloned a server.
pub(super) fn assert_no_clone(commands: &[&str]) {
    assert!(
        commands.iter().all(|command| *command == "verify"),
        "the recovery needed {commands:?}"
    );
}

fn seed() -> u64 {
    let seed = support::search::seed();
    println!("SEED={seed}");
    seed
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[usize::try_from(rng.between(0, all.len() as u64)).expect("an index")]
}

/// Runs a site switchover, and holds the two heads at each new decision. `choose` gets its name, and may return a fault
/// for that moment. Returns whether it did.
async fn trial(bed: &Bed, socket: &std::path::Path, mut choose: impl FnMut(&str) -> Option<Fault>) -> bool {
    let (roles, listener, mut hit) = (
        Roles::of(bed).await,
        UnixListener::bind(socket).expect("the path is free"),
        None,
    );
    let debugger = async {
        loop {
            let (mut agent, mut line) = (
                BufReader::new(listener.accept().await.expect("an agent").0),
                String::new(),
            );
            let _ = timeout(Duration::from_millis(500), agent.read_line(&mut line)).await;
            let (name, decision) = line.split_once(' ').unwrap_or_default();
            let side = roles
                .sides
                .iter()
                .position(|(_, head)| head.name == name)
                .filter(|_| hit.is_none());
            let Some(side) = side.map(|side| [Side::Active, Side::Standby][side]) else {
                continue;
            };
            let step = slug(&format!("{side:?} {decision}"));
            if let Some(fault) = choose(&step) {
                roles.inject(fault);
                hit = Some(case(&step, fault));
            }
        }
    };
    let code = tokio::select! {
        code = roles.switch_sites() => code,
        never = debugger => never,
    };
    drop(listener);
    std::fs::remove_file(socket).expect("the socket exists");
    println!("CASES={}: exit code {code}", hit.as_deref().unwrap_or_default());
    // Long enough for a failover.
    sleep(Duration::from_secs(if hit.is_some() { 6 } else { 0 })).await;
    let commands = recover(bed).await;
    let has_moved = bed.sites.roles().await[0].options.name == roles.sides[1].0.options.name;
    println!("  moved: {has_moved}, needed {commands:?}");
    assert!(
        code == 6 || has_moved == (code == 0),
        "exit code {code}, but moved: {has_moved}"
    );
    assert!(hit.is_some() || code == 0, "a switchover without a fault has failed");
    hit.is_some()
}

fn case(step: &str, fault: Fault) -> String {
    format!("{step}/{}", slug(&format!("{fault:?}")))
}

/// Injects faults at the decisions that both heads make in a site switchover. `CASES=all` tries every fault at every
/// step, and other words select the cases whose names contain them. By default `SEED` chooses one per step.
#[test]
#[ignore = "needs root"]
fn a_fault_at_any_step_of_a_site_switchover_leaves_one_active_cluster() {
    run("standby_steps", async |sandbox| {
        let socket = sandbox.sockets().join("breakpoint");
        let bed = Bed::start(&sandbox, options().with_breakpoints(&socket)).await;
        recover(&bed).await;
        // A decision that was made in only one of two switchovers is taken for an accident.
        let mut runs = [BTreeSet::new(), BTreeSet::new()];
        for steps in &mut runs {
            let learn = |step: &str| {
                steps.insert(step.to_owned());
                None
            };
            trial(&bed, &socket, learn).await;
        }
        let steps = &runs[0] & &runs[1];
        println!("{steps:#?}");
        assert!(steps.len() >= 6);

        let (mut rng, filters) = (Rng::new(seed()), std::env::var("CASES").unwrap_or("sample".to_owned()));
        let mut open = Vec::new();
        for step in &steps {
            let sample = case(step, pick(&mut rng, &FAULTS));
            let selects = |word: &str, name: &str| match word {
                "sample" => name == sample,
                word => word == "all" || name.contains(word),
            };
            let is_selected = |fault: &Fault| filters.split_whitespace().any(|it| selects(it, &case(step, *fault)));
            open.extend(FAULTS.into_iter().filter(is_selected).map(|fault| (step, fault)));
        }
        let mut open = support::search::draw(open);
        assert!(!open.is_empty(), "no case matches {filters}");
        // Some steps occur only if an agent has to wait.
        let (count, mut misses) = (open.len(), 0);
        while !open.is_empty() && misses < 3 {
            let take = |step: &str| {
                open.iter()
                    .position(|(at, _)| *at == step)
                    .map(|index| open.remove(index).1)
            };
            misses = if trial(&bed, &socket, take).await {
                0
            } else {
                misses + 1
            };
        }
        println!(
            "{} of {count} cases have run; not reached: {open:?}",
            count - open.len()
        );
        assert!(open.len() < count, "no case has run");
        bed.end().await;
    });
}

/// How the active site is lost.
#[derive(Debug, Clone, Copy)]
enum Disaster {
    /// It loses its power, after the sites have been apart for a while.
    PowerOff,
    /// Its servers stop while the sites are apart. Its agents and ZooKeeper run on.
    ServersStop,
    /// It loses its power, and returns after this many seconds, perhaps during the promotion.
    Blackout(u64),
    /// The operator runs `pause` and `fence`.
    Fenced,
}

impl Roles<'_> {
    /// Loses the active site, and runs `standby promote` beside `fault`. Returns the writes that the standby had before.
    async fn force_promotion(&self, disaster: Disaster, fault: Option<Fault>) -> BTreeSet<u64> {
        let [(active, primary), (standby, leader)] = self.sides;
        let received = leader.query("SELECT id FROM app.t").await.into_iter().collect();
        if let Disaster::PowerOff | Disaster::ServersStop = disaster {
            self.bed.sites.cut();
            self.bed.writers.wait_for_acknowledged(20).await;
        }
        match disaster {
            Disaster::PowerOff | Disaster::Blackout(_) => power_off(active),
            Disaster::ServersStop => active.hosts.iter().for_each(|host| host.kill(Kind::Mysqld)),
            Disaster::Fenced => {
                for line in ["pause", "fence"] {
                    command_on(active, &primary.name, line).await.expect_code(0);
                }
            }
        }
        let meanwhile = async {
            sleep(Duration::from_secs(2)).await;
            fault.into_iter().for_each(|fault| self.inject(fault));
            if let Disaster::Blackout(seconds) = disaster {
                sleep(Duration::from_secs(seconds)).await;
                start_processes(active);
                start_servers(active);
            }
        };
        let host = &self.replica(Side::Standby).name;
        let (promote, ()) = tokio::join!(
            command_on(standby, host, "standby promote --allow-data-loss"),
            meanwhile
        );
        let may_fail = fault.is_some() || matches!(disaster, Disaster::Blackout(_));
        assert!(
            promote.code == 0 || may_fail,
            "nothing stood in the way of the promotion"
        );
        if let Disaster::Fenced = disaster {
            for line in ["unfence", "resume"] {
                command_on(active, &primary.name, line).await.expect_code(0);
            }
        } else if promote.code == 0 {
            // The old site returns before the network does.
            start_processes(active);
            start_servers(active);
            sleep(Duration::from_secs(10)).await;
        }
        received
    }
}

/// Asserts that all six servers get the same rows. Returns the acknowledged writes that they lack.
async fn compare_rows(bed: &Bed) -> BTreeSet<u64> {
    let _paused = bed.writers.pause_between_writes().await;
    wait_for("all servers have the same rows", LIMIT, async || {
        let mut checksums = Vec::new();
        for (_, host) in bed.sites.hosts() {
            checksums.push(host.try_query::<(String, u64)>("CHECKSUM TABLE app.t").await?);
        }
        checksums
            .iter()
            .all(|it| *it == checksums[0])
            .ok_or(format!("{checksums:?}"))
    })
    .await;
    missing(&bed.sites.east.hosts[0], &bed.writers.so_far().acknowledged_ids())
        .await
        .expect("the server answers")
}

fn chaos_options() -> ClusterOptions {
    // `prestart` keeps a crashed primary down for this long while its successor waits for the standby.
    options().set("*", "failover.catch_up_timeout", "10s")
}

#[test]
#[ignore = "needs root"]
fn chaos_from_a_clone_loses_only_what_a_forced_promotion_gives_up() {
    run("standby_chaos", async |sandbox| {
        chaos(Bed::start(&sandbox, chaos_options()).await).await
    });
}

#[test]
#[ignore = "needs root"]
fn chaos_from_a_dump_loses_only_what_a_forced_promotion_gives_up() {
    run("standby_chaos_dump", async |sandbox| {
        let sites = Sites::start(&sandbox, chaos_options(), chaos_options()).await;
        load_dump(&sites).await;
        chaos(Bed::keeping_data(sites).await).await;
    });
}

/// One or two faults at a time, often during a site switchover or with lagging appliers. Every sixth round loses a site,
/// and only that may take a clone. `LASTING=1800` runs for half an hour.
async fn chaos(bed: Bed) {
    let mut rng = Rng::new(seed());
    let until = Instant::now() + lasting(Duration::from_secs(30));
    let mut given_up = BTreeSet::new();
    recover(&bed).await;
    for round in (1..).take_while(|_| Instant::now() < until) {
        let roles = Roles::of(&bed).await;
        let received = match round % 6 {
            2 => {
                let blackout = Disaster::Blackout(rng.between(0, 70));
                let disaster = [Disaster::PowerOff, Disaster::ServersStop, blackout, Disaster::Fenced][round / 6 % 4];
                let faults = [Kind::Agent, Kind::Mysqld, Kind::Zookeeper].map(|kind| Fault::Kill(Side::Standby, kind));
                let fault = rng.percent(25).then(|| pick(&mut rng, &faults));
                println!("{disaster:?} and a forced promotion, with {fault:?}");
                Some(roles.force_promotion(disaster, fault).await)
            }
            _ => {
                inject_at_random(&roles, &mut rng).await;
                None
            }
        };
        let since = Instant::now();
        let commands = recover(&bed).await;
        let has_moved = bed.sites.roles().await[0].options.name == roles.sides[1].0.options.name;
        let lost = &compare_rows(&bed).await - &given_up;
        println!(
            "  recovered in {:.1?}, moved: {has_moved}, lost {}, needed {commands:?}",
            since.elapsed(),
            lost.len()
        );
        if received.is_none() || !has_moved {
            assert_no_clone(&commands);
        }
        if !lost.is_empty() {
            let received = received
                .filter(|_| has_moved)
                .expect("writes were lost without a forced promotion");
            let writes = bed.writers.so_far().writes;
            // The old site can fail over while its servers are stopped one after another.
            let is_on_old_site = |name: &str| roles.sides[0].0.hosts.iter().any(|host| host.name == name);
            assert!(lost.is_disjoint(&received), "the standby has lost writes that it had");
            assert!(
                lost.iter().all(|id| is_on_old_site(&writes[id].host)),
                "the new site has lost writes"
            );
            assert!(
                commands.contains(&"standby follow"),
                "the old site has dropped its writes unasked"
            );
        }
        given_up.extend(lost);
    }
    let (mut written, probed) = bed.writers.stop().await;
    probed.assert_one_writer();
    println!(
        "{} writes were acknowledged, and {} given up",
        written.counts().0,
        given_up.len()
    );
    written.writes.retain(|id, _| !given_up.contains(id));
    assert_everywhere(&bed.sites, &written).await;
}

async fn inject_at_random(roles: &Roles<'_>, rng: &mut Rng) {
    let mut _locks = Vec::new();
    if rng.percent(40) {
        let side = pick(rng, &[Side::Active, Side::Active, Side::Standby]);
        let lag = Duration::from_millis(rng.between(1_000, 10_000));
        println!("the appliers of {side:?} lag by {lag:?}");
        _locks = roles.block_appliers(side).await;
        sleep(lag).await;
    }

    let switches = rng.percent(50);
    let faults: Vec<_> = (0..rng.between(1, 3))
        .map(|_| (rng.between(0, 1000), pick(rng, &FAULTS)))
        .collect();
    let length = Duration::from_millis(rng.between(500, 10_000));
    println!("{faults:?} for {length:?}, during a site switchover: {switches}");
    let injection = async {
        for (delay, fault) in &faults {
            sleep(Duration::from_millis(*delay)).await;
            roles.inject(*fault);
        }
        sleep(length).await;
    };
    tokio::join!(injection, async {
        if switches {
            Some(roles.switch_sites().await)
        } else {
            None
        }
    });
}
