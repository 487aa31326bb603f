//! Who takes over from a primary whose mysqld is down, as `prestart` sees it: whether what the new one has can be asked for, and for how long
//! the old one is better not started. What may then be taken back stands in [`super::rewind`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::consent;
use super::election;
use super::prospects::Forecast;
use super::records::{Master, MemberState, ServerRecord, SourceRecord, Topology};
use super::rewind::{LastSeen, Leave, Wrote};
use super::time::Moment;
use super::view::{Ensemble, Node, Seen};

/// What the cluster says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Roles {
    /// Another server took over, and all is known that has to be.
    Settled(NewPrimary),
    /// It took over, and it is not known what one of the others has received of ours: nothing may be taken back yet. Where the new primary has
    /// everything that stands here, nothing has to be.
    Doubtful(NewPrimary, Leave),
    /// Not yet, but it may come by itself: with what it is to be answered when it does not come in time.
    Unsettled(Leave),
    /// It will not come.
    Never(Leave),
}

/// The server that took over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewPrimary {
    /// Its agent's name.
    pub name: String,
    /// Where it is asked.
    pub address: String,
    /// Its server.
    pub server_uuid: String,
}

/// Our server, which is down.
#[derive(Debug, Clone, Copy)]
pub struct Ours<'a> {
    /// Our agent's name.
    pub name: &'a str,
    /// What it has noted.
    pub seen: &'a LastSeen,
    /// What the server took writes as, last.
    pub wrote: Wrote,
    /// What another agent publishes from then on, it has read after our server's end.
    pub told_from: Moment,
}

/// Whether the role can move by itself: `automatic`, and no `heartbeat.exit_grace` within which mysqld is expected back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MayMove(pub bool);

/// How long a server that a fence has ended is kept down at the most while nobody can be asked. An operator waits no longer for stale reads.
pub const HOLD: Duration = Duration::from_secs(15 * 60);

/// Since when, and why, this life of mysqld is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Down {
    /// So long, as far as it is known.
    pub ago: Duration,
    /// What was known when that was noted.
    pub noted: Noted,
}

/// What was known when it was noted that a life is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Noted {
    /// A fence of ours has ended it.
    Fenced,
    /// It died otherwise, and ZooKeeper did not answer.
    Unasked,
    /// It died otherwise, and the cluster was asked.
    Asked,
}

impl Noted {
    /// Of a life that no fence has ended.
    #[must_use]
    pub fn by(leave: &Leave) -> Self {
        if leave.row == "C1" { Self::Unasked } else { Self::Asked }
    }
}

/// What was noted, as long as it counts: waiting for ZooKeeper does not use up the time in which another takes over. After a loss of power in a whole room
/// that begins only when ZooKeeper answers.
#[must_use]
pub fn still_counts(leave: &Leave, down: Down) -> bool {
    down.noted != Noted::Unasked || Noted::by(leave) == Noted::Unasked
}

/// How long something may take by the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// One candidate's time to take over: `failover.catch_up_timeout`.
    pub catch_up: Duration,
    /// Until others begin to take over by themselves: `zookeeper.session_timeout`, and a little.
    pub begin: Duration,
    /// The same where they have just done so: `failover.cooldown`.
    pub cooldown: Duration,
}

/// For how long yet mysqld is better not started; none: let it start.
///
/// Its start would commit what waits in its file, and make it diverge, where another server goes on without that:
/// - in a moment: it leads with enough votes and still applies what it has received (C8), it has claimed the role and opens its server (C8, too),
///   it has taken over and cannot be asked yet (C7), or what another server has received is not known yet (C9): it is still to be pointed at the
///   new primary, is down as ours is, or its agent comes up as slowly as its host. Under 500 writes a second this took up to 4 s, longer than one
///   look of `prestart`, and one of some twenty killed primaries diverged. The time of one candidate is the bound: after it another may lead, and
///   this server's data may be needed;
/// - at the next look, where the disk was slow (L14, X1): the roles are settled, and the file is in memory then;
/// - once our lease has run out, where our agent was lost together with mysqld, and could not give it up (C10);
/// - though it is gone as well (C11): the role was another's since, and somebody is there who can have it, so that nobody needs our data;
/// - once anybody can be asked (C1, C7, C11), where a fence of ours ended it: then others have reason to take over. One that died otherwise may
///   be the only one left, and is let start; where ZooKeeper does not answer not at once, since after a loss of power it may just be coming up,
///   and the server could take no writes without it.
///
/// While it is down nothing is lost but stale reads: read-only it would come up. Where it wrote last itself and nobody has taken over (C5),
/// writes may wait for it.
#[must_use]
pub fn held(leave: &Leave, down: Down, patience: Patience) -> Option<Duration> {
    let fenced = down.noted == Noted::Fenced;
    let bound = match leave.row {
        "C1" | "C7" | "C11" if fenced => HOLD,
        "C5" if fenced => patience.catch_up,
        "C1" | "C7" | "C8" | "C9" | "L14" | "X1" => patience.catch_up,
        "C10" => patience.begin,
        "C11" => patience.cooldown + patience.catch_up,
        _ => return None,
    };
    bound.checked_sub(down.ago).filter(|left| !left.is_zero())
}

