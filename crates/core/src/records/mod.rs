//! Builds the next `topology`, `master` and `lease` records.

pub mod gtid_base;
pub(super) mod ownership;
pub mod topology;
