//! Servers and ensembles that do not match the records.

use mysql_ha_agent::model::rule::Rule;
use mysql_ha_agent::model::snapshot::Node;
use support::world::{World, gtids, primary, replica};

use super::scenarios::Add;

pub(crate) fn scenarios(case: Add<'_>) {
    empty_ensemble(case);
}

fn empty_ensemble(case: Add<'_>) {
    let emptied = |w: &mut World| {
        w.step();
        w.view.snapshot.lost_topology = Some(w.topology().clone());
        let snapshot = &mut w.view.snapshot;
        (snapshot.topology, snapshot.master, snapshot.lease) = (Node::Absent, Node::Absent, Node::Absent);
    };
    let writable = || primary().with(emptied);
    let fenced = || writable().with(|w| (w.view.lease, w.facts().super_read_only) = (None, true));
    let without_db3 = |w: &mut World| drop(w.view.snapshot.agents.remove("db3"));
    for (actions, name, world) in [
        ("Adopt", "a writable primary needs one replica", writable().with(without_db3)),
        ("", "it may have been deposed", writable().with(without_db3).with(|w| w.agent("db2").source = None)),
        ("Adopt", "a fenced primary has everything", fenced()),
        ("", "a missing member may have more", fenced().with(without_db3)),
        ("", "a member has more", fenced().with(|w| w.agent("db3").executed = gtids(1_000_000))),
        ("", "a member is writable", fenced().with(|w| w.agent("db3").writable = true)),
    ] {
        case(Rule::RestoreTopology, "waiting_for_adoption", actions, name, world);
    }
    case(Rule::AwaitAdoption, "waiting_for_adoption", "", "a replica restores nothing", replica().with(emptied));
}
