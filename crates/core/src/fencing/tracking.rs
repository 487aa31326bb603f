//! Tracks whether the local server is read-only because the agent or the guard fenced it.
//!
//! `FenceStatus::completed` has two purposes. First, the agent re-enables writes on a primary that it fenced, but not
//! on one that an operator made read-only (`docs/internals/hazards.md#13-last-writer-lockout`). Second, it proves that
//! the fence has *returned*: the variable already reads ON while the statement waits for commits that may still succeed
//! (cases 2 and 4 below). It must therefore not be set early, or stay set on a writable server.
//!
//! The in-memory state is authoritative. It changes only under the view's lock, in `Server::take_reading` and when a
//! fence or action ends. Files merely inform other processes, and nothing waits for them. The guard is the only writer
//! of its file ([`GuardReport`]), which holds a timestamped fence report ([`FenceReport`]).
//!
//! # Race conditions, case by case
//!
//! 1. **`EnableWrites` or `Replicate` returns between reading the guard's report and using it.** A report counts only
//!    if it is newer than the start of the last action that lifted a fence (`FenceStatus::lifted_at`). This is checked
//!    at the time of use.
//! 2. **An operator sets read-only while an old report remains.** The guard clears it only at its next check, and a
//!    dead guard never does. A report is therefore ignored if a later reading showed the server writable.
//! 3. **A fenced server is found writable**, because an operator enabled writes, or the previous agent did and died
//!    before recording it. The server no longer counts as fenced, and the next read-only needs new proof.
//! 4. **The guard's fence is in progress**, so the variable reads ON but commits may still succeed. If this counted as
//!    fenced, a vote or handover could miss them. If it counted as manual, `topology` would briefly lose its primary.
//!    The guard announces a deadline first, and read-only readings are ignored until the fence ends.
//! 5. **The guard is killed during a fence.** Its report expires at the deadline. The next guard uses a query that
//!    detects a waiting statement, and then reports that the fence has returned.
//! 6. **The server was read-only before the guard's fence.** The guard changed nothing and reports nothing.
//! 7. **An older reading arrives after a fence or action has updated the view.** It is ignored.
//! 8. **A reading starts before a fence returns, and is used afterwards.** It lacks the commits that the fence waited
//!    for, so a vote or handover would lose them (found by simulation). Only readings after `FenceStatus::completed_at`
//!    are complete (`Context::read_since_fence`). An earlier one cannot mark the server writable.
//! 9. **A fence is interrupted**, because the lease is valid again or the process is killed. The server may be
//!    read-only without a report. If that counted as manual, it would stay read-only forever (found by simulation). So
//!    `FenceStatus::is_active` stays true until the server is made or seen writable.
//! 10. **`EnableWrites` returns after a fence that overtook it.** It lifts only fences that returned before it started.
//! 11. **The agent's state file is written late or out of order.** Updates are queued under the view's lock, and a
//!     single writer persists the latest. If the agent dies first, either case 3 applies or an operator must enable
//!     writes.
//! 12. **A fence finds the server read-only while `EnableWrites` is in flight.** Releasing the lease could then produce
//!     two writers. `ActionResults::enabling_writes_until` holds that statement's deadline. Without a later reading,
//!     the lease is left to expire (`Context::stays_fenced`).
//! 13. **`EnableWrites` clears the `offline_mode` of a remote fence, and then stalls or fails.** The server would look
//!     manually read-only. So the action first records that fence as begun, as in case 9.

use crate::eligibility::no_ops;
use crate::model::facts::ServerFacts;
use crate::model::filtered::FilteredData;
use crate::model::reason::Reason;
use crate::model::results::Enabling;
use crate::model::server::Server;
use crate::model::time::Moment;

/// The guard's report of its last fence. Cleared when the guard sees the server writable again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceReport {
    /// Why the guard fenced the server.
    pub reason: Reason,
    /// Whether the fence has returned.
    pub state: FenceProgress,
}

/// How far a fence by the guard has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceProgress {
    /// In progress, with this deadline.
    UnderWay(Moment),
    /// Completed or cancelled at this time. None of its statements is still waiting.
    Returned(Moment),
}

