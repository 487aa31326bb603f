//! `restore --discard-later-writes`: makes the restored data the cluster's.
//!
//! Whatever takes long happens while the old primary is still writable. One ZooKeeper transaction then decides. Before
//! it, an interruption leaves the old data in service. After it, the agents do the rest.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use super::archive::Archive;
use super::error::RestoreError;
use super::plan::check_omitted;
use super::restorer::{Restorer, exit_on_interrupt};
use super::sources::{Source, Sources};
use crate::local_server::target::own_target;
use crate::mysql::actions::clone;
use crate::mysql::admin::clone_checks;
use crate::mysql::restore::logs::Position;
use crate::operations::session;
use crate::os::clock;
use crate::os::mysqld::datadir;
use crate::os::systemd::systemctl::Systemctl;
use mysql_ha_core::admin::{maintenance, restore as rules};
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{RejoinProgress, Restore, RestorePhase};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate;
use mysql_ha_core::verification::unverified;

/// A shutdown after a large load flushes many pages.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long the subcommand waits for the other members while none of them is cloning.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// It leaves the rest of [`rules::WRITE_STOP_LIMIT`] for the archive.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);

pub(super) async fn run(restorer: &mut Restorer<'_>) -> Result<String, RestoreError> {
    let name = restorer.name();
    if has_replaced_data(&restorer.cluster(), name) {
        return match restorer.begin(
            "The cluster has already gone back.",
            &["wait for the other members".to_owned()],
        ) {
            Some(dry_run) => Ok(dry_run),
            None => await_cluster(restorer).await,
        };
    }

    let restore = check_restored(restorer).await?;
    let sources = Sources::read(restorer.config, &restorer.cluster()).await?;
    let source = sources.most_complete(&restore.gtids);
    let unsaved = source.logs.purged.subtract(&restore.gtids);
    check_losses(restorer, &restore, &unsaved)?;
    let others = check_others(restorer).await?;

    let later = sources.present.subtract(&restore.gtids);
    let needs_uuid = !later.of_server(&restorer.server_uuid().await?).is_empty();
    let directory = restorer.config.state_dir.join("discarded");
    let mut steps = Vec::new();
    if needs_uuid {
        steps.push(format!(
            "restart mysqld on {name} with a new server_uuid, so that no GTID is used twice"
        ));
    }
    steps.push(format!("save the later transactions in {}", directory.display()));
    steps.push(format!(
        "STOP THE WRITES, save the last ones, and make {name} the primary"
    ));
    steps.extend(others.iter().map(OtherMember::describe));
    let summary = format!(
        "The cluster will go back to {}.\n\
         That DISCARDS all later writes to all tables: {} transaction(s) so far, heartbeats included.\n\
         Until the first clone ends, commits wait for no replica, and there is no failover.",
        restore.target,
        later.count()
    );
    if let Some(dry_run) = restorer.begin(&summary, &steps) {
        return Ok(dry_run);
    }

    if needs_uuid {
        renew_uuid(restorer).await?;
    }
    restorer.record(&restore, RestorePhase::Ready).await?;

    let mut archive = Archive::create(&directory, &restore.gtids.union(&unsaved))?;
    archive.extend(source, None, restorer.reporter).await?;

    // All that may have taken long.
    let others = check_others(restorer).await?;
    let recipients = others
        .into_iter()
        .filter(|other| other.obstacle.is_none())
        .map(|other| other.server_uuid)
        .collect();

    let path = directory.join(format!("{}.binlog", Timestamp::now().strftime("%Y%m%dT%H%M%SZ")));
    let cutover = Cutover::prepare(restorer, &restore, archive, path).await?;
    let result = tokio::select! {
        result = cutover.run(restorer, &restore, &recipients) => result,
        Ok(()) = tokio::signal::ctrl_c() => Err(RestoreError::obstacle("interrupted", "")),
    };
    exit_on_interrupt();

    if let Err(error) = result {
        restorer.tree.until(STEP_DOWN_TIMEOUT, ClusterSnapshot::is_usable).await;

        // This write and an unanswered one of the cutover exclude each other.
        if restorer.record(&restore, RestorePhase::Ready).await.is_ok() {
            restorer
                .reporter
                .note("called off: the cluster goes on with its present data");
            return Err(RestoreError::obstacle(error, ""));
        }
        if !has_replaced_data(&restorer.cluster(), name) {
            return Err(error);
        }
    }
    await_cluster(restorer).await
}

