//! Rolls back the commits that were in flight when mysqld died (`docs/reference/mysqld-service.md#prestart`).
//!
//! | Step | Where |
//! | --- | --- |
//! | While mysqld runs, record what a rewind will need to know. | `agent::observers::last_seen` |
//! | Before mysqld restarts, find the new primary. | `new_primary`, [`mysql_ha_core::recovery::successor`] |
//! | Open the newest binlog, and read what that server lacks. | [`stopped_binlog`], [`crate::binlog::tail`] |
//! | Decide whether no client can have seen those transactions. | [`mysql_ha_core::recovery::rewind`] |
//! | Save them, and truncate the binlog. | `archive`, [`stopped_binlog`] |
//!
//! [`prestart`] is the entry point. This directory has the procedure and its file operations.
//! The decisions are pure, and therefore in the core.

mod archive;
mod blocking;
mod new_primary;
pub(crate) mod prestart;
mod report;
pub mod stopped_binlog;
