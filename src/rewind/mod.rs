//! Rolls back the commits that were in flight when mysqld died (`docs/reference/mysqld-service.md#prestart`).
//!
//! | Step | Where |
//! | --- | --- |
//! | While mysqld runs, record what a rewind will need to know. | `agent::observers::last_seen` |
//! | Before mysqld starts again, find out which server replaced it. | [`prestart`], [`mysql_ha_core::recovery::successor`] |
//! | Open the newest binlog, and read what that server lacks. | [`stopped_binlog`], [`crate::binlog::tail`] |
//! | Decide whether no client can have seen those transactions. | [`mysql_ha_core::recovery::rewind`] |
//! | Save them, and truncate the binlog. | `archive`, [`stopped_binlog`] |
//!
//! This directory has the procedure and its file operations. The decisions are pure, and therefore in the core.

mod archive;
pub(crate) mod prestart;
pub mod stopped_binlog;
