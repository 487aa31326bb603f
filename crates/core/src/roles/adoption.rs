//! Adopts or rejects a running replica set when no `topology` exists yet (`docs/internals/protocol.md#adoption`).

use crate::admin::bootstrap;
use crate::context::Context;
use crate::decision::{Outcome, Ruling, try_rule};
use crate::local_state::LocalState;
use crate::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::facts::{Channel, ServerFacts};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Role, Topology};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::model::time::Moment;
use crate::records::ownership::{own_lease, own_master, write_lease};
use crate::records::topology;

/// The role before a `topology` exists.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Unadopted {
    /// When this agent last asked to adopt its server as the primary.
    pub(crate) adopting: Option<Moment>,
}

impl Unadopted {
    /// Creates `topology` if this server is the primary, or reports what the adoption waits for.
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState) -> Ruling {
        try_rule!(Rule::AwaitFirstProbe, await_first_probe(ctx));
        try_rule!(Rule::SeveralWritable, several_writable(ctx));
        try_rule!(Rule::RestoreTopology, restore(ctx, local));
        try_rule!(Rule::Adopt, adopt(ctx, self, local));
        wait_for_adoption(ctx).by(Rule::AwaitAdoption)
    }
}

/// Returns whether an agent's server is writable, unless it is just a replica that lacks `super_read_only`.
fn is_writable(agent: &AgentRecord) -> bool {
    agent.server.as_ref().is_some_and(|server| server.writable) && !is_unprepared(agent)
}

/// Returns whether an agent's server is a replica with only `read_only`.
fn is_unprepared(agent: &AgentRecord) -> bool {
    agent
        .server
        .as_ref()
        .is_some_and(|server| server.writable && server.read_only && server.source.is_some())
}

/// Sets `super_read_only` on a new replica that has only `read_only`, once its source is known to be in this cluster.
pub(crate) fn prepare_replica(ctx: &Context<'_>) -> Option<Outcome> {
    let channel = ctx.channel()?;
    let has_only_read_only = ctx.writable() && !ctx.accepts_writes();
    if !has_only_read_only || !ctx.view.snapshot.is_usable() {
        return None;
    }

    let is_recorded = ctx
        .topology()
        .is_some_and(|topology| topology.record.members.contains_key(ctx.me()));
    let is_new = !is_recorded && !ctx.view.config.managed && ctx.view.server.clone_record.is_none();
    if !is_new {
        return None;
    }

    let wait = |text: Message| Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text);
    if !ctx.others().any(|agent| is_source_of(agent, channel)) {
        let text = format!(
            "waiting for the agent of this replica's source, {}; nothing was changed",
            channel.source
        );
        return Some(wait(text.into()));
    }

    let step = "this replica has only read_only; setting super_read_only";
    let text = match ctx.attempts(MysqlKind::SetSuperReadOnly).failure() {
        Some(failure) => failure.why.clone().context(step),
        None => Message::new(step),
    };
    Some(wait(text).mysql(MysqlAction::SetSuperReadOnly))
}

/// Returns whether an agent's server is the source of `channel`, by address or by UUID.
fn is_source_of(agent: &AgentRecord, channel: &Channel) -> bool {
    let server = agent.server.as_ref();
    agent.address == channel.source || server.is_some_and(|server| server.server_uuid == channel.source_uuid)
}

/// Delays adoption until the local server is healthy and our record is published.
fn await_first_probe(ctx: &Context<'_>) -> Option<Outcome> {
    if ctx.healthy() && ctx.view.snapshot.agents.contains_key(ctx.me()) {
        return None;
    }

    let text = match &ctx.view.server.health {
        Health::Failed { why, .. } | Health::Unreachable { why } => why
            .clone()
            .context("cannot use MySQL")
            .with_hint(format!("run 'mysql-ha-agent check' on {}", ctx.me())),
        _ => Message::new("waiting for the first response from the local MySQL server"),
    };
    Some(Outcome::wait(Role::Unknown, Reason::Starting, text))
}

