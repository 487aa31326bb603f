//! A read-only binlog parser, used by `prestart` and to locate errant transactions.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`event`] | event types and errors |
//! | [`reader`] | reads events and verifies their checksums |
//! | [`head`] | the first two events: server version, checksums, in-use flag, previous GTIDs |
//! | [`tail`] | the transactions from the first one that another server lacks |
//! | [`extract`] | locates transactions, and reports how a file began and ended |
//! | `heartbeat` | recognizes agent heartbeats |
//! | `origin` | decodes GTIDs |
//! | `payload` | the events inside a compressed transaction |
//! | `statement` | classifies query events and recognizes atomic DDL |
//!
//! Writing, decisions ([`mysql_ha_core::recovery::rewind`]) and the MySQL protocol belong elsewhere. The parser works
//! on any reader. It is tested with truncation at every offset, with bit flips, and on real servers. Anything
//! unrecognized is an [`event::BinlogError`]. Only a torn final event is skipped.
//!
//! The parser in `mysql_common` (feature `binlog`) serves `restore`, which reads from running servers. It is unsuitable
//! for files: it loads events of any size into memory, and cannot tell a torn end from corruption.

pub mod event;
pub mod extract;
pub mod head;
mod heartbeat;
mod origin;
mod payload;
mod reader;
pub(crate) mod statement;
pub mod tail;
#[cfg(test)]
mod tests;
