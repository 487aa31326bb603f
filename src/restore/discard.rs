//! `restore --discard-later-writes`: makes the restored data the cluster's.
//!
//! Whatever takes long happens while the old primary is still writable. One ZooKeeper transaction then decides. Before
//! it, an interruption leaves the old data in service. After it, the agents do the rest.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use super::archive::Archive;
use super::cutover::{Cutover, STEP_DOWN_TIMEOUT, check_at_target};
use super::error::RestoreError;
use super::proof;
use super::recipients::{OtherMember, await_cluster, check_others};
use super::restorer::{Restorer, exit_on_interrupt};
use super::sources::Sources;
use super::words::list;
use crate::local_server::archive_key;
use crate::operations::{Reporter, session};
use crate::os::mysqld::datadir;
use crate::os::systemd::systemctl::Systemctl;
use mysql_ha_core::admin::restore as rules;
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Restore, RestorePhase};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long mysqld gets to restart. A shutdown after a large load flushes many pages.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL: Duration = Duration::from_millis(200);

/// Makes this restored replica the primary, and waits until the other members are cloned from it. Returns the text
/// to print.
pub(super) async fn run(restorer: &mut Restorer<'_>) -> Result<String, RestoreError> {
    if has_replaced_data(&restorer.cluster(), restorer.name()) {
        let steps = ["wait for the other members".to_owned()];
        if let Some(dry_run) = restorer.begin_unless_dry_run("The cluster has already gone back.", &steps) {
            return Ok(dry_run);
        }
        return await_cluster(restorer).await;
    }

    let restore = check_restored(restorer).await?;
    let sources = Sources::read(restorer.config, &restorer.cluster()).await?;
    let source = sources.most_complete(&restore.gtids);
    let unsaved = source.logs.purged.subtract(&restore.gtids);
    check_unsaved(restorer, &unsaved)?;
    let others = check_others(restorer).await?;

    let kept = restore.gtids.union(&unsaved);
    let compared = check_data(restorer, &restore, &kept).await?;

    let later = sources.present.subtract(&restore.gtids);
    let own_uuid = restorer.server_uuid().await?;
    let needs_new_uuid = !later.of_server(&own_uuid).is_empty();
    let directory = restorer.config.state_dir.join("discarded");

    let steps = describe_steps(restorer.name(), needs_new_uuid, &directory, &others);
    if let Some(dry_run) = restorer.begin_unless_dry_run(&summarize(&restore, &later, &compared), &steps) {
        return Ok(dry_run);
    }

    let servers = Vec::from_iter(sources.all.iter().map(|source| &source.target));
    let key = archive_key::for_data_of(restorer.config, &servers).await?;

    if needs_new_uuid {
        renew_uuid(restorer).await?;
    }
    restorer.record(&restore, RestorePhase::Ready).await?;

    let mut archive = Archive::create(&directory, &kept, key)?;
    archive.extend(source, None, restorer.reporter).await?;

    cut_over(restorer, &restore, archive, &directory).await?;
    await_cluster(restorer).await
}

/// Tells the operator what it means to discard the `later` transactions.
fn summarize(restore: &Restore, later: &GtidSet, compared: &str) -> String {
    format!(
        "The cluster will go back to {}.\n\
         {compared}\n\
         That DISCARDS all later writes to all tables: {} transaction(s) so far, heartbeats included.\n\
         Until the first clone ends, commits wait for no replica, and there is no failover.",
        restore.target,
        later.count()
    )
}

/// Lists the steps of the plan for the operator.
fn describe_steps(name: &str, needs_new_uuid: bool, directory: &Path, others: &[OtherMember]) -> Vec<String> {
    let mut steps = Vec::new();
    if needs_new_uuid {
        steps.push(format!(
            "restart mysqld on {name} with a new server_uuid, so that no GTID is used twice"
        ));
    }

    steps.push(format!("save the later transactions in {}", directory.display()));
    steps.push(format!(
        "STOP THE WRITES, save the last ones, and make {name} the primary"
    ));
    steps.extend(others.iter().map(OtherMember::describe));
    steps
}

/// Runs the cutover, which completes `archive` in `directory`. After a failure or Ctrl-C, tries to cancel it.
async fn cut_over(
    restorer: &mut Restorer<'_>,
    restore: &Restore,
    archive: Archive,
    directory: &Path,
) -> Result<(), RestoreError> {
    // Check the other members again, because the restart and the archive may have taken long.
    let others = check_others(restorer).await?;
    let recipients = others
        .into_iter()
        .filter(|other| other.obstacle.is_none())
        .map(|other| other.server_uuid)
        .collect();

    let path = directory.join(format!("{}.binlog", Timestamp::now().strftime("%Y%m%dT%H%M%SZ")));
    let cutover = Cutover::prepare(restorer, restore, archive, path).await?;
    let result = tokio::select! {
        result = cutover.run(restorer, restore, &recipients) => result,
        Ok(()) = tokio::signal::ctrl_c() => Err(RestoreError::Obstacle("interrupted".into())),
    };
    exit_on_interrupt();

    match result {
        Ok(()) => Ok(()),
        Err(error) => resolve_failed_cutover(restorer, restore, error).await,
    }
}

/// Tries to cancel a cutover that ended with `error`. Returns `Ok` only if the cutover took effect after all.
async fn resolve_failed_cutover(
    restorer: &mut Restorer<'_>,
    restore: &Restore,
    error: RestoreError,
) -> Result<(), RestoreError> {
    restorer.tree.until(STEP_DOWN_TIMEOUT, ClusterSnapshot::is_usable).await;

    // The cutover's ZooKeeper write may still be unanswered. That write and this one cannot both succeed.
    let is_cancelled = restorer.record(restore, RestorePhase::Ready).await.is_ok();
    if is_cancelled {
        restorer
            .reporter
            .note("called off: the cluster goes on with its present data");
        return Err(RestoreError::Obstacle(error.into()));
    }

    if has_replaced_data(&restorer.cluster(), restorer.name()) {
        return Ok(());
    }
    Err(error)
}

