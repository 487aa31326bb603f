//! Servers that have taken a member's place under another `server_uuid` (`docs/internals/hazards.md#33-replaced-host`).
//!
//! Clients reach a member at its address, so the address decides whether a server is ours. `mysql.socket` does not.

use std::collections::BTreeSet;

use crate::context::Context;
use crate::model::records::Member;
use crate::model::timing;

/// A server counts as unattended once its agent has missed this many reports by a whole interval.
const MISSED_REPORTS: u32 = 1;

/// Returns whether the unexpected local server answers at `mysql.advertise`. `None` until that has been tried.
pub fn is_advertised(ctx: &Context<'_>) -> Option<bool> {
    let (checked_uuid, answers) = ctx.view.server.advertised.as_ref()?;
    if ctx.unexpected_uuid()? != checked_uuid {
        return None;
    }
    Some(*answers)
}

/// Returns whether the local server is proven to have taken the place of the member with our name.
pub(crate) fn is_local(ctx: &Context<'_>) -> bool {
    let entry = ctx.topology().and_then(|node| node.record.members.get(ctx.me()));
    entry.is_some_and(|member| member.address == ctx.view.config.address) && is_advertised(ctx) == Some(true)
}

/// Returns the other members' addresses at which no agent currently reports the recorded server. The set is empty
/// while ZooKeeper is unavailable.
pub fn unattended<'a>(ctx: &Context<'a>) -> BTreeSet<&'a str> {
    if ctx.connected().is_none() {
        return BTreeSet::new();
    }
    let Some(topology) = ctx.topology() else {
        return BTreeSet::new();
    };

    let members = topology.record.members.iter();
    members
        .filter(|(name, member)| *name != ctx.me() && !is_reported(ctx, name, member))
        .map(|(_, member)| member.address.as_str())
        .collect()
}

/// Returns whether the member's agent is alive, and reports the server that `topology` records for it.
fn is_reported(ctx: &Context<'_>, name: &str, member: &Member) -> bool {
    let Some(agent) = ctx.view.snapshot.agents.get(name) else {
        return false;
    };

    // A dead agent's record lasts as long as its session.
    let margin = agent.record.intervals.renew();
    if timing::has_missed(agent, MISSED_REPORTS, margin, ctx.now) {
        return false;
    }
    ctx.server_of(name)
        .is_some_and(|server| server.server_uuid == member.server_uuid)
}

/// Returns whether a writable server at `address` must be fenced. The lease decides about the members themselves.
pub fn must_fence(ctx: &Context<'_>, address: &str, server_uuid: &str) -> bool {
    let Some(topology) = ctx.topology() else { return false };

    let members = &topology.record.members;
    let is_member = members.values().any(|member| member.server_uuid == server_uuid);
    !is_member && unattended(ctx).contains(address)
}
