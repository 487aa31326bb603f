//! The other members in `restore --discard-later-writes`, which are erased and cloned from the restored one.

use std::time::Duration;

use tokio::time::Instant;

use super::error::RestoreError;
use super::restorer::Restorer;
use crate::local_server::target::own_target;
use crate::mysql::actions::clone;
use crate::mysql::admin::clone_checks;
use crate::operations::Reporter;
use mysql_ha_core::admin::maintenance;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{RejoinProgress, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate;

/// How long the subcommand waits for the other members while none of them is cloning.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// A member that has the data to be discarded.
pub(super) struct OtherMember {
    name: String,
    pub server_uuid: String,
    /// Why it cannot be cloned, or `None` if it can.
    pub obstacle: Option<RestoreError>,
}

impl OtherMember {
    /// Describes what will happen to this member, as a step of the plan.
    pub(super) fn describe(&self) -> String {
        match &self.obstacle {
            None => format!("ERASE {} with a clone", self.name),
            // Omit the hints of the clone checks. They assume a donor that replicates from the primary.
            Some(why) => {
                format!(
                    "leave {} out of service, with its data: {}",
                    self.name,
                    why.message().text()
                )
            }
        }
    }
}

/// Checks whether each other member can be cloned from this one. Without `--allow-no-failover`, all must pass.
pub(super) async fn check_others(restorer: &Restorer<'_>) -> Result<Vec<OtherMember>, RestoreError> {
    let cluster = restorer.cluster();
    let topology = findings::topology(&cluster)?;

    let mut others = Vec::new();
    for (name, member) in &topology.members {
        if name == restorer.name() {
            continue;
        }

        let obstacle = check_clone(restorer, &cluster, name).await.err();
        let other = OtherMember {
            name: name.clone(),
            server_uuid: member.server_uuid.clone(),
            obstacle,
        };
        if other.obstacle.is_some() && !restorer.options.allow_no_failover {
            let hint = format!("fix that, or add --allow-no-failover and clone {name} later");
            return Err(RestoreError::obstacle(
                format!("going back would {}", other.describe()),
                hint,
            ));
        }
        others.push(other);
    }
    Ok(others)
}

/// Checks that the member `name` may be erased, and can be cloned from the local server.
async fn check_clone(restorer: &Restorer<'_>, cluster: &ClusterSnapshot, name: &str) -> Result<(), RestoreError> {
    let topology = findings::topology(cluster)?;
    if cluster.planned_maintenance(name).is_some() {
        return Err(RestoreError::Obstacle("it is in maintenance".into()));
    }
    if topology.is_detached(name) {
        return Err(RestoreError::Obstacle(
            "it is detached, and may have data of its own".into(),
        ));
    }

    let donor_address = &topology.members[restorer.name()].address;
    let has_same_origin = true;
    let plan = gate::plan_to_discard(cluster, topology, name, donor_address, has_same_origin);

    let donor = own_target(restorer.config);
    let recipient = donor.at(&topology.members[name].address)?;
    if !clone::has_plugin(&recipient).await? {
        return Err(RestoreError::Obstacle(
            "its agent has not loaded the clone plugin".into(),
        ));
    }

    clone_checks::check(&plan, &recipient, &donor, &restorer.config.heartbeat.schema).await?;
    Ok(())
}

/// Waits until this member is the primary, and its clones are in service.
pub(super) async fn await_cluster(restorer: &mut Restorer<'_>) -> Result<String, RestoreError> {
    let name = restorer.name();
    restorer.wait_for_primary().await?;
    restorer.say(&format!(
        "{name} is the primary, and writable; the agents do the rest, even after Ctrl-C"
    ));

    // Only a primary may create the accounts of members that have joined since the target.
    restorer.repair_accounts().await;

    await_clones(restorer).await?;

    let cluster = restorer.cluster();
    let done = completion_message(findings::topology(&cluster)?);
    Ok(format!("{done}\n"))
}

/// Waits until all members that are to be cloned are in service. Fails if no clone runs for [`IDLE_TIMEOUT`].
async fn await_clones(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    let mut clone_seen_at = Instant::now();

    while let Some(why) = why_members_pending(&restorer.cluster()) {
        if let Some(progress) = clone_progress(&restorer.cluster()) {
            clone_seen_at = Instant::now();
            restorer.reporter.progress(&progress);
        } else if clone_seen_at.elapsed() > IDLE_TIMEOUT {
            let problem = why.map_text(|why| format!("the cluster has gone back, but {why}"));
            return Err(problem.into());
        } else {
            restorer.reporter.progress(why.text());
        }

        restorer.tree.changed().await;
    }
    Ok(())
}

/// Returns the progress line of a running clone, or `None` if no member is cloning.
fn clone_progress(cluster: &ClusterSnapshot) -> Option<String> {
    for (name, agent) in &cluster.agents {
        if let Some(rejoin) = &agent.record.rejoin
            && rejoin.progress == RejoinProgress::Copying
        {
            return Some(format!("{name}: {}", rejoin.detail));
        }
    }
    None
}

/// Reports success, with a hint for each task that is left to the operator.
fn completion_message(topology: &Topology) -> Message {
    let mut done = Message::new("the cluster has gone back").with_hint("take a new backup");
    for member in topology.members.keys().filter(|member| topology.is_detached(member)) {
        done = done.with_hint(format!(
            "{member} still has the old data; to erase it, run 'mysql-ha-agent rejoin --clone' there"
        ));
    }

    let has_standby = topology.link.as_ref().is_some_and(|link| link.remote.is_cluster());
    if has_standby {
        done = done.with_hint("run 'mysql-ha-agent standby follow --clone' on the standby");
    }
    done
}

/// Returns why a member that is to be cloned is not back in service, or `None` if all of them are.
fn why_members_pending(cluster: &ClusterSnapshot) -> Option<Message> {
    let Some(topology) = cluster.topology.record() else {
        return Some("the topology is unavailable".into());
    };

    for (name, member) in &topology.members {
        let keeps_data = topology.is_detached(name) && !topology.discarded.contains(&member.server_uuid);
        if keeps_data || cluster.planned_maintenance(name).is_some() {
            continue;
        }
        let Some(why) = maintenance::why_not_back(cluster, name, &topology.durability.floor) else {
            continue;
        };

        let rejoin = cluster.agents.get(name).and_then(|agent| agent.record.rejoin.as_ref());
        if let Some(rejoin) = rejoin
            && rejoin.progress == RejoinProgress::Failed
        {
            return Some(rejoin.detail.clone().map_text(|why| format!("{name} {why}")));
        }
        return Some(why);
    }
    None
}
