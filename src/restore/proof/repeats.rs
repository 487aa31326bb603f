//! Finds the tables without a key into which the replay has inserted rows that the dump already had.
//!
//! A dump that is no snapshot has the effects of the first transactions after its GTIDs. So the first rows that the
//! replay has inserted are the ones to look for.

use std::collections::{BTreeMap, BTreeSet};

use crate::mysql::checksum::reader::Reader;
use crate::mysql::checksum::sums::{Layout, RowHash};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target};
use crate::mysql::restore::logs::Logs;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// How many different rows of each table are looked for.
const MAX_ROWS: usize = 10_000;

/// For some rows, how many copies the replay has added.
type Copies = BTreeMap<RowHash, i64>;

/// Returns those of `tables` that may have a row twice. The log of the `restored` server is the replay.
pub(super) async fn find(
    restored: &Target,
    reader: &mut Reader,
    tables: &BTreeMap<&TableName, &Layout>,
) -> Result<BTreeSet<TableName>, MysqlError> {
    let mut suspects = BTreeSet::new();
    if tables.is_empty() {
        return Ok(suspects);
    }

    for (name, added) in read_replay(restored, tables).await? {
        let Some(mut added) = added else {
            suspects.insert(name);
            continue;
        };

        let mut has_more = false;
        let count = |hash| {
            if let Some(copies) = added.get_mut(&hash) {
                *copies -= 1;
                has_more |= *copies < 0;
            }
        };
        tables[&name].each_hash(reader, count).await?;
        if has_more {
            suspects.insert(name);
        }
    }
    Ok(suspects)
}

/// Counts the first rows that the replay has added to each table. `None` for a table whose rows cannot be read there.
async fn read_replay(
    restored: &Target,
    tables: &BTreeMap<&TableName, &Layout>,
) -> Result<BTreeMap<TableName, Option<Copies>>, MysqlError> {
    let mut conn = Connection::open(restored, STATEMENT_TIMEOUT).await?;
    let logs = Logs::list(&mut conn, restored.clone()).await?;
    let mut log = logs.read(&logs.position_after(&GtidSet::new()).await?).await?;

    let mut added = BTreeMap::new();
    while let Some(entry) = log.next().await? {
        let Some(rows) = log.rows(&entry) else { continue };
        let Some(layout) = tables.get(&rows.table) else {
            continue;
        };

        let table = added.entry(rows.table.clone()).or_insert(Some(Copies::new()));
        let (Some(copies), Some(hashes)) = (table.as_mut(), rows.hashes(layout).await) else {
            *table = None;
            continue;
        };

        for row in hashes {
            if let Some(count) = row.before.and_then(|hash| copies.get_mut(&hash)) {
                *count -= 1;
            }
            if let Some(hash) = row.after
                && (copies.len() < MAX_ROWS || copies.contains_key(&hash))
            {
                *copies.entry(hash).or_default() += 1;
            }
        }
    }
    Ok(added)
}
