//! The statements of `verify`. They only read, and the servers do the hashing, so that rows stay where they are.

pub(crate) mod catalog;
pub(crate) mod reader;
pub(crate) mod table;