/// Returns whether the last role change was the restore of the member `name`.
fn has_replaced_data(cluster: &ClusterSnapshot, name: &str) -> bool {
    let Some(topology) = cluster.topology.record() else {
        return false;
    };
    topology.reason == Reason::Restored && cluster.last_writer() == Some(name)
}

/// Returns this member's restore, if the server is exactly at its target and may become the primary.
///
/// If an interrupted run has left the writes stopped, it first lets them resume, except in a dry run.
async fn check_restored(restorer: &mut Restorer<'_>) -> Result<Restore, RestoreError> {
    let name = restorer.name();
    restorer.check_no_other_restore()?;
    let node = session::node_config(restorer.config, "restore")?;
    rules::check_policy(&node, &restorer.cluster())?;

    let Some(restore) = restorer.recorded_restore() else {
        let hint = "run 'mysql-ha-agent restore --from FILE --before TIME' on a replica, and then this command there";
        return Err(RestoreError::obstacle(format!("{name} has no restored data"), hint));
    };

    if !restore.schemas.is_empty() {
        let problem = format!("the backup has only {}", list(&restore.schemas, ", "));
        let hint = "copy the rows back, or restore a dump with --all-databases";
        return Err(RestoreError::obstacle(problem, hint));
    }

    match restore.phase {
        RestorePhase::Ready => {}
        // The checks and the archive take too long to repeat them without a primary.
        RestorePhase::StoppingWrites { .. } if !restorer.options.dry_run => {
            restorer.record(&restore, RestorePhase::Ready).await?;
            restorer.wait_for(|cluster| rules::check_replica(cluster, name)).await?;
        }
        RestorePhase::StoppingWrites { .. } => {}
        _ => return Err(findings::stopped_restore(name, &restore).into()),
    }

    let cluster = restorer.cluster();
    rules::check_replica(&cluster, name)?;
    check_at_target(restorer, &restore).await?;

    let must_not_degrade = findings::topology(&cluster)?.is_lossless() && restorer.config.degrade.allow_times == 0;
    if must_not_degrade && !restorer.options.allow_degraded {
        let problem = format!("until the first clone ends, new writes would exist only on {name}");
        return Err(RestoreError::obstacle(problem, "to accept that, add --allow-degraded"));
    }

    if let Some(xid) = restorer.server.prepared_transactions().await?.first() {
        let problem = format!("the target is between the two phases of an XA transaction ({xid})");
        return Err(RestoreError::obstacle(problem, "restore to an earlier point"));
    }
    Ok(restore)
}

/// Fails if some later transactions cannot be saved, unless the operator accepts that.
fn check_unsaved(restorer: &Restorer<'_>, unsaved: &GtidSet) -> Result<(), Message> {
    if unsaved.is_empty() {
        return Ok(());
    }

    let count = unsaved.count();
    let problem = format!("{count} later transaction(s) are in no member's logs, and cannot be saved");
    refuse_or_warn(restorer, problem.into())
}

/// Fails unless the restored data is proven, or the operator accepts it as it is. Returns what was compared.
async fn check_data(restorer: &Restorer<'_>, restore: &Restore, kept: &GtidSet) -> Result<String, RestoreError> {
    let verdict = proof::prove(restorer, restore, kept).await?;
    if let Some(objection) = verdict.objection(restorer.name()) {
        let hint =
            "to keep the present data, copy only the rows that you need, and run 'mysql-ha-agent restore --rejoin'";
        refuse_or_warn(restorer, objection.with_hint(hint))?;
    }
    Ok(verdict.summary())
}

/// Fails with a `loss` of data, or only warns of it with `--allow-data-loss`.
fn refuse_or_warn(restorer: &Restorer<'_>, loss: Message) -> Result<(), Message> {
    if !restorer.options.allow_data_loss {
        return Err(loss.with_hint("to go back anyway, take a backup of the primary, and then add --allow-data-loss"));
    }

    restorer.reporter.note(&format!("warning: {}", loss.text()));
    Ok(())
}

/// Gives the local server a new `server_uuid`, by restarting mysqld without `auto.cnf`.
async fn renew_uuid(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    let old_uuid = restorer.server_uuid().await?;
    let datadir = restorer.server.variable("datadir").await?;
    let failed = |why: Message| {
        let problem = format!("cannot give mysqld a new server_uuid: {}", why.text());
        RestoreError::obstacle(
            problem,
            format!("restart mysqld without {datadir}auto.cnf, and repeat this command"),
        )
    };

    datadir::forget_uuid(Path::new(&datadir), &old_uuid).map_err(|error| failed(error.to_string().into()))?;

    match &restorer.config.mysql.service_unit {
        Some(unit) => Systemctl::default()
            .run(&["restart", "--no-block", unit])
            .await
            .map_err(failed)?,
        None => restorer.server.restart().await.map_err(|error| failed(error.into()))?,
    }

    let started = Instant::now();
    while !restorer.server_uuid().await.is_ok_and(|uuid| uuid != old_uuid) {
        if started.elapsed() > RESTART_TIMEOUT {
            return Err(failed("it has not come back with one".into()));
        }
        restorer
            .reporter
            .progress("waiting for mysqld to restart with a new server_uuid");
        sleep(POLL).await;
    }
    Ok(())
}
