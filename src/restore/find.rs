//! `restore --find`: lists the transactions that touched a table or a schema.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use super::ddl;
use super::error::RestoreError;
use super::sources::{Source, Sources};
use super::target::show_time;
use super::words::{list, mentions};
use crate::config::Config;
use crate::mysql::connection::LazyConnection;
use crate::mysql::restore::compressed::{self, Listing};
use crate::mysql::restore::logs::{Part, Statement, Transaction};
use crate::operations::{Reporter, session};
use crate::os::runtime::exit::{SubcommandError, usage};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;

/// The span without `--since`.
const DEFAULT_SPAN: SignedDuration = SignedDuration::from_hours(1);
/// Commit times are out of order by as much as the clocks of two primaries differ.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(10);

/// What `--find` looks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    pub schema: String,
    /// `None` for all of the schema.
    pub table: Option<String>,
}

impl Scope {
    fn contains(&self, name: &TableName) -> bool {
        name.schema == self.schema && self.table.as_ref().is_none_or(|table| *table == name.table)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.table.as_deref().unwrap_or("*"))
    }
}

pub(crate) struct Options {
    pub scope: Scope,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The maximum number of transactions to list. If more match, the largest are chosen.
    pub limit: usize,
}

/// The JSON form of `restore --find --json`.
#[derive(Serialize)]
pub(crate) struct Report {
    table: String,
    /// The member whose logs were read.
    source: String,
    since: String,
    until: String,
    /// How many transactions touched the table.
    total: usize,
    transactions: Vec<Match>,
    #[serde(skip)]
    is_whole_schema: bool,
}

#[derive(Serialize)]
struct Match {
    gtid: String,
    time: String,
    /// Such as `UPDATE` or `DROP`.
    kinds: BTreeSet<&'static str>,
    /// The tables and other objects that it touched, as far as the log says.
    tables: BTreeSet<String>,
    /// The rows that it changed in them. `None` if the log does not say, as for DDL.
    rows: Option<u64>,
    /// The size of the whole transaction in the log.
    bytes: u64,
    /// Its place among the matches.
    #[serde(skip)]
    number: usize,
}

impl Match {
    /// Returns a sort key that is greater for a likelier mistake. A change of unknown size ranks highest, then
    /// the most rows, and `CREATE` lowest. Ties go to anything but an `INSERT`, and then to the latest.
    fn rank(&self) -> impl Ord + use<> {
        let only_creates = self.kinds.iter().all(|kind| *kind == "CREATE");
        let rows = self.rows.unwrap_or(if only_creates { 0 } else { u64::MAX });
        let does_more_than_insert = self.kinds.iter().any(|kind| *kind != "INSERT");
        (rows, does_more_than_insert, self.number)
    }

    /// Renders one line of the table. `width` is that of the GTID column.
    fn line(&self, width: usize) -> String {
        let Self { gtid, time, bytes, .. } = self;
        let kinds = Vec::from_iter(self.kinds.iter().copied()).join(",");
        let rows = self.rows.map_or("-".to_owned(), |rows| rows.to_string());
        format!("{gtid:width$}  {time:32}  {kinds:13}  {rows:>9}  {bytes:>11}")
    }
}

/// Searches the cluster's binary logs for the transactions that touched a table. It changes nothing.
pub(crate) async fn find(
    config: &Config,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<Report, SubcommandError> {
    let until = options.until.unwrap_or_else(Timestamp::now);
    let since = options
        .since
        .unwrap_or_else(|| until.checked_sub(DEFAULT_SPAN).unwrap_or(Timestamp::MIN));
    if since > until {
        let problem = format!("--since {} is after {}", show_time(since), show_time(until));
        return Err(usage(
            Message::new(problem).with_hint("add the date, and check this host's time zone"),
        ));
    }

    let tree = session::open(config).await?;
    let sources = Sources::read(config, &tree.now())
        .await
        .map_err(RestoreError::before_changes)?;

    let search = Search {
        options,
        since,
        until,
        reporter,
    };
    let result = search.run(&sources).await;
    reporter.progress("");
    result.map_err(RestoreError::before_changes)
}

struct Search<'a> {
    options: &'a Options,
    since: Timestamp,
    until: Timestamp,
    reporter: &'a dyn Reporter,
}

