//! Faults on two sites. The oracles are the writers' log and the probe. The operator only follows hints.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fixtures::rng::Rng;
use support::test_bed::{LIMIT, lasting};
use support::{Cluster, ClusterOptions, Host, Kind, run_alone, wait_for};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::bed::{Bed, command_on, head, is_ready, options, status};

#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut,
    Kill(Side, Kind),
    KillHost(Side),
    KillReplica(Side),
}

#[derive(Debug, Clone, Copy)]
enum Side {
    Active,
    Standby,
}

const FAULTS: [Fault; 11] = [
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
];

/// Returns the words of `text` that are the same in every site switchover, joined by hyphens.
fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_alphanumeric());
    let is_fixed = |word: &&str| word.chars().all(char::is_alphabetic) && !["", "east", "west"].contains(word);
    words.filter(is_fixed).take(16).collect::<Vec<_>>().join("-").to_lowercase()
}

/// The clusters and their heads before a fault, in the order of [`Side`].
struct Roles<'a> {
    bed: &'a Bed,
    sides: [(&'a Cluster, &'a Host); 2],
}

impl<'a> Roles<'a> {
    async fn of(bed: &'a Bed) -> Self {
        let [active, standby] = bed.sites.roles().await;
        Self { bed, sides: [(active, head(active).await), (standby, head(standby).await)] }
    }

    fn replica(&self, side: Side) -> &'a Host {
        let (cluster, head) = self.sides[side as usize];
        cluster.hosts.iter().find(|host| host.name != head.name).expect("there is a replica")
    }

    fn inject(&self, fault: Fault) {
        match fault {
            Fault::Cut => self.bed.sites.cut(),
            Fault::Kill(side, Kind::Zookeeper) => self.sides[side as usize].0.members[0].kill(Kind::Zookeeper),
            Fault::Kill(side, kind) => self.sides[side as usize].1.kill(kind),
            Fault::KillHost(side) => self.sides[side as usize].0.kill_host(&self.sides[side as usize].1.name),
            Fault::KillReplica(side) => self.sides[side as usize].0.kill_host(&self.replica(side).name),
        }
    }

    /// Runs `standby switchover`, and returns its exit code.
    async fn switch_sites(&self) -> i32 {
        let (standby, host) = (self.sides[1].0, self.replica(Side::Standby));
        command_on(standby, &host.name, "standby switchover --timeout 5s").await.code
    }
}

/// Ends all faults, and follows the hints until both sites are complete. Returns the commands that this took.
async fn recover(bed: &Bed) -> Vec<&'static str> {
    bed.sites.heal();
    for (cluster, host) in bed.sites.hosts() {
        cluster.members[0].start_if_ended(Kind::Zookeeper);
        cluster.heal(&host.name);
        host.start_if_ended(Kind::Guard);
        host.start_if_ended(Kind::Agent);
    }
    let mut commands = Vec::new();
    wait_for("both sites have recovered", LIMIT * 4, async || {
        sleep(Duration::from_millis(250)).await;
        for (cluster, host) in bed.sites.hosts().filter(|(_, host)| !host.is_running(Kind::Mysqld)) {
            cluster.restart_mysqld(&host.name).await;
        }
        for (cluster, host) in bed.sites.hosts() {
            let status = status(host).await?;
            let own = status["members"].as_array().into_iter().flatten().find(|member| member["name"] == *host.name);
            let detail = own.and_then(|member| member["agent"]["detail"].as_str()).unwrap_or_default();
            let hints =
                [("agent rejoin --clone'", "rejoin --clone"), ("standby follow' on the standby", "standby follow")];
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

fn seed() -> u64 {
    let seed = std::env::var("SEED").map_or(1, |text| text.parse().expect("a number"));
    println!("SEED={seed}");
    seed
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[usize::try_from(rng.between(0, all.len() as u64)).expect("an index")]
}

/// Runs a site switchover, and holds the two heads at each new decision. `choose` gets its name, and may return a fault
/// for that moment. Returns whether it did.
async fn trial(bed: &Bed, socket: &std::path::Path, mut choose: impl FnMut(&str) -> Option<Fault>) -> bool {
    let (roles, listener, mut hit) =
        (Roles::of(bed).await, UnixListener::bind(socket).expect("the path is free"), None);
    let debugger = async {
        loop {
            let (mut agent, mut line) = (BufReader::new(listener.accept().await.expect("an agent").0), String::new());
            let _ = timeout(Duration::from_millis(500), agent.read_line(&mut line)).await;
            let (name, decision) = line.split_once(' ').unwrap_or_default();
            let side = roles.sides.iter().position(|(_, head)| head.name == name).filter(|_| hit.is_none());
            let Some(side) = side.map(|side| [Side::Active, Side::Standby][side]) else { continue };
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
    assert!(code == 6 || has_moved == (code == 0), "exit code {code}, but moved: {has_moved}");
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
    run_alone("standby_steps", async |sandbox| {
        let socket = sandbox.sockets().join("breakpoint");
        let environment = vec![("MYSQL_HA_BREAKPOINT_SOCKET".to_owned(), socket.display().to_string())];
        let bed = Bed::start(&sandbox, ClusterOptions { environment, ..options() }).await;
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
        assert!(!open.is_empty(), "no case matches {filters}");
        // Some steps occur only if an agent has to wait.
        let (count, mut misses) = (open.len(), 0);
        while !open.is_empty() && misses < 3 {
            let take = |step: &str| open.iter().position(|(at, _)| *at == step).map(|index| open.remove(index).1);
            misses = if trial(&bed, &socket, take).await { 0 } else { misses + 1 };
        }
        println!("{} of {count} cases have run; not reached: {open:?}", count - open.len());
        assert!(open.len() < count, "no case has run");
        bed.end().await;
    });
}

/// One or two faults at a time, often during a site switchover. `LASTING=1800` runs for half an hour.
#[test]
#[ignore = "needs root"]
fn chaos_on_two_sites_loses_nothing() {
    run_alone("standby_chaos", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (mut rng, until) = (Rng::new(seed()), Instant::now() + lasting(Duration::from_secs(60)));
        recover(&bed).await;
        while Instant::now() < until {
            let (roles, switches) = (Roles::of(&bed).await, rng.percent(50));
            let faults: Vec<_> =
                (0..rng.between(1, 3)).map(|_| (rng.between(0, 1000), pick(&mut rng, &FAULTS))).collect();
            let length = Duration::from_millis(rng.between(500, 10_000));
            println!("{faults:?} for {length:?}, during a site switchover: {switches}");
            let injection = async {
                for (delay, fault) in &faults {
                    sleep(Duration::from_millis(*delay)).await;
                    roles.inject(*fault);
                }
                sleep(length).await;
            };
            tokio::join!(injection, async { if switches { Some(roles.switch_sites().await) } else { None } });
            let since = Instant::now();
            let commands = recover(&bed).await;
            println!("  recovered in {:.1?}, needed {commands:?}", since.elapsed());
        }
        println!("{} writes were acknowledged", bed.end().await.counts().0);
    });
}
