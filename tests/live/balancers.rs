//! Tests the packaged HAProxy configuration with real servers and clients that know only its two ports.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Balancer, Cluster, Kind, Span, missing, run, wait_for};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Above all ids that the scene's writer uses.
const FIRST_ID: u64 = 1 << 40;
/// How long a client waits for a response before disconnecting.
const PATIENCE: Duration = Duration::from_secs(10);

/// The origin and time of a response.
#[derive(Debug, Clone, Copy)]
struct Answer {
    /// `@@server_id`: the host's number.
    server: u32,
    at: Instant,
}

/// Responses by row id or query number.
type Answers = Arc<Mutex<BTreeMap<u64, Answer>>>;

fn locked(answers: &Answers) -> MutexGuard<'_, BTreeMap<u64, Answer>> {
    answers.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Two HAProxy clients. The writer keeps its connection until it fails, and the reader reconnects for each query.
struct Clients {
    written: Answers,
    read: Answers,
    stop: watch::Sender<bool>,
    tasks: [JoinHandle<()>; 2],
}

impl Clients {
    fn start(balancer: &Arc<Balancer>) -> Self {
        let (stop, stopped) = watch::channel(false);
        let (written, read) = (Answers::default(), Answers::default());
        let tasks = [
            tokio::spawn(write(balancer.clone(), written.clone(), stopped.clone())),
            tokio::spawn(read_on(balancer.clone(), read.clone(), stopped)),
        ];
        Self {
            written,
            read,
            stop,
            tasks,
        }
    }

    fn newest(answers: &Answers, count: usize) -> Vec<Answer> {
        locked(answers).values().rev().take(count).copied().collect()
    }

    /// Waits until the last 20 writes all went to `host`.
    async fn write_to(&self, host: &str) {
        wait_for(&format!("writes go to {host}"), LIMIT, async || {
            let newest = Self::newest(&self.written, 20);
            if newest.len() == 20 && newest.iter().all(|answer| answer.server == number(host)) {
                return Ok(());
            }
            Err(format!("{newest:?}"))
        })
        .await;
    }

    /// Waits until the last 40 reads went to exactly these hosts.
    async fn read_from(&self, hosts: &[&str]) {
        wait_for(&format!("reads go to {hosts:?}"), LIMIT, async || {
            let newest = Self::newest(&self.read, 40);
            let by = |host: &&&str| newest.iter().filter(|answer| answer.server == number(host)).count();
            let counts: Vec<usize> = hosts.iter().map(|host| by(&host)).collect();
            if counts.iter().all(|count| *count > 0) && counts.iter().sum::<usize>() == 40 {
                return Ok(());
            }
            Err(format!("{counts:?} of {}", newest.len()))
        })
        .await;
    }

    /// Returns the times at which `host` acknowledged writes.
    fn writes_of(&self, host: &str) -> Vec<Instant> {
        let answers = locked(&self.written);
        answers
            .values()
            .filter(|answer| answer.server == number(host))
            .map(|answer| answer.at)
            .collect()
    }

    fn first_write(&self, since: Instant, new: &str) -> Instant {
        let times = self.writes_of(new).into_iter().filter(|at| *at > since);
        times.min().expect("the new primary acknowledged a write")
    }

    /// Counts the reads in the three seconds before the first write on `new` after `since`.
    fn read_before(&self, since: Instant, new: &str) -> usize {
        let first = self.first_write(since, new);
        let before = first - Duration::from_secs(3)..first;
        locked(&self.read)
            .values()
            .filter(|answer| before.contains(&answer.at))
            .count()
    }

    /// Returns the time between the last write on `old` and the first on `new` after `since`. Panics if `old` accepted
    /// a later write.
    fn gap(&self, since: Instant, old: &str, new: &str) -> Duration {
        let first = self.first_write(since, new);
        let last = self
            .writes_of(old)
            .into_iter()
            .max()
            .expect("the old primary acknowledged a write");
        assert!(
            last < first,
            "{old} acknowledged a write {:?} after {new} did",
            last - first
        );
        first - last
    }

    async fn stop(self) -> Vec<u64> {
        self.stop.send_replace(true);
        for task in self.tasks {
            task.await.expect("a client does not panic");
        }
        locked(&self.written).keys().copied().collect()
    }
}

fn number(host: &str) -> u32 {
    host.trim_start_matches("db").parse().expect("hosts are numbered")
}

/// Returns `None` on a timeout or an error.
async fn soon<T>(answer: impl Future<Output = mysql_async::Result<T>>) -> Option<T> {
    tokio::time::timeout(PATIENCE, answer).await.ok()?.ok()
}