/// Returns whether the last role change was the restore of the member `name`.
fn has_replaced_data(cluster: &ClusterSnapshot, name: &str) -> bool {
    cluster
        .topology
        .record()
        .is_some_and(|topology| topology.reason == Reason::Restored)
        && cluster.last_writer() == Some(name)
}

/// Returns this member's restore, if the server is exactly at its target and may become the primary.
async fn check_restored(restorer: &mut Restorer<'_>) -> Result<Restore, RestoreError> {
    let name = restorer.name();
    restorer.check_no_other_restore()?;
    rules::check_policy(&session::node_config(restorer.config, "restore")?, &restorer.cluster())?;

    let Some(restore) = restorer.recorded() else {
        let hint = "run 'mysql-ha-agent restore --from FILE --before TIME' on a replica, and then this command there";
        return Err(RestoreError::obstacle(format!("{name} has no restored data"), hint));
    };

    match restore.phase {
        RestorePhase::Ready => {}
        // The checks and the archive take too long to repeat them without a primary.
        RestorePhase::StoppingWrites { .. } if !restorer.options.dry_run => {
            restorer.record(&restore, RestorePhase::Ready).await?;
            restorer.wait_for(|cluster| rules::check_replica(cluster, name)).await?;
        }
        RestorePhase::StoppingWrites { .. } => {}
        _ => return Err(findings::restore(name, Some(&restore)).into()),
    }

    let cluster = restorer.cluster();
    rules::check_replica(&cluster, name)?;
    check_at_target(restorer, &restore).await?;

    let must_not_degrade =
        findings::topology(&cluster)?.is_lossless() && findings::agent(&cluster, name)?.never_degrades;
    if must_not_degrade && !restorer.options.allow_degraded {
        let problem = "degrade.allow_times is 0, but commits would wait for no replica until the first clone ends";
        return Err(RestoreError::obstacle(problem, "add --allow-degraded"));
    }

    if let Some(xid) = restorer.server.prepared_transactions().await?.first() {
        let problem = format!("the target is between the two phases of an XA transaction ({xid})");
        return Err(RestoreError::obstacle(problem, "restore to an earlier point"));
    }
    Ok(restore)
}

async fn check_at_target(restorer: &mut Restorer<'_>, restore: &Restore) -> Result<(), RestoreError> {
    if restorer.server.executed().await? != restore.gtids {
        let problem = format!("{} has changed since it was restored", restorer.name());
        return Err(RestoreError::obstacle(
            problem,
            format!("run '{}' again", restore.command),
        ));
    }
    Ok(())
}

/// Fails if anything would be neither in the restored data nor in the archive, unless the operator accepts that.
fn check_losses(restorer: &Restorer<'_>, restore: &Restore, unsaved: &GtidSet) -> Result<(), Message> {
    let mut losses = Vec::new();
    if !unsaved.is_empty() {
        losses.push(format!(
            "{} later transaction(s) are in no member's logs, and cannot be saved",
            unsaved.count()
        ));
    }
    if let Some(why) = unverified::unlogged_since(findings::topology(&restorer.cluster())?, restore.backup_at.as_ref())
    {
        losses.push(format!("the logs may not have every write since the backup: {why}"));
    }
    if let Err(finding) = check_omitted(restorer, &restore.omitted) {
        losses.push(finding.text().to_owned());
    }

    if !losses.is_empty() && !restorer.options.allow_data_loss {
        return Err(
            Message::new(losses.join("; ")).with_hint("take a backup of the primary, and then add --allow-data-loss")
        );
    }
    losses
        .iter()
        .for_each(|loss| restorer.reporter.note(&format!("warning: {loss}")));
    Ok(())
}

/// A member that has the data to be discarded.
struct OtherMember {
    name: String,
    server_uuid: String,
    /// Why it is not cloned.
    obstacle: Option<RestoreError>,
}

impl OtherMember {
    fn describe(&self) -> String {
        match &self.obstacle {
            None => format!("ERASE {} with a clone", self.name),
            // The gate's hints are for a donor that replicates from the primary.
            Some(why) => {
                format!(
                    "leave {} out of service, with its data: {}",
                    self.name,
                    why.message().text()
                )
            }
        }
    }
}

