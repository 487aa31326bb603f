//! `restore --from`: takes this replica out of service, and brings it to the target.

use std::path::Path;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::contents::Extent;
use super::dump::{Dump, STDIN, Share};
use super::error::RestoreError;
use super::fidelity::{Fidelity, Flaw};
use super::plan::{self, Plan};
use super::restorer::Restorer;
use super::target::{Target, show_time};
use super::words::list;
use super::{rejoin, replay, way_back};
use crate::mysql::dump::loader::{Loader, Logging};
use crate::mysql::dump::text::Piece;
use crate::mysql::restore::server::Original;
use crate::operations::Reporter;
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
    let dump = dump_to_load(restorer, &plan).await?;
    let mut restore = new_record(restorer, path, target, &plan, dump).await?;

    let erases_own_data = dump.is_some() && restorer.is_recorded_server().await?;
    if erases_own_data && !restorer.options.dry_run {
        way_back::save_rows(restorer).await?;
    }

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
    bring_to_target(restorer, &mut restore, &plan, dump).await?;
    if *target == Target::Present {
        return rejoin::by_replay(restorer, &restore).await;
    }

    // `status` must not show the progress beside the result.
    restorer.reporter.succeed();
    restorer.record(&restore, RestorePhase::Ready).await?;
    Ok(format!("{name} is {}\n", findings::stopped_restore(name, &restore)))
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
    if !plan.filters.schemas.is_empty() {
        let mut step = format!("restore only the tables in {}", list(&plan.filters.schemas, ", "));
        let ignored: Vec<String> = plan.filters.ignored.iter().map(ToString::to_string).collect();
        if !ignored.is_empty() {
            step += &format!(", except {}", list(&ignored, ", "));
        }
        steps.push(format!("{step}; {name} will need a clone to return to service"));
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
    restore: &mut Restore,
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
    let replayed = roll_forward(restorer, restore, plan).await;
    let login_kept = restorer.server.keep_login(&original).await;
    replayed?;
    login_kept?;

    restorer.server.disown_events(&original).await?;
    restorer.release_server(&original).await
}

/// Replays the logs up to the target. With `--allow-data-loss`, it goes on after a conflict with the backup's rows.
async fn roll_forward(restorer: &mut Restorer<'_>, restore: &mut Restore, plan: &Plan) -> Result<(), RestoreError> {
    restorer.server.skip(&plan.scan.skipped).await?;
    let conflict = match replay::roll_forward(restorer, &restore.gtids, &plan.filters).await {
        Err(RestoreError::Conflict(conflict)) if restore.dump.is_some() => conflict,
        result => return result,
    };

    let conflict = conflict.map_text(|text| format!("{text}. Likely cause: {}", Flaw::NoSnapshot.describe()));
    if !restorer.options.allow_data_loss {
        let hint = format!(
            "to go on with rows that may be inexact, run '{} --allow-data-loss'",
            restore.command
        );
        return Err(RestoreError::Conflict(conflict.with_hint(hint)));
    }

    restorer
        .reporter
        .note(&format!("warning: the rows may be inexact: {conflict}"));
    restore.fidelity.remove(Fidelity::Position.name());
    restorer.record(restore, RestorePhase::RollingForward).await?;
    restorer.server.ignore_conflicts().await?;
    replay::roll_forward(restorer, &restore.gtids, &plan.filters).await
}

/// Passes the text of `dump` to MySQL's client. It blocks the thread.
fn send(restorer: &Restorer<'_>, dump: &Dump, original: &Original) -> Result<(), RestoreError> {
    let schema = match &dump.contents.extent {
        Extent::Contents(schema) => Some(schema.as_str()),
        Extent::Server | Extent::Schemas(_) => None,
    };
    let mut loader = Loader::start(restorer.server.admin(), Logging::Off, schema)?;

    let progress = |share| {
        if let Share::OfFile { bytes, size } = share {
            restorer.reporter.advance("loading the backup", bytes, size);
        }
    };
    let mut is_in_mysql_schema = false;
    let sent = dump.read(progress, |piece: &Piece<'_>| -> Result<(), RestoreError> {
        // `--flush-privileges` would put the dump's passwords into effect, and a failure would then lock us out.
        if piece.starts_line && piece.bytes.starts_with(b"/*! FLUSH PRIVILEGES */;") {
            return Ok(loader.write(b"\n")?);
        }

        let changes_schema = piece.starts_line && piece.bytes.starts_with(b"USE `");
        if changes_schema {
            // It gets no line of its own, so that an error names the line of the dump.
            if is_in_mysql_schema {
                loader.write(original.after_system_tables().as_bytes())?;
            }
            is_in_mysql_schema = piece.bytes.starts_with(b"USE `mysql`;");
        }
        Ok(loader.write(piece.bytes)?)
    });

    // The client's own failure explains a broken pipe.
    loader.finish()?;
    sent
}

