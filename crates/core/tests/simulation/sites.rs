//! Two linked clusters. Each is a [`World`] with its own faults and invariants. This module adds the network between
//! them, the operator's `standby` subcommands, and what must hold across both.
//!
//! A forced promotion may lose writes. It may leave two writers only if the old site had a writable server after the
//! request, and only until that site has read the other's `topology`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use fixtures::rng::Rng;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Progress, SwitchoverRequest, Topology};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::standby::follow::{Data, check_not_paused, following};
use mysql_ha_core::verification::{self, Compared};

use super::ensemble::GRANTED;
use super::mysqld::SITE;
use super::plan::Plan;
use super::world::{FAULTS_END, World};

/// The time by which both sites must have recovered. That can take a clone of each server.
const END: u64 = 120_000;
/// `Link::grace_ms`, scaled down like the lease.
const GRACE: u64 = 5_000;
/// The timeout of `standby promote`.
const PROMOTE_TIMEOUT: u64 = GRACE + 3_000;
/// How long an agent may take to fence its server or clear `topology.primary`, once it knows that it must.
const REACTION: u64 = 2_000;

/// An agent's session with the other site's ZooKeeper (`src/agent/observers/remote.rs`).
#[derive(Default)]
pub(crate) struct RemoteWatch {
    snapshot: ClusterSnapshot,
    synced: Option<Moment>,
    next_sync: u64,
    next_read: u64,
}

impl World {
    fn side(&self) -> Option<&Link> {
        self.topology()?.link.as_ref()
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.side().is_some_and(|link| link.standby)
    }

    pub(crate) fn watch_remote(&mut self, i: usize) {
        let (t, now, agent) = (self.t, self.now(i), &self.agents[i]);
        if agent.snapshot.last_topology().is_none_or(|it| it.link.is_none()) || t < agent.remote.next_read {
            return;
        }
        let (other, agent) = (self.other.as_ref().unwrap(), &mut self.agents[i]);
        let watch = &mut agent.remote;
        watch.next_read = t + self.more.between(20, 200);
        if self.is_cut_off || self.hosts[i].network_cut || other.outages.lasts() {
            agent.server.remote.error = Some("its ZooKeeper does not answer".into());
            return;
        }
        if t >= watch.next_sync {
            (watch.synced, watch.next_sync) = (Some(now), t + 1_000);
        }
        let session = Session::Connected {
            since: Moment(0),
            granted: GRANTED,
            id: 0,
        };
        watch.snapshot = other.zk.view(std::mem::take(&mut watch.snapshot), session, now);
        agent.server.remote = RemoteView::of_cluster(&watch.snapshot, watch.synced.unwrap()).unwrap();
        agent.dirty = true;
    }

    fn ask_to_move(&mut self, force: bool) {
        let Some(from) = self
            .topology()
            .filter(|_| !self.outages.lasts())
            .and_then(|it| it.primary.clone())
        else {
            return;
        };
        let is_busy = matches!(
            self.switchover_progress(),
            Some(Progress::Requested | Progress::Released)
        );
        if !is_busy {
            let request = SwitchoverRequest {
                site: true,
                force,
                ..self.request(self.epoch(), from, 0)
            };
            let timeout_ms = if force { PROMOTE_TIMEOUT } else { request.timeout_ms };
            let request = SwitchoverRequest {
                to: "the standby".into(),
                timeout_ms,
                ..request
            };
            self.write(Path::Switchover, Record::Switchover(request));
            self.log(
                0,
                format!("--- standby {}", if force { "promote" } else { "switchover" }),
            );
        }
    }

