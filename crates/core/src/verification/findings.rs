//! Describes what is known about a member's data, with the repair.

use super::differences::{Differences, affects_rows, compared_with, faults, lacking, last_copies};
use super::members::{head, of};
use super::variant::Kind;
use super::{conflicts, overflow, unverified};
use crate::model::message::Message;
use crate::model::records::Topology;

const GUIDE: &str = "docs/guides/verify.md#repair";

/// Describes what the promotion of `name` would lose, if its data is known to differ from the primary's.
pub fn loss(topology: &Topology, name: &str) -> Option<String> {
    let primary = head(topology)?;
    let objects = compared_with(topology, name, &of(topology, primary)?.variants);
    if objects.is_empty() {
        return None;
    }

    let mut text = format!("{primary}'s version of {}, which differs on {name}", list(&objects));
    if objects.values().all(|kind| *kind == Kind::ExtraRows) {
        text.push_str(" only by extra rows");
    }
    Some(text)
}

/// Names a few objects, those with differing rows first.
fn list(differences: &Differences) -> String {
    const NAMED: usize = 3;

    let mut names: Vec<&str> = differences.keys().map(String::as_str).collect();
    names.sort_by_key(|name| (differences[*name] == Kind::Definition, overflow::is_overflow(name)));

    if names.len() > NAMED {
        return format!("{} and {} more", names[..NAMED].join(", "), names.len() - NAMED);
    }
    names.join(", ")
}

/// Describes how a member's data is wrong, with hints on the repair. `None` if it is not known to be wrong.
pub fn finding(topology: &Topology, name: &str) -> Option<Message> {
    let faults = faults(topology, name);
    if faults.is_empty() {
        return None;
    }

    let primary = head(topology).unwrap_or("the primary");
    let other = match topology.standby() {
        Some(link) => link.remote.to_string(),
        None if name == primary => "all replicas".to_owned(),
        None => primary.to_owned(),
    };
    let problem = format!("its data differs from {other} in {}", list(&faults));
    if !affects_rows(&faults) {
        let hint = "run 'mysql-ha-agent verify', which shows how to repair or accept each difference";
        return Some(Message::new(problem).with_hint(hint).and("no row is known to differ"));
    }

    let RowRepair { repair, alternative } = row_repair(topology, name, primary);
    let alternative = alternative.unwrap_or_default();
    let message = if last_copies(topology, name).is_empty() {
        Message::new(problem)
            .with_hint(repair)
            .with_hint(alternative)
            .with_hint(format!("for a smaller repair, see {GUIDE}"))
    } else {
        Message::new(problem)
            .and(format!("it may have rows that {other} lacks"))
            .with_hint(format!("to keep those rows, see {GUIDE}"))
            .with_hint(format!("otherwise {repair}"))
            .with_hint(alternative)
    };
    Some(message)
}

/// The hints on how to repair a member whose rows differ.
struct RowRepair {
    repair: String,
    /// What to do if `repair` does not apply.
    alternative: Option<String>,
}

/// Returns the repair for a member whose rows differ, and any alternative. Each clone in them must pass
/// [`crate::recovery::gate`].
fn row_repair(topology: &Topology, name: &str, primary: &str) -> RowRepair {
    let durability = &topology.durability;
    let others = durability.sync.iter().filter(|other| *other != name).count();
    let commits_need_it = durability.requires_acks() && !durability.is_enough(others);
    let clone = if commits_need_it {
        "'mysql-ha-agent maintenance on --allow-degraded', 'rejoin --clone' and 'maintenance off'"
    } else {
        "'mysql-ha-agent rejoin --clone'"
    };

    if topology.standby().is_some() && affects_rows(&faults(topology, primary)) {
        let repair = "run 'mysql-ha-agent standby follow --clone' on the standby, which replaces its data";
        let alternative =
            "if the source cannot be cloned, start again from a dump (docs/guides/standby.md#from-a-dump)";
        RowRepair {
            repair: repair.to_owned(),
            alternative: Some(alternative.to_owned()),
        }
    } else if name == primary {
        let is_lossy = topology
            .members
            .keys()
            .any(|other| !lacking(topology, other).is_empty());
        let option = if is_lossy { " --allow-data-loss" } else { "" };
        let repair =
            format!("if the replicas are right, run 'mysql-ha-agent promote{option}', and then {clone} on {name}");
        let alternative =
            format!("if {name} is right, run 'mysql-ha-agent rejoin --clone --from {name}' on each replica");
        RowRepair {
            repair,
            alternative: Some(alternative),
        }
    } else {
        RowRepair {
            repair: format!("run {clone} on {name}"),
            alternative: None,
        }
    }
}

/// Says why only `--allow-data-loss` promotes `name`, with the repair. `None` unless it is known to lack rows.
pub(crate) fn lack_of_rows(topology: &Topology, name: &str) -> Option<Message> {
    let objects = lacking(topology, name);
    if objects.is_empty() {
        return None;
    }

    let head = head(topology)?;
    let problem = Message::new(format!("it lacks rows that {head} has in {}", list(&objects)));
    let repair = if topology.primary.is_some() {
        row_repair(topology, name, head).repair
    } else {
        format!("bring {head} back, and then run 'mysql-ha-agent rejoin --clone' on {name}")
    };
    let give_up = format!("to give up those rows, run 'mysql-ha-agent promote {name} --allow-data-loss'");
    Some(problem.with_hint(repair).with_hint(give_up))
}

/// Describes why a member's data may differ, unless a comparison has settled that.
pub fn suspicion(topology: &Topology, name: &str) -> Option<Message> {
    if let Some(conflict) = conflicts::finding(topology, name) {
        return Some(conflict);
    }

    let why = unverified::reason(topology, name)?;
    Some(Message::new(format!("its data is unverified, because {why}")).with_hint(unverified::HINT))
}

/// Describes what lowers a member's [rank](super::differences::rank), if anything.
pub(crate) fn why_ranked_low(topology: &Topology, name: &str) -> Option<Message> {
    finding(topology, name).or_else(|| suspicion(topology, name))
}
