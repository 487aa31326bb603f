//! Examines the donor and the recipient of a clone, for [`gate`]. It only reads.
//!
//! MySQL checks versions, plugins and concurrent clones itself, before it drops anything. This covers what it would
//! find out too late, or never.

use super::clone_layout;
use super::tables::{self, Contents, LIST_TIMEOUT, Storage, StoredTable};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{BadAddress, Connection, LazyConnection, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::sessions::{unlogged, xa};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::{ClonePlan, Loss, Recipient, TableName};
use mysql_ha_core::recovery::gate::{self, Cleared, Inspection, Obstacle, Refusal};
use mysql_ha_core::recovery::layout;
use mysql_ha_core::verification::{IN_MEMORY, MAX_OBJECTS};

const OUTSIDE_INNODB: &str = "ENGINE <> 'InnoDB'";

/// How long the donor's current commits get to finish, in seconds.
const COMMIT_TIMEOUT: u32 = 5;

/// Why a clone has not passed the gate.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(crate) enum GateError {
    Refused(Refusal),
    Mysql(#[from] MysqlError),
    Address(#[from] BadAddress),
}

impl GateError {
    /// Returns the error with its hints.
    pub(crate) fn message(&self) -> Message {
        match self {
            Self::Refused(refusal) => refusal.describe("clone"),
            Self::Mysql(error) => {
                // The error's own hints are about the local server.
                Message::new(error.message().text())
                    .context("cannot check the clone")
                    .with_hint("try again, or use another donor")
            }
            Self::Address(error) => error.message(),
        }
    }
}

impl From<GateError> for Message {
    fn from(error: GateError) -> Self {
        error.message()
    }
}

/// Examines both servers, and lets [`gate::check`] decide whether the clone may start. `heartbeat` is
/// `heartbeat.schema`.
pub(crate) async fn check(
    plan: &ClonePlan,
    recipient: &Target,
    donor: &Target,
    heartbeat: &str,
) -> Result<Cleared, GateError> {
    let mut examiner = Examiner::connect(plan, recipient, donor).await?;
    examiner.check_donor_sessions().await?;
    examiner.check_donor_tables().await?;
    examiner.check_recipient_can_drop().await?;
    examiner.check_recipient_tables(plan, heartbeat).await?;
    examiner.check_layout().await?;

    gate::check(plan, examiner.found).map_err(GateError::Refused)
}

/// Like [`check`], for a recipient that is erased without a clone. Only its own data matters then.
pub(crate) async fn check_recipient(
    plan: &ClonePlan,
    recipient: &Target,
    primary: &Target,
    heartbeat: &str,
) -> Result<Cleared, GateError> {
    let mut examiner = Examiner::connect(plan, recipient, primary).await?;
    examiner.check_recipient_tables(plan, heartbeat).await?;

    let inspection = Inspection {
        obstacles: Vec::new(),
        ..examiner.found
    };
    gate::check(plan, inspection).map_err(GateError::Refused)
}

/// Returns the tables whose rows a completed clone has left out, each `schema.name`. A table may have been filled since
/// the gate looked, so this asks the `primary` again. If that does not answer, every table outside InnoDB counts.
pub(crate) async fn omitted(clone: &mut Connection, primary: Option<Target>) -> Result<Vec<String>, MysqlError> {
    let mut tables = tables::list(clone, OUTSIDE_INNODB).await?;
    tables.retain(|table| table.storage != Storage::Nothing);

    if let Some(primary) = primary
        && let Ok(filled) = with_rows(&mut LazyConnection::new(primary), &tables).await
    {
        tables.retain(|table| filled.contains(&table.name));
    }

    let record_name = |table: &StoredTable| match table.storage {
        Storage::Memory => format!("{}{IN_MEMORY}", table.name),
        _ => table.name.to_string(),
    };
    Ok(tables.iter().map(record_name).collect())
}

/// Returns those of `tables` that may have rows on a server. Stops once it has more than can be reported.
async fn with_rows(conn: &mut LazyConnection, tables: &[StoredTable]) -> Result<Vec<TableName>, MysqlError> {
    let mut found = Vec::new();
    for table in tables {
        if exceeds_report_limit(&found) {
            break;
        }

        let connection = conn.open(STATEMENT_TIMEOUT).await?;
        if tables::has_rows(connection, &table.name).await? {
            found.push(table.name.clone());
        }
    }
    Ok(found)
}

/// Returns whether there are more tables than a message or a record names.
fn exceeds_report_limit<T>(tables: &[T]) -> bool {
    tables.len() > MAX_OBJECTS
}

/// Returns whether a table outside InnoDB would be broken on the clone, and not merely empty.
fn is_unclonable(table: &StoredTable) -> bool {
    // With a backtick in such a name, mysqld does not start after the clone (8.4.2).
    table.storage == Storage::Other || table.name.to_string().contains('`')
}

/// Collects what would make a clone fail or lose data.
struct Examiner {
    recipient: LazyConnection,
    donor: Connection,
    /// A retry must work without a primary, so it is asked only where needed.
    primary: LazyConnection,
    found: Inspection,
}

impl Examiner {
    async fn connect(plan: &ClonePlan, recipient: &Target, donor: &Target) -> Result<Self, GateError> {
        Ok(Self {
            recipient: LazyConnection::new(recipient.clone()),
            donor: Connection::open(donor, STATEMENT_TIMEOUT).await?,
            primary: LazyConnection::new(donor.at(&plan.primary)?),
            found: Inspection::default(),
        })
    }

    /// Looks for clients of a writable donor that would block the clone, or write without logging.
    async fn check_donor_sessions(&mut self) -> Result<(), MysqlError> {
        let gtids = self.donor.gtids(STATEMENT_TIMEOUT).await?;
        if gtids.state.read_only {
            return Ok(());
        }

        let sql = format!(
            "SELECT WAIT_FOR_EXECUTED_GTID_SET('{}', {COMMIT_TIMEOUT}) AS late",
            gtids.committing
        );
        if self.donor.row(&sql, LIST_TIMEOUT).await?.is_on("late") {
            self.found.obstacles.push(Obstacle::CommitsBlocked);
        }

        let sessions = unlogged::session_ids(&mut self.donor, LIST_TIMEOUT).await?;
        if !sessions.is_empty() {
            self.found.obstacles.push(Obstacle::UnloggedSessions(sessions));
        }
        Ok(())
    }

    /// Looks for tables that the clone would not copy.
    async fn check_donor_tables(&mut self) -> Result<(), MysqlError> {
        let tables = tables::list(&mut self.donor, OUTSIDE_INNODB).await?;

        let unclonable: Vec<_> = tables
            .iter()
            .filter(|table| is_unclonable(table))
            .take(MAX_OBJECTS + 1)
            .map(|table| table.name.clone())
            .collect();
        if !unclonable.is_empty() {
            self.found.obstacles.push(Obstacle::NotClonable(unclonable));
        }

        // Ask the primary, because the donor may be a clone itself and lack the rows already.
        let filled = with_rows(&mut self.primary, &tables).await?;
        if !filled.is_empty() {
            self.found.losses.push(Loss::NotCopied(filled));
        }
        Ok(())
    }

    /// Looks for what would stop the clone halfway through dropping the tables.
    async fn check_recipient_can_drop(&mut self) -> Result<(), MysqlError> {
        const BACKTICKS: &str = "SELECT SCHEMA_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME LIKE '%`%' \
             UNION ALL SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) FROM information_schema.TABLES \
             WHERE TABLE_TYPE = 'BASE TABLE' AND TABLE_NAME LIKE '%`%' LIMIT 100";
        const READ_ONLY: &str =
            "SELECT SCHEMA_NAME FROM information_schema.SCHEMATA_EXTENSIONS WHERE OPTIONS LIKE '%READ ONLY=1%'";

        let names = self.recipient.first_column(BACKTICKS, LIST_TIMEOUT).await?;
        if !names.is_empty() {
            self.found.obstacles.push(Obstacle::BacktickInName(names));
        }

        let schemas = self.recipient.first_column(READ_ONLY, LIST_TIMEOUT).await?;
        if !schemas.is_empty() {
            self.found.obstacles.push(Obstacle::ReadOnlySchemas(schemas));
        }

        if xa::count_abandoned(&mut self.recipient).await? > 0 {
            self.found.obstacles.push(Obstacle::PreparedXa);
        }
        Ok(())
    }

    /// Looks for rows that only the recipient has.
    async fn check_recipient_tables(&mut self, plan: &ClonePlan, heartbeat: &str) -> Result<(), MysqlError> {
        // If the recipient is a copy of this cluster, the primary has its InnoDB rows or newer ones. The primary may
        // lack the rows of other engines, because it may be a clone itself.
        let is_copy = plan.recipient != Recipient::Unmanaged || self.is_older_copy().await?;
        let condition = if is_copy {
            OUTSIDE_INNODB.to_owned()
        } else {
            format!("TABLE_SCHEMA <> {}", literal(heartbeat))
        };

        let recipient = self.recipient.open(STATEMENT_TIMEOUT).await?;
        let mut only_on_recipient = Vec::new();
        let mut without_files = Vec::new();
        for table in tables::list(recipient, &condition).await? {
            if exceeds_report_limit(&only_on_recipient) && table.storage == Storage::InnoDb {
                continue;
            }

            match table.contents(recipient).await? {
                Contents::FilesMissing => without_files.push(table.name),
                Contents::MayHaveRows if plan.recipient != Recipient::Discarded => {
                    let primary = self.primary.open(STATEMENT_TIMEOUT).await?;
                    let primary_has_rows = is_copy && tables::has_rows(primary, &table.name).await?;
                    if !primary_has_rows {
                        only_on_recipient.push(table.name.to_string());
                    }
                }
                Contents::MayHaveRows | Contents::Empty => {}
            }
        }

        if !without_files.is_empty() {
            self.found.obstacles.push(Obstacle::FilesMissing(without_files));
        }
        if !only_on_recipient.is_empty() {
            self.found.losses.push(Loss::LastCopy {
                member: plan.name.clone(),
                objects: only_on_recipient,
            });
        }
        Ok(())
    }

    /// Returns whether the recipient has GTIDs, and the primary has all of them.
    async fn is_older_copy(&mut self) -> Result<bool, MysqlError> {
        let executed = self.recipient.gtids(STATEMENT_TIMEOUT).await?.executed;
        if executed.is_empty() {
            return Ok(false);
        }

        let primary = self.primary.gtids(STATEMENT_TIMEOUT).await?;
        Ok(primary.lacks(&executed).is_empty())
    }

    /// Checks that the donor's files fit the recipient's settings and disk.
    async fn check_layout(&mut self) -> Result<(), MysqlError> {
        let donor = clone_layout::of_donor(&mut self.donor).await?;
        let recipient = clone_layout::of_recipient(self.recipient.open(STATEMENT_TIMEOUT).await?).await?;

        let mismatches = layout::mismatches(&donor, &recipient);
        self.found
            .obstacles
            .extend(mismatches.into_iter().map(Obstacle::Layout));
        Ok(())
    }
}
