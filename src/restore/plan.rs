//! Proves that a backup and another member's logs lead to the target. It changes nothing.

use std::path::Path;

use super::dump::{Dump, Share};
use super::error::RestoreError;
use super::fidelity::{Fidelity, Flaw};
use super::restorer::Restorer;
use super::scan::{self, Scan};
use super::sources::{Source, Sources};
use super::target::Target;
use super::way_back;
use super::words::list;
use crate::mysql::admin::clone_checks::{self, GateError};
use crate::mysql::admin::grants;
use crate::mysql::connection::dialect::Version;
use crate::mysql::connection::{Connection, LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::dump::loader;
use crate::mysql::restore::objects::{self, Object};
use crate::mysql::restore::server::Filters;
use crate::operations::Reporter;
use crate::store;
use mysql_ha_core::admin::restore;
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{IneligibleKind, RejoinProgress, RestorePhase};
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::recovery::gate;

/// How many omitted objects are named.
const MAX_NAMED: usize = 5;

/// The result of [`prove`].
pub(super) struct Plan {
    /// `None` if the server's own data is the backup.
    pub dump: Option<Dump>,
    /// The transactions in the backup.
    pub backup: GtidSet,
    pub scan: Scan,
    /// The member whose logs were checked.
    pub source: String,
    /// See `Restore::omitted`.
    pub omitted: Vec<String>,
    pub filters: Filters,
}

/// Checks that this member can be restored to `target`, and returns the plan for that. Without a `dump`, the server's
/// own data is the backup.
pub(super) async fn prove(
    restorer: &mut Restorer<'_>,
    dump: Option<&Path>,
    target: &Target,
) -> Result<Plan, RestoreError> {
    check_server(restorer).await?;

    let dump = match dump {
        Some(path) => Some(check_dump(restorer, path, target).await?),
        None => None,
    };
    let backup = match &dump {
        Some(dump) => dump.contents.gtids.clone(),
        None => check_own_data(restorer).await?,
    };

    if let Some(forgotten) = &findings::topology(&restorer.cluster())?.forgotten
        && forgotten.are_in(&backup)
    {
        let problem = "the backup is older than 'standby follow --keep-data', which has reset the GTIDs".to_owned();
        return Err(RestoreError::obstacle(problem, "use a newer backup"));
    }

    let continues_earlier_restore = restorer.recorded_restore().is_some() && dump.is_none();
    let is_past_target = matches!(target, Target::Gtid(gtid) if backup.contains(gtid));
    if continues_earlier_restore && is_past_target {
        let problem = format!("{} is already past that transaction", restorer.name());
        return Err(RestoreError::obstacle(problem, "name the dump again with --from"));
    }

    // List the objects before the logs, so that the logs include the creation of even the newest object.
    let absent = match &dump {
        Some(dump) => absent_from(restorer, dump).await?,
        None => Vec::new(),
    };

    let sources = Sources::read(restorer.config, &restorer.cluster()).await?;
    let source = match target {
        Target::Backup => sources.most_complete(&backup),
        _ => choose_source(restorer.name(), &sources, &backup)?,
    };

    let schemas = dump
        .as_ref()
        .map(|dump| dump.contents.extent.schemas())
        .unwrap_or_default();
    let mut scan = scan::scan(source, &backup, target, absent, &schemas, restorer.reporter).await?;
    if dump.is_some() {
        check_replay(restorer, &scan)?;
    }

    let mut ignored = Vec::new();
    if !schemas.is_empty() {
        ignored.extend(scan.omitted.drain(..).map(|table| TableName {
            schema: table.schema,
            table: table.name,
        }));
    }

    let omitted: Vec<String> = scan.omitted.iter().take(MAX_NAMED).map(ToString::to_string).collect();
    check_omitted(restorer, &omitted)?;
    way_back::check(restorer, &sources).await?;

    Ok(Plan {
        dump,
        backup,
        scan,
        source: source.name.clone(),
        omitted,
        filters: Filters { schemas, ignored },
    })
}

/// Says what will be inexact in the rows of this dump.
fn warn_of_flaws(restorer: &Restorer<'_>, dump: &Dump) {
    let warn = |rows: &str, flaw: Flaw| {
        let warning = format!("warning: {rows} that you copy back may be inexact: {}", flaw.describe());
        restorer.reporter.note(&warning);
    };

    let contents = &dump.contents;
    if !contents.float_tables.is_empty() {
        let rows = format!("the rows of {}", list(&contents.float_tables, ", "));
        warn(&rows, Flaw::RoundedFloats);
    }
    for (fidelity, flaw) in [
        (Fidelity::Characters, Flaw::LostCharacters),
        (Fidelity::Timestamps, Flaw::LocalTimestamps),
        (Fidelity::Position, Flaw::NoSnapshot),
    ] {
        if !contents.fidelity.contains(&fidelity) {
            warn("the rows", flaw);
        }
    }
}

/// Fails for statements that cannot be replayed on top of a dump.
fn check_replay(restorer: &Restorer<'_>, scan: &Scan) -> Result<(), Message> {
    if let Some(xid) = &scan.open_xa {
        let problem = format!("the dump lacks an XA transaction that was prepared when it was taken ({xid})");
        return Err(Message::new(problem).with_hint("use another backup"));
    }

    // The administrator's account must exist during the whole replay.
    let user = restorer.server.admin().user();
    let is_admin_account = |object: &Object| object.kind == "USER" && object.name == user;
    if user != "root" && scan.created.iter().any(is_admin_account) {
        let hint = "use --defaults-file with an administrator who is in the backup, such as root";
        return Err(Message::new(format!("the account {user} is newer than the backup")).with_hint(hint));
    }
    Ok(())
}

/// Checks that this member can replay the whole history, and that the administrator has the privileges for it.
async fn check_server(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    let cluster = restorer.cluster();
    let name = restorer.name();
    restore::check_replica(&cluster, name)?;

    let rejoin = findings::agent(&cluster, name)?.rejoin.as_ref();
    let has_unfinished_rejoin = rejoin.is_some_and(|rejoin| {
        let is_running = matches!(rejoin.progress, RejoinProgress::Asked | RejoinProgress::Copying);
        is_running || rejoin.dropped
    });
    if has_unfinished_rejoin {
        return Err(RestoreError::obstacle(
            format!("{name} has an unfinished rejoin or clone"),
            "see 'mysql-ha-agent status'",
        ));
    }

    let cluster_filters = &findings::topology(&cluster)?.filters;
    let channels = restorer.server.own_channels().await?;
    if channels.len() > 1 || channels.iter().any(|channel| channel.filters != *cluster_filters) {
        let problem = format!("{name} has replication filters or channels of its own");
        return Err(RestoreError::obstacle(problem, "run this command on another replica"));
    }

    // An interrupted load may have left the grant tables unreadable.
    if restorer.has_state_file()? {
        return Ok(());
    }
    check_privileges(restorer).await
}

/// Fails if the administrator lacks a privilege that a restore needs.
async fn check_privileges(restorer: &Restorer<'_>) -> Result<(), RestoreError> {
    const PRIVILEGES: [&str; 8] = [
        "SUPER",
        "SYSTEM_USER",
        "XA_RECOVER_ADMIN",
        "RELOAD",
        "CREATE USER",
        "CREATE",
        "DROP",
        "INSERT",
    ];

    let admin = restorer.server.admin();
    let grants = grants::of_session(&mut LazyConnection::new(admin.clone()), STATEMENT_TIMEOUT).await?;
    if let Some(missing) = PRIVILEGES.iter().find(|privilege| !grants.has(privilege)) {
        let hint = "use --defaults-file with an account that has ALL WITH GRANT OPTION";
        return Err(RestoreError::obstacle(
            format!("the account {} lacks {missing}", admin.user()),
            hint,
        ));
    }
    Ok(())
}

/// Checks that the dump at `path` can be loaded into the local server, and that this server may be erased.
async fn check_dump(restorer: &mut Restorer<'_>, path: &Path, target: &Target) -> Result<Dump, RestoreError> {
    let reporter = restorer.reporter;
    let spool_directory = store::restore_directory(&restorer.config.state_dir);
    let dump = Dump::check(path, &spool_directory, |share| match share {
        Share::OfFile { bytes, size } => reporter.advance("checking the backup", bytes, size),
        Share::OfPipe { bytes } => reporter.progress(&format!("receiving the backup: {} MB", bytes / 1_000_000)),
    })?;

    let schemas = dump.contents.extent.schemas();
    if !schemas.is_empty() && *target == Target::Present {
        let problem = format!(
            "the backup has only {}, so it cannot repair a replica",
            list(&schemas, ", ")
        );
        let hint = "to copy rows back, add --before; otherwise use a dump with --all-databases";
        return Err(RestoreError::obstacle(problem, hint));
    }

    let own = restorer.server.version().await?;
    if let Some(other) = dump.contents.server_version
        && schemas.is_empty()
        && !is_same_series(other, own)
    {
        let problem = format!("the backup is from MySQL {other}, whose system tables do not fit {own}");
        return Err(RestoreError::obstacle(problem, "use a backup from after the upgrade"));
    }

    if dump.contents.server_version.is_none() {
        reporter.note("warning: the backup has no comments, so it does not show its MySQL version, or a --where");
    }
    warn_of_flaws(restorer, &dump);

    let uuid = restorer.server_uuid().await?;
    if loader::query(restorer.server.admin(), "SELECT @@server_uuid")? != uuid {
        let problem = "the mysql client reaches another server";
        return Err(RestoreError::obstacle(problem, "check [client] in my.cnf"));
    }

    check_erasable(restorer).await?;
    Ok(dump)
}

/// Returns whether two versions have the same major and minor number.
fn is_same_series(left: Version, right: Version) -> bool {
    left.0 == right.0 && left.1 == right.1
}

/// Fails if this server has data that exists nowhere else, unless the operator accepts its loss. The checks are those
/// for the recipient of a clone. They are skipped if a restore of this same server is already recorded.
async fn check_erasable(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    let is_recorded = restorer.is_recorded_server().await?;
    if is_recorded && restorer.recorded_restore().is_some() {
        return Ok(());
    }

    let cluster = restorer.cluster();
    let topology = findings::topology(&cluster)?;
    let primary = findings::primary(topology)?;
    let member = &topology.members[primary];
    let mut plan = gate::plan_to_discard(&cluster, topology, restorer.name(), &member.address, is_recorded);
    plan.allow_data_loss = restorer.options.allow_data_loss;

    // An agent in maintenance does not look for errant transactions.
    let executed = restorer.server.executed().await?;
    let primary = Source::read(restorer.config, primary, member, &executed).await?;
    let errant = executed.subtract(&primary.logs.executed);
    plan.losses
        .extend(gate::unnoticed_transactions(&cluster, restorer.name(), &errant));

    let heartbeat = &restorer.config.heartbeat.schema;
    let checked = clone_checks::check_recipient(&plan, restorer.server.admin(), &primary.target, heartbeat).await;
    let cleared = match checked {
        Err(GateError::Refused(refusal)) => return Err(RestoreError::Obstacle(refusal.describe("restore"))),
        result => result?,
    };
    if let Some(losses) = cleared.accepted_losses() {
        restorer.reporter.note(&losses);
    }
    Ok(())
}

/// Checks that the server's own data can serve as the backup, and returns its GTIDs. That data is a physical backup,
/// or the result of an earlier restore.
async fn check_own_data(restorer: &mut Restorer<'_>) -> Result<GtidSet, RestoreError> {
    let name = restorer.name();
    let recorded = restorer.recorded_restore();

    let restore_owns_server = recorded.as_ref().is_some_and(|restore| restore.phase.owns_server());
    let channels = restorer.server.channels().await?;
    let is_applying = channels.iter().any(|channel| channel.sql_running);
    if !restorer.is_out_of_service() || (is_applying && !restore_owns_server) {
        return Err(needs_backup(format!(
            "{name} is in service or replicating, and no backup was named"
        )));
    }

    let cluster = restorer.cluster();
    let server = findings::agent(&cluster, name)?.server.as_ref();
    let has_filters = server.is_some_and(|server| {
        server
            .ineligible
            .iter()
            .any(|problem| problem.kind == IneligibleKind::MissingData)
    });
    let was_incomplete = match recorded {
        Some(restore) => {
            matches!(restore.phase, RestorePhase::Loading | RestorePhase::NeedsClone) || !restore.schemas.is_empty()
        }
        None => restorer.has_state_file()? || has_filters,
    };
    if was_incomplete && restorer.is_recorded_server().await? {
        return Err(needs_backup(format!("the data on {name} is incomplete")));
    }

    let executed = restorer.server.executed().await?;
    if executed.is_empty() {
        return Err(needs_backup(format!("{name} has no GTIDs")));
    }

    // The restore may end with a clone, which would erase the member's own data.
    if restorer.is_recorded_server().await? {
        check_erasable(restorer).await?;
    }
    Ok(executed)
}

/// Returns the error for a server whose own data cannot serve as the backup.
fn needs_backup(problem: String) -> RestoreError {
    let why = Message::new(problem)
        .with_hint("name a dump with --from")
        .with_hint("for a physical backup, see docs/guides/restore.md");
    RestoreError::Obstacle(why)
}

/// Returns the primary's objects that the dump does not define. For a dump of some schemas, only their tables count.
async fn absent_from(restorer: &Restorer<'_>, dump: &Dump) -> Result<Vec<Object>, RestoreError> {
    let primary = Source::primary(restorer.config, &restorer.cluster()).await?;
    let mut conn = Connection::open(&primary.target, STATEMENT_TIMEOUT).await?;

    let mut objects = objects::list(&mut conn, &restorer.config.heartbeat.schema).await?;
    objects.retain(|object| !dump.contents.objects.contains(object));

    let schemas = dump.contents.extent.schemas();
    if !schemas.is_empty() {
        objects.retain(|object| object.kind == "TABLE" && schemas.contains(&object.schema));
    }
    Ok(objects)
}

/// Fails if the backup lacks objects, unless the operator accepts that.
fn check_omitted(restorer: &Restorer<'_>, omitted: &[String]) -> Result<(), Message> {
    if omitted.is_empty() {
        return Ok(());
    }

    let problem = format!(
        "the cluster has objects that neither the backup nor the logs create, such as {}",
        omitted.join(", ")
    );
    if !restorer.options.allow_data_loss {
        return Err(Message::new(problem)
            .with_hint("use a dump with --all-databases --routines --events")
            .with_hint("to go on without them, add --allow-data-loss"));
    }
    restorer.reporter.note(&format!("warning: {problem}"));
    Ok(())
}

/// Returns another member whose logs begin no later than the `backup` ends.
fn choose_source<'a>(own: &str, sources: &'a Sources, backup: &GtidSet) -> Result<&'a Source, Message> {
    const BACKUP_ONLY: &str = "to load only the backup, use --backup-only instead of --before";

    let foreign = backup.subtract(&sources.present);
    if !foreign.is_empty() {
        let problem = format!(
            "the backup has transactions that this cluster lacks ({}): it is another cluster's, or they were discarded",
            foreign.first_intervals(3)
        );
        return Err(Message::new(problem)
            .with_hint("use another backup")
            .with_hint(BACKUP_ONLY));
    }

    let complete: Vec<&Source> = sources
        .all
        .iter()
        .filter(|source| source.has_logs_after(backup))
        .collect();
    if let Some(source) = complete.iter().find(|source| source.name != own) {
        return Ok(source);
    }

    if !complete.is_empty() {
        return Err(Message::new(format!(
            "only {own} has the binary logs since the backup, and a restore would erase them"
        ))
        .with_hint("run this command on another replica")
        .with_hint(format!("in a pair, run 'mysql-ha-agent promote {own}' first")));
    }

    let mut gaps = Vec::new();
    for source in &sources.all {
        let gap = source.logs.purged.subtract(backup);
        gaps.push(format!("{} lacks {}", source.name, gap.first_intervals(3)));
    }

    Err(Message::new(format!(
        "there is a gap between the backup and the binary logs: {}",
        gaps.join("; ")
    ))
    .with_hint("use a newer backup, or start a member that has older logs")
    .with_hint(BACKUP_ONLY))
}
