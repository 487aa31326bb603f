//! Which side of a link is active (`docs/internals/standby.md#generations`).

use crate::context::Context;
use crate::decision::Outcome;
use crate::message::incident;
use crate::model::action::{Op, Purpose};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::reason::Reason;
use crate::model::records::{MemberState, Role, Topology};
use crate::model::time::Wall;
use crate::verification::unverified;

/// Returns our side after a look at the `other`. `None` if it stays as it is.
pub fn after_reading(own: &Link, other: &Link) -> Option<Link> {
    // The generation of an offer is taken only together with the writes.
    let generation = if other.standby {
        own.generation
    } else {
        own.generation.max(other.generation)
    };
    if own.is_superseded_by(other) {
        return Some(own.with_role(generation, true));
    }
    let mut next = own.clone();
    if !other.standby && other.generation == generation {
        (next.generation, next.final_set) = (generation, None);
    }
    (next != *own).then_some(next)
}

/// Returns the side of an active cluster that has disabled writes for a site switchover.
pub fn offering(own: &Link, final_set: GtidSet) -> Link {
    let mut next = own.with_role(own.generation.saturating_add(1), true);
    next.final_set = Some(final_set);
    next
}

/// Returns the side of a standby that takes over. Unless it accepts an offer, it supersedes the `other` side.
pub fn activated(own: &Link, other: Option<&Link>) -> Link {
    let generation = match other {
        Some(other) if own.offer(other).is_some() => other.generation,
        _ => own
            .generation
            .max(other.map_or(0, |other| other.generation))
            .saturating_add(1),
    };
    own.with_role(generation, false)
}

/// Returns `topology` as a standby with this side of a link. A primary stays on as the leader.
pub fn as_standby(topology: &Topology, link: Link, reason: Reason, since: Wall) -> Topology {
    let mut next = Topology {
        link: Some(link),
        reason,
        since,
        draining: false,
        ..topology.clone()
    };
    next.durability.stand_by();
    // The members are compared with the source from now on.
    if let Some(why) = next.unverified.take()
        && next.verification.values().any(|record| record.may_have_unlogged_writes)
    {
        unverified::suspect(&mut next, why, None);
    }
    if let Some(leader) = topology.primary.as_ref().and_then(|name| next.members.get_mut(name)) {
        leader.state = MemberState::Read;
    }
    next
}

/// Records what the other side has done. Any agent does, because there may be no primary.
pub(crate) fn record(ctx: &Context<'_>) -> Option<Outcome> {
    let (topology, own) = (ctx.topology()?, ctx.link()?);
    let link = after_reading(own, ctx.view.server.remote.counterpart(own)?).or_else(|| challenged(ctx, own))?;
    if own.standby == link.standby {
        let next = Topology {
            link: Some(link),
            ..topology.record.clone()
        };
        let outcome = Outcome::wait(Role::Replica, Reason::Standby, format!("{} is taking over", own.remote));
        return Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]));
    }
    let text = format!(
        "{} was promoted in place of this cluster, which is now its standby",
        own.remote
    );
    let next = as_standby(&topology.record, link, Reason::Superseded, ctx.view.wall.clone());
    let ops = vec![
        Op::set_topology(next, topology.version),
        incident(ctx, Reason::Superseded, ctx.me(), text.clone()),
    ];
    Some(
        Outcome::wait(Role::Replica, Reason::Superseded, text)
            .write(Purpose::Members, ops)
            .urgent(),
    )
}

/// Returns our side with the standby's forced promotion recorded, which then need not wait. No agent may be about to
/// enable writes.
fn challenged(ctx: &Context<'_>, own: &Link) -> Option<Link> {
    let mut next = own.clone();
    next.challenge = Some(ctx.view.server.remote.pending(true)?.clone());
    let is_vacant = ctx.topology()?.record.primary.is_none() && ctx.others_master().is_none();
    let is_read_only = !ctx.writable() && ctx.actions().enabling_writes_until < Some(ctx.now);
    (is_vacant && is_read_only && !own.standby && !own.overridden && next != *own).then_some(next)
}

/// Returns `topology` with the details of its link up to date, or `None` if they are. For the holder of the lease.
pub(crate) fn maintained(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let (mut link, remote) = (topology.link.clone()?, &ctx.view.server.remote);
    link.overridden &= !ctx.accepts_writes();
    link.challenge.take_if(|_| ctx.accepts_writes());
    if !remote.addresses.is_empty() {
        link.servers.clone_from(&remote.addresses);
    }
    // Only a reading of a fenced server has all of its own transactions.
    let facts = ctx
        .facts()
        .filter(|facts| facts.super_read_only && ctx.read_since_fence());
    if let Some((facts, head)) = facts.zip(remote.head.as_ref()).filter(|_| link.local.is_none()) {
        link.local = Some(facts.executed.subtract(&head.executed));
    }
    (topology.link.as_ref() != Some(&link)).then(|| Topology {
        link: Some(link),
        ..topology.clone()
    })
}
