//! Computes HTTP responses as a pure function of the request and the agent's state.

use hyper::{Method, StatusCode, Uri};

use super::host::PublicStatus;
use super::metrics::Metrics;
use super::query::replica_filter;
use super::response::{Response, json, read_only, text};
use super::ui;
use mysql_ha_core::flow_control;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::HistoryRecord;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::readiness::Ages;
use mysql_ha_core::report::dashboard::Dashboard;
use mysql_ha_core::report::health_checks::{HealthCheck, LoopSnapshot, ReplicaFilter, Verdict};
use mysql_ha_core::report::status::{self, Status};

const STARTING: &str = "the agent is starting";
const NOT_FOUND: &str = "no such path; valid paths: / /primary /read-write /replica /read-only /health /liveness \
                         /readiness /throttle /status /topology /history /metrics /ui";

/// The state that responses are computed from.
#[derive(Debug, Clone, Copy)]
pub struct AgentState<'a> {
    /// Snapshot of the control loop's last cycle. `None` before the first.
    pub last_cycle: Option<&'a LoopSnapshot>,
    /// The latest observation of the local server.
    pub server: &'a Server,
    /// Recent role changes, oldest first. `None` until they are read.
    pub history: Option<&'a [HistoryRecord]>,
    /// Whether the guard is running. `None` until it is checked.
    pub guard: Option<bool>,
    pub metrics: &'a Metrics,
    /// The ages of the records that hosts have published.
    pub ages: &'a Ages,
    pub now: Moment,
}

impl<'a> AgentState<'a> {
    /// Returns the input for health checks, or `None` before the first cycle.
    fn health_input(&self) -> Option<HealthCheck<'a>> {
        Some(HealthCheck {
            last_cycle: self.last_cycle?,
            server: self.server,
            now: self.now,
        })
    }
}

/// Returns the agent's response to a request.
pub fn route(method: &Method, uri: &Uri, state: &AgentState<'_>) -> Response {
    read_only(method, || match uri.path() {
        "/" | "/primary" | "/read-write" => health_check(state, |health| health.accepts_writes()),
        "/replica" => filtered_check(state, uri, |health, filter| health.replicates(filter)),
        "/read-only" => filtered_check(state, uri, |health, filter| health.is_readable(filter)),
        "/health" => health_check(state, |health| health.responds()),
        "/liveness" => health_check(state, |health| health.loop_is_running()),
        "/readiness" => health_check(state, |health| health.has_role()),
        "/throttle" => throttle(state),
        "/status" => cluster_status(state),
        "/topology" => topology(state),
        "/history" => match state.history {
            Some(history) => json(StatusCode::OK, &history),
            None => unavailable("the history has not been read from ZooKeeper yet"),
        },
        "/metrics" => state.metrics.render(state.health_input(), state.guard, state.history),
        "/ui/state" => dashboard(state),
        path => ui::file(path).unwrap_or_else(|| text(StatusCode::NOT_FOUND, NOT_FOUND)),
    })
}

/// Runs a health check and returns 200 or 503 with the reason.
fn health_check(state: &AgentState<'_>, check: impl Fn(&HealthCheck<'_>) -> Verdict) -> Response {
    let verdict = match state.health_input() {
        Some(health) => check(&health),
        None => Err(STARTING.into()),
    };

    let mut response = match verdict {
        Ok(reason) => text(StatusCode::OK, reason.to_string()),
        Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, reason.to_string()),
    };
    response.extensions_mut().insert(PublicStatus);
    response
}

/// Returns 429 while flow control delays the primary's commits, and until the agent has started. Otherwise returns 200.
fn throttle(state: &AgentState<'_>) -> Response {
    let mut response = health_check(state, |health| {
        match flow_control::describe(&health.last_cycle.view.snapshot) {
            Some(delay) => Err(delay),
            None => Ok("flow control is not delaying commits".into()),
        }
    });

    if response.status() != StatusCode::OK {
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    response
}

/// Like `health_check`, with a replica filter from the query string. Returns 400 if the query is invalid.
fn filtered_check(
    state: &AgentState<'_>,
    uri: &Uri,
    check: impl Fn(&HealthCheck<'_>, &ReplicaFilter) -> Verdict,
) -> Response {
    match replica_filter(uri.query().unwrap_or_default()) {
        Ok(filter) => health_check(state, |health| check(health, &filter)),
        Err(error) => text(StatusCode::BAD_REQUEST, error.to_string()),
    }
}

/// Returns the same JSON as `status --json`. Without ZooKeeper, returns the last known state with 503.
fn cluster_status(state: &AgentState<'_>) -> Response {
    let Some(health) = state.health_input() else {
        return unavailable(STARTING);
    };

    let code = if health.last_cycle.view.snapshot.is_usable() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    json(code, &status_of(state, &health))
}

fn status_of(state: &AgentState<'_>, health: &HealthCheck<'_>) -> Status {
    let last_role_change = state.history.and_then(|history| history.last());
    Status::of(&health.context(), state.ages, last_role_change, health.cooldown_left())
}

/// Returns the dashboard's content. Stale content has status 200 too, because a proxy may replace the body of a 503.
fn dashboard(state: &AgentState<'_>) -> Response {
    let Some(health) = state.health_input() else {
        return unavailable(STARTING);
    };

    let status = status_of(state, &health);
    let own_name = &health.last_cycle.view.config.name;
    let dashboard = Dashboard::new(&status, state.history, own_name, why_stale(&health));
    json(StatusCode::OK, &dashboard)
}

/// Returns why the dashboard's content is stale, or `None` if it is current.
fn why_stale(health: &HealthCheck<'_>) -> Option<String> {
    if let Err(why) = health.loop_is_running() {
        return Some(why.to_string());
    }

    let snapshot = &health.last_cycle.view.snapshot;
    if !snapshot.is_usable() {
        return Some(status::outage(snapshot.lost_for(health.now)));
    }
    None
}

/// Returns the current `topology`. Never serves a stale copy during an outage, because clients would route by it.
fn topology(state: &AgentState<'_>) -> Response {
    let Some(LoopSnapshot { view, .. }) = state.last_cycle else {
        return unavailable(STARTING);
    };
    if !view.snapshot.complete {
        return unavailable("ZooKeeper is unavailable");
    }

    match view.snapshot.topology.record() {
        Some(topology) => json(StatusCode::OK, topology),
        None => unavailable(Message::new("the topology is missing or unreadable").with_hint("mysql-ha-agent status")),
    }
}

/// Returns a 503 response with `error` as JSON.
fn unavailable(error: impl Into<Message>) -> Response {
    let error: Message = error.into();
    json(StatusCode::SERVICE_UNAVAILABLE, &serde_json::json!({ "error": error }))
}
