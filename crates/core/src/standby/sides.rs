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

/// Returns our side of the link, updated from a reading of the `other` side. `None` if nothing changes.
fn after_reading(own: &Link, other: &Link) -> Option<Link> {
    // We adopt only an active side's generation. That of a handover offer is adopted when we take over the writes.
    let generation = if other.standby {
        own.generation
    } else {
        own.generation.max(other.generation)
    };
    if own.is_superseded_by(other) {
        let as_standby = own.with_role(generation, true);
        return Some(as_standby);
    }

    // Once the other side is active in the newest generation, any offer of ours is over.
    let mut next = own.clone();
    if !other.standby && other.generation == generation {
        next.generation = generation;
        next.final_set = None;
    }
    (next != *own).then_some(next)
}

/// Returns our side of the link once we have disabled writes for a site switchover: a standby in the next generation,
/// which offers the writes to the other side. That side must first execute `final_set`.
pub(crate) fn offering(own: &Link, final_set: GtidSet) -> Link {
    let mut next = own.with_role(own.generation.saturating_add(1), true);
    next.final_set = Some(final_set);
    next
}

/// Returns our side of the link once this standby has become active. Unless it accepts an offer, it supersedes the
/// `other` side with a higher generation.
pub(crate) fn activated(own: &Link, other: Option<&Link>) -> Link {
    let generation = match other {
        Some(other) if own.offer(other).is_some() => other.generation,
        Some(other) => own.generation.max(other.generation).saturating_add(1),
        None => own.generation.saturating_add(1),
    };
    own.with_role(generation, false)
}

/// Returns `topology` as a standby with this side of a link. A primary stays on as the standby leader.
pub fn as_standby(topology: &Topology, link: Link, reason: Reason, since: Wall) -> Topology {
    let mut next = Topology {
        link: Some(link),
        reason,
        since,
        draining: false,
        ..topology.clone()
    };
    next.durability.stand_by();

    // The members are compared with the source from now on. The cluster's own reason to count as unverified moves to
    // the link if a member may have unlogged writes, and is dropped otherwise.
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

/// Updates our side of the link in `topology` after the other side has taken over, or begun to. Every agent runs this
/// rule, because there may be no primary. `None` if there is nothing to record.
pub(crate) fn record(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let own = ctx.link()?;
    let other = ctx.view.server.remote.counterpart(own)?;
    let link = match after_reading(own, other) {
        Some(updated) => updated,
        None => with_challenge(ctx, own)?,
    };

    let keeps_role = own.standby == link.standby;
    if keeps_role {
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
    let outcome = Outcome::wait(Role::Replica, Reason::Superseded, text);
    Some(outcome.write(Purpose::Members, ops).urgent())
}

/// Returns our side of the link with the standby's forced promotion recorded as its `challenge`. The standby then need
/// not wait for our grace period. `None` if there is no new promotion, or we cannot guarantee to stay read-only.
fn with_challenge(ctx: &Context<'_>, own: &Link) -> Option<Link> {
    let forced_promotion = ctx.view.server.remote.pending(true)?;
    let is_recorded = own.challenge.as_ref() == Some(forced_promotion);
    if is_recorded || own.standby || own.overridden {
        return None;
    }

    // No agent may be about to enable writes.
    let has_no_primary = ctx.topology()?.record.primary.is_none() && ctx.others_master().is_none();
    let stays_read_only = !ctx.writable() && ctx.actions().enabling_writes_until < Some(ctx.now);
    if !has_no_primary || !stays_read_only {
        return None;
    }

    let mut next = own.clone();
    next.challenge = Some(forced_promotion.clone());
    Some(next)
}

/// Returns `topology` with the details of its link updated, or `None` if nothing changes. The lease holder calls this.
pub(crate) fn maintained(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let recorded = topology.link.as_ref()?;
    let remote = &ctx.view.server.remote;
    let mut link = recorded.clone();

    // An override and a challenge last only until a primary is writable again.
    if ctx.accepts_writes() {
        link.overridden = false;
        link.challenge = None;
    }

    if !remote.addresses.is_empty() {
        link.servers.clone_from(&remote.addresses);
    }

    // Record the transactions from before the link. Only a reading of a fenced server has all of them.
    if link.local.is_none()
        && link.gtid_reset.is_none()
        && let Some(source) = &remote.head
        && let Some(facts) = ctx.facts()
        && facts.super_read_only
        && ctx.read_since_fence()
    {
        link.local = Some(facts.executed.subtract(&source.executed));
    }

    if link == *recorded {
        return None;
    }
    Some(Topology {
        link: Some(link),
        ..topology.clone()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use super::*;
    use crate::model::link::Remote;

    fn link(generation: u32, standby: bool) -> Link {
        Link::new(
            "link".into(),
            Remote::Cluster {
                name: "other".into(),
                zookeeper: Vec::new(),
            },
            generation,
            standby,
        )
    }

    /// Both sides, and what each has last read of the other. A reading can be arbitrarily old.
    #[derive(Debug, Clone)]
    struct State {
        own: [Link; 2],
        seen: [Link; 2],
        was_forced: bool,
    }

    impl State {
        fn successors(&self, side: usize) -> Vec<Self> {
            let (own, seen) = (&self.own[side], &self.seen[side]);
            let with = |link: Link, forces: bool| {
                let mut next = Self {
                    was_forced: self.was_forced || forces,
                    ..self.clone()
                };
                next.own[side] = link;
                next
            };
            let mut read = self.clone();
            read.seen[side] = self.own[1 - side].clone();
            let is_active = !own.standby && !own.is_superseded_by(seen);
            [
                Some(read),
                after_reading(own, seen).map(|link| with(link, false)),
                is_active.then(|| with(offering(own, GtidSet::new()), false)),
                own.offer(seen).map(|_| with(activated(own, Some(seen)), false)),
                own.standby.then(|| with(activated(own, Some(seen)), true)),
            ]
            .into_iter()
            .flatten()
            .collect()
        }

        /// Lets both sides read and react until nothing changes, without an operator.
        fn settled(mut self) -> [Link; 2] {
            for side in [0, 1].repeat(4) {
                let (own, other) = (&self.own[side], &self.own[1 - side]);
                let accepted = own.offer(other).map(|_| activated(own, Some(other)));
                self.own[side] = after_reading(own, other).or(accepted).unwrap_or_else(|| own.clone());
            }
            self.own
        }
    }

    #[test]
    fn only_a_forced_promotion_gives_two_active_sides_and_contact_ends_that() {
        let start = State {
            own: [link(1, false), link(1, true)],
            seen: [link(1, true), link(1, false)],
            was_forced: false,
        };
        let (mut queue, mut known) = (VecDeque::from([start]), BTreeSet::new());
        let active = |links: &[Link; 2]| links.iter().filter(|link| !link.standby).count();
        while let Some(state) = queue.pop_front() {
            if state.own.iter().any(|link| link.generation > 10) || !known.insert(format!("{state:?}")) {
                continue;
            }
            assert!(state.was_forced || active(&state.own) <= 1, "{state:#?}");
            let settled = active(&state.clone().settled());
            assert!(
                settled == 1 || (state.was_forced && settled == 0),
                "{settled} sides stay active after {state:#?}"
            );
            queue.extend([0, 1].into_iter().flat_map(|side| state.successors(side)));
        }
        assert!(known.len() > 1000, "only {} states", known.len());
    }
}
