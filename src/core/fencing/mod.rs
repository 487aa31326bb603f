//! Making a server unable to commit: the escalation, the record of fences, and the guard's decisions.

pub mod escalation;
pub mod guard;
pub mod tracking;
