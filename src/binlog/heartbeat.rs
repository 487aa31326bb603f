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
            rows if kind::ROWS.contains(&rows) => Self::Nothing,
            kind::TABLE_MAP if table(&event.body) == Some((schema.as_bytes(), b"heartbeat")) => Self::Heartbeat,
            _ => Self::Other,
        };
        self.max(change)
    }
}

/// Matches the statement of `mysql::probe`. Rejecting further parentheses rules out function calls and subqueries.
fn is_agent_statement(statement: &[u8], schema: &str) -> bool {
    let prefix = format!("REPLACE INTO `{schema}`.heartbeat (server_uuid, name, epoch, sequence, written_at) VALUES (");
    let rest = statement.strip_prefix(prefix.as_bytes());
    let values = rest.and_then(|rest| rest.strip_suffix(b", UTC_TIMESTAMP(6))"));
    values.is_some_and(|values| !values.contains(&b'('))
}

/// Returns schema and table name. They follow the table id and flags, each length-prefixed and NUL-terminated.
fn table(body: &[u8]) -> Option<(&[u8], &[u8])> {
    const FIXED: usize = 6 + 2;
    let name = |at: usize| {
        let length = usize::from(*body.get(at)?);
        Some((body.get(at + 1..at + 1 + length)?, at + 1 + length + 1))
    };
    let (schema, next) = name(FIXED)?;
    Some((schema, name(next)?.0))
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
