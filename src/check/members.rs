//! Rules that involve other members: names, UUIDs, accounts, blocked writes and failover readiness.

use super::report::{QUERY_TIMEOUT, Report, Verdict};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::actions::accounts;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::peer;
use crate::operations::session::{self, Tree};
use mysql_ha_core::eligibility::non_sync;
use mysql_ha_core::findings::{self, UNIQUE_NAME};
use mysql_ha_core::model::facts::{IoThread, ServerFacts};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::{AgentRecord, DurabilityMode, Mode, ServerRecord};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::readiness::{self, Readiness};
use mysql_ha_core::report::status;

/// Returns whether `agent` runs on this host. Compares `state_dir` (`home`) as well as the boot id, because containers
/// on one host share the boot id.
fn is_local_agent(node: &NodeConfig, agent: &AgentRecord) -> bool {
    agent.boot_id == node.boot_id && agent.home == node.home
}

/// Returns the records of all registered agents.
fn agents(snapshot: &ClusterSnapshot) -> impl Iterator<Item = &AgentRecord> + Clone {
    snapshot.agents.values().map(|agent| &agent.record)
}

/// Returns whether `agent` reports that its server has this UUID.
fn manages_server(agent: &AgentRecord, server_uuid: &str) -> bool {
    agent
        .server
        .as_ref()
        .is_some_and(|server| server.server_uuid == server_uuid)
}

/// Checks that the configured `name` belongs to this server. This catches a configuration copied from another host.
pub(super) fn name(node: &NodeConfig, report: &mut Report, snapshot: &ClusterSnapshot, server_uuid: &str) {
    const RULE: &str = "name";
    let name = &node.name;

    let renamed = agents(snapshot)
        .find(|agent| agent.name != *name && is_local_agent(node, agent) && manages_server(agent, server_uuid));
    if let Some(agent) = renamed {
        let old_name = &agent.name;
        let message = format!("this host's agent is running as {old_name}, but the configured name is {name}");
        let hint = format!("set name: {old_name} again, or restart the agent to apply the new name");
        return report.fail(RULE, message, &hint);
    }

    if let Some(agent) = agents(snapshot).find(|agent| agent.name == *name) {
        let address = &agent.address;
        if !is_local_agent(node, agent) {
            if let Some(duplicate) = findings::duplicate_name(snapshot, name, server_uuid) {
                return report.found(RULE, Verdict::Fail, duplicate);
            }

            let message = format!(
                "an agent named {name} ({address}) is registered from another host, another state_dir or a \
                 previous boot"
            );
            let hint = format!("if this outlasts the session timeout, {UNIQUE_NAME}");
            return report.warn(RULE, message, &hint);
        }

        if *address != node.address {
            let message = format!(
                "the running agent has mysql.advertise {address}, but {} is configured",
                node.address
            );
            return report.warn(RULE, message, "restart the agent to apply the new address");
        }
    } else if let Some(topology) = snapshot.topology.record()
        && let Some(member) = topology.members.get(name)
        && member.server_uuid != server_uuid
        && member.address != node.address
    {
        let owner = format!("{}, server_uuid {}", member.address, member.server_uuid);
        let message = format!("the name {name} belongs to another server ({owner}) whose agent is down");
        let hint = format!("unless this host replaces that server, {UNIQUE_NAME}");
        return report.warn(RULE, message, &hint);
    }

    report.pass(RULE, format!("the name {name} is unique"));
}

/// Checks that `mysql.advertise` reaches this server. A mistake would otherwise go unnoticed until others use it.
pub(super) async fn advertise(
    config: &Config,
    report: &mut Report,
    snapshot: Option<&ClusterSnapshot>,
    facts: &ServerFacts,
) {
    let address = config.mysql.advertise.to_string();
    let Ok(target) = own_target(config).at(&address) else {
        return;
    };

    let reached_uuid = peer::gtids(&target, QUERY_TIMEOUT)
        .await
        .map(|remote| remote.state.uuid);
    let (verdict, message, hint) = advertise_verdict(&address, reached_uuid, snapshot, &facts.server_uuid);
    report.add("advertise", verdict, message, hint);
}

