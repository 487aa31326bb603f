//! A server that is brought back as a replica, if need be with the data of another (`rejoin`, `rejoin.policy`): what is asked for,
//! what is known of a copy, which server is copied from, and what stands in the way. The rows are in [`super::rows::rejoin`].
//!
//! `CLONE INSTANCE` drops all data before it copies. The hazards and their rules:
//!
//! | hazard | rule |
//! | --- | --- |
//! | the server holds the last copy of an acknowledged write | it is told to stop receiving, its agent publishes that it acknowledges nothing, and in an undegraded `lossless` it has to be out of the sync set before the copy begins: until then nothing is dropped, and the primary removes it only after the others have acknowledged a later heartbeat |
//! | it stops to acknowledge, and no other replica does: commits would wait | not begun while too few others acknowledge ([`hindered`]) |
//! | it is asked for on a replica, which is promoted, loses the role again, and is then emptied | a wish is for the epoch in which it was made |
//! | the primary is lost while nothing was dropped yet | the wish waits: the server stops, votes and leads as any other; the rows of the race come first |
//! | the same while its data is being replaced | the copy goes on, and this server takes no part whatever it seems to hold: noted on the disk before the first statement ([`struct@Copy`]), lifted only when the copy is complete |
//! | the agent is restarted meanwhile | the note and the server's own `performance_schema.clone_status` say how far it has come; the statement goes on without us |
//! | the copy breaks (its donor dies, mysqld is killed): the server runs, is empty, has no GTIDs but accounts, and would replicate from the start | the note stands, so it follows nobody; tried again, from another donor where there is one, [`ATTEMPTS`] times in earnest, and then now and then |
//! | an operator restores a backup after a copy that broke, and the next attempt drops it | a server that holds data again is left to him ([`holds_other_data`]): he says that it is whole, or asks for a copy |
//! | an earlier copy is taken for this one | the note has when the last one before had begun |
//! | CLONE is refused under `super_read_only`, and fails while it drops tables; without it administrators write | lifted until the tables are dropped, `read_only` stays; set again while CLONE copies (seen on 9.7), and persisted, so that the restart comes up read-only |
//! | the agent, or the guard, finds a server that is not `super_read_only` meanwhile, and fences it | not while the action is under way that lifted it, nor while a restarted agent finds CLONE executed (S4), and not while the note stands (the guard): it stands only on a server that was read-only without a lease |
//! | the donor was a replica, so its replication channel is copied too: wrong account, a relay log that is not there | thrown away before the note is lifted; then the server is pointed at the primary as a new one |
//! | a number of what it throws away is given again when it is the primary once more; a server that was away all the time, and had received the old one, passes the new one over | it gets another `server_uuid` with the restart that ends the copy |
//! | the policy throws away, and nobody has looked, what was acknowledged to clients and stands nowhere else | by itself it begins only where what is thrown away was looked for, and a whole copy of it is kept or none of it can have been acknowledged (`only_copy`) |
//! | its votes count for what it held before | it lives anew ([`super::holdings`]), and is not in the sync set |

use serde::{Deserialize, Serialize};

use super::action::MysqlAction;
use super::case::Case;
use super::changes;
use super::fitness::{self, series};
use super::records::{AgentRecord, DurabilityMode, Progress, Topology};
use super::rows::heartbeats::holds_nothing_else;
use super::time::Moment;
use super::view::{Ensemble, IoThread, Server, ServerFacts};

/// `rejoin.policy`: what a returning server does by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// Follow the new primary if nothing extra is held.
    #[default]
    Auto,
    /// Besides: be rebuilt from another server where transactions are extra or missing.
    Clone,
    /// Wait for `rejoin`.
    Manual,
}

/// How often a copy is begun in earnest for one wish.
pub const ATTEMPTS: u32 = 5;
/// A replica whose newest heartbeat is older gives its data to nobody. Unit: milliseconds.
const DONOR_LAG_MS: u64 = 30_000;

/// What `rejoin` has asked for on this host; kept in `state_dir` until it has come to an end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// Names it.
    pub operation: String,
    /// Rebuild the server, whatever it holds.
    pub clone: bool,
    /// An operator says that the server's data is whole, though a replication filter was seen ([`super::left_out`]) or a copy broke.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_complete: bool,
    /// From this member alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// In this epoch alone; none: a copy is complete, and the server is to follow whoever is primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
}

