//! A standby cluster, and the link to its source (`docs/internals/standby.md`).
//!
//! The standby leader is a primary without writes: it holds the lease, and the other members replicate from it. Each
//! side changes only its own `topology`, and watches the other's.

pub(crate) mod activation;
pub(crate) mod ahead;
mod choice;
pub mod follow;
pub mod forced;
mod gaps;
pub(crate) mod gtid_reset;
pub(crate) mod lag;
pub mod report;
pub(crate) mod seed;
pub mod sides;
pub mod trust;
pub mod upstream;
pub mod witness;
