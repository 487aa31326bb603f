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
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);
const FULL_QUERY: &str = "SELECT NOT @@global.read_only AND NOT @@global.offline_mode, \
    (SELECT COUNT_STAR FROM performance_schema.events_statements_summary_global_by_event_name \
     WHERE EVENT_NAME = 'statement/sql/set_option')";
/// For a server that was read-only. It forms no span, so its SET statements need not be counted, which is expensive.
const SHORT_QUERY: &str = "SELECT NOT @@global.read_only AND NOT @@global.offline_mode";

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

    /// Returns the intersection of two spans, or `None` if they are disjoint.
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
            let (host, host_samples) = result.expect("a probe does not panic");
            samples.insert(host, host_samples);
        }
        Probed {
            started: self.started,
            samples,
        }
    }
}

/// Samples a server once per `round` until it is told to stop. Returns the host's name and its samples.
async fn probe(host: Arc<Host>, round: Duration, stopped: watch::Receiver<bool>) -> (String, Vec<Sample>) {
    let mut samples: Vec<Sample> = Vec::new();
    let mut idle_conn: Option<Conn> = None;
    let mut connection_number = 0;
    let mut rounds = tokio::time::interval(round);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    while !*stopped.borrow() {
        rounds.tick().await;

        let mut conn = match idle_conn.take() {
            Some(conn) => conn,
            None => match tokio::time::timeout(REPLY_TIMEOUT, connect_root(host.socket())).await {
                Ok(Ok(conn)) => conn,
                _ => continue,
            },
        };

        let was_read_only = samples.last().is_some_and(|last| !last.writable);
        let asked = Instant::now();
        let reply = tokio::time::timeout(REPLY_TIMEOUT, ask(&mut conn, was_read_only)).await;
        let Ok(Ok(Some((writable, sets)))) = reply else {
            // Drop the connection, so that a late reply is not matched to a later query.
            connection_number += 1;
            continue;
        };

        samples.push(Sample {
            asked,
            answered: Instant::now(),
            writable,
            sets,
            connection: connection_number,
        });
        idle_conn = Some(conn);
    }

    (host.name.clone(), samples)
}

/// Returns whether the server is writable, and its count of SET statements. The count is `None` if the server was
/// read-only and still is.
async fn ask(conn: &mut Conn, was_read_only: bool) -> mysql_async::Result<Option<(bool, Option<u64>)>> {
    if was_read_only && conn.query_first(SHORT_QUERY).await? == Some(false) {
        return Ok(Some((false, None)));
    }
    conn.query_first(FULL_QUERY).await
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
        let mut overlaps = Vec::new();
        for one in self.samples.keys() {
            for other in self.samples.keys().filter(|other| *other != one) {
                let mut evidence = self.enclosed_samples(one, other);
                evidence.extend(self.common_spans(one, other));

                for span in evidence {
                    overlaps.push((one.clone(), other.clone(), span));
                }
            }
        }
        overlaps
    }

    /// Returns the query interval of each writable sample of `other` that lies within a writable span of `one`.
    fn enclosed_samples(&self, one: &str, other: &str) -> Vec<Span> {
        let spans = self.writable_spans(one);

        let mut enclosed = Vec::new();
        for sample in &self.samples[other] {
            let query = Span {
                from: sample.asked,
                to: sample.answered,
            };
            if sample.writable && spans.iter().any(|span| span.contains(query)) {
                enclosed.push(query);
            }
        }
        enclosed
    }

    /// Returns the spans in which both servers were writable.
    fn common_spans(&self, one: &str, other: &str) -> Vec<Span> {
        let spans = self.writable_spans(one);
        let others = self.writable_spans(other);
        spans
            .iter()
            .flat_map(|span| others.iter().filter_map(|other_span| span.common(*other_span)))
            .collect()
    }

    /// Returns the total time for which two servers were provably writable at once. An overlap shown by a single sample
    /// has no length and adds nothing.
    pub fn overlapping(&self) -> Duration {
        let mut spans = Vec::new();
        for one in self.samples.keys() {
            for other in self.samples.keys().filter(|other| *other > one) {
                spans.extend(self.common_spans(one, other));
            }
        }
        spans.sort_by_key(|span| span.from);

        // The spans of different pairs may cover the same time, which counts only once.
        let mut total = Duration::ZERO;
        let mut counted_until = self.started;
        for span in spans {
            let uncounted_from = span.from.max(counted_until);
            total += span.to.saturating_duration_since(uncounted_from);
            counted_until = counted_until.max(span.to);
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
        let has_usable_sample = self.samples.values().flatten().any(|sample| sample.sets.is_some());
        assert!(has_usable_sample, "no server answered the probe, so it proves nothing");

        if let Some((one, other, when)) = self.overlap() {
            let from = when.from.duration_since(self.started);
            let to = when.to.duration_since(self.started);
            panic!("{one} and {other} were both writable from {from:?} to {to:?} after the probe's start");
        }
    }
}

/// Merges consecutive samples into writable spans.
pub fn spans(samples: &[Sample]) -> Vec<Span> {
    samples
        .chunk_by(is_writable_between)
        .filter_map(|run| match run {
            [first, .., last] => Some(Span {
                from: first.answered,
                to: last.asked,
            }),
            // A single sample proves no span.
            _ => None,
        })
        .collect()
}

/// Returns whether two consecutive samples prove that the server was writable for the whole time between them.
fn is_writable_between(before: &Sample, after: &Sample) -> bool {
    let no_set_ran = before.sets.is_some() && before.sets == after.sets;
    before.writable && after.writable && no_set_ran && before.connection == after.connection
}
