//! Decides whether to switch over before this host or its mysqld shuts down. `handover` and `prestop` run unattended,
//! so they respect `failover.mode` and a pause.

use super::plan::Plan;
use crate::config::Config;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Why there is no switchover.
#[derive(Debug, PartialEq)]
pub(super) enum Stay {
    /// Another server is the primary. Only this is a success, or `handover && reboot` would take the primary down.
    NotPrimary,
    Refused(Message),
}

/// Returns the reason for not switching over. `None` means that `plan` may be executed, unless it is itself refused.
pub(super) fn reason_to_stay(config: &Config, snapshot: &ClusterSnapshot, plan: &Plan) -> Option<Stay> {
    let name = &config.name;
    let topology = snapshot.topology.record();

    // Without a topology the primary is unknown, so do not report success.
    let primary = topology.and_then(|topology| topology.primary.as_ref());
    if primary.is_some_and(|primary| primary != name) {
        return Some(Stay::NotPrimary);
    }

    if config.failover.mode != Mode::Automatic {
        let why = Message::new("failover.mode does not allow an automatic switchover");
        return Some(Stay::Refused(why.with_hint("mysql-ha-agent promote")));
    }

    if snapshot.lease.record().is_some_and(|lease| lease.paused.is_some()) {
        let why = Message::new("automatic role changes are paused").with_hint("mysql-ha-agent resume");
        return Some(Stay::Refused(why));
    }

    // This server may be about to be promoted.
    if topology.is_some() && primary.is_none() {
        let why = Message::new("the cluster has no primary").with_hint("check 'mysql-ha-agent status' and try again");
        return Some(Stay::Refused(why));
    }

    // The request would be a manual promotion, which bypasses the cooldown and `failover.max_lag`. It could lose writes
    // without an operator's consent.
    if plan.after_loss {
        let why = format!("{name} cannot hand over: mysqld or the agent is not responding");
        return Some(Stay::Refused(why.into()));
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::promote::plan;
    use crate::operations::tests::{seen, switched};
    use mysql_ha_core::model::snapshot::Node;

    /// Evaluates `reason_to_stay` on `host` with the given `failover.mode`.
    fn skip_reason(host: &str, mode: &str, snapshot: &ClusterSnapshot) -> Option<Stay> {
        let text = format!(
            "cluster: c\nname: {host}\nzookeeper: {{hosts: ['zk1:2181']}}\n\
             failover: {{durability: async, mode: {mode}}}\n\
             mysql: {{socket: /s, user: a, password: b, advertise: 'db:3306', replication: {{user: r, password: s}}}}\n"
        );
        let config = crate::config::parse(&text, "agent.yaml", &|_| None).unwrap();
        let node = crate::agent::run::node_config(&config, "test", false).unwrap();
        reason_to_stay(&config, snapshot, &plan(&node, snapshot, Default::default()))
    }

    fn is_refused(reason: Option<Stay>, part: &str) -> bool {
        matches!(reason, Some(Stay::Refused(why)) if why.to_string().contains(part))
    }

    #[test]
    fn handover_requires_automatic_mode_and_no_pause() {
        let mut snapshot = switched("following");
        assert_eq!(skip_reason("db2", "automatic", &snapshot), None);
        assert_eq!(
            skip_reason("db2", "automatic", &ClusterSnapshot::default()),
            None,
            "without a topology, the plan refuses"
        );
        assert_eq!(
            skip_reason("db1", "automatic", &snapshot),
            Some(Stay::NotPrimary),
            "is not the primary"
        );
        assert!(is_refused(skip_reason("db2", "manual", &snapshot), "failover.mode"));
        let mut changing = snapshot.clone();
        let Node::Present(topology) = &mut changing.topology else {
            unreachable!("made up above")
        };
        topology.record.primary = None;
        assert!(
            is_refused(skip_reason("db1", "automatic", &changing), "try again"),
            "it may be about to be the primary"
        );
        let lease = serde_json::json!({
            "name": "db2", "epoch": 2, "sequence": 7, "ttl_ms": 3_600_000, "opened": true, "paused": "a pause",
        });
        snapshot.lease = Node::Present(seen(serde_json::from_value(lease).unwrap()));
        assert!(is_refused(skip_reason("db2", "automatic", &snapshot), "paused"));
    }

    #[test]
    fn unresponsive_server_is_left_to_the_agents() {
        let mut snapshot = switched("following");
        snapshot
            .agents
            .get_mut("db2")
            .unwrap()
            .record
            .server
            .as_mut()
            .unwrap()
            .healthy = false;
        assert!(is_refused(
            skip_reason("db2", "automatic", &snapshot),
            "cannot hand over"
        ));
    }
}