/// Returns the verdict, the message and the hint for `mysql.advertise`, given the `server_uuid` found at `address`.
fn advertise_verdict(
    address: &str,
    reached_uuid: Result<String, MysqlError>,
    snapshot: Option<&ClusterSnapshot>,
    local_uuid: &str,
) -> (Verdict, Message, &'static str) {
    let reached_uuid = match reached_uuid {
        Ok(uuid) => uuid,
        Err(error) => {
            let message = error.message().context("cannot verify mysql.advertise from this host");
            let hint = "check mysql.advertise, bind_address, the firewall and the account's host pattern; behind \
                NAT, test from another host";
            return (Verdict::Warn, message, hint);
        }
    };

    if reached_uuid == local_uuid {
        let message = format!("mysql.advertise {address} points to this server");
        return (Verdict::Pass, message.into(), "");
    }

    let owner = snapshot.and_then(|snapshot| agents(snapshot).find(|agent| manages_server(agent, &reached_uuid)));
    let other_server = match owner {
        Some(agent) => format!("{}'s server", agent.name),
        None => format!("server {reached_uuid}"),
    };
    let message = format!("mysql.advertise {address} points to {other_server} instead of this server");
    let hint = "correct mysql.advertise or mysql.socket, then restart the agent";
    (Verdict::Fail, message.into(), hint)
}

/// Checks that the primary's heartbeat commits. If it waits, so do client writes.
pub(super) fn writes_finish(report: &mut Report, snapshot: &ClusterSnapshot, server_uuid: &str) {
    const RULE: &str = "writes-finish";
    const HINT: &str =
        "restore a semi-sync replica (see degrade.*), kill the lock's holder, or remove the error's cause";

    let Some(primary) = local_healthy_primary(snapshot, server_uuid) else {
        return;
    };
    match primary.blocked.clone() {
        None => report.pass(RULE, "heartbeat writes on the primary succeed"),
        Some(cause) => report.fail(RULE, cause.context("the heartbeat on the primary is blocked"), HINT),
    }
}

/// Returns what the primary's agent reports about its server, or `None` unless that is this server and is healthy.
fn local_healthy_primary<'a>(snapshot: &'a ClusterSnapshot, local_uuid: &str) -> Option<&'a ServerRecord> {
    let primary = snapshot.topology.record()?.primary.as_ref()?;
    let server = snapshot.agents.get(primary)?.record.server.as_ref()?;

    // Other rules report an unhealthy server.
    if server.server_uuid != local_uuid || !server.healthy {
        return None;
    }
    Some(server)
}

/// Checks failover readiness as `status` does. The `topology` rule reports a missing primary.
pub(super) async fn failover_ready(node: &NodeConfig, report: &mut Report, tree: &mut Tree) {
    const RULE: &str = "failover-ready";
    let status = session::status(tree, node).await;
    if status.primary.is_none() {
        return;
    }
    let Some(forecast) = status.failover else {
        return;
    };

    // Do not warn about a cooldown, which expires, or about a mode that the operator chose.
    let expected = forecast.is_one_of(&[Readiness::Cooldown, Readiness::NotAutomatic]) || node.mode == Mode::Observe;
    if expected {
        return report.pass(RULE, forecast.text);
    }

    match forecast.finding() {
        None => report.pass(RULE, forecast.text),
        Some(slow) if forecast.ready => report.found(RULE, Verdict::Warn, slow.and(forecast.describe_estimate())),
        Some(not_ready) => {
            let hint = "see 'mysql-ha-agent status' and 'promote --dry-run'; if paused, run 'resume'";
            report.warn(RULE, not_ready, hint);
        }
    }
}

/// Warns about semi-sync replicas outside the sync set. Fails while the primary's ack count does not cover them.
pub(super) fn semi_sync_replicas(report: &mut Report, snapshot: &ClusterSnapshot) {
    let exposed = readiness::unmanaged_on_primary(snapshot).is_some_and(|replicas| !replicas.protected);
    let verdict = if exposed { Verdict::Fail } else { Verdict::Warn };
    let unmanaged = Message::merge(status::unmanaged_replicas(snapshot));
    report.found_or_pass(
        "semi-sync-replicas",
        verdict,
        unmanaged,
        "no semi-sync replicas reported outside the sync set",
    );
}

