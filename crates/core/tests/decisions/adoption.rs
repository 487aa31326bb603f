//! Servers and ensembles that do not match the records.

use fixtures::world::{World, gtids, primary, replica, unadopted, uuid};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;

use super::scenarios::Add;

pub(crate) fn scenarios(case: Add<'_>) {
    empty_ensemble(case);
    replaced_server(case);
    let new = || unadopted("db2").with(|w| (w.facts().super_read_only, w.facts().read_only) = (false, true));
    case(
        Rule::PrepareReplica,
        "waiting_for_adoption",
        "SetSuperReadOnly",
        "a replica with only read_only",
        new(),
    );
    let foreign = new().with(|w| drop(w.view.snapshot.agents.remove("db1")));
    case(
        Rule::PrepareReplica,
        "waiting_for_adoption",
        "",
        "it may belong to another cluster",
        foreign,
    );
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
    let manually_read_only = |w: &mut World| {
        let lost = w.view.snapshot.lost_topology.as_mut().unwrap();
        (lost.primary, lost.reason) = (None, Reason::ManualReadOnly);
    };
    for (actions, name, world) in [
        (
            "Adopt",
            "a writable primary needs one replica",
            writable().with(without_db3),
        ),
        (
            "",
            "it may have been deposed",
            writable().with(without_db3).with(|w| w.agent("db2").source = None),
        ),
        ("Adopt", "a fenced primary has everything", fenced()),
        ("", "a missing member may have more", fenced().with(without_db3)),
        (
            "",
            "an operator has made it read-only",
            fenced().with(manually_read_only),
        ),
        (
            "",
            "a member has more",
            fenced().with(|w| w.agent("db3").executed = gtids(1_000_000)),
        ),
        (
            "",
            "a member is writable",
            fenced().with(|w| w.agent("db3").writable = true),
        ),
    ] {
        case(Rule::RestoreTopology, "waiting_for_adoption", actions, name, world);
    }
    case(
        Rule::AwaitAdoption,
        "waiting_for_adoption",
        "",
        "a replica restores nothing",
        replica().with(emptied),
    );
}

fn replaced_server(case: Add<'_>) {
    for (start, managed) in [(replica(), false), (replica(), true), (primary(), true)] {
        let world = |answers: Option<bool>| {
            start.clone().with(|w| {
                (w.facts().server_uuid, w.facts().super_read_only, w.facts().read_only) = (uuid("db9"), false, false);
                (w.view.config.managed, w.view.server.advertised) = (managed, answers.map(|it| (uuid("db9"), it)));
            })
        };
        assert!(!world(None).step().heartbeat_write, "a lease covers an unknown server");
        let reason = if start.view.lease.is_some() {
            "lease_lost"
        } else {
            "writable_without_lease"
        };
        case(
            Rule::WritableNonMember,
            "not_member",
            "",
            "an unknown server behind the socket",
            world(None),
        );
        case(
            Rule::WritableNonMember,
            "not_member",
            "Refuse",
            "it is somebody else's",
            world(Some(false)),
        );
        case(
            Rule::WritableWithoutLease,
            reason,
            "Fence",
            "it answers at the member's address",
            world(Some(true)),
        );
    }
}
