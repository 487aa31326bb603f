//! The content of the dashboard: [`Status`] and the history, worded and ready to draw. The page's script only lays it
//! out. Both come from the same binary, so this JSON is not a stable interface.

use serde::Serialize;

use super::display::{self, COLUMNS, Level, Messages, RoleChange};
use super::status::{LinkStatus, MemberStatus, Status};
use crate::message::plural;
use crate::model::message::Message;
use crate::model::records::{Durability, DurabilityMode, HistoryRecord, ServerRecord, SourceRecord};
use crate::readiness::Forecast;
use crate::verification::DataState;

/// Everything that the page shows. It is served as JSON at `/ui/state`.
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

impl DiagramNode {
    fn unconnected(member: Option<usize>, name: &str) -> Self {
        Self {
            member,
            name: name.to_owned(),
            parent: None,
            channel: None,
        }
    }
}

#[derive(Debug, Serialize)]
struct Channel {
    source: String,
    level: Level,
    state: &'static str,
}

impl Dashboard {
    /// Builds the page's content. `history` is oldest first, and `agent` is the local agent's name. `stale` says why
    /// the content is out of date, if it is.
    pub fn new(status: &Status, history: Option<&[HistoryRecord]>, agent: &str, stale: Option<String>) -> Self {
        let mut messages = Messages::new(&status.members);
        let problems = messages.condense(&status.problems);
        let warnings = messages.condense(&status.warnings);

        let health = if !problems.is_empty() {
            Notice::new(Level::Problem, plural(problems.len() as u64, "problem"))
        } else if !warnings.is_empty() {
            Notice::new(Level::Warning, plural(warnings.len() as u64, "warning"))
        } else {
            Notice::new(Level::Good, "healthy")
        };

        let problems = problems.into_iter().map(|problem| Notice::new(Level::Problem, problem));
        let warnings = warnings.into_iter().map(|warning| Notice::new(Level::Warning, warning));
        Self {
            cluster: status.cluster.clone(),
            agent: agent.to_owned(),
            stale,
            health,
            tiles: tiles(status),
            notices: problems.chain(warnings).collect(),
            columns: COLUMNS,
            members: status.members.iter().map(|member| member_row(status, member)).collect(),
            diagram: diagram(status),
            history: history.map(|records| records.iter().rev().map(RoleChange::of).collect()),
        }
    }
}

/// Returns the tiles that apply to this cluster, in the order in which the page shows them.
fn tiles(status: &Status) -> Vec<Tile> {
    let mut tiles = vec![primary_tile(status)];
    if let Some(forecast) = &status.failover {
        tiles.push(failover_tile(forecast));
    }
    if let Some(topology) = &status.topology {
        tiles.push(durability_tile(&topology.durability));
    }
    if let Some(link) = &status.link {
        tiles.push(link_tile(link));
    }
    if status.topology.is_some() {
        tiles.push(data_tile(&status.members));
    }
    tiles
}

fn primary_tile(status: &Status) -> Tile {
    let name = status.topology.as_ref().and_then(|topology| topology.primary.as_ref());
    let primary = status.members.iter().find(|member| Some(&member.name) == name);
    let is_standby = status.link.as_ref().is_some_and(|link| link.standby);

    let mut details = vec![format!("epoch {}", status.epoch)];
    if let Some(since) = &status.since
        && let Some(reason) = &status.reason
    {
        details.push(format!("since {since} ({reason})"));
    }

    Tile {
        title: if is_standby { "Leader" } else { "Primary" },
        level: primary.map_or(Level::Problem, Level::of_member),
        value: name.map_or("none", String::as_str).to_owned(),
        details,
    }
}

fn failover_tile(forecast: &Forecast) -> Tile {
    let mut details = vec![forecast.text.text().to_owned()];
    if forecast.ready {
        details.push(forecast.describe_estimate());
    }

    Tile {
        title: "Readiness",
        level: Level::of_forecast(forecast),
        value: forecast.verdict(),
        details,
    }
}

/// Returns the tile with the state of the members' data.
fn data_tile(members: &[MemberStatus]) -> Tile {
    let tile = |level, value| Tile {
        title: "Data",
        level,
        value,
        details: display::verified(members)
            .iter()
            .map(|when| format!("last verified: {when}"))
            .chain(display::comparisons(members))
            .collect(),
    };

    let differing: Vec<&str> = members
        .iter()
        .filter(|member| !member.differs.is_empty())
        .map(|member| member.name.as_str())
        .collect();
    if !differing.is_empty() {
        tile(Level::Problem, format!("differs on {}", differing.join(", ")))
    } else if members.iter().all(|member| member.data == DataState::Verified) {
        tile(Level::Good, "equal".to_owned())
    } else {
        tile(Level::Normal, "not verified".to_owned())
    }
}

fn link_tile(link: &LinkStatus) -> Tile {
    let mut details = Vec::new();
    for message in link.details() {
        details.push(message.text().to_owned());
        details.extend(message.hints().iter().map(|hint| format!("hint: {hint}")));
    }

    Tile {
        title: "Standby",
        level: Level::of_link(link),
        value: link.sides(),
        details,
    }
}

