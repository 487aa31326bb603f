//! The gate that every clone passes before it erases a server (`docs/guides/recovery.md#what-a-clone-checks`).
//!
//! It asks three questions. Can the clone be completed now? Will the result be complete? Does the recipient have
//! anything that exists nowhere else? `--allow-data-loss` overrides the last two.
//!
//! The evidence comes from the cluster's records ([`plan`]) and from the servers ([`Inspection`]). The subcommands ask
//! first, so that a refusal changes nothing. The agent asks again before each attempt.

use std::fmt;

use crate::message::describe_errant;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, ServerRecord, Topology};
use crate::model::rejoin::{ClonePlan, Loss, Recipient, TableName};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification::{self, unverified};

/// The server that a clone copies.
pub struct Donor {
    /// The member, or the address of a standby's feeder.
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
    /// Nor can it drop these tables, whose files an earlier clone has left out.
    FilesMissing(Vec<TableName>),
    /// Nor the tables of these schemas, which are `READ ONLY`.
    ReadOnlySchemas(Vec<String>),
    /// A prepared XA transaction on the recipient would block the clone halfway through dropping the tables.
    PreparedXa,
    /// In bytes. `available` includes what the clone frees.
    DiskTooSmall { needed: u64, available: u64 },
}

/// What the donor and the recipient have shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    pub obstacles: Vec<Obstacle>,
    pub losses: Vec<Loss>,
}

/// Evidence that a clone may erase the recipient. Only [`check`] builds it.
#[derive(Debug)]
pub struct Cleared(Vec<Loss>);

impl Cleared {
    /// Describes what `--allow-data-loss` gives up, if anything.
    pub fn accepted_losses(&self) -> Option<String> {
        let losses: Vec<String> = self.0.iter().map(describe_loss).collect();
        (!losses.is_empty()).then(|| format!("--allow-data-loss accepts this: {}", losses.join("; ")))
    }
}

/// Why a clone may not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// There is no override.
    CannotComplete(Vec<Obstacle>),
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

    // The agent looks for errant transactions on the recorded server, and saves those that it has found on any.
    let recorded = topology.members.get(name).map(|member| &member.server_uuid);
    let is_covered =
        server(snapshot, name).is_some_and(|it| Some(&it.server_uuid) == recorded || !it.errant.is_empty());
    plan.recipient = if is_covered {
        Recipient::Member
    } else {
        Recipient::Unmanaged
    };
    plan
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
    match server(snapshot, name).filter(|server| server.healthy) {
        // Its agent will not wait until it has saved them.
        Some(server) if server.divergence.is_none() && !server.errant.is_empty() && !topology.is_detached(name) => {
            losses.push(Loss::UnsavedTransactions {
                member,
                gtids: server.errant.clone(),
            });
        }
        Some(_) => {}
        None => losses.push(Loss::Unknown { member }),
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
        allow_data_loss: false,
    }
}

/// Returns the loss of those `extra` transactions of the member `name` that its agent has not found.
pub fn unnoticed_transactions(snapshot: &ClusterSnapshot, name: &str, extra: &GtidSet) -> Option<Loss> {
    let found = server(snapshot, name)
        .map(|server| server.errant.union(&server.no_ops))
        .unwrap_or_default();
    let gtids = extra.subtract(&found);
    let is_detached = snapshot
        .topology
        .record()
        .is_some_and(|topology| topology.is_detached(name));
    (!gtids.is_empty() && !is_detached).then(|| Loss::UnsavedTransactions {
        member: name.to_owned(),
        gtids,
    })
}

fn server<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a ServerRecord> {
    snapshot.agents.get(name)?.record.server.as_ref()
}