/// Asks the gate about each other member. Without `--allow-degraded`, all must pass.
async fn check_others(restorer: &Restorer<'_>) -> Result<Vec<OtherMember>, RestoreError> {
    let cluster = restorer.cluster();
    let mut others = Vec::new();

    for (name, member) in findings::topology(&cluster)?
        .members
        .iter()
        .filter(|(name, _)| *name != restorer.name())
    {
        let obstacle = check_clone(restorer, &cluster, name).await.err();
        let other = OtherMember {
            name: name.clone(),
            server_uuid: member.server_uuid.clone(),
            obstacle,
        };
        if other.obstacle.is_some() && !restorer.options.allow_degraded {
            let hint = format!("fix that, or add --allow-degraded and clone {name} later");
            return Err(RestoreError::obstacle(
                format!("going back would {}", other.describe()),
                hint,
            ));
        }
        others.push(other);
    }
    Ok(others)
}

async fn check_clone(restorer: &Restorer<'_>, cluster: &ClusterSnapshot, name: &str) -> Result<(), RestoreError> {
    let topology = findings::topology(cluster)?;
    if cluster.planned_maintenance(name).is_some() {
        return Err(RestoreError::obstacle("it is in maintenance", ""));
    }
    if topology.is_detached(name) {
        return Err(RestoreError::obstacle(
            "it is detached, and may have data of its own",
            "",
        ));
    }

    let plan = gate::plan_to_discard(
        cluster,
        topology,
        name,
        &topology.members[restorer.name()].address,
        true,
    );
    let donor = own_target(restorer.config);
    let recipient = donor.at(&topology.members[name].address)?;
    if !clone::has_plugin(&recipient).await? {
        return Err(RestoreError::obstacle(
            "its mysqld needs a restart to load the clone plugin",
            "",
        ));
    }
    clone_checks::check(&plan, &recipient, &donor, &restorer.config.heartbeat.schema).await?;
    Ok(())
}

