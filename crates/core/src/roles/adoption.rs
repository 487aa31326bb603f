//! Adopts or rejects a running replica set when no `topology` exists yet (`docs/internals/protocol.md#adoption`).

use crate::admin::bootstrap;
use crate::context::Context;
use crate::decision::{Outcome, Ruling, try_rule};
use crate::local_state::LocalState;
use crate::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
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
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState) -> Ruling {
        try_rule!(Rule::AwaitFirstProbe, await_first_probe(ctx));
        try_rule!(Rule::SeveralWritable, several_writable(ctx));
        try_rule!(Rule::RestoreTopology, restore(ctx, local));
        try_rule!(Rule::Adopt, adopt(ctx, self, local));
        wait_for_adoption(ctx).by(Rule::AwaitAdoption)
    }
}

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
    let is_recorded = ctx
        .topology()
        .is_some_and(|topology| topology.record.members.contains_key(ctx.me()));
    let channel = ctx.channel().filter(|_| ctx.writable() && !ctx.accepts_writes())?;
    if is_recorded
        || ctx.view.config.managed
        || ctx.view.server.clone_record.is_some()
        || !ctx.view.snapshot.is_usable()
    {
        return None;
    }
    let is_source = |agent: &AgentRecord| {
        agent.address == channel.source
            || agent
                .server
                .as_ref()
                .is_some_and(|it| it.server_uuid == channel.source_uuid)
    };
    let wait = |text: Message| Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text);
    if !ctx.others().any(is_source) {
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
    Some(if ctx.writable() && published {
        outcome.act(Action::Refuse(text))
    } else {
        outcome
    })
}

/// Writes back the last `topology` if ZooKeeper has lost its data, and this server was the last writer
/// (`docs/internals/hazards.md#32-empty-ensemble`).
fn restore(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (snapshot, facts) = (&ctx.view.snapshot, ctx.facts()?);
    let lost = snapshot
        .lost_topology
        .as_ref()
        .filter(|lost| lost.epoch > 0 && ctx.lease_node().is_none())?;
    let is_same_server = lost.members.get(ctx.me())?.server_uuid == facts.server_uuid;
    if !local.had_lease || lost.last_writer.as_deref() != Some(ctx.me()) || !is_same_server {
        return None;
    }
    let role = if ctx.may_write() { Role::Primary } else { Role::Unknown };
    let outcome = |text: Message| {
        Outcome::wait(
            role,
            Reason::WaitingForAdoption,
            Message::new("ZooKeeper has lost its data").and(text),
        )
    };
    let ops = if ctx.may_write() && ctx.writable() && ctx.view.lease.as_ref()?.epoch == lost.epoch {
        // A primary that was deposed within its lease has no replica.
        if lost.members.len() > 1
            && !ctx
                .others()
                .any(|agent| topology::replicates_from(agent, &facts.server_uuid))
        {
            return Some(outcome("waiting for a replica's agent".into()));
        }
        adoption_ops(ctx, topology::reclaimed(lost, ctx))?
    } else {
        // The election that follows would enable writes.
        if lost.primary.is_none() && lost.reason == Reason::ManualReadOnly {
            let hint = format!("run 'mysql-ha-agent bootstrap' on {} to enable writes", ctx.me());
            let text = Message::new("an operator has made this server read-only").with_hint(hint);
            return Some(outcome(text));
        }
        let has_reported = |name: &&String| ctx.server_of(name).is_some_and(|server| server.healthy);
        if let Some(name) = lost.members.keys().find(|name| !has_reported(name)) {
            let text = format!("waiting for {name}, which may have later writes");
            let hint = format!(
                "start its mysqld and its agent, or run 'mysql-ha-agent bootstrap' on {} if it is gone",
                ctx.me()
            );
            return Some(outcome(Message::new(text).with_hint(hint)));
        }
        if let Some(why) = ctx
            .others()
            .find_map(|agent| bootstrap::bootstrap_blocker(snapshot, agent, facts))
        {
            return Some(outcome(why));
        }
        let reason = if lost.primary.is_some() {
            Reason::LeaseLost
        } else {
            lost.reason
        };
        let mut next = topology::without_primary(lost, ctx, reason);
        // The watermark was lost with the lease.
        next.durability.floor = next.durability.floor.union(&facts.executed);
        vec![Op::Create(Path::Topology, Record::Topology(Box::new(next)))]
    };
    Some(
        outcome("restoring the topology".into())
            .write(Purpose::Adopt, ops)
            .urgent(),
    )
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
    // As a member it would be fenced, which disconnects its readers.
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
    let (since, session_timeout) = ctx.connected()?;
    let has_agent = |uuid: &String| {
        replicas
            .iter()
            .any(|agent| agent.server.as_ref().is_some_and(|server| server.server_uuid == *uuid))
    };
    let missing = facts.replicas.iter().filter(|uuid| !has_agent(uuid)).count();
    if missing > 0 && ctx.now < since + session_timeout {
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
    Some(
        Outcome::wait(Role::Unknown, Reason::Adopted, text)
            .write(Purpose::Adopt, ops)
            .urgent(),
    )
}

/// The transaction that creates `topology` with us as its primary.
fn adoption_ops(ctx: &Context<'_>, topology: Topology) -> Option<Vec<Op>> {
    let lease = own_lease(ctx, topology.epoch, true)?;
    let mut ops = vec![Op::Create(Path::Topology, Record::Topology(Box::new(topology.clone())))];
    // We still hold `master` if someone deleted the `topology` of a running cluster.
    ops.extend(ctx.own_master().map(|master| Op::Delete(Path::Master, master.version)));
    ops.push(Op::Create(
        Path::Master,
        Record::Master(own_master(ctx, topology.epoch)?),
    ));
    ops.push(write_lease(ctx, lease));
    Some(ops)
}

fn wait_for_adoption(ctx: &Context<'_>) -> Outcome {
    if let Some(primary) = ctx.others().find(|agent| is_writable(agent)) {
        let text = format!(
            "waiting for the writable server {} to adopt the replica set",
            primary.name
        );
        return Outcome::wait(Role::Unknown, Reason::WaitingForAdoption, text);
    }
    if let Some(last) = ctx
        .view
        .snapshot
        .lost_topology
        .as_ref()
        .and_then(|lost| lost.last_writer.as_ref())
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
