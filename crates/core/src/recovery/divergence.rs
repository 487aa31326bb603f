//! Decides whether errant transactions may have been acknowledged to a client.
//!
//! A client gets its OK once k (the ack count) sync set members have acknowledged, or when the commit stops waiting. A
//! transaction therefore counts as unacknowledged only if every commit waited until mysqld died, and all acknowledged
//! commits are on the current primary. That needs **all** of this evidence:
//!
//! - The transaction is in the errant tail of the last binary log file of a mysqld process. Acknowledgements arrive in
//!   log order, and MySQL rotates the log only after everything in it has committed.
//! - That file was not closed. A clean shutdown releases waiting commits without an acknowledgement.
//! - The GTID has this server's UUID. Replicated transactions commit without waiting.
//! - The state file shows that this process was the primary: `FormerIncarnation::log` is one of its files. An
//!   unobserved process with manual writes has other files.
//! - The state file shows undegraded `lossless` mode, semi-sync without a timeout at the last reading, and no unmanaged
//!   replica that could acknowledge.
//! - The state file shows that mysqld responded until it exited. A shutdown cut short by SIGKILL releases commits but
//!   leaves the file open. That is missed if it happens between two probes, but `prestop` disconnects clients first.
//! - `topology` shows a later epoch, and every epoch since started with all acknowledged writes
//!   (`Topology::kept_since`, `Topology::forced`). The number of epochs does not matter.
//!
//! The argument also holds in these cases:
//!
//! - **Degraded.** Degrading is recorded before commits stop waiting. Only the last writer, which has everything, can
//!   then be promoted without force, and force clears `kept_since`. Once semi-sync is restored, those writes are in the
//!   floor, which every candidate must have.
//! - **`async`.** An epoch that starts in this mode clears `kept_since`.
//! - **`sync_replicas`.** With fewer than k acknowledgements the client has no OK. With k, every quorum has the write.
//! - **Failsafe.** A primary without ZooKeeper can neither degrade nor change its durability settings.
//!
//! If a fenced primary is still running, its transactions count as possibly acknowledged, because nothing shows when
//! they committed.

use crate::model::gtid::GtidSet;
use crate::model::records::Topology;
use crate::model::server::Verdict;
use crate::recovery::rewind::FormerIncarnation;

/// The binary log files of a mysqld process that has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// The file names, in order.
    pub files: Vec<String>,
    /// Whether the last file was closed cleanly.
    pub closed: bool,
    /// The errant transactions at the end of the last file.
    pub suffix: GtidSet,
}

/// Why errant transactions cannot be proven to be unacknowledged.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum ProofError {
    #[error("mysqld shut down cleanly, which releases commits waiting for semi-sync")]
    CleanShutdown,
    #[error("the agent has no record that this server was the primary at the time")]
    NotRecordedAsPrimary,
    #[error("durability was async or degraded when mysqld exited")]
    NotLossless,
    #[error("commits were not waiting for semi-sync when mysqld exited")]
    CommitsDidNotWait,
    #[error("an unmanaged replica was connected and may have acknowledged them")]
    UnmanagedReplica,
    #[error("mysqld stopped responding before it exited, so a shutdown may have released waiting commits")]
    StoppedResponding,
    #[error("a later promotion was forced or not proven lossless")]
    LossyPromotion,
    #[error("no sign of a crash during commit")]
    NoCrash,
}

/// Returns the part of `errant` that was provably never acknowledged, and why the rest may have been.
///
/// `errant` must come from reading the local GTIDs before the primary's. `former_incarnations` are the agent's records
/// of earlier mysqld processes.
pub fn classify(
    errant: &GtidSet,
    server_uuid: &str,
    topology: Option<&Topology>,
    former_incarnations: &[FormerIncarnation],
    traces: &[Trace],
) -> Verdict {
    let mut unacknowledged = GtidSet::new();
    let mut first_error = None;
    for trace in traces {
        if let Err(error) = check_unacknowledged(trace, topology, former_incarnations) {
            first_error.get_or_insert(error);
            continue;
        }

        // A replicated transaction commits without waiting, so one in the tail invalidates the proof.
        let replicated = trace.suffix.of_others(server_uuid);
        if replicated.is_empty() {
            unacknowledged = unacknowledged.union(&trace.suffix);
        }
    }

    // Deliberately checked in release builds too.
    assert!(
        errant.contains(&unacknowledged),
        "the unacknowledged set includes non-errant transactions"
    );

    let why = if unacknowledged == *errant {
        String::new()
    } else {
        first_error.unwrap_or(ProofError::NoCrash).to_string()
    };
    Verdict { unacknowledged, why }
}

