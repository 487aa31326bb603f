//! What the cluster remembers of `verify`, and what follows from it (`docs/guides/verify.md`).
//!
//! A comparison shows that two servers differ, not which one is right. `topology` therefore records each member's
//! variant of every object in question, and the member at fault is worked out from the current roles. That stays true
//! after a failover or a clone.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::finding::Finding;
use crate::model::records::{Member, MemberState, Topology, Variants, Verification};
use crate::model::time::Wall;

/// Stands for the differing objects beyond [`MAX_OBJECTS`]. Only a comparison of everything clears it.
const OTHERS: &str = "(others)";

/// How many differing objects are recorded for one member. Every client reads `topology`.
const MAX_OBJECTS: usize = 20;

/// Returns a member's record, unless its server has been replaced since.
pub fn of<'a>(topology: &'a Topology, name: &str) -> Option<&'a Verification> {
    let member = topology.members.get(name)?;
    topology.verification.get(name).filter(|record| record.server_uuid == member.server_uuid)
}

fn head(topology: &Topology) -> Option<&str> {
    topology.primary.as_deref().or(topology.last_writer.as_deref())
}

/// Returns the variants that count as right: a standby's source's, or else the primary's. If no replica has the
/// primary's variant of an object, and two agree on another, they are right.
fn reference(topology: &Topology) -> Variants {
    let Some(primary) = head(topology).filter(|_| topology.standby().is_none()) else { return Variants::new() };
    let own = of(topology, primary).map(|record| record.variants.clone()).unwrap_or_default();
    let replicas = || topology.members.keys().filter(|name| *name != primary).filter_map(|name| of(topology, name));
    let right = |object: &String| {
        let holders = |variant: Option<&String>| replicas().filter(|it| it.variants.get(object) == variant).count();
        let common = replicas().map(|it| it.variants.get(object)).max_by_key(|variant| holders(*variant));
        let agreed = common.filter(|variant| holders(*variant) >= 2 && holders(own.get(object)) == 0);
        Some((object.clone(), agreed.unwrap_or(own.get(object))?.clone()))
    };
    own.keys().chain(replicas().flat_map(|record| record.variants.keys())).filter_map(right).collect()
}

fn between(one: &Variants, other: &Variants) -> BTreeSet<String> {
    one.keys().chain(other.keys()).filter(|object| one.get(*object) != other.get(*object)).cloned().collect()
}

/// Returns the objects in which a member's data is taken to be wrong.
pub fn differences(topology: &Topology, name: &str) -> BTreeSet<String> {
    of(topology, name).map(|record| between(&record.variants, &reference(topology))).unwrap_or_default()
}

/// Returns whether a member's data is taken to be wrong.
pub fn differs(topology: &Topology, name: &str) -> bool {
    !differences(topology, name).is_empty()
}

/// Describes what the promotion of `name` would lose, if its data is known to differ from the primary's.
pub fn loss(topology: &Topology, name: &str) -> Option<String> {
    let primary = head(topology)?;
    let objects = between(&of(topology, name)?.variants, &of(topology, primary)?.variants);
    (!objects.is_empty()).then(|| format!("{primary}'s version of {}, which differs on {name}", list(objects)))
}

fn list(objects: BTreeSet<String>) -> String {
    let mut names: Vec<_> = objects.iter().map(String::as_str).filter(|object| *object != OTHERS).take(3).collect();
    names.extend((objects.len() > names.len()).then_some("others"));
    names.join(", ")
}

/// Returns whether a replica gets no reads because its data differs. It keeps them if no other replica has any.
pub(crate) fn withholds_reads(topology: &Topology, name: &str) -> bool {
    let mut others = topology.members.iter().filter(|(other, _)| head(topology) != Some(other));
    head(topology) != Some(name)
        && differs(topology, name)
        && others.any(|(other, it)| it.state == MemberState::Read && !it.non_sync && !differs(topology, other))
}

