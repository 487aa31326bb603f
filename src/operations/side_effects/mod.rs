//! Finds what a promotion would break or leave behind. `check` and `promote` print the same warnings.

mod differences;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::facts::setup::{self, Setup};
use crate::operations::session::reported_server;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// The longest that an unresponsive member delays the command.
const LIMIT: Duration = Duration::from_secs(2);

/// The setup of each member that could be inspected, by name.
type Setups<'a> = BTreeMap<&'a str, Setup>;

/// Inspects the healthy members, and returns warnings about a promotion. `target` is the member to promote; `None`
/// considers every candidate.
pub(crate) async fn inspect(config: &Config, snapshot: &ClusterSnapshot, target: Option<&str>) -> Vec<Message> {
    let Some(topology) = snapshot.topology.record() else {
        return Vec::new();
    };
    if !config.names_server() {
        let warning = Message::new("side effects were not checked: mysql.user is not set");
        return vec![warning.with_hint("run 'check' on a database host")];
    }

    let mut warnings = Warnings::default();
    let setups = read_setups(config, snapshot, topology, &mut warnings).await;

    let primary = topology.primary.as_deref().and_then(|name| setups.get(name));
    let configured_tls = config.mysql.replication.tls;
    let needs_tls = configured_tls.unwrap_or_else(|| setups.values().any(|setup| setup.channel_tls));

    let mut candidates = Vec::new();
    for (&name, setup) in &setups {
        warnings.member(name, setup, configured_tls);

        if topology.primary.as_deref() == Some(name) {
            warnings.primary(name, setup, topology);
        } else if is_candidate(snapshot, name, target) {
            warnings.candidate(name, setup, primary, needs_tls);
            warnings.stranded_members(name, &setups, primary, snapshot, topology);
            candidates.push((name, setup));
        }
    }

    if let Some(primary) = primary {
        warnings.different_settings(primary, &candidates, &config.failover.accepted_differences);
    }
    warnings.0
}

/// Reads the setups of all healthy members concurrently. Adds a warning for each read that fails.
async fn read_setups<'a>(
    config: &Config,
    snapshot: &ClusterSnapshot,
    topology: &'a Topology,
    warnings: &mut Warnings,
) -> Setups<'a> {
    let mut reads = Vec::new();
    for (name, member) in &topology.members {
        let is_healthy = reported_server(snapshot, name).is_some_and(|server| server.healthy);
        if is_healthy && let Ok(server) = own_target(config).at(&member.address) {
            reads.push(async move { (name, setup::read(&server, &config.heartbeat.schema, LIMIT).await) });
        }
    }

    let mut setups = Setups::new();
    for (name, result) in join_all(reads).await {
        match result {
            Ok(setup) => {
                setups.insert(name, setup);
            }
            Err(error) => {
                let problem = error.message().context(format!("cannot inspect {name}"));
                warnings.add(problem, "run 'check' on that host");
            }
        }
    }
    setups
}

/// Returns whether `name` is the `target` or, without one, is configured so that a failover may choose it.
fn is_candidate(snapshot: &ClusterSnapshot, name: &str, target: Option<&str>) -> bool {
    if let Some(target) = target {
        return target == name;
    }

    let agent = snapshot.agents.get(name);
    agent.is_some_and(|agent| agent.record.priority > 0 && !agent.record.non_sync)
}

#[derive(Default)]
struct Warnings(Vec<Message>);

impl Warnings {
    fn add(&mut self, problem: impl Into<Message>, hint: &str) {
        self.0.push(problem.into().with_hint(hint));
    }

