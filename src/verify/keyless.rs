//! Compares the rows of a table that no key divides into ranges.

use std::collections::BTreeSet;

use super::report::Subject;
use super::servers::{Comparison, Failure, SOURCE};
use super::snapshots;
use super::suspects::{Mismatch, row_kind};
use crate::mysql::checksum::reader::{Key, Query, Reader};
use crate::mysql::checksum::table::Table;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// About how many rows are compared one by one in each reading. Their hashes are held in memory.
const ROWS_AT_ONCE: u64 = 100_000;

/// The most such readings. Each goes through the whole table.
const MAX_READINGS: usize = 20;

/// Compares the buckets of `table`, and then the rows in those that are unequal.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    subject: &Subject,
    table: &Table,
    members: &[usize],
) -> Result<(), Failure> {
    let buckets = table.buckets();
    let read = async |_, reader: &mut Reader| reader.digests(&buckets).await;
    let round = comparison.round(members, read).await?;

    let mut suspects = Vec::new();
    let mut unequal = BTreeSet::<Key>::new();
    let mut rows_per_bucket = comparison.reader(SOURCE).rows_returned / round.on_source.len().max(1) as u64;
    for (&member, digests) in &round.on_members {
        if *digests == round.on_source {
            continue;
        }

        suspects.push(member);
        let all_buckets = digests.keys().chain(round.on_source.keys());
        unequal.extend(
            all_buckets
                .filter(|key| digests.get(*key) != round.on_source.get(*key))
                .cloned(),
        );
        rows_per_bucket = rows_per_bucket.max(comparison.reader(member).rows_returned / digests.len().max(1) as u64);
    }
    comparison.report.rows += comparison.reader(SOURCE).rows_returned;
    if suspects.is_empty() {
        return Ok(());
    }

    let unequal: Vec<Key> = unequal.into_iter().collect();
    let chunks = unequal.chunks((ROWS_AT_ONCE / rows_per_bucket.max(1)).max(1) as usize);
    if chunks.len() > MAX_READINGS {
        return report(comparison, subject, table, &suspects, &buckets, kind_by_bucket).await;
    }

    for chunk in chunks {
        let rows = table.row_counts(&table.in_buckets(chunk));
        report(comparison, subject, table, &suspects, &rows, kind_by_count).await?;
    }
    Ok(())
}

/// Compares the items of `query`, and reports those that differ or keep changing.
async fn report(
    comparison: &mut Comparison<'_>,
    subject: &Subject,
    table: &Table,
    members: &[usize],
    query: &Query,
    kind_of: fn(&Mismatch) -> Kind,
) -> Result<(), Failure> {
    comparison.pace.pause().await;

    for (member, outcome) in snapshots::compare(comparison, table, members, query, |_, _, _| true).await? {
        if !outcome.undecided.is_empty() {
            let why = Message::new("some rows kept changing, and never matched");
            comparison.add_gap(member, subject.clone(), why.with_hint("try again, or raise --timeout"));
        }

        if let Some(kind) = outcome.mismatches.iter().map(kind_of).reduce(Kind::and) {
            let what = "rows differ; without a usable key, they cannot be named".to_owned();
            comparison.add_difference(member, subject.clone(), kind, what, &outcome.mismatches);
        }
    }
    Ok(())
}

/// Returns how a member differs that has another number of copies of a row.
fn kind_by_count(row: &Mismatch) -> Kind {
    if row.on_member < row.on_source {
        Kind::MissingRows
    } else {
        Kind::ExtraRows
    }
}

/// Returns how a member may differ that has other rows in a bucket.
fn kind_by_bucket(bucket: &Mismatch) -> Kind {
    row_kind(bucket.on_source, bucket.on_member)
}
