//! Servers that have taken a member's place under another `server_uuid` (`docs/internals/hazards.md#33-replaced-host`).
//!
//! Clients reach a member at its address, so the address decides whether a server is ours. `mysql.socket` does not.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::context::Context;
use crate::model::records::Member;
use crate::model::timing;

/// Returns whether the unexpected local server answers at `mysql.advertise`. `None` until that has been tried.
pub fn is_advertised(ctx: &Context<'_>) -> Option<bool> {
    let (uuid, answers) = ctx.view.server.advertised.as_ref()?;
    (ctx.unexpected_uuid()? == uuid).then_some(*answers)
}

/// Returns whether the local server is proven to have taken the place of the member with our name.
pub(crate) fn is_local(ctx: &Context<'_>) -> bool {
    let entry = ctx.topology().and_then(|node| node.record.members.get(ctx.me()));
    entry.is_some_and(|member| member.address == ctx.view.config.address) && is_advertised(ctx) == Some(true)
}

/// Returns the members' addresses at which no agent currently reports the recorded server.
pub fn unattended<'a>(ctx: &Context<'a>) -> BTreeSet<&'a str> {
    let is_reported = |name: &str, member: &Member| {
        // A dead agent's record lasts as long as its session.
        let agent = ctx.view.snapshot.agents.get(name);
        agent.is_some_and(|agent| !timing::has_missed(agent, 2, Duration::ZERO, ctx.now))
            && ctx
                .server_of(name)
                .is_some_and(|server| server.server_uuid == member.server_uuid)
    };
    let members = ctx
        .topology()
        .filter(|_| ctx.connected().is_some())
        .into_iter()
        .flat_map(|node| &node.record.members);
    let unreported = members.filter(|(name, member)| *name != ctx.me() && !is_reported(name, member));
    unreported.map(|(_, member)| member.address.as_str()).collect()
}

/// Returns whether a writable server at `address` must be fenced. The lease decides about the members themselves.
pub fn must_fence(ctx: &Context<'_>, address: &str, server_uuid: &str) -> bool {
    let mut members = ctx.topology().into_iter().flat_map(|node| node.record.members.values());
    unattended(ctx).contains(address) && members.all(|member| member.server_uuid != server_uuid)
}
