//! The repairs that the agents leave to an operator (`docs/guides/recovery.md`).

use std::fmt;
use std::time::Duration;

use serde_json::Value;
use support::{Cluster, Host};

use super::injection::{FaultState, host_of};
use super::plan::Place;
use super::run::executed;

/// The timeout for a subcommand that clones a server or waits for a backlog.
const SUBCOMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// A completed repair.
pub(crate) enum Repair {
    /// A server with errant transactions or purged binary logs was cloned.
    Rebuilt { name: String, detail: String },
    /// A server that had lost its disk was cloned.
    DiskReplaced { name: String },
    /// The primary may commit alone, because too few replicas remain that need no clone.
    Degraded,
    /// `promote --allow-data-loss` has ended an outage.
    ForcedPromotion { output: String },
}

impl fmt::Display for Repair {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rebuilt { name, detail } => write!(out, "{name} was rebuilt: {detail}"),
            Self::DiskReplaced { name } => write!(out, "{name} was cloned onto its new disk"),
            Self::Degraded => write!(
                out,
                "ran `degrade`, because too few replicas can return without a clone"
            ),
            Self::ForcedPromotion { output } => write!(out, "ran `promote --allow-data-loss`: {output}"),
        }
    }
}

/// Makes the next repair. Returns `None` if none is needed, and an error if it is not possible yet.
pub(crate) async fn next(cluster: &Cluster, struck: &FaultState, may_force: bool) -> Result<Option<Repair>, String> {
    let primary = host_of(cluster, Place::Primary).await;
    let lost = struck.lost_disk();
    if lost.as_ref() == Some(&primary.name) {
        if !may_force {
            return Err(format!(
                "{} has lost its disk, and no server has taken over",
                primary.name
            ));
        }
        return force_promotion(cluster, primary).await.map(Some);
    }

    if let Some(name) = &lost
        && is_cloned(cluster.host(name)).await?
    {
        struck.forget_lost_disk();
        return Ok(Some(Repair::DiskReplaced { name: name.clone() }));
    }

    let mut diverged = Vec::new();
    let mut intact: u64 = 0;
    for host in &cluster.hosts {
        if host.name == primary.name || lost.as_ref() == Some(&host.name) {
            continue;
        }

        // The server has errant transactions, or is empty because a fault hit its clone donor.
        let agent = agent_record(cluster, &host.name).await?;
        let detail = agent["detail"].as_str().unwrap_or_default();
        if agent["reason"] == "diverged" || detail.contains("has purged binlogs") {
            diverged.push((host, detail.to_owned()));
        } else {
            intact += 1;
        }
    }
    if diverged.is_empty() && lost.is_none() {
        return Ok(None);
    }

    // A donor whose commits wait cannot be cloned.
    let topology = cluster.tree.get("topology").await?.ok_or("there is no topology")?;
    if !commits(primary).await? {
        return degrade(cluster, primary, &topology["durability"], intact)
            .await
            .map(Some);
    }
    if topology["primary"] != primary.name.as_str() {
        return Err(format!("there is no primary to clone: {topology}"));
    }

    if let Some((host, detail)) = diverged.pop() {
        let name = host.name.clone();
        struck.unwatched(host, cluster.rebuild(&name, &primary.name)).await?;
        return Ok(Some(Repair::Rebuilt { name, detail }));
    }

    let Some(name) = lost else { return Ok(None) };
    if agent_record(cluster, &name).await?["reason"] == "rebuilding" {
        return Err(format!("{name} is being cloned"));
    }
    run_subcommand(cluster, &name, &["rejoin", "--clone"]).await?;
    struck.forget_lost_disk();
    Ok(Some(Repair::DiskReplaced { name }))
}

/// Lets the primary commit alone if the `intact` replicas are too few. Otherwise the agents must end the wait.
async fn degrade(cluster: &Cluster, primary: &Host, durability: &Value, intact: u64) -> Result<Repair, String> {
    let ack_count = durability["sync_replicas"].as_u64().unwrap_or(1);
    if intact >= ack_count || durability["degraded"] == true {
        return Err(format!(
            "a clone is needed, but {} commits nothing: {durability}",
            primary.name
        ));
    }

    run_subcommand(cluster, &primary.name, &["degrade"]).await?;
    Ok(Repair::Degraded)
}

/// Promotes the best candidate, but only if the election waits for what was on the lost disk of `old`.
async fn force_promotion(cluster: &Cluster, old: &Host) -> Result<Repair, String> {
    let mut blocked = None;
    for host in cluster.hosts.iter().filter(|host| host.name != old.name) {
        let agent = agent_record(cluster, &host.name).await?;
        match agent["reason"].as_str() {
            Some("no_quorum" | "behind_watermark") => blocked = Some(host),
            Some("fetching" | "catching_up") => return Err(format!("{} is still catching up", host.name)),
            _ => {}
        }
    }
    let host = blocked.ok_or("no server has taken over, although no agent reports missing votes")?;

    let output = run_subcommand(cluster, &host.name, &["promote", "--allow-data-loss"]).await?;
    Ok(Repair::ForcedPromotion { output })
}

/// Returns whether the server commits a transaction within a second.
async fn commits(host: &Host) -> Result<bool, String> {
    let before = executed(host).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(executed(host).await? != before)
}

/// Returns whether a new data directory has been cloned. The agent finishes a clone even if `rejoin` gives up on it.
async fn is_cloned(host: &Host) -> Result<bool, String> {
    const COMPLETED: &str = "SELECT 1 FROM performance_schema.clone_status WHERE STATE = 'Completed'";
    let rows = host.try_query::<(u8,)>(COMPLETED).await?;
    Ok(!rows.is_empty())
}

async fn agent_record(cluster: &Cluster, name: &str) -> Result<Value, String> {
    let record = cluster.tree.get(&format!("agents/{name}")).await?;
    record.ok_or_else(|| format!("{name}: no agent"))
}

/// Returns the subcommand's output if it succeeds.
async fn run_subcommand(cluster: &Cluster, host: &str, args: &[&str]) -> Result<String, String> {
    let output = cluster.subcommand_within(host, args, SUBCOMMAND_TIMEOUT).await;
    let command = args.join(" ");

    // Exit code 2 would be a bug, because the arguments and configuration are valid.
    assert_ne!(output.code, 2, "`{command}` on {host}: {output:?}");
    if output.code != 0 {
        return Err(format!("`{command}` on {host}: {output:?}"));
    }
    Ok(format!("{}{}", output.stderr, output.stdout.trim_end()))
}
