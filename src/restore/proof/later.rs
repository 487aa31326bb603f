//! Reads what the transactions after the target have done.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use super::ledger::Ledger;
use crate::mysql::checksum::reader::ForeignKey;
use crate::mysql::checksum::sums::Sum;
use crate::mysql::restore::logs::{Change, Part, Rows, Statement};
use crate::mysql::restore::objects::Object;
use crate::restore::ddl::{self, Effect};
use crate::restore::error::RestoreError;
use crate::restore::progress::Progress;
use crate::restore::sources::Source;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// The number of transactions between two progress reports.
const PROGRESS_INTERVAL: u64 = 1000;

/// What one transaction adds to each table.
type Changes = BTreeMap<TableName, Sum>;

/// Names an object as a statement does. Tables and views share their names, and the case of a name may not matter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name(pub Object);

impl Name {
    pub(super) fn new(kind: &str, schema: &str, name: &str) -> Self {
        let kind = kind.to_uppercase();
        Self(Object {
            kind: if kind == "VIEW" { "TABLE".to_owned() } else { kind },
            schema: schema.to_lowercase(),
            name: name.to_lowercase(),
        })
    }

    pub(super) fn of_table(name: &TableName) -> Self {
        Self::new("TABLE", &name.schema, &name.table)
    }

    pub(super) fn of_schema(schema: &str) -> Self {
        Self::new("SCHEMA", schema, schema)
    }
}

/// What the later statements have done to one object.
#[derive(Default)]
pub(super) struct Fate {
    /// The first of them shows that it existed at the target.
    pub existed: bool,
    pub is_created: bool,
    pub is_dropped: bool,
}

/// The effects of the later transactions, apart from the rows in the ledgers.
#[derive(Default)]
pub(super) struct Later {
    /// Every object that a statement has created, changed or dropped.
    pub fates: BTreeMap<Name, Fate>,
    /// The names in statements about accounts, in lower case.
    account_words: BTreeSet<String>,
    /// The kinds of row change in each table.
    row_changes: BTreeSet<(TableName, Change)>,
    /// The tables with changes of which the log does not have the whole rows.
    opaque_tables: BTreeSet<TableName>,
    cascaded_tables: BTreeSet<TableName>,
    /// The tables whose foreign keys name a table that a statement has changed.
    children_of_changed: BTreeSet<Name>,
}

/// Passes the changes of each transaction to the ledgers, when they become visible.
struct Bookkeeper<'a> {
    ledgers: &'a mut BTreeMap<TableName, Ledger>,
    /// The number of the current transaction.
    number: u64,
    changes: Changes,
    /// The current transaction's XA id, if it has one.
    xid: Option<String>,
    /// The changes of the XA transactions that are between their two phases.
    prepared: BTreeMap<String, Changes>,
}

impl Bookkeeper<'_> {
    fn end_transaction(&mut self) {
        for (table, change) in take(&mut self.changes) {
            if let Some(ledger) = self.ledgers.get_mut(&table) {
                ledger.book(self.number, change);
            }
        }
    }

    fn read_xa(&mut self, text: &str) {
        if let Some(xid) = text.strip_prefix("XA START ") {
            self.xid = Some(xid.to_owned());
        } else if let Some(xid) = text.strip_prefix("XA COMMIT ") {
            self.changes.extend(self.prepared.remove(xid).unwrap_or_default());
        } else if let Some(xid) = text.strip_prefix("XA ROLLBACK ") {
            self.prepared.remove(xid);
        }
    }

    fn prepare_xa(&mut self) {
        if let Some(xid) = self.xid.take() {
            self.prepared.insert(xid, take(&mut self.changes));
        }
    }

    /// Returns false if the event does not have the whole rows.
    async fn read_rows(&mut self, rows: &Rows<'_>) -> bool {
        let Some(ledger) = self.ledgers.get(&rows.table) else {
            return true;
        };
        let Some(hashes) = rows.hashes(&ledger.layout).await else {
            return false;
        };

        let change = self.changes.entry(rows.table.clone()).or_default();
        for row in hashes {
            *change -= row.before.map(Sum::from).unwrap_or_default();
            *change += row.after.map(Sum::from).unwrap_or_default();
        }
        true
    }
}