impl Server {
    /// Applies a reading that started at `asked`. `report` is the guard's report, which must be read after the server.
    /// The case numbers refer to the module's documentation.
    pub fn take_reading(&mut self, mut facts: ServerFacts, asked: Moment, report: Option<&FenceReport>, now: Moment) {
        if let Enabling::Returned(returned_at) = self.actions.enabling
            && asked >= returned_at
        {
            self.actions.enabling = Enabling::No;
        }
        self.unsupported = None;

        // Readings can arrive out of order (case 7).
        if self.facts.as_ref().is_some_and(|(_, latest)| *latest >= asked) {
            return;
        }

        self.answered_at = Some(now);
        self.high_water.observe(&mut facts, asked, now);
        self.apply_rate.observe(&facts, asked);
        if let Some((before, _)) = &self.facts
            && !no_ops::proofs_survive(before, &facts)
        {
            self.no_ops = Default::default();
        }
        self.filtered = FilteredData::after(self.filtered.take(), &facts);
        self.carry_over_until(&mut facts);

        if !facts.super_read_only {
            let predates_fence = self.fence.is_complete() && Some(asked) < self.fence.completed_at();
            if predates_fence {
                // The server has become read-only since this reading started (case 8).
                facts.read_only = true;
                facts.super_read_only = true;
            } else {
                self.fence.observe_writable(asked);
            }
        } else if !self.fence.is_complete()
            && let Some(report) = report
        {
            // No completed fence explains why the server is read-only, but the guard's report may.
            match report.state {
                FenceProgress::Returned(at) if self.fence.lifted_at() < Some(at) => {
                    self.fence_returned(report.reason, at);
                }
                FenceProgress::UnderWay(deadline) if now < deadline => {
                    // Remember the fence in case it is interrupted (case 9). Drop the reading, because commits may
                    // still succeed (case 4).
                    self.fence.begin(None, now);
                    return;
                }
                // The report is outdated (cases 1, 2 and 5).
                _ => {}
            }
        }

        self.facts = Some((facts, asked));
    }

    /// Remembers an operator's `START REPLICA UNTIL`, and keeps it marked in `facts` while the applier of the same
    /// server stays stopped without an error. mysqld itself forgets the condition when it restarts.
    fn carry_over_until(&mut self, facts: &mut ServerFacts) {
        let had_until = self.until_on.as_ref() == Some(&facts.server_uuid);
        self.until_on = None;
        let Some(channel) = &mut facts.channel else { return };

        if had_until && !channel.sql_running && channel.sql_error.is_empty() {
            channel.until = true;
        }
        if channel.until {
            self.until_on = Some(facts.server_uuid.clone());
        }
    }

    /// Returns why mysqld exited: the reason of the fence that killed it, or otherwise `MysqlDown`.
    pub(crate) fn exit_cause(&self) -> Reason {
        if self.manually_fenced {
            Reason::ManualFence
        } else {
            self.fence.begun_for().unwrap_or(Reason::MysqlDown)
        }
    }

    /// Records that a fence completed at `at`, leaving the server read-only or dead.
    pub fn fence_returned(&mut self, reason: Reason, at: Moment) {
        self.fence.complete(reason, at);

        // Keep the reading's timestamp, because its GTID set lacks later commits.
        if let Some((facts, _)) = &mut self.facts {
            facts.super_read_only = true;
            facts.read_only = true;
        }
    }
}

/// The content of the guard's state file, which the agent and the next guard read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GuardReport {
    /// The expired lease after which the server was seen read-only or dead.
    pub proven: Option<LeaseId>,
    /// The guard's last fence.
    pub fence_report: Option<FenceReport>,
    /// The mysqld that the guard killed during this boot. Cleared once a new one answers.
    pub killed: Option<Killed>,
}

/// A mysqld that a fence killed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Killed {
    pub(crate) at: Moment,
    /// The incarnation of the process.
    pub incarnation: String,
}

