//! Faults on two sites. The oracles are the writers' log and the probe. The operator only follows hints.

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

/// Holds an agent at each decision that it makes during a site switchover, and injects a fault there. One pass tries
/// each step with one fault. `LASTING` asks for more passes.
#[test]
#[ignore = "needs root"]
fn a_fault_at_any_step_of_a_site_switchover_leaves_one_active_cluster() {
    run_alone("standby_steps", async |sandbox| {
        let socket = sandbox.sockets().join("breakpoint");
        let environment = vec![("MYSQL_HA_BREAKPOINT_SOCKET".to_owned(), socket.display().to_string())];
        let bed = Bed::start(&sandbox, ClusterOptions { environment, ..options() }).await;
        let (mut rng, until, mut step) = (Rng::new(seed()), Instant::now() + lasting(Duration::ZERO), 0);
        let mut steps = Vec::new();
        recover(&bed).await;
        for trial in 0.. {
            let (roles, fault) = (Roles::of(&bed).await, pick(&mut rng, &FAULTS));
            let (listener, mut hit) = (UnixListener::bind(&socket).unwrap(), false);
            let debugger = async {
                loop {
                    let (mut agent, mut line) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
                    let _ = timeout(Duration::from_millis(500), agent.read_line(&mut line)).await;
                    let mut words = line.split(' ');
                    let (name, rule) = (words.next(), words.next().unwrap_or_default());
                    let Some(side) = roles.sides.iter().position(|(_, head)| Some(&*head.name) == name) else {
                        continue;
                    };
                    let phase = (side, rule.to_owned());
                    if trial == 0 && !steps.contains(&phase) {
                        steps.push(phase);
                    } else if trial > 0 && !hit && steps[step] == phase {
                        hit = true;
                        roles.inject(fault);
                    }
                }
            };
            let code = tokio::select! {
                code = roles.switch_sites() => code,
                never = debugger => never,
            };
            drop(listener);
            std::fs::remove_file(&socket).unwrap();
            // Long enough for a failover.
            sleep(Duration::from_secs(if hit { 6 } else { 0 })).await;
            let commands = recover(&bed).await;
            let has_moved = bed.sites.roles().await[0].options.name == roles.sides[1].0.options.name;
            println!(
                "{:?} {fault:?} (injected: {hit}): exit {code}, moved: {has_moved}, needed {commands:?}",
                steps[step]
            );
            assert!(code == 6 || has_moved == (code == 0), "exit code {code}, but moved: {has_moved}");
            assert!(hit || code == 0, "a switchover without a fault has failed");
            step = if trial == 0 { 0 } else { (step + 1) % steps.len() };
            if trial >= steps.len() && Instant::now() > until {
                break;
            }
        }
        assert!(steps.len() >= 6, "{steps:?}");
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
