//! What the cluster knows about its members' data, and what follows from it (`docs/guides/verify.md`).
//!
//! A comparison shows that two servers differ, not which one is right. `topology` therefore records each member's
//! variant of every object in question, and the member at fault is worked out from the current roles. That stays true
//! after a failover or a clone.

pub mod conflicts;
mod differences;
mod findings;
mod members;
mod overflow;
mod recording;
pub mod schedule;
mod state;
pub mod unverified;
mod variant;

pub use self::differences::{IN_MEMORY, differs, is_accepted};
pub(crate) use self::differences::{
    Rank, differences, incomplete_objects, is_worse, last_copies, rank, rows_differ, withholds_reads,
};
pub use self::findings::{finding, loss, suspicion};
pub(crate) use self::findings::{lack_of_rows, why_ranked_low};
pub use self::members::of;
pub use self::overflow::{MAX_OBJECTS, is_overflow};
pub use self::recording::{Compared, recorded};
pub(crate) use self::recording::{CompletedClone, cloned};
pub use self::state::DataState;
pub(crate) use self::state::is_compared;
pub use self::variant::{Deviation, Kind};
