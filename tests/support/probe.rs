//! Detects two servers that are writable at once, without false positives.
//!
//! Every 10 ms the probe samples whether each server is writable and how many SET statements it has executed. One
//! sample proves only that the server was writable at *some* instant during the query. Two consecutive writable samples
//! on one connection, with no SET between them, prove more: only SET changes these variables, and a restart would close
//! the connection. The server was then writable *throughout*, from the first reply to the second query. Adjacent
//! intervals are merged into **spans**. Two servers were writable at once if:
//!
//! - their spans overlap, or
//! - a writable sample of one lies entirely within a span of the other.
//!
//! The probe misses overlaps shorter than about two rounds (20 ms), and those during which both servers execute SETs
//! continuously. "Writable" means neither `read_only` (which `super_read_only` implies) nor `offline_mode`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cluster::Cluster;
use super::host::Host;
use super::sql::connect_root;

const ROUND: Duration = Duration::from_millis(10);
/// A server that takes longer to reply is treated as paused or down.
const PATIENCE: Duration = Duration::from_millis(250);
const QUESTION: &str = "SELECT NOT @@global.read_only AND NOT @@global.offline_mode, \
    (SELECT COUNT_STAR FROM performance_schema.events_statements_summary_global_by_event_name \
     WHERE EVENT_NAME = 'statement/sql/set_option')";
/// For a server that was read-only. It forms no span, so its SET statements need not be counted, which is expensive.
const SHORT_QUESTION: &str = "SELECT NOT @@global.read_only AND NOT @@global.offline_mode";

/// The result of one probe query.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub asked: Instant,
    pub answered: Instant,
    pub writable: bool,
    /// SET statements executed up to now; `None` if they were not counted.
    pub sets: Option<u64>,
    /// The connection's number. Samples from different connections cannot form a span.
    pub connection: u32,
}

/// A closed time interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Its first instant.
    pub from: Instant,
    /// Its last instant.
    pub to: Instant,
}

impl Span {
    fn contains(self, other: Self) -> bool {
        self.from <= other.from && other.to <= self.to
    }

    /// Returns the intersection of two spans.
    pub fn common(self, other: Self) -> Option<Self> {
        let both = Self {
            from: self.from.max(other.from),
            to: self.to.min(other.to),
        };
        (both.from <= both.to).then_some(both)
    }
}

/// A running probe of all servers of a cluster.
pub struct ReadOnlyProbe {
    started: Instant,
    stop: watch::Sender<bool>,
    tasks: JoinSet<(String, Vec<Sample>)>,
}

impl ReadOnlyProbe {
    /// Starts probing.
    pub fn start(cluster: &Cluster) -> Self {
        Self::every(cluster, ROUND)
    }

    /// Like `start`, with another interval between samples.
    pub fn every(cluster: &Cluster, round: Duration) -> Self {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for host in &cluster.hosts {
            tasks.spawn(probe(Arc::clone(host), round, stopped.clone()));
        }
        Self {
            started: Instant::now(),
            stop,
            tasks,
        }
    }

    /// Stops probing and returns the samples.
    pub async fn stop(mut self) -> Probed {
        self.stop.send_replace(true);
        let mut samples = BTreeMap::new();
        while let Some(result) = self.tasks.join_next().await {
            let (host, other_span) = result.expect("a probe does not panic");
            samples.insert(host, other_span);
        }
        Probed {
            started: self.started,
            samples,
        }
    }
}

async fn probe(host: Arc<Host>, round: Duration, stopped: watch::Receiver<bool>) -> (String, Vec<Sample>) {
    let mut samples = Vec::new();
    let mut conn: Option<Conn> = None;
    let mut connection = 0;
    let mut rounds = tokio::time::interval(round);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !*stopped.borrow() {
        rounds.tick().await;
        let mut open = match conn.take() {
            Some(open) => open,
            None => match tokio::time::timeout(PATIENCE, connect_root(host.socket())).await {
                Ok(Ok(open)) => open,
                _ => continue,
            },
        };
        let was_read_only = samples.last().is_some_and(|last: &Sample| !last.writable);
        let asked = Instant::now();
        match tokio::time::timeout(PATIENCE, ask(&mut open, was_read_only)).await {
            Ok(Ok(Some((writable, sets)))) => {
                samples.push(Sample {
                    asked,
                    answered: Instant::now(),
                    writable,
                    sets,
                    connection,
                });
                conn = Some(open);
            }
            // Drop the connection, so that a late reply is not matched to a later query.
            _ => connection += 1,
        }
    }
    (host.name.clone(), samples)
}

