//! Tests the controller. Each scenario gives a state and the expected rule, reason and actions.

#![allow(clippy::unwrap_used)]

mod backlog;
mod bootstrap;
mod details;
mod detector;
mod dispatcher;
mod drain;
mod durability;
mod eligibility;
mod eviction;
mod failsafe;
mod fences;
mod history;
mod hooks;
mod large_transactions;
mod maintenance;
mod non_sync;
mod operator;
mod plugins;
mod prestart;
mod readiness;
mod rejoin;
mod repair;
mod restart;
mod rotation;
mod scenarios;
mod takeover;
mod unmanaged;

use std::collections::BTreeSet;

use mysql_ha_agent::model::rule::Rule;
use support::world;

#[test]
fn every_scenario_decides_as_written() {
    let mut wrong = Vec::new();
    for scenario in scenarios::all() {
        let mut world = scenario.world.clone();
        let decision = world.step();
        let found = (decision.rule, decision.outcome.reason.code(), world::names(&decision).join(" "));
        if found != (scenario.rule, scenario.reason, scenario.actions.to_owned()) {
            wrong.push(format!(
                "{}\n  expected {} {} [{}]\n  decided  {} {} [{}]: {}",
                scenario.name,
                scenario.rule,
                scenario.reason,
                scenario.actions,
                found.0,
                found.1,
                found.2,
                decision.outcome.detail
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn ids_are_unique_and_every_rule_has_a_scenario() {
    let ids: BTreeSet<&str> = Rule::ALL.iter().map(|rule| rule.id()).collect();
    assert_eq!(ids.len(), Rule::ALL.len(), "an id is used twice");

    let decided: BTreeSet<&str> = scenarios::all().iter().map(|scenario| scenario.rule).collect();
    assert_eq!(ids.difference(&decided).collect::<Vec<_>>(), Vec::<&&str>::new(), "rules without a scenario");
}
