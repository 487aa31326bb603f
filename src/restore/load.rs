//! `restore --from`: takes this replica out of service, and brings it to the target.

use std::path::Path;

use super::dump::Dump;
use super::error::RestoreError;
use super::plan::{self, Plan};
use super::restorer::Restorer;
use super::target::{Target, show_time};
use super::{client, rejoin, replay};
use crate::mysql::restore::server::Original;
use crate::verify::report::shell_word;
use mysql_ha_core::admin::restore::check_replica;
use mysql_ha_core::findings;
use mysql_ha_core::model::records::{Restore, RestorePhase};
use mysql_ha_core::model::time::Wall;

/// Without a dump at `path`, the server's own data is the backup.
pub(super) async fn run(
    restorer: &mut Restorer<'_>,
    path: Option<&Path>,
    target: &Target,
) -> Result<String, RestoreError> {
    // The proof can take long, so the quick checks come first.
    let name = restorer.name();
    check_replica(&restorer.cluster(), name)?;
    restorer.check_no_other_restore()?;
    let mut steps = Vec::from_iter(restorer.plan_absence()?);

    let plan = plan::prove(restorer, path, target).await?;
    let restore = new_record(restorer, path, target, &plan).await?;
    let dump = dump_to_load(restorer, &plan).await?;
    let start = if dump.is_some() {
        plan.backup.clone()
    } else {
        restorer.server.executed().await?
    };

    if dump.is_some() {
        steps.push(format!(
            "ERASE the data and the binary logs of {name}, and load the backup"
        ));
    }
    if start != plan.scan.goal {
        steps.push(format!(
            "replay {} transaction(s) from {}",
            plan.scan.goal.subtract(&start).count(),
            plan.source
        ));
    }
    steps.push(match target {
        Target::Present => format!("compare {name} with the primary, and return it to service"),
        _ => format!("leave {name} read-only and out of service, for you to look at"),
    });
    let summary = format!(
        "{name} will be restored to {}.\nThe cluster stays writable.",
        restore.target
    );
    if let Some(dry_run) = restorer.begin(&summary, &steps) {
        return Ok(dry_run);
    }

    restorer.take_out_of_service().await?;
    bring_to_target(restorer, &restore, &plan, dump).await?;
    if *target == Target::Present {
        return rejoin::by_replay(restorer, &restore).await;
    }

    restorer.record(&restore, RestorePhase::Ready).await?;
    Ok(format!("{name} is {}\n", findings::restore(name, Some(&restore))))
}

async fn bring_to_target(
    restorer: &mut Restorer<'_>,
    restore: &Restore,
    plan: &Plan,
    dump: Option<&Dump>,
) -> Result<(), RestoreError> {
    let phase = if dump.is_some() {
        RestorePhase::Loading
    } else {
        RestorePhase::RollingForward
    };
    restorer.record(restore, phase).await?;
    let original = restorer.acquire_server().await?;

    if let Some(dump) = dump {
        load_dump(restorer, plan, dump, &original).await?;
        restorer.record(restore, RestorePhase::RollingForward).await?;
        restorer.say("the backup is loaded");
    }

    // Even a failed replay may have set an old password.
    let replayed = replay::roll_forward(restorer, &restore.gtids).await;
    let kept = restorer.server.keep_login(&original).await;
    replayed?;
    kept?;

    restorer.server.disown_events(&original).await?;
    restorer.release_server(&original).await
}

/// Replaces the server's data. Only a `plan` shows that it may be erased.
async fn load_dump(
    restorer: &mut Restorer<'_>,
    plan: &Plan,
    dump: &Dump,
    original: &Original,
) -> Result<(), RestoreError> {
    let Restorer {
        server,
        reporter,
        config,
        ..
    } = restorer;
    server.erase().await?;
    for tablespace in plan.scan.created.iter().filter(|object| object.kind == "TABLESPACE") {
        server.drop_tablespace(&tablespace.name).await?;
    }

    let progress = |percent| reporter.progress(&format!("loading the backup: {percent} %"));
    client::load(server.admin(), &original.login, dump, progress)?;
    server.finish_load(original, &plan.backup).await?;

    let loaded = server.objects(&config.heartbeat.schema).await?;
    for event in dump
        .contents
        .objects
        .iter()
        .filter(|object| object.kind == "EVENT" && !loaded.contains(object))
    {
        reporter.note(&format!(
            "warning: MySQL has dropped the {event}, because its time has passed"
        ));
    }
    Ok(())
}

/// Returns the dump, unless an earlier run has loaded it and has not passed the target.
async fn dump_to_load<'a>(restorer: &mut Restorer<'_>, plan: &'a Plan) -> Result<Option<&'a Dump>, RestoreError> {
    let Some(dump) = &plan.dump else { return Ok(None) };
    let Some(earlier) = restorer.recorded() else {
        return Ok(Some(dump));
    };

    let was_loaded = earlier.dump == Some(dump.checksum)
        && !matches!(earlier.phase, RestorePhase::Loading | RestorePhase::NeedsClone)
        && restorer.is_recorded_server().await?;
    let executed = restorer.server.executed().await?;
    let is_on_the_way = executed.contains(&plan.backup) && plan.scan.goal.contains(&executed);
    Ok(if was_loaded && is_on_the_way { None } else { Some(dump) })
}

/// Returns the record of the restore, as it will be at the target.
async fn new_record(
    restorer: &mut Restorer<'_>,
    path: Option<&Path>,
    target: &Target,
    plan: &Plan,
) -> Result<Restore, RestoreError> {
    let options = restorer.options;
    let mut command = "mysql-ha-agent restore".to_owned();
    for (option, path) in [("--from", path), ("--defaults-file", options.defaults_file.as_deref())] {
        if let Some(path) = path.and_then(|path| std::path::absolute(path).ok()) {
            command += &format!(" {option} {}", shell_word(&path.to_string_lossy()));
        }
    }
    if !plan.omitted.is_empty() {
        command += " --allow-data-loss";
    }

    // A GTID means the same tomorrow, and in any time zone.
    let target = match (target, &plan.scan.first_later) {
        (Target::Backup, _) => {
            command += " --backup-only";
            "the backup".to_owned()
        }
        (_, Some(later)) => {
            command += &format!(" --before {}", later.gtid);
            format!("just before {} ({})", later.gtid, show_time(later.committed))
        }
        (_, None) => "the present".to_owned(),
    };

    let mut restore = Restore {
        phase: RestorePhase::Ready,
        command,
        target,
        gtids: plan.scan.goal.clone(),
        ..Restore::default()
    };
    restore.backup_at = plan.scan.backup_time.map(|time| Wall(format!("{time:.3}")));
    if let Some(dump) = &plan.dump {
        restore.dump = Some(dump.checksum);
        restore.omitted.clone_from(&plan.omitted);
    } else if let Some(earlier) = restorer.recorded()
        && restorer.is_recorded_server().await?
    {
        restore.dump = earlier.dump;
        restore.backup_at = earlier.backup_at;
        restore.omitted = earlier.omitted;
    }
    Ok(restore)
}