    /// Runs `verify` on a standby that asks for it. No simulated fault changes rows behind replication's back.
    fn verify(&mut self) {
        let Some(topology) = self.topology().filter(|_| !self.outages.lasts()) else {
            return;
        };
        let is_verified = |name: &String| verification::of(topology, name).is_some_and(|it| it.at.is_some());
        let why = topology.standby().and_then(|link| link.unverified.clone());
        let Some(why) = why.filter(|_| topology.primary.as_ref().is_some_and(|name| !is_verified(name))) else {
            return;
        };
        let equal = || Compared {
            differences: Default::default(),
            accepted: Default::default(),
            covers: Box::new(|_| true),
            is_complete: true,
        };
        let results = topology.members.keys().map(|name| (name.as_str(), equal())).collect();
        let next = verification::recorded(topology, &results, &Wall::default());
        self.write(Path::Topology, Record::Topology(next.into()));
        self.log(0, format!("--- verify, because {why}"));
    }

    fn withdraw_request(&mut self) {
        if self.switchover_progress() == Some(Progress::Requested) {
            let session = self.zk.open_session(self.t);
            self.zk.transact(session, &[Op::Delete(Path::Switchover, -1)]);
        }
    }

    /// Stops every mysqld. The agents and ZooKeeper keep running.
    fn stop_mysqlds(&mut self, until: u64) {
        for i in 0..self.plan.hosts {
            self.servers[i].kill();
            self.hosts[i].back.mysqld = Some(until);
        }
        self.log(0, "--- every mysqld stops".into());
    }

    /// That includes a frozen server, which accepts writes once it thaws.
    fn has_unfenced_server(&self) -> bool {
        self.servers.iter().any(|server| server.up && !server.super_read_only)
    }

    fn has_writer(&self) -> bool {
        self.servers.iter().any(|server| server.accepts())
    }

    /// Like [`Self::has_writer`], without a server that its own host cannot have fenced yet.
    fn has_watched_writer(&self) -> bool {
        (0..self.plan.hosts).any(|i| self.servers[i].accepts() && self.is_watched(i))
    }

    /// Returns what the agents of this site know and have yet to act on.
    fn pending_reaction(&self) -> Option<&'static str> {
        (0..self.plan.hosts)
            .filter(|i| self.agents[*i].works() && self.servers[*i].answers())
            .find_map(|i| {
                let agent = &self.agents[i];
                let own = agent.snapshot.last_topology()?.link.as_ref()?;
                let is_replaced = own.standby
                    || agent
                        .server
                        .remote
                        .link
                        .as_ref()
                        .is_some_and(|it| own.is_superseded_by(it));
                let awaits = agent.decision.as_ref()?.outcome.reason == Reason::AwaitingStandby;
                let is_misleading = awaits && self.primary() == Some(i) && agent.connected;
                (is_replaced && self.servers[i].accepts())
                    .then_some("a replaced primary is writable")
                    .or(is_misleading.then_some("topology names a primary that awaits the standby"))
            })
    }
}

struct Sites {
    /// Both are present except during a tick.
    sites: Vec<World>,
    rng: Rng,
    next_event: u64,
    cut_until: u64,
    /// Whether the operator may force a promotion.
    disasters: bool,
    /// The site that the operator is about to promote, and when.
    promotion: Option<(usize, u64)>,
    withdrawal: Option<(usize, u64)>,
    /// Whether the source has had a writable server since the last `standby promote` began.
    source_may_run: bool,
    /// The site at which that ran.
    promoted: usize,
    /// The site that was forced while the other was running, until there is one writer again.
    forced_beside_source: Option<usize>,
    /// Whether writes that the standby acknowledged when it was active may be lost.
    loss_allowed: bool,
    pending_since: [Option<u64>; 2],
    /// Counted to detect a vacuous run.
    takeovers: u64,
    was_standby: [bool; 2],
}

