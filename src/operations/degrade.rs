//! `degrade` lets a primary whose commits wait go on alone, until enough replicas are back.

use std::time::Duration;

use crate::config::Config;
use crate::operations::promote::request::asked_by;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::zookeeper::writer::{Outcome, Refusal};
use mysql_ha_core::admin::degrade;
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{Purpose, Write};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long the primary needs to report commits that have just begun to wait.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it gets to release them.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the request is made anew, because the primary has changed `topology` meanwhile.
const MAX_CONFLICTS: u32 = 5;

/// Records `degraded`, and waits until commits return.
pub(crate) async fn degrade(config: &Config) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let is_decided = |snapshot: &ClusterSnapshot| degrade::commits_wait(snapshot) || !requires_acks(snapshot);
    tree.until(REPORT_TIMEOUT, is_decided).await;

    record(config, &tree).await?;

    let has_ended = |snapshot: &ClusterSnapshot| {
        let primary = session::primary_name(snapshot);
        let has_report = primary.is_some_and(|name| session::reported_server(snapshot, name).is_some());
        has_report && !degrade::commits_wait(snapshot)
    };
    if !tree.until(RELEASE_TIMEOUT, has_ended).await {
        let why =
            Message::new("outcome unknown: the request is recorded, but the primary has not released its commits");
        return Err(SubcommandError::new(
            Exit::Unknown,
            why.with_hint("mysql-ha-agent status"),
        ));
    }

    let snapshot = tree.now();
    if requires_acks(&snapshot) {
        return Ok("a replica is back, so commits continue with semi-sync\n".to_owned());
    }
    let primary = session::primary_name(&snapshot).unwrap_or("the primary");
    Ok(format!(
        "degraded until a replica is back: {primary} has the ONLY copy of new writes, and there is no automatic \
         failover\n"
    ))
}

fn requires_acks(snapshot: &ClusterSnapshot) -> bool {
    let topology = snapshot.topology.record();
    topology.is_some_and(|topology| topology.durability.requires_acks())
}

/// Writes the request, and reads the result back.
async fn record(config: &Config, tree: &Tree) -> Result<(), SubcommandError> {
    let node = session::node_config(config, "degrade")?;
    let mut conflicts = 0;

    loop {
        let view = session::view(&node, &tree.now());
        let ctx = Context {
            view: &view,
            now: clock::now(),
        };
        let ops = degrade::request(&ctx, &asked_by(config, None)).map_err(refused)?;
        if ops.is_empty() {
            return Ok(());
        }

        let purpose = Purpose::Members;
        let outcome = tree.writer.commit(&Write { purpose, ops }).await;
        let _ = tree.viewer.refresh_all().await;

        let is_conflict = matches!(
            outcome,
            Outcome::Rejected {
                why: Refusal::BadVersion,
                ..
            }
        );
        if !is_conflict || conflicts == MAX_CONFLICTS {
            return session::stored(outcome).map(drop);
        }
        conflicts += 1;
    }
}
