//! The holder's side of the lease (`docs/internals/protocol.md#lease`), as state machines without I/O.
//!
//! [`Keeper`] knows until when the lease is valid. It changes only through an [`Operation`]: a [`Renew`] or a
//! [`Commit`]. Each [`Step`] of an operation tells the driver what to ask ZooKeeper next. [`Schedule`] says when to
//! renew. The agent and the simulation are both drivers.
//!
//! A driver must follow two rules:
//!
//! - Run one operation at a time, because each write names the version that the previous one produced.
//! - Pass [`Keeper::lease`] on to fencing after every step, *before* it sends the next request.
//!
//! An operation may be dropped at any step. The next one first reads what became of it.

mod commit;
mod keeper;
mod outcome;
mod renew;
mod schedule;
#[cfg(test)]
mod tests;

pub use self::commit::{Commit, writes_lease};
pub use self::keeper::{Connection, Event, Keeper, LeaseNode, Operation, ReadResult, Step, writable_until};
pub use self::outcome::{Outcome, Refusal};
pub(crate) use self::renew::MASTER_VERSION;
pub use self::renew::{PauseTerm, Renew, Renewal, Wanted};
pub use self::schedule::{Schedule, Trigger};
