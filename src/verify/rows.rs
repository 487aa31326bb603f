//! Decides how the rows of one table are compared on each member: in a shared scan, a separate one, or without reading.

use super::scan::{Scan, TableName};
use super::servers::{Comparison, Failure, SOURCE};
use crate::mysql::checksum::reader::Reader;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// Compares a table's rows on `members`. Returns false if the table has disappeared meanwhile. An error ends the whole
/// comparison.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    name: &TableName,
    mut members: Vec<usize>,
    progress: &str,
) -> Result<bool, Message> {
    let subject = name.subject();
    if !members.is_empty() {
        comparison.report.tables += 1;
    }

    let step = async |comparison: &mut Comparison<'_>, members: &[usize]| {
        compare_unopened_memory_table(comparison, name, members).await
    };
    let members_to_scan = comparison
        .attempt(&subject, &mut members, step)
        .await?
        .unwrap_or_default();

    // A member with another definition of the table gets a separate scan, of the columns that both sides have.
    let (redefined_members, other_members): (Vec<usize>, Vec<usize>) =
        members_to_scan.into_iter().partition(|&member| {
            let member_name = &comparison.servers[member].name;
            comparison.report.has_different_definition(member_name, &subject)
        });

    let mut still_exists = Scan::new(name, None).run(comparison, other_members, progress).await?;
    for member in redefined_members {
        let scan = Scan::new(name, Some(member));
        still_exists &= scan.run(comparison, vec![member], progress).await?;
    }
    Ok(still_exists)
}

/// Compares a MEMORY table without reading it where a server has not opened it since its start. Returns the `members`
/// that still need a scan, which for any other table is all of them.
///
/// Opening such a table would create a GTID. It is known to be empty, so it differs if the other side has rows.
async fn compare_unopened_memory_table(
    comparison: &mut Comparison<'_>,
    name: &TableName,
    members: &[usize],
) -> Result<Vec<usize>, Failure> {
    let read_unopened = async |_, reader: &mut Reader| reader.is_unopened(&name.schema, &name.table).await;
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
            comparison.add_difference(member, name.subject(), Kind::MissingRows, what, &[]);
        } else if is_open_on_member && has_rows.on_members[&member] {
            let what = describe_emptied(&comparison.servers[SOURCE].name);
            comparison.add_difference(member, name.subject(), Kind::ExtraRows, what, &[]);
        }
    }
    Ok(members_to_scan)
}

fn describe_emptied(server_name: &str) -> String {
    format!("a restart has emptied this MEMORY table on {server_name}")
}