/// Refuses adoption if several servers are writable, since the right primary cannot be determined.
fn several_writable(ctx: &Context<'_>) -> Option<Outcome> {
    let mut writable: Vec<&str> = ctx
        .others()
        .filter(|agent| is_writable(agent))
        .map(|agent| agent.name.as_str())
        .collect();
    if ctx.writable() {
        writable.push(ctx.me());
    }
    if writable.len() < 2 {
        return None;
    }
    writable.sort_unstable();

    let problem = format!(
        "{} servers are writable: {}; nothing was changed",
        writable.len(),
        writable.join(", ")
    );
    let hint = "run SET PERSIST super_read_only=ON on all but the primary, make them its replicas, then start the \
                agents again";
    let text = Message::new(problem).with_hint(hint);
    let outcome = Outcome::wait(Role::Unknown, Reason::TwoWritableServers, text.clone());

    // Only the writable servers' agents exit. The others continue once the problem is fixed. Publish that we are
    // writable first, or the other writable server would not know and would adopt the set.
    let published = ctx.agent(ctx.me()).is_some_and(is_writable);
    if ctx.writable() && published {
        return Some(outcome.act(Action::Refuse(text)));
    }
    Some(outcome)
}

/// Writes back the last `topology` if ZooKeeper has lost its data, and this server was the last writer
/// (`docs/internals/hazards.md#32-empty-ensemble`).
fn restore(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let facts = ctx.facts()?;
    let lost = ctx.view.snapshot.lost_topology.as_ref()?;
    if lost.epoch == 0 || ctx.lease_node().is_some() {
        return None;
    }

    let was_last_writer = local.had_lease && lost.last_writer.as_deref() == Some(ctx.me());
    let is_same_server = lost.members.get(ctx.me())?.server_uuid == facts.server_uuid;
    if !was_last_writer || !is_same_server {
        return None;
    }

    let is_still_primary = ctx.may_write() && ctx.writable() && ctx.view.lease.as_ref()?.epoch == lost.epoch;
    let ops = if is_still_primary {
        // A primary that was deposed within its lease has no replica.
        let has_replica = ctx
            .others()
            .any(|agent| topology::replicates_from(agent, &facts.server_uuid));
        if lost.members.len() > 1 && !has_replica {
            return Some(report_lost_data(ctx, "waiting for a replica's agent".into()));
        }
        adoption_ops(ctx, topology::reclaimed(lost, ctx))?
    } else {
        if let Some(blocker) = election_blocker(ctx, lost, facts) {
            return Some(report_lost_data(ctx, blocker));
        }
        vec![create_without_primary(ctx, lost, facts)]
    };

    let outcome = report_lost_data(ctx, "restoring the topology".into());
    Some(outcome.write(Purpose::Adopt, ops).urgent())
}

fn report_lost_data(ctx: &Context<'_>, detail: Message) -> Outcome {
    let role = if ctx.may_write() { Role::Primary } else { Role::Unknown };
    let text = Message::new("ZooKeeper has lost its data").and(detail);
    Outcome::wait(role, Reason::WaitingForAdoption, text)
}

/// Returns why the `lost` topology must not be restored without a primary, which would start an election.
fn election_blocker(ctx: &Context<'_>, lost: &Topology, facts: &ServerFacts) -> Option<Message> {
    // The election would enable writes.
    if lost.primary.is_none() && lost.reason == Reason::ManualReadOnly {
        let hint = format!("run 'mysql-ha-agent bootstrap' on {} to enable writes", ctx.me());
        return Some(Message::new("an operator has made this server read-only").with_hint(hint));
    }

    let has_reported = |name: &str| ctx.server_of(name).is_some_and(|server| server.healthy);
    if let Some(name) = lost.members.keys().find(|name| !has_reported(name)) {
        let text = format!("waiting for {name}, which may have later writes");
        let hint = format!(
            "start its mysqld and its agent, or run 'mysql-ha-agent bootstrap' on {} if it is gone",
            ctx.me()
        );
        return Some(Message::new(text).with_hint(hint));
    }

    ctx.others()
        .find_map(|agent| bootstrap::bootstrap_blocker(&ctx.view.snapshot, agent, facts))
}

/// Returns the operation that recreates the `lost` topology without a primary.
fn create_without_primary(ctx: &Context<'_>, lost: &Topology, facts: &ServerFacts) -> Op {
    let reason = if lost.primary.is_some() {
        Reason::LeaseLost
    } else {
        lost.reason
    };
    let mut next = topology::without_primary(lost, ctx, reason);

    // The watermark was lost with the lease, so the floor must cover what this server has executed.
    next.durability.floor = next.durability.floor.union(&facts.executed);
    Op::Create(Path::Topology, Record::Topology(Box::new(next)))
}

