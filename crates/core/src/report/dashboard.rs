//! The content of the dashboard: [`Status`] and the history, worded and ready to draw. The page's script only lays it
//! out. Both come from the same binary, so this JSON is not a stable interface.

use serde::Serialize;

use super::display::{self, COLUMNS, Level, Messages, RoleChange};
use super::status::{LinkStatus, MemberStatus, Status};
use crate::message::plural;
use crate::model::message::Message;
use crate::model::records::{Durability, DurabilityMode, HistoryRecord, ServerRecord, SourceRecord};
use crate::readiness::Forecast;

#[derive(Debug, Serialize)]
pub struct Dashboard {
    cluster: String,
    /// The agent that serves the page.
    agent: String,
    /// Why the content is out of date, if it is.
    stale: Option<String>,
    health: Notice,
    tiles: Vec<Tile>,
    /// Problems, then warnings.
    notices: Vec<Notice>,
    columns: [&'static str; 9],
    members: Vec<Member>,
    diagram: Vec<DiagramNode>,
    /// Newest first. `None` until it has been read.
    history: Option<Vec<RoleChange>>,
}

#[derive(Debug, Serialize)]
struct Notice {
    level: Level,
    text: String,
    hints: Vec<String>,
}

impl Notice {
    fn new(level: Level, message: impl Into<Message>) -> Self {
        let message = message.into();
        Self {
            level,
            text: message.text().to_owned(),
            hints: message.hints().to_vec(),
        }
    }
}

/// One of the key facts at the top of the page.
#[derive(Debug, Serialize)]
struct Tile {
    title: &'static str,
    level: Level,
    value: String,
    details: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Member {
    level: Level,
    /// One for each of `columns`.
    cells: [String; 9],
    zone: Option<String>,
    tags: Vec<String>,
    /// The agent's latest decision, and why the member cannot be promoted.
    notes: Vec<Notice>,
}

/// A server in the diagram. The nodes form a forest, with the primary's tree first.
#[derive(Debug, Serialize)]
struct DiagramNode {
    /// The index in `members`. `None` for a replication source that is not a member.
    member: Option<usize>,
    /// The member's name, or else the source's address.
    name: String,
    /// The index of its source in `diagram`.
    parent: Option<usize>,
    /// The state of its replication channel. A node has a channel but no parent where replication is circular.
    channel: Option<Channel>,
}

#[derive(Debug, Serialize)]
struct Channel {
    source: String,
    level: Level,
    state: &'static str,
}

impl Dashboard {
    /// `history` is oldest first. `agent` is the local agent's name.
    pub fn new(status: &Status, history: Option<&[HistoryRecord]>, agent: &str, stale: Option<String>) -> Self {
        let mut messages = Messages::new(&status.members);
        let (problems, warnings) = (messages.condense(&status.problems), messages.condense(&status.warnings));
        let health = match (problems.len() as u64, warnings.len() as u64) {
            (0, 0) => Notice::new(Level::Good, "healthy"),
            (0, count) => Notice::new(Level::Warning, plural(count, "warning")),
            (count, _) => Notice::new(Level::Problem, plural(count, "problem")),
        };
        let problems = problems.into_iter().map(|problem| Notice::new(Level::Problem, problem));
        let durability = status
            .topology
            .as_ref()
            .map(|topology| durability_tile(&topology.durability));
        let link = status.link.as_ref().map(link_tile);
        Self {
            cluster: status.cluster.clone(),
            agent: agent.to_owned(),
            stale,
            health,
            tiles: [
                Some(primary_tile(status)),
                status.failover.as_ref().map(failover_tile),
                durability,
                link,
            ]
            .into_iter()
            .flatten()
            .chain(status.topology.as_ref().map(|_| data_tile(&status.members)))
            .collect(),
            notices: problems
                .chain(warnings.into_iter().map(|warning| Notice::new(Level::Warning, warning)))
                .collect(),
            columns: COLUMNS,
            members: status.members.iter().map(|each| member(status, each)).collect(),
            diagram: diagram(status),
            history: history.map(|records| records.iter().rev().map(RoleChange::of).collect()),
        }
    }
}

fn primary_tile(status: &Status) -> Tile {
    let name = status.topology.as_ref().and_then(|topology| topology.primary.as_ref());
    let primary = status.members.iter().find(|member| Some(&member.name) == name);
    let since = status.since.as_ref().zip(status.reason.as_ref());
    let since = since.map(|(since, reason)| format!("since {since} ({reason})"));
    Tile {
        title: if status.link.as_ref().is_some_and(|link| link.standby) {
            "Leader"
        } else {
            "Primary"
        },
        level: primary.map_or(Level::Problem, Level::of_member),
        value: name.map_or("none", String::as_str).to_owned(),
        details: [format!("epoch {}", status.epoch)].into_iter().chain(since).collect(),
    }
}

fn failover_tile(forecast: &Forecast) -> Tile {
    let estimate = forecast.ready.then(|| forecast.describe_estimate());
    Tile {
        title: "Readiness",
        level: Level::of_forecast(forecast),
        value: forecast.verdict(),
        details: [forecast.text.text().to_owned()].into_iter().chain(estimate).collect(),
    }
}

fn data_tile(members: &[MemberStatus]) -> Tile {
    let differing: Vec<&str> = members
        .iter()
        .filter(|it| !it.differs.is_empty())
        .map(|it| it.name.as_str())
        .collect();
    let (level, value) = match differing[..] {
        [] if members.iter().all(|member| member.verified_at.is_some()) => (Level::Good, "equal".to_owned()),
        [] => (Level::Normal, "not verified".to_owned()),
        _ => (Level::Problem, format!("differs on {}", differing.join(", "))),
    };
    let details = display::verified(members)
        .iter()
        .map(|when| format!("last verified: {when}"))
        .collect();
    Tile {
        title: "Data",
        level,
        value,
        details,
    }
}

fn link_tile(link: &LinkStatus) -> Tile {
    Tile {
        title: "Standby",
        level: Level::of_link(link),
        value: link.sides(),
        details: link.details().into(),
    }
}

fn durability_tile(durability: &Durability) -> Tile {
    let sync_set = if durability.sync.is_empty() {
        "empty".to_owned()
    } else {
        durability.sync.join(", ")
    };
    let sync_set = format!("sync set: {sync_set}");
    let (level, suffix, details) = match durability.mode {
        DurabilityMode::Async => (Level::Normal, "", vec!["a failover can lose recent writes".to_owned()]),
        DurabilityMode::Standby => (
            Level::Normal,
            "",
            vec!["lossless after a takeover".to_owned(), sync_set],
        ),
        DurabilityMode::Lossless if durability.degraded => (
            Level::Problem,
            ", DEGRADED",
            vec!["commits do not wait for replicas".to_owned(), sync_set],
        ),
        DurabilityMode::Lossless => {
            let waits = format!(
                "each commit waits for {}",
                plural(durability.ack_count().into(), "replica")
            );
            (Level::Good, "", vec![waits, sync_set])
        }
    };
    Tile {
        title: "Durability",
        level,
        value: format!("{}{suffix}", durability.mode),
        details,
    }
}

fn member(status: &Status, member: &MemberStatus) -> Member {
    let decision = member
        .agent
        .as_ref()
        .map(|_| Notice::new(Level::Normal, member.message()));
    let not_promoted = status.not_promoted.get(&member.name).map(|_| {
        let verdict = "not eligible for promotion";
        match display::why_not_promoted(status, member) {
            Some(why) => Notice::new(Level::Warning, why.clone().context(verdict)),
            None => Notice::new(Level::Warning, verdict),
        }
    });
    Member {
        level: Level::of_member(member),
        cells: display::row(member),
        zone: member.agent.as_ref().and_then(|agent| agent.zone.clone()),
        tags: display::tags(member),
        notes: decision.into_iter().chain(not_promoted).collect(),
    }
}

fn server(member: &MemberStatus) -> Option<&ServerRecord> {
    member.agent.as_ref()?.server.as_ref()
}

/// Connects each server to the source that it reports, which need not be the primary or even a member.
fn diagram(status: &Status) -> Vec<DiagramNode> {
    let mut members: Vec<(usize, &MemberStatus)> = status.members.iter().enumerate().collect();
    members.sort_by_key(|(_, member)| Some(&member.name) != status.primary.as_ref());
    let node = |member, name: &String| DiagramNode {
        member,
        name: name.clone(),
        parent: None,
        channel: None,
    };
    let mut nodes: Vec<_> = members
        .iter()
        .map(|(index, member)| node(Some(*index), &member.name))
        .collect();
    // In reverse, so that the edge that closes a cycle is the primary's.
    for (child, (_, member)) in members.iter().enumerate().rev() {
        let Some((own, source)) = server(member).and_then(|own| Some((own, own.source.as_ref()?))) else {
            continue;
        };
        // An adopted channel may use another address than the advertised one. Its UUID then identifies the source.
        let has_uuid =
            |other| server(other).is_some_and(|other| source.server_uuid.as_ref() == Some(&other.server_uuid));
        let parent = (members.iter().position(|(_, other)| other.address == source.address))
            .or_else(|| members.iter().position(|(_, other)| has_uuid(other)))
            .or_else(|| {
                nodes
                    .iter()
                    .position(|other| other.member.is_none() && other.name == source.address)
            })
            .unwrap_or_else(|| {
                nodes.push(node(None, &source.address));
                nodes.len() - 1
            });
        let circular = std::iter::successors(Some(parent), |at| nodes[*at].parent).any(|at| at == child);
        let (level, state) = channel_state(member, own, source);
        nodes[child].channel = Some(Channel {
            source: nodes[parent].name.clone(),
            level,
            state,
        });
        nodes[child].parent = Some(parent).filter(|_| !circular);
    }
    nodes
}

fn channel_state(member: &MemberStatus, server: &ServerRecord, source: &SourceRecord) -> (Level, &'static str) {
    match (source.io_running, source.sql_running) {
        // The record keeps the last reading of a server that no longer responds.
        _ if !server.healthy || member.stale_ms.is_some() => (Level::Problem, "unknown"),
        (false, false) => (Level::Problem, "stopped"),
        (false, true) => (Level::Problem, "not connected"),
        (true, false) => (Level::Problem, "applier stopped"),
        (true, true) if server.acknowledging => (Level::Good, "semi-sync"),
        (true, true) => (Level::Normal, "async"),
    }
}
