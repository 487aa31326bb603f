//! Which replicas get reads, in `topology` and from `/replica`.

use std::time::Duration;

use fixtures::world::{World, gtids, primary, replica};
use mysql_ha_core::model::action::{Action, Op, Record};
use mysql_ha_core::model::records::{Freshness, MemberState};
use mysql_ha_core::report::health_checks::{HealthCheck, LoopSnapshot, ReplicaFilter};

use super::scenarios::exited;

fn lags(world: &mut World, name: &str, seconds: u64) {
    let server = world.agent(name);
    server.freshness = Freshness::Behind;
    server.lag_ms = Some(seconds * 1000);
}

/// Steps, applies any change of `topology`, and returns the replicas with reads.
fn readers(world: &mut World) -> Vec<String> {
    for action in world.step().outcome.actions {
        let Action::Write(write) = action else { continue };
        for op in write.ops {
            if let Op::Set(_, Record::Topology(topology), _) = op {
                *world.topology() = *topology;
            }
        }
    }

    let members = world.topology().members.iter();
    let readers = members.filter(|(_, member)| member.state == MemberState::Read);
    readers.map(|(name, _)| name.clone()).collect()
}

#[test]
fn a_replica_loses_its_reads_after_a_minute_and_regains_them_when_it_has_caught_up() {
    let mut world = primary();
    lags(&mut world, "db3", 60);
    assert_eq!(readers(&mut world), ["db2", "db3"]);
    lags(&mut world, "db3", 61);
    assert_eq!(readers(&mut world), ["db2"]);
    lags(&mut world, "db3", 30);
    assert_eq!(readers(&mut world), ["db2"]);
    world.agent("db3").freshness = Freshness::CaughtUp;
    assert_eq!(readers(&mut world), ["db2", "db3"]);
}

#[test]
fn the_freshest_replicas_serve_reads_during_an_election() {
    let during_election = |lag_of_db2: Option<u64>, lag_of_db3| {
        let mut world = primary();
        if let Some(seconds) = lag_of_db2 {
            lags(&mut world, "db2", seconds);
        }
        lags(&mut world, "db3", lag_of_db3);
        assert_eq!(readers(&mut world).len(), usize::from(lag_of_db2.is_none()));

        exited(&mut world);
        readers(&mut world)
    };
    assert_eq!(during_election(None, 100), ["db2"]);
    assert_eq!(during_election(Some(90), 100), ["db2", "db3"]);
    assert_eq!(during_election(Some(900), 100), ["db3"]);
}

fn is_offered(mut world: World) -> bool {
    let last_cycle = LoopSnapshot {
        decision: world.step(),
        view: world.view.clone(),
        at: world.now,
        cooldown: None,
    };
    let check = HealthCheck {
        last_cycle: &last_cycle,
        server: &world.view.server,
        now: world.now,
    };
    check.replicates(&ReplicaFilter::default()).is_ok()
}

#[test]
fn the_health_check_follows_the_same_rule() {
    let behind = |seconds| {
        replica().with(|w| {
            w.lease().watermark = gtids(999);
            w.facts().heartbeat_age = Some(Duration::from_secs(seconds));
        })
    };
    assert!(is_offered(behind(50)) && !is_offered(behind(70)));

    let alone = behind(70).with(|w| {
        w.topology().primary = None;
        w.view.snapshot.agents.retain(|name, _| name == "db2");
    });
    assert!(is_offered(alone));

    // The heartbeats have stopped, so nothing fresher can exist.
    let idle = replica().with(|w| w.facts().heartbeat_age = Some(Duration::from_secs(70)));
    assert!(is_offered(idle));
    assert!(!is_offered(
        replica().with(|w| w.channel().delay = Duration::from_secs(5))
    ));
}
