//! Making a server unable to commit: the escalation, the record of fences, and the guard's decisions.
//! The [`failsafe`] postpones a fence while ZooKeeper is lost.

pub mod containment;
pub mod escalation;
pub(crate) mod failsafe;
pub mod guard;
pub mod kill;
pub mod replaced;
pub mod tracking;
