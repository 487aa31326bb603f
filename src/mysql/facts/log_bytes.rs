//! How much a server has written to its logs. Reading that needs neither InnoDB nor the binary log's lock.

use mysql_ha_core::health::write_progress::LogBytes;

use crate::mysql::connection::Row;

pub(in crate::mysql) const COLUMNS: &str = "\
    (SELECT SUM_NUMBER_OF_BYTES_WRITE FROM performance_schema.file_summary_by_event_name \
     WHERE EVENT_NAME = 'wait/io/file/sql/binlog') AS binlog_bytes, \
    (SELECT SUM_NUMBER_OF_BYTES_WRITE FROM performance_schema.file_summary_by_event_name \
     WHERE EVENT_NAME = 'wait/io/file/innodb/innodb_log_file') AS redo_bytes";

/// Parses a row with [`COLUMNS`].
pub(in crate::mysql) fn parse(row: &Row) -> LogBytes {
    LogBytes {
        binlog: row.number("binlog_bytes").unwrap_or(0),
        redo: row.number("redo_bytes").unwrap_or(0),
    }
}
