//! The guard's decisions, based on the lease file, the marker and the server. The module `guard` observes and executes,
//! and documents the race conditions behind these rules.
//!
//! The guard knows nothing about ZooKeeper or roles. It only decides whether the managed server may be writable now,
//! and it never enables writes. It leaves a server in an unknown state alone, unless an expired lease from this boot
//! shows that the server *was* writable (rule `UnresponsiveAfterLease`).

use std::time::Duration;

use super::escalation;
use super::tracking::{FenceProgress, FenceReport, GuardReport, Killed, LeaseId};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::rule::GuardRule;
use crate::model::time::Moment;
use crate::model::timers::fencing::ADMIN_GRACE;

/// The last content of the lease file. A file from another boot is ignored, because its monotonic times are invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// When the server must be read-only, or `None` if no lease is held.
    pub until: Option<Moment>,
    /// The agent process that wrote it.
    pub instance: String,
}

impl Lease {
    /// Identifies this renewal of the lease. `None` if no lease is held.
    fn id(&self) -> Option<LeaseId> {
        Some(LeaseId {
            until: self.until?,
            instance: self.instance.clone(),
        })
    }
}

/// The marker in `state_dir` that identifies the managed server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Marker {
    /// The marker is missing or belongs to another cluster, or the server was never adopted.
    Absent,
    /// This process has never been able to read the marker, for example because the disk hangs.
    Unknown,
    /// The `server_uuid` of the managed server.
    Of(String),
}

/// The result of querying the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// `super_read_only` is on.
    ReadOnly {
        /// `@@server_uuid`.
        uuid: String,
    },
    /// `super_read_only` is off. `offline_mode` is no substitute, because administrators can still write.
    Writable {
        /// `@@server_uuid`.
        uuid: String,
        /// Whether `read_only` is still on.
        admins_only: bool,
    },
    /// mysqld has exited or is not listening.
    Down,
    /// The server did not answer, or refused. Holds the error message.
    Unresponsive(Message),
}

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ReadOnly { uuid } => write!(f, "read-only ({uuid})"),
            Self::Writable { uuid, .. } => write!(f, "writable ({uuid})"),
            Self::Down => f.write_str("down"),
            Self::Unresponsive(why) => write!(f, "{why}"),
        }
    }
}

/// The observations and the configuration on which one [`step`] decides.
#[derive(Debug, Clone)]
pub struct GuardInputs {
    /// The lease, or `None` if no lease file from this boot has been seen.
    pub lease: Option<Lease>,
    /// Which server is managed, if any. The guard fences no other.
    pub marker: Marker,
    /// The result of querying the server in this step, or `None` before the query.
    pub answer: Option<Answer>,
    /// Whether `failover.mode` is `observe`, which disables fencing.
    pub observe: bool,
    /// `fencing.budget`.
    pub budget: Duration,
}

/// The guard's state between steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuardState {
    /// The last `server_uuid` that the server returned.
    pub uuid: Option<String>,
    /// Whether the last answer was [`Answer::Down`]. `None` before the first answer.
    pub down: Option<bool>,
    /// When the server was first found writable since it was last seen read-only or down.
    pub writable_since: Option<Moment>,
    /// Whether a fence report existed before the current fence started.
    pub had_report: bool,
    /// Whether the last fence contained the server, and no lease has been valid since.
    pub contained: bool,
    /// The state that is persisted for the agent and the next guard.
    pub report: GuardReport,
}

/// The result of a fence by the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceResult {
    /// The server was already read-only or dead.
    NothingToDo,
    /// The server is now read-only or dead.
    Fenced,
    /// The server is not read-only, but can acknowledge no write. The fence is repeated.
    Contained,
    /// Cancelled because a lease is valid again. The agent re-enables writes if necessary.
    Withdrawn,
    /// The server may still be writable.
    Failed,
}

/// What the guard does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Do nothing until this time, if any, but keep checking the lease file.
    Wait(Option<Moment>),
    /// Query the server and step again with the answer.
    Query,
    /// Make the server read-only.
    Fence {
        /// The time allowed for the fence.
        within: Duration,
        /// The expiring lease, or `None` if the server was found writable without one.
        lease: Option<LeaseId>,
    },
}

/// The decision of one [`step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The rule that matched.
    pub rule: GuardRule,
    /// The log message.
    pub message: &'static str,
    /// Whether the guard cannot protect the server, which is logged as a warning.
    pub is_warning: bool,
    /// What the guard must do before its next step.
    pub action: Action,
}

impl Verdict {
    fn new(rule: GuardRule, message: &'static str, action: Action) -> Self {
        Self {
            rule,
            message,
            is_warning: false,
            action,
        }
    }

