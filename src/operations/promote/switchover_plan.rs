//! Describes the candidates of `promote` when the primary can switch over.

use super::plan::{Candidate, Plan};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::candidates::only_by_name;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::switchover::{Obstacle, obstacle};

/// Adds the primary, whatever blocks its writes, and the candidates to the plan. `named` is the operator's target, if
/// any.
pub(super) fn describe(mut plan: Plan, ctx: &Context<'_>, topology: &Topology, named: Option<&str>) -> Plan {
    plan.from = topology.primary.clone();
    if let Some(primary) = &topology.primary
        && let Some(agent) = ctx.agent(primary)
        && let Some(server) = &agent.server
    {
        plan.held_up = server.blocked.clone();
    }

    for name in topology.members.keys() {
        if topology.primary.as_ref() == Some(name) {
            continue;
        }

        let is_named = named == Some(name);
        let obstacle = if !is_named && let Some(why) = only_by_name(&ctx.view.snapshot, name) {
            Some(Obstacle { why, transient: false })
        } else {
            obstacle(ctx, topology, name, plan.overrides())
        };
        plan.candidates.push(candidate(ctx, name, obstacle));
    }

    plan
}

/// Returns the plan's entry for the replica `name`. `obstacle` is why it cannot be promoted now, if so.
fn candidate(ctx: &Context<'_>, name: &str, obstacle: Option<Obstacle>) -> Candidate {
    match obstacle {
        Some(obstacle) => Candidate {
            name: name.to_owned(),
            fit: false,
            soon: obstacle.transient,
            why: obstacle.why,
        },
        None => Candidate {
            name: name.to_owned(),
            fit: true,
            soon: false,
            why: describe_lag(ctx, name),
        },
    }
}

fn describe_lag(ctx: &Context<'_>, name: &str) -> Message {
    let server = ctx.agent(name).and_then(|agent| agent.server.as_ref());
    match server.and_then(|server| server.lag_ms) {
        Some(ms) => format!("replicating, lag {:.1} s", ms as f64 / 1000.0).into(),
        None => "replicating, lag unknown".into(),
    }
}