impl Search<'_> {
    /// Searches the most complete logs. If their member lags, takes the newest transactions from a current member.
    async fn run(&self, sources: &Sources) -> Result<Report, RestoreError> {
        let source = sources.most_complete(&GtidSet::new());
        let mut report = Report {
            table: self.options.scope.to_string(),
            source: source.name.clone(),
            since: show_time(self.since),
            until: show_time(self.until),
            total: 0,
            transactions: Vec::new(),
            is_whole_schema: self.options.scope.table.is_none(),
        };

        self.read(source, &GtidSet::new(), &mut report).await?;

        // The member with the oldest logs may still be applying the transaction that the operator is looking for.
        if !source.logs.executed.contains(&sources.present) {
            let current = &sources.all[0];
            self.read(current, &source.logs.executed, &mut report).await?;
            report.source = format!("{} and {}", source.name, current.name);
        }

        report.keep_largest(self.options.limit);
        Ok(report)
    }

    /// Adds the matches in the logs of `source`, except for the transactions that were `seen` elsewhere.
    async fn read(&self, source: &Source, seen: &GtidSet, report: &mut Report) -> Result<(), RestoreError> {
        let Options { scope, limit, .. } = self.options;
        let start = source.logs.position_at(self.since).await?;
        let mut reader = source.logs.read(&start).await?;

        let mut conn = LazyConnection::new(source.target.clone());
        let is_wanted = |transaction: &Transaction| {
            (self.since..=self.until).contains(&transaction.committed) && !seen.contains(&transaction.gtid)
        };

        let mut current: Option<Transaction> = None;
        while let Some(entry) = reader.next().await? {
            if let Part::Start(next) = entry.part {
                self.report_progress(source, seen, current.as_ref(), &next);
                if next.committed.duration_since(self.until) > CLOCK_SKEW {
                    break;
                }

                // Bound the memory use, without sorting after every match.
                if report.transactions.len() / 2 > *limit {
                    report.keep_largest(*limit);
                }

                let position = reader.position();
                if let Some(listing) = compressed::list(&mut conn, &position, &next).await? {
                    if is_wanted(&next) {
                        report.add_listing(&next, &listing, scope);
                    }
                    reader = source.logs.read(&position.after(&next)).await?;
                }
                current = Some(next);
                continue;
            }

            let Some(transaction) = current.as_ref().filter(|transaction| is_wanted(transaction)) else {
                continue;
            };

            if let Some(rows) = reader.rows(&entry) {
                if scope.contains(&rows.table) {
                    let count = rows.count().await;
                    report.add(transaction, rows.change.into(), [rows.table.table].into(), count);
                }
            } else if let Some(statement) = entry.statement()
                && let Some(kind) = effect(&statement, scope)
            {
                report.add(transaction, kind, tables_in(&statement, scope), None);
            }
        }
        Ok(())
    }

    /// Shows the commit time that the search has reached. At the first transaction, when `last` is `None`, it instead
    /// warns if the start of the requested span has been purged.
    fn report_progress(&self, source: &Source, seen: &GtidSet, last: Option<&Transaction>, next: &Transaction) {
        let name = &source.name;

        let begins_late = last.is_none() && next.committed > self.since;
        if begins_late && !source.has_logs_after(seen) {
            self.reporter.note(&format!(
                "warning: the logs of {name} begin only at {}",
                show_time(next.committed)
            ));
        }

        let is_new_second = last.is_some_and(|last| last.committed.as_second() != next.committed.as_second());
        if is_new_second {
            self.reporter
                .progress(&format!("reading the logs of {name}: {}", show_time(next.committed)));
        }
    }
}

/// Returns the objects in `scope` that a statement creates, changes or drops.
fn tables_in(statement: &Statement, scope: &Scope) -> BTreeSet<String> {
    let mut tables = BTreeSet::new();
    for effect in ddl::effects(statement) {
        let object = effect.object();
        let name = TableName {
            schema: object.schema.clone(),
            table: object.name.clone(),
        };
        if ddl::KINDS.contains(&object.kind.as_str()) && scope.contains(&name) {
            tables.insert(name.table);
        }
    }
    tables
}

/// Returns the kind of a statement, such as `ALTER`, if it names something in `scope` or drops its schema.
fn effect(statement: &Statement, scope: &Scope) -> Option<&'static str> {
    const KINDS: [&str; 9] = [
        "ALTER", "CREATE", "DELETE", "DROP", "INSERT", "RENAME", "REPLACE", "TRUNCATE", "UPDATE",
    ];

    let Statement { schema, text, .. } = statement;
    let mut words = text
        .split(|character: char| !character.is_alphanumeric())
        .filter(|word| !word.is_empty());
    let kind = words.find_map(|word| KINDS.into_iter().find(|kind| word.eq_ignore_ascii_case(kind)))?;

    let object = words.next().unwrap_or_default().to_uppercase();
    let drops_schema = kind == "DROP" && (object == "DATABASE" || object == "SCHEMA");
    let is_in_scope = match &scope.table {
        Some(table) => {
            let is_in_schema = *schema == scope.schema || mentions(text, &scope.schema);
            is_in_schema && (drops_schema || mentions(text, table))
        }
        None => {
            let effects = ddl::effects(statement);
            let mut objects = effects.iter().map(ddl::Effect::object);
            objects.any(|object| object.schema == scope.schema && object.kind != "USER" && object.kind != "ROLE")
        }
    };
    is_in_scope.then_some(kind)
}

