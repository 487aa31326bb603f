//! Builds the next `topology`, `master` and `lease` records.

pub(super) mod ownership;
pub mod topology;