/// Adopts the replica set if this server is writable and others replicate from it.
fn adopt(ctx: &Context<'_>, state: &mut Unadopted, local: &mut LocalState) -> Option<Outcome> {
    if !ctx.writable() {
        return None;
    }
    let facts = ctx.facts()?;
    if facts.channel.is_some() {
        let text = Message::new("this server is writable but configured as a replica")
            .with_hint("run RESET REPLICA ALL if it is the primary, otherwise SET GLOBAL super_read_only=ON");
        return Some(Outcome::wait(Role::Unknown, Reason::TwoWritableServers, text));
    }

    // As a member, a replica without `super_read_only` would be fenced, which disconnects its readers.
    if let Some(agent) = ctx.others().find(|agent| is_unprepared(agent)) {
        let text = format!("adoption is waiting for super_read_only on {}", agent.name);
        return Some(Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text));
    }

    let replicas: Vec<&AgentRecord> = ctx
        .others()
        .filter(|agent| topology::replicates_from(agent, &facts.server_uuid))
        .collect();
    if replicas.is_empty() {
        let text = Message::new("this server is writable but has no replica with an agent")
            .with_hint("start the replicas' agents, or run 'mysql-ha-agent bootstrap' for a new cluster");
        return Some(Outcome::wait(Role::Unknown, Reason::NoReplicas, text));
    }

    // Give the agents of connected replicas one session timeout to appear, so that the first `topology` is complete.
    // Later ones join afterwards.
    let (connected_at, session_timeout) = ctx.connected()?;
    let missing = count_replicas_without_agent(facts, &replicas);
    if missing > 0 && ctx.now < connected_at + session_timeout {
        let text = format!("adoption is waiting for the agents of connected replicas ({missing} missing)");
        return Some(Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text).urgent());
    }

    local.writable_incarnation = Some(facts.incarnation.clone());
    state.adopting = Some(ctx.now);

    let text = format!(
        "adopting the replica set with this server as primary (replicas: {})",
        replicas.len()
    );
    let ops = adoption_ops(ctx, topology::adopted(ctx)?)?;
    let outcome = Outcome::wait(Role::Unknown, Reason::Adopted, text);
    Some(outcome.write(Purpose::Adopt, ops).urgent())
}

/// Counts the replicas that are connected to the local server and belong to none of `agents`.
fn count_replicas_without_agent(facts: &ServerFacts, agents: &[&AgentRecord]) -> usize {
    let managed_uuids: Vec<&String> = agents
        .iter()
        .filter_map(|agent| agent.server.as_ref())
        .map(|server| &server.server_uuid)
        .collect();

    facts
        .replicas
        .iter()
        .filter(|uuid| !managed_uuids.contains(uuid))
        .count()
}

/// Returns the transaction that creates `topology` with this server as its primary.
fn adoption_ops(ctx: &Context<'_>, topology: Topology) -> Option<Vec<Op>> {
    let writes_enabled = true;
    let lease = own_lease(ctx, topology.epoch, writes_enabled)?;
    let master = own_master(ctx, topology.epoch)?;

    let mut ops = vec![Op::Create(Path::Topology, Record::Topology(Box::new(topology)))];
    // We still hold `master` if someone deleted the `topology` of a running cluster.
    if let Some(old) = ctx.own_master() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(master)));
    ops.push(write_lease(ctx, lease));
    Some(ops)
}

/// Reports which server is expected to create `topology`, or that none is.
fn wait_for_adoption(ctx: &Context<'_>) -> Outcome {
    if let Some(primary) = ctx.others().find(|agent| is_writable(agent)) {
        let text = format!(
            "waiting for the writable server {} to adopt the replica set",
            primary.name
        );
        return Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text);
    }

    if let Some(lost) = &ctx.view.snapshot.lost_topology
        && let Some(last) = &lost.last_writer
    {
        let problem = format!("ZooKeeper has lost its data; waiting for {last} to restore the topology");
        let hint =
            "only if its agent has restarted or is gone, run 'mysql-ha-agent bootstrap' on the most advanced server";
        let text = Message::new(problem).with_hint(hint);
        return Outcome::wait(Role::Unknown, Reason::NoWritableServer, text);
    }

    // Do not suggest enabling writes manually: the agent or the guard would fence a previously managed server.
    let text = Message::new("no server with an agent is writable; nothing was changed")
        .with_hint("start the primary's agent, or run 'mysql-ha-agent bootstrap' on the intended primary");
    Outcome::wait(Role::Unknown, Reason::NoWritableServer, text)
}