/// Checks that the replication threads run and use GTID auto-positioning.
pub(super) fn replication_threads(report: &mut Report, facts: &ServerFacts) {
    // A writable server's channel is a leftover that the agent removes. Do not advise starting it.
    if facts.writable() {
        return;
    }
    let Some(channel) = &facts.channel else {
        return;
    };

    let io_running = channel.io == IoThread::Yes;
    let io_state = if channel.io == IoThread::Connecting {
        "is connecting"
    } else {
        "is not running"
    };
    let io_problem = thread_problem(io_running, &format!("the IO thread {io_state}"), &channel.io_error);
    let applier_problem = thread_problem(channel.sql_running, "the applier is not running", &channel.sql_error);

    let message = format!("the source is {}{io_problem}{applier_problem}", channel.source);
    let hint = if channel.sql_running {
        "run 'mysql-ha-agent status' for the cause; the agent stops the IO thread during an election"
    } else {
        "fix any error in SHOW REPLICA STATUS, then run START REPLICA SQL_THREAD"
    };
    report.must("replication", io_running && channel.sql_running, message, hint);

    report.must(
        "auto-position",
        channel.auto_position,
        format!("SOURCE_AUTO_POSITION={}", u8::from(channel.auto_position)),
        "STOP REPLICA; CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION=1; START REPLICA",
    );
}

/// Returns `problem` and the thread's last error as a clause to append, or nothing if the thread runs.
fn thread_problem(running: bool, problem: &str, error: &str) -> String {
    if running {
        String::new()
    } else if error.is_empty() {
        format!("; {problem}")
    } else {
        format!("; {problem}: {error}")
    }
}

/// Warns about a read-only server without a replication channel while another server is the primary. This is typically
/// an old primary with errant transactions.
pub(super) fn missing_source(report: &mut Report, snapshot: &ClusterSnapshot, facts: &ServerFacts) {
    let Some((primary, _)) = primary_to_rejoin(snapshot, facts) else {
        return;
    };
    report.warn(
        "replication",
        format!("no replication source is configured; the primary is {primary}"),
        "check 'mysql-ha-agent status', then run 'mysql-ha-agent rejoin' on this host",
    );
}

/// Returns the primary's name and address if that is another server, and this one is read-only and has no source.
fn primary_to_rejoin<'a>(snapshot: &'a ClusterSnapshot, facts: &ServerFacts) -> Option<(&'a str, &'a str)> {
    if facts.writable() || facts.channel.is_some() {
        return None;
    }

    let topology = snapshot.topology.record()?;
    let name = topology.primary.as_ref()?;
    let primary = topology.members.get(name)?;
    if primary.server_uuid == facts.server_uuid {
        return None;
    }
    Some((name, &primary.address))
}

/// Checks a replica for errant transactions relative to its source, or to the primary if it has none or cascades.
/// `facts` were read first, so new commits do not look errant.
pub(super) async fn errant_transactions(
    config: &Config,
    report: &mut Report,
    snapshot: Option<&ClusterSnapshot>,
    facts: &ServerFacts,
) {
    const RULE: &str = "own-transactions";

    // A standby receives any server's GTIDs ahead of its source's `gtid_executed`, so use the agent's comparison.
    if let Some(snapshot) = snapshot
        && let Some(topology) = snapshot.topology.record()
        && topology.standby().is_some()
    {
        let server = snapshot
            .agents
            .get(&config.name)
            .and_then(|agent| agent.record.server.as_ref());
        let errant = server.map(|server| server.errant.count()).unwrap_or_default();
        let message = format!("errant transactions: {errant}");
        return report.must(RULE, errant == 0, message, "see 'mysql-ha-agent status'");
    }

    let Some(source) = reference_address(config, snapshot, facts) else {
        return;
    };
    let Ok(target) = own_target(config).at(source) else {
        return;
    };
    let remote = match peer::gtids(&target, QUERY_TIMEOUT).await {
        Ok(remote) => remote,
        Err(error) => {
            let message = error
                .message()
                .map_text(|cause| format!("cannot read gtid_executed from {cause}"));
            let hint = if error.is_unanswered() {
                "check that the source is running and reachable"
            } else {
                "mysql.user needs the same password and privileges on every server (packaging/grants.sql)"
            };
            return report.warn(RULE, message, hint);
        }
    };

    // Ignore the source's own GTIDs: a replica receives them before the source finishes committing.
    let errant = facts
        .received()
        .subtract(&remote.executed)
        .of_others(&remote.state.uuid);
    if errant.is_empty() {
        return report.pass(RULE, format!("no errant transactions relative to {source}"));
    }

    let alternative = "only if no rows changed, you can instead inject each GTID on the primary: \
        SET GTID_NEXT='UUID:NUMBER'; BEGIN; COMMIT; SET GTID_NEXT='AUTOMATIC'";
    let finding = findings::errant(&errant, &config.name, source)
        .and("this server cannot be promoted")
        .with_hint(alternative);
    report.found(RULE, Verdict::Warn, finding);
}

