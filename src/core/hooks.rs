//! Decides when hooks run and what they are passed. The decision table itself runs `pre_promote`, the only hook with a
//! veto ([`super::permission`]).
//!
//! Judged by how things stand, not by the steps that led there: a look that comes late finds the same, and nothing is told twice. What was told
//! last outlives a restart of the agent ([`Story::term`], kept in `state_dir`), so that a virtual IP that one process has taken up is given
//! back by the next one.

use super::case::Case;
use super::consent;
use super::outcome::Decision;
use super::reason::Reason;
use super::records::Topology;
use super::time::Moment;

/// What has happened, or is about to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// This server is to be promoted.
    PrePromote,
    /// This server takes writes, as the primary.
    PostPromote,
    /// This server was the primary, takes no writes any more, and its lease is over or given up.
    PostDemote,
    /// This server was made read-only by a fence.
    Fenced,
    /// There is no primary, and nobody takes over.
    FailoverFailed,
}

impl Event {
    /// Every event.
    pub const ALL: [Event; 5] =
        [Self::PrePromote, Self::PostPromote, Self::PostDemote, Self::Fenced, Self::FailoverFailed];

    /// As in the file (`hooks.<event>`) and in `MYSQL_HA_EVENT`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::PrePromote => "pre_promote",
            Self::PostPromote => "post_promote",
            Self::PostDemote => "post_demote",
            Self::Fenced => "fenced",
            Self::FailoverFailed => "failover_failed",
        }
    }
}

/// A server of the cluster, as hooks are told of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Party {
    /// Its agent's name.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl Party {
    fn of(topology: &Topology, name: &str) -> Self {
        let address = topology.members.get(name).map(|member| member.address.clone());
        Self { name: name.to_owned(), address: address.unwrap_or_default() }
    }
}

/// A hook that is to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// Which.
    pub event: Event,
    /// The present epoch; for `pre_promote` the one that is to begin.
    pub epoch: u64,
    /// Why the roles change.
    pub reason: Reason,
    /// Who took writes before; none where that is not known.
    pub old: Option<Party>,
    /// Who takes them now, or is to; none where nobody is named.
    pub new: Option<Party>,
}

impl Call {
    /// By whoever knows neither epoch nor roles: the guard, or an agent that has not seen anything yet.
    #[must_use]
    pub fn blind(event: Event, reason: Reason) -> Self {
        Self { event, epoch: 0, reason, old: None, new: None }
    }

    /// What stands in the hook's environment. What is not known is empty.
    #[must_use]
    pub fn environment(&self, cluster: &str, name: &str) -> [(&'static str, String); 9] {
        let (old, new) = (self.old.clone().unwrap_or_default(), self.new.clone().unwrap_or_default());
        [
            ("MYSQL_HA_EVENT", self.event.name().to_owned()),
            ("MYSQL_HA_CLUSTER", cluster.to_owned()),
            ("MYSQL_HA_NAME", name.to_owned()),
            ("MYSQL_HA_EPOCH", if self.epoch == 0 { String::new() } else { self.epoch.to_string() }),
            ("MYSQL_HA_REASON", self.reason.code().to_owned()),
            ("MYSQL_HA_OLD_PRIMARY", old.name),
            ("MYSQL_HA_OLD_PRIMARY_ADDRESS", old.address),
            ("MYSQL_HA_NEW_PRIMARY", new.name),
            ("MYSQL_HA_NEW_PRIMARY_ADDRESS", new.address),
        ]
    }
}

/// What hooks have been told so far.
#[derive(Debug, Default)]
pub struct Story {
    /// The epoch for which `post_promote` was told last, and `post_demote` not yet.
    term: Option<u64>,
    /// The last fence before that: one that has come since has taken back what `post_promote` did to the host.
    fenced_at: Option<Moment>,
    /// Who was seen to take writes last, in which epoch, and who before that.
    named: Option<(u64, Party)>,
    before: Option<Party>,
    /// Since when there has been no primary.
    vacant: Option<Vacancy>,
}

#[derive(Debug)]
struct Vacancy {
    since: Moment,
    told: bool,
}

impl Story {
    /// Goes on where an earlier process of this boot has stopped; after a reboot nothing that hooks have done to the host is left.
    #[must_use]
    pub fn new(term: Option<u64>) -> Self {
        Self { term, ..Self::default() }
    }

    /// What the next process is to know.
    #[must_use]
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// What is to be told now.
    pub fn note(&mut self, case: &Case<'_>, decision: &Decision) -> Option<Call> {
        self.note_names(case);
        self.role(case).or_else(|| self.vacancy(case, decision))
    }

