//! A standby cluster: its decisions, and every order in which two sites can act (`docs/internals/standby.md`).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use fixtures::world::{NOW, World, address, gtids, primary, promoted, replica, uuid};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::remote::{RemoteServer, RemoteView};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::standby::sides;

pub(crate) fn link(generation: u32, standby: bool) -> Link {
    Link::new("link".into(), Remote::Cluster { name: "other".into(), zookeeper: Vec::new() }, generation, standby)
}

fn sees(world: &mut World, other: Link) {
    let (address, server_uuid, writable) = (address("db9"), uuid("db9"), !other.standby);
    let head = Some(RemoteServer { address, server_uuid, writable, executed: gtids(9), ..RemoteServer::default() });
    world.view.server.remote = RemoteView {
        addresses: [fixtures::world::address("db9")].into(),
        read_at: Some(NOW),
        link: Some(other),
        head,
        ..RemoteView::default()
    };
}

/// db1 leads a standby, and replicates from db9.
pub(crate) fn leader() -> World {
    let channel = replica().channel().clone();
    primary().with(|w| {
        *w.topology() = sides::as_standby(w.topology(), link(1, true), Reason::Standby, Wall::default());
        sees(w, link(1, false));
        w.topology().link.iter_mut().for_each(|link| link.servers = [address("db9")].into());
        w.topology().link.iter_mut().for_each(|link| link.feeders = [uuid("db1"), uuid("db9")].into());
        w.restart_with(|state| state.writable_incarnation = None);
        (w.facts().read_only, w.facts().super_read_only, w.facts().channel) = (true, true, Some(channel));
        (w.channel().source, w.channel().source_uuid) = (address("db9"), uuid("db9"));
        w.facts().semi_sync.source.iter_mut().for_each(|source| source.on = false);
    })
}

pub(crate) fn scenarios(case: &mut impl FnMut(Rule, &'static str, &'static str, &'static str, World)) {
    let source =
        |world: World, other| world.with(|w| w.topology().link = Some(link(1, false))).with(|w| sees(w, other));
    case(Rule::LeadStandby, "standby", "", "a leader replicates", leader());
    case(Rule::FollowSource, "standby", "FollowSource", "the source has a new primary", {
        leader().with(|w| w.channel().source = address("db8"))
    });
    let offer = |last| sides::offering(&link(1, false), gtids(last));
    case(
        Rule::Activate,
        "site_switchover",
        "Claim",
        "the leader has the final set",
        leader().with(|w| sees(w, offer(9))),
    );
    case(Rule::Activate, "site_switchover", "WaitApplied", "it lacks a part", leader().with(|w| sees(w, offer(10))));
    case(Rule::RecordLink, "superseded", "Members", "the standby was promoted", source(replica(), link(2, false)));
    case(
        Rule::WritableWithoutLease,
        "superseded",
        "Fence",
        "the primary learns of it",
        source(primary(), link(2, false)),
    );
    case(Rule::EnableWrites, "awaiting_standby", "", "after an outage, the standby is silent", {
        let world = source(promoted(), link(1, true));
        world.with(|w| w.view.server.remote.read_at = Some(NOW - Duration::from_secs(60)))
    });
    case(Rule::Seed, "rebuilding", "StopIo", "the data is to be replaced", {
        replica().with(|w| {
            w.topology().link = Some(link(1, true)).map(|mut link| {
                link.seed = Some("db3".into());
                link
            })
        })
    });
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
            let mut next = Self { was_forced: self.was_forced || forces, ..self.clone() };
            next.own[side] = link;
            next
        };
        let mut read = self.clone();
        read.seen[side] = self.own[1 - side].clone();
        let is_active = !own.standby && !own.is_superseded_by(seen);
        [
            Some(read),
            sides::after_reading(own, seen).map(|link| with(link, false)),
            is_active.then(|| with(sides::offering(own, GtidSet::new()), false)),
            own.offer(seen).map(|_| with(sides::activated(own, Some(seen)), false)),
            own.standby.then(|| with(sides::activated(own, Some(seen)), true)),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// Lets both sides read and react until nothing changes, without an operator.
    fn settled(mut self) -> [Link; 2] {
        for side in [0, 1].repeat(4) {
            let (own, other) = (&self.own[side], &self.own[1 - side]);
            let accepted = own.offer(other).map(|_| sides::activated(own, Some(other)));
            self.own[side] = sides::after_reading(own, other).or(accepted).unwrap_or_else(|| own.clone());
        }
        self.own
    }
}

#[test]
fn only_a_forced_promotion_gives_two_active_sides_and_contact_ends_that() {
    let start =
        State { own: [link(1, false), link(1, true)], seen: [link(1, true), link(1, false)], was_forced: false };
    let (mut queue, mut known) = (VecDeque::from([start]), BTreeSet::new());
    let active = |links: &[Link; 2]| links.iter().filter(|link| !link.standby).count();
    while let Some(state) = queue.pop_front() {
        if state.own.iter().any(|link| link.generation > 10) || !known.insert(format!("{state:?}")) {
            continue;
        }
        assert!(state.was_forced || active(&state.own) <= 1, "{state:#?}");
        let settled = active(&state.clone().settled());
        assert!(settled == 1 || (state.was_forced && settled == 0), "{settled} sides stay active after {state:#?}");
        queue.extend([0, 1].into_iter().flat_map(|side| state.successors(side)));
    }
    assert!(known.len() > 1000, "only {} states", known.len());
}