impl Report {
    /// Records one change to the table. Consecutive changes of the same transaction are merged into one match.
    fn add(&mut self, transaction: &Transaction, kind: &'static str, tables: BTreeSet<String>, rows: Option<u64>) {
        let gtid = transaction.gtid.to_string();
        if let Some(last) = self.transactions.last_mut()
            && last.gtid == gtid
        {
            last.kinds.insert(kind);
            last.tables.extend(tables);
            last.rows = last.rows.zip(rows).map(|(earlier, more)| earlier + more);
            return;
        }

        self.total += 1;
        let time = show_time(transaction.committed);
        self.transactions.push(Match {
            gtid,
            time,
            kinds: [kind].into(),
            tables,
            rows,
            bytes: transaction.bytes,
            number: self.total,
        });
    }

    /// Records the changes within `scope` of a transaction whose rows were not counted.
    fn add_listing(&mut self, transaction: &Transaction, listing: &Listing, scope: &Scope) {
        for (path, change) in &listing.changes {
            let Some(table) = path.strip_prefix(&format!("{}.", scope.schema)) else {
                continue;
            };
            if scope.table.as_ref().is_none_or(|wanted| wanted == table) {
                self.add(transaction, change.into(), [table.to_owned()].into(), None);
            }
        }
    }

    /// Keeps the `limit` matches that are most likely to be the operator's mistake, in log order.
    fn keep_largest(&mut self, limit: usize) {
        self.transactions.sort_by_key(|found| Reverse(found.rank()));
        self.transactions.truncate(limit);
        self.transactions.sort_by_key(|found| found.number);
    }

    /// Renders the matches as a table, followed by a summary and hints.
    pub(crate) fn text(&self) -> String {
        let Self {
            table,
            source,
            since,
            until,
            total,
            transactions,
            is_whole_schema,
        } = self;
        let summary =
            format!("{total} transaction(s) touched {table} from {since} to {until}, in the logs of {source}");

        if transactions.is_empty() {
            let summary = Message::new(summary)
                .with_hint("check the name, which is SCHEMA.TABLE or SCHEMA, or give an earlier --since")
                .with_hint("for a cascading delete or update, look for the parent table");
            return format!("{summary}\n");
        }

        let width = transactions.iter().map(|found| found.gtid.len()).max().unwrap_or(0);
        let mut text = format!(
            "{:width$}  {:32}  {:13}  {:>9}  {:>11}",
            "GTID", "TIME", "KIND", "ROWS", "BYTES"
        );
        text += if *is_whole_schema { "  TABLES\n" } else { "\n" };
        for found in transactions {
            text += &found.line(width);
            if *is_whole_schema {
                text += &format!("  {}", list(&found.tables, ",").escape_debug());
            }
            text += "\n";
        }

        text += &format!("\n{summary}\n");
        if *total > transactions.len() {
            let note = Message::new("only the largest changes are listed")
                .with_hint("to see others, narrow the span or raise --limit");
            text += &format!("{note}\n");
        }
        text + "To go back, run 'mysql-ha-agent restore --from FILE --before GTID' on a replica.\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_touches_the_tables_that_it_names() {
        let table = Scope {
            schema: "app".into(),
            table: Some("orders".into()),
        };
        let effect = |schema: &str, text: &str| {
            effect(
                &Statement {
                    schema: schema.into(),
                    text: text.into(),
                    body: &[],
                },
                &table,
            )
        };

        assert_eq!(effect("app", "/* ticket 7 */ truncate orders"), Some("TRUNCATE"));
        assert_eq!(
            effect("", "ALTER TABLE `app`.`orders` DROP COLUMN total"),
            Some("ALTER")
        );
        assert_eq!(effect("app", "drop database app"), Some("DROP"));
        assert_eq!(effect("other", "DROP TABLE orders"), None);
        assert_eq!(effect("app", "BEGIN"), None);
    }
}