/// Nobody has taken over yet (`leave`, row C3); but somebody will, as the cluster forecasts it: our agent has not given the lease up, since it
/// died with mysqld or had lost ZooKeeper, and the others wait for its end.
#[must_use]
pub fn about_to(leave: Leave, forecast: &Forecast) -> Leave {
    if forecast.ready { Leave::refused("C10", forecast.text.clone()) } else { leave }
}

/// What the cluster says of us.
#[must_use]
pub fn roles(ensemble: &Ensemble, ours: Ours<'_>, may_move: MayMove) -> Roles {
    let Ours { name: me, seen, wrote, .. } = ours;
    let topology = match &ensemble.topology {
        Node::Here(topology) => topology,
        _ => return Roles::Never(Leave::refused("C2", "the topology znode is missing or unreadable")),
    };
    let record = &topology.record;
    if record.members.get(me).is_none_or(|member| member.server_uuid != seen.server_uuid) {
        return Roles::Never(Leave::refused(
            "C2",
            format!("the topology has no member {me} with server_uuid {}", seen.server_uuid),
        ));
    }
    let other = record.primary.as_deref().filter(|primary| *primary != me);
    if record.epoch <= wrote.epoch {
        if let Some(leave) = taking_over(ensemble, topology, me) {
            return Roles::Unsettled(leave);
        }
        // Nobody else has been promoted, and may never be: then what stands here is the truth.
        let leave =
            Leave::nothing("C3", "no other server has been promoted, so this server keeps its in-flight commits");
        let paused = ensemble.lease.record().is_some_and(|lease| lease.paused.is_some());
        return if may_move.0 && !paused { Roles::Unsettled(leave) } else { Roles::Never(leave) };
    }
    if !record.has_kept_all_since(wrote.epoch) {
        let text = format!(
            "a promotion after epoch {} was forced or not proven lossless, so a rewind could discard acknowledged \
             commits",
            wrote.epoch
        );
        return Roles::Never(Leave::refused("C4", text));
    }
    let not_yet = |why: String| {
        // A look that ends in the second between a claim and the first write must not let mysqld start: seen once, with a primary killed again
        // and again.
        let taking = taking_over(ensemble, topology, me);
        let writer = ensemble.last_writer().filter(|writer| *writer != me && another_could(ensemble, me));
        let gone = writer.map(|writer| {
            Leave::refused("C11", format!("{writer} was promoted after this server but is not writable now"))
        });
        Roles::Unsettled(taking.or(gone).unwrap_or_else(|| Leave::refused("C5", why)))
    };
    let Some((name, member)) = other.and_then(|other| record.members.get_key_value(other)) else {
        return not_yet("no server is writable yet".to_owned());
    };
    let holds = |master: &Seen<Master>| master.record.name == *name && master.record.epoch == record.epoch;
    if member.state != MemberState::ReadWrite || !ensemble.master.here().is_some_and(holds) || record.handover.is_some()
    {
        return not_yet(format!("{name} is recorded as the primary but is not active"));
    }
    let primary =
        NewPrimary { name: name.clone(), address: member.address.clone(), server_uuid: member.server_uuid.clone() };
    match unknown_server(ensemble, record, name, ours) {
        None => Roles::Settled(primary),
        Some(unknown) => {
            let text = format!(
                "cannot determine whether {unknown} received the in-flight commits, whose GTIDs would be reused"
            );
            Roles::Doubtful(primary, Leave::refused("C9", text))
        }
    }
}

/// Whether anybody else is to be promoted at all. One whose mysqld is down may be back in a moment.
fn another_could(ensemble: &Ensemble, me: &str) -> bool {
    ensemble.agents.values().any(|agent| agent.record.name != me && consent::is_candidate(&agent.record))
}