    fn warning(rule: GuardRule, message: &'static str, action: Action) -> Self {
        Self {
            rule,
            message,
            is_warning: true,
            action,
        }
    }
}

impl GuardState {
    /// Records the start of a fence that must end by `deadline`. Publish this before the fence's first statement.
    pub fn fence_begins(&mut self, reason: Reason, deadline: Moment) {
        self.had_report = self.report.fence_report.is_some();
        self.report.fence_report = Some(FenceReport {
            reason,
            state: FenceProgress::UnderWay(deadline),
        });
    }

    /// Records the result of a fence. `lease` is the lease whose expiry caused it.
    pub fn fence_ended(&mut self, result: FenceResult, lease: Option<LeaseId>, now: Moment) {
        self.contained = result == FenceResult::Contained;
        if matches!(result, FenceResult::NothingToDo | FenceResult::Fenced) {
            self.record_proof(lease);
            self.writable_since = None;
        }

        match result {
            // Someone else set read-only, unless an earlier fence of ours failed or was interrupted.
            FenceResult::NothingToDo if !self.had_report => self.report.fence_report = None,
            FenceResult::NothingToDo | FenceResult::Fenced | FenceResult::Withdrawn => {
                if let Some(report) = &mut self.report.fence_report {
                    report.state = FenceProgress::Returned(now);
                }
            }
            FenceResult::Contained | FenceResult::Failed => {}
        }
    }

    /// Records that the server was read-only or dead after `lease`, if there was one.
    fn record_proof(&mut self, lease: Option<LeaseId>) {
        if lease.is_some() {
            self.report.proven = lease;
        }
    }

    /// Records that a fence killed this mysqld incarnation.
    pub fn killed(&mut self, incarnation: String, now: Moment) {
        self.report.killed = Some(Killed { at: now, incarnation });
    }

    /// Updates the state from the server's answer. `expired` is the last lease, if that is over.
    fn record_answer(&mut self, answer: &Answer, expired: Option<&LeaseId>, now: Moment) {
        self.down = Some(*answer == Answer::Down);

        if let Answer::ReadOnly { uuid } | Answer::Writable { uuid, .. } = answer {
            self.uuid = Some(uuid.clone());
            // If we killed mysqld, it has been restarted since.
            self.report.killed = None;
        }

        match answer {
            Answer::ReadOnly { .. } => {
                self.writable_since = None;
                self.record_proof(expired.cloned());

                // An interrupted fence left this report. The query detects waiting statements, and found none.
                if let Some(report) = &mut self.report.fence_report
                    && matches!(report.state, FenceProgress::UnderWay(_))
                {
                    report.state = FenceProgress::Returned(now);
                }
            }
            Answer::Writable { .. } => {
                self.writable_since.get_or_insert(now);
                self.report.fence_report = None;
            }
            Answer::Down => {
                self.writable_since = None;
                self.record_proof(expired.cloned());
            }
            Answer::Unresponsive(_) => {}
        }
    }
}

/// Evaluates the guard's rules in order. The first match decides.
pub fn step(state: &mut GuardState, inputs: &GuardInputs, now: Moment) -> Verdict {
    // A fence must start early enough to finish before the lease expires.
    let lease = inputs.lease.as_ref().and_then(Lease::id);
    let fence_at = lease.as_ref().map(|lease| lease.until - inputs.budget);
    let lease_is_valid = fence_at.is_some_and(|fence_at| now < fence_at);

    // An answer during the lease proves nothing about the time after it.
    let expired = if lease_is_valid { None } else { lease };
    if let Some(answer) = &inputs.answer {
        state.record_answer(answer, expired.as_ref(), now);
    }

    if inputs.observe {
        let message = "failover.mode is observe: fencing is disabled";
        return Verdict::new(GuardRule::ObserveOnly, message, Action::Wait(None));
    }

    if lease_is_valid {
        state.contained = false;
        return Verdict::new(GuardRule::LeaseValid, "the lease is valid", Action::Wait(fence_at));
    }

    if inputs.marker == Marker::Absent {
        let message = "the server is unmanaged: fencing is disabled";
        return Verdict::new(GuardRule::Unmanaged, message, Action::Wait(None));
    }

    // Another server is using the socket. Keep querying, because the managed one may return.
    if let Marker::Of(managed_uuid) = &inputs.marker
        && let Some(uuid) = &state.uuid
        && managed_uuid != uuid
    {
        let action = if inputs.answer.is_some() {
            Action::Wait(None)
        } else {
            Action::Query
        };
        let message = "server_uuid has changed (normal after a clone): fencing is disabled until the server rejoins";
        return Verdict::warning(GuardRule::UuidChanged, message, action);
    }

    without_valid_lease(state, inputs, expired, now)
}