/// Returns the number of takeovers and the trace, or the trace of a failure.
pub(crate) fn run(seed: u64) -> Result<(u64, String), String> {
    let mut sites = Sites::new(seed);
    let outcome = catch_unwind(AssertUnwindSafe(|| sites.run()));
    let trace = sites.trace();
    if let Ok(directory) = std::env::var("SIM_TRACES") {
        std::fs::write(format!("{directory}/Sites-{seed}"), &trace).expect("SIM_TRACES names a directory");
    }
    match outcome {
        Ok(()) => Ok((sites.takeovers, trace)),
        Err(cause) => Err(format!("{trace}\nSIM_SEED={seed}: {}", super::message(&*cause))),
    }
}

impl Sites {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x517E5);
        let sites = [0, SITE].map(|first| {
            let [guards, more_faults, quiet] = [70, 50, 35].map(|percent| rng.percent(percent));
            let plan = Plan {
                first,
                guards,
                more_faults,
                quiet,
                ..Plan::three_hosts(DurabilityMode::Lossless)
            };
            World::scripted(2 * seed + u64::from(first > 0), plan)
        });
        Self {
            sites: sites.into(),
            next_event: 4_000,
            cut_until: 0,
            disasters: rng.percent(40),
            promotion: None,
            withdrawal: None,
            source_may_run: false,
            promoted: 0,
            forced_beside_source: None,
            loss_allowed: false,
            pending_since: [None; 2],
            takeovers: 0,
            was_standby: [false, true],
            rng,
        }
    }

    fn trace(&self) -> String {
        let all = self
            .sites
            .iter()
            .flat_map(|site| [Some(site), site.other.as_deref()])
            .flatten();
        let name = |site: &World| if site.plan.first == 0 { "east" } else { "west" };
        let mut lines: Vec<String> = all
            .flat_map(|site| {
                site.trace
                    .iter()
                    .skip(1)
                    .map(|line| format!("{} {}{}", &line[..6], name(site), &line[6..]))
            })
            .collect();
        lines.sort_by(|one, other| one[..6].cmp(&other[..6]));
        lines.join("\n")
    }

    fn servers(&self) -> String {
        let all = self
            .sites
            .iter()
            .flat_map(|site| (0..site.plan.hosts).map(move |i| (site.source(i), &site.servers[i])));
        all.map(|(source, server)| format!("\n{} from {source:?}: {}", server.id + 1, server.executed.gtids()))
            .collect()
    }

    fn t(&self) -> u64 {
        self.sites[0].t
    }

    fn adopt(&mut self) {
        while !self.sites.iter().all(|site| site.is_adopted()) {
            self.tick(World::tick);
        }
    }

    fn run(&mut self) {
        self.adopt();
        let data = if self.rng.percent(70) {
            Data::Keep
        } else {
            Data::Replace
        };
        self.follow(1, data);
        let mut healed_since = None;
        while healed_since.is_none_or(|since| self.t() < since + 1_000) {
            assert!(self.t() < END, "the sites have not recovered: {}", self.servers());
            self.operate();
            self.tick(World::tick_with_faults);
            self.check();
            healed_since = (self.t() >= FAULTS_END && self.is_healed()).then(|| healed_since.unwrap_or(self.t()));
        }
    }

    fn tick(&mut self, step: fn(&mut World)) {
        let is_cut_off = self.t() < self.cut_until.min(FAULTS_END);
        for _ in 0..2 {
            let other = self.sites.pop();
            let site = &mut self.sites[0];
            (site.other, site.is_cut_off) = (other.map(Box::new), is_cut_off);
            step(site);
            let other = site.other.take().unwrap();
            self.sites.insert(0, *other);
        }
    }

    /// Returns the active site, if there is exactly one.
    fn active(&self) -> Option<usize> {
        let [east, west] = [0, 1].map(|site| self.sites[site].is_standby());
        (east != west).then_some(usize::from(east))
    }

    /// Runs `standby follow`.
    fn follow(&mut self, standby: usize, data: Data) {
        let generation = self.sites[1 - standby].side().map_or(1, |link| link.generation);
        for (index, site) in self.sites.iter_mut().enumerate() {
            let remote = Remote::Cluster {
                name: "other".into(),
                zookeeper: vec![],
            };
            let (mut link, topology) = (
                Link::new("link".into(), remote, generation, index == standby),
                site.topology(),
            );
            link.grace_ms = GRACE;
            let next = match index == standby {
                true => following(topology.unwrap(), link, data, "db1", Wall::default()),
                false => Topology {
                    link: Some(link),
                    ..topology.unwrap().clone()
                },
            };
            site.write(Path::Topology, Record::Topology(next.into()));
        }
        self.sites[standby].log(0, format!("--- standby follow: {data:?}"));
        self.loss_allowed = true;
    }

    fn operate(&mut self) {
        let t = self.t();
        if let Some((site, _)) = self.withdrawal.take_if(|(_, at)| *at <= t) {
            self.sites[site].withdraw_request();
        }
        if let Some((site, _)) = self.promotion.take_if(|(_, at)| *at <= t) {
            self.force(site);
        }
        if t < self.next_event {
            return;
        }
        if t >= FAULTS_END {
            self.next_event = t + 10_000;
            return self.follow_hints();
        }
        self.next_event = t + self.rng.between(500, 4_000);
        let Some(active) = self.active() else { return };
        self.sites[1 - active].verify();
        let is_disaster = self.disasters && self.rng.percent(35) && t + 8_000 < FAULTS_END;
        if is_disaster && self.rng.percent(60) {
            let until = t + self.rng.between(6_000, 8_000);
            let site = &mut self.sites[active];
            if self.rng.percent(50) {
                (0..site.plan.hosts).for_each(|i| site.host_dies(i, until));
                site.log(0, "--- the site loses power".into());
            } else {
                site.stop_mysqlds(until);
            }
            site.faults = true;
            self.promotion = self
                .rng
                .percent(70)
                .then(|| (1 - active, t + self.rng.between(0, 2_000)));
            (self.next_event, self.cut_until) = (until, t + self.rng.between(0, 16_000));
        } else if is_disaster || self.rng.percent(25) {
            self.cut_until = t + self.rng.between(200, 9_000);
            self.sites[active].log(0, format!("--- the sites are partitioned until {}", self.cut_until));
            self.promotion = is_disaster.then(|| (1 - active, t + self.rng.between(0, 4_000)));
        } else if t >= self.cut_until {
            self.sites[active].ask_to_move(false);
        }
    }

    /// Runs `standby promote --allow-data-loss`, which refuses if it finds a writable server.
    fn force(&mut self, site: usize) {
        let (t, source) = (self.t(), &self.sites[1 - site]);
        if !self.sites[site].is_standby() || (source.has_writer() && t >= self.cut_until) {
            return;
        }
        if self.withdrawal.is_some() {
            return;
        }
        (self.source_may_run, self.promoted) = (false, site);
        self.sites[site].ask_to_move(true);
        self.withdrawal = Some((site, t + PROMOTE_TIMEOUT + 500));
    }

    fn follow_hints(&mut self) {
        let has_diverged = |site: &World| site.primary().is_some_and(|leader| site.is_diverged(leader));
        let Some(active) = self.active() else {
            let offers = |site: &usize| self.sites[*site].side().unwrap().final_set.is_some();
            let source = (0..2)
                .max_by_key(|site| self.sites[*site].side().unwrap().rank())
                .unwrap();
            // Otherwise the standby must take over automatically.
            if !offers(&source) || has_diverged(&self.sites[1 - source]) {
                self.force(source);
            }
            return;
        };
        // A takeover ends the clones of `standby follow` that have not begun.
        for site in self
            .sites
            .iter_mut()
            .filter(|site| site.side().unwrap().discarded.is_empty())
        {
            if let Some(i) =
                (0..site.plan.hosts).find(|i| site.topology().unwrap().is_detached(&format!("db{}", i + 1)))
            {
                site.request_rejoin(i, true);
            }
        }
        let standby = &self.sites[1 - active];
        let has_failed = standby.agents[0]
            .server
            .rejoined
            .as_ref()
            .is_some_and(|result| !result.done);
        let needs_clone = has_diverged(standby) || (standby.side().unwrap().seed.is_some() && has_failed);
        if needs_clone && self.sites[active].has_writer() && check_not_paused(standby.lease()).is_ok() {
            self.follow(1 - active, Data::Replace);
        }
    }

    fn check(&mut self) {
        let t = self.t();
        let (standby, source) = (&self.sites[self.promoted], &self.sites[1 - self.promoted]);
        self.source_may_run |= standby.is_standby() && source.has_unfenced_server();
        for (index, site) in self.sites.iter().enumerate() {
            let pending = site.pending_reaction();
            let since = &mut self.pending_since[index];
            *since = pending.and(since.or(Some(t)));
            assert!(
                since.is_none_or(|since| t - since < REACTION),
                "at {t}: {}",
                pending.unwrap()
            );
            if std::mem::replace(&mut self.was_standby[index], site.is_standby()) && !site.is_standby() {
                self.takeovers += 1;
                self.loss_allowed = site.topology().unwrap().reason == Reason::Forced;
                self.forced_beside_source = (self.loss_allowed && self.source_may_run).then_some(index);
            }
        }
        let writers = self.sites.iter().filter(|site| site.has_watched_writer()).count();
        // The first site learns from its own ZooKeeper that it is a standby.
        let is_linked = self.takeovers > 0;
        assert!(
            writers < 2 || !is_linked || self.forced_beside_source.is_some(),
            "at {t}: both sites take writes"
        );
        let Some(active) = self.active() else { return };
        // The active site's own invariants now cover them.
        let mut earlier = std::mem::take(&mut self.sites[1 - active].seen.acknowledged);
        if !self.loss_allowed {
            self.sites[active].seen.acknowledged.append(&mut earlier);
        }
        let standby = &self.sites[1 - active];
        let is_settled =
            !standby.has_unfenced_server() && standby.primary().is_some_and(|leader| standby.source(leader).is_some());
        self.forced_beside_source.take_if(|site| *site == active && is_settled);
    }

    /// Returns whether the active site has recovered, and the standby keeps up with it.
    fn is_healed(&mut self) -> bool {
        let Some(active) = self.active().filter(|active| self.sites[*active].healed()) else {
            return false;
        };
        let (source, standby) = (&self.sites[active], &self.sites[1 - active]);
        let (Some(leader), primary) = (standby.primary(), &source.servers[source.primary().unwrap()]) else {
            return false;
        };
        let keeps_up = |i: usize| {
            let server = &standby.servers[i];
            let is_source = |source: usize| if i == leader { source >= SITE } else { source == leader };
            let lacking = primary.executed.all.difference(&server.executed.all).count();
            standby.source(i).is_some_and(is_source)
                && lacking < 10
                && server.executed.all.is_subset(&primary.log.iter().copied().collect())
        };
        !standby.has_writer() && (0..standby.plan.hosts).all(|i| keeps_up(i) || (i != leader && standby.is_diverged(i)))
    }
}

