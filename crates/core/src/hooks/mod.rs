//! When hooks run, and what they are told.

pub mod events;
pub(crate) mod pre_demote;
pub mod pre_promote;
