//! Derives the core's [`NodeConfig`] from the configuration file.

use std::path::Path;
use std::time::Duration;

use crate::config::Config;
use crate::os::clock;
use mysql_ha_core::model::node_config::{NodeConfig, Policy};

/// Returns this agent's identity and policy, as the core needs them. `instance` identifies the process, and `managed`
/// is whether the cluster has adopted the server.
///
/// # Errors
/// The host's boot id cannot be read.
pub fn node_config(config: &Config, instance: &str, managed: bool) -> std::io::Result<NodeConfig> {
    let boot_id = clock::boot_id()?;
    let home = directory_id(&config.state_dir);
    Ok(configured(config, &boot_id, home, instance, managed))
}

/// Builds [`NodeConfig`] from the configuration. Startup and reload both use this, so a reload cannot miss a key. The
/// other arguments are fixed for the process lifetime.
fn configured(config: &Config, boot_id: &str, home: Option<String>, instance: &str, managed: bool) -> NodeConfig {
    NodeConfig {
        cluster: config.cluster.clone(),
        name: config.name.clone(),
        address: config.mysql.advertise.to_string(),
        zone: config.zone.clone(),
        tags: config.tags.clone(),
        boot_id: boot_id.to_owned(),
        home,
        instance: instance.to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        mode: config.failover.mode,
        cooldown: config.failover.cooldown,
        priority: config.failover.priority,
        durability: config.failover.durability,
        sync_replicas: config.failover.sync_replicas,
        max_lag: config.failover.max_lag,
        catch_up_timeout: config.failover.catch_up_timeout,
        max_catch_up: config.flow_control.max_catch_up,
        renew_interval: config.zookeeper.renew_interval,
        op_timeout: config.zookeeper.op_timeout,
        fencing_budget: config.fencing.budget,
        kill_connections: config.fencing.kill_connections,
        heartbeat_interval: config.heartbeat.interval,
        heartbeat_timeout: config.heartbeat.timeout,
        replication_user: config.mysql.replication.user.clone(),
        encrypts_replication: config.mysql.replication.tls != Some(false),
        failsafe: config.failover.failsafe,
        fast_takeover: config.failover.fast_takeover,
        non_sync: !config.replica.sync,
        replica_source: config.replica.source.clone(),
        degrade: Policy {
            period: match config.degrade.check_period {
                Duration::ZERO => config.heartbeat.interval * 2,
                period => period,
            },
            times: match config.degrade.allow_times {
                0 => None,
                times => Some(times),
            },
        },
        rejoin: config.rejoin.policy,
        service_unit: config.mysql.service_unit.clone(),
        pre_promote: config.hooks.pre_promote.is_some(),
        demotion_hooks: config.hooks.pre_demote.is_some() || config.hooks.switchover_aborted.is_some(),
        drain_timeout: config.switchover.drain_timeout,
        managed,
    }
}

/// Rebuilds `node` from the configuration in effect after a reload ([`Config::reloaded`]).
pub(super) fn reconfigured(node: &NodeConfig, config: &Config) -> NodeConfig {
    configured(config, &node.boot_id, node.home.clone(), &node.instance, node.managed)
}

/// Identifies the directory by device and inode, because two agents may spell its path differently.
fn directory_id(state_dir: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;
    let found = std::fs::metadata(state_dir).ok()?;
    Some(format!("{:x}:{:x}", found.dev(), found.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets each key to a non-default value.
    #[test]
    fn every_reloadable_key_reaches_the_controller() {
        let least = "cluster: orders\nname: db1\nzookeeper: {hosts: ['zk1:2181'], session_timeout: 4s}\n\
                     mysql: {user: agent, password: a, advertise: 'db1:3306', \
                     replication: {user: repl, password: b}}\n";
        let read = |more: &str| {
            let failover = if more.contains("failover: {") {
                ""
            } else {
                "failover: {durability: lossless}\n"
            };
            crate::config::parse(&format!("{least}{failover}{more}"), "agent.yaml", &|_| None).unwrap()
        };
        let before = read("");
        let running = node_config(&before, "instance", true).unwrap();
        for more in [
            "failover: {durability: async}",
            "failover: {durability: lossless, sync_replicas: 2}",
            "failover: {durability: lossless, priority: 7}",
            "failover: {durability: lossless, max_lag: 7s}",
            "failover: {durability: lossless, catch_up_timeout: 7s}",
            "degrade: {check_period: 7s}",
            "degrade: {allow_times: 7}",
            "fencing: {kill_connections: false}",
            "tags: {rack: seven}",
            "hooks: {pre_promote: /bin/true}",
            "hooks: {pre_demote: /bin/true}",
            "switchover: {drain_timeout: 7s}",
            "flow_control: {max_catch_up: 7s}",
            "replica: {sync: false}",
            "replica: {sync: false, source: db2}",
        ] {
            let next = read(more);
            let applied = reconfigured(&running, &before.reloaded(&next));
            assert_eq!(
                before.reload_differences(&next).needs_restart,
                Vec::<String>::new(),
                "{more}"
            );
            assert_ne!(applied, running, "{more} is not applied");
            assert_eq!(applied, node_config(&next, "instance", true).unwrap(), "{more}");
        }
        // A key that needs a restart keeps its value, even if a reloadable key changes with it.
        let next = read("failover: {durability: lossless, mode: manual, priority: 7}");
        let applied = reconfigured(&running, &before.reloaded(&next));
        assert_eq!((applied.mode, applied.priority), (running.mode, 7));
    }
}
