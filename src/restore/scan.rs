//! One pass over the logs since the backup. It finds the target, and what would make the result wrong.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::ddl::{self, Effect};
use super::error::RestoreError;
use super::sources::Source;
use super::target::{Target, show_time};
use crate::mysql::restore::logs::{Part, Statement, Transaction};
use crate::mysql::restore::objects::Object;
use crate::operations::Reporter;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// The number of transactions between two progress reports.
const PROGRESS_INTERVAL: u64 = 1000;

/// What the logs show.
#[derive(Default)]
pub(super) struct Scan {
    /// The transactions that the server will have at the target.
    pub goal: GtidSet,
    /// The first transaction that is not replayed, or `None` if the replay reaches the end of the logs.
    pub first_later: Option<Transaction>,
    /// When the backup's last transaction was committed, if the logs have it.
    pub backup_time: Option<Timestamp>,
    /// The objects that existed at the time of the backup, and are not in it.
    pub omitted: Vec<Object>,
    /// What the replay creates, and the backup's server cannot have had.
    pub created: Vec<Object>,
    /// An XA transaction that the replay ends, and that was prepared before the backup.
    pub open_xa: Option<String>,
    /// The statements that a replay of only some schemas leaves out. No replication filter recognises them all.
    pub skipped: GtidSet,
}

/// Finds `target` in the logs of `source`.
///
/// `absent` are the cluster's present objects that the `backup` lacks. Unless the logs show that such an object was
/// created after the backup, it is reported as omitted. `schemas` are those of a backup that has only some.
///
/// # Errors
/// The logs cannot be read, or the target is not between the backup and the end of the logs.
pub(super) async fn scan(
    source: &Source,
    backup: &GtidSet,
    target: &Target,
    absent: Vec<Object>,
    schemas: &[String],
    reporter: &dyn Reporter,
) -> Result<Scan, RestoreError> {
    let mut scanner = Scanner {
        target,
        backup,
        found: Scan {
            goal: backup.clone(),
            ..Scan::default()
        },
        last_kept: None,
        absent,
        schemas,
        unclassified: None,
        dropped: BTreeSet::new(),
        prepared: BTreeSet::new(),
    };

    let start = source.logs.position_after(backup).await?;
    let mut reader = source.logs.read(&start).await?;

    let mut is_after_backup = false;
    let mut count = 0_u64;
    while let Some(entry) = reader.next().await? {
        if let Part::Start(transaction) = entry.part {
            if count.is_multiple_of(PROGRESS_INTERVAL) {
                reporter.progress(&format!(
                    "checking the logs of {}: {}",
                    source.name,
                    show_time(transaction.committed)
                ));
            }
            count += 1;

            is_after_backup = !backup.contains(&transaction.gtid);
            scanner.read_transaction(transaction);
        } else if is_after_backup && let Some(statement) = entry.statement() {
            scanner.read_statement(&statement);
        }

        let has_found_target = scanner.found.first_later.is_some();
        if is_after_backup && has_found_target && scanner.absent.is_empty() {
            break;
        }
    }

    scanner.check_target(&source.name)?;
    scanner.found.omitted.extend(scanner.absent);
    Ok(scanner.found)
}

struct Scanner<'a> {
    target: &'a Target,
    backup: &'a GtidSet,
    found: Scan,
    /// The time of the last transaction before the target.
    last_kept: Option<Timestamp>,
    /// The objects that the backup lacks, and that no statement has created or dropped so far.
    absent: Vec<Object>,
    schemas: &'a [String],
    /// The transaction to be replayed whose first statement comes next.
    unclassified: Option<GtidSet>,
    /// The kind and the name of each dropped object.
    dropped: BTreeSet<(String, String)>,
    /// The XA transactions that have begun since the backup, and have not ended.
    prepared: BTreeSet<String>,
}