impl GuardReport {
    /// Serializes the state. The boot id comes first, because monotonic times are valid only within one boot.
    pub fn text(&self, boot_id: &str) -> String {
        let mut text = boot_id.to_owned();
        if let Some(proven) = &self.proven {
            text.push_str(&format!(" proven {} {}", proven.until.0, proven.instance));
        }

        if let Some(report) = &self.fence_report {
            let (state, at) = match report.state {
                FenceProgress::UnderWay(until) => ("fencing", until),
                FenceProgress::Returned(at) => ("fenced", at),
            };
            text.push_str(&format!(" {state} {} {}", at.0, report.reason.code()));
        }

        if let Some(killed) = &self.killed {
            text.push_str(&format!(" killed {} {}", killed.at.0, killed.incarnation));
        }
        text
    }

    /// Parses the file, stopping at the first malformed entry. A file from another boot counts as empty.
    pub fn parse(text: &str, boot_id: &str) -> Self {
        let mut fields = text.split(' ');
        let mut parsed = Self::default();
        if fields.next() != Some(boot_id) {
            return parsed;
        }

        // Each entry has three fields.
        while let Some(key) = fields.next()
            && let Some(time) = fields.next()
            && let Some(value) = fields.next()
        {
            let Ok(time) = time.parse().map(Moment) else { break };
            let fence_report = |state| FenceReport {
                reason: Reason::from_code(value),
                state,
            };

            match key {
                "proven" => {
                    let instance = value.to_owned();
                    parsed.proven = Some(LeaseId { until: time, instance });
                }
                "fencing" => parsed.fence_report = Some(fence_report(FenceProgress::UnderWay(time))),
                "fenced" => parsed.fence_report = Some(fence_report(FenceProgress::Returned(time))),
                "killed" => {
                    let incarnation = value.to_owned();
                    parsed.killed = Some(Killed { at: time, incarnation });
                }
                _ => break,
            }
        }
        parsed
    }
}

