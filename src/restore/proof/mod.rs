//! Proves that the restored data is what the cluster had at the target (`docs/internals/restore.md`).
//!
//! No other server has that state. But the primary has what became of it, and the binary logs say how.

mod catalog;
mod later;
mod ledger;
mod repeats;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::sleep;

use self::catalog::Catalog;
use self::later::Later;
use self::ledger::{Ledger, Span};
pub(super) use self::verdict::Verdict;
use super::error::RestoreError;
use super::fidelity::{Flaw, flaws_of};
use super::restorer::Restorer;
use super::sources::{Source, Sources};
use crate::mysql::checksum::reader::{PRIVILEGES, Reader, is_transient};
use crate::mysql::checksum::sums::{Layout, Sum};
use crate::mysql::connection::Target;
use crate::mysql::connection::error::MysqlError;
use crate::operations::Reporter;
use crate::verify::connect::{grant_hint_for_members, managed_users};
use mysql_ha_core::findings;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Restore;
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::verification::unverified;

/// How often a table is read if DDL or a lock is in the way, and the pause between two attempts.
const ATTEMPTS: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A table as one server has it.
struct SummedTable {
    layout: Layout,
    sum: Sum,
}

/// The connections of one proof.
struct Prover<'a, 'r> {
    restorer: &'a Restorer<'r>,
    restore: &'a Restore,
    restored: Reader,
    primary: Reader,
    /// The transactions that are restored, or that no log has.
    kept: &'a GtidSet,
    token: String,
}

/// Compares the restored server with the primary. The logs have all transactions except those that are `kept`.
pub(super) async fn prove(restorer: &Restorer<'_>, restore: &Restore, kept: &GtidSet) -> Result<Verdict, RestoreError> {
    let primary = Source::primary(restorer.config, &restorer.cluster()).await?;
    let readers = (
        open(restorer.server.admin(), None).await?,
        open(&primary.target, Some(grant_hint_for_members())).await?,
    );
    let (restored, primary_reader) = match readers {
        (Ok(restored), Ok(primary)) => (restored, primary),
        (Err(why), _) | (_, Err(why)) => return Ok(Verdict::nothing_compared(why)),
    };

    let mut prover = Prover {
        restorer,
        restore,
        restored,
        primary: primary_reader,
        kept,
        token: format!("{:016x}", RandomState::new().hash_one(())),
    };
    if primary.logs.executed.contains(&restore.gtids) {
        prover.compare().await
    } else {
        prover.judge_foreign_backup().await
    }
}

/// Connects. The inner error says which privileges the account lacks, without which MySQL hides objects.
async fn open(target: &Target, hint: Option<String>) -> Result<Result<Reader, Message>, MysqlError> {
    let opened = Reader::open(target, &PRIVILEGES).await?;
    Ok(opened.map_err(|missing| {
        let problem = format!("the account {} lacks {}", target.user(), missing.join(", "));
        Message::new(problem).with_hint(hint.unwrap_or_else(|| "use --defaults-file with another one".to_owned()))
    }))
}

impl Prover<'_, '_> {
    async fn compare(&mut self) -> Result<Verdict, RestoreError> {
        let config = self.restorer.config;
        let cluster = self.restorer.cluster();
        let topology = findings::topology(&cluster)?;

        // A restore keeps the present passwords of these accounts.
        let mut ignored_users = managed_users(config, topology, &cluster);
        ignored_users.insert(self.restorer.server.admin().user().to_owned());

        self.restorer.reporter.progress("comparing the definitions");
        let heartbeat = &config.heartbeat.schema;
        let restored = Catalog::read(&mut self.restored, heartbeat, &ignored_users).await?;
        let present = Catalog::read(&mut self.primary, heartbeat, &ignored_users).await?;

        let mut verdict = Verdict::default();
        let mut names = restored.tables();
        names.retain(|name| !topology.accepted_rows.contains(&name.to_string()));
        let (tables, mut ledgers) = self.read_tables(&names, &mut verdict).await?;

        // The logs are read last, so that they explain everything that the primary has shown.
        let sources = Sources::read(config, &self.restorer.cluster()).await?;
        let source = sources.most_complete(self.kept);
        let mut later = Later::read(source, self.kept, &mut ledgers, self.restorer.reporter).await?;
        let keys = self.restored.foreign_keys().await?;
        later.follow_definitions(&keys);
        if !self.primary.logs_cascades().await? {
            later.follow_cascades(&keys);
        }

        restored.compare(&present, &later, self.restore, &mut verdict);

        let mut unseen = Vec::new();
        for (name, table) in &tables {
            // The primary shows such a label in the same way, and rows have only its number.
            if self.restore.dump.is_some() && table.layout.fields.iter().any(|field| field.has_unclear_label) {
                verdict.add(format!("table {name} may have other labels"), [Flaw::LostLabels]);
            }

            match ledgers.get(name) {
                Some(ledger) if ledger.is_balanced() => verdict.equal_tables += 1,
                _ if later.hides_rows_of(name) => unseen.push((name, table)),
                Some(ledger) => self.report_rows(name, table, ledger, &mut verdict),
                // The comparison of the definitions has reported it.
                None => {}
            }
        }
        self.judge_unseen(&unseen, &mut verdict).await?;
        Ok(verdict)
    }