fn durability_tile(durability: &Durability) -> Tile {
    let sync_set = if durability.sync.is_empty() {
        "empty".to_owned()
    } else {
        durability.sync.join(", ")
    };
    let sync_set = format!("sync set: {sync_set}");

    let mut tile = Tile {
        title: "Durability",
        level: Level::Normal,
        value: durability.mode.to_string(),
        details: Vec::new(),
    };
    match durability.mode {
        DurabilityMode::Async => tile.details = vec!["a failover can lose recent writes".to_owned()],
        DurabilityMode::Standby => tile.details = vec!["lossless after a takeover".to_owned(), sync_set],
        DurabilityMode::Lossless if durability.degraded => {
            tile.level = Level::Problem;
            tile.value.push_str(", DEGRADED");
            let cause = match durability.bypass {
                Some(bypass) => bypass.to_string(),
                None => "commits do not wait for replicas".to_owned(),
            };
            tile.details = vec![cause, sync_set];
        }
        DurabilityMode::Lossless => {
            let replicas = plural(durability.ack_count().into(), "replica");
            tile.level = Level::Good;
            tile.details = vec![format!("each commit waits for {replicas}"), sync_set];
        }
    }
    tile
}

/// Returns a member's row in the server table.
fn member_row(status: &Status, member: &MemberStatus) -> Member {
    let mut notes = Vec::new();
    if member.agent.is_some() {
        notes.push(Notice::new(Level::Normal, member.message()));
    }
    if status.not_promoted.contains_key(&member.name) {
        let verdict = "not eligible for promotion";
        let message = match display::why_not_promoted(status, member) {
            Some(why) => why.clone().context(verdict),
            None => Message::new(verdict),
        };
        notes.push(Notice::new(Level::Warning, message));
    }

    Member {
        level: Level::of_member(member),
        cells: display::row(member),
        zone: member.agent.as_ref().and_then(|agent| agent.zone.clone()),
        tags: display::tags(member),
        notes,
    }
}

/// Connects each server to the source that it reports, which need not be the primary or even a member.
fn diagram(status: &Status) -> Vec<DiagramNode> {
    let mut primary_first: Vec<(usize, &MemberStatus)> = status.members.iter().enumerate().collect();
    primary_first.sort_by_key(|(_, member)| Some(&member.name) != status.primary.as_ref());

    // A member has the same index in both lists.
    let mut members = Vec::new();
    let mut nodes = Vec::new();
    for (row, member) in primary_first {
        members.push(member);
        nodes.push(DiagramNode::unconnected(Some(row), &member.name));
    }

    // In reverse, so that the edge that closes a cycle is the primary's.
    for (child, member) in members.iter().enumerate().rev() {
        let Some(server) = member.server() else { continue };
        let Some(source) = &server.source else { continue };

        let parent = match find_source(&members, source) {
            Some(index) => index,
            None => find_or_add_external_source(&mut nodes, &source.address),
        };
        nodes[child].channel = Some(channel(member, server, source, &nodes[parent].name));

        let mut ancestors = std::iter::successors(Some(parent), |index| nodes[*index].parent);
        let closes_cycle = ancestors.any(|ancestor| ancestor == child);
        if !closes_cycle {
            nodes[child].parent = Some(parent);
        }
    }
    nodes
}

/// Returns the index of `source` in `members`, or `None` if it is not a member.
fn find_source(members: &[&MemberStatus], source: &SourceRecord) -> Option<usize> {
    if let Some(index) = members.iter().position(|member| member.address == source.address) {
        return Some(index);
    }

    // An adopted channel may use another address than the advertised one. Its UUID then identifies the source.
    let uuid = source.server_uuid.as_ref()?;
    members
        .iter()
        .position(|member| member.server().is_some_and(|server| server.server_uuid == *uuid))
}

/// Returns the index of the node for the non-member at `address`, and adds that node if there is none.
fn find_or_add_external_source(nodes: &mut Vec<DiagramNode>, address: &str) -> usize {
    let existing = nodes
        .iter()
        .position(|node| node.member.is_none() && node.name == address);
    if let Some(index) = existing {
        return index;
    }

    nodes.push(DiagramNode::unconnected(None, address));
    nodes.len() - 1
}

/// Describes a member's replication channel. `source_name` is the name of its source in the diagram.
fn channel(member: &MemberStatus, server: &ServerRecord, source: &SourceRecord, source_name: &str) -> Channel {
    let in_state = |level, state| Channel {
        source: source_name.to_owned(),
        level,
        state,
    };

    if !server.healthy || member.stale_ms.is_some() {
        // The record keeps the last reading of a server that no longer responds.
        in_state(Level::Problem, "unknown")
    } else if !source.io_running && !source.sql_running {
        in_state(Level::Problem, "stopped")
    } else if !source.io_running {
        in_state(Level::Problem, "not connected")
    } else if !source.sql_running {
        in_state(Level::Problem, "applier stopped")
    } else if server.acknowledging {
        in_state(Level::Good, "semi-sync")
    } else {
        in_state(Level::Normal, "async")
    }
}
