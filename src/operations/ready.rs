//! `status --wait`: waits until the cluster is healthy and can fail over.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Reporter;
use super::session;
use super::wait::Wait;
use crate::config::Config;
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::readiness::Readiness;
use mysql_ha_core::report::status::Status;

/// Returns the last status, and whether the cluster has become ready within `limit`.
///
/// # Errors
/// ZooKeeper has not answered in that time.
pub(crate) async fn wait(
    config: &Config,
    limit: Duration,
    reporter: &dyn Reporter,
) -> Result<(Status, bool), SubcommandError> {
    let started = Instant::now();
    let left = || limit.saturating_sub(started.elapsed());
    let node = session::node_config(config, "status")?;

    let mut failure = SubcommandError::new(Exit::ZooKeeperUnreachable, "ZooKeeper has not answered");
    let mut tree = loop {
        match timeout(left(), session::open_as_is(config)).await {
            Ok(Ok(tree)) => break tree,
            Ok(Err(error)) => {
                reporter.note(&format!("waiting: {}", error.message));
                failure = error;
            }
            Err(_) => return Err(failure),
        }
    };

    let mut wait = Wait::new(left());
    loop {
        let status = session::status_on_host(config, &mut tree, &node).await;
        let Some(why) = obstacle(&status) else {
            return Ok((status, true));
        };
        if wait.next_change(&mut tree, &why, reporter).await.is_err() {
            return Ok((status, false));
        }
    }
}

fn obstacle(status: &Status) -> Option<Message> {
    if let Some(problem) = status.problems.first() {
        return Some(problem.clone());
    }
    let forecast = status.failover.as_ref()?;

    // The owner has chosen not to fail over automatically, or to let the next primary of a pair wait for its replica.
    let is_waiting_pair = forecast.is_one_of(&[Readiness::WouldBlock]) && status.members.len() == 2;
    let is_deliberate = is_waiting_pair || forecast.is_one_of(&[Readiness::NotAutomatic]);
    (!forecast.ready && !is_deliberate).then(|| forecast.summary())
}