/// Returns what the member `name` may have, and the primary lacks.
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

    // The findings may describe a data directory that has been replaced since.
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
    match &server.divergence {
        Some(divergence) if !divergence.whole => server
            .errant
            .subtract(&divergence.unacknowledged)
            .subtract(&server.given),
        _ => GtidSet::new(),
    }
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
    const MB: u64 = 1_000_000;
    match obstacle {
        Obstacle::CommitsBlocked => {
            Message::new("commits on the donor do not finish, and the clone would wait for them")
                .with_hint("run 'mysql-ha-agent status' to see what blocks them")
        }
        Obstacle::UnloggedSessions(ids) => Message::new(format!(
            "a dump may be loading into the donor: sql_log_bin is off in its session {}",
            list(ids)
        ))
        .with_hint("let it finish, or close that session"),
        Obstacle::NotClonable(tables) => with_conversion_hints(
            Message::new(format!(
                "{} would be unreadable, because a clone copies only InnoDB",
                list(tables)
            )),
            tables,
        ),
        Obstacle::BacktickInName(names) => Message::new(format!(
            "MySQL's clone cannot drop {}, because of the backtick",
            list(names)
        ))
        .with_hint(format!(
            "run 'maintenance on' and STOP REPLICA, and then {}",
            locally("RENAME TABLE …")
        )),
        Obstacle::FilesMissing(tables) => {
            let quoted: Vec<String> = tables.iter().map(TableName::quoted).collect();
            Message::new(format!(
                "MySQL's clone cannot drop {}, whose files are missing",
                list(tables)
            ))
            .with_hint(format!(
                "copy any remaining files, then run {}",
                locally(&format!("DROP TABLE IF EXISTS {}", quoted.join(", ")))
            ))
        }
        Obstacle::ReadOnlySchemas(names) => Message::new(format!(
            "MySQL's clone cannot drop the read-only schema {}",
            list(names)
        ))
        .with_hint(format!("run {}", locally("ALTER SCHEMA … READ ONLY=0"))),
        Obstacle::PreparedXa => {
            Message::new("a prepared XA transaction on the recipient would block it").with_hint(format!(
                "try again when XA RECOVER lists none; without replication, run {}",
                locally("XA ROLLBACK …")
            ))
        }
        Obstacle::DiskTooSmall { needed, available } => Message::new(format!(
            "the donor has {} MB, but the data directory has space for {} MB",
            needed / MB,
            available / MB
        ))
        .with_hint("enlarge the disk"),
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
    }
}

fn describe_loss_with_hints(loss: &Loss) -> Message {
    let message = Message::new(describe_loss(loss));
    match loss {
        Loss::NotCopied(tables) => with_conversion_hints(message, tables),
        Loss::DonorIncomplete { .. } => message.with_hint("name another donor with --from"),
        Loss::LastCopy { member, objects } => message.with_hint(save(member, &dump_arguments(objects))),
        Loss::UnsavedTransactions { member, .. } => message.with_hint(save(member, ALL_DATABASES)),
        Loss::UnloggedWrites { member } => {
            let save_all = save(member, ALL_DATABASES);
            message
                .with_hint("run 'mysql-ha-agent verify'")
                .with_hint(format!("if {member} does not replicate, {save_all}"))
        }
        Loss::Unknown { member } => message.with_hint(format!("start MySQL and the agent on {member}")),
    }
}

const ALL_DATABASES: &str = "--all-databases";

/// Returns the arguments with which `mysqldump` saves at least these tables and schemas.
fn dump_arguments(objects: &[String]) -> String {
    let is_plain = |name: &str| name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
    let mut schemas = Vec::new();
    for object in objects {
        let (schema, table) = object.split_once('.').unwrap_or((object, ""));
        // A long list may have been cut off.
        if !is_plain(schema) || !is_plain(table) || objects.len() > verification::MAX_OBJECTS {
            return ALL_DATABASES.to_owned();
        }
        if !schemas.contains(&schema) {
            schemas.push(schema);
        }
    }
    format!("--databases {}", schemas.join(" "))
}

fn save(member: &str, what: &str) -> String {
    let dump = format!("mysqldump --single-transaction --set-gtid-purged=OFF {what} > saved-$(date +%s).sql");
    format!("to save the data, run '{dump}' on {member}")
}

/// Adds the hints on how to convert `tables` to InnoDB.
fn with_conversion_hints(message: Message, tables: &[TableName]) -> Message {
    let statements: Vec<String> = tables
        .iter()
        .map(|it| format!("ALTER TABLE {} ENGINE=InnoDB", it.quoted()))
        .collect();
    // After the conversion, the gate can no longer see that an earlier clone has left a table empty.
    message
        .with_hint("if a member was cloned before, first run 'verify', which protects rows that it lacks")
        .with_hint("converting blocks writes to a table, and separates a MERGE table from its parts")
        .with_hint(format!("run on the writable server: {}", statements.join("; ")))
}

fn locally(statement: &str) -> String {
    format!(
        "on the recipient: SET sql_log_bin=0, GLOBAL super_read_only=OFF; {statement}; SET GLOBAL super_read_only=ON"
    )
}

fn list(items: &[impl ToString]) -> String {
    let names: Vec<String> = items
        .iter()
        .take(verification::MAX_OBJECTS)
        .map(ToString::to_string)
        .collect();
    names.join(", ") + if items.len() > names.len() { " and more" } else { "" }
}
