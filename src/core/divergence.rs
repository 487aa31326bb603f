//! Transactions that this server alone holds: whether a client can have been told that they are committed.
//!
//! **They cannot, where all of this is shown; else they may have been.** A transaction is answered when k members of S have acknowledged it, or
//! when nothing waits for that. So it is to be shown that each commit of that life waited until the process died, and that what is acknowledged
//! is on the present primary:
//!
//! | shown by | what |
//! | --- | --- |
//! | the binary log | it stands at the very end of the last file of a life: whatever comes behind it in that file is not on the primary either. Acknowledgements come in the file's order, and the next file is begun only when all in the one before is committed, that is answered |
//! | the binary log | that file was not closed: an orderly end of mysqld answers what waits, without an acknowledgement |
//! | the GTID | this server numbered it: what it had applied of another it committed without waiting |
//! | the agent's note | that life is one in which this server took writes as the primary ([`Former::log`] is one of the files of it: a life that nobody saw, in which somebody wrote by hand, has files of its own) |
//! | the agent's note | `lossless`, not degraded; each commit waited without end when it was read last; no replica that is no member could acknowledge |
//! | the agent's note | mysqld had not failed to answer while its process lived: an orderly end that a SIGKILL cuts short leaves the file open, and has answered what waited. (Where both come between two probes this is missed; `prestop` ahead of each orderly end cuts the clients first) |
//! | `topology` | an epoch after that one has begun, and each began with all that had been acknowledged ([`Topology::kept_since`], [`Topology::forced`]): so what is missing on the present primary was acknowledged by no quorum |
//!
//! **Degraded.** Degrading is recorded before commits stop waiting, and nobody is promoted while that stands but the last writer, which lacks
//! nothing, or by force, which clears `kept_since`. What was answered while degraded and is restored from lies in the floor, which each candidate
//! must hold. **`async`.** An epoch that begins in it clears `kept_since`. **`sync_replicas`.** However many acknowledgements there were:
//! with fewer than k a client has no answer, with k one of any quorum has it. **Failsafe.** A primary that goes on
//! without ZooKeeper goes on in the recorded terms: it can neither degrade nor change them. **An earlier epoch.** How many epochs lie between
//! does not matter, if each began with everything of the one before.
//!
//! What is in the same life still (a primary that was fenced and not ended) is *may have been*: nothing shows when it was committed.

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::records::Topology;
use super::rewind::Former;

/// The binary log files of a life that is over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// Their names, in order.
    pub files: Vec<String>,
    /// The last one was closed.
    pub closed: bool,
    /// What the last one ends with that only this server holds.
    pub suffix: GtidSet,
}

/// What can be said of transactions that only this server holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// These cannot have been acknowledged; all others may have been.
    pub unacknowledged: GtidSet,
    /// Why the others may have been, in words; empty where there are none.
    pub why: String,
}

/// Judges `extra`, which the primary of `topology` had not executed when it was read after our own set. `formers`: earlier lives as the agent
/// noted them.
#[must_use]
pub fn judge(
    extra: &GtidSet,
    server_uuid: &str,
    topology: Option<&Topology>,
    formers: &[Former],
    traces: &[Trace],
) -> Verdict {
    let (mut unacknowledged, mut why) = (GtidSet::new(), None);
    for trace in traces {
        match died_unanswered(trace, topology, formers) {
            Ok(()) => {
                // What others numbered was applied, and committed without waiting: it ends what can be shown.
                let suffix = &trace.suffix;
                if suffix.of_others(server_uuid).is_empty() {
                    unacknowledged = unacknowledged.union(suffix);
                }
            }
            Err(because) => why = why.or(Some(because)),
        }
    }
    // In release builds too: nothing is said of what was not asked for.
    assert!(extra.contains(&unacknowledged), "the unacknowledged set includes non-errant transactions");
    let why = match unacknowledged == *extra {
        true => String::new(),
        false => why.unwrap_or("they are not at the end of the last binlog before a mysqld restart").to_owned(),
    };
    Verdict { unacknowledged, why }
}

/// Whether what this life ended with was answered to nobody; why not.
fn died_unanswered(trace: &Trace, topology: Option<&Topology>, formers: &[Former]) -> Result<(), &'static str> {
    if trace.closed {
        return Err("mysqld shut down cleanly, which releases commits waiting for semi-sync");
    }
    let Some(former) = formers.iter().find(|former| trace.files.contains(&former.log)) else {
        return Err("the agent has no record that this server was the primary at the time");
    };
    if !former.wrote.lossless {
        return Err("durability was async or degraded when mysqld exited");
    }
    if !former.wrote.waited {
        return Err("commits were not waiting for semi-sync when mysqld exited");
    }
    if former.strangers {
        return Err("an unmanaged replica was connected and may have acknowledged them");
    }
    if !former.answers {
        return Err("mysqld stopped responding before it exited, so a shutdown may have released waiting commits");
    }
    let wrote = former.wrote.epoch;
    match topology.is_some_and(|topology| topology.epoch > wrote && topology.has_kept_all_since(wrote)) {
        true => Ok(()),
        false => Err("a later promotion was forced or not proven lossless"),
    }
}

/// What the agent has found out about them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Examined {
    /// Of which this is told.
    pub extra: GtidSet,
    /// What can be said.
    pub verdict: Verdict,
    /// The folder with the copy.
    pub copy: Option<String>,
    /// All of them are in it.
    pub whole: bool,
    /// What is wrong with the copy, or why there is none, and what to do.
    pub fault: Option<String>,
    /// All of them are heartbeats of an agent: no client has written anything of it, and no copy is needed ([`super::rows::heartbeats`]).
    pub heartbeats: bool,
}