/// Somebody else has claimed the role and opens its server, or leads the race with enough votes and claims it as soon as it has applied what it has
/// received.
fn taking_over(ensemble: &Ensemble, topology: &Seen<Topology>, me: &str) -> Option<Leave> {
    let durability = &topology.record.durability;
    let holds = |master: &&Seen<Master>| master.record.name != me && master.record.epoch == topology.record.epoch;
    if let Some(master) = ensemble.master.here().filter(holds) {
        let why = format!("{} is being promoted and is not writable yet", master.record.name);
        return Some(Leave::refused("C8", why));
    }
    let locks = ensemble.locks.iter().map(|(sequence, lock)| (*sequence, lock));
    let counted = election::counted(locks, topology.version);
    let (_, leader) = election::leader(&counted).filter(|(_, lock)| lock.record.name != me)?;
    election::quorum_missing(&counted, durability, topology.record.last_writer.as_deref()).is_none().then(|| {
        let name = &leader.record.name;
        Leave::refused("C8", format!("{name} has won the election and is applying its relay log"))
    })
}

/// A server of which it is not known what it has received of ours.
///
/// **Read in the present epoch, and receiving nothing from us**, a member gets no more of ours than its record has: we are down, a connection to
/// us that is over brings nothing more, and whoever else it receives from is looked at as well. So it is with a replica of the new primary, and
/// with a server that stays out with transactions of its own: it follows nobody, or has the channel of an earlier time still. Waited for in vain,
/// it would make each primary that is killed after it diverge, too. Where that channel is one to us, it must have been read as not connected
/// after our end: before it we may have stood still, and have sent what was in flight once we went on. An older reading does not do: one that
/// followed the same primary two epochs ago, was pointed at us since, and lost ZooKeeper before it said so is shown as following still, for as
/// long as its session lasts; with `sync_replicas: 2`, or as no member of the sync set, nobody missed its vote. Who is no member (yet) may have
/// received from us as well; whom it follows says nothing.
///
/// **Who has led an epoch since ours** has none of what is to be taken back, also where it is down. All that it had received it had executed when
/// it claimed the role, and that became the floor, which each later claimer had to hold (none was forced: C4). The present primary lacks what is
/// to be taken back: so no leader since ours had it, and nobody gets it from one of them. Else old primaries that were killed one after the other
/// would wait for each other to follow, until all were let start and diverged.
fn unknown_server(ensemble: &Ensemble, topology: &Topology, primary: &str, ours: Ours<'_>) -> Option<String> {
    let Ours { name: me, seen, wrote, told_from } = ours;
    let server = |name: &String| ensemble.agents.get(name).and_then(|agent| agent.record.server.as_ref());
    let read_since = |server: &ServerRecord| server.read_in >= Some(topology.epoch);
    let told_since = |name: &String| ensemble.agents.get(name).is_some_and(|agent| agent.first_seen >= told_from);
    let our_address = topology.members.get(me).map(|member| &member.address);
    let from_us = |source: &SourceRecord| match &source.server_uuid {
        Some(uuid) => uuid.eq_ignore_ascii_case(&seen.server_uuid),
        // It has not been let in there yet.
        None => Some(&source.address) == our_address,
    };
    let may_receive =
        |name: &String, source: &SourceRecord| from_us(source) && (source.io_running || !told_since(name));
    let known = |name: &String, server_uuid: &String| {
        server(name).is_some_and(|server| {
            let has_told =
                read_since(server) && !server.source.as_ref().is_some_and(|source| may_receive(name, source));
            server.server_uuid == *server_uuid && (has_told || server.led_in.is_some_and(|led| led > wrote.epoch))
        })
    };
    let members = topology.members.iter().filter(|(name, member)| !known(name, &member.server_uuid));
    let strangers = ensemble.agents.keys().filter(|name| !topology.members.contains_key(*name));
    let strangers = strangers.filter(|name| server(name).is_some_and(|server| !read_since(server)));
    // That we have shut one out (`Durability::shut_out`) does not show what it has received: it is recorded before its account is locked, and
    // whoever claims the role next counts it in the sync set again, however far we had come.
    let unknown = members.map(|(name, _)| name).chain(strangers).filter(|name| *name != me && *name != primary);
    // One without an agent that has seen its server is named first: it is the one that may never tell.
    unknown.min_by_key(|name| server(name).is_some()).cloned()
}
