//! A primary whose commits stop waiting for acknowledgements (`docs/internals/protocol.md#bypassed-semi-sync`).

use mysql_ha_core::model::records::{Bypass, DurabilityMode};

use super::plan::Plan;
use super::script::run;
use super::world::World;

/// Longer than a lease TTL, a failsafe window and an election together.
const FAILOVER_TIME: u64 = 6_000;

type Fault = fn(&mut World);

/// The ways in which the primary is lost, or loses the others.
const FAULTS: [Fault; 5] = [
    |world| world.isolate(0),
    |world| world.hosts[0].network_cut = true,
    |world| world.cut_zookeeper(0),
    |world| world.crash_mysqld(0),
    |world| world.cut_power(0),
];

fn plan() -> Plan {
    Plan::three_hosts(DurabilityMode::Lossless)
}

impl World {
    /// Makes the commits of db1 stop waiting. With `renames_log`, the cause is a rotation that its replicas can see.
    fn bypass_semi_sync(&mut self, renames_log: bool) {
        self.run_until("no commit waits", |world| world.servers[0].waiting.is_empty());
        let server = &mut self.servers[0];
        server.skips_waits = true;
        if renames_log {
            server.renamed_at = Some(server.log.len());
        }
    }

    fn recorded_bypass(&self) -> Option<Bypass> {
        self.topology()?.durability.bypass
    }

    /// Injects `fault`, and leaves the others time to fail over. The invariants are checked meanwhile.
    fn lose_primary(&mut self, fault: Fault) {
        fault(self);
        self.run_for(FAILOVER_TIME);
        self.reconnect(0);
    }
}

#[test]
fn bypass_is_recorded_repaired_and_forgotten() {
    run(plan, |world| {
        let epoch = world.epoch();
        world.bypass_semi_sync(true);
        world.run_until("the bypass is recorded", |world| {
            world.recorded_bypass() == Some(Bypass::NoWait)
        });
        world.run_until("the cluster is protected again", World::is_adopted);
        assert_eq!((world.recorded_bypass(), world.epoch()), (None, epoch));
        assert!(!world.servers[0].skips_waits);

        world.run_for(1_000);
        world.isolate(0);
        world.run_until("a replica is promoted", |world| world.primary().is_some_and(|p| p != 0));
        world.reconnect(0);
    });
}

/// The primary may have no time to report anything.
#[test]
fn no_write_is_lost_once_the_replicas_have_the_new_log() {
    for fault in FAULTS {
        for delay in [0, 150, 600] {
            run(plan, |world| {
                world.bypass_semi_sync(true);
                world.run_until("a replica has the new log", |world| {
                    let channel = world.servers[1].channel.as_ref();
                    channel.is_some_and(|channel| channel.has_renamed_log)
                });
                world.run_for(delay);
                world.lose_primary(fault);
            });
        }
    }
}

#[test]
fn no_write_is_lost_once_the_primary_has_recorded_a_cause_that_nobody_else_can_see() {
    for fault in FAULTS {
        run(plan, |world| {
            world.bypass_semi_sync(false);
            world.run_until("the bypass is recorded", |world| world.recorded_bypass().is_some());
            world.lose_primary(fault);
        });
    }
}

#[test]
fn bypass_that_survives_a_reset_ends_the_failsafe_and_blocks_the_failover() {
    run(plan, |world| {
        let epoch = world.epoch();
        world.servers[0].ignores_resets = true;
        world.bypass_semi_sync(false);
        world.run_for(3_000);
        world.isolate(0);
        world.run_until("db1 is fenced", |world| !world.servers[0].accepts());
        world.assert_for(FAILOVER_TIME, "nobody is promoted", |world| world.epoch() == epoch);
        world.reconnect(0);
    });
}

#[test]
fn switchover_ends_a_bypass_that_survives_a_reset() {
    run(plan, |world| {
        world.servers[0].ignores_resets = true;
        world.bypass_semi_sync(false);
        world.run_for(3_000);
        assert_eq!(world.recorded_bypass(), Some(Bypass::NoWait));

        world.ask_for_a_switchover(1);
        world.run_until("db2 is a protected primary", |world| {
            let is_protected = world.topology().is_some_and(|it| it.durability.is_enforced());
            world.primary() == Some(1) && is_protected
        });
    });
}

/// The agent switches semi-sync on again at once, but that does not bring the released commits to a replica.
#[test]
fn commits_that_an_operator_releases_block_the_failover() {
    run(plan, |world| {
        world.hosts[0].network_cut = true;
        world.run_until("a client waits", |world| {
            world.servers[0].waiting.iter().any(|commit| commit.client)
        });
        for tx in world.servers[0].wait_for(0) {
            world.acknowledge(0, tx);
        }

        world.run_until("the bypass is recorded", |world| {
            world.recorded_bypass() == Some(Bypass::SwitchedOff)
        });
        world.run_until("semi-sync is on", |world| world.servers[0].acknowledgements > 0);
        world.lose_primary(|world| world.cut_power(0));
    });
}

#[test]
fn releasing_commits_again_and_again_does_not_put_off_degrading() {
    run(plan, |world| {
        world.hosts[0].network_cut = true;
        let is_async = |world: &World| world.topology().is_some_and(|it| !it.durability.requires_acks());

        // Undisturbed, the primary degrades after 2 s.
        for _ in 0..5 {
            world.run_for(1_500);
            if is_async(world) {
                break;
            }
            for tx in world.servers[0].wait_for(0) {
                world.acknowledge(0, tx);
            }
        }
        assert!(is_async(world));
        world.reconnect(0);
    });
}