    /// Warns about a member's replication settings that a role change would break. `tls` is `mysql.replication.tls`.
    fn member(&mut self, name: &str, setup: &Setup, tls: Option<bool>) {
        for channel in &setup.extra_channels {
            self.add(
                format!("{name} has the extra replication channel '{channel}', which does not move to a new primary"),
                "stop the channel before a switchover and recreate it on the new primary; on a replica it creates \
                 errant transactions",
            );
        }

        if setup.channel_tls && tls == Some(false) {
            self.add(
                format!("{name} replicates with TLS, but mysql.replication.tls: false turns it off at a role change"),
                "remove mysql.replication.tls or set it to true, then restart the agents",
            );
        }

        if setup.pinned_key {
            self.add(
                format!("{name} sets SOURCE_PUBLIC_KEY_PATH and cannot log in to a primary with another RSA key"),
                "use TLS, or install the same key pair on all members",
            );
        }

        if setup.auto_failover {
            self.add(
                format!("{name} sets SOURCE_CONNECTION_AUTO_FAILOVER=1, so MySQL and the agent both change its source"),
                "CHANGE REPLICATION SOURCE TO SOURCE_CONNECTION_AUTO_FAILOVER=0",
            );
        }
    }

    /// Warns about each reader of the primary's binary log that is not a member.
    fn primary(&mut self, name: &str, setup: &Setup, topology: &Topology) {
        for dump_thread in &setup.binlog_clients {
            let account = &dump_thread.client;
            let replica = &dump_thread.replica;

            // A client that has sent no `server_uuid` is identified by its account instead.
            let is_replica = !replica.starts_with(account);
            let is_member = topology.members.values().any(|member| member.server_uuid == *replica);

            if !is_replica {
                self.add(
                    format!(
                        "binary log client {account} reads from the primary, and may get commits that a failover \
                         discards"
                    ),
                    "connect it to the router's route.changes port; see docs/guides/change-data-capture.md",
                );
            } else if !is_member {
                let client = format!("unmanaged replica {account} (server_uuid {replica})");
                self.add(
                    format!("{client} stays on {name} after a promotion and receives nothing while {name} is down"),
                    "run an agent on it, connect it to the router's route.changes port, or change its source in \
                     hooks.post_promote",
                );
            }
        }
    }

    /// Warns about each member that could not catch up from `candidate`, which must be in `setups`.
    fn stranded_members(
        &mut self,
        candidate: &str,
        setups: &Setups<'_>,
        primary: Option<&Setup>,
        snapshot: &ClusterSnapshot,
        topology: &Topology,
    ) {
        for (name, member) in &topology.members {
            if name == candidate || snapshot.last_writer() == Some(name) {
                continue;
            }

            let executed = match setups.get(name.as_str()) {
                Some(setup) => Some(&setup.executed),
                None => reported_server(snapshot, name).map(|server| &server.executed),
            };

            // A member whose position is unknown counts as up to date while it reads the primary's binary log.
            if executed.is_none()
                && let Some(primary) = primary
                && primary
                    .binlog_clients
                    .iter()
                    .any(|client| client.replica == member.server_uuid)
            {
                continue;
            }

            self.purged(candidate, &setups[candidate], primary, name, executed);
        }
    }

    /// Warns if the candidate `name` has purged binary logs that `member` needs. `executed` is that member's GTID set.
    /// It is unknown without an agent, and the member may then need anything that the primary can still send.
    fn purged(&mut self, name: &str, setup: &Setup, primary: Option<&Setup>, member: &str, executed: Option<&GtidSet>) {
        let missing = if let Some(executed) = executed {
            setup.purged.subtract(executed)
        } else if let Some(primary) = primary {
            setup.purged.subtract(&primary.purged)
        } else {
            setup.purged.clone()
        };
        if missing.is_empty() {
            return;
        }

        let needs = if executed.is_some() {
            "needs"
        } else {
            "is absent and may need"
        };
        self.add(
            format!(
                "{member} {needs} binary logs that {name} has purged ({})",
                missing.first_intervals(3)
            ),
            "let that member catch up first, or run 'mysql-ha-agent rejoin --clone' on it after the promotion",
        );
    }

    /// Adds one warning about all `candidates` whose settings differ from the primary's. Candidates with the same
    /// differences share a sentence.
    fn different_settings(&mut self, primary: &Setup, candidates: &[(&str, &Setup)], accepted: &[String]) {
        let mut names_by_text: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (name, setup) in candidates {
            if let Some(text) = differences::describe(primary, setup, accepted) {
                names_by_text.entry(text).or_default().push(name);
            }
        }
        if names_by_text.is_empty() {
            return;
        }

        let sentences: Vec<String> = names_by_text
            .iter()
            .map(|(text, names)| format!("after promoting {}: {text}", names.join(" or ")))
            .collect();
        self.add(
            sentences.join(". Also, "),
            "configure all members alike, or list these names in failover.accepted_differences",
        );
    }

