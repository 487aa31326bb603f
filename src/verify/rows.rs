//! Decides how the rows of one table are compared on each member: in a shared scan, a separate one, or without reading.

use super::objects::ListedTable;
use super::report::Subject;
use super::scan::Scan;
use super::servers::{Comparison, Failure, SOURCE};
use crate::mysql::checksum::reader::Reader;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::verification::{IN_MEMORY, Kind};

/// Compares a table's rows. Returns false if the table has disappeared meanwhile. An error ends the whole comparison.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    table: &ListedTable,
    progress: &str,
) -> Result<bool, Message> {
    let name = &table.name;
    let subject = Subject::table(name);
    let mut members = comparison.active_among(&table.members);
    if members.is_empty() {
        return Ok(true);
    }
    comparison.report.tables += 1;
    comparison.begin(format!("{progress}: {name}"));

    let find = async |comparison: &mut Comparison<'_>, members: &[usize]| {
        let round = comparison
            .round(members, async |_, reader| reader.is_in_memory(name).await)
            .await?;
        Ok((
            round.on_source,
            round.on_members.into_values().any(|is_in_memory| is_in_memory),
        ))
    };
    let Some((is_volatile, is_in_memory_on_member)) = comparison.attempt(&subject, &mut members, find).await? else {
        return Ok(true);
    };

    let first_difference = comparison.report.differences.len();
    if is_volatile || is_in_memory_on_member {
        let step = async |comparison: &mut Comparison<'_>, members: &[usize]| {
            compare_unopened_memory_table(comparison, name, members).await
        };
        members = comparison
            .attempt(&subject, &mut members, step)
            .await?
            .unwrap_or_default();
    }

    // A member with another definition of the table gets a separate scan, of the columns that both sides have.
    let (redefined_members, other_members): (Vec<usize>, Vec<usize>) = members
        .into_iter()
        .partition(|member| table.redefined_on.contains(member));

    let mut still_exists = Scan::new(name, None).run(comparison, other_members, progress).await?;
    for member in redefined_members {
        let scan = Scan::new(name, Some(member));
        still_exists &= scan.run(comparison, vec![member], progress).await?;
    }

    if is_volatile {
        for difference in &mut comparison.report.differences[first_difference..] {
            if difference.record_name == subject.path {
                difference.record_name.push_str(IN_MEMORY);
            }
        }
    }
    Ok(still_exists)
}

/// Compares a MEMORY table without reading it where a server has not opened it since its start. Returns the `members`
/// that still need a scan.
///
/// Opening such a table would create a GTID. It is known to be empty, so it differs if the other side has rows.
async fn compare_unopened_memory_table(
    comparison: &mut Comparison<'_>,
    name: &TableName,
    members: &[usize],
) -> Result<Vec<usize>, Failure> {
    let read_unopened = async |_, reader: &mut Reader| reader.is_unopened(name).await;
    let unopened = comparison.round(members, read_unopened).await?;
    let is_unopened_anywhere = unopened.on_source || members.iter().any(|member| unopened.on_members[member]);
    if !is_unopened_anywhere {
        return Ok(members.to_vec());
    }

    let read_has_rows = async |_, reader: &mut Reader| reader.has_rows(&name.schema, Some(&name.table)).await;
    let has_rows = comparison.round(members, read_has_rows).await?;
    // Ask again: rows that were written meanwhile have opened the table on the other side too.
    let unopened = comparison.round(members, read_unopened).await?;

    let mut members_to_scan = Vec::new();
    for &member in members {
        let is_open_on_source = !unopened.on_source;
        let is_open_on_member = !unopened.on_members[&member];

        if is_open_on_source && is_open_on_member {
            members_to_scan.push(member);
        } else if is_open_on_source && has_rows.on_source {
            let what = describe_emptied(&comparison.servers[member].name);
            comparison.add_difference(member, Subject::table(name), Kind::MissingRows, what, &[]);
        } else if is_open_on_member && has_rows.on_members[&member] {
            let what = describe_emptied(&comparison.servers[SOURCE].name);
            comparison.add_difference(member, Subject::table(name), Kind::ExtraRows, what, &[]);
        }
    }
    Ok(members_to_scan)
}

fn describe_emptied(server_name: &str) -> String {
    format!("a restart has emptied this MEMORY table on {server_name}")
}
