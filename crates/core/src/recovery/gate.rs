//! The gate that every clone passes before it erases a server (`docs/guides/recovery.md#what-a-clone-checks`).
//!
//! It asks three questions. Can the clone be completed now? Will the result be complete? Does the recipient have
//! anything that exists nowhere else? `--allow-data-loss` overrides the last two.
//!
//! The evidence comes from the cluster's records ([`plan`]) and from the servers ([`Inspection`]). The subcommands ask
//! first, so that a refusal changes nothing. The agent asks again before each attempt. Before the first, it also
//! compares the [`UnprovenRows`] with the primary's, and saves those that differ.

use std::collections::BTreeSet;
use std::fmt;

use super::layout::Mismatch;
use crate::message::describe_errant;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, ServerRecord, Topology};
use crate::model::rejoin::{ClonePlan, Loss, Recipient, TableName, UnprovenRows};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification::{self, DataState, unverified};

/// The server that a clone copies.
pub struct Donor {
    /// The member's name. For the seed of a standby, it is the address of the upstream server.
    pub name: String,
    /// Its `host:port`.
    pub address: String,
    pub(super) server_uuid: String,
}

impl Donor {
    /// Returns the server of this agent as a donor.
    pub fn of(agent: &AgentRecord) -> Self {
        let server_uuid = agent
            .server
            .as_ref()
            .map(|server| server.server_uuid.clone())
            .unwrap_or_default();
        Self {
            name: agent.name.clone(),
            address: agent.address.clone(),
            server_uuid,
        }
    }
}

/// Why a clone would fail after it has dropped the data, or would produce a broken server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The donor's commits do not finish, and the clone would wait for them.
    CommitsBlocked,
    /// These sessions on the donor can write rows that come too late for the clone, and are not replicated.
    UnloggedSessions(Vec<u64>),
    /// The donor has tables that cannot be opened after a clone.
    NotClonable(Vec<TableName>),
    /// MySQL's clone cannot drop these tables or schemas, because it does not quote their names.
    BacktickInName(Vec<String>),
    /// MySQL's clone cannot drop these tables, whose files an earlier clone has left out.
    FilesMissing(Vec<TableName>),
    /// MySQL's clone cannot drop the tables of these schemas, which are `READ ONLY`.
    ReadOnlySchemas(Vec<String>),
    /// A prepared XA transaction on the recipient would block the clone halfway through dropping the tables.
    PreparedXa,
    /// The donor's files do not fit the recipient.
    Layout(Mismatch),
}

/// The result of querying the donor and the recipient.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    /// What would make the clone fail.
    pub obstacles: Vec<Obstacle>,
    /// The data that the clone would erase or leave out.
    pub losses: Vec<Loss>,
}

/// Evidence that a clone may erase the recipient. Only [`check`] builds it.
#[derive(Debug)]
pub struct Cleared(Vec<Loss>);

impl Cleared {
    /// Describes what `--allow-data-loss` gives up, if anything.
    pub fn accepted_losses(&self) -> Option<String> {
        let Self(losses) = self;
        if losses.is_empty() {
            return None;
        }

        let descriptions: Vec<String> = losses.iter().map(describe_loss).collect();
        Some(format!("--allow-data-loss accepts this: {}", descriptions.join("; ")))
    }
}

/// Why a clone may not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The clone would fail, or produce a broken server. No option overrides this.
    CannotComplete(Vec<Obstacle>),
    /// The clone would lose data, and `--allow-data-loss` was not given.
    WouldLose(Vec<Loss>),
}

/// Decides whether a clone may start.
///
/// # Errors
/// The clone could not be completed, or would lose data without `--allow-data-loss`.
pub fn check(plan: &ClonePlan, inspection: Inspection) -> Result<Cleared, Refusal> {
    if !inspection.obstacles.is_empty() {
        return Err(Refusal::CannotComplete(inspection.obstacles));
    }

    let mut losses = Vec::new();
    for loss in plan.losses.iter().cloned().chain(inspection.losses) {
        if !losses.contains(&loss) {
            losses.push(loss);
        }
    }

    if losses.is_empty() || plan.allow_data_loss {
        Ok(Cleared(losses))
    } else {
        Err(Refusal::WouldLose(losses))
    }
}