    /// Warns about what would stop working if `name` were promoted. `primary` is `None` if the primary is lost or does
    /// not answer.
    fn candidate(&mut self, name: &str, setup: &Setup, primary: Option<&Setup>, needs_tls: bool) {
        let events_run = match primary {
            Some(primary) => primary.has_events && primary.event_scheduler,
            None => setup.has_events,
        };
        if events_run && !setup.event_scheduler {
            self.add(
                format!("event_scheduler is off on {name}: scheduled events do not run while it is the primary"),
                "run SET PERSIST event_scheduler=ON on that server; replicated events stay disabled until promotion",
            );
        }

        if needs_tls && !setup.offers_tls {
            self.add(
                format!("{name} does not accept TLS: replicas that use TLS cannot replicate from it"),
                "set ssl_cert, ssl_key and tls_version on that server, then run ALTER INSTANCE RELOAD TLS",
            );
        }

        if !setup.channel_filters.is_empty() {
            self.add(
                format!(
                    "promoting {name} deletes its per-channel filters ({})",
                    setup.channel_filters.join("; ")
                ),
                "set them as global replicate-* options in my.cnf on all members",
            );
        }

        if let Some(account) = &setup.applier_account
            && let Some(primary_accounts) = primary.and_then(|primary| primary.accounts.as_ref())
            && !primary_accounts.contains(account)
        {
            self.add(
                format!("the primary lacks {name}'s PRIVILEGE_CHECKS_USER {account} and needs it to become a replica"),
                "create the account on the primary with the same privileges",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purged_logs_matter_if_a_member_may_need_them() {
        let up_to = |last: u64| {
            format!("00000000-0000-0000-0000-000000000001:1-{last}")
                .parse::<GtidSet>()
                .unwrap()
        };
        let purged = |last| Setup {
            purged: up_to(last),
            ..Setup::default()
        };
        let warning = |primary: Option<u64>, executed: Option<u64>| {
            let mut warnings = Warnings::default();
            warnings.purged(
                "db2",
                &purged(9),
                primary.map(purged).as_ref(),
                "db3",
                executed.map(up_to).as_ref(),
            );
            warnings
                .0
                .pop()
                .map(|warning| warning.text().to_owned())
                .unwrap_or_default()
        };
        assert_eq!([warning(Some(2), Some(9)), warning(Some(9), None)], ["", ""]);
        assert!(warning(Some(9), Some(5)).starts_with("db3 needs binary logs that db2 has purged"));
        assert!(warning(Some(2), None).ends_with(":3-9)") && warning(None, None).contains("may need"));
    }

    #[test]
    fn each_channel_hazard_gets_one_warning() {
        let good = Setup {
            offers_tls: true,
            accounts: Some(Vec::new()),
            ..Setup::default()
        };
        for (setup, expected) in [
            (
                Setup {
                    channel_tls: true,
                    ..good.clone()
                },
                "mysql.replication.tls: false",
            ),
            (
                Setup {
                    offers_tls: false,
                    ..good.clone()
                },
                "does not accept TLS",
            ),
            (
                Setup {
                    pinned_key: true,
                    ..good.clone()
                },
                "SOURCE_PUBLIC_KEY_PATH",
            ),
            (
                Setup {
                    auto_failover: true,
                    ..good.clone()
                },
                "AUTO_FAILOVER",
            ),
            (
                Setup {
                    applier_account: Some("applier@%".into()),
                    ..good.clone()
                },
                "applier@%",
            ),
        ] {
            let mut warnings = Warnings::default();
            warnings.member("db2", &setup, Some(false));
            warnings.candidate("db2", &setup, Some(&good), true);
            assert!(
                matches!(&warnings.0[..], [only] if only.text().contains(expected)),
                "{:?}",
                warnings.0
            );
        }
    }
}
