//! Making a server unable to commit: the escalation, remote fences, the record of fences, and the guard's decisions.

pub mod escalation;
pub mod guard;
pub(crate) mod remote;
pub mod tracking;