/// Returns whether the server is writable, and its count of SET statements.
async fn ask(conn: &mut Conn, was_read_only: bool) -> mysql_async::Result<Option<(bool, Option<u64>)>> {
    if was_read_only && conn.query_first(SHORT_QUESTION).await? == Some(false) {
        return Ok(Some((false, None)));
    }
    conn.query_first(QUESTION).await
}

/// The samples collected by a probe.
pub struct Probed {
    pub started: Instant,
    pub samples: BTreeMap<String, Vec<Sample>>,
}

impl Probed {
    /// Returns the spans in which the server was provably writable.
    pub fn writable_spans(&self, host: &str) -> Vec<Span> {
        self.samples.get(host).map(|samples| spans(samples)).unwrap_or_default()
    }

    /// Returns the number of samples from a host. Without samples, the probe proves nothing.
    pub fn answers(&self, host: &str) -> usize {
        self.samples.get(host).map_or(0, Vec::len)
    }

    /// The last instant at which the host's server was certainly still writable, before `limit`.
    pub fn last_writable_before(&self, host: &str, limit: Instant) -> Option<Instant> {
        let before = self.writable_spans(host).into_iter().filter(|span| span.from <= limit);
        before.map(|span| span.to.min(limit)).max()
    }

    /// Returns the names and time of the first two servers that were provably writable at once.
    pub fn overlap(&self) -> Option<(String, String, Span)> {
        self.overlaps().into_iter().min_by_key(|(_, _, span)| span.from)
    }

    /// Returns all overlaps. The same one may appear more than once.
    pub fn overlaps(&self) -> Vec<(String, String, Span)> {
        let mut all = Vec::new();
        for one in self.samples.keys() {
            let spans = self.writable_spans(one);
            for (other, samples) in self.samples.iter().filter(|(other, _)| *other != one) {
                let windows = samples.iter().filter(|s| s.writable).map(|s| Span {
                    from: s.asked,
                    to: s.answered,
                });
                let within = windows.filter(|window| spans.iter().any(|span| span.contains(*window)));
                all.extend(
                    within
                        .chain(self.met(one, other))
                        .map(|span| (one.clone(), other.clone(), span)),
                );
            }
        }
        all
    }

    /// Returns the spans in which both servers were writable.
    fn met(&self, one: &str, other: &str) -> Vec<Span> {
        let (spans, others) = (self.writable_spans(one), self.writable_spans(other));
        spans
            .iter()
            .flat_map(|span| others.iter().filter_map(|other_span| span.common(*other_span)))
            .collect()
    }

    /// Returns the total time for which two servers were provably writable at once. An overlap shown by a single sample
    /// has no length and adds nothing.
    pub fn overlapping(&self) -> Duration {
        let names = || self.samples.keys();
        let pairs = names().flat_map(|one| names().filter(move |other| *other > one).map(move |other| (one, other)));
        let mut spans: Vec<Span> = pairs.flat_map(|(one, other)| self.met(one, other)).collect();
        spans.sort_by_key(|span| span.from);
        let (mut total, mut until) = (Duration::ZERO, self.started);
        for span in spans {
            total += span.to.saturating_duration_since(span.from.max(until));
            until = until.max(span.to);
        }
        total
    }

    /// Discards the samples of `host` within `span`, such as the second that a resumed host has to fence itself.
    pub fn without(mut self, host: &str, span: Span) -> Self {
        if let Some(samples) = self.samples.get_mut(host) {
            samples.retain(|sample| sample.answered < span.from || sample.asked > span.to);
        }
        self
    }

    /// Panics if two servers were provably writable at once, or if there are no usable samples.
    pub fn assert_one_writer(&self) {
        let all = self
            .samples
            .values()
            .flatten()
            .filter(|sample| sample.sets.is_some())
            .count();
        assert!(all > 0, "no server answered the probe, so it proves nothing");
        if let Some((one, other, when)) = self.overlap() {
            let (from, to) = (
                when.from.duration_since(self.started),
                when.to.duration_since(self.started),
            );
            panic!("{one} and {other} were both writable from {from:?} to {to:?} after the probe's start");
        }
    }
}

/// Merges consecutive samples into writable spans.
pub fn spans(samples: &[Sample]) -> Vec<Span> {
    let mut all: Vec<Span> = Vec::new();
    // Whether the last span extends to the previous sample.
    let mut joined = false;
    for pair in samples.windows(2) {
        let [before, after] = pair else { continue };
        let no_set = before.sets.is_some() && before.sets == after.sets;
        let throughout = before.writable && after.writable && no_set && before.connection == after.connection;
        match all.last_mut() {
            Some(last) if throughout && joined => last.to = after.asked,
            _ if throughout => all.push(Span {
                from: before.answered,
                to: after.asked,
            }),
            _ => {}
        }
        joined = throughout;
    }
    all
}
