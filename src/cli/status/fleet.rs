//! `status --all`: one line for each cluster under `zookeeper.root`.

use std::iter::once;

use tokio::time::{Instant, sleep};

use super::{aligned, paint};
use crate::config::Config;
use crate::operations::session;
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::zookeeper::fleet::{self, ClusterRecords, FleetError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::report::display::Level;
use mysql_ha_core::report::fleet::{ClusterState, ClusterSummary, sort_worst_first};

/// The most characters in a cell. `status` and `--json` have the whole message.
const MAX_CELL: usize = 80;

/// Returns at least one cluster, worst first.
pub(crate) async fn summaries(config: &Config) -> Result<Vec<ClusterSummary>, SubcommandError> {
    let mut node = session::node_config(config, "status")?;
    let clusters = read(config).await?;
    if clusters.is_empty() {
        let message =
            Message::new(format!("no clusters under {}", config.zookeeper.root)).with_hint("check zookeeper.root");
        return Err(SubcommandError::new(Exit::No, message));
    }
    let ages = session::ages(config);
    let summarize = |cluster: ClusterRecords| {
        if cluster.restricted {
            return ClusterSummary::restricted(cluster.name, &cluster.snapshot.topology);
        }
        node.cluster = cluster.name;
        let status = session::status_of(&node, &cluster.snapshot, cluster.role_change.as_ref(), &ages);
        ClusterSummary::of(status, &cluster.snapshot)
    };
    let mut summaries: Vec<_> = clusters.into_iter().map(summarize).collect();
    sort_worst_first(&mut summaries);
    Ok(summaries)
}

async fn read(config: &Config) -> Result<Vec<ClusterRecords>, SubcommandError> {
    let (root, limit) = (&config.zookeeper.root, session::connect_timeout(config));
    let session = crate::agent::cluster::coordination::connect(config, false);
    let unreachable = |why: Message| {
        let message = why.context(format!("cannot read the clusters under {root}"));
        SubcommandError::new(Exit::ZooKeeperUnreachable, message)
    };
    session.connected(limit).await.map_err(unreachable)?;
    // One slow ZooKeeper server is not an outage. Give the session time to move to another.
    let deadline = Instant::now() + limit;
    loop {
        match fleet::read(&session, root, clock::now).await {
            Ok(clusters) => return Ok(clusters),
            Err(FleetError::Denied) => {
                let message = Message::new(format!("cannot list {root}: permission denied"))
                    .with_hint("set zookeeper.auth to a user who may read it");
                return Err(usage(message));
            }
            Err(FleetError::Unavailable(why)) if Instant::now() >= deadline => return Err(unreachable(why)),
            Err(FleetError::Unavailable(_)) => sleep(config.zookeeper.op_timeout / 4).await,
        }
    }
}

/// Returns the exit code for the worst cluster. A cluster that cannot be read must not pass for healthy.
pub(crate) fn exit(clusters: &[ClusterSummary]) -> Exit {
    match clusters.iter().map(|cluster| cluster.state).min() {
        Some(ClusterState::Down | ClusterState::Unhealthy) => Exit::No,
        Some(ClusterState::Unknown) => Exit::Unknown,
        Some(ClusterState::Warning | ClusterState::Healthy) | None => Exit::Done,
    }
}

/// Renders the sorted clusters as a table, and counts them by state.
pub(crate) fn text(clusters: &[ClusterSummary], colours: bool) -> String {
    let header = [
        "cluster",
        "state",
        "primary",
        "epoch",
        "available",
        "failover",
        "first issue",
    ];
    let rows: Vec<_> = once(header.map(str::to_owned))
        .chain(clusters.iter().map(row))
        .collect();
    let levels = once(Level::Normal).chain(clusters.iter().map(|cluster| label(cluster.state).1));
    let lines = aligned(rows.iter().map(|row| &row[..])).into_iter().zip(levels);
    let table: String = lines.map(|(line, level)| paint(colours, level, line) + "\n").collect();
    let count = |same: &[ClusterSummary]| format!("{} {}", same.len(), label(same[0].state).0.to_lowercase());
    let counts: Vec<_> = clusters
        .chunk_by(|one, next| one.state == next.state)
        .map(count)
        .collect();
    format!("{table}\nclusters: {}\n", counts.join(", "))
}

fn label(state: ClusterState) -> (&'static str, Level) {
    match state {
        ClusterState::Down => ("DOWN", Level::Problem),
        ClusterState::Unhealthy => ("UNHEALTHY", Level::Problem),
        ClusterState::Unknown => ("unknown", Level::Warning),
        ClusterState::Warning => ("warning", Level::Warning),
        ClusterState::Healthy => ("healthy", Level::Normal),
    }
}

fn row(cluster: &ClusterSummary) -> [String; 7] {
    let mut issues = cluster.problems.iter().chain(&cluster.warnings);
    let first = issues.next().map_or("", Message::text);
    let more = match issues.count() {
        0 => String::new(),
        count => format!(" (+{count} more)"),
    };
    let dash = || "-".to_owned();
    [
        cell(&cluster.cluster),
        label(cluster.state).0.to_owned(),
        if cluster.standby {
            "(standby)".to_owned()
        } else {
            cluster.primary.as_deref().map_or_else(dash, cell)
        },
        cluster.epoch.map_or_else(dash, |epoch| epoch.to_string()),
        cluster
            .available
            .zip(cluster.members)
            .map_or_else(dash, |(available, all)| format!("{available}/{all}")),
        cluster
            .failover
            .as_ref()
            .map_or_else(dash, |forecast| forecast.reason.to_owned()),
        cell(first) + &more,
    ]
}

/// Shortens `text` and removes control characters. Other teams write these records, and must not control the terminal.
fn cell(text: &str) -> String {
    let mut cell: String = text.chars().take(MAX_CELL).collect();
    if cell.len() < text.len() {
        cell.push('…');
    }
    cell.replace(char::is_control, " ")
}
