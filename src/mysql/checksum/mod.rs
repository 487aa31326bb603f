//! The statements of `verify`. They only read, and the servers do the hashing, so that rows stay where they are.

pub(crate) mod catalog;
mod column;
mod json_text;
pub(crate) mod range_size;
pub(crate) mod reader;
pub(crate) mod salvage;
pub(crate) mod small_tables;
pub(crate) mod sums;
pub(crate) mod table;