/// Erases the server's data, and loads `dump`. The `plan` is the evidence that the data may be erased.
async fn load_dump(
    restorer: &mut Restorer<'_>,
    plan: &Plan,
    dump: &Dump,
    original: &Original,
) -> Result<(), RestoreError> {
    let server = &mut restorer.server;
    let create_schema = match &dump.contents.extent {
        Extent::Contents(schema) => Some(server.schema_definition(schema).await?),
        Extent::Server | Extent::Schemas(_) => None,
    };

    restorer.reporter.progress("erasing the data");
    server.erase().await?;
    for tablespace in plan.scan.created.iter().filter(|object| object.kind == "TABLESPACE") {
        server.drop_tablespace(&tablespace.name).await?;
    }
    if let Some(sql) = create_schema {
        server.run(&sql).await?;
    }

    send(restorer, dump, original)?;
    restorer.server.finish_load(original, &plan.backup).await?;

    let loaded = restorer.server.objects(&restorer.config.heartbeat.schema).await?;
    let dropped_events = dump
        .contents
        .objects
        .iter()
        .filter(|object| object.kind == "EVENT" && !loaded.contains(object));
    for event in dropped_events {
        restorer.reporter.note(&format!(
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

/// Returns the record of the restore, as it will be at the target. `dump` is the result of [`dump_to_load`].
async fn new_record(
    restorer: &mut Restorer<'_>,
    path: Option<&Path>,
    target: &Target,
    plan: &Plan,
    dump: Option<&Dump>,
) -> Result<Restore, RestoreError> {
    let mut restore = Restore {
        phase: RestorePhase::Ready,
        command: command_to_repeat(restorer, path, target, plan),
        target: describe_target(target, plan),
        gtids: plan.scan.goal.clone(),
        backup_at: plan.scan.backup_time.map(|time| Wall(format!("{time:.3}"))),
        ..Restore::default()
    };

    if let Some(dump) = dump {
        let fidelity = dump.contents.fidelity.iter();
        restore.dump = Some(dump.checksum);
        restore.fidelity = fidelity.map(|fidelity| fidelity.name().to_owned()).collect();
        if has_ended_before_target(dump, plan) {
            restore.fidelity.insert(Fidelity::BeforeTarget.name().to_owned());
        }
        restore.omitted.clone_from(&plan.omitted);
        restore.schemas.clone_from(&plan.filters.schemas);
    } else if let Some(earlier) = restorer.recorded_restore()
        && restorer.is_recorded_server().await?
    {
        // This run continues from the data of an earlier one, so the facts about that backup still apply.
        restore.dump = earlier.dump;
        restore.backup_at = earlier.backup_at;
        restore.fidelity = earlier.fidelity;
        restore.omitted = earlier.omitted;
        restore.schemas = earlier.schemas;
    }
    Ok(restore)
}

/// Returns whether the dump says that it was complete at the target. Its host is taken to have our time zone, unless it
/// would then have ended before it began.
fn has_ended_before_target(dump: &Dump, plan: &Plan) -> bool {
    let Some(later) = &plan.scan.first_later else {
        return true;
    };
    let ended = dump
        .contents
        .ended
        .and_then(|ended| TimeZone::system().to_timestamp(ended).ok());
    let Some(ended) = ended.map(Timestamp::as_second) else {
        return false;
    };

    let is_plausible = plan.scan.backup_time.is_none_or(|began| began.as_second() <= ended);
    is_plausible && ended < later.committed.as_second()
}

/// Returns the command line with which the operator can repeat this restore.
fn command_to_repeat(restorer: &Restorer<'_>, dump: Option<&Path>, target: &Target, plan: &Plan) -> String {
    let mut command = "mysql-ha-agent restore".to_owned();

    let is_piped = plan.dump.as_ref().is_some_and(|dump| dump.is_piped());
    if is_piped {
        command += &format!(" --from {STDIN}");
    }

    let dump = dump.filter(|_| !is_piped);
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
