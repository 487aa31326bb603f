//! Proves a difference in one reading, if all servers can be caught at the same transaction
//! (`docs/internals/verify.md#snapshots`).

use std::collections::BTreeMap;

use super::servers::{Comparison, Failure, Round, SOURCE};
use super::suspects::{Outcome, Suspects};
use crate::mysql::checksum::reader::{Digests, Key, Query, Reader};
use crate::mysql::checksum::table::Table;
use mysql_ha_core::verification::Kind;

/// How often to try for a moment in which the source commits nothing. A busy source rarely has one.
const ATTEMPTS: usize = 3;

/// Like [`Comparison::converge`] for the rows of `table`, but with one reading where that is proof.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    table: &Table,
    members: &[usize],
    query: &Query,
    is_wanted: impl Fn(usize, &Key, Kind) -> bool,
) -> Result<BTreeMap<usize, Outcome>, Failure> {
    let attempts = if table.has_snapshots { ATTEMPTS } else { 0 };

    for _ in 0..attempts {
        let reading = read_at_one_position(comparison, table, members, query).await;
        end_snapshots(comparison, members).await;

        if let Some(round) = reading? {
            let mut suspects = Suspects::find(&round.on_source, round.on_members, query, is_wanted);
            suspects.confirm_all();
            return comparison.outcomes(suspects).await;
        }
    }

    Ok(comparison.converge(members, query, is_wanted).await?.outcomes)
}

/// Runs `query` on snapshots of the same transactions. Returns `None` if the source has committed while they began.
async fn read_at_one_position(
    comparison: &mut Comparison<'_>,
    table: &Table,
    members: &[usize],
    query: &Query,
) -> Result<Option<Round<Digests>>, Failure> {
    // A snapshot holds a metadata lock, so no server opens one before all have caught up.
    let position = comparison.source_position().await?;
    comparison.round_at(&position, members, async |_, _| Ok(())).await?;

    let begin = async |_, reader: &mut Reader| table.begin_snapshot(reader).await;
    comparison.round_at(&position, members, begin).await?;

    // Each snapshot has `position`, and no server can have had more than the source has now.
    if comparison.source_position().await? != position {
        return Ok(None);
    }

    let read = async |_, reader: &mut Reader| {
        let digests = reader.digests(query).await;
        reader.end_snapshot().await?;
        digests
    };
    comparison.round_at(&position, members, read).await.map(Some)
}

async fn end_snapshots(comparison: &mut Comparison<'_>, members: &[usize]) {
    for &server in members.iter().chain(&[SOURCE]) {
        // A broken connection has ended its snapshot too, and the next statement reports it.
        let _ = comparison.reader(server).end_snapshot().await;
    }
}