async fn write(balancer: Arc<Balancer>, written: Answers, stopped: watch::Receiver<bool>) {
    let mut id = FIRST_ID;
    while !*stopped.borrow() {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let Ok(mut conn) = balancer.for_writes().await else {
            continue;
        };
        let Some(Some(server)) = soon(conn.query_first::<u32, _>("SELECT @@server_id")).await else {
            continue;
        };
        while !*stopped.borrow() {
            id += 1;
            if soon(conn.query_drop(format!("INSERT INTO app.t (id) VALUES ({id})")))
                .await
                .is_none()
            {
                break;
            }
            locked(&written).insert(
                id,
                Answer {
                    server,
                    at: Instant::now(),
                },
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn read_on(balancer: Arc<Balancer>, read: Answers, stopped: watch::Receiver<bool>) {
    let mut count = 0;
    while !*stopped.borrow() {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let Ok(mut conn) = balancer.for_reads().await else {
            continue;
        };
        if let Some(Some(server)) = soon(conn.query_first::<u32, _>("SELECT @@server_id")).await {
            count += 1;
            locked(&read).insert(
                count,
                Answer {
                    server,
                    at: Instant::now(),
                },
            );
        }
        let _ = conn.disconnect().await;
    }
}

fn others<'a>(cluster: &'a Cluster, primary: &str) -> Vec<&'a str> {
    cluster
        .hosts
        .iter()
        .map(|host| host.name.as_str())
        .filter(|name| *name != primary)
        .collect()
}

/// Covers a mysqld crash, a suspended host and a switchover. Writes go only to the new primary, and no acknowledged
/// write is lost. Reads go to replicas that do not lag, even while there is no primary.
#[test]
#[ignore = "needs root"]
fn haproxy_routes_writes_to_the_primary_and_reads_to_replicas() {
    run("haproxy", async |sandbox| {
        sandbox.require_namespaces();
        let mut bed = TestBed::start(&sandbox, lossless().standalone().long_lease()).await;
        let balancer = Arc::new(Balancer::start(&bed.cluster).await);
        let clients = Clients::start(&balancer);
        clients.write_to("db1").await;
        clients.read_from(&["db2", "db3"]).await;

        let since = Instant::now();
        bed.cluster.host("db1").kill(Kind::Mysqld);
        let second = bed.failed_over_from("db1").await;
        clients.write_to(&second).await;
        eprintln!("mysqld killed: gap {:?}", clients.gap(since, "db1", &second));
        bed.returns("db1", &second).await;

        // Suspend the primary's host and resume it after the failover.
        let since = Instant::now();
        bed.cluster.freeze_host(&second);
        let third = bed.failed_over_from(&second).await;
        clients.write_to(&third).await;
        // Without heartbeats the replicas' lag keeps growing.
        assert!(
            clients.read_before(since, &third) > 0,
            "no replica was readable while there was no primary"
        );
        let thawed = Instant::now();
        bed.cluster.thaw_host(&second);
        bed.exempt_from_writer_check(
            &second,
            Span {
                from: thawed,
                to: Instant::now() + Duration::from_secs(1),
            },
        );
        bed.returns(&second, &third).await;
        eprintln!("host frozen: gap {:?}", clients.gap(since, &second, &third));
        // Let both replicas catch up, because a switchover waits for its target.
        clients.read_from(&others(&bed.cluster, &third)).await;

        let target = others(&bed.cluster, &third)[0].to_owned();
        let since = Instant::now();
        bed.cluster
            .subcommand(&third, &["promote", &target])
            .await
            .expect_code(0);
        clients.write_to(&target).await;
        at_rest(&bed.cluster, &target).await;
        eprintln!("switchover: gap {:?}", clients.gap(since, &third, &target));
        clients.read_from(&others(&bed.cluster, &target)).await;

        // A replica with a blocked applier gets no reads until it has caught up.
        let replicas = others(&bed.cluster, &target);
        let (lagging, other) = (replicas[0], replicas[1]);
        let lock = bed.cluster.host(lagging).hold("LOCK TABLES app.t READ").await;
        clients.read_from(&[other]).await;
        drop(lock);
        clients.read_from(&replicas).await;

        let acknowledged = clients.stop().await.into_iter().collect();
        let lost = missing(bed.cluster.host(&target), &acknowledged)
            .await
            .expect("the primary answers");
        assert!(
            lost.is_empty(),
            "{} of {} acknowledged writes are lost: {lost:?}",
            lost.len(),
            acknowledged.len()
        );
        bed.end().await;
    });
}