/// Decides about a server that must not be writable. `expired` is its last lease, or `None` if it holds none.
fn without_valid_lease(state: &GuardState, inputs: &GuardInputs, expired: Option<LeaseId>, now: Moment) -> Verdict {
    // The server was writable under that lease, and may still be until it has been seen read-only or dead.
    let expiry = expired.as_ref().map(|lease| lease.until);
    let unproven = expired.filter(|lease| state.report.proven.as_ref() != Some(lease));
    let needs_proof = unproven.is_some();
    let fence = Action::Fence {
        within: escalation::time_for(inputs.budget, expiry, now),
        lease: unproven,
    };

    if state.contained {
        return Verdict::new(GuardRule::Contained, "the server was contained", fence);
    }

    let Some(answer) = &inputs.answer else {
        // The fence queries the server first anyway, so skip the extra round trip.
        let was_running = state.down == Some(false);
        if needs_proof && was_running {
            return Verdict::new(GuardRule::LeaseNotRenewed, "the lease was not renewed in time", fence);
        }
        return Verdict::new(GuardRule::QueryServer, "no lease; checking the server", Action::Query);
    };

    let within_grace = state.writable_since.is_some_and(|since| now < since + ADMIN_GRACE);
    match answer {
        Answer::Unresponsive(_) if needs_proof => {
            let message = "the lease has expired and the guard cannot query the server";
            Verdict::new(GuardRule::UnresponsiveAfterLease, message, fence)
        }
        Answer::Unresponsive(_) => {
            let message = "the guard cannot query the server, which was not seen writable without a lease";
            Verdict::warning(GuardRule::Unresponsive, message, Action::Wait(None))
        }
        // With an unreadable marker, only a lease shows that the server is managed.
        Answer::Writable { .. } if inputs.marker == Marker::Unknown && expiry.is_none() => {
            let message = "cannot determine whether the server is managed";
            Verdict::warning(GuardRule::UnreadableMarker, message, Action::Wait(None))
        }
        Answer::Writable { admins_only: true, .. } if within_grace && !needs_proof => {
            let message = "no lease, and super_read_only is off; read_only is still on";
            Verdict::new(GuardRule::AdminGrace, message, Action::Wait(None))
        }
        Answer::Writable { .. } => {
            let message = "the server was found writable without a valid lease";
            Verdict::new(GuardRule::FoundWritable, message, fence)
        }
        Answer::ReadOnly { .. } => {
            let message = "no lease, and the server is read-only";
            Verdict::new(GuardRule::ReadOnly, message, Action::Wait(None))
        }
        Answer::Down => {
            let message = "no lease, and the server is down";
            Verdict::new(GuardRule::ServerDown, message, Action::Wait(None))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "uuid-1";
    const BUDGET: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Moment {
        Moment(seconds * 1_000_000_000)
    }

    fn lease(until: Option<u64>) -> Lease {
        Lease {
            until: until.map(at),
            instance: "agent".into(),
        }
    }

    fn inputs(lease: Option<Lease>, answer: Option<Answer>) -> GuardInputs {
        GuardInputs {
            lease,
            marker: Marker::Of(UUID.into()),
            answer,
            observe: false,
            budget: BUDGET,
        }
    }

    fn writable() -> Option<Answer> {
        Some(Answer::Writable {
            uuid: UUID.into(),
            admins_only: false,
        })
    }

    fn read_only() -> Option<Answer> {
        Some(Answer::ReadOnly { uuid: UUID.into() })
    }

    /// A guard that has seen its server answer.
    fn connected_guard() -> GuardState {
        GuardState {
            uuid: Some(UUID.into()),
            down: Some(false),
            ..GuardState::default()
        }
    }

    fn fenced(state: &mut GuardState, result: FenceResult, now: u64) -> Option<FenceProgress> {
        state.fence_begins(Reason::LeaseLost, at(now + 1));
        state.fence_ended(result, None, at(now));
        state.report.fence_report.as_ref().map(|report| report.state)
    }

    fn rule(state: &mut GuardState, inputs: &GuardInputs, now: u64) -> GuardRule {
        step(state, inputs, at(now)).rule
    }

    fn fences(state: &mut GuardState, inputs: &GuardInputs, now: u64) -> bool {
        matches!(step(state, inputs, at(now)).action, Action::Fence { .. })
    }

    #[test]
    fn fences_exactly_from_the_start_of_the_budget() {
        let mut state = connected_guard();
        let inputs = inputs(Some(lease(Some(10))), None);
        let before = step(&mut state, &inputs, Moment(at(9).0 - 1));
        assert_eq!(
            (before.rule, before.action),
            (GuardRule::LeaseValid, Action::Wait(Some(at(9))))
        );
        let then = step(&mut state, &inputs, at(9));
        let id = LeaseId {
            until: at(10),
            instance: "agent".into(),
        };
        assert_eq!(
            (then.rule, then.action),
            (
                GuardRule::LeaseNotRenewed,
                Action::Fence {
                    within: BUDGET,
                    lease: Some(id)
                }
            )
        );
    }

    #[test]
    fn renewal_counts_as_a_new_lease() {
        let mut state = connected_guard();
        let ended = step(&mut state, &inputs(Some(lease(Some(10))), read_only()), at(9));
        assert_eq!(ended.rule, GuardRule::ReadOnly);
        assert_eq!(
            rule(&mut state, &inputs(Some(lease(Some(10))), None), 11),
            GuardRule::QueryServer,
            "proven: asked, not fenced"
        );
        assert_eq!(
            rule(&mut state, &inputs(Some(lease(Some(20))), None), 11),
            GuardRule::LeaseValid
        );
        assert_eq!(
            rule(&mut state, &inputs(Some(lease(Some(20))), None), 19),
            GuardRule::LeaseNotRenewed
        );
    }

    #[test]
    fn read_only_during_the_lease_proves_nothing_after_expiry() {
        let mut state = GuardState::default();
        assert_eq!(
            rule(&mut state, &inputs(Some(lease(Some(10))), read_only()), 5),
            GuardRule::LeaseValid
        );
        assert_eq!(
            rule(&mut state, &inputs(Some(lease(Some(10))), None), 9),
            GuardRule::LeaseNotRenewed
        );
    }

    /// The guard fences every time writes are enabled after the deadline
    /// (`docs/internals/hazards.md#14-late-write-enable`).
    #[test]
    fn server_is_fenced_each_time_it_becomes_writable() {
        let mut state = connected_guard();
        let lease = Some(lease(Some(10)));
        assert!(fences(&mut state, &inputs(lease.clone(), None), 9));
        state.fence_ended(
            FenceResult::Fenced,
            Some(LeaseId {
                until: at(10),
                instance: "agent".into(),
            }),
            at(9),
        );
        for now in [11, 20, 3000] {
            assert_eq!(
                rule(&mut state, &inputs(lease.clone(), None), now),
                GuardRule::QueryServer
            );
            assert!(fences(&mut state, &inputs(lease.clone(), writable()), now));
            assert_eq!(
                rule(&mut state, &inputs(lease.clone(), read_only()), now),
                GuardRule::ReadOnly
            );
        }
    }

    #[test]
    fn without_a_lease_only_a_responding_server_is_fenced() {
        for lease in [None, Some(lease(None))] {
            let mut state = connected_guard();
            assert_eq!(
                rule(&mut state, &inputs(lease.clone(), None), 5),
                GuardRule::QueryServer
            );
            assert!(fences(&mut state, &inputs(lease.clone(), writable()), 5));
            assert_eq!(
                rule(&mut state, &inputs(lease.clone(), read_only()), 5),
                GuardRule::ReadOnly
            );
            assert_eq!(
                rule(&mut state, &inputs(lease.clone(), Some(Answer::Down)), 5),
                GuardRule::ServerDown
            );
            // The guard ignores a replica that hangs or rejects an outdated password.
            let unresponsive = Some(Answer::Unresponsive("no answer".into()));
            assert_eq!(
                rule(&mut state, &inputs(lease, unresponsive), 5),
                GuardRule::Unresponsive
            );
        }
    }

    #[test]
    fn replica_may_briefly_lift_super_read_only() {
        let lifted = |lease| {
            inputs(
                lease,
                Some(Answer::Writable {
                    uuid: UUID.into(),
                    admins_only: true,
                }),
            )
        };
        let mut state = connected_guard();
        assert_eq!(rule(&mut state, &lifted(None), 5), GuardRule::AdminGrace);
        assert_eq!(rule(&mut state, &inputs(None, read_only()), 6), GuardRule::ReadOnly);
        assert_eq!(
            rule(&mut state, &lifted(None), 20),
            GuardRule::AdminGrace,
            "each time counts separately"
        );
        assert_eq!(
            rule(
                &mut state,
                &inputs(None, Some(Answer::Unresponsive(Message::default()))),
                21
            ),
            GuardRule::Unresponsive
        );
        assert!(fences(&mut state, &lifted(None), 22));
        assert!(
            fences(&mut connected_guard(), &lifted(Some(lease(Some(10)))), 9),
            "an expiring lease gets no grace"
        );
    }

    #[test]
    fn unresponsive_server_is_fenced_after_expiry_unless_proven_read_only() {
        let unresponsive = Some(Answer::Unresponsive("no answer".into()));
        let mut state = GuardState::default();
        let lease = Some(lease(Some(10)));
        assert_eq!(
            rule(&mut state, &inputs(lease.clone(), None), 20),
            GuardRule::QueryServer,
            "a guard that has just started asks first"
        );
        assert_eq!(
            rule(&mut state, &inputs(lease.clone(), unresponsive.clone()), 20),
            GuardRule::UnresponsiveAfterLease
        );
        assert_eq!(
            rule(&mut state, &inputs(lease.clone(), Some(Answer::Down)), 20),
            GuardRule::ServerDown
        );
        assert_eq!(
            rule(&mut state, &inputs(lease, unresponsive), 20),
            GuardRule::Unresponsive,
            "a dead one that starts is read-only"
        );
    }

    #[test]
    fn unmanaged_server_is_never_fenced() {
        for lease in [None, Some(lease(None)), Some(lease(Some(10)))] {
            for answer in [None, writable(), Some(Answer::Unresponsive(Message::default()))] {
                let absent = GuardInputs {
                    marker: Marker::Absent,
                    ..inputs(lease.clone(), answer.clone())
                };
                assert!(!fences(&mut connected_guard(), &absent, 20), "no marker");
                let observe = GuardInputs {
                    observe: true,
                    ..inputs(lease.clone(), answer.clone())
                };
                assert!(!fences(&mut connected_guard(), &observe, 20), "observe");
                let mut other_server = GuardState {
                    uuid: Some("another".into()),
                    ..connected_guard()
                };
                let answer = answer.map(|answer| match answer {
                    Answer::Writable { .. } => Answer::Writable {
                        uuid: "another".into(),
                        admins_only: false,
                    },
                    other => other,
                });
                assert!(
                    !fences(&mut other_server, &inputs(lease.clone(), answer), 20),
                    "another server_uuid"
                );
            }
        }
        let mut state = GuardState {
            uuid: Some("another".into()),
            ..connected_guard()
        };
        assert!(fences(&mut state, &inputs(None, writable()), 20), "ours came back");
    }

    #[test]
    fn lease_decides_if_the_marker_is_unreadable() {
        let unknown = |lease, answer| GuardInputs {
            marker: Marker::Unknown,
            ..inputs(lease, answer)
        };
        assert_eq!(
            rule(&mut connected_guard(), &unknown(None, writable()), 20),
            GuardRule::UnreadableMarker
        );
        assert!(fences(
            &mut connected_guard(),
            &unknown(Some(lease(Some(10))), writable()),
            20
        ));
    }

    #[test]
    fn fence_is_reported_until_the_server_is_writable() {
        for result in [FenceResult::Fenced, FenceResult::Withdrawn] {
            let mut state = connected_guard();
            assert_eq!(fenced(&mut state, result, 5), Some(FenceProgress::Returned(at(5))));
            // The agent holds the lease but has not enabled writes yet.
            step(&mut state, &inputs(Some(lease(Some(30))), read_only()), at(6));
            assert!(state.report.fence_report.is_some());
            step(&mut state, &inputs(Some(lease(Some(30))), writable()), at(7));
            assert_eq!(state.report.fence_report, None);
        }
    }

    /// The guard does not report an operator's read-only as its own fence (case 6 in `core::fencing::tracking`).
    #[test]
    fn external_read_only_is_not_reported_as_a_fence() {
        let mut state = connected_guard();
        assert_eq!(fenced(&mut state, FenceResult::NothingToDo, 5), None);
        assert_eq!(
            fenced(&mut state, FenceResult::Fenced, 6),
            Some(FenceProgress::Returned(at(6)))
        );
        assert_eq!(
            fenced(&mut state, FenceResult::NothingToDo, 7),
            Some(FenceProgress::Returned(at(7))),
            "ours from before"
        );
    }

    /// Case 5 in `core::fencing::tracking`.
    #[test]
    fn interrupted_fence_is_reported_as_finished_once_confirmed() {
        let mut state = connected_guard();
        assert_eq!(
            fenced(&mut state, FenceResult::Failed, 5),
            Some(FenceProgress::UnderWay(at(6)))
        );
        step(&mut state, &inputs(Some(lease(Some(4))), read_only()), at(8));
        assert_eq!(
            state.report.fence_report.map(|report| report.state),
            Some(FenceProgress::Returned(at(8)))
        );
    }
}