/// Restarts mysqld without `auto.cnf`.
async fn renew_uuid(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    let old = restorer.server_uuid().await?;
    let datadir = restorer.server.variable("datadir").await?;
    let failed = |why: Message| {
        let problem = format!("cannot give mysqld a new server_uuid: {}", why.text());
        RestoreError::obstacle(
            problem,
            format!("restart mysqld without {datadir}auto.cnf, and repeat this command"),
        )
    };
    datadir::forget_uuid(Path::new(&datadir), &old).map_err(|error| failed(error.to_string().into()))?;

    match &restorer.config.mysql.service_unit {
        Some(unit) => Systemctl::default()
            .run(&["restart", "--no-block", unit])
            .await
            .map_err(failed)?,
        None => restorer.server.restart().await.map_err(|error| failed(error.into()))?,
    }

    let started = Instant::now();
    while !restorer.server_uuid().await.is_ok_and(|uuid| uuid != old) {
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

/// The part during which nothing is writable.
struct Cutover {
    epoch: u64,
    primary: String,
    archive: Archive,
    /// How far the primary's logs are in the archive.
    position: Position,
    path: PathBuf,
}

impl Cutover {
    /// Makes the last checks, and leaves only the last moments to be saved.
    async fn prepare(
        restorer: &mut Restorer<'_>,
        restore: &Restore,
        mut archive: Archive,
        path: PathBuf,
    ) -> Result<Self, RestoreError> {
        let node = session::node_config(restorer.config, "restore")?;
        restorer
            .wait_for(|cluster| rules::check_promotable(&node, cluster, &restore.gtids).map(drop))
            .await?;

        let cluster = restorer.cluster();
        let primary = Source::primary(restorer.config, &cluster).await?;
        let position = archive.extend(&primary, None, restorer.reporter).await?;

        // The first pass has read a whole file.
        let primary = Source::primary(restorer.config, &cluster).await?;
        let position = archive.extend(&primary, Some(position), restorer.reporter).await?;

        rules::check_policy(&node, &restorer.cluster())?;
        Ok(Self {
            epoch: findings::topology(&cluster)?.epoch,
            primary: primary.name,
            archive,
            position,
            path,
        })
    }

    async fn run(
        self,
        restorer: &mut Restorer<'_>,
        restore: &Restore,
        recipients: &BTreeSet<String>,
    ) -> Result<(), RestoreError> {
        let Self {
            epoch,
            primary,
            mut archive,
            position,
            path,
        } = self;
        let not_stopped = || Message::new("a primary was elected meanwhile").with_hint("repeat the command");

        restorer.record(restore, RestorePhase::StoppingWrites { epoch }).await?;
        if !restorer
            .tree
            .until(STEP_DOWN_TIMEOUT, |cluster| {
                rules::writes_stopped(cluster, epoch).is_some()
            })
            .await
        {
            let cluster = restorer.cluster();
            let detail = findings::agent(&cluster, &primary)?.detail.clone();
            let problem = detail.context(format!("{primary} has not stepped down"));
            return Err(RestoreError::obstacle(
                problem,
                "repeat the command when nothing blocks it",
            ));
        }
        restorer.say("the writes are stopped");

        let cluster = restorer.cluster();
        let member = findings::topology(&cluster)?
            .members
            .get(&primary)
            .ok_or_else(not_stopped)?;
        let source = Source::read(restorer.config, &primary, member, &GtidSet::new()).await?;
        archive.extend(&source, Some(position), restorer.reporter).await?;
        let missing = source.logs.executed.subtract(&archive.covered);
        if !missing.is_empty() {
            return Err(RestoreError::obstacle(
                format!("{} could not be saved", missing.first_intervals(3)),
                "",
            ));
        }
        archive.complete(&path)?;
        restorer.say(&format!("the later transactions are saved in {}", path.display()));

        check_at_target(restorer, restore).await?;
        let node = session::node_config(restorer.config, "restore")?;
        let lost = source.logs.executed.subtract(&restore.gtids);
        restorer
            .commit(|cluster| {
                let server = rules::check_promotable(&node, cluster, &restore.gtids)?;
                let stopped = rules::writes_stopped(cluster, epoch).ok_or_else(not_stopped)?;
                Ok(rules::replace_data(
                    &node,
                    &stopped,
                    &server,
                    lost.clone(),
                    recipients.clone(),
                    clock::wall(),
                ))
            })
            .await
    }
}

/// Waits until this member is the primary, and its clones are in service.
async fn await_cluster(restorer: &mut Restorer<'_>) -> Result<String, RestoreError> {
    let name = restorer.name();
    restorer
        .wait_for(|cluster| findings::primary(findings::topology(cluster)?).map(drop))
        .await?;
    restorer.say(&format!(
        "{name} is the primary, and writable; the agents do the rest, even after Ctrl-C"
    ));

    // Only a primary may create the accounts of members that have joined since the target.
    restorer.repair_accounts().await;

    let mut last_clone = Instant::now();
    while let Some(why) = pending_member(&restorer.cluster()) {
        let cluster = restorer.cluster();
        let mut rejoins = cluster
            .agents
            .iter()
            .filter_map(|(name, agent)| Some((name, agent.record.rejoin.as_ref()?)));
        match rejoins.find(|(_, rejoin)| rejoin.progress == RejoinProgress::Copying) {
            Some((name, rejoin)) => {
                last_clone = Instant::now();
                restorer.reporter.progress(&format!("{name}: {}", rejoin.detail));
            }
            None if last_clone.elapsed() > IDLE_TIMEOUT => {
                return Err(why
                    .map_text(|why| format!("the cluster has gone back, but {why}"))
                    .into());
            }
            None => restorer.reporter.progress(why.text()),
        }
        restorer.tree.changed().await;
    }

    let cluster = restorer.cluster();
    let topology = findings::topology(&cluster)?;
    let mut done = Message::new("the cluster has gone back").with_hint("take a new backup");
    for member in topology.members.keys().filter(|member| topology.is_detached(member)) {
        done = done.with_hint(format!(
            "{member} still has the old data; to erase it, run 'mysql-ha-agent rejoin --clone' there"
        ));
    }
    if topology.link.as_ref().is_some_and(|link| link.remote.is_cluster()) {
        done = done.with_hint("run 'mysql-ha-agent standby follow --clone' on the standby");
    }
    Ok(format!("{done}\n"))
}

/// Returns why a member that is to be cloned is not back in service.
fn pending_member(cluster: &ClusterSnapshot) -> Option<Message> {
    let Some(topology) = cluster.topology.record() else {
        return Some("the topology is unavailable".into());
    };
    let mut recipients = topology.members.iter().filter(|(name, member)| {
        let keeps_data = topology.is_detached(name) && !topology.discarded.contains(&member.server_uuid);
        !keeps_data && cluster.planned_maintenance(name).is_none()
    });
    recipients.find_map(|(name, _)| {
        let why = maintenance::why_not_back(cluster, name, &topology.durability.floor)?;
        match cluster.agents.get(name).and_then(|agent| agent.record.rejoin.as_ref()) {
            Some(rejoin) if rejoin.progress == RejoinProgress::Failed => {
                Some(rejoin.detail.clone().map_text(|why| format!("{name} {why}")))
            }
            _ => Some(why),
        }
    })
}
