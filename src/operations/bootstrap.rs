//! `bootstrap`: makes the local server the primary of a cluster that has no replication yet, or that lost its
//! `topology` while all servers are read-only.
//!
//! It only writes a `topology` that has no primary and names this server as the last writer. The agents then hold a
//! normal election, in which the last writer needs no other vote (`docs/internals/hazards.md#13-last-writer-lockout`).
//! Other servers join once they replicate from it.

use std::time::Duration;

use crate::config::Config;
use crate::local_server::directories::trusted_directories;
use crate::local_server::target::own_target;
use crate::mysql::connection::LazyConnection;
use crate::mysql::facts::{self, Reading};
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store;
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::admin::bootstrap::first;
use mysql_ha_core::eligibility::problems;
use mysql_ha_core::model::action::{Op, Path, Purpose, Record, Write};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::standby::sides;

/// Timeout for one statement.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the promotion, which may have to wait for an old lease to expire.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the local server the first primary.
pub(crate) async fn bootstrap(config: &Config) -> Result<String, SubcommandError> {
    trusted_directories(config).map_err(|error| refused(error.message))?;
    let mut tree = session::open(config).await?;
    let facts = read_facts(config).await?;
    let candidate = session::node_config(config, "bootstrap")?;

    let topology = first(&candidate, &tree.now(), &facts, clock::wall()).map_err(refused)?;
    let topology = with_persisted_link(config, topology)?;

    let write = Write {
        purpose: Purpose::Adopt,
        ops: vec![Op::Create(Path::Topology, Record::Topology(Box::new(topology)))],
    };
    session::stored(tree.writer.commit(&write).await)?;

    wait_for_promotion(config, &mut tree).await
}

/// Gives `topology` the link to another site that the agent's state file records, so that a standby stays a standby.
fn with_persisted_link(config: &Config, topology: Topology) -> Result<Topology, SubcommandError> {
    let state = store::agent_state(config).try_read().map_err(refused)?;
    let persisted = state.and_then(|state| state.controller.link);

    // Keep the role, but drop the state of any operation that was in progress.
    let link = persisted.map(|link| link.with_role(link.generation, link.standby));
    match link {
        Some(link) if link.standby => Ok(sides::as_standby(&topology, link, topology.reason, clock::wall())),
        link => Ok(Topology { link, ..topology }),
    }
}

/// Reads the local server's state. Refuses a server that is unsupported, or whose settings make it ineligible.
async fn read_facts(config: &Config) -> Result<ServerFacts, SubcommandError> {
    let mut conn = LazyConnection::new(own_target(config));
    let facts = match facts::once(&mut conn, &config.heartbeat.schema, QUERY_TIMEOUT).await {
        Ok(Reading::Facts(facts)) => *facts,
        Ok(Reading::Unsupported(why)) => return Err(refused(why)),
        Err(error) => return Err(SubcommandError::new(Exit::MysqlUnreachable, error)),
    };

    let problems = problems::settings(&facts, config.failover.durability);
    if let Some(problem) = problems.into_iter().next() {
        return Err(refused(problem.why));
    }
    Ok(facts)
}

/// Waits for the agent to promote the server, and describes the result. Rolls back after a timeout.
async fn wait_for_promotion(config: &Config, tree: &mut Tree) -> Result<String, SubcommandError> {
    let epoch_as_primary = |snapshot: &ClusterSnapshot| {
        let topology = snapshot.topology.record()?;
        let is_primary = topology.primary.as_ref() == Some(&config.name);
        is_primary.then_some(topology.epoch)
    };
    let Some(epoch) = tree.wait(PROMOTION_TIMEOUT, epoch_as_primary).await else {
        return Err(roll_back(config, tree).await);
    };

    Ok(format!(
        "{} is the primary of '{}' in epoch {epoch}; other servers join by replicating from {}\n",
        config.name, config.cluster, config.mysql.advertise
    ))
}

/// Deletes the new `topology` after a timeout, unless an agent has changed it.
async fn roll_back(config: &Config, tree: &Tree) -> SubcommandError {
    let name = &config.name;
    let seconds = PROMOTION_TIMEOUT.as_secs();
    let why = format!("{name} did not become the primary within {seconds} s");

    // Version 0 is ours. A claim would have incremented it.
    let write = Write {
        purpose: Purpose::Adopt,
        ops: vec![Op::Delete(Path::Topology, 0)],
    };

    match tree.writer.commit(&write).await {
        Outcome::Done { .. } => SubcommandError::new(
            Exit::No,
            Message::new(format!("bootstrap rolled back: {why}"))
                .with_hint(store::platform(config).hint(Remedy::ReadLog)),
        ),
        _ => SubcommandError::new(
            Exit::Unknown,
            Message::new(format!("the topology was created, but {why}")).with_hint("mysql-ha-agent status"),
        ),
    }
}
