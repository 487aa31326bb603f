//! The live table: the servers as ZooKeeper, the agents and the client see them now.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use test_support::{Cluster, Kind, Write, Writer, Written};

use super::screen::Screen;

/// The refresh interval.
const ROUND: Duration = Duration::from_millis(150);

/// Redraws the table until dropped. Shows missing data as dashes and never fails.
pub(crate) async fn show(screen: &Screen, cluster: &Cluster, writer: &OnceLock<Writer>) {
    if !screen.is_terminal() {
        return std::future::pending().await;
    }

    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        screen.draw(table_lines(cluster, writer).await);
    }
}

/// Reads the current state, and formats a header, one line per server and one for the client.
async fn table_lines(cluster: &Cluster, writer: &OnceLock<Writer>) -> Vec<String> {
    let topology = cluster.tree.get("topology").await.ok().flatten().unwrap_or_default();
    let agents = cluster.tree.children("agents").await.unwrap_or_default();
    let written = writer.get().map(Writer::so_far);

    let mut lines = vec![String::new(), header(&topology)];
    for host in &cluster.hosts {
        let agent = agents.get(&host.name).cloned().unwrap_or_default();
        let running = host.is_running(Kind::Mysqld);
        lines.push(server_line(&host.name, running, &topology, &agent, written.as_ref()));
    }

    match &written {
        Some(written) => lines.push(client_line(written)),
        None => lines.push("  client  not started".into()),
    }
    lines
}

fn header(topology: &Value) -> String {
    let epoch = topology["epoch"]
        .as_u64()
        .map_or_else(|| "-".into(), |epoch| epoch.to_string());
    format!(
        "\x1b[1m  {:<6}  {:<8} {:<11} {:<8} {:>7} {:>7}   {}\x1b[0m",
        "server",
        "mysqld",
        "state",
        "role",
        "writes",
        "lag",
        format_args!("agent (epoch {epoch})")
    )
}

fn server_line(name: &str, running: bool, topology: &Value, agent: &Value, written: Option<&Written>) -> String {
    let state = topology["members"][name]["state"].as_str().unwrap_or("-");
    let lag = agent["server"]["lag_ms"]
        .as_u64()
        .map_or_else(|| "-".into(), |ms| format!("{:.1} s", ms as f64 / 1000.0));
    let writes = written.map_or(0, |written| written.acknowledged_by(name));
    format!(
        "  {name:<6}  {:<8} {state:<11} {:<8} {writes:>7} {lag:>7}   {}",
        if running { "running" } else { "killed" },
        agent["role"].as_str().unwrap_or("-"),
        agent["detail"].as_str().unwrap_or("not running"),
    )
}

/// Formats the client's write count, rate and time since the last acknowledgement.
fn client_line(written: &Written) -> String {
    let now = Instant::now();
    let ages: Vec<Duration> = written
        .writes
        .values()
        .filter_map(Write::acknowledged_at)
        .map(|at| now.saturating_duration_since(at))
        .collect();

    let count = ages.len();
    let rate = ages.iter().filter(|age| **age < Duration::from_secs(1)).count();
    let latest_age = ages.iter().min().map_or(0.0, Duration::as_secs_f64);
    format!(
        "  client  {count} writes acknowledged, {rate}/s, latest {latest_age:.2} s ago; longest gap {:.0} ms",
        written.longest_gap().length().as_secs_f64() * 1000.0
    )
}
