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

/// Returns whether the lease records a pause, and has not been released.
fn is_paused(snapshot: &ClusterSnapshot) -> bool {
    snapshot
        .lease
        .record()
        .is_some_and(|lease| lease.paused.is_some() && !lease.released)
}

/// Like [`is_paused`], but only for the pause with this `operation` id.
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
    let Some(topology) = snapshot.topology.record() else {
        return Err(cannot_pause("the topology is missing or unreadable"));
    };
    if topology.primary.is_none() && !is_paused(&snapshot) {
        return Err(cannot_pause(
            "the cluster has no primary, and a failover may be in progress",
        ));
    }

    // Remember an active pause, to restore it if ours is not confirmed.
    let previous = snapshot
        .pause
        .record()
        .filter(|previous| is_confirmed(&snapshot, &previous.operation))
        .cloned();

    let pause = Pause {
        operation: clock::new_instance().unwrap_or_else(|_| clock::wall().0),
        at: clock::wall(),
        for_ms: length.map(milliseconds),
        reason: reason.unwrap_or_default().to_owned(),
    };
    let op = Op::put(Path::Pause, Record::Pause(pause.clone()), snapshot.pause.version());
    let result = session::stored(tree.write(op).await);

    // An unanswered write may still have succeeded. The lease will show it.
    if !session::is_unanswered(&result) {
        result?;
    }

    let is_in_effect = |snapshot: &ClusterSnapshot| is_confirmed(snapshot, &pause.operation);
    if !tree.until(ack_timeout(config), is_in_effect).await {
        return Err(withdraw_pause(&tree, &pause.operation, previous).await);
    }

    let until = match length {
        Some(length) => format!("for {} s", length.as_secs()),
        None => "until 'resume'".to_owned(),
    };
    Ok(format!(
        "paused {until}: no automatic role changes, and no fencing if ZooKeeper is unreachable\n"
    ))
}

fn cannot_pause(why: &str) -> SubcommandError {
    let message = Message::new(format!("cannot pause: {why}")).with_hint("mysql-ha-agent status");
    SubcommandError::new(Exit::Refused, message)
}

/// Withdraws our unconfirmed request, and returns the error with which the subcommand ends.
async fn withdraw_pause(tree: &Tree, operation: &str, previous: Option<Pause>) -> SubcommandError {
    let why = "the primary's agent did not confirm the pause";
    let earlier = if previous.is_some() {
        "; the earlier pause stays in effect"
    } else {
        ""
    };

    if restore_previous(tree, operation, previous).await {
        let hint = "check that the primary's agent is running and connected: mysql-ha-agent status";
        let message = Message::new(format!("NOT paused: {why}; request withdrawn{earlier}")).with_hint(hint);
        SubcommandError::new(Exit::No, message)
    } else {
        let hint = "check 'mysql-ha-agent status'; 'mysql-ha-agent resume' ends any pause";
        let message = Message::new(format!("outcome unknown: {why}")).with_hint(hint);
        SubcommandError::new(Exit::Unknown, message)
    }
}

/// Replaces the pause `operation` with `previous`, or deletes it if there was none. Returns whether that succeeded.
async fn restore_previous(tree: &Tree, operation: &str, previous: Option<Pause>) -> bool {
    let _ = tree.viewer.refresh_all().await;
    let snapshot = tree.now();
    let version = match snapshot.pause.present() {
        Some(node) if node.record.operation == operation => node.version,
        // Another request replaced ours, or ours is still in flight.
        _ => return false,
    };

    let op = match previous {
        Some(previous) => Op::Set(Path::Pause, Record::Pause(previous), version),
        None => Op::Delete(Path::Pause, version),
    };
    matches!(tree.write(op).await, Outcome::Done { .. })
}

/// Ends a pause and waits until the lease is no longer paused.
pub(crate) async fn resume(config: &Config) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let snapshot = tree.now();

    if let Some(version) = snapshot.pause.version() {
        delete_request(config, &mut tree, version).await?;
    } else if !is_paused(&snapshot) {
        return Ok("the cluster is not paused\n".to_owned());
    }

    let has_resumed = tree.until(ack_timeout(config), |snapshot| !is_paused(snapshot)).await;
    if !has_resumed {
        let why = "pause ended, but failover is blocked until the primary renews its lease: it may still be writable";
        let hint = "if its host is definitely down, run 'mysql-ha-agent promote NAME --allow-data-loss'";
        return Err(SubcommandError::new(Exit::No, Message::new(why).with_hint(hint)));
    }

    let mut text = "resumed: failover.mode applies again\n".to_owned();
    if config.failover.mode == Mode::Automatic
        && let Some(warning) = failover_warning(&tree.now())
    {
        text.push_str(&warning);
    }
    Ok(text)
}

/// Deletes the pause request, provided that it still has this `version`.
async fn delete_request(config: &Config, tree: &mut Tree, version: i32) -> Result<(), SubcommandError> {
    let result = session::stored(tree.write(Op::Delete(Path::Pause, version)).await);

    // An unanswered write may still have succeeded.
    let is_gone = |snapshot: &ClusterSnapshot| snapshot.is_usable() && snapshot.pause.version().is_none();
    if session::is_unanswered(&result) && tree.until(ack_timeout(config), is_gone).await {
        return Ok(());
    }
    result
}

/// Returns a warning if the primary is not writable, since only the pause was preventing a failover.
fn failover_warning(snapshot: &ClusterSnapshot) -> Option<String> {
    let topology = snapshot.topology.record()?;
    let primary = topology.primary.as_ref().or(topology.last_writer.as_ref())?;

    // A standby leader is never writable.
    let is_standby = topology.standby().is_some();
    let server = session::reported_server(snapshot, primary);
    let is_serving = server.is_some_and(|server| server.healthy && (server.writable || is_standby));
    if is_serving {
        return None;
    }

    Some(format!("{primary} is not writable yet: a failover may start now\n"))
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