    /// Judges a backup that has no history in common with the primary, as in a staging cluster.
    async fn judge_foreign_backup(&mut self) -> Result<Verdict, RestoreError> {
        let heartbeat = &self.restorer.config.heartbeat.schema;
        let catalog = Catalog::read(&mut self.restored, heartbeat, &BTreeSet::new()).await?;

        let mut tables = BTreeMap::new();
        for name in catalog.tables() {
            if let Some(table) = read_table(&mut self.restored, &name, &self.token).await? {
                tables.insert(name, table);
            }
        }

        let mut verdict = Verdict::default();
        self.judge_unseen(&Vec::from_iter(&tables), &mut verdict).await?;
        Ok(verdict)
    }

    /// Sums the rows of each table on both servers. Opens a ledger for each table that has the same columns on both.
    async fn read_tables(
        &mut self,
        names: &[TableName],
        verdict: &mut Verdict,
    ) -> Result<(BTreeMap<TableName, SummedTable>, BTreeMap<TableName, Ledger>), RestoreError> {
        let mut tables = BTreeMap::new();
        let mut ledgers = BTreeMap::new();

        for (done, name) in (0..).zip(names) {
            self.restorer
                .reporter
                .advance("comparing the tables", done, names.len() as u64);

            let (restored, present) = tokio::join!(
                read_table(&mut self.restored, name, &self.token),
                read_present(&mut self.primary, name, &self.token, self.kept)
            );
            let Some(restored) = restored? else { continue };

            match present {
                Ok(Some((layout, sum, span))) if layout.fields == restored.layout.fields => {
                    ledgers.insert(name.clone(), Ledger::new(layout, sum - restored.sum, span));
                }
                Ok(_) => {}
                Err(error) if error.is_connection_broken() => return Err(error.into()),
                Err(error) => {
                    let problem = format!("table {name} cannot be read there ({})", error.message().text());
                    verdict.obstacle =
                        Some(Message::new(problem).with_hint("repeat the command when nothing blocks it"));
                }
            }
            tables.insert(name.clone(), restored);
        }
        Ok((tables, ledgers))
    }

    /// Reports a table whose rows differ from the primary's in a way that the logs do not explain.
    fn report_rows(&self, name: &TableName, table: &SummedTable, ledger: &Ledger, verdict: &mut Verdict) {
        let mut causes = flaws_of(&table.layout, self.restore);

        let lacking = ledger.lacking_rows();
        let what = if lacking == 0 {
            format!("table {name} has other values")
        } else {
            let rows = table.sum.rows;
            causes.retain(|cause| *cause == Flaw::NoSnapshot);
            format!("table {name} has {rows} rows instead of {}", rows + lacking)
        };

        if causes.is_empty() {
            causes.insert(Flaw::UnloggedWrites);
            if self.restore.dump.is_some() {
                causes.insert(Flaw::NoSnapshot);
            }
        }
        verdict.add(what, causes);
    }

    /// Judges the tables that cannot be compared by what the backup may have done to them.
    async fn judge_unseen(
        &mut self,
        tables: &[(&TableName, &SummedTable)],
        verdict: &mut Verdict,
    ) -> Result<(), RestoreError> {
        let cluster = self.restorer.cluster();
        let unlogged = unverified::unlogged_since(findings::topology(&cluster)?, self.restore.backup_at.as_ref());

        // With a key, the replay of a row that the dump already has would have stopped.
        let mut keyless = BTreeMap::new();
        for (name, table) in tables {
            if !table.layout.has_key && self.restore.dump.is_some() {
                keyless.insert(*name, &table.layout);
            }
        }
        let repeated = repeats::find(self.restorer.server.admin(), &mut self.restored, &keyless).await?;

        for (name, table) in tables {
            let mut flaws = BTreeSet::new();
            if table.sum.rows > 0 {
                flaws = flaws_of(&table.layout, self.restore);
            }
            if repeated.contains(*name) {
                flaws.insert(Flaw::NoSnapshot);
            }
            if unlogged.is_some() {
                flaws.insert(Flaw::UnloggedWrites);
            }

            if flaws.is_empty() {
                verdict.unseen_tables.push(name.to_string());
            } else {
                verdict.add(
                    format!("table {name} may be inexact, and no other server has its rows"),
                    flaws,
                );
            }
        }
        Ok(())
    }
}

/// Returns `None` for a MEMORY table, whose rows survive neither a restart nor a clone.
async fn read_table(reader: &mut Reader, name: &TableName, token: &str) -> Result<Option<SummedTable>, MysqlError> {
    if reader.is_in_memory(name).await? {
        return Ok(None);
    }
    let Some(layout) = Layout::read(reader, name, token).await? else {
        return Ok(None);
    };

    let sum = layout.sum(reader).await?;
    Ok(Some(SummedTable { layout, sum }))
}

/// Sums a table on the primary. Returns `None` if it has no such table, or has it in memory.
async fn read_present(
    reader: &mut Reader,
    name: &TableName,
    token: &str,
    kept: &GtidSet,
) -> Result<Option<(Layout, Sum, Span)>, MysqlError> {
    let mut attempt = 1;
    loop {
        let first = reader.executed().await?.subtract(kept).count();
        match read_table(reader, name, token).await {
            Ok(None) => return Ok(None),
            Ok(Some(table)) => {
                let last = reader.position().await?.subtract(kept).count();
                return Ok(Some((table.layout, table.sum, first..=last)));
            }
            Err(error) if is_transient(&error) && attempt < ATTEMPTS => sleep(RETRY_DELAY).await,
            Err(error) => return Err(error),
        }
        attempt += 1;
    }
}
