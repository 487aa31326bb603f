//! Finds what a promotion would break or leave behind. `check` and `promote` print the same warnings.

mod differences;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::facts::setup::{self, Setup};
use mysql_ha_core::model::facts::DumpThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// The longest that an unresponsive member delays the command.
const LIMIT: Duration = Duration::from_secs(2);

/// Inspects the healthy members. `target` is the member to promote; `None` considers every candidate.
pub(crate) async fn inspect(config: &Config, snapshot: &ClusterSnapshot, target: Option<&str>) -> Vec<Message> {
    let Some(topology) = snapshot.topology.record() else {
        return Vec::new();
    };
    let mut warnings = Warnings::default();
    if !config.names_server() {
        warnings.add(
            "side effects were not checked: mysql.user is not set",
            "run 'check' on a database host",
        );
        return warnings.0;
    }
    let agent = |name: &str| snapshot.agents.get(name).map(|node| &node.record);
    let healthy = |name: &str| {
        agent(name)
            .and_then(|agent| agent.server.as_ref())
            .is_some_and(|server| server.healthy)
    };
    let mut requests = Vec::new();
    for (name, member) in topology.members.iter().filter(|(name, _)| healthy(name)) {
        if let Ok(server) = own_target(config).at(&member.address) {
            requests.push(async move { (name, setup::read(&server, &config.heartbeat.schema, LIMIT).await) });
        }
    }
    let mut setups = BTreeMap::new();
    for (name, result) in join_all(requests).await {
        match result {
            Ok(setup) => drop(setups.insert(name, setup)),
            Err(error) => warnings.add(
                error.message().context(format!("cannot inspect {name}")),
                "run 'check' on that host",
            ),
        }
    }
    let tls = config.mysql.replication.tls;
    let needs_tls = tls.unwrap_or_else(|| setups.values().any(|setup| setup.channel_tls));
    let primary = topology.primary.as_ref().and_then(|name| setups.get(name));
    let mut differences: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (&name, setup) in &setups {
        warnings.member(name, setup, tls);
        if topology.primary.as_ref() == Some(name) {
            warnings.primary(name, setup, topology);
        } else if target.map_or_else(
            || agent(name).is_some_and(|agent| agent.priority > 0 && !agent.non_sync),
            |target| target == name,
        ) {
            warnings.candidate(name, setup, primary, needs_tls);
            for (other, member) in &topology.members {
                let reported = agent(other).and_then(|agent| Some(&agent.server.as_ref()?.executed));
                let executed = setups.get(other).map(|setup| &setup.executed).or(reported);
                let streams =
                    |primary: &Setup| primary.binlog_clients.iter().any(|it| it.replica == member.server_uuid);
                let is_current =
                    snapshot.last_writer() == Some(other) || (executed.is_none() && primary.is_some_and(streams));
                if other != name && !is_current {
                    warnings.purged(name, setup, primary, other, executed);
                }
            }
            let accepted = &config.failover.accepted_differences;
            if let Some(text) = primary.and_then(|primary| differences::describe(primary, setup, accepted)) {
                differences.entry(text).or_default().push(name);
            }
        }
    }
    if !differences.is_empty() {
        let sentences = differences
            .iter()
            .map(|(text, names)| format!("after promoting {}: {text}", names.join(" or ")));
        warnings.add(
            sentences.collect::<Vec<_>>().join(". Also, "),
            "configure all members alike, or list these names in failover.accepted_differences",
        );
    }
    warnings.0
}

#[derive(Default)]
struct Warnings(Vec<Message>);

impl Warnings {
    fn add(&mut self, problem: impl Into<Message>, hint: &str) {
        self.0.push(problem.into().with_hint(hint));
    }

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

    fn primary(&mut self, name: &str, setup: &Setup, topology: &Topology) {
        for DumpThread {
            client: account,
            replica,
            ..
        } in &setup.binlog_clients
        {
            if replica.starts_with(account) {
                self.add(
                    format!(
                        "binary log client {account} reads from the primary, and may get commits that a failover \
                         discards"
                    ),
                    "connect it to the router's route.changes port; see docs/guides/change-data-capture.md",
                );
            } else if topology.members.values().all(|member| member.server_uuid != *replica) {
                let client = format!("unmanaged replica {account} (server_uuid {replica})");
                self.add(
                    format!("{client} stays on {name} after a promotion and receives nothing while {name} is down"),
                    "run an agent on it, connect it to the router's route.changes port, or change its source in \
                     hooks.post_promote",
                );
            }
        }
    }

    /// Warns if `member` cannot catch up from the candidate `name`. Nobody knows what a member without an agent has
    /// `executed`, so it may need anything that the primary can still send.
    fn purged(&mut self, name: &str, setup: &Setup, primary: Option<&Setup>, member: &str, executed: Option<&GtidSet>) {
        let unneeded = executed.or(primary.map(|primary| &primary.purged));
        let missing = unneeded.map_or_else(|| setup.purged.clone(), |unneeded| setup.purged.subtract(unneeded));
        if !missing.is_empty() {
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
    }

    /// `primary` is `None` if the primary is lost or does not answer.
    fn candidate(&mut self, name: &str, setup: &Setup, primary: Option<&Setup>, needs_tls: bool) {
        let events_run = primary.map_or(setup.has_events, |primary| {
            primary.has_events && primary.event_scheduler
        });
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
        if let (Some(account), Some(accounts)) = (&setup.applier_account, primary.and_then(|it| it.accounts.as_ref()))
            && !accounts.contains(account)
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
