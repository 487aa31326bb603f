//! Chooses between the two clusters of a link (`docs/internals/standby.md#clients`). Uses no clock or I/O.
//!
//! A site is an index: 0 for the watcher's own cluster, and 1 for the other.

use mysql_ha_topology::model::reason::Reason;
use mysql_ha_topology::model::records::{Member, MemberState, Topology};

/// Returns the site that is active, or was the last to be. `sites` has the last known `topology` of each.
pub(super) fn choose(current: Option<usize>, sites: &[Option<&Topology>]) -> Option<usize> {
    let link = |site: usize| sites.get(site).copied().flatten()?.link.as_ref();
    let is_paired = link(0).zip(link(1)).is_some_and(|(one, other)| one.id == other.id);
    // A cluster that has yet to become the standby is writable, but has other data.
    let is_eligible = |site: &usize| sites[*site].is_some() && (*site == 0 || link(*site).is_some());
    (0..sites.len()).filter(is_eligible).max_by_key(|site| {
        let rank = link(*site).filter(|_| is_paired).map(|link| link.rank());
        // Without a pair, one site is unknown or was rebuilt. Prefer one that is no standby. Of two, the rebuilt one has
        // never taken over, and has none of the data.
        let has_taken_over = link(*site).is_some_and(|link| link.generation > 1);
        (
            rank,
            link(*site).is_none_or(|link| !link.standby),
            has_taken_over,
            current == Some(*site),
            *site == 0,
        )
    })
}

/// Returns the name under which clients know a member. The two clusters may use the same names.
pub(super) fn member_name(site: usize, cluster: &str, name: &str) -> String {
    if site == 0 {
        name.to_owned()
    } else {
        format!("{cluster}/{name}")
    }
}

/// Returns the `topology` of the `chosen` site as clients use it. After a site switchover, the other site's members
/// take no new work, but may finish what is running.
pub(super) fn merged(chosen: usize, topology: &Topology, sites: &[Option<&Topology>]) -> Topology {
    let name = |name: &String| member_name(chosen, &topology.cluster, name);
    let members = topology
        .members
        .iter()
        .map(|(key, member)| (name(key), member.clone()))
        .collect();
    let mut merged = Topology {
        primary: topology.primary.as_ref().map(name),
        members,
        ..topology.clone()
    };
    let other = sites
        .get(1 - chosen)
        .copied()
        .flatten()
        .filter(|_| topology.reason == Reason::SiteSwitchover);
    for (cluster, (name, member)) in other
        .iter()
        .flat_map(|it| it.members.iter().map(|member| (&it.cluster, member)))
    {
        let drained = Member {
            state: MemberState::Na,
            draining: true,
            ..member.clone()
        };
        merged.members.insert(member_name(1 - chosen, cluster, name), drained);
    }
    merged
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