/// Checks that no client got an OK for the last transactions of this process. The error says why one may have.
fn check_unacknowledged(
    trace: &Trace,
    topology: Option<&Topology>,
    former_incarnations: &[FormerIncarnation],
) -> Result<(), ProofError> {
    if trace.closed {
        return Err(ProofError::CleanShutdown);
    }

    let Some(former) = former_incarnations
        .iter()
        .find(|former| trace.files.contains(&former.log))
    else {
        return Err(ProofError::NotRecordedAsPrimary);
    };

    if !former.wrote.lossless {
        return Err(ProofError::NotLossless);
    }
    if !former.wrote.waited {
        return Err(ProofError::CommitsDidNotWait);
    }
    if former.unmanaged_replicas {
        return Err(ProofError::UnmanagedReplica);
    }
    if !former.answers {
        return Err(ProofError::StoppedResponding);
    }

    let our_epoch = former.wrote.epoch;
    let was_replaced_losslessly =
        topology.is_some_and(|topology| topology.epoch > our_epoch && topology.has_kept_all_since(our_epoch));
    if !was_replaced_losslessly {
        return Err(ProofError::LossyPromotion);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::reason::Reason;
    use crate::model::records::{Durability, DurabilityMode, DurabilitySettings};
    use crate::model::time::Wall;
    use crate::recovery::rewind::WriteConditions;

    const ME: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
    const OTHER: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429563";

    fn set(text: &str) -> GtidSet {
        text.replace("me", ME).replace("other", OTHER).parse().unwrap()
    }

    fn topology() -> Topology {
        let settings = DurabilitySettings {
            durability: DurabilityMode::Lossless,
            sync_replicas: 1,
        };
        Topology {
            went_back: None,
            link: None,
            verification: Default::default(),
            comparison: None,
            accepted_rows: Default::default(),
            unverified: None,
            format: 1,
            cluster: "c".into(),
            epoch: 8,
            primary: Some("db2".into()),
            since: Wall::default(),
            reason: Reason::MysqlDown,
            members: Default::default(),
            last_writer: None,
            durability: Durability::without_members(settings),
            handover: None,
            forced: None,
            kept_since: Some(5),
            failed_over_at: None,
            recovered: false,
            forgotten: None,
            filters: Vec::new(),
            detached: Default::default(),
            discarded: Default::default(),
            draining: false,
            lost: GtidSet::new(),
            unknown: Default::default(),
        }
    }

    fn former() -> FormerIncarnation {
        let wrote = WriteConditions {
            epoch: 7,
            lossless: true,
            waited: true,
        };
        FormerIncarnation {
            log: "binlog.2".into(),
            wrote,
            answers: true,
            unmanaged_replicas: false,
        }
    }

    fn trace() -> Trace {
        Trace {
            files: vec!["binlog.2".into(), "binlog.3".into()],
            closed: false,
            suffix: set("me:8-9"),
        }
    }

    #[test]
    fn final_commits_of_a_killed_lossless_primary_are_unacknowledged() {
        let verdict = classify(&set("me:8-9"), ME, Some(&topology()), &[former()], &[trace()]);
        assert_eq!(
            verdict,
            Verdict {
                unacknowledged: set("me:8-9"),
                why: String::new()
            }
        );
        let more = classify(&set("me:7-9,other:4"), ME, Some(&topology()), &[former()], &[trace()]);
        assert_eq!(more.unacknowledged, set("me:8-9"));
        assert!(more.why.contains("no sign of a crash"), "{}", more.why);
    }

    #[test]
    fn unproven_transactions_may_have_been_acknowledged() {
        type Change = fn(&mut Topology, &mut FormerIncarnation, &mut Trace);
        let cases: [(Change, &str); 11] = [
            (|_, _, trace| trace.closed = true, "shut down cleanly"),
            (|_, _, trace| trace.files = vec!["binlog.9".into()], "no record"),
            (|_, former, _| former.wrote.lossless = false, "degraded"),
            (|_, former, _| former.wrote.waited = false, "not waiting"),
            (|_, former, _| former.unmanaged_replicas = true, "unmanaged replica"),
            (|_, former, _| former.answers = false, "stopped responding"),
            (|topology, _, _| topology.epoch = 7, "a later promotion"),
            (|topology, _, _| topology.kept_since = None, "a later promotion"),
            (|topology, _, _| topology.kept_since = Some(8), "a later promotion"),
            (|topology, _, _| topology.forced = Some(8), "a later promotion"),
            (|_, _, trace| trace.suffix = set("me:8-9,other:4"), "no sign of a crash"),
        ];
        for (change, part) in cases {
            let (mut topology, mut former, mut trace) = (topology(), former(), trace());
            change(&mut topology, &mut former, &mut trace);
            let verdict = classify(&set("me:8-9,other:4"), ME, Some(&topology), &[former], &[trace]);
            assert!(
                verdict.unacknowledged.is_empty() && verdict.why.contains(part),
                "{part}: {verdict:?}"
            );
        }
        let forced_before = Topology {
            forced: Some(7),
            ..topology()
        };
        let verdict = classify(&set("me:8-9"), ME, Some(&forced_before), &[former()], &[trace()]);
        assert_eq!(
            verdict.unacknowledged,
            set("me:8-9"),
            "it held all that was acknowledged when it began"
        );
        assert!(
            classify(&set("me:8-9"), ME, None, &[former()], &[trace()])
                .unacknowledged
                .is_empty()
        );
    }
}
