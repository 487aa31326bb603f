//! Sends reads to the standby while the active site serves none (`docs/internals/standby.md#reads-from-the-standby`).

use std::collections::BTreeSet;
use std::sync::Arc;

use mysql_ha_topology::model::link::LinkReport;
use mysql_ha_topology::model::records::{Member, MemberState, ServerRecord, Topology};
use mysql_ha_topology::model::snapshot::ClusterSnapshot;
use tracing::{info, warn};

use super::reachability::Reachability;
use super::sites;
use super::state::DsState;

/// What the agents of a site report.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SiteHealth {
    /// ZooKeeper answers, and an agent reports a healthy server.
    is_alive: bool,
    data: StandbyData,
}

/// What the standby leaders have reported. The other members compare themselves with the leader, so only its report
/// shows that the whole standby has diverged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StandbyData {
    /// The site is not a standby, or no standby leader has reported yet.
    #[default]
    Unknown,
    Clean,
    Diverged,
}

impl StandbyData {
    /// Returns the state after a report of the standby leader.
    fn after(self, server: &ServerRecord, link: Option<&LinkReport>) -> Self {
        if !server.errant.is_empty() {
            return Self::Diverged;
        }

        // A new or restarted leader knows of no errant transactions until it reaches the source. It may also report no
        // problem until its first attempt has failed.
        let is_receiving = server.source.as_ref().is_some_and(|source| source.io_running);
        let link_works = is_receiving && link.is_some_and(|link| link.problem.is_none());
        if self == Self::Diverged && !link_works {
            return Self::Diverged;
        }
        Self::Clean
    }
}

impl SiteHealth {
    pub(super) fn observe(&mut self, cluster: &ClusterSnapshot) {
        let mut servers = cluster.agents.values().filter_map(|agent| agent.record.server.as_ref());
        self.is_alive = cluster.is_usable() && servers.any(|server| server.healthy);

        let Some(topology) = cluster.topology.record() else {
            return;
        };
        if topology.standby().is_none() {
            self.data = StandbyData::Unknown;
        } else if let Some(leader) = topology.primary.as_ref().and_then(|name| cluster.agents.get(name))
            && let Some(server) = &leader.record.server
            && server.healthy
        {
            self.data = self.data.after(server, leader.record.link.as_ref());
        }
    }
}

/// A site whose `topology` is known.
#[derive(Clone, Copy)]
pub(super) struct KnownSite<'a> {
    pub(super) index: usize,
    pub(super) topology: &'a Topology,
    pub(super) health: SiteHealth,
}

impl KnownSite<'_> {
    fn is_standby_of(&self, active: &Topology) -> bool {
        let links = self.topology.standby().zip(active.link.as_ref());
        links.is_some_and(|(own, other)| own.id == other.id && other.remote.is_cluster())
    }

    /// Whether this member of a standby may be read from.
    fn can_serve(&self, member: &Member) -> bool {
        let is_detached = self.topology.detached.contains(&member.server_uuid);
        self.health.data == StandbyData::Clean && member.state == MemberState::Read && !is_detached
    }

    fn client_name(&self, name: &str) -> String {
        sites::member_name(self.index, &self.topology.cluster, name)
    }
}

/// Decides which site gets the reads.
pub(super) struct StandbyReads {
    reachability: Arc<Reachability>,
    /// [`SiteHealth::is_alive`] of the active site at the last decision.
    was_alive: bool,
    /// How many servers of the active site were silent then.
    silent: usize,
    uses_standby: bool,
}

impl StandbyReads {
    pub(super) fn new(reachability: Arc<Reachability>) -> Self {
        Self {
            reachability,
            was_alive: true,
            silent: 0,
            uses_standby: false,
        }
    }

