//! Recreating a lost `topology` with `bootstrap`.

use fixtures::world::{World, gtids, vacant};
use mysql_ha_core::admin::bootstrap::first;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::records::{DurabilityMode, Mode, Topology};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::model::voting::VotingRules;

/// db2's view: all servers are read-only and `topology` is missing.
fn lost() -> World {
    vacant().with(|w| {
        w.view.snapshot.topology = Node::Absent;
        w.lease().name = "db2".into();
        w.agent("db1").writable = false;
        w.agent("db3").source.as_mut().unwrap().io_running = false;
    })
}

fn bootstrapped(world: &mut World) -> Result<Topology, String> {
    let mut candidate = world.view.config.clone();
    (candidate.mode, candidate.priority) = (Mode::Automatic, 100);
    (candidate.durability, candidate.sync_replicas) = (DurabilityMode::Lossless, 1);
    let facts = world.facts().clone();
    first(&candidate, &world.view.snapshot, &facts, Wall::default()).map_err(|why| why.to_string())
}

/// The agent and the guard would immediately fence a server that was made writable manually.
#[test]
fn all_read_only_servers_get_a_bootstrap_hint() {
    let decision = lost().step();
    assert_eq!(decision.rule, Rule::AwaitAdoption);
    let detail = decision.outcome.detail.to_string();
    assert!(
        detail.contains("'mysql-ha-agent bootstrap'") && !detail.contains("read_only=OFF"),
        "{detail}"
    );
}

#[test]
fn last_writer_suffices_only_in_the_incarnation_that_has_its_data() {
    let topology = bootstrapped(&mut lost()).unwrap();
    assert_eq!((topology.last_writer.as_deref(), topology.epoch), (Some("db2"), 8));
    assert!(topology.durability.retains_acked_writes("db2", "boot"));
    let incarnation = |incarnation: &str| {
        let incarnation = incarnation.to_owned();
        lost().with(move |w| w.agent("db2").incarnation = incarnation)
    };
    let cloned = bootstrapped(&mut incarnation("boot+2")).unwrap().durability;
    assert!(
        cloned.retains_acked_writes("db2", "boot+2") && cloned.retains_acked_writes("db2", "next boot+2"),
        "{cloned:?}"
    );
    assert!(
        !cloned.retains_acked_writes("db2", "boot+3") && !cloned.retains_acked_writes("db2", "boot"),
        "{cloned:?}"
    );
    let unsynced = bootstrapped(&mut incarnation("boot+2").with(|w| w.facts().synced_commits = false))
        .unwrap()
        .durability;
    assert!(
        unsynced.retains_acked_writes("db2", "boot+2") && !unsynced.retains_acked_writes("db2", "next boot+2"),
        "{unsynced:?}"
    );
}

/// This holds whether or not the lease was released, even if no running agent has the transactions.
#[test]
fn bootstrap_never_drops_acknowledged_writes() {
    for released in [true, false] {
        let mut behind = lost().with(|w| {
            w.lease().released = released;
            w.lease().watermark = gtids(12);
            w.view.snapshot.agents.retain(|name, _| name == "db2");
        });
        let refused = bootstrapped(&mut behind).unwrap_err();
        assert!(refused.contains("lacks 3 transaction"), "{refused}");
        assert!(bootstrapped(&mut behind.with(|w| w.facts().executed = gtids(12))).is_ok());
    }
}

#[test]
fn bootstrap_never_replaces_another_primary() {
    let refused = |change: fn(&mut World), why: &str| {
        let refused = bootstrapped(&mut lost().with(change)).unwrap_err();
        assert!(refused.contains(why), "{refused}");
    };
    refused(|w| w.agent("db3").writable = true, "db3 is writable");
    refused(|w| w.agent("db3").executed = gtids(12), "db3 has 3 transaction");
    refused(|w| w.channel().io = IoThread::Yes, "still running");
    refused(|w| drop(w.view.snapshot.agents.remove("db2")), "agent is not running");
    refused(
        |w| (w.lease().name, w.lease().writes_enabled, w.lease().released) = ("db3".into(), true, false),
        "db3 has not released",
    );
}