impl Scanner<'_> {
    /// Adds a transaction to the goal, unless the target has been reached.
    fn read_transaction(&mut self, transaction: Transaction) {
        self.unclassified = None;

        let is_in_backup = self.backup.contains(&transaction.gtid);
        if is_in_backup {
            self.found.backup_time = Some(transaction.committed);
        }
        if self.found.first_later.is_some() {
            return;
        }

        let is_later = match self.target {
            Target::Time(time) => transaction.committed >= *time,
            Target::Gtid(gtid) => transaction.gtid == *gtid,
            Target::Backup => !is_in_backup,
            Target::Present => false,
        };
        if is_later {
            self.found.first_later = Some(transaction);
        } else {
            self.found.goal = self.found.goal.union(&transaction.gtid);
            self.last_kept = Some(transaction.committed);
            self.unclassified = Some(transaction.gtid);
        }
    }

    /// Tracks the XA transactions and the objects that a statement after the backup affects.
    fn read_statement(&mut self, statement: &Statement<'_>) {
        let begun = self.unclassified.take();

        // Nearly every transaction has only this statement.
        if statement.text == "BEGIN" {
            return;
        }

        let is_replayed = self.found.first_later.is_none();
        if is_replayed {
            self.read_xa(&statement.text);
        }

        let effects = ddl::effects(statement);
        if let Some(gtid) = begun
            && !statement.text.starts_with("XA ")
            && !self.is_wanted(&effects)
        {
            self.found.skipped = self.found.skipped.union(&gtid);
        }

        for effect in effects {
            match effect {
                Effect::Creates(object) => {
                    self.take_absent(&object);

                    let is_recreated = self.dropped.contains(&(object.kind.clone(), object.name.clone()));
                    if is_replayed && !is_recreated {
                        self.found.created.push(object);
                    }
                }
                Effect::Drops(object) => {
                    // An object that is dropped before any statement creates it existed at the time of the backup.
                    if let Some(omitted) = self.take_absent(&object) {
                        self.found.omitted.push(omitted);
                    }
                    self.dropped.insert((object.kind, object.name));
                }
                Effect::MayDrop(object) => {
                    self.dropped.insert((object.kind, object.name));
                }
                Effect::Changes(_) => {}
            }
        }
    }

    /// Returns whether a statement with these effects is replayed. In some schemas, only the tables matter.
    fn is_wanted(&self, effects: &[Effect]) -> bool {
        let affects_tables = |object: &Object| {
            let is_listed = self
                .schemas
                .iter()
                .any(|schema| schema.eq_ignore_ascii_case(&object.schema));
            is_listed && ["TABLE", "SCHEMA"].contains(&object.kind.as_str())
        };
        self.schemas.is_empty() || effects.iter().map(Effect::object).any(affects_tables)
    }

    /// Detects an XA transaction that ends after the backup, but began before it.
    fn read_xa(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        match words[..] {
            ["XA", "START", xid] => {
                self.prepared.insert(xid.to_owned());
            }
            ["XA", "COMMIT" | "ROLLBACK", xid] => {
                let was_prepared = self.prepared.remove(xid);
                if !was_prepared {
                    self.found.open_xa = Some(xid.to_owned());
                }
            }
            _ => {}
        }
    }

    /// Removes `object` from the absent objects, and returns it if it was one of them.
    ///
    /// The comparison ignores case, because the case of a name depends on its kind and on `lower_case_table_names`.
    fn take_absent(&mut self, object: &Object) -> Option<Object> {
        let index = self.absent.iter().position(|absent| {
            absent.kind == object.kind
                && absent.schema.eq_ignore_ascii_case(&object.schema)
                && absent.name.eq_ignore_ascii_case(&object.name)
        })?;
        Some(self.absent.remove(index))
    }

    /// Fails if the target is not between the end of the backup and the end of the logs of the member `source`.
    fn check_target(&self, source: &str) -> Result<(), Message> {
        const OLDER: &str = "name an older backup with --from";
        const LAG: &str = "if that member lags, wait for it";

        let backup = format!("the backup{}", until_suffix(self.found.backup_time));
        let logs = format!("the logs of {source}{}", until_suffix(self.last_kept));

        match self.target {
            Target::Gtid(gtid) => {
                if self.backup.contains(gtid) {
                    return Err(Message::new(format!("{backup} already has {gtid}")).with_hint(OLDER));
                }
                if self.found.first_later.is_none() {
                    let hint = format!("look it up with 'mysql-ha-agent restore --find SCHEMA.TABLE'; {LAG}");
                    return Err(Message::new(format!("{logs} do not have {gtid}")).with_hint(hint));
                }
            }
            Target::Time(time) => {
                let Some(first_later) = &self.found.first_later else {
                    let problem = format!("{logs} do not reach {}", show_time(*time));
                    return Err(Message::new(problem).with_hint(format!("check the date and the time zone; {LAG}")));
                };

                let is_before_logs = self.last_kept.is_none();
                if self.backup.contains(&first_later.gtid) || is_before_logs {
                    let problem = format!("{backup} is not older than {}", show_time(*time));
                    return Err(
                        Message::new(problem).with_hint(format!("check the date and the time zone, or {OLDER}"))
                    );
                }
            }
            Target::Backup | Target::Present => {}
        }
        Ok(())
    }
}

/// Returns ` (until TIME)` for a message, or nothing if the time is unknown.
fn until_suffix(time: Option<Timestamp>) -> String {
    match time {
        Some(time) => format!(" (until {})", show_time(time)),
        None => String::new(),
    }
}