/// A copy that was begun, or is about to: the data of this server counts for nothing until it is complete. Kept in `state_dir`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The wish's name; that of the policy where nobody asked.
    pub operation: String,
    /// The member that is copied from.
    pub donor: String,
    /// From this member alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// 1 for the first.
    pub attempt: u32,
    /// The life of mysqld in which it was begun.
    pub life: String,
    /// When the last copy before it had begun, by the server's own words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// An earlier attempt has dropped data.
    pub dropped: bool,
    /// The `server_uuid` under which what is thrown away was numbered; none where it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_uuid: Option<String>,
}

impl Copy {
    /// For a note that cannot be read: a copy was begun, and nothing more is known.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            operation: "unknown".to_owned(),
            donor: "unknown".to_owned(),
            from: None,
            attempt: ATTEMPTS,
            life: String::new(),
            before: None,
            dropped: true,
            server_uuid: None,
        }
    }
}

/// A server's word on its last copy, and since when it has been the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopySeen {
    /// The life of mysqld that said it.
    pub life: String,
    /// What it said.
    pub said: CopyStatus,
    /// When `bytes` or `stage` was last seen to change.
    pub grew: Moment,
}

/// What a server says of its last copy (`performance_schema.clone_status`, `clone_progress`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CopyStatus {
    /// How far it is.
    pub state: CopyState,
    /// When it had begun, in the server's words; none where there was none, or no plugin is there to tell.
    pub began: Option<String>,
    /// Why it failed.
    pub error: String,
    /// The statement is being executed.
    pub running: bool,
    /// The data of before is gone, or going.
    pub dropped: bool,
    /// The data of before is gone: what comes is copied.
    pub emptied: bool,
    /// What it is doing.
    pub stage: String,
    /// Copied by now. Unit: bytes.
    pub bytes: u64,
    /// To be copied, as estimated. Unit: bytes.
    pub of: u64,
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CopyState {
    /// None, or not one that is known.
    #[default]
    None,
    /// Under way, or ended with mysqld.
    InProgress,
    /// Complete.
    Completed,
    /// Broken off.
    Failed,
}

/// How a wish has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The wish.
    pub operation: String,
    /// Whether it was fulfilled.
    pub done: bool,
    /// In words.
    pub detail: String,
}

/// How far a wish has come, in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinRecord {
    /// The wish.
    pub operation: String,
    /// How far.
    pub progress: RejoinProgress,
    /// In words.
    pub detail: String,
    /// The data of before is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// Copied by now. Unit: bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// To be copied, as estimated. Unit: bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<u64>,
}

/// See [`RejoinRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RejoinProgress {
    /// Asked for; nothing dropped.
    Asked,
    /// A copy was begun.
    Copying,
    /// Follows the primary.
    Done,
    /// Given up.
    Failed,
}

/// A rebuild that is to be begun.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted<'a> {
    /// Its name.
    pub operation: &'a str,
    /// From this member alone.
    pub from: Option<&'a str>,
    /// An operator has asked for it.
    pub by_hand: bool,
}

/// The name of a rebuild that nobody but the policy has asked for.
pub const BY_POLICY: &str = "policy";

/// Whether a rebuild is wanted, by hand or by the policy.
#[must_use]
pub fn wanted<'a>(case: &Case<'a>) -> Option<Wanted<'a>> {
    let server = &case.view.server;
    if let Some(wish) = &server.rejoin {
        let from = wish.from.as_deref();
        return wish.clone.then_some(Wanted { operation: &wish.operation, from, by_hand: true });
    }
    let purged = || case.facts().and_then(|facts| facts.channel.as_ref()).is_some_and(super::view::Channel::is_purged);
    // No data is thrown away for heartbeats, and whoever holds nothing else may have to acknowledge.
    let apart = (!server.errant.is_empty() && !holds_nothing_else(case)) || purged();
    (case.view.own.rejoin == Policy::Clone && apart && case.member().is_some()).then_some(Wanted {
        operation: BY_POLICY,
        from: None,
        by_hand: false,
    })
}

/// Whether this server is to acknowledge nothing any more, since its data is about to be replaced.
#[must_use]
pub fn leaving(case: &Case<'_>) -> bool {
    case.view.server.copy.is_some() || wanted(case).is_some_and(|wanted| hindered(case, &wanted).is_none())
}

/// Whether the primary counts on this server: it is, or may be, one that has acknowledged what no other has.
#[must_use]
pub fn counted_on(case: &Case<'_>, topology: &Topology) -> bool {
    let durability = &topology.durability;
    let listed = |names: &[String]| names.iter().any(|name| name == case.me());
    // Degraded: nobody is promoted by votes, and the primary has everything.
    durability.mode == DurabilityMode::Lossless
        && !durability.degraded
        && (listed(&durability.sync) || listed(&durability.retiring))
}