/// Returns what the cluster's records say about replacing the server of `name` with a clone of `donor`.
pub fn plan(snapshot: &ClusterSnapshot, topology: &Topology, name: &str, donor: &Donor) -> ClonePlan {
    let mut plan = plan_for_discarded(topology, name, donor);
    plan.losses.extend(recorded_losses(snapshot, topology, name));

    // The agent looks for errant transactions only on the server that `topology` records. It saves those that it has
    // already found on any server.
    let recorded_uuid = topology.members.get(name).map(|member| &member.server_uuid);
    let agent_saves_errant = server(snapshot, name)
        .is_some_and(|server| Some(&server.server_uuid) == recorded_uuid || !server.errant.is_empty());
    plan.recipient = if agent_saves_errant {
        Recipient::Member
    } else {
        Recipient::Unmanaged
    };
    plan.unproven = unproven_rows(snapshot, topology, name);
    plan
}

/// Returns the rows of the member `name` that no comparison has found on the primary.
pub fn unproven_rows(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> UnprovenRows {
    // They are a dump's. The member's own rows have passed the gate before the load.
    if snapshot.restore_of(name).is_some_and(|restore| restore.dump.is_some()) {
        return UnprovenRows::Of(BTreeSet::new());
    }

    // A comparison leaves out what the filters exclude.
    if DataState::of(snapshot, topology, name).may_be_erased() && topology.filters.is_empty() {
        UnprovenRows::Of(topology.accepted_rows.clone())
    } else {
        UnprovenRows::All
    }
}

/// Like [`plan`], for a recipient that has nothing left to lose.
pub(crate) fn plan_for_discarded(topology: &Topology, name: &str, donor: &Donor) -> ClonePlan {
    let mut losses = Vec::new();
    let objects = verification::incomplete_objects(topology, &donor.name);
    if !objects.is_empty() {
        losses.push(Loss::DonorIncomplete {
            donor: donor.name.clone(),
            objects,
        });
    }

    let primary = topology
        .primary
        .as_ref()
        .and_then(|primary| topology.members.get(primary));
    ClonePlan {
        name: name.to_owned(),
        recipient: Recipient::Discarded,
        primary: primary.map_or(&donor.address, |primary| &primary.address).clone(),
        losses,
        unproven: UnprovenRows::Of(BTreeSet::new()),
        allow_data_loss: false,
    }
}

/// Like [`plan`], for a member whose data `standby follow` or `restore` gives up for that of `source`, an address.
/// `is_related` says that both have the same origin.
pub fn plan_to_discard(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    source: &str,
    is_related: bool,
) -> ClonePlan {
    let mut losses = recorded_losses(snapshot, topology, name);
    let member = name.to_owned();

    if let Some(server) = server(snapshot, name)
        && server.healthy
    {
        // The member's agent will start this clone without waiting until it has saved the errant transactions.
        let has_unexamined_errant = !server.errant.is_empty() && server.divergence.is_none();
        if has_unexamined_errant && !topology.is_detached(name) {
            let gtids = server.errant.clone();
            losses.push(Loss::UnsavedTransactions { member, gtids });
        }
    } else {
        losses.push(Loss::Unknown { member });
    }

    ClonePlan {
        name: name.to_owned(),
        recipient: if is_related {
            Recipient::Member
        } else {
            Recipient::Unmanaged
        },
        primary: source.to_owned(),
        losses,
        unproven: UnprovenRows::Of(BTreeSet::new()),
        allow_data_loss: false,
    }
}

/// Returns, as a loss, the part of `extra` that the agent of the member `name` reports neither as errant nor as no-ops.
/// `None` if it reports all of them, or if the member is detached.
pub fn unnoticed_transactions(snapshot: &ClusterSnapshot, name: &str, extra: &GtidSet) -> Option<Loss> {
    let topology = snapshot.topology.record();
    if topology.is_some_and(|topology| topology.is_detached(name)) {
        return None;
    }

    let reported = server(snapshot, name)
        .map(|server| server.errant.union(&server.no_ops))
        .unwrap_or_default();
    let unnoticed = extra.subtract(&reported);
    if unnoticed.is_empty() {
        return None;
    }

    Some(Loss::UnsavedTransactions {
        member: name.to_owned(),
        gtids: unnoticed,
    })
}

fn server<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a ServerRecord> {
    snapshot.agents.get(name)?.record.server.as_ref()
}

/// Returns the data that the member `name` may have and the primary lacks, according to the cluster's records.
fn recorded_losses(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Vec<Loss> {
    let mut losses = Vec::new();
    let member = name.to_owned();
    let server = server(snapshot, name);

    // A detached server's GTIDs say nothing about its data.
    let gtids = server.map(unsaved_transactions).unwrap_or_default();
    if !gtids.is_empty() && !topology.is_detached(name) {
        losses.push(Loss::UnsavedTransactions {
            member: member.clone(),
            gtids,
        });
    }

    // The results of `verify` may describe a data directory that has been replaced since.
    let Some(record) = verification::of(topology, name) else {
        return losses;
    };
    if server.is_some_and(|server| server.server_uuid != record.server_uuid) {
        return losses;
    }

    let objects = verification::last_copies(topology, name);
    if !objects.is_empty() {
        losses.push(Loss::LastCopy {
            member: member.clone(),
            objects,
        });
    }
    if unverified::may_be_ahead(topology, name) {
        losses.push(Loss::UnloggedWrites { member });
    }
    losses
}

/// Returns the errant transactions that a client may have seen commit, and that could not be saved. The agent starts no
/// clone until it has tried to.
fn unsaved_transactions(server: &ServerRecord) -> GtidSet {
    let Some(divergence) = &server.divergence else {
        return GtidSet::new();
    };
    let is_saved_completely = divergence.whole;
    if is_saved_completely {
        return GtidSet::new();
    }

    server
        .errant
        .subtract(&divergence.unacknowledged)
        .subtract(&server.given)
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message().fmt(f)
    }
}

impl From<Refusal> for Message {
    fn from(refusal: Refusal) -> Self {
        refusal.message()
    }
}

impl Refusal {
    /// Describes the refusal of a clone.
    pub fn message(&self) -> Message {
        self.describe("clone")
    }

    /// Returns the problems, and then their hints. `operation` names what would erase the server.
    pub fn describe(&self, operation: &str) -> Message {
        match self {
            Self::CannotComplete(obstacles) => Message::merge(obstacles.iter().map(describe_obstacle))
                .unwrap_or_default()
                .context(format!("the {operation} could not be completed")),
            Self::WouldLose(losses) => Message::merge(losses.iter().map(describe_loss_with_hints))
                .unwrap_or_default()
                .context(format!("the {operation} would lose data"))
                .with_hint(format!(
                    "add --allow-data-loss to the {operation}'s command once you have saved that data, or to lose it; \
                     afterwards, copy the saved rows that you need to the primary"
                )),
        }
    }
}

fn describe_obstacle(obstacle: &Obstacle) -> Message {
    match obstacle {
        Obstacle::CommitsBlocked => {
            Message::new("commits on the donor do not finish, and the clone would wait for them")
                .with_hint("run 'mysql-ha-agent status' to see what blocks them")
                .with_hint("if they wait for a replica, 'mysql-ha-agent degrade' lets the primary go on alone")
        }
        Obstacle::UnloggedSessions(ids) => {
            let ids = list(ids);
            let problem = format!("a dump may be loading into the donor: sql_log_bin is off in its session {ids}");
            Message::new(problem).with_hint("let it finish, or close that session")
        }
        Obstacle::NotClonable(tables) => {
            let problem = format!(
                "{} would be unreadable, because a clone copies only InnoDB",
                list(tables)
            );
            with_conversion_hints(Message::new(problem), tables)
        }
        Obstacle::BacktickInName(names) => {
            let problem = format!("MySQL's clone cannot drop {}, because of the backtick", list(names));
            let rename = on_recipient("RENAME TABLE …");
            Message::new(problem).with_hint(format!("run 'maintenance on' and STOP REPLICA, and then {rename}"))
        }
        Obstacle::FilesMissing(tables) => {
            let problem = format!("MySQL's clone cannot drop {}, whose files are missing", list(tables));
            let quoted: Vec<String> = tables.iter().map(TableName::quoted).collect();
            let drop_tables = on_recipient(&format!("DROP TABLE IF EXISTS {}", quoted.join(", ")));
            Message::new(problem).with_hint(format!("copy any remaining files, then run {drop_tables}"))
        }
        Obstacle::ReadOnlySchemas(names) => {
            let problem = format!("MySQL's clone cannot drop the read-only schema {}", list(names));
            let alter = on_recipient("ALTER SCHEMA … READ ONLY=0");
            Message::new(problem).with_hint(format!("run {alter}"))
        }
        Obstacle::PreparedXa => {
            let rollback = on_recipient("XA ROLLBACK …");
            let hint = format!("try again when XA RECOVER lists none; without replication, run {rollback}");
            Message::new("a prepared XA transaction on the recipient would block it").with_hint(hint)
        }
        Obstacle::Layout(mismatch) => mismatch.message(),
    }
}

fn describe_loss(loss: &Loss) -> String {
    match loss {
        Loss::NotCopied(tables) => format!(
            "{} would be empty, because a clone copies only InnoDB rows",
            list(tables)
        ),
        Loss::DonorIncomplete { donor, objects } => format!("the donor {donor} lacks rows of {}", list(objects)),
        Loss::LastCopy { member, objects } => format!("{member} may have the only copy of rows in {}", list(objects)),
        Loss::UnsavedTransactions { member, gtids } => format!(
            "{member} has {} that may have been acknowledged, and no complete copy was saved",
            describe_errant(gtids)
        ),
        Loss::UnloggedWrites { member } => format!("{member} may have writes that never reached the present primary"),
        Loss::Unknown { member } => format!("{member} cannot be examined"),
        Loss::Uncompared { member, why } => format!("{member} may have the only copy of rows: {}", why.text()),
    }
}

fn describe_loss_with_hints(loss: &Loss) -> Message {
    let message = Message::new(describe_loss(loss));
    match loss {
        Loss::NotCopied(tables) => with_conversion_hints(message, tables),
        Loss::DonorIncomplete { .. } => message.with_hint("name another donor with --from"),
        Loss::LastCopy { member, objects } => message.with_hint(dump_hint(member, &dump_arguments(objects))),
        Loss::UnsavedTransactions { member, .. } | Loss::Uncompared { member, .. } => {
            message.with_hint(dump_hint(member, ALL_DATABASES))
        }
        Loss::UnloggedWrites { member } => {
            let save_all = dump_hint(member, ALL_DATABASES);
            message
                .with_hint("run 'mysql-ha-agent verify'")
                .with_hint(format!("if {member} does not replicate, {save_all}"))
        }
        Loss::Unknown { member } => message.with_hint(format!("start MySQL and the agent on {member}")),
    }
}

/// Describes the refusal of a clone because the [`UnprovenRows`] of `member` could not be compared or saved.
pub fn unsaved_rows(member: &str, why: Message) -> Message {
    let refusal = Refusal::WouldLose(vec![Loss::Uncompared {
        member: member.to_owned(),
        why,
    }]);
    refusal.message()
}

const ALL_DATABASES: &str = "--all-databases";

/// Returns the arguments with which `mysqldump` saves at least these tables and schemas.
fn dump_arguments(objects: &[String]) -> String {
    // A long list may have been cut off.
    if objects.len() > verification::MAX_OBJECTS {
        return ALL_DATABASES.to_owned();
    }

    let is_plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let mut schemas = Vec::new();
    for object in objects {
        let object = object.trim_end_matches(verification::IN_MEMORY);
        let (schema, table) = object.split_once('.').unwrap_or((object, ""));
        if !is_plain(schema) || !is_plain(table) {
            return ALL_DATABASES.to_owned();
        }
        if !schemas.contains(&schema) {
            schemas.push(schema);
        }
    }

    format!("--databases {}", schemas.join(" "))
}

/// Returns the hint on how to save a member's data. `what` holds the arguments that select the databases.
fn dump_hint(member: &str, what: &str) -> String {
    let dump = format!("mysqldump --single-transaction --set-gtid-purged=OFF {what} > saved-$(date +%s).sql");
    format!("to save the data, run '{dump}' on {member}")
}

/// Adds the hints on how to convert `tables` to InnoDB.
fn with_conversion_hints(message: Message, tables: &[TableName]) -> Message {
    let statements: Vec<String> = tables
        .iter()
        .map(|table| format!("ALTER TABLE {} ENGINE=InnoDB", table.quoted()))
        .collect();

    // After the conversion, the gate can no longer see that an earlier clone has left a table empty.
    message
        .with_hint("if a member was cloned before, first run 'verify', which protects rows that it lacks")
        .with_hint("converting blocks writes to a table, and separates a MERGE table from its parts")
        .with_hint(format!("run on the writable server: {}", statements.join("; ")))
}

/// Returns the instructions to run `statement` on the read-only recipient without writing it to the binlog.
fn on_recipient(statement: &str) -> String {
    format!(
        "on the recipient: SET sql_log_bin=0, GLOBAL super_read_only=OFF; {statement}; SET GLOBAL super_read_only=ON"
    )
}

/// Joins the first [`verification::MAX_OBJECTS`] items with commas, and says whether there are more.
fn list(items: &[impl ToString]) -> String {
    let names: Vec<String> = items
        .iter()
        .take(verification::MAX_OBJECTS)
        .map(ToString::to_string)
        .collect();

    let mut text = names.join(", ");
    if items.len() > names.len() {
        text.push_str(" and more");
    }
    text
}