/// Describes a member whose data differs, with the repair.
pub fn finding(topology: &Topology, name: &str) -> Option<Finding> {
    let objects = list(Some(differences(topology, name)).filter(|objects| !objects.is_empty())?);
    let (primary, durability) = (head(topology).unwrap_or("the primary"), &topology.durability);
    let others = durability.sync.iter().filter(|other| *other != name).count();
    let clone = match topology.is_lossless() && !durability.degraded && !durability.is_enough(others) {
        // Commits need its acknowledgements.
        true => "'mysql-ha-agent maintenance on --allow-degraded', 'rejoin --clone' and 'maintenance off'",
        false => "'mysql-ha-agent rejoin --clone'",
    };
    let (other, hint) = match topology.standby() {
        Some(link) if differs(topology, primary) => (
            link.remote.to_string(),
            "run 'mysql-ha-agent standby follow --clone' on the standby, which replaces its data; hint: a clone copies \
             only InnoDB tables, so convert any others first; hint: if the source cannot be cloned, start again from a dump (docs/guides/standby.md#from-a-dump)"
                .to_owned(),
        ),
        Some(link) => (link.remote.to_string(), format!("run {clone} on {name}")),
        None if name == primary => (
            "all replicas".to_owned(),
            format!(
                "if the replicas are right, run 'mysql-ha-agent promote', and then {clone} on {name}; hint: if {name} \
                 is right, run 'mysql-ha-agent rejoin --clone --from {name}' on each replica"
            ),
        ),
        // Separate runs cannot show that the replicas agree with each other.
        None if topology.members.len() > 2
            && topology.members.keys().all(|it| it == primary || differs(topology, it)) =>
        {
            (
                primary.to_owned(),
                format!(
                    "all replicas differ, so {primary} may be the one that is wrong: run 'mysql-ha-agent verify' without \
                 --member; hint: if {primary} is right, run {clone} on {name}"
                ),
            )
        }
        None => (
            primary.to_owned(),
            format!(
                "run {clone} on {name}; hint: if {name} is right, or for a smaller repair, see docs/guides/verify.md#repair"
            ),
        ),
    };
    Some(Finding::new(format!("verify found that its data differs from {other} in {objects}"), hint))
}

/// The comparison of one member with the source.
pub struct Compared<'a> {
    /// The variant of each object that differs. It must be new, and the same on members that differ in the same way.
    pub differences: Variants,
    /// Whether an object was compared in full.
    pub covers: Box<dyn Fn(&str) -> bool + 'a>,
    /// Whether everything was.
    pub is_complete: bool,
}

impl Compared<'_> {
    fn covers(&self, object: &str) -> bool {
        self.is_complete || (object != OTHERS && (self.covers)(object))
    }
}

/// Returns `topology` with the results of a comparison that began `at`, by member. The source is the primary, or a
/// standby's source.
pub fn recorded(topology: &Topology, results: &BTreeMap<&str, Compared<'_>>, at: &Wall) -> Topology {
    let current = |name: &String| Some((name.clone(), of(topology, name)?.clone()));
    let mut records: BTreeMap<_, _> = topology.members.keys().filter_map(current).collect();
    let (before, primary) = (records.clone(), topology.writer().map(String::as_str));
    let source = primary.and_then(|name| records.get(name)).map(|it| it.variants.clone()).unwrap_or_default();
    for (name, result) in results {
        for name in [*name].into_iter().chain(primary) {
            let Some(Member { server_uuid, .. }) = topology.members.get(name) else { continue };
            let new = Verification { server_uuid: server_uuid.clone(), at: None, variants: source.clone() };
            let record = records.entry(name.to_owned()).or_insert(new);
            record.at = result.is_complete.then(|| at.clone()).or(record.at.take());
        }
        let Some(Verification { variants, .. }) = records.get_mut(*name) else { continue };
        variants.retain(|object, _| !result.covers(object));
        variants.extend(source.clone().into_iter().filter(|(object, _)| result.covers(object)));
        for (object, new) in &result.differences {
            let is_listed = variants.len() < MAX_OBJECTS || variants.contains_key(object);
            let object = if is_listed { object } else { OTHERS };
            // A member that still differs keeps agreeing with those that this run has not looked at.
            let old =
                before.get(*name).map(|record| record.variants.get(object)).filter(|it| *it != source.get(object));
            let is_shared = before.iter().any(|(other, record)| {
                let is_unseen = results.get(other.as_str()).is_none_or(|result| !result.covers(object));
                other != name && is_unseen && Some(record.variants.get(object)) == old
            });
            match old.filter(|_| is_shared).unwrap_or(Some(new)) {
                Some(variant) => variants.insert(object.to_owned(), variant.clone()),
                None => variants.remove(object),
            };
        }
    }
    // An object is no longer in question once all members agree on it.
    let settled = |(object, variant): &(&String, &String)| {
        records.values().all(|record| record.variants.get(*object) == Some(variant))
    };
    for object in source.iter().filter(settled).map(|(object, _)| object).collect::<Vec<_>>() {
        records.values_mut().for_each(|record| drop(record.variants.remove(object)));
    }
    Topology { verification: records, ..topology.clone() }
}

/// Returns `topology` once the member `name` is a clone of `donor` with this UUID. `None` if nothing changes.
pub(crate) fn cloned(topology: &Topology, name: &str, server_uuid: &str, donor: &str) -> Option<Topology> {
    let mut next = topology.clone();
    match of(topology, donor) {
        // A copy has its original's faults. It is not verified, because a clone omits rows outside InnoDB.
        Some(original) => {
            let record = Verification { server_uuid: server_uuid.to_owned(), at: None, ..original.clone() };
            next.verification.insert(name.to_owned(), record)
        }
        None => next.verification.remove(name),
    };
    (next != *topology).then_some(next)
}