/// The same as it is published in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceRecord {
    /// Those of `errant` that cannot have been acknowledged to a client. All others may have been.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub unacknowledged: GtidSet,
    /// Why the others may have been.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// The folder with the copy, on that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// What is wrong with the copy, or why there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

impl Examined {
    /// Whether nothing that a client was told of goes with this server's data.
    #[must_use]
    pub fn can_be_spared(&self) -> bool {
        self.whole || self.verdict.unacknowledged == self.extra
    }

    /// For `agents/<name>`.
    #[must_use]
    pub fn record(&self) -> DivergenceRecord {
        let Self { verdict, copy, fault, .. } = self.clone();
        DivergenceRecord { unacknowledged: verdict.unacknowledged, why: verdict.why, copy, fault }
    }

    /// In words, for whoever has to decide what becomes of them.
    #[must_use]
    pub fn text(&self) -> String {
        if self.heartbeats {
            return "the transactions are agent heartbeats and contain no client writes".to_owned();
        }
        let Verdict { unacknowledged, why } = &self.verdict;
        let class = if unacknowledged == &self.extra {
            "the transactions were never acknowledged to a client".to_owned()
        } else if unacknowledged.is_empty() {
            format!("the transactions may have been acknowledged to clients ({why})")
        } else {
            format!("{unacknowledged} was never acknowledged to a client, but the rest may have been ({why})")
        };
        let copy = match &self.copy {
            Some(path) => format!("a copy is saved in {path}"),
            None => "no copy was saved".to_owned(),
        };
        let fault = self.fault.as_ref().map(|fault| format!(": {fault}")).unwrap_or_default();
        format!("{class}; {copy}{fault}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::reason::Reason;
    use crate::core::records::{Durability, DurabilityMode, Terms};
    use crate::core::rewind::Wrote;
    use crate::core::time::Wall;

    const ME: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
    const OTHER: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429563";

    fn set(text: &str) -> GtidSet {
        text.replace("me", ME).replace("other", OTHER).parse().unwrap()
    }

    fn topology() -> Topology {
        let terms = Terms { durability: DurabilityMode::Lossless, sync_replicas: 1 };
        Topology {
            format: 1,
            cluster: "c".into(),
            epoch: 8,
            primary: Some("db2".into()),
            since: Wall::default(),
            reason: Reason::MysqlDown,
            members: Default::default(),
            last_writer: None,
            durability: Durability::without_members(terms),
            handover: None,
            forced: None,
            kept_since: Some(5),
            filters: Vec::new(),
            closing: false,
            lost: GtidSet::new(),
        }
    }

    fn former() -> Former {
        let wrote = Wrote { epoch: 7, lossless: true, waited: true };
        Former { log: "binlog.2".into(), wrote, answers: true, strangers: false }
    }

    fn trace() -> Trace {
        Trace { files: vec!["binlog.2".into(), "binlog.3".into()], closed: false, suffix: set("me:8-9") }
    }

    #[test]
    fn what_a_killed_lossless_primary_ended_with_was_answered_to_nobody() {
        let verdict = judge(&set("me:8-9"), ME, Some(&topology()), &[former()], &[trace()]);
        assert_eq!(verdict, Verdict { unacknowledged: set("me:8-9"), why: String::new() });
        let more = judge(&set("me:7-9,other:4"), ME, Some(&topology()), &[former()], &[trace()]);
        assert_eq!(more.unacknowledged, set("me:8-9"));
        assert!(more.why.contains("not at the end"), "{}", more.why);
    }

    #[test]
    fn whatever_is_not_shown_may_have_been() {
        type Change = fn(&mut Topology, &mut Former, &mut Trace);
        let cases: [(Change, &str); 11] = [
            (|_, _, trace| trace.closed = true, "shut down cleanly"),
            (|_, _, trace| trace.files = vec!["binlog.9".into()], "no record"),
            (|_, former, _| former.wrote.lossless = false, "degraded"),
            (|_, former, _| former.wrote.waited = false, "not waiting"),
            (|_, former, _| former.strangers = true, "unmanaged replica"),
            (|_, former, _| former.answers = false, "stopped responding"),
            (|topology, _, _| topology.epoch = 7, "a later promotion"),
            (|topology, _, _| topology.kept_since = None, "a later promotion"),
            (|topology, _, _| topology.kept_since = Some(8), "a later promotion"),
            (|topology, _, _| topology.forced = Some(8), "a later promotion"),
            (|_, _, trace| trace.suffix = set("me:8-9,other:4"), "not at the end"),
        ];
        for (change, part) in cases {
            let (mut topology, mut former, mut trace) = (topology(), former(), trace());
            change(&mut topology, &mut former, &mut trace);
            let verdict = judge(&set("me:8-9,other:4"), ME, Some(&topology), &[former], &[trace]);
            assert!(verdict.unacknowledged.is_empty() && verdict.why.contains(part), "{part}: {verdict:?}");
        }
        let forced_before = Topology { forced: Some(7), ..topology() };
        let verdict = judge(&set("me:8-9"), ME, Some(&forced_before), &[former()], &[trace()]);
        assert_eq!(verdict.unacknowledged, set("me:8-9"), "it held all that was acknowledged when it began");
        assert!(judge(&set("me:8-9"), ME, None, &[former()], &[trace()]).unacknowledged.is_empty());
    }
}
