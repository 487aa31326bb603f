//! Decides when a container's report replaces the agent's own diagnosis. This changes only messages.
//!
//! To the agent, a server that is being set up looks broken: it is down, denies the login, or is no member. The usual
//! fixes would interfere with the setup.

use crate::context::Context;
use crate::model::lifecycle::{Lifecycle, LifecycleStage};
use crate::model::snapshot::ClusterSnapshot;

/// Returns the report of the member `name` if its container is still setting its server up.
pub(crate) fn of<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a Lifecycle> {
    let agent = &snapshot.agents.get(name)?.record;
    let lifecycle = agent.lifecycle.as_ref()?;
    let server_uuid = agent.server.as_ref().map(|server| server.server_uuid.as_str());
    is_in_progress(snapshot, name, lifecycle.stage, server_uuid).then_some(lifecycle)
}

/// Returns whether a container is still setting the local server up.
pub(crate) fn is_local(ctx: &Context<'_>) -> bool {
    let server = &ctx.view.server;
    let Some(lifecycle) = &server.lifecycle else {
        return false;
    };

    let server_uuid = server.facts.as_ref().map(|(facts, _)| facts.server_uuid.as_str());
    is_in_progress(&ctx.view.snapshot, ctx.me(), lifecycle.stage, server_uuid)
}

fn is_in_progress(snapshot: &ClusterSnapshot, name: &str, stage: LifecycleStage, server_uuid: Option<&str>) -> bool {
    if !stage.is_unfinished() {
        return false;
    }
    let Some(member) = snapshot.last_topology().and_then(|topology| topology.members.get(name)) else {
        return true;
    };

    // No report may hide the faults of a server that has joined.
    match server_uuid {
        Some(uuid) => uuid != member.server_uuid,
        None => stage != LifecycleStage::Blocked,
    }
}