/// Why a rebuild cannot be begun at this moment; nothing is touched meanwhile.
#[must_use]
pub fn hindered(case: &Case<'_>, wanted: &Wanted<'_>) -> Option<String> {
    let Some(topology) = case.topology() else { return Some("the cluster has no topology".to_owned()) };
    let topology = &topology.record;
    if topology.primary.as_deref() == Some(case.me()) || case.own_master().is_some() {
        return Some("this server is the primary; hint: promote another member first".to_owned());
    }
    let master = case.others_master().filter(|master| master.record.epoch == topology.epoch);
    if master.is_none() || topology.primary.is_none() {
        return Some("the cluster has no primary".to_owned());
    }
    let switch = case.view.ensemble.switchover.record().filter(|request| request.epoch == topology.epoch);
    let asked = |request: &&super::records::SwitchoverRequest| {
        matches!(request.progress, Progress::Requested | Progress::Released)
    };
    if topology.handover.is_some() || switch.filter(asked).is_some() {
        return Some("a switchover is in progress".to_owned());
    }
    if !wanted.by_hand && case.view.ensemble.pause.here().is_some() {
        return Some("failover is paused".to_owned());
    }
    if case.facts().is_some_and(ServerFacts::writable) {
        return Some("this server is writable; hint: SET GLOBAL super_read_only=ON".to_owned());
    }
    if case.own_locks().next().is_some() {
        return Some("an election is in progress".to_owned());
    }
    if let Some(why) = only_copy(case).filter(|_| !wanted.by_hand) {
        return Some(why);
    }
    if !counted_on(case, topology) {
        return None;
    }
    let others = others_acknowledge(&case.view.ensemble, topology, case.me());
    (!topology.durability.is_enough(others)).then(|| {
        format!(
            "commits need {} semi-sync acknowledgement(s), but only {others} other replica(s) acknowledge; \
             hint: add or repair another replica first",
            topology.durability.k()
        )
    })
}

/// How many members of the sync set besides `me` acknowledge, by what their agents say.
#[must_use]
pub fn others_acknowledge(ensemble: &Ensemble, topology: &Topology, me: &str) -> usize {
    let acknowledges = |name: &&String| {
        let server = ensemble.agents.get(*name).and_then(|agent| agent.record.server.as_ref());
        name.as_str() != me && server.is_some_and(|server| server.acknowledging)
    };
    topology.durability.sync.iter().filter(acknowledges).count()
}

/// What speaks against throwing this server's data away with nobody looking on: something may have been acknowledged, and there is no whole copy.
fn only_copy(case: &Case<'_>) -> Option<String> {
    let server = &case.view.server;
    // Written since it was compared last, or never compared: one that lacks what is purged was not, as a rule.
    if !changes::held_beyond_published(case).is_some_and(|extra| server.errant.contains(&extra)) {
        return Some("the server has not been checked for errant transactions yet".to_owned());
    }
    if server.errant.is_empty() {
        return None;
    }
    let Some(examined) =
        server.examined.as_ref().filter(|examined| examined.extra == server.errant && !server.scanning_no_ops)
    else {
        return Some("the binlog scan for the errant transactions has not finished".to_owned());
    };
    (!examined.can_be_spared()).then(|| {
        "the errant transactions may have been acknowledged and no complete copy was saved; \
         hint: run 'rejoin --clone' on this host to discard them"
            .to_owned()
    })
}

/// Whether this server holds data that does not come from the copy that broke. Somebody has put it there since, from a backup as a rule. One that
/// broke while it dropped tables has left the list of transactions as it was: it is known by the server's own word on the copy, which stands with
/// the data.
#[must_use]
pub fn holds_other_data(server: &Server, copy: &Copy) -> bool {
    let Some(((facts, _), seen)) = server.facts.as_ref().zip(server.copying.as_ref()) else { return false };
    // The UUID goes with the data that is dropped.
    let another = copy.server_uuid.as_ref().is_some_and(|uuid| *uuid != facts.server_uuid);
    let no_copy_known = seen.said.state == CopyState::None && seen.said.error.is_empty();
    // What an earlier life said last may be of a copy that is complete by now.
    (another || (copy.dropped && no_copy_known)) && seen.life == facts.incarnation && !facts.executed.is_empty()
}

