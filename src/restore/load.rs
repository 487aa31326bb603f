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

/// Restores this replica to `target`, and returns the text to print. Without a dump at `path`, the server's own data is
/// the backup.
pub(super) async fn run(
    restorer: &mut Restorer<'_>,
    path: Option<&Path>,
    target: &Target,
) -> Result<String, RestoreError> {
    // The proof can take long, so the quick checks come first.
    let name = restorer.name();
    check_replica(&restorer.cluster(), name)?;
    restorer.check_no_other_restore()?;
    let absence_step = restorer.plan_absence().await?;

    let plan = plan::prove(restorer, path, target).await?;
    let restore = new_record(restorer, path, target, &plan).await?;
    let dump = dump_to_load(restorer, &plan).await?;

    let mut steps = Vec::from_iter(absence_step);
    steps.extend(describe_steps(restorer, &plan, dump, target).await?);
    let summary = format!(
        "{name} will be restored to {}.\nThe cluster stays writable.",
        restore.target
    );
    if let Some(dry_run) = restorer.begin_unless_dry_run(&summary, &steps) {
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

/// Lists for the operator the steps that follow once the replica is out of service.
async fn describe_steps(
    restorer: &mut Restorer<'_>,
    plan: &Plan,
    dump: Option<&Dump>,
    target: &Target,
) -> Result<Vec<String>, RestoreError> {
    let name = restorer.name();
    let start = if dump.is_some() {
        plan.backup.clone()
    } else {
        restorer.server.executed().await?
    };

    let mut steps = Vec::new();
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
    Ok(steps)
}

/// Takes the server over from its agent, loads `dump` if there is one, replays the logs, and hands the server back.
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
    let login_kept = restorer.server.keep_login(&original).await;
    replayed?;
    login_kept?;

    restorer.server.disown_events(&original).await?;
    restorer.release_server(&original).await
}

/// Erases the server's data, and loads `dump`. The `plan` is the evidence that the data may be erased.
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
    let dropped_events = dump
        .contents
        .objects
        .iter()
        .filter(|object| object.kind == "EVENT" && !loaded.contains(object));
    for event in dropped_events {
        reporter.note(&format!(
            "warning: MySQL has dropped the {event}, because its time has passed"
        ));
    }
    Ok(())
}

/// Returns the dump to load. `None` if the plan has none, or if an earlier run has loaded it and has not passed the
/// target.
async fn dump_to_load<'a>(restorer: &mut Restorer<'_>, plan: &'a Plan) -> Result<Option<&'a Dump>, RestoreError> {
    let Some(dump) = &plan.dump else { return Ok(None) };
    let Some(earlier) = restorer.recorded_restore() else {
        return Ok(Some(dump));
    };

    let was_loaded = earlier.dump == Some(dump.checksum)
        && !matches!(earlier.phase, RestorePhase::Loading | RestorePhase::NeedsClone)
        && restorer.is_recorded_server().await?;
    let executed = restorer.server.executed().await?;
    let is_between_backup_and_target = executed.contains(&plan.backup) && plan.scan.goal.contains(&executed);
    if was_loaded && is_between_backup_and_target {
        return Ok(None);
    }

    Ok(Some(dump))
}

/// Returns the record of the restore, as it will be at the target.
async fn new_record(
    restorer: &mut Restorer<'_>,
    path: Option<&Path>,
    target: &Target,
    plan: &Plan,
) -> Result<Restore, RestoreError> {
    let mut restore = Restore {
        phase: RestorePhase::Ready,
        command: command_to_repeat(restorer, path, target, plan),
        target: describe_target(target, plan),
        gtids: plan.scan.goal.clone(),
        backup_at: plan.scan.backup_time.map(|time| Wall(format!("{time:.3}"))),
        ..Restore::default()
    };

    if let Some(dump) = &plan.dump {
        restore.dump = Some(dump.checksum);
        restore.omitted.clone_from(&plan.omitted);
    } else if let Some(earlier) = restorer.recorded_restore()
        && restorer.is_recorded_server().await?
    {
        // This run continues from the data of an earlier one, so the facts about that backup still apply.
        restore.dump = earlier.dump;
        restore.backup_at = earlier.backup_at;
        restore.omitted = earlier.omitted;
    }
    Ok(restore)
}

/// Returns the command line with which the operator can repeat this restore.
fn command_to_repeat(restorer: &Restorer<'_>, dump: Option<&Path>, target: &Target, plan: &Plan) -> String {
    let mut command = "mysql-ha-agent restore".to_owned();

    let defaults_file = restorer.options.defaults_file.as_deref();
    for (option, path) in [("--from", dump), ("--defaults-file", defaults_file)] {
        if let Some(path) = path
            && let Ok(absolute) = std::path::absolute(path)
        {
            command += &format!(" {option} {}", shell_word(&absolute.to_string_lossy()));
        }
    }
    if !plan.omitted.is_empty() {
        command += " --allow-data-loss";
    }

    if *target == Target::Backup {
        command += " --backup-only";
    } else if let Some(later) = &plan.scan.first_later {
        // Unlike a time, a GTID means the same tomorrow, and in any time zone.
        command += &format!(" --before {}", later.gtid);
    }
    command
}

/// Describes the target in words that can follow "restored to".
fn describe_target(target: &Target, plan: &Plan) -> String {
    if *target == Target::Backup {
        return "the backup".to_owned();
    }

    match &plan.scan.first_later {
        Some(later) => format!("just before {} ({})", later.gtid, show_time(later.committed)),
        None => "the present".to_owned(),
    }
}
