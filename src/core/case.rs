//! What a step derives from a view before it decides: named once, so that the rows read like the rules they are.

use std::time::Duration;

use super::failsafe;
use super::gtid::GtidSet;
use super::memory::Memory;
use super::records::{AgentRecord, Durability, Lease, Master, Member, Topology};
use super::time::Moment;
use super::view::{Held, Process, Seen, ServerFacts, Session, View};

/// A view at a moment, with the questions that rows ask.
#[derive(Debug, Clone, Copy)]
pub struct Case<'a> {
    /// What was observed.
    pub view: &'a View,
    /// Now.
    pub now: Moment,
}

impl<'a> Case<'a> {
    /// Our name.
    #[must_use]
    pub fn me(&self) -> &'a str {
        &self.view.own.name
    }

    /// Since when we are connected, with everything read and our name taken in this session, and the granted T. Before
    /// the name is taken another agent may be acting under it.
    #[must_use]
    pub fn connected(&self) -> Option<(Moment, Duration)> {
        let ensemble = &self.view.ensemble;
        match ensemble.session {
            Session::Connected { since, granted, id } if ensemble.complete => {
                ensemble.agent_in(self.me(), id).map(|_| (since, granted))
            }
            _ => None,
        }
    }

    fn session_id(&self) -> Option<i64> {
        match self.view.ensemble.session {
            Session::Connected { id, .. } => Some(id),
            Session::Lost { .. } => None,
        }
    }

    /// `topology`.
    #[must_use]
    pub fn topology(&self) -> Option<&'a Seen<Topology>> {
        self.view.ensemble.topology.here()
    }

    /// Our entry in `topology`: same name *and* same server.
    #[must_use]
    pub fn member(&self) -> Option<&'a Member> {
        let member = self.topology()?.record.members.get(self.me())?;
        match self.facts() {
            Some(facts) if facts.server_uuid != member.server_uuid => None,
            _ => Some(member),
        }
    }

    /// The last reading of our server.
    #[must_use]
    pub fn facts(&self) -> Option<&'a ServerFacts> {
        self.view.server.facts.as_ref().map(|(facts, _)| facts)
    }

    /// When that reading was asked for.
    #[must_use]
    pub fn facts_at(&self) -> Option<Moment> {
        self.view.server.facts.as_ref().map(|(_, at)| *at)
    }

    /// The last reading was asked for after the last fence had returned: it shows every commit that ended meanwhile. What
    /// is handed over or voted with must be read then.
    #[must_use]
    pub fn read_since_fence(&self) -> bool {
        self.facts_at() >= self.view.server.fenced_at
    }

    /// Returns true if our server had writes enabled, is fenced and will stay read-only, so that its lease can be
    /// released (`docs/hazards.md#2-early-release`). Our statement that enables writes may still be in flight (case 12
    /// in [`super::fenced`]).
    #[must_use]
    pub fn stays_closed(&self, held: &Held) -> bool {
        held.opened && self.view.server.opening.is_none_or(|until| self.facts_at() > Some(until))
    }

    /// Our server is in the life in which we opened it, and no fence is known to have returned since: its commits may still
    /// end, whatever the variable reads.
    #[must_use]
    pub fn may_still_commit(&self, memory: &Memory) -> bool {
        let life = self.facts().map(|facts| facts.incarnation.as_str());
        life.is_some() && memory.opened_incarnation.as_deref() == life && self.view.server.fenced.is_none()
    }

    /// The process behind the socket has certainly exited.
    #[must_use]
    pub fn exited(&self) -> bool {
        matches!(self.view.server.process, Process::Exited { .. })
    }

    /// Nothing that was read of our server holds any more: its process has exited, or another one is there that has not answered yet.
    #[must_use]
    pub fn unread(&self) -> bool {
        matches!(self.view.server.process, Process::Exited { .. } | Process::Started)
    }

    /// Clients can write to our server, as far as is known.
    #[must_use]
    pub fn writable(&self) -> bool {
        !self.unread() && self.facts().is_some_and(ServerFacts::writable)
    }

    /// The same of applications, which `read_only` alone refuses already.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        !self.unread() && self.facts().is_some_and(ServerFacts::takes_writes)
    }

    /// Our server answers.
    #[must_use]
    pub fn healthy(&self) -> bool {
        self.view.server.health.is_up() && self.facts().is_some() && !self.unread()
    }

    /// Our lease, while it can still be used: from `until − fencing.budget` on the server is being fenced.
    #[must_use]
    pub fn lease(&self) -> Option<&'a Held> {
        self.view.held.as_ref().filter(|held| self.now + self.view.own.fencing_budget < held.until)
    }

    /// Returns true if our server may be writable now, under its lease or the failsafe (`docs/protocol.md#failsafe`).
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.leased() || failsafe::until(self).is_some_and(|until| self.now + self.view.own.fencing_budget < until)
    }

    /// Whether it may do so under its lease alone.
    #[must_use]
    pub fn leased(&self) -> bool {
        self.lease().is_some_and(|held| {
            // An inherited lease does not know its epoch; that nobody else holds `master` is asked instead.
            let epoch_ours = |epoch: u64| {
                if held.inherited { self.others_master().is_none() } else { epoch == held.epoch }
            };
            held.opened && self.topology().is_none_or(|topology| epoch_ours(topology.record.epoch))
        })
    }

    /// `master`, where it belongs to our own session.
    #[must_use]
    pub fn own_master(&self) -> Option<&'a Seen<Master>> {
        let master = self.view.ensemble.master.here()?;
        (master.record.name == self.me() && Some(master.owner) == self.session_id()).then_some(master)
    }

    /// `master`, where a dead predecessor of ours on this boot of this host left it.
    #[must_use]
    pub fn predecessors_master(&self) -> Option<&'a Seen<Master>> {
        let own = &self.view.own;
        let master = self.view.ensemble.master.here()?;
        let record = &master.record;
        let ours = record.name == own.name && record.boot_id == own.boot_id && Some(master.owner) != self.session_id();
        ours.then_some(master)
    }

    /// `master`, where another agent holds it.
    #[must_use]
    pub fn others_master(&self) -> Option<&'a Seen<Master>> {
        self.view.ensemble.master.here().filter(|master| master.record.name != self.me())
    }

    /// `lease`.
    #[must_use]
    pub fn lease_node(&self) -> Option<&'a Seen<Lease>> {
        self.view.ensemble.lease.here()
    }

    /// [`super::view::Ensemble::last_writer`].
    #[must_use]
    pub fn last_writer(&self) -> Option<&'a str> {
        self.view.ensemble.last_writer()
    }

    /// Whether the present epoch was claimed and never opened: nothing can have been written in it, and all that was acknowledged
    /// before stands in its floor, or was given up in so many words.
    fn was_never_opened(&self) -> bool {
        let Some(topology) = self.topology().map(|topology| &topology.record) else { return false };
        let lease = self.lease_node().map(|lease| &lease.record);
        lease.is_some_and(|lease| lease.epoch == topology.epoch && !lease.opened) && topology.primary.is_none()
    }

    /// Returns the `topology.durability` by which votes are counted. If writes were never enabled in this epoch, the
    /// members' incarnations do not matter (`docs/hazards.md#7-relay-log-loss`). Otherwise the election could wait
    /// forever for a last writer that has diverged from the claimer's set.
    ///
    /// A holder that died after it had opened and before it was published still stands in S as a replica. Its own commits waited for the
    /// others, and all that was acknowledged before stands in the floor: waited for, it would keep two that have everything from going on.
    #[must_use]
    pub fn counted_by(&self) -> Option<Durability> {
        let topology = &self.topology()?.record;
        let mut durability = topology.durability.clone();
        if self.was_never_opened() {
            durability.accept_any_boot();
        }
        if let Some(unnamed) = self.last_writer().filter(|name| topology.last_writer.as_deref() != Some(*name)) {
            durability.sync.retain(|name| name != unnamed);
        }
        Some(durability)
    }

    /// What of `errant` speaks against a part in the race. A claim with `--allow-data-loss` gives up what the last writer numbered
    /// beyond the claimer's set; where it never opened, nobody has gone on from there, and who was told apart from it holds
    /// what everybody may still go on with. Kept out, they would be waited for until a person forces again (found by
    /// simulation, seed 304978). And what the last claimer held is nobody's own any more, though its holder was told apart from a claimer before that one
    /// (seed 21001246).
    #[must_use]
    pub fn counting_against(&self, errant: &GtidSet) -> GtidSet {
        let floor = self.topology().map(|topology| &topology.record.durability.floor);
        let errant = &floor.map_or_else(|| errant.clone(), |floor| errant.subtract(floor));
        let writer = self.last_writer().and_then(|name| self.topology()?.record.members.get(name));
        match writer.filter(|_| self.was_never_opened()) {
            Some(writer) => errant.of_others(&writer.server_uuid),
            None => errant.clone(),
        }
    }

    /// When the lease as it stands in ZooKeeper cannot be in use any more: T since this version was first seen here,
    /// and at once where it was released in so many words.
    #[must_use]
    pub fn lease_over_at(&self) -> Moment {
        match self.lease_node() {
            Some(lease) if lease.record.released => lease.first_seen,
            Some(lease) => lease.first_seen + Duration::from_millis(lease.record.ttl_ms),
            None => Moment(0),
        }
    }

    /// The other agents that are present.
    pub fn others(&self) -> impl Iterator<Item = &'a AgentRecord> {
        let me = self.me();
        self.view.ensemble.agents.values().map(|seen| &seen.record).filter(move |agent| agent.name != me)
    }

    /// The record of one agent.
    #[must_use]
    pub fn agent(&self, name: &str) -> Option<&'a AgentRecord> {
        self.view.ensemble.agents.get(name).map(|seen| &seen.record)
    }

    /// Whether a member certainly stands in our room (`zone`).
    #[must_use]
    pub fn in_our_room(&self, name: &str) -> bool {
        let ours = self.view.own.zone.as_ref();
        ours.is_some() && self.agent(name).is_some_and(|agent| agent.zone.as_ref() == ours)
    }

    /// Whether a member certainly stands in another room.
    #[must_use]
    pub fn in_another_room(&self, name: &str) -> bool {
        let ours = self.view.own.zone.as_ref();
        let theirs = self.agent(name).and_then(|agent| agent.zone.as_ref());
        ours.is_some() && theirs.is_some() && theirs != ours
    }

    /// Our locks in the race, lowest first, with their versions.
    pub fn own_locks(&self) -> impl Iterator<Item = (i64, &'a Seen<super::records::Vote>)> {
        let me = self.me();
        self.view
            .ensemble
            .locks
            .iter()
            .filter(move |(_, lock)| lock.record.name == me)
            .map(|(sequence, lock)| (*sequence, lock))
    }
}