/// Whom to copy from: a healthy replica before the primary, and not `avoid` where another is there.
///
/// # Errors
/// Why there is none, each member with its reason.
pub fn donor<'a>(case: &Case<'a>, from: Option<&str>, avoid: Option<&str>) -> Result<&'a AgentRecord, String> {
    let Some(topology) = case.topology() else { return Err("the cluster has no topology".to_owned()) };
    let topology = &topology.record;
    let mut fit = Vec::new();
    let mut against = Vec::new();
    for name in topology.members.keys().filter(|name| *name != case.me()) {
        if from.is_some_and(|from| from != name) {
            continue;
        }
        match unfit(case, topology, name) {
            Ok(agent) => fit.push(agent),
            Err(why) => against.push(format!("{name}: {why}")),
        }
    }
    let key = |agent: &&AgentRecord| {
        let lag = agent.server.as_ref().and_then(|server| server.lag_ms).unwrap_or(0);
        (avoid == Some(agent.name.as_str()), topology.primary.as_ref() == Some(&agent.name), lag, agent.name.clone())
    };
    fit.into_iter().min_by_key(key).ok_or_else(|| match from {
        Some(from) if against.is_empty() => format!("{from} is not another member of the cluster"),
        _ => format!("no clone donor is available ({})", against.join("; ")),
    })
}

/// The member's agent, or what speaks against copying from its server.
fn unfit<'a>(case: &Case<'a>, topology: &Topology, name: &str) -> Result<&'a AgentRecord, &'static str> {
    let agent = case.agent(name).ok_or("the agent is not running")?;
    // It would be refused only after `super_read_only` was lifted for it.
    if agent.address.starts_with('[') {
        return Err("mysql.advertise is an IPv6 address, but CLONE needs a host name or IPv4 address");
    }
    let server = agent.server.as_ref().filter(|server| server.healthy).ok_or("MySQL is not responding")?;
    if agent.rejoin.as_ref().is_some_and(|rejoin| rejoin.progress == RejoinProgress::Copying || rejoin.dropped) {
        return Err("the server is being rebuilt");
    }
    if !server.errant.is_empty() {
        return Err("the server has errant transactions");
    }
    // The hole would be copied, and forgotten with it. The last writer's data is the truth.
    if fitness::lacks_data(agent) && topology.last_writer.as_deref() != Some(name) {
        return Err("data may be missing because of a replication filter");
    }
    // CLONE copies within a series alone (8.0 within one version, which the server itself refuses).
    if case.facts().is_some_and(|facts| series(&facts.version) != series(&server.version)) {
        return Err("the server runs a different MySQL release series");
    }
    if topology.primary.as_deref() == Some(name) {
        return if server.writable { Ok(agent) } else { Err("the primary is not writable") };
    }
    let primary = topology.primary.as_ref().and_then(|primary| topology.members.get(primary));
    if !primary.is_some_and(|primary| changes::follows(agent, &primary.server_uuid)) {
        return Err("the server does not replicate from the primary");
    }
    let running = server.source.as_ref().is_some_and(|source| source.io_running && source.sql_running);
    match server.lag_ms {
        Some(lag) if running && lag <= DONOR_LAG_MS => Ok(agent),
        _ => Err("replication is lagging or stopped"),
    }
}

/// An attempt that is to begin ([`MysqlAction::Clone`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Begin {
    /// The member that is copied from.
    pub donor: String,
    /// Its `host:port`.
    pub address: String,
    /// Its UUID; another server at that address is refused.
    pub server_uuid: String,
    /// The wish's name.
    pub operation: String,
    /// The wish was for this member alone.
    pub from: Option<String>,
    /// 1 for the first.
    pub attempt: u32,
    /// An earlier attempt has dropped data.
    pub dropped: bool,
}

/// The action that begins an attempt.
#[must_use]
pub fn begin(donor: &AgentRecord, operation: &str, from: Option<&str>, attempt: u32, dropped: bool) -> MysqlAction {
    MysqlAction::Clone(Box::new(Begin {
        donor: donor.name.clone(),
        address: donor.address.clone(),
        server_uuid: donor.server.as_ref().map(|server| server.server_uuid.clone()).unwrap_or_default(),
        operation: operation.to_owned(),
        from: from.map(str::to_owned),
        attempt,
        dropped,
    }))
}

/// Whether our server certainly receives and acknowledges nothing, and ZooKeeper has that from us: then the `topology` beside it in
/// the view is no older.
#[must_use]
pub fn said_stopped(case: &Case<'_>) -> bool {
    let server = case.agent(case.me()).and_then(|agent| agent.server.as_ref());
    server.is_some_and(|server| {
        server.acknowledges == Some(false) && server.source.as_ref().is_none_or(|source| !source.io_running)
    })
}

/// Whether our server receives or acknowledges, or might after a start of its IO thread.
#[must_use]
pub fn receives(facts: &ServerFacts) -> bool {
    facts.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No) || facts.semi_sync.may_acknowledge()
}