/// Scripts. East is active, and no fault is random.
impl Sites {
    fn script(script: impl Fn(&mut Self)) {
        (0..3).for_each(|seed| Self::script_with(seed, &script));
    }

    fn script_with<T>(seed: u64, script: impl Fn(&mut Self) -> T) -> T {
        let mut sites = Self::new(seed);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            sites.adopt();
            sites.follow(1, Data::Keep);
            sites.run_for(4_000);
            sites.sites[1].verify();
            sites.run_for(1_000);
            script(&mut sites)
        }));
        outcome.unwrap_or_else(|_| panic!("{}\nfailed with seed {seed}", sites.trace()))
    }

    fn step(&mut self) {
        self.tick(World::tick);
        self.check();
    }

    fn run_for(&mut self, ms: u64) {
        let end = self.t() + ms;
        self.until("the time has passed", |it| it.t() >= end);
    }

    /// Returns how long it took.
    fn until(&mut self, state: &str, reached: impl Fn(&Self) -> bool) -> u64 {
        let start = self.t();
        while !reached(self) {
            assert!(self.t() < start + 15_000, "never reached: {state}");
            self.step();
        }
        self.t() - start
    }
}

#[test]
fn servers_that_stopped_while_the_sites_were_apart_stay_read_only() {
    Sites::script(|it| {
        it.cut_until = u64::MAX;
        // The standby's last contact says nothing about the source's last write.
        it.run_for(GRACE + 1_000);
        it.sites[0].stop_mysqlds(u64::MAX);
        it.force(1);
        it.until("west is writable", |it| it.sites[1].has_writer());
        (0..3).for_each(|i| it.sites[0].restart_mysqld(i));
        it.run_for(5_000);
        assert!(it.t() < FAULTS_END && !it.sites[0].has_writer());
    });
}

