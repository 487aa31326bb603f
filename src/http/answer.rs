//! Computes HTTP responses as a pure function of the request and the agent's state.

use serde::Serialize;

use super::metrics;
use super::query;
use super::tally::Tally;
use crate::core::prospects;
use crate::core::records::HistoryRecord;
use crate::core::serving::{Question, Sight, Verdict, Wish};
use crate::core::status::{Ages, status};
use crate::core::time::Moment;
use crate::core::view::Server;

/// The allowed methods. The API is read-only.
pub const METHODS: &str = "GET, HEAD, OPTIONS";

/// The state that responses are computed from.
#[derive(Debug, Clone, Copy)]
pub struct Known<'a> {
    /// Snapshot of the control loop's last cycle. `None` before the first.
    pub sight: Option<&'a Sight>,
    /// The latest observation of the local server.
    pub server: &'a Server,
    /// Recent role changes, oldest first. `None` until they are read.
    pub history: Option<&'a [HistoryRecord]>,
    /// Whether the guard is running. `None` until it is checked.
    pub guard: Option<bool>,
    /// Counters and histograms.
    pub tally: &'a Tally,
    /// The ages of the records that hosts have published.
    pub ages: &'a Ages,
    /// The current time.
    pub now: Moment,
}

impl<'a> Known<'a> {
    /// Returns the input for health checks, or `None` before the first cycle.
    #[must_use]
    pub fn question(&self) -> Option<Question<'a>> {
        Some(Question { sight: self.sight?, server: self.server, now: self.now })
    }
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The media type of the body.
    pub media_type: &'static str,
    /// The body, as for GET.
    pub body: String,
    /// Whether to send the body. Its length is always sent.
    pub with_body: bool,
    /// Whether to send [`METHODS`] in an `Allow` header.
    pub allow: bool,
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

impl Answer {
    /// Creates a one-line plain text response.
    #[must_use]
    pub fn line(status: u16, text: impl AsRef<str>) -> Self {
        let body = format!("{}\n", text.as_ref().trim_end());
        Self { status, media_type: TEXT, body, with_body: true, allow: false }
    }

    /// Creates a JSON response.
    #[must_use]
    pub fn json(status: u16, value: &impl Serialize) -> Self {
        match serde_json::to_string_pretty(value) {
            Ok(body) => Self { media_type: JSON, ..Self::line(status, body) },
            Err(error) => Self::line(500, format!("cannot encode the response as JSON: {error}")),
        }
    }

    fn error(status: u16, why: &str) -> Self {
        Self::json(status, &serde_json::json!({ "error": why }))
    }
}

/// Returns the agent's response to a request.
#[must_use]
pub fn answer(method: &str, target: &str, known: &Known<'_>) -> Answer {
    read_only(method, || page(target, known))
}

/// Serves `page` for GET, HEAD and OPTIONS. Returns 405 for other methods.
#[must_use]
pub fn read_only(method: &str, page: impl FnOnce() -> Answer) -> Answer {
    let with_body = match method {
        // HAProxy's plain `option httpchk` sends OPTIONS and waits for Content-Length bytes.
        "GET" | "OPTIONS" => true,
        "HEAD" => false,
        _ => {
            let text = "the HTTP API is read-only: only GET, HEAD and OPTIONS are allowed";
            return Answer { allow: true, ..Answer::line(405, text) };
        }
    };
    Answer { with_body, allow: method == "OPTIONS", ..page() }
}

const NOT_YET: &str = "the agent is starting";
const NO_ZOOKEEPER: &str = "ZooKeeper is unavailable";

fn page(target: &str, known: &Known<'_>) -> Answer {
    let (path, asked) = query::split(target);
    match path {
        "/" | "/primary" | "/read-write" => verdict(known, |question| question.takes_writes()),
        "/replica" => reader(known, asked, |question, wish| question.replicates(wish)),
        "/read-only" => reader(known, asked, |question, wish| question.can_be_read(wish)),
        "/health" => verdict(known, |question| question.answers()),
        "/liveness" => verdict(known, |question| question.lives()),
        "/readiness" => verdict(known, |question| question.knows_its_role()),
        "/status" => cluster(known),
        "/topology" => topology(known),
        "/history" => match known.history {
            Some(history) => Answer::json(200, &history),
            None => Answer::error(503, "the history has not been read from ZooKeeper yet"),
        },
        "/metrics" => metrics::page(known).answer(),
        _ => Answer::line(
            404,
            "no such path; valid paths: / /primary /read-write /replica /read-only /health /liveness /readiness \
             /status /topology /history /metrics",
        ),
    }
}

/// Runs a health check and returns 200 or 503 with the reason.
fn verdict(known: &Known<'_>, of: impl Fn(&Question<'_>) -> Verdict) -> Answer {
    match known.question().map_or_else(|| Err(NOT_YET.to_owned()), |question| of(&question)) {
        Ok(text) => Answer::line(200, text),
        Err(why) => Answer::line(503, why),
    }
}

/// Like `verdict`, with a replica filter from the query string. Returns 400 if the query is invalid.
fn reader(known: &Known<'_>, asked: &str, of: impl Fn(&Question<'_>, &Wish) -> Verdict) -> Answer {
    match query::wish(asked) {
        Ok(wish) => verdict(known, |question| of(question, &wish)),
        Err(fault) => Answer::line(400, fault),
    }
}

/// Returns the same JSON as `status --json`. Without ZooKeeper, returns the last known state with 503.
fn cluster(known: &Known<'_>) -> Answer {
    let Some(question) = known.question() else { return Answer::error(503, NOT_YET) };
    let view = &question.sight.view;
    let now = status(&view.own.cluster, &view.ensemble, known.ages)
        .with_newest(known.history.and_then(<[_]>::last))
        .with_failover(prospects::forecast(&question.case(), question.is_cooling()));
    if view.ensemble.is_usable() {
        return Answer::json(200, &now);
    }
    Answer::json(503, &now.seen_last(view.ensemble.lost_for(known.now)))
}

/// Returns the current `topology`. Never serves a stale copy during an outage, because clients would route by it.
fn topology(known: &Known<'_>) -> Answer {
    let Some(Sight { view, .. }) = known.sight else { return Answer::error(503, NOT_YET) };
    match view.ensemble.topology.record() {
        _ if !view.ensemble.complete => Answer::error(503, NO_ZOOKEEPER),
        Some(topology) => Answer::json(200, topology),
        None => Answer::error(503, "the topology is missing or unreadable; hint: mysql-ha-agent status"),
    }
}
