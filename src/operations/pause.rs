//! `pause` and `resume` write `control/pause`. A change takes effect once the primary records it in the lease.

use std::time::Duration;

use crate::config::Config;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Mode, Pause};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::milliseconds;

/// Returns how long to wait for the primary's agent, which confirms immediately or with its next renewal.
fn ack_timeout(config: &Config) -> Duration {
    config.zookeeper.renew_interval * 2 + config.zookeeper.op_timeout * 3 + Duration::from_secs(2)
}

fn is_paused(snapshot: &ClusterSnapshot) -> bool {
    snapshot
        .lease
        .record()
        .is_some_and(|lease| lease.paused.is_some() && !lease.released)
}

fn is_confirmed(snapshot: &ClusterSnapshot, operation: &str) -> bool {
    snapshot
        .lease
        .record()
        .is_some_and(|lease| lease.paused.as_deref() == Some(operation) && !lease.released)
}

/// Requests a pause and waits until it takes effect. An unconfirmed request is rolled back to the previous state.
pub(crate) async fn pause(
    config: &Config,
    length: Option<Duration>,
    reason: Option<&str>,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let snapshot = tree.now();
    let cannot_pause = |why: &str| {
        SubcommandError::new(
            Exit::Refused,
            Message::new(format!("cannot pause: {why}")).with_hint("mysql-ha-agent status"),
        )
    };
    let topology = snapshot
        .topology
        .record()
        .ok_or_else(|| cannot_pause("the topology is missing or unreadable"))?;
    if topology.primary.is_none() && !is_paused(&snapshot) {
        return Err(cannot_pause(
            "the cluster has no primary, and a failover may be in progress",
        ));
    }
    let pause = Pause {
        operation: clock::new_instance().unwrap_or_else(|_| clock::wall().0),
        at: clock::wall(),
        for_ms: length.map(milliseconds),
        reason: reason.unwrap_or_default().to_owned(),
    };
    // Remember an active pause, to restore it if ours is not confirmed.
    let previous = snapshot
        .pause
        .record()
        .filter(|previous| is_confirmed(&snapshot, &previous.operation))
        .cloned();
    let op = Op::put(Path::Pause, Record::Pause(pause.clone()), snapshot.pause.version());
    match session::stored(tree.write(op).await) {
        // An unanswered write may still have succeeded. The lease will show it.
        Ok(())
        | Err(SubcommandError {
            exit: Exit::Unknown, ..
        }) => {}
        Err(failure) => return Err(failure),
    }
    if !tree
        .until(ack_timeout(config), |snapshot| is_confirmed(snapshot, &pause.operation))
        .await
    {
        return Err(withdraw_pause(&tree, &pause.operation, previous).await);
    }
    let until = length.map_or("until 'resume'".to_owned(), |length| {
        format!("for {} s", length.as_secs())
    });
    Ok(format!(
        "paused {until}: no automatic role changes, and no fencing if ZooKeeper is unreachable\n"
    ))
}

async fn withdraw_pause(tree: &Tree, operation: &str, previous: Option<Pause>) -> SubcommandError {
    let _ = tree.viewer.refresh_all().await;
    let snapshot = tree.now();
    let earlier = if previous.is_some() {
        "; the earlier pause stays in effect"
    } else {
        ""
    };
    let withdrawn = match snapshot
        .pause
        .present()
        .filter(|node| node.record.operation == operation)
    {
        Some(node) => {
            let op = match previous {
                Some(previous) => Op::Set(Path::Pause, Record::Pause(previous), node.version),
                None => Op::Delete(Path::Pause, node.version),
            };
            matches!(tree.write(op).await, Outcome::Done { .. })
        }
        // Another request replaced ours, or ours is still in flight.
        None => false,
    };
    let why = "the primary's agent did not confirm the pause";
    if withdrawn {
        let hint = "check that the primary's agent is running and connected: mysql-ha-agent status";
        SubcommandError::new(
            Exit::No,
            Message::new(format!("NOT paused: {why}; request withdrawn{earlier}")).with_hint(hint),
        )
    } else {
        let hint = "check 'mysql-ha-agent status'; 'mysql-ha-agent resume' ends any pause";
        SubcommandError::new(
            Exit::Unknown,
            Message::new(format!("outcome unknown: {why}")).with_hint(hint),
        )
    }
}

/// Ends a pause and waits until the lease is no longer paused.
pub(crate) async fn resume(config: &Config) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let snapshot = tree.now();
    if let Some(version) = snapshot.pause.version() {
        let is_gone = |snapshot: &ClusterSnapshot| snapshot.is_usable() && snapshot.pause.version().is_none();
        // An unanswered write may still have succeeded.
        if let Err(error) = session::stored(tree.write(Op::Delete(Path::Pause, version)).await)
            && (error.exit != Exit::Unknown || !tree.until(ack_timeout(config), is_gone).await)
        {
            return Err(error);
        }
    } else if !is_paused(&snapshot) {
        return Ok("the cluster is not paused\n".to_owned());
    }
    if !tree.until(ack_timeout(config), |snapshot| !is_paused(snapshot)).await {
        let why = Message::new(
            "pause ended, but failover is blocked until the primary renews its lease: it may still be writable",
        )
        .with_hint("if its host is definitely down, run 'mysql-ha-agent promote NAME --allow-data-loss'");
        return Err(SubcommandError::new(Exit::No, why));
    }
    let automatic = config.failover.mode == Mode::Automatic;
    let warning = failover_warning(&tree.now()).filter(|_| automatic).unwrap_or_default();
    Ok(format!("resumed: failover.mode applies again\n{warning}"))
}

/// Returns a warning if the primary is not writable, since only the pause was preventing a failover.
fn failover_warning(snapshot: &ClusterSnapshot) -> Option<String> {
    let topology = snapshot.topology.record()?;
    let primary = topology.primary.as_ref().or(topology.last_writer.as_ref())?;
    let server = snapshot
        .agents
        .get(primary)
        .and_then(|agent| agent.record.server.as_ref());
    let writable = server.is_some_and(|server| server.healthy && (server.writable || topology.standby().is_some()));
    (!writable).then(|| format!("{primary} is not writable yet: a failover may start now\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::switched;

    #[test]
    fn resume_warns_that_a_failover_may_follow() {
        let mut snapshot = switched("following");
        assert!(failover_warning(&snapshot).is_some_and(|text| text.starts_with("db2 is not writable yet")));
        snapshot
            .agents
            .get_mut("db2")
            .unwrap()
            .record
            .server
            .as_mut()
            .unwrap()
            .writable = true;
        assert_eq!(failover_warning(&snapshot), None);
    }
}
