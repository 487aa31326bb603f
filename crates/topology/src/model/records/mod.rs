//! The ZooKeeper records, shared by agents, subcommands and clients (`docs/reference/zookeeper.md`).
//!
//! The JSON form of these types is a stable interface. They derive serde's traits directly, which avoids a duplicate
//! set of types for the core. A newer agent can add fields within the same `format`: the records that several agents
//! rewrite keep [those that they do not know](super::unknown). A higher `format` is rejected ([`Topology::FORMAT`]).

mod agent;
mod bypass;
mod control;
mod durability;
mod eligibility;
mod history;
mod lease;
mod serde_helpers;
mod server;
mod topology;
mod verification;
mod vote;

pub use self::agent::{
    AgentRecord, ComparisonReport, Intervals, Limits, Mode, PrePromoteRecord, RejoinProgress, RejoinRecord, RestoreRun,
    Role, Rotation, Stage, Stance,
};
pub use self::bypass::Bypass;
pub use self::control::{Maintenance, Pause, Progress, Restore, RestorePhase, SwitchoverRequest};
pub use self::durability::{Durability, DurabilityMode, DurabilitySettings};
pub use self::eligibility::{Ineligibility, IneligibleKind};
pub use self::history::{DrainRecord, HistoryRecord, Incident, Phases};
pub use self::lease::{Lease, Master, Sent};
pub use self::server::{
    CertificateReport, DivergenceRecord, Freshness, IoStall, Rehearsal, Rehearsals, Report, ServerRecord, SourceRecord,
    SourceState,
};
pub use self::topology::{Handover, Member, MemberState, Topology, WentBack};
pub use self::verification::{CloneOrigin, Conflict, Pass, Variants, Verification};
pub use self::vote::Vote;

/// The connection attribute of a session that a router will move in a switchover (`docs/reference/sessions.md`).
pub const SESSION_ATTRIBUTE: &str = "mysql_ha_keep_session";
/// Begins the value of [`SESSION_ATTRIBUTE`] for a router's write port. Sixteen hexadecimal digits follow. The router
/// acknowledges a drain by taking the user lock of that whole name (`docs/internals/protocol.md#draining`).
pub const ROUTER_PREFIX: &str = "mysql_ha_drained_";