#[test]
fn a_new_standby_leader_stops_acknowledging_before_it_leaves_the_sync_set() {
    Sites::script(|it| {
        // Otherwise the change to the source would disable semi-sync a moment later.
        it.cut_until = u64::MAX;
        let target = (it.sites[1].primary().unwrap() + 1) % 3;
        it.until("the target acknowledges", |it| {
            it.sites[1].servers[target].replica_enabled
        });

        it.sites[1].ask_for_a_switchover(target);
        it.until("the target leads", |it| it.sites[1].primary() == Some(target));
        assert!(!it.sites[1].servers[target].replica_enabled);
        assert_eq!(it.sites[1].source(target), None);
    });
}

#[test]
fn an_old_primary_that_resumes_after_a_site_switchover_is_fenced() {
    Sites::script(|it| {
        let east = &mut it.sites[0];
        east.freeze_agent(0, u64::MAX);
        east.guards[0].frozen = true;
        east.servers[0].frozen = true;
        it.until("east has failed over", |it| it.sites[0].has_writer());

        it.run_for(2_000);
        it.sites[0].ask_to_move(false);
        it.until("west is writable", |it| it.sites[1].has_writer());

        // Only mysqld resumes, so nothing on its host fences it.
        it.sites[0].servers[0].frozen = false;
        assert!(it.sites[0].has_writer());
        assert!(it.until("east is read-only", |it| !it.sites[0].has_writer()) < 2_000);
    });
}

