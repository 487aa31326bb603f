//! Recognizes agent heartbeats: transactions that change only the heartbeat table.
//!
//! Row events are matched by table, and statements (`binlog_format`) by their exact text. Compressed transactions and
//! tagged GTIDs never count as heartbeats. Neither do empty transactions, which a replication filter leaves in place of
//! a client's.

use super::event::{Event, kind};
use super::statement::Query;

/// What a transaction has changed so far. Later variants override earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Changes {
    Nothing,
    /// Only the heartbeat table.
    Heartbeat,
    /// Anything else.
    Other,
}

impl Changes {
    /// Returns the state after `event`. `schema` is the heartbeat schema.
    pub(super) fn and(self, event: &Event, schema: &str) -> Self {
        let change = match event.kind {
            kind::GTID | kind::XID | kind::ROWS_QUERY => Self::Nothing,
            kind::QUERY => match Query::read(&event.body) {
                Some(query) if query.is_begin() => Self::Nothing,
                Some(query) if is_agent_statement(query.text, schema) => Self::Heartbeat,
                _ => Self::Other,
            },
            // A row event always follows a table map, which has already been counted.
            rows if kind::ROWS.contains(&rows) => Self::Nothing,
            kind::TABLE_MAP if mapped_table(&event.body) == Some((schema.as_bytes(), b"heartbeat")) => Self::Heartbeat,
            _ => Self::Other,
        };

        self.max(change)
    }
}

/// Returns whether `statement` is part of a heartbeat or a marker (`mysql::replication::heartbeat_table`).
fn is_agent_statement(statement: &[u8], schema: &str) -> bool {
    let delete_marker = format!("DELETE FROM `{schema}`.heartbeat WHERE server_uuid = 'marker-");
    if let Some([number @ .., b'\'']) = statement.strip_prefix(delete_marker.as_bytes()) {
        return number.iter().all(u8::is_ascii_digit);
    }

    let prefix = format!("REPLACE INTO `{schema}`.heartbeat (server_uuid, name, epoch, sequence, written_at) VALUES (");
    let Some(rest) = statement.strip_prefix(prefix.as_bytes()) else {
        return false;
    };
    let Some(values) = rest.strip_suffix(b", UTC_TIMESTAMP(6))") else {
        return false;
    };

    // Rejecting further parentheses rules out function calls and subqueries.
    !values.contains(&b'(')
}

/// Returns the schema and table name in the body of a table map event, or `None` if it is too short.
fn mapped_table(body: &[u8]) -> Option<(&[u8], &[u8])> {
    /// The schema follows the table id and the flags.
    const SCHEMA_OFFSET: usize = 6 + 2;

    // Each name has a length byte before it and a NUL after it.
    let schema = name_at(body, SCHEMA_OFFSET)?;
    let table_offset = SCHEMA_OFFSET + 1 + schema.len() + 1;
    let table = name_at(body, table_offset)?;
    Some((schema, table))
}

/// Returns the name whose length byte is at `offset`, or `None` if `body` is too short.
fn name_at(body: &[u8], offset: usize) -> Option<&[u8]> {
    let (&length, rest) = body.get(offset..)?.split_first()?;
    rest.get(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_agent_statement_is_a_heartbeat() {
        let statement = |table: &str, values: &str| {
            let text =
                format!("REPLACE INTO {table} (server_uuid, name, epoch, sequence, written_at) VALUES ({values})");
            is_agent_statement(text.as_bytes(), "mysql_ha")
        };
        let agent_values = "'3e11fa47-71ca-11e1-9e33-c80aa9429562', 'db1', 7, 1, UTC_TIMESTAMP(6)";
        assert!(statement("`mysql_ha`.heartbeat", agent_values));
        assert!(!statement("`app`.heartbeat", agent_values));
        for values in [
            "'u', app.pay(5), 7, 1, UTC_TIMESTAMP(6)",
            "'u', 'db1', 7, (SELECT 1), UTC_TIMESTAMP(6)",
            "1",
        ] {
            assert!(!statement("`mysql_ha`.heartbeat", values), "{values}");
        }
    }
}
