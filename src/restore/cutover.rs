//! The part of `restore --discard-later-writes` during which no server is writable.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::archive::Archive;
use super::error::RestoreError;
use super::restorer::Restorer;
use super::sources::Source;
use crate::mysql::restore::logs::Position;
use crate::operations::promote::request::asked_by;
use crate::operations::session;
use crate::os::clock;
use mysql_ha_core::admin::restore as rules;
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Restore, RestorePhase, WentBack};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::unknown::UnknownFields;

/// How long the primary gets to step down. The rest of the core's `WRITE_STOP_LIMIT` is left for the archive.
pub(super) const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A cutover that is ready to run.
pub(super) struct Cutover {
    /// The epoch of the primary that must step down.
    epoch: u64,
    /// That primary's name.
    primary: String,
    archive: Archive,
    /// How far the primary's logs are in the archive.
    position: Position,
    /// The final path of the archive.
    path: PathBuf,
}

impl Cutover {
    /// Makes the last checks, and brings the archive up to date, so that little is left to save once the writes stop.
    pub(super) async fn prepare(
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

        // The first pass had to read a whole file. A second pass saves what was committed meanwhile.
        let primary = Source::primary(restorer.config, &cluster).await?;
        let position = archive.extend(&primary, Some(position), restorer.reporter).await?;

        // The archive may have taken long. From here on, a refusal interrupts the writes.
        rules::check_policy(&node, &restorer.cluster())?;
        rules::check_promotable(&node, &restorer.cluster(), &restore.gtids)?;
        Ok(Self {
            epoch: findings::topology(&cluster)?.epoch,
            primary: primary.name,
            archive,
            position,
            path,
        })
    }

    /// Stops the writes, completes the archive, and makes the restored member the primary in one ZooKeeper transaction.
    /// `recipients` has the `server_uuid` of each member that is to be cloned from it.
    pub(super) async fn run(
        mut self,
        restorer: &mut Restorer<'_>,
        restore: &Restore,
        recipients: &BTreeSet<String>,
    ) -> Result<(), RestoreError> {
        let node = session::node_config(restorer.config, "restore")?;
        let origin = WentBack {
            by: asked_by(restorer.config, None),
            boot_id: node.boot_id.clone(),
            stopping_since_ns: clock::now().0,
            unknown: UnknownFields::default(),
        };
        self.stop_writes(restorer, restore).await?;
        restorer.say("the writes are stopped");

        let old_primary = self.save_last_transactions(restorer).await?;
        let path = self.archive.complete(&self.path)?;
        restorer.say(&format!("the later transactions are saved in {}", path.display()));

        check_at_target(restorer, restore).await?;

        let lost = old_primary.logs.executed.subtract(&restore.gtids);
        restorer
            .commit(|cluster| {
                let server = rules::check_promotable(&node, cluster, &restore.gtids)?;
                let stopped = rules::writes_stopped(cluster, self.epoch).ok_or_else(primary_was_elected)?;
                let ops = rules::replace_data(
                    &node,
                    &stopped,
                    &server,
                    lost.clone(),
                    recipients.clone(),
                    origin.clone(),
                    clock::wall(),
                );
                Ok(ops)
            })
            .await
    }

    /// Asks the primary to step down, and waits until it has.
    async fn stop_writes(&self, restorer: &mut Restorer<'_>, restore: &Restore) -> Result<(), RestoreError> {
        let epoch = self.epoch;
        restorer.record(restore, RestorePhase::StoppingWrites { epoch }).await?;

        let has_stepped_down = |cluster: &ClusterSnapshot| rules::writes_stopped(cluster, epoch).is_some();
        if restorer.tree.until(STEP_DOWN_TIMEOUT, has_stepped_down).await {
            return Ok(());
        }

        let primary = &self.primary;
        let cluster = restorer.cluster();
        let detail = findings::agent(&cluster, primary)?.detail.clone();
        let problem = detail.context(format!("{primary} has not stepped down"));
        Err(RestoreError::obstacle(
            problem,
            "repeat the command when nothing blocks it",
        ))
    }

    /// Archives the rest of the old primary's logs, and checks that no transaction is missing. Returns that member.
    async fn save_last_transactions(&mut self, restorer: &Restorer<'_>) -> Result<Source, RestoreError> {
        let cluster = restorer.cluster();
        let topology = findings::topology(&cluster)?;
        let member = topology.members.get(&self.primary).ok_or_else(primary_was_elected)?;

        let source = Source::read(restorer.config, &self.primary, member, &GtidSet::new()).await?;
        self.archive
            .extend(&source, Some(self.position.clone()), restorer.reporter)
            .await?;

        let missing = source.logs.executed.subtract(&self.archive.covered);
        if !missing.is_empty() {
            let problem = format!("{} could not be saved", missing.first_intervals(3));
            return Err(RestoreError::Obstacle(problem.into()));
        }
        Ok(source)
    }
}

fn primary_was_elected() -> Message {
    Message::new("a primary was elected meanwhile").with_hint("repeat the command")
}

/// Fails unless the local server has executed exactly the transactions of the restore's target.
pub(super) async fn check_at_target(restorer: &mut Restorer<'_>, restore: &Restore) -> Result<(), RestoreError> {
    if restorer.server.executed().await? != restore.gtids {
        let problem = format!("{} has changed since it was restored", restorer.name());
        return Err(RestoreError::obstacle(
            problem,
            format!("run '{}' again", restore.command),
        ));
    }
    Ok(())
}
