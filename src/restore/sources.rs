//! Chooses the member whose binary logs are read.
//!
//! The logs of a replicating member reach from its `gtid_purged` to the present, whoever was the primary. So if the
//! members together have a span of the history, one of them has it alone.

use futures_util::future::join_all;

use super::error::RestoreError;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::connection::{STATEMENT_TIMEOUT, Target};
use crate::mysql::peer;
use crate::mysql::restore::logs::Logs;
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::{IneligibleKind, Member};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long a replica gets to apply what the primary has, in seconds.
const LAG_ALLOWANCE: u32 = 1;

/// A member, and its logs.
pub(super) struct Source {
    pub name: String,
    /// The agent's account on it.
    pub target: Target,
    pub logs: Logs,
}

impl Source {
    /// Lists a member's logs, after a brief wait for the `awaited` transactions.
    pub(super) async fn read(
        config: &Config,
        name: &str,
        member: &Member,
        awaited: &GtidSet,
    ) -> Result<Self, RestoreError> {
        let target = own_target(config).at(&member.address)?;
        let mut conn = peer::connect(&target, &member.server_uuid, STATEMENT_TIMEOUT).await?;

        let wait = format!("DO WAIT_FOR_EXECUTED_GTID_SET('{awaited}', {LAG_ALLOWANCE})");
        conn.run(&wait, STATEMENT_TIMEOUT).await?;

        let logs = Logs::list(&mut conn, target.clone()).await?;
        Ok(Self {
            name: name.to_owned(),
            target,
            logs,
        })
    }

    /// Lists the primary's logs.
    pub(super) async fn primary(config: &Config, snapshot: &ClusterSnapshot) -> Result<Self, RestoreError> {
        let topology = findings::topology(snapshot)?;
        let name = findings::primary(topology)?;
        Self::read(config, name, &topology.members[name], &GtidSet::new()).await
    }

    /// Returns whether this member has purged no transaction that follows `gtids`.
    pub(super) fn has_logs_after(&self, gtids: &GtidSet) -> bool {
        gtids.contains(&self.logs.purged)
    }
}

/// The members that have the cluster's history.
pub(super) struct Sources {
    /// The primary's `gtid_executed`.
    pub present: GtidSet,
    /// The best comes first: a current replica, then the primary, then a replica that lags.
    pub all: Vec<Source>,
}

impl Sources {
    /// Asks the members, and leaves out the replicas that do not answer.
    pub(super) async fn read(config: &Config, snapshot: &ClusterSnapshot) -> Result<Self, RestoreError> {
        let topology = findings::topology(snapshot)?;
        let primary = Source::primary(config, snapshot).await?;
        let present = primary.logs.executed.clone();

        let is_usable =
            |name: &str| name != primary.name && !topology.is_detached(name) && has_complete_logs(snapshot, name);
        let replicas = topology.members.iter().filter(|(name, _)| is_usable(name));
        let answers = join_all(replicas.map(|(name, member)| Source::read(config, name, member, &present))).await;

        let mut all: Vec<Source> = answers.into_iter().flatten().collect();
        all.push(primary);

        // Move the lagging replicas to the end. The sort is stable.
        all.sort_by_key(|source| !source.logs.executed.contains(&present));
        Ok(Self { present, all })
    }

    /// Returns the member whose logs lack the fewest transactions, not counting those in `known`.
    pub(super) fn most_complete(&self, known: &GtidSet) -> &Source {
        let wanted = self.present.subtract(known);
        let count_missing = |source: &&Source| {
            let in_logs = source.logs.executed.subtract(&source.logs.purged);
            wanted.subtract(&in_logs).count()
        };

        self.all
            .iter()
            .min_by_key(count_missing)
            .expect("the primary is a source")
    }
}

/// Returns whether a replica logs exactly the primary's transactions. A filter would leave some of them empty.
fn has_complete_logs(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(server) = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref()) else {
        return false;
    };

    let logging_problems = [
        IneligibleKind::MissingData,
        IneligibleKind::BinaryLog,
        IneligibleKind::SeveralSources,
    ];
    let has_logging_problem = server
        .ineligible
        .iter()
        .any(|problem| logging_problems.contains(&problem.kind));
    server.errant.is_empty() && !has_logging_problem
}