    fn note_names(&mut self, case: &Case<'_>) {
        let Some(topology) = case.connected().and_then(|_| case.topology()).map(|seen| &seen.record) else { return };
        let Some(primary) = &topology.primary else { return };
        let known = self.named.as_ref().map(|(epoch, _)| *epoch);
        if known != Some(topology.epoch) {
            self.before = self.named.replace((topology.epoch, Party::of(topology, primary))).map(|(_, party)| party);
        }
    }

    fn role(&mut self, case: &Case<'_>) -> Option<Call> {
        let topology = &case.topology()?.record;
        if case.may_write() && case.writable() {
            let fenced_at = case.view.server.fenced_at;
            let known = self.term == Some(topology.epoch) && self.fenced_at == fenced_at;
            return (topology.primary.as_deref() == Some(case.me()) && !known).then(|| {
                (self.term, self.fenced_at) = (Some(topology.epoch), fenced_at);
                self.call(case, Event::PostPromote, topology.reason)
            });
        }
        let closed = case.exited() || (!case.unread() && case.facts().is_some_and(|facts| !facts.writable()));
        if self.term.is_none() || case.may_write() || !closed {
            return None;
        }
        let named = topology.primary.as_deref() == Some(case.me());
        // What stands there is from before the role was given up, and does not tell why it was.
        if named && case.connected().is_some() {
            return None;
        }
        self.term = None;
        let own = case.view.server.fenced.unwrap_or(Reason::LeaseLost);
        Some(self.call(case, Event::PostDemote, if named { own } else { topology.reason }))
    }

    /// One agent tells it, the first by name. As long as somebody makes progress it has time.
    fn vacancy(&mut self, case: &Case<'_>, decision: &Decision) -> Option<Call> {
        let (_, granted) = case.connected()?;
        let topology = &case.topology()?.record;
        let taken = topology.primary.is_some() || case.view.ensemble.master.here().is_some();
        if taken || consent::paused(case).is_some() {
            self.vacant = None;
            return None;
        }
        let vacant = self.vacant.get_or_insert(Vacancy { since: case.now, told: false });
        let reasons = || case.view.ensemble.agents.values().map(|seen| seen.record.reason);
        let patience = match reasons().any(makes_progress) {
            true => granted + case.view.own.catch_up_timeout,
            false => granted,
        };
        let first = case.view.ensemble.agents.keys().next().is_some_and(|name| name == case.me());
        if vacant.told || !first || case.now < vacant.since + patience {
            return None;
        }
        vacant.told = true;
        // Whoever leads knows what is missing.
        let own = Some(decision.outcome.reason).filter(|reason| *reason != Reason::AnotherLeads);
        let reason = own.or_else(|| reasons().find(|reason| *reason != Reason::AnotherLeads));
        Some(self.call(case, Event::FailoverFailed, reason.unwrap_or(topology.reason)))
    }

    /// Why this server is to be promoted.
    #[must_use]
    pub fn cause(case: &Case<'_>) -> Reason {
        let vacant = case.topology().map(|seen| &seen.record).filter(|topology| topology.primary.is_none());
        vacant.map_or(Reason::Switchover, |topology| topology.reason)
    }

    /// A hook for something that others have noticed.
    #[must_use]
    pub fn call(&self, case: &Case<'_>, event: Event, reason: Reason) -> Call {
        let topology = case.topology().map(|seen| &seen.record);
        let epoch = topology.map_or(0, |topology| topology.epoch);
        let new = match event {
            Event::PrePromote | Event::PostPromote => Some(case.me()),
            _ => topology.and_then(|topology| {
                let heir = topology.handover.as_ref().map(|handover| handover.to.as_str());
                topology.primary.as_deref().or(heir).filter(|name| *name != case.me())
            }),
        };
        // Named in this epoch already: who took writes before is the one before.
        let named = self.named.as_ref().map(|(epoch, party)| (Some(*epoch), party));
        let old = match named {
            Some((at, party)) if at != Some(epoch) || new != Some(party.name.as_str()) => Some(party.clone()),
            _ => self.before.clone(),
        };
        Call {
            event,
            epoch: epoch + u64::from(event == Event::PrePromote),
            reason,
            old,
            new: new.map(|name| topology.map_or_else(Party::default, |topology| Party::of(topology, name))),
        }
    }
}

/// An end is in sight.
fn makes_progress(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CatchingUp
            | Reason::Fetching
            | Reason::HeldBack
            | Reason::Opening
            | Reason::Settling
            | Reason::WaitingOldLease
    )
}
