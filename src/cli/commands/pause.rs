//! `pause` and `resume` write `control/pause`. A change takes effect once the primary records it in the lease.

use std::time::Duration;

use crate::cli::session::{Tree, unanswered};
use crate::config::Config;
use crate::host::clock;
use crate::host::runtime::exit::Exit;
use crate::model::action::{Op, Path, Record};
use crate::model::records::{Mode, Pause};
use crate::model::snapshot::ClusterSnapshot;
use crate::zookeeper::writer::Outcome;

/// Returns how long to wait for the primary's agent, which confirms immediately or with its next renewal.
fn ack_timeout(config: &Config) -> Duration {
    config.zookeeper.renew_interval * 2 + config.zookeeper.op_timeout * 3 + Duration::from_secs(2)
}

fn is_confirmed(snapshot: &ClusterSnapshot, operation: &str) -> bool {
    snapshot.lease.record().is_some_and(|lease| lease.paused.as_deref() == Some(operation) && !lease.released)
}

/// Requests a pause and waits until it takes effect. An unconfirmed request is rolled back to the previous state.
/// Returns the exit code and a message.
pub(crate) async fn pause(
    config: &Config,
    tree: &mut Tree,
    duration: Option<Duration>,
    reason: &str,
) -> (Exit, String) {
    let snapshot = tree.now();
    let Some(topology) = snapshot.topology.record() else {
        return (
            Exit::Refused,
            "cannot pause: the topology is missing or unreadable; hint: mysql-ha-agent status\n".to_owned(),
        );
    };
    let paused_already = snapshot.lease.record().is_some_and(|lease| lease.paused.is_some() && !lease.released);
    if topology.primary.is_none() && !paused_already {
        let text = "cannot pause: the cluster has no primary, and a failover may be in progress; \
             hint: mysql-ha-agent status\n";
        return (Exit::Refused, text.to_owned());
    }
    let pause = Pause {
        operation: clock::new_instance().unwrap_or_else(|_| clock::wall().0),
        at: clock::wall(),
        for_ms: duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        reason: reason.to_owned(),
    };
    // Remember an active pause, to restore it if ours is not confirmed.
    let previous = snapshot.pause.record().filter(|previous| is_confirmed(&snapshot, &previous.operation)).cloned();
    let record = Record::Pause(pause.clone());
    let op = match snapshot.pause.version() {
        Some(version) => Op::Set(Path::Pause, record, version),
        None => Op::Create(Path::Pause, record),
    };
    match tree.write(op).await {
        // An unanswered write may still have succeeded. The lease will show it.
        Outcome::Done { .. } | Outcome::Unknown { .. } => {}
        Outcome::Rejected { why, .. } => {
            return (Exit::Refused, format!("conflict with a concurrent pause or resume ({why}); hint: try again\n"));
        }
        Outcome::NotDone { why } => {
            return (Exit::ZooKeeperUnreachable, format!("cannot send the pause request: {why}\n"));
        }
    }
    if tree.wait(ack_timeout(config), |snapshot| is_confirmed(snapshot, &pause.operation).then_some(())).await.is_some()
    {
        let until = duration.map_or("until 'resume'".to_owned(), |duration| format!("for {} s", duration.as_secs()));
        return (
            Exit::Done,
            format!("paused {until}: no automatic role changes, and no fencing if ZooKeeper is unreachable\n"),
        );
    }
    withdraw_pause(tree, &pause.operation, previous).await
}

async fn withdraw_pause(tree: &Tree, operation: &str, previous: Option<Pause>) -> (Exit, String) {
    let _ = tree.viewer.refresh_all().await;
    let snapshot = tree.now();
    let earlier = if previous.is_some() { "; the earlier pause stays in effect" } else { "" };
    let withdrawn = match snapshot.pause.present().filter(|node| node.record.operation == operation) {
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
    match withdrawn {
        true => (
            Exit::No,
            format!(
                "NOT paused: {why}; request withdrawn{earlier}; \
             hint: check that the primary's agent is running and connected: mysql-ha-agent status\n"
            ),
        ),
        false => {
            let text = format!(
                "outcome unknown: {why}; \
                     hint: check 'mysql-ha-agent status'; 'mysql-ha-agent resume' ends any pause\n"
            );
            (Exit::Unknown, text)
        }
    }
}

/// Ends a pause and waits until the lease is no longer paused.
pub(crate) async fn resume(config: &Config, tree: &mut Tree) -> (Exit, String) {
    let snapshot = tree.now();
    let unpaused = |snapshot: &ClusterSnapshot| {
        snapshot.lease.record().is_none_or(|lease| lease.paused.is_none() || lease.released).then_some(())
    };
    let Some(version) = snapshot.pause.version() else {
        return match unpaused(&snapshot) {
            Some(()) => (Exit::Done, "the cluster is not paused\n".to_owned()),
            None => wait_until_resumed(config, tree, unpaused).await,
        };
    };
    match tree.write(Op::Delete(Path::Pause, version)).await {
        Outcome::Done { .. } => wait_until_resumed(config, tree, unpaused).await,
        Outcome::Unknown { why } => {
            let gone =
                |snapshot: &ClusterSnapshot| (snapshot.is_usable() && snapshot.pause.version().is_none()).then_some(());
            match tree.wait(ack_timeout(config), gone).await {
                Some(()) => wait_until_resumed(config, tree, unpaused).await,
                None => unanswered(&why, "run 'mysql-ha-agent resume' again"),
            }
        }
        Outcome::Rejected { why, .. } => (
            Exit::Refused,
            format!("conflict with a concurrent pause or resume ({why}); hint: mysql-ha-agent status\n"),
        ),
        Outcome::NotDone { why } => (Exit::ZooKeeperUnreachable, format!("cannot send the resume request: {why}\n")),
    }
}

async fn wait_until_resumed(
    config: &Config,
    tree: &mut Tree,
    unpaused: impl Fn(&ClusterSnapshot) -> Option<()>,
) -> (Exit, String) {
    match tree.wait(ack_timeout(config), unpaused).await {
        Some(()) => {
            let automatic = config.failover.mode == Mode::Automatic;
            let warning = failover_warning(&tree.now()).filter(|_| automatic).unwrap_or_default();
            (Exit::Done, format!("resumed: failover.mode applies again\n{warning}"))
        }
        None => {
            let text = "pause ended, but failover is blocked until the primary renews its lease: it may still be \
                 writable; \
                 hint: if its host is definitely down, run 'mysql-ha-agent promote NAME --allow-data-loss'\n";
            (Exit::No, text.to_owned())
        }
    }
}

/// Returns a warning if the primary is not writable, since only the pause was preventing a failover.
fn failover_warning(snapshot: &ClusterSnapshot) -> Option<String> {
    let topology = snapshot.topology.record()?;
    let primary = topology.primary.as_ref().or(topology.last_writer.as_ref())?;
    let server = snapshot.agents.get(primary).and_then(|agent| agent.record.server.as_ref());
    let writable = server.is_some_and(|server| server.healthy && server.writable);
    (!writable).then(|| format!("{primary} is not writable yet: a failover may start now\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::made_up::switched;

    #[test]
    fn resume_warns_that_a_failover_may_follow() {
        let mut snapshot = switched("following");
        assert!(failover_warning(&snapshot).is_some_and(|text| text.starts_with("db2 is not writable yet")));
        snapshot.agents.get_mut("db2").unwrap().record.server.as_mut().unwrap().writable = true;
        assert_eq!(failover_warning(&snapshot), None);
    }
}