/// Returns the address of the server against which to look for errant transactions, which is usually the source.
/// `None` if this server is writable, or there is no other server to compare it with.
fn reference_address<'a>(
    config: &Config,
    snapshot: Option<&'a ClusterSnapshot>,
    facts: &'a ServerFacts,
) -> Option<&'a str> {
    if facts.writable() {
        return None;
    }
    let Some(channel) = &facts.channel else {
        let (_, primary_address) = primary_to_rejoin(snapshot?, facts)?;
        return Some(primary_address);
    };

    // A cascading replica can be ahead of its source, or share its errant transactions.
    if config.replica.source.is_some()
        && let Some(snapshot) = snapshot
        && let Some(topology) = snapshot.topology.record()
        && let Some(primary_name) = &topology.primary
        && let Some(primary) = topology.members.get(primary_name)
    {
        return Some(&primary.address);
    }
    Some(&channel.source)
}

/// Checks that `replica.source` names a member and closes no cycle.
pub(super) fn replica_source(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot) {
    let Some(source) = &config.replica.source else { return };
    let invalid = non_sync::invalid_source(snapshot, &config.name, source);
    report.found_or_pass("replica-source", Verdict::Fail, invalid, "replica.source is valid");
}

/// Warns if another host uses our replication account. In `lossless` mode, eviction needs one account for each host.
pub(super) fn replication_accounts(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot) {
    const RULE: &str = "own-replication-account";
    if config.failover.durability != DurabilityMode::Lossless {
        return;
    }

    let user = &config.mysql.replication.user;
    let sharing: Vec<&str> = agents(snapshot)
        .filter(|agent| agent.name != config.name && agent.replication_user == *user)
        .map(|agent| agent.name.as_str())
        .collect();
    if sharing.is_empty() {
        return report.pass(RULE, format!("no other host uses the replication account '{user}'"));
    }

    let message = format!(
        "replication account '{user}' is shared with {}: a failed host cannot be evicted and may block failover",
        sharing.join(", ")
    );
    let hint = "create one account per host (packaging/grants.sql), set mysql.replication, restart the agents";
    report.warn(RULE, message, hint);
}

/// Warns about eviction locks that `topology` does not record, as after a restored backup or a deleted `topology`. On
/// the primary, the agent takes them over (rule `RecoverEvictions`) once the member returns and is rejected.
pub(super) async fn locked_accounts(
    config: &Config,
    conn: &mut LazyConnection,
    report: &mut Report,
    snapshot: &ClusterSnapshot,
) {
    let Ok(locked) = accounts::locked_for_members(conn, QUERY_TIMEOUT).await else {
        return;
    };

    let topology = snapshot.topology.record();
    let mut orphaned = Vec::new();
    for (account, member) in locked {
        let is_recorded = topology.is_some_and(|topology| topology.durability.is_locked_at(&member, &config.name));
        if !is_recorded {
            orphaned.push(account);
        }
    }
    if orphaned.is_empty() {
        return report.pass(
            "locked-accounts",
            "no replication account is left locked on this server",
        );
    }

    let message = format!(
        "accounts locked by an eviction that the topology does not record: {}",
        orphaned.join(", ")
    );
    let hint = "start the evicted member's agent; if the account then stays locked, run here while this server is the \
        primary: SET sql_log_bin:=0; ALTER USER … ACCOUNT UNLOCK";
    report.warn("locked-accounts", message, hint);
}