#[test]
fn a_failover_needs_no_standby() {
    Sites::script(|it| {
        it.cut_until = u64::MAX;
        it.run_for(GRACE + 1_000);
        it.sites[0].crash_mysqld(0);
        it.until("east has failed over", |it| {
            it.sites[0].primary().is_some_and(|primary| primary != 0)
        });
        assert!(it.t() < FAULTS_END);
    });
}

#[test]
fn restarted_agents_ask_the_standby_only_after_the_grace_period() {
    for (downtime, is_writable) in [(200, true), (GRACE + 500, false)] {
        Sites::script(|it| {
            it.cut_until = u64::MAX;
            it.run_for(1_000);
            (0..3).for_each(|i| it.sites[0].crash_agent(i));
            it.sites[0].crash_mysqld(0);
            it.run_for(downtime);
            (0..3).for_each(|i| it.sites[0].restart_agent(i));
            it.run_for(GRACE);
            assert!(it.t() < FAULTS_END);
            assert_eq!(it.sites[0].has_writer(), is_writable);
        });
    }
}

#[test]
fn a_forced_promotion_does_not_wait_for_a_source_that_has_seen_it() {
    Sites::script(|it| {
        it.sites[0].stop_mysqlds(u64::MAX);
        it.run_for(2_000);
        it.force(1);
        assert!(it.until("west is writable", |it| it.sites[1].has_writer()) < GRACE / 2);
    });
}