/// Identifies an expired lease, for [`GuardReport::proven`]. Each renewal has a different id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseId {
    /// The expiry time.
    pub(crate) until: Moment,
    /// The agent process that held the lease.
    pub(crate) instance: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(super_read_only: bool) -> ServerFacts {
        ServerFacts {
            super_read_only,
            read_only: super_read_only,
            ..ServerFacts::default()
        }
    }

    fn report(state: FenceProgress) -> FenceReport {
        FenceReport {
            reason: Reason::LeaseLost,
            state,
        }
    }

    /// A server as read at `read_at`.
    fn server(super_read_only: bool, read_at: u64) -> Server {
        let mut server = Server::default();
        server.take_reading(facts(super_read_only), Moment(read_at), None, Moment(read_at));
        server
    }

    fn fenced_after(mut server: Server, asked: u64, state: FenceProgress) -> Option<Reason> {
        server.take_reading(facts(true), Moment(asked), Some(&report(state)), Moment(asked + 1));
        server.fence.completed()
    }

    #[test]
    fn guard_fence_counts_as_our_fence() {
        assert_eq!(
            fenced_after(server(false, 5), 10, FenceProgress::Returned(Moment(9))),
            Some(Reason::LeaseLost)
        );
        assert_eq!(
            fenced_after(Server::default(), 10, FenceProgress::Returned(Moment(9))),
            Some(Reason::LeaseLost)
        );
    }

    #[test]
    fn guard_fence_does_not_inherit_the_reason_of_a_lifted_fence() {
        let mut server = server(false, 5);
        server.fence.begin(Some(Reason::ManualFence), Moment(6));
        server.fence.lift(Moment(7));
        server.take_reading(
            facts(true),
            Moment(8),
            Some(&report(FenceProgress::UnderWay(Moment(20)))),
            Moment(9),
        );
        assert!(server.fence.is_active());
        assert_eq!(server.fence.begun_for(), None);
    }

    #[test]
    fn fences_1_report_read_before_enabling_writes_is_ignored_afterwards() {
        let mut opened = server(true, 5);
        opened.fence.lift(Moment(10));
        assert_eq!(fenced_after(opened, 20, FenceProgress::Returned(Moment(9))), None);
    }

    #[test]
    fn fence_that_ends_after_enabling_writes_started_counts() {
        let mut opened = server(true, 5);
        opened.fence.lift(Moment(10));
        assert_eq!(
            fenced_after(opened, 20, FenceProgress::Returned(Moment(11))),
            Some(Reason::LeaseLost)
        );
    }

    #[test]
    fn fences_2_stale_report_does_not_explain_a_later_manual_change() {
        assert_eq!(
            fenced_after(server(false, 10), 20, FenceProgress::Returned(Moment(9))),
            None
        );
    }

    #[test]
    fn fences_3_writable_server_is_not_fenced() {
        let mut server = Server::default();
        server.fence.complete_for_switchover();
        server.take_reading(facts(false), Moment(5), None, Moment(5));
        assert_eq!(server.fence.completed(), None);
        server.take_reading(facts(true), Moment(6), None, Moment(6));
        assert_eq!(server.fence.completed(), None, "the next read-only needs its own proof");
    }

    #[test]
    fn fences_4_running_fence_is_neither_proof_nor_a_manual_change() {
        let mut server = server(false, 5);
        let under_way = report(FenceProgress::UnderWay(Moment(100)));
        server.take_reading(facts(true), Moment(20), Some(&under_way), Moment(21));
        assert_eq!(server.fence.completed(), None);
        assert!(
            server.facts.as_ref().is_some_and(|(facts, _)| !facts.super_read_only),
            "the reading has to wait"
        );
    }

    #[test]
    fn fences_5_unfinished_fence_expires() {
        let mut server = server(false, 5);
        let under_way = report(FenceProgress::UnderWay(Moment(100)));
        server.take_reading(facts(true), Moment(120), Some(&under_way), Moment(121));
        assert_eq!(server.fence.completed(), None);
        assert!(server.facts.as_ref().is_some_and(|(facts, _)| facts.super_read_only));
    }

    #[test]
    fn mysqld_killed_by_a_fence_is_not_reported_as_crashed() {
        let mut server = server(false, 5);
        assert_eq!(server.exit_cause(), Reason::MysqlDown);
        server.fence.begin(Some(Reason::MysqlSilent), Moment(6));
        assert_eq!(server.exit_cause(), Reason::MysqlSilent);
        // The fence is cancelled and the server is writable. Then mysqld dies during a switchover.
        server.take_reading(facts(false), Moment(7), None, Moment(7));
        assert_eq!(server.exit_cause(), Reason::MysqlDown);
        server.fence.begin(None, Moment(8));
        assert_eq!(server.exit_cause(), Reason::MysqlDown);
        server.manually_fenced = true;
        assert_eq!(server.exit_cause(), Reason::ManualFence);
    }

    #[test]
    fn fences_7_an_older_reading_changes_nothing() {
        let mut server = server(true, 10);
        server.fence.complete_for_switchover();
        let before = server.clone();
        server.take_reading(facts(false), Moment(9), None, Moment(11));
        assert_eq!(server, before);
    }

    #[test]
    fn guard_report_round_trips() {
        let proven = Some(LeaseId {
            until: Moment(7),
            instance: "agent".into(),
        });
        let killed = Some(Killed {
            at: Moment(9),
            incarnation: "boot/7/9".into(),
        });
        for state in [FenceProgress::UnderWay(Moment(8)), FenceProgress::Returned(Moment(9))] {
            for guard_report in [
                GuardReport::default(),
                GuardReport {
                    proven: proven.clone(),
                    ..GuardReport::default()
                },
                GuardReport {
                    fence_report: Some(report(state)),
                    killed: killed.clone(),
                    ..GuardReport::default()
                },
                GuardReport {
                    proven: proven.clone(),
                    fence_report: Some(report(state)),
                    killed: killed.clone(),
                },
            ] {
                let text = guard_report.text("boot");
                assert_eq!(GuardReport::parse(&text, "boot"), guard_report, "{text}");
                assert_eq!(GuardReport::parse(&text, "another"), GuardReport::default());
            }
        }
        for text in ["", "boot", "boot proven x agent", "boot fenced 7", "boot what 7 agent"] {
            assert_eq!(GuardReport::parse(text, "boot"), GuardReport::default(), "{text}");
        }
    }
}