/// Checks that `server_uuid` and `server_id` are unique in the cluster.
pub(super) fn unique(node: &NodeConfig, report: &mut Report, snapshot: &ClusterSnapshot, facts: &ServerFacts) {
    // This server under another name is not a duplicate. The `name` rule covers that.
    let others = agents(snapshot).filter(|agent| agent.name != node.name && !is_local_agent(node, agent));

    let uuid = &facts.server_uuid;
    let duplicate_uuid = findings::duplicate_uuid(others.clone(), uuid);
    report.found_or_pass("unique-server-uuid", Verdict::Fail, duplicate_uuid, uuid.as_str());

    let id = facts.server_id;
    let duplicate_id = findings::duplicate_server_id(others, id);
    report.found_or_pass("unique-server-id", Verdict::Fail, duplicate_id, id.to_string());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::operations::tests::seen;
    use mysql_ha_core::model::facts::Channel;
    use mysql_ha_core::model::gtid::GtidSet;
    use mysql_ha_core::model::snapshot::{Node, Versioned};
    use mysql_ha_core::model::time::Moment;

    const LOCAL_UUID: &str = "uuid-of-this-server";

    fn host_identity() -> NodeConfig {
        let node = session::node_config(&crate::config::tests::config_with(""), "check").unwrap();
        let home = Some("home".into());
        NodeConfig {
            name: "db1".into(),
            address: "10.0.0.1:3306".into(),
            boot_id: "boot".into(),
            home,
            ..node
        }
    }

    fn agent(name: &str, address: &str, boot_id: &str, home: &str, uuid: &str) -> AgentRecord {
        let json = serde_json::json!({
            "name": name, "address": address, "boot_id": boot_id, "home": home, "instance": "i", "agent_version": "0",
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "at": "2026-11-30T10:00:00.000Z", "priority": 100, "role": "replica", "row": "SteadyReplica",
            "reason": "following", "detail": "",
            "server": {"server_uuid": uuid, "server_id": 1, "version": "9.7.0", "healthy": true, "writable": false,
                "read_only": false, "freshness": "caught_up",
                       "replicas": [], "acknowledges": false, "acknowledging": false, "incarnation": "boot",
                       "executed": "", "retrieved": ""},
        });
        serde_json::from_value(json).unwrap()
    }

    fn snapshot(agents: Vec<AgentRecord>) -> ClusterSnapshot {
        let seen = |record| Versioned {
            record,
            version: 0,
            owner: 1,
            created: 1,
            first_seen: Moment(0),
        };
        ClusterSnapshot {
            agents: agents
                .into_iter()
                .map(|agent| (agent.name.clone(), seen(agent)))
                .collect(),
            ..ClusterSnapshot::default()
        }
    }

    fn blocked(snapshot: &ClusterSnapshot, local_uuid: &str) -> Option<Option<Message>> {
        local_healthy_primary(snapshot, local_uuid).map(|server| server.blocked.clone())
    }

    fn verdict(agents: Vec<AgentRecord>) -> Option<(Verdict, String)> {
        let mut report = Report::default();
        name(&host_identity(), &mut report, &snapshot(agents), LOCAL_UUID);
        let finding = report.findings.remove(0);
        (finding.verdict != Verdict::Pass).then(|| {
            (
                finding.verdict,
                format!("{}; {}", finding.message, finding.hints.join("; ")),
            )
        })
    }

    #[test]
    fn own_agent_is_no_name() {
        assert_eq!(verdict(vec![]), None);
        let cluster = vec![
            agent("db1", "10.0.0.1:3306", "boot", "home", LOCAL_UUID),
            agent("db2", "10.0.0.2:3306", "boot 2", "home", "another"),
        ];
        assert_eq!(verdict(cluster), None);
    }

    #[test]
    fn distinguishes_a_copied_configuration_from_a_cloned_server() {
        // The file of db1, copied to db2, whose own agent still runs.
        let (result, text) = verdict(vec![
            agent("db1", "10.0.0.1:3306", "boot 1", "home 1", "another"),
            agent("db2", "10.0.0.2:3306", "boot", "home", LOCAL_UUID),
        ])
        .unwrap();
        assert!(result == Verdict::Fail && text.contains("set name: db2"), "{text}");
        // The same, but db2's agent is not running.
        let (result, text) = verdict(vec![agent("db1", "10.0.0.1:3306", "boot 1", "home", "another")]).unwrap();
        assert!(result == Verdict::Fail && text.contains("unique `name`"), "{text}");
        // The host has just rebooted.
        let (result, text) = verdict(vec![agent("db1", "10.0.0.1:3306", "boot 0", "home", LOCAL_UUID)]).unwrap();
        assert!(result == Verdict::Warn && text.contains("previous boot"), "{text}");
        // The local agent still runs with the old configuration.
        let (result, text) = verdict(vec![agent("db1", "10.0.0.9:3306", "boot", "home", LOCAL_UUID)]).unwrap();
        assert!(
            result == Verdict::Warn && text.contains("has mysql.advertise 10.0.0.9:3306"),
            "{text}"
        );
    }

    #[test]
    fn reports_an_address_of_another_server() {
        let cluster = snapshot(vec![agent("db1", "10.0.0.1:3306", "boot 1", "home 1", "another")]);
        let observed = |result| advertise_verdict("10.0.0.1:3306", result, Some(&cluster), LOCAL_UUID);
        assert_eq!(observed(Ok(LOCAL_UUID.into())).0, Verdict::Pass);
        for (uuid, owner_name) in [("another", "db1's server"), ("unknown", "server unknown")] {
            let (verdict, message, _) = observed(Ok(uuid.into()));
            assert!(
                verdict == Verdict::Fail && message.text().contains(&format!("points to {owner_name}")),
                "{message}"
            );
        }
        let refused = MysqlError::Refused {
            at: "10.0.0.1:3306".into(),
            why: "refused".into(),
        };
        assert_eq!(observed(Err(refused)).0, Verdict::Warn, "other hosts may reach it");
    }

    #[test]
    fn reports_duplicate_server_uuid_and_server_id() {
        let verdicts = |uuid: &str, server_id: u32| {
            let mut report = Report::default();
            let other = snapshot(vec![agent("db2", "10.0.0.2:3306", "boot 2", "home", uuid)]);
            let facts = ServerFacts {
                server_uuid: LOCAL_UUID.into(),
                server_id,
                ..ServerFacts::default()
            };
            unique(&host_identity(), &mut report, &other, &facts);
            let hint = report.findings[0].hints.join("; ");
            assert!(
                hint.is_empty() || hint.starts_with("if db2 runs on this host, correct mysql.socket"),
                "{hint}"
            );
            report
                .findings
                .iter()
                .map(|finding| (finding.rule, finding.verdict))
                .collect::<Vec<_>>()
        };
        let (uuid, id) = ("unique-server-uuid", "unique-server-id");
        assert_eq!(verdicts("another", 2), [(uuid, Verdict::Pass), (id, Verdict::Pass)]);
        assert_eq!(verdicts(LOCAL_UUID, 2), [(uuid, Verdict::Fail), (id, Verdict::Pass)]);
        assert_eq!(verdicts("another", 1), [(uuid, Verdict::Pass), (id, Verdict::Fail)]);
    }

    #[test]
    fn blocked_heartbeat_is_reported_only_for_the_primary() {
        let mut record = agent("db1", "10.0.0.1:3306", "boot", "home", LOCAL_UUID);
        let mut cluster = snapshot(vec![record.clone()]);
        assert_eq!(blocked(&cluster, LOCAL_UUID), None, "not adopted");
        let topology = serde_json::json!({
            "format": 1, "cluster": "c", "epoch": 1, "primary": "db1", "since": "", "reason": "adopted", "members": {},
            "last_writer": "db1", "durability": {"mode": "async", "sync_replicas": 1},
        });
        let with_topology = |record: AgentRecord| {
            let mut cluster = snapshot(vec![record]);
            let record = serde_json::from_value(topology.clone()).unwrap();
            cluster.topology = Node::Present(seen(record));
            cluster
        };
        cluster = with_topology(record.clone());
        assert_eq!(blocked(&cluster, LOCAL_UUID), Some(None));
        assert_eq!(blocked(&cluster, "another"), None, "not this server");
        let server: &mut ServerRecord = record.server.as_mut().unwrap();
        server.blocked = Some("a lock".into());
        assert_eq!(
            blocked(&with_topology(record.clone()), LOCAL_UUID),
            Some(Some("a lock".into()))
        );
        record.server.as_mut().unwrap().healthy = false;
        assert_eq!(
            blocked(&with_topology(record), LOCAL_UUID),
            None,
            "another rule reports an unhealthy server"
        );
    }

    /// db2 is the local server.
    fn adopted(primary: Option<&str>) -> ClusterSnapshot {
        let topology = serde_json::json!({
            "format": 1, "cluster": "c", "epoch": 1, "primary": primary, "since": "", "reason": "adopted", "last_writer": "db1",
            "members": {"db1": {"address": "10.0.0.1:3306", "server_uuid": "another", "state": "READ_WRITE"},
                        "db2": {"address": "10.0.0.2:3306", "server_uuid": LOCAL_UUID, "state": "NA"}},
            "durability": {"mode": "async", "sync_replicas": 1},
        });
        let record = serde_json::from_value(topology).unwrap();
        let topology = Node::Present(seen(record));
        ClusterSnapshot {
            topology,
            ..ClusterSnapshot::default()
        }
    }

    #[test]
    fn server_without_a_source_gets_the_primary_address() {
        let facts = ServerFacts {
            server_uuid: LOCAL_UUID.into(),
            super_read_only: true,
            ..ServerFacts::default()
        };
        assert_eq!(
            primary_to_rejoin(&adopted(Some("db1")), &facts),
            Some(("db1", "10.0.0.1:3306"))
        );
        assert_eq!(
            primary_to_rejoin(&adopted(Some("db2")), &facts),
            None,
            "is the primary itself"
        );
        assert_eq!(
            primary_to_rejoin(&adopted(None), &facts),
            None,
            "the topology rule reports this"
        );
        assert_eq!(
            primary_to_rejoin(&ClusterSnapshot::default(), &facts),
            None,
            "not adopted"
        );
        let writable = ServerFacts {
            super_read_only: false,
            ..facts.clone()
        };
        assert_eq!(primary_to_rejoin(&adopted(Some("db1")), &writable), None, "writable");
        let channel = Channel {
            source: "10.0.0.1:3306".into(),
            user: "repl".into(),
            source_uuid: "another".into(),
            io: IoThread::No,
            sql_running: false,
            retrieved: GtidSet::new(),
            read_log: String::new(),
            read_position: 0,
            io_state: Default::default(),
            has_other_retry_options: false,
            lacks_tls_options: false,
            row_operations: 0,
            auto_position: true,
            delay: Duration::ZERO,
            until: false,
            backup: None,
            filters: Vec::new(),
            io_error: String::new(),
            sql_error: String::new(),
            sql_errno: 0,
            worker_table_dropped: false,
            heartbeat_conflict: false,
        };
        let replica = ServerFacts {
            channel: Some(channel),
            ..facts
        };
        assert_eq!(
            primary_to_rejoin(&adopted(Some("db1")), &replica),
            None,
            "its replication threads are checked instead"
        );
    }

    #[test]
    fn only_a_stopped_thread_is_reported_with_its_error() {
        assert_eq!(thread_problem(true, "stopped", "old error"), "");
        assert_eq!(thread_problem(false, "stopped", ""), "; stopped");
        assert_eq!(
            thread_problem(false, "stopped", "duplicate entry"),
            "; stopped: duplicate entry"
        );
    }
}
