//! Chooses between the two clusters of a link (`docs/internals/standby.md#clients`). Uses no clock or I/O.
//!
//! A site is an index: 0 for the watcher's own cluster, and 1 for the other.

use std::collections::BTreeMap;

use mysql_ha_topology::model::link::Link;
use mysql_ha_topology::model::reason::Reason;
use mysql_ha_topology::model::records::{Member, MemberState, Topology};

/// The site of the watcher's own cluster.
pub(super) const OWN: usize = 0;
/// The site of the cluster that `WatchOptions::standby` names.
const OTHER: usize = 1;

/// How strongly clients prefer a site. The fields are compared in order, and the greater value wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    /// The site's [`Link::rank`]. `None` unless both sites have the same link: one is then unknown or was rebuilt.
    rank: Option<(u32, bool, bool)>,
    /// The site is not a standby.
    is_active: bool,
    /// Decides between two active sites. The rebuilt one has never taken over, and has none of the data.
    has_taken_over: bool,
    is_current: bool,
    is_own: bool,
}

/// Returns the site that is active, or was the last to be. `None` if no usable site is known. `current` is the site in
/// use, and `sites` has the last known `topology` of each.
pub(super) fn choose(current: Option<usize>, sites: &[Option<&Topology>]) -> Option<usize> {
    let link_of = |site: usize| topology_of(site, sites)?.link.as_ref();
    let is_paired = link_of(OWN)
        .zip(link_of(OTHER))
        .is_some_and(|(own, other)| own.id == other.id);

    // The other site needs a link. A cluster that has yet to become the standby is writable, but has other data.
    let eligible = (0..sites.len())
        .filter(|&site| sites[site].is_some())
        .filter(|&site| site == OWN || link_of(site).is_some());

    eligible.max_by_key(|&site| {
        let link = link_of(site);
        Preference {
            rank: if is_paired { link.map(Link::rank) } else { None },
            is_active: link.is_none_or(|link| !link.standby),
            has_taken_over: link.is_some_and(|link| link.generation > 1),
            is_current: current == Some(site),
            is_own: site == OWN,
        }
    })
}

/// Returns the `topology` of `site`, or `None` if the site is not watched or not known yet.
fn topology_of<'a>(site: usize, sites: &[Option<&'a Topology>]) -> Option<&'a Topology> {
    sites.get(site).copied().flatten()
}

/// Returns the name under which clients know a member. The two clusters may use the same names.
pub(super) fn member_name(site: usize, cluster: &str, name: &str) -> String {
    if site == OWN {
        name.to_owned()
    } else {
        format!("{cluster}/{name}")
    }
}

/// Returns the `topology` of the `chosen` site as clients use it. After a site switchover, the other site's members
/// take no new work, but may finish what is running.
pub(super) fn merged(chosen: usize, topology: &Topology, sites: &[Option<&Topology>]) -> Topology {
    let mut members = BTreeMap::new();
    for (name, member) in &topology.members {
        members.insert(member_name(chosen, &topology.cluster, name), member.clone());
    }

    let inactive_site = if chosen == OWN { OTHER } else { OWN };
    if topology.reason == Reason::SiteSwitchover
        && let Some(inactive) = topology_of(inactive_site, sites)
    {
        for (name, member) in &inactive.members {
            let drained = Member {
                state: MemberState::Na,
                draining: true,
                ..member.clone()
            };
            members.insert(member_name(inactive_site, &inactive.cluster, name), drained);
        }
    }

    let primary = topology
        .primary
        .as_ref()
        .map(|name| member_name(chosen, &topology.cluster, name));

    let mut durability = topology.durability.clone();
    for name in durability.sync.iter_mut().chain(&mut durability.retiring) {
        *name = member_name(chosen, &topology.cluster, name);
    }

    Topology {
        primary,
        members,
        durability,
        ..topology.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses `-` for an unknown site, `none` for no link, or a generation with `active`, `standby` or `offer`.
    fn site(text: &str) -> Option<Topology> {
        let link = text.split_once(' ').map(|(generation, role)| {
            json!({
                "id": "x", "remote": {"kind": "server", "address": ""}, "generation": generation.parse::<u32>().unwrap(),
                "standby": role != "active", "final_set": (role == "offer").then_some(""), "local": "",
            })
        });
        let topology = json!({
            "format": 1, "cluster": "c", "epoch": 1, "primary": null, "since": "", "reason": "adopted", "members": {},
            "last_writer": null, "durability": {"mode": "async", "sync_replicas": 1}, "link": link,
        });
        (text != "-").then(|| serde_json::from_value(topology).unwrap())
    }

    #[test]
    fn the_sync_set_has_the_names_that_clients_use() {
        let mut other = site("2 active").unwrap();
        other.durability.sync = vec!["db5".into()];
        assert_eq!(merged(OTHER, &other, &[None, Some(&other)]).durability.sync, ["c/db5"]);
    }

    #[test]
    fn chooses_the_last_active_site() {
        for (what, current, first, second, expected) in [
            ("the usual case", None, "1 active", "1 standby", Some(0)),
            ("only the standby answers", None, "-", "1 standby", Some(1)),
            ("then the source does", Some(1), "1 active", "1 standby", Some(0)),
            ("a cluster before 'standby follow'", None, "-", "none", None),
            ("during a site switchover", Some(0), "2 offer", "1 standby", Some(0)),
            ("after it", Some(0), "2 offer", "2 active", Some(1)),
            ("a forced promotion", Some(0), "1 active", "2 active", Some(1)),
            ("the lost site is rebuilt", Some(0), "none", "2 active", Some(1)),
            ("the standby is rebuilt", Some(0), "1 active", "none", Some(0)),
        ] {
            let (first, second) = (site(first), site(second));
            assert_eq!(choose(current, &[first.as_ref(), second.as_ref()]), expected, "{what}");
        }
    }
}
