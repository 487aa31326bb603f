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

/// Returns a summary of each cluster, worst first. Fails if there is no cluster.
pub(crate) async fn summaries(config: &Config) -> Result<Vec<ClusterSummary>, SubcommandError> {
    let mut node = session::node_config(config, "status")?;
    let clusters = read(config).await?;
    if clusters.is_empty() {
        let message =
            Message::new(format!("no clusters under {}", config.zookeeper.root)).with_hint("check zookeeper.root");
        return Err(SubcommandError::new(Exit::No, message));
    }

    let ages = session::ages(config);
    let mut summaries = Vec::new();
    for cluster in clusters {
        if cluster.restricted {
            summaries.push(ClusterSummary::restricted(cluster.name, &cluster.snapshot.topology));
            continue;
        }

        node.cluster = cluster.name;
        let status = session::status_of(&node, &cluster.snapshot, cluster.role_change.as_ref(), &ages);
        summaries.push(ClusterSummary::of(status, &cluster.snapshot));
    }

    sort_worst_first(&mut summaries);
    Ok(summaries)
}

/// Reads the records of all clusters under `zookeeper.root`.
async fn read(config: &Config) -> Result<Vec<ClusterRecords>, SubcommandError> {
    let root = &config.zookeeper.root;
    let unreachable = |why: Message| {
        let message = why.context(format!("cannot read the clusters under {root}"));
        SubcommandError::new(Exit::ZooKeeperUnreachable, message)
    };

    let limit = session::connect_timeout(config);
    let session = crate::agent::cluster::coordination::connect(config, false);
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
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(clusters.iter().map(row));

    let lines = aligned(rows.iter().map(|row| row.as_slice()));
    let levels = once(Level::Normal).chain(clusters.iter().map(|cluster| level(cluster.state)));
    let mut table = String::new();
    for (line, level) in lines.into_iter().zip(levels) {
        table.push_str(&paint(colours, level, line));
        table.push('\n');
    }

    let mut counts = Vec::new();
    for group in clusters.chunk_by(|one, next| one.state == next.state) {
        counts.push(format!("{} {}", group.len(), label(group[0].state).to_lowercase()));
    }

    format!("{table}\nclusters: {}\n", counts.join(", "))
}

fn label(state: ClusterState) -> &'static str {
    match state {
        ClusterState::Down => "DOWN",
        ClusterState::Unhealthy => "UNHEALTHY",
        ClusterState::Unknown => "unknown",
        ClusterState::Warning => "warning",
        ClusterState::Healthy => "healthy",
    }
}

fn level(state: ClusterState) -> Level {
    match state {
        ClusterState::Down | ClusterState::Unhealthy => Level::Problem,
        ClusterState::Unknown | ClusterState::Warning => Level::Warning,
        ClusterState::Healthy => Level::Normal,
    }
}

/// Returns the cells of one cluster's row. A missing value is shown as a dash.
fn row(cluster: &ClusterSummary) -> [String; 7] {
    let primary = if cluster.standby {
        Some("(standby)".to_owned())
    } else {
        cluster.primary.as_deref().map(cell)
    };
    let epoch = cluster.epoch.map(|epoch| epoch.to_string());
    let available = cluster
        .available
        .zip(cluster.members)
        .map(|(available, all)| format!("{available}/{all}"));
    let failover = cluster.failover.as_ref().map(|forecast| forecast.reason.to_owned());

    let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    [
        cell(&cluster.cluster),
        label(cluster.state).to_owned(),
        or_dash(primary),
        or_dash(epoch),
        or_dash(available),
        or_dash(failover),
        first_issue(cluster),
    ]
}

/// Returns the cluster's first problem or warning, and how many more it has. Empty if it has none.
fn first_issue(cluster: &ClusterSummary) -> String {
    let mut issues = cluster.problems.iter().chain(&cluster.warnings);
    let Some(first) = issues.next() else {
        return String::new();
    };

    let text = cell(first.text());
    match issues.count() {
        0 => text,
        count => format!("{text} (+{count} more)"),
    }
}

/// Shortens `text` and removes control characters. Other teams write these records, and must not control the terminal.
fn cell(text: &str) -> String {
    let mut cell: String = text.chars().take(MAX_CELL).collect();
    if cell.len() < text.len() {
        cell.push('…');
    }
    cell.replace(char::is_control, " ")
}