impl Later {
    /// Reads the transactions in the logs of `source` that are not `kept`, and books their rows in `ledgers`.
    pub(super) async fn read(
        source: &Source,
        kept: &GtidSet,
        ledgers: &mut BTreeMap<TableName, Ledger>,
        progress: &Progress<'_>,
    ) -> Result<Self, RestoreError> {
        let total = source.logs.executed.subtract(kept).count();
        let start = source.logs.position_after(kept).await?;
        let mut reader = source.logs.read(&start).await?;

        let mut later = Self::default();
        let mut books = Bookkeeper {
            ledgers,
            number: 0,
            changes: Changes::new(),
            xid: None,
            prepared: BTreeMap::new(),
        };
        let mut is_later = false;

        while let Some(entry) = reader.next().await? {
            if let Part::Start(transaction) = &entry.part {
                books.end_transaction();
                is_later = !kept.contains(&transaction.gtid);
                if is_later && books.number.is_multiple_of(PROGRESS_INTERVAL) {
                    progress.advance("reading the later transactions", books.number, total);
                }
                books.number += u64::from(is_later);
            } else if !is_later {
                continue;
            } else if let Some(rows) = reader.rows(&entry) {
                if !books.read_rows(&rows).await {
                    later.opaque_tables.insert(rows.table.clone());
                }
                later.row_changes.insert((rows.table, rows.change));
            } else if let Some(statement) = entry.statement() {
                books.read_xa(&statement.text);
                later.read_statement(&statement);
            } else if entry.prepares_xa() {
                books.prepare_xa();
            }
        }

        books.end_transaction();
        Ok(later)
    }

    fn read_statement(&mut self, statement: &Statement<'_>) {
        // Nearly every transaction has only this statement.
        if statement.text == "BEGIN" {
            return;
        }
        self.account_words.extend(ddl::account_words(&statement.text));

        for effect in ddl::effects(statement) {
            let Object { kind, schema, name } = effect.object();
            let existed = matches!(effect, Effect::Changes(_) | Effect::Drops(_));
            let fate = self.fates.entry(Name::new(kind, schema, name)).or_insert(Fate {
                existed,
                ..Fate::default()
            });

            match effect {
                Effect::Creates(_) => fate.is_created = true,
                Effect::Drops(_) | Effect::MayDrop(_) => fate.is_dropped = true,
                Effect::Changes(_) => {}
            }
        }
    }

    /// Notes the tables whose foreign keys name a table that a statement has changed.
    pub(super) fn follow_definitions(&mut self, keys: &[ForeignKey]) {
        for key in keys {
            if self.fates.contains_key(&Name::of_table(&key.parent)) {
                self.children_of_changed.insert(Name::of_table(&key.child));
            }
        }
    }

    /// Notes the tables to which foreign keys may have passed on changes, for a log that does not have those.
    pub(super) fn follow_cascades(&mut self, keys: &[ForeignKey]) {
        let mut by_parent = BTreeMap::<&TableName, Vec<&ForeignKey>>::new();
        for key in keys {
            by_parent.entry(&key.parent).or_default().push(key);
        }

        let mut waiting = Vec::from_iter(self.row_changes.iter().cloned());
        while let Some((parent, change)) = waiting.pop() {
            for key in by_parent.get(&parent).into_iter().flatten() {
                let is_passed_on = match change {
                    Change::Insert => false,
                    Change::Update => key.follows_updates,
                    Change::Delete => key.follows_deletes,
                };
                if is_passed_on && self.cascaded_tables.insert(key.child.clone()) {
                    waiting.extend([Change::Update, Change::Delete].map(|change| (key.child.clone(), change)));
                }
            }
        }
    }

    /// Returns whether a later transaction has changed a table in a way that cannot be undone from the log.
    pub(super) fn hides_rows_of(&self, table: &TableName) -> bool {
        self.opaque_tables.contains(table)
            || self.cascaded_tables.contains(table)
            || self.fates.contains_key(&Name::of_table(table))
            || self.has_dropped(&Name::of_schema(&table.schema))
    }

    pub(super) fn has_dropped(&self, name: &Name) -> bool {
        self.fates.get(name).is_some_and(|fate| fate.is_dropped)
    }

    pub(super) fn has_created(&self, name: &Name) -> bool {
        self.fates.get(name).is_some_and(|fate| fate.is_created)
    }

    /// Returns whether a later statement may have changed the definition of an object.
    pub(super) fn has_redefined(&self, name: &Name) -> bool {
        self.fates.contains_key(name) || self.children_of_changed.contains(name)
    }

    /// Returns whether a later transaction may have changed an account of `user`.
    pub(super) fn has_changed_account(&self, user: &str) -> bool {
        let is_grant_table = |name: &TableName| {
            let table = name.table.as_str();
            let has_grants = table.ends_with("_priv") || table.contains("role");
            name.schema == "mysql" && (has_grants || ["user", "db", "global_grants"].contains(&table))
        };
        self.account_words.contains(&user.to_lowercase())
            || self.row_changes.iter().any(|(name, _)| is_grant_table(name))
    }

    /// Returns whether a later statement has created, changed or dropped an object of one of these kinds.
    pub(super) fn has_changed_any(&self, kinds: &[&str]) -> bool {
        self.fates
            .keys()
            .any(|Name(object)| kinds.contains(&object.kind.as_str()))
    }

    /// Returns whether a later statement may have changed the roles of an account, or its privileges on routines.
    pub(super) fn has_changed_dependent_grants(&self) -> bool {
        !self.account_words.is_empty() || self.has_changed_any(&["PROCEDURE", "FUNCTION", "SCHEMA"])
    }
}
