//! Tests the controller. Each scenario gives a state and the expected rule, reason and actions.

#![allow(clippy::unwrap_used)]

mod adoption;
mod backlog;
mod bootstrap;
mod bypass;
mod containment;
mod details;
mod detector;
mod dispatcher;
mod drain;
mod durability;
mod eligibility;
mod encryption;
mod eviction;
mod failsafe;
mod feeders;
mod fences;
mod flow_control;
mod gray;
mod history;
mod hooks;
mod idle;
mod large_transactions;
mod lifecycle;
mod maintenance;
mod non_sync;
mod operator;
mod plugins;
mod prestart;
mod readiness;
mod reads;
mod rejoin;
mod repair;
mod restart;
mod restore;
mod retry_options;
mod rotation;
mod round_trips;
mod scenarios;
mod standby;
mod takeover;
mod unmanaged;
mod upgrades;
mod verification;
mod waiting;

use fixtures::world;
use mysql_ha_core::model::rule::Rule;
use strum::VariantArray;

#[test]
fn every_scenario_decides_as_written() {
    let mut wrong = Vec::new();
    for scenario in scenarios::all() {
        let mut world = scenario.world.clone();
        let decision = world.step();
        let found = (
            decision.rule,
            decision.outcome.reason.code(),
            world::names(&decision).join(" "),
        );
        if found != (scenario.rule, scenario.reason, scenario.actions.to_owned()) {
            wrong.push(format!(
                "{}\n  expected {:?} {} [{}]\n  decided  {:?} {} [{}]: {}",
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
fn every_rule_has_a_scenario() {
    let decided: Vec<Rule> = scenarios::all().iter().map(|scenario| scenario.rule).collect();
    let missing: Vec<_> = Rule::VARIANTS.iter().filter(|rule| !decided.contains(rule)).collect();
    assert!(missing.is_empty(), "rules without a scenario: {missing:?}");
}

#[test]
fn no_decision_depends_on_the_name_of_a_rule() {
    for scenario in scenarios::all() {
        let expected = scenario.world.clone().step();
        for rule in Rule::VARIANTS {
            let mut world = scenario.world.clone();
            for agent in world.view.snapshot.agents.values_mut() {
                agent.record.rule = rule.name().to_owned();
            }
            assert!(world.step() == expected, "{}, with {rule:?}", scenario.name);
        }
    }
}
