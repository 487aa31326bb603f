//! Finds the primary that has replaced the stopped server, and reads which transactions it has.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::blocking::FINAL_CHECK_TIME;
use super::stopped_binlog::Successor;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::peer;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::store::ExitRecord;
use mysql_ha_core::context::Context;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timing;
use mysql_ha_core::readiness;
use mysql_ha_core::recovery::rewind::{LastSeen, NoRewind, NoRewindKind, WriteConditions};
use mysql_ha_core::recovery::successor::{self, DownServer, MayMove, NewPrimary, TakeoverProgress, takeover_progress};

/// Timeout for querying the new primary.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to ZooKeeper. Gives up at `deadline`.
pub(super) async fn open_session(config: &Config, deadline: Instant) -> Result<Tree, NoRewind> {
    let Ok(opened) = timeout_at(deadline, session::open_as_is(config)).await else {
        return Err(zookeeper_unreachable(
            "cannot determine the primary: ZooKeeper is not responding",
        ));
    };
    opened.map_err(|error| zookeeper_unreachable(error.message))
}

/// Waits for a new primary and reads its executed set. Gives up at `deadline`, or if no promotion is expected.
pub(super) async fn await_successor(
    config: &Config,
    tree: &mut Tree,
    seen: &LastSeen,
    wrote: WriteConditions,
    deadline: Instant,
) -> Result<Successor, NoRewind> {
    let own_server = DownServer {
        name: &config.name,
        seen,
        wrote,
        published_after: fresh_records_from(config, tree, seen),
    };
    let may_move = MayMove(config.failover.mode == Mode::Automatic && config.heartbeat.exit_grace.is_zero());

    loop {
        let is_last_attempt = Instant::now() >= deadline;
        let snapshot = tree.now();
        let progress = if snapshot.complete {
            takeover_progress(&snapshot, own_server, may_move)
        } else {
            TakeoverProgress::Unsettled(zookeeper_unreachable("the connection to ZooKeeper was lost"))
        };

        let attempt = match progress {
            TakeoverProgress::Settled(primary) => read_successor(config, primary, snapshot, None).await,
            TakeoverProgress::Doubtful(primary, doubt) if is_last_attempt => {
                read_successor(config, primary, snapshot, Some(doubt)).await
            }
            TakeoverProgress::Doubtful(_, no_rewind) | TakeoverProgress::Unsettled(no_rewind) => Err(no_rewind),
            TakeoverProgress::Never(no_rewind) => return Err(no_rewind),
        };
        let no_rewind = match attempt {
            Ok(successor) => return Ok(successor),
            // A failed query is retried too, because all clients log in at once after a promotion.
            Err(no_rewind) => no_rewind,
        };

        // Recheck the clock, because a query to an unresponsive server takes a second.
        if is_last_attempt || Instant::now() >= deadline {
            return Err(check_expected_failover(config, tree, no_rewind).await);
        }

        if timeout_at(deadline, tree.changed()).await.is_err() {
            // This process may have been paused, so the snapshot may be stale.
            let _ = timeout(FINAL_CHECK_TIME, tree.viewer.refresh_all()).await;
        }
    }
}

/// Returns the moment from which a newly published agent record must have been observed after our server exited.
fn fresh_records_from(config: &Config, tree: &Tree, seen: &LastSeen) -> Moment {
    let max_age = timing::observation_age(&tree.now());
    let now = clock::now();

    let exit = ExitRecord::new(config).down(seen.incarnation, now);
    let down_for = exit.map_or(Duration::ZERO, |down| down.ago);
    now + max_age.saturating_sub(down_for)
}

/// Returns `no_rewind`, unless it says that there is no new primary and a failover is imminent. In that case, returns
/// a reason that delays mysqld's start ([`successor::expect_failover`]).
async fn check_expected_failover(config: &Config, tree: &Tree, no_rewind: NoRewind) -> NoRewind {
    let Ok(node) = session::node_config(config, "prestart") else {
        return no_rewind;
    };
    if no_rewind.rule != RewindRule::NoSuccessor {
        return no_rewind;
    }

    let view = session::view(&node, &tree.now());
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };

    let forecast = readiness::forecast_after_crash(&ctx, &session::ages(config));
    successor::expect_failover(no_rewind, &forecast)
}

/// Queries the `primary` that `snapshot` names. `doubt` is the reason why a rewind is not yet safe, if there is one.
async fn read_successor(
    config: &Config,
    primary: NewPrimary,
    snapshot: Arc<ClusterSnapshot>,
    doubt: Option<NoRewind>,
) -> Result<Successor, NoRewind> {
    let executed = read_executed(config, &primary).await?;
    Ok(Successor {
        name: primary.name,
        executed,
        snapshot,
        doubt,
    })
}

/// Reads the new primary's executed set from its server. Fails unless that is the expected server, and writable.
async fn read_executed(config: &Config, primary: &NewPrimary) -> Result<GtidSet, NoRewind> {
    let unreachable = |why: Message| NoRewind {
        rule: RewindRule::SuccessorUnreachable,
        kind: NoRewindKind::Mysql,
        why: why.context(format!("{} at {}", primary.name, primary.address)),
    };

    let target = own_target(config)
        .at(&primary.address)
        .map_err(|error| unreachable(error.into()))?;
    let found = peer::gtids(&target, QUERY_TIMEOUT)
        .await
        .map_err(|error| unreachable(error.into()))?;

    if found.state.uuid != primary.server_uuid || found.state.fenced {
        return Err(unreachable(
            "the server is read-only or its server_uuid does not match the topology".into(),
        ));
    }
    Ok(found.executed)
}

fn zookeeper_unreachable(why: impl Into<Message>) -> NoRewind {
    NoRewind {
        rule: RewindRule::NoZookeeper,
        kind: NoRewindKind::ZooKeeper,
        why: why.into(),
    }
}