    /// Adds the standby's members to `merged`, which is the `topology` of the `chosen` site as clients use it. They are
    /// readable only while the active site is not. Returns their names.
    ///
    /// `awaits_other` means that the other site has not had the time to answer yet.
    pub(super) fn apply(
        &mut self,
        merged: &mut Topology,
        chosen: KnownSite<'_>,
        other: Option<KnownSite<'_>>,
        awaits_other: bool,
    ) -> BTreeSet<String> {
        // A site that is handing over has every write, and still counts as the active one.
        let knows_only_standby = chosen.topology.standby().is_some_and(|link| link.final_set.is_none());
        let (standby, is_needed) = if knows_only_standby {
            self.reachability.track(&BTreeSet::new());
            merged.members.clear();
            (chosen, !awaits_other)
        } else if let Some(other) = other.filter(|other| other.is_standby_of(chosen.topology)) {
            (other, !self.serves_reads(chosen))
        } else {
            self.reachability.track(&BTreeSet::new());
            self.record(false, &chosen.topology.cluster);
            return BTreeSet::new();
        };

        let members = &standby.topology.members;
        let uses_standby = is_needed && members.values().any(|member| standby.can_serve(member));
        if uses_standby {
            move_reads(merged, standby);
        } else {
            add_drained(merged, standby);
        }

        self.record(uses_standby, &standby.topology.cluster);
        members.keys().map(|name| standby.client_name(name)).collect()
    }

    /// Returns whether `active` has a readable server that is not silent. Starts probes at each new sign of trouble.
    fn serves_reads(&mut self, active: KnownSite<'_>) -> bool {
        let members = active.topology.members.values();
        let readable: BTreeSet<&str> = members
            .filter(|member| DsState::of(member.state).is_readable())
            .map(|member| member.address.as_str())
            .collect();
        self.reachability.track(&readable);

        let is_alive = active.health.is_alive;
        let silent = self.reachability.count_silent();
        if silent > self.silent || (self.was_alive && !is_alive) {
            self.reachability.probe_all();
        }
        if is_alive && !self.was_alive {
            self.reachability.retry_silent();
        }

        self.was_alive = is_alive;
        self.silent = silent;
        silent < readable.len()
    }

    /// Records the decision, and logs a change.
    fn record(&mut self, uses_standby: bool, cluster: &str) {
        if uses_standby == self.uses_standby {
            return;
        }
        self.uses_standby = uses_standby;

        if uses_standby {
            warn!(
                event = "standby_reads_started",
                "no server of the active cluster is available for reads; reading from the standby {cluster}, whose \
                 data may be stale"
            );
        } else {
            info!(event = "standby_reads_ended", "no longer reading from a standby");
        }
    }
}

/// Makes the members of `standby` the only readable ones. The primary keeps its writes.
fn move_reads(merged: &mut Topology, standby: KnownSite<'_>) {
    for member in merged.members.values_mut() {
        member.state = match member.state {
            MemberState::ReadWrite | MemberState::Write => MemberState::Write,
            MemberState::Read | MemberState::Na => MemberState::Na,
        };
    }

    for (name, member) in &standby.topology.members {
        let mut member = member.clone();
        if !standby.can_serve(&member) {
            member.state = MemberState::Na;
        }
        merged.members.insert(standby.client_name(name), member);
    }
}

