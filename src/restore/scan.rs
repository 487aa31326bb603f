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

/// What the logs show.
#[derive(Default)]
pub(super) struct Scan {
    /// The transactions at the target.
    pub goal: GtidSet,
    /// The first transaction that is left out.
    pub first_later: Option<Transaction>,
    /// When the backup's last transaction was committed, if the logs have it.
    pub backup_time: Option<Timestamp>,
    /// The objects that existed at the time of the backup, and are not in it.
    pub omitted: Vec<Object>,
    /// What the replay creates, and the backup's server cannot have had.
    pub created: Vec<Object>,
    /// An XA transaction that the replay ends, and that was prepared before the backup.
    pub open_xa: Option<String>,
}

/// Reads the logs of `source`. `absent` are the cluster's present objects that the `backup` lacks.
///
/// # Errors
/// Also if the target is not between the backup and the end of the logs.
pub(super) async fn scan(
    source: &Source,
    backup: &GtidSet,
    target: &Target,
    absent: Vec<Object>,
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
        dropped: BTreeSet::new(),
        prepared: BTreeSet::new(),
    };

    let mut reader = source.logs.read(&source.logs.position_after(backup).await?).await?;
    let mut is_after_backup = false;
    let mut count = 0_u64;
    while !is_after_backup || scanner.found.first_later.is_none() || !scanner.absent.is_empty() {
        let Some(entry) = reader.next().await? else { break };
        if let Part::Start(transaction) = entry.part {
            if count.is_multiple_of(1000) {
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
    /// The kind and the name of each dropped object.
    dropped: BTreeSet<(String, String)>,
    /// The XA transactions that have begun since the backup, and have not ended.
    prepared: BTreeSet<String>,
}

impl Scanner<'_> {
    fn read_transaction(&mut self, transaction: Transaction) {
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
        }
    }

    fn read_statement(&mut self, statement: &Statement<'_>) {
        // Nearly every transaction has only this one.
        if statement.text == "BEGIN" {
            return;
        }

        let is_replayed = self.found.first_later.is_none();
        if is_replayed {
            self.read_xa(&statement.text);
        }

        for effect in ddl::effects(statement) {
            match effect {
                Effect::Creates(object) => {
                    self.take_absent(&object);
                    if is_replayed && !self.dropped.contains(&(object.kind.clone(), object.name.clone())) {
                        self.found.created.push(object);
                    }
                }
                Effect::Drops(object) => {
                    let existed = self.take_absent(&object);
                    self.found.omitted.extend(existed);
                    self.dropped.insert((object.kind, object.name));
                }
            }
        }
    }

    fn read_xa(&mut self, text: &str) {
        match text.split(' ').collect::<Vec<_>>()[..] {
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

    /// The case of a name depends on its kind, and on `lower_case_table_names`.
    fn take_absent(&mut self, object: &Object) -> Option<Object> {
        let index = self.absent.iter().position(|it| {
            it.kind == object.kind
                && it.schema.eq_ignore_ascii_case(&object.schema)
                && it.name.eq_ignore_ascii_case(&object.name)
        })?;
        Some(self.absent.remove(index))
    }

    fn check_target(&self, source: &str) -> Result<(), Message> {
        const OLDER: &str = "name an older backup with --from";
        const LAG: &str = "if that member lags, wait for it";
        let ends = |time: Option<Timestamp>| {
            time.map(|time| format!(" (until {})", show_time(time)))
                .unwrap_or_default()
        };
        let backup = format!("the backup{}", ends(self.found.backup_time));
        let logs = format!("the logs of {source}{}", ends(self.last_kept));

        match (self.target, &self.found.first_later) {
            (Target::Gtid(gtid), _) if self.backup.contains(gtid) => {
                Err(Message::new(format!("{backup} already has {gtid}")).with_hint(OLDER))
            }
            (Target::Gtid(gtid), None) => Err(Message::new(format!("{logs} do not have {gtid}")).with_hint(format!(
                "look it up with 'mysql-ha-agent restore --find SCHEMA.TABLE'; {LAG}"
            ))),
            (Target::Time(time), None) => Err(Message::new(format!("{logs} do not reach {}", show_time(*time)))
                .with_hint(format!("check the date and the time zone; {LAG}"))),
            (Target::Time(time), Some(later)) if self.backup.contains(&later.gtid) || self.last_kept.is_none() => {
                let problem = format!("{backup} is not older than {}", show_time(*time));
                Err(Message::new(problem).with_hint(format!("check the date and the time zone, or {OLDER}")))
            }
            _ => Ok(()),
        }
    }
}
