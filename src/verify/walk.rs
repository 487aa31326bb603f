//! Goes through the tables, and sees to it that each is compared once.

use std::collections::BTreeSet;

use super::objects::{self, ListedTable, Scope};
use super::report::Subject;
use super::rows;
use super::servers::{Comparison, Failure, SOURCE};
use crate::mysql::checksum::catalog::{self, Object};
use crate::mysql::checksum::reader::{Query, Reader};
use crate::mysql::checksum::small_tables::{self, Batch};
use mysql_ha_core::eligibility::filters::excluding;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;

/// The maximum number of times that the tables are listed again to find renamed ones.
const MAX_LISTINGS: usize = 100;

/// How many tables are searched for small ones at once.
const LOOKAHEAD: usize = 100;

/// How far a comparison has come with the tables' rows.
#[derive(Default)]
pub(super) struct Walk {
    /// The tables that need not be read again.
    pub visited: BTreeSet<TableName>,
    /// The tables that have been searched for small ones.
    screened: BTreeSet<TableName>,
}

impl Walk {
    /// Compares the first of `tables`, unless that is done. Small tables after it may be compared together with it.
    /// `progress` starts each progress message. An error ends the comparison.
    pub(super) async fn compare_first(
        &mut self,
        comparison: &mut Comparison<'_>,
        tables: &[&ListedTable],
        progress: &str,
    ) -> Result<(), Message> {
        let Some(first) = tables.first() else { return Ok(()) };

        if !self.visited.contains(&first.name) && !self.screened.contains(&first.name) {
            comparison.begin(format!("{progress}: {}", first.name));
            self.compare_small_tables(comparison, tables).await?;
        }

        if !self.visited.contains(&first.name) && rows::compare(comparison, first, progress).await? {
            self.visited.insert(first.name.clone());
        }
        Ok(())
    }

    /// Marks the small tables among the next `tables` as visited, if they are equal on all members. Whatever else
    /// happens to a table is for [`rows::compare`] to find out and report.
    async fn compare_small_tables(
        &mut self,
        comparison: &mut Comparison<'_>,
        tables: &[&ListedTable],
    ) -> Result<(), Message> {
        let first = tables[0];
        let schema = &first.name.schema;

        let mut names = Vec::new();
        for table in tables.iter().take(LOOKAHEAD) {
            let is_alike = table.name.schema == *schema && table.members == first.members;
            let is_pending = !self.visited.contains(&table.name) && table.redefined_on.is_empty();
            if is_alike && is_pending && self.screened.insert(table.name.clone()) {
                names.push(table.name.table.as_str());
            }
        }

        let mut members = comparison.active_among(&first.members);
        if names.len() < 2 || members.is_empty() {
            return Ok(());
        }

        let token = comparison.token();
        let time = comparison.pace.statement_time;
        let batches = small_tables::batches(comparison.reader(SOURCE), schema, &names, &token, time).await;

        for batch in batches.unwrap_or_default() {
            let step = async |comparison: &mut Comparison<'_>, members: &[usize]| {
                equal_tables(comparison, &batch, members).await
            };
            let subject = Subject::table(&first.name);
            let equal = comparison.attempt(&subject, &mut members, step).await?;
            self.visited.extend(equal.unwrap_or_default());
        }
        Ok(())
    }

    /// Lists the tables again and compares the rows of those not visited yet, so that a renamed table is not missed.
    pub(super) async fn compare_new_tables(
        &mut self,
        comparison: &mut Comparison<'_>,
        scope: &Scope,
    ) -> Result<(), Message> {
        for _ in 0..MAX_LISTINGS {
            let mut found_all = true;

            for name in list_tables(comparison, &catalog::tables()).await? {
                let is_in_scope = scope.touches(&name.schema) && scope.contains(&name.to_string());
                if !is_in_scope || self.visited.contains(&name) {
                    continue;
                }

                let members = members_with(comparison, &name);
                let table = objects::listed(comparison, scope, name, members);
                if rows::compare(comparison, &table, "new tables").await? {
                    self.visited.insert(table.name);
                } else {
                    found_all = false;
                }
            }

            if found_all {
                return Ok(());
            }
        }
        Err(Message::new("tables keep being renamed or dropped before they are read").with_hint("try again"))
    }
}

/// Returns the tables of `batch` that are equal on all `members`.
async fn equal_tables(
    comparison: &mut Comparison<'_>,
    batch: &Batch,
    members: &[usize],
) -> Result<Vec<TableName>, Failure> {
    let read = async |_, reader: &mut Reader| batch.read(reader).await;
    let round = match comparison.round(members, read).await {
        Ok(round) => round,
        Err(Failure::Mysql(_, error)) if !error.is_connection_broken() => return Ok(Vec::new()),
        Err(failure) => return Err(failure),
    };

    let mut equal = Vec::new();
    for (position, (name, on_source)) in batch.tables.iter().zip(&round.on_source).enumerate() {
        let mut on_members = round.on_members.values().map(|summaries| summaries.get(position));
        if on_members.all(|summary| summary.is_some_and(|summary| summary.matches(on_source))) {
            comparison.report.tables += 1;
            comparison.report.rows += on_source.count;
            equal.push(name.clone());
        }
    }
    Ok(equal)
}

/// Returns the members that should have the rows of a table, and are not yet known to lack them.
fn members_with(comparison: &Comparison<'_>, name: &TableName) -> Vec<usize> {
    let mut members = comparison.active_members();
    members.retain(|&member| {
        let server = &comparison.servers[member];
        let is_reported = comparison.report.has_rows_in_question(&server.name, &name.to_string());
        let is_filtered = excluding(&server.filters, &name.schema, Some(&name.table)).is_some();
        !is_reported && !is_filtered
    });
    members
}

/// Returns the source's tables that `query` lists. If they cannot be listed, reports that and returns none.
pub(super) async fn list_tables(comparison: &mut Comparison<'_>, query: &Query) -> Result<Vec<TableName>, Message> {
    let subject = Subject::everything("the list of tables");
    let mut members = comparison.active_members();
    let list = async |comparison: &mut Comparison<'_>, _: &[usize]| {
        let tables = comparison.reader(SOURCE).digests(query).await;
        tables.map_err(|error| Failure::Mysql(SOURCE, error))
    };
    let tables = comparison
        .attempt(&subject, &mut members, list)
        .await?
        .unwrap_or_default();

    // In this listing, a table's `subject` is its schema.
    let names = tables.keys().map(Object::of).map(|table| TableName {
        schema: table.subject,
        table: table.name,
    });
    Ok(names.collect())
}