/// Adds the members of `standby` so that they take no new work, but may finish what is running.
fn add_drained(merged: &mut Topology, standby: KnownSite<'_>) {
    for (name, member) in &standby.topology.members {
        let drained = Member {
            state: MemberState::Na,
            draining: member.draining || standby.can_serve(member),
            ..member.clone()
        };
        merged.members.entry(standby.client_name(name)).or_insert(drained);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a cluster whose only member, `db`, refuses connections.
    fn topology(standby: bool, state: &str) -> Topology {
        let topology = json!({
            "format": 1, "cluster": "dr", "epoch": 1, "primary": null, "since": "", "reason": "adopted",
            "members": {"db": {"address": "127.0.0.1:1", "server_uuid": "uuid", "state": state}},
            "last_writer": null, "durability": {"mode": "async", "sync_replicas": 1},
            "link": {
                "id": "x", "remote": {"kind": "cluster", "name": "", "zookeeper": []}, "generation": 1,
                "standby": standby, "local": "",
            },
        });
        serde_json::from_value(topology).unwrap()
    }

    fn site(index: usize, topology: &Topology) -> KnownSite<'_> {
        let health = SiteHealth {
            is_alive: true,
            data: StandbyData::Clean,
        };
        KnownSite {
            index,
            topology,
            health,
        }
    }

    fn new_reads() -> StandbyReads {
        StandbyReads::new(Arc::new(Reachability::new(Vec::new())))
    }

    fn states(reads: &mut StandbyReads, chosen: KnownSite<'_>, other: Option<KnownSite<'_>>) -> String {
        let mut merged = sites::merged(chosen.index, chosen.topology, &[]);
        reads.apply(&mut merged, chosen, other, false);

        let states: Vec<String> = merged
            .members
            .iter()
            .map(|(name, member)| format!("{name}={}", member.state))
            .collect();
        states.join(" ")
    }

    #[test]
    fn only_a_healthy_standby_serves_and_only_while_the_active_site_does_not() {
        let up = topology(false, "READ_WRITE");
        let down = topology(false, "NA");
        let standby = topology(true, "READ");
        let cloning = topology(true, "NA");

        let mut detached = standby.clone();
        detached.detached.insert("uuid".into());
        let mut foreign = standby.clone();
        foreign.link.as_mut().unwrap().id = "y".into();
        let mut diverged = site(1, &standby);
        diverged.health.data = StandbyData::Diverged;

        for (what, chosen, other, expected) in [
            ("usual", site(0, &up), Some(site(1, &standby)), "db=READ_WRITE dr/db=NA"),
            ("down", site(0, &down), Some(site(1, &standby)), "db=NA dr/db=READ"),
            ("swapped", site(1, &down), Some(site(0, &standby)), "db=READ dr/db=NA"),
            ("cloning", site(0, &down), Some(site(1, &cloning)), "db=NA dr/db=NA"),
            ("detached", site(0, &down), Some(site(1, &detached)), "db=NA dr/db=NA"),
            ("diverged", site(0, &down), Some(diverged), "db=NA dr/db=NA"),
            ("another link", site(0, &down), Some(site(1, &foreign)), "db=NA"),
            ("alone", site(1, &standby), None, "dr/db=READ"),
            ("alone and diverged", diverged, None, "dr/db=NA"),
        ] {
            assert_eq!(states(&mut new_reads(), chosen, other), expected, "{what}");
        }
    }

    #[tokio::test]
    async fn a_site_without_zookeeper_loses_only_its_reads_and_only_after_a_probe() {
        let up = topology(false, "READ_WRITE");
        let standby = topology(true, "READ");
        let other = Some(site(1, &standby));
        let mut active = site(0, &up);
        active.health.is_alive = false;

        let mut reads = new_reads();
        assert_eq!(states(&mut reads, active, other), "db=READ_WRITE dr/db=NA");
        reads.reachability.changed().await;
        assert_eq!(states(&mut reads, active, other), "db=WRITE dr/db=READ");
        reads.reachability.record_success("127.0.0.1:1");
        assert_eq!(states(&mut reads, active, other), "db=READ_WRITE dr/db=NA");
    }

    #[test]
    fn a_standby_stays_diverged_until_its_link_works() {
        use StandbyData::{Clean, Diverged, Unknown};

        let gtid = "3e11fa47-71ca-11e1-9e33-c80aa9429562:1";
        let working = LinkReport::default();
        let broken = LinkReport::broken("cannot read the source");

        for (what, before, errant, io_running, link, expected) in [
            ("started in a disaster", Unknown, "", false, Some(&broken), Clean),
            ("source lost", Clean, "", false, Some(&broken), Clean),
            ("errant", Clean, gtid, true, Some(&broken), Diverged),
            ("no lease yet", Diverged, "", true, None, Diverged),
            ("no failure yet", Diverged, "", false, Some(&working), Diverged),
            ("cannot compare", Diverged, "", true, Some(&broken), Diverged),
            ("repaired", Diverged, "", true, Some(&working), Clean),
        ] {
            let server = json!({
                "server_uuid": "uuid", "server_id": 1, "version": "", "healthy": true, "writable": false,
                "read_only": false, "freshness": "caught_up",
                "executed": "", "retrieved": "", "replicas": [], "acknowledges": false, "acknowledging": false,
                "incarnation": "", "errant": errant,
                "source": {"address": "", "user": "", "io_running": io_running, "sql_running": true},
            });
            let server: ServerRecord = serde_json::from_value(server).unwrap();
            assert_eq!(before.after(&server, link), expected, "{what}");
        }
    }
}