#[test]
fn the_source_takes_its_writes_back_from_a_standby_that_does_not_apply() {
    Sites::script(|it| {
        it.sites[0].ask_to_move(false);
        it.until("east drains", |it| it.sites[0].topology().unwrap().draining);
        it.sites[1].servers[0].stalled = true;
        let t = it.t();
        it.sites[0].servers[0].commit(t, false).unwrap();
        it.until("it is rolled back", |it| {
            it.sites[0].switchover_progress() == Some(Progress::Undone)
        });
        assert!(it.until("east is writable", |it| it.sites[0].has_writer()) < 1_000);
        it.sites[1].servers[0].stalled = false;
        it.run_for(3_000);
        assert_eq!((it.active(), it.takeovers), (Some(0), 0));
    });
}

/// A fault on a host of one site, which ends at the given time.
type Fault = fn(&mut World, usize, u64);

const FAULTS: [(&str, Fault); 7] = [
    ("the agent crashes", |site, i, until| {
        site.crash_agent(i);
        site.hosts[i].back.agent = Some(until);
    }),
    ("the agent freezes", World::freeze_agent),
    ("mysqld crashes", |site, i, _| site.kill_mysqld(i)),
    ("the host dies", World::host_dies),
    ("the host is cut off", |site, i, until| {
        site.isolate(i);
        site.hosts[i].back.network = Some(until);
    }),
    ("ZooKeeper is down", |site, _, until| site.outages.begin(until)),
    ("the sites are partitioned", |_, _, _| {}),
];

/// A step is a tick in which any agent makes a new decision. The hosts are each site's head and its first replica,
/// which on the source is the feeder. Without `EXHAUSTIVE=full`, each step gets a fifth of the faults.
#[test]
fn every_fault_at_every_step_of_a_site_switchover_leaves_one_active_site() {
    let decisions = |it: &Sites| it.sites.iter().map(|site| site.trace.len()).sum::<usize>();
    let is_reversed = |it: &Sites| {
        it.sites[0].servers[0]
            .channel
            .as_ref()
            .is_some_and(|channel| channel.connected)
    };
    let trial = |step: usize, (name, fault): (&str, Fault), site: usize, host: usize| {
        Sites::script_with(0, |it| {
            it.loss_allowed = false;
            it.sites[0].ask_to_move(false);
            for _ in 0..step {
                let before = decisions(it);
                it.until("the next step", |it| decisions(it) > before || is_reversed(it));
                if decisions(it) == before {
                    return false;
                }
            }
            let until = it.t() + 6_000;
            it.sites[site].log(host, format!("--- at step {step}, {name}"));
            it.sites[site].faults = true;
            fault(&mut it.sites[site], host, until);
            it.cut_until = if name.contains("partitioned") { until } else { 0 };
            while it.t() <= until || !it.is_healed() {
                assert!(it.t() < END, "the sites have not recovered: {}", it.servers());
                if it.sites[site].outages.lasts() {
                    it.sites[site].outages(until);
                }
                it.step();
                // No case may need a forced promotion.
                if it.t() > until && it.t() % 10_000 == 0 && it.active().is_some() {
                    it.follow_hints();
                }
            }
            true
        })
    };
    let cases = || {
        FAULTS
            .into_iter()
            .flat_map(|fault| [(0, 0), (0, 1), (1, 0), (1, 1)].map(|host| (fault, host)))
    };
    let stride = if std::env::var("EXHAUSTIVE").is_ok_and(|size| size == "full") {
        1
    } else {
        5
    };
    let sample = |step: usize| cases().skip(step % stride).step_by(stride);
    let runs = |step: &usize| sample(*step).all(|(fault, (site, host))| trial(*step, fault, site, host));
    let steps = (0..).take_while(runs).count();
    println!("{steps} steps, one in {stride} of {} faults", cases().count());
    assert!(steps >= 10);
}
