//! Model checks of fast takeover (`docs/guides/fast-takeover.md`).
//!
//! The other models rely on the lease to stop the old primary. This one has no time: the old primary stays writable
//! forever, and every claim enables writes at once. A claim that waits for the lease is left to `whole.rs`.
//!
//! The old primary has three replicas, one client commit and one change of its settings. A replica may start outside
//! the sync set, where it never acknowledges: it has left or was evicted (`each_rule.rs` covers how). ZooKeeper writes
//! may be applied arbitrarily late. Each search starts from every combination of mode, ack count, sync set and consent.

use stateright::{Checker, HasDiscoveries, Model, Property};

const ONE_ACKNOWLEDGES: &str = "the new primary has every commit that the old one acknowledges";
const OPT_IN: &str = "only a primary that opted in is replaced early";
const PAUSE: &str = "a paused primary is not replaced";
const NO_HARM: &str = "one bad link deposes no primary";

const REPLICAS: usize = 3;

/// A set of replicas, one bit each.
type Replicas = u8;

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `takeover::revocable_lease`: the lease says that its holder opted in.
    OptIn,
    /// `takeover::revocable_lease`: the mode is undegraded `lossless`.
    NeedsAcks,
    /// `takeover::revocable_lease`: the lease is not paused.
    NotPaused,
    /// `takeover::depose`: a quorum has pre-voted.
    PreVote,
    /// `takeover::depose`: so have two members, even if one is a quorum.
    TwoWitnesses,
    /// The deposition and the claim check the version of `lease`.
    ChecksLease,
    /// The deposition and the claim check the version of `topology`.
    ChecksTopology,
    /// `takeover::is_revoked`: |S| − k + 1 members have voted, even in a forced promotion.
    Quorum,
    /// `takeover::is_revoked`: only votes of the sync set count.
    VotersInSyncSet,
    /// The primary lowers its ack count or disables semi-sync only after `topology` records that.
    RecordFirst,
    /// That write checks the version of `topology`.
    ChangeChecksTopology,
    /// A replica replicates only from the holder of `master`.
    ReplicatesFromMaster,
    /// A restarted mysqld neither replicates nor acknowledges.
    StaysStopped,
}

/// `topology.durability`. An ack count of 0 stands for both `async` and degraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Settings {
    k: u32,
    sync: Replicas,
}

impl Settings {
    fn quorum(self) -> u32 {
        (self.sync.count_ones() + 1).saturating_sub(self.k.max(1)).max(1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Master {
    Old,
    Deposed,
    /// The winner is writable.
    New {
        has_commit: bool,
    },
}

/// A transaction in flight, and whether the versions that it was based on are still current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Sent<T> {
    what: T,
    topology_current: bool,
    lease_current: bool,
}

impl<T> Sent<T> {
    fn now(what: T) -> Option<Self> {
        Some(Self {
            what,
            topology_current: true,
            lease_current: true,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Request {
    /// Writes back the settings that it read.
    Depose(Settings),
    Claim {
        has_commit: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    // ZooKeeper.
    master: Master,
    settings: Settings,
    opted_in: bool,
    paused: bool,
    /// Pre-votes for the current `lease` version.
    suspects: Replicas,
    /// Votes under the current `topology` version.
    votes: Replicas,
    request: Option<Sent<Request>>,
    // The old primary.
    /// The ack count in MySQL.
    waits_for: u32,
    change: Option<Sent<Settings>>,
    has_changed: bool,
    /// The replicas that have acknowledged the commit.
    acks: Replicas,
    /// The client got an OK.
    acknowledged: bool,
    // The replicas.
    /// Those that replicate from the old primary with semi-sync.
    receiving: Replicas,
    /// Those that have found the old primary unreachable.
    bad_links: Replicas,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Renew {
        paused: bool,
    },
    SendChange(Settings),
    ChangeLands,
    /// `resume::after_outage`.
    RecreateMaster,
    CommitReturns,
    Acknowledge(usize),
    PreVote(usize),
    StopAndVote(usize),
    /// The replica's vote is withdrawn or expires with its session. Its agent then looks for a source.
    Resume(usize),
    RestartMysqld(usize),
    SendDeposition,
    SendClaim,
    RequestLands,
}

struct Takeover {
    without: Option<Rule>,
}

impl Takeover {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn is_revocable(&self, world: &World) -> bool {
        (world.opted_in || !self.keeps(Rule::OptIn))
            && (world.settings.k > 0 || !self.keeps(Rule::NeedsAcks))
            && (!world.paused || !self.keeps(Rule::NotPaused))
    }

    fn may_depose(&self, world: &World) -> bool {
        let settings = world.settings;
        let witnesses = if self.keeps(Rule::TwoWitnesses) { 2 } else { 1 };
        let needed = if self.keeps(Rule::PreVote) {
            settings.quorum().max(witnesses)
        } else {
            1
        };
        world.master == Master::Old && (world.suspects & settings.sync).count_ones() >= needed
    }

    fn may_claim(&self, world: &World) -> bool {
        let counted = if self.keeps(Rule::VotersInSyncSet) {
            world.votes & world.settings.sync
        } else {
            world.votes
        };
        let needed = if self.keeps(Rule::Quorum) {
            world.settings.quorum()
        } else {
            1
        };
        world.master == Master::Deposed && counted.count_ones() >= needed
    }
}

impl World {
    fn rewrite_topology(&mut self) {
        self.votes = 0;
        self.request.iter_mut().for_each(|sent| sent.topology_current = false);
        self.change.iter_mut().for_each(|sent| sent.topology_current = false);
    }

    fn rewrite_lease(&mut self) {
        self.suspects = 0;
        self.request.iter_mut().for_each(|sent| sent.lease_current = false);
    }

    /// Returns the changes that let the primary commit with fewer acknowledgements, or change who may send them.
    fn changes(&self) -> Vec<Settings> {
        let Settings { k, sync } = self.settings;
        let lower = (0..k).map(|k| Settings { k, sync });
        let larger = (sync != 0b111).then_some(Settings { k, sync: 0b111 });
        // A member leaves only once it has stopped, and the others have what it acknowledged.
        let may_leave = sync == 0b111 && (self.receiving | self.acks) & 0b100 == 0;
        lower
            .chain(larger)
            .chain(may_leave.then_some(Settings { k, sync: 0b011 }))
            .collect()
    }
}

impl Model for Takeover {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let settings = (0..=2).flat_map(|k| [0b011, 0b111].map(|sync| Settings { k, sync }));
        let world = |settings: Settings, opted_in| World {
            master: Master::Old,
            settings,
            opted_in,
            paused: false,
            suspects: 0,
            votes: 0,
            request: None,
            waits_for: settings.k,
            change: None,
            has_changed: false,
            acks: 0,
            acknowledged: false,
            receiving: settings.sync,
            bad_links: 0,
        };
        settings
            .flat_map(|settings| [world(settings, true), world(settings, false)])
            .collect()
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        steps.extend([false, true].map(|paused| Step::Renew { paused }));
        steps.extend(world.changes().into_iter().map(Step::SendChange));
        steps.extend([Step::ChangeLands, Step::RecreateMaster, Step::CommitReturns]);
        steps.extend([Step::SendDeposition, Step::SendClaim, Step::RequestLands]);
        for step in [
            Step::Acknowledge,
            Step::PreVote,
            Step::StopAndVote,
            Step::Resume,
            Step::RestartMysqld,
        ] {
            steps.extend((0..REPLICAS).map(step));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        let may_send = world.request.is_none() && self.is_revocable(world);
        match step {
            Step::Renew { paused } if world.master == Master::Old => {
                next.paused = paused;
                next.rewrite_lease();
            }
            Step::SendChange(settings) if world.master == Master::Old && !world.has_changed => {
                (next.change, next.has_changed) = (Sent::now(settings), true);
                if !self.keeps(Rule::RecordFirst) {
                    next.waits_for = settings.k;
                }
            }
            Step::ChangeLands => {
                let sent = next.change.take()?;
                if sent.topology_current || !self.keeps(Rule::ChangeChecksTopology) {
                    (next.settings, next.waits_for) = (sent.what, sent.what.k);
                    next.rewrite_topology();
                }
            }
            Step::RecreateMaster if world.master == Master::Deposed => {
                next.master = Master::Old;
                next.rewrite_topology();
                next.rewrite_lease();
            }
            Step::CommitReturns if world.acks.count_ones() >= world.waits_for => next.acknowledged = true,
            Step::Acknowledge(replica) => next.acks |= world.receiving & (1 << replica),
            Step::PreVote(replica) if world.master == Master::Old => {
                next.suspects |= 1 << replica;
                next.bad_links |= 1 << replica;
            }
            Step::StopAndVote(replica) if world.master == Master::Deposed => {
                next.receiving &= !(1 << replica);
                next.votes |= 1 << replica;
            }
            Step::Resume(replica) => {
                next.votes &= !(1 << replica);
                // The claim checks every counted vote. Any other is treated as counted too, which only delays it.
                if next.votes != world.votes {
                    next.request.take_if(|sent| matches!(sent.what, Request::Claim { .. }));
                }
                let is_leaving = world.change.is_some_and(|sent| sent.what.sync & (1 << replica) == 0);
                if !is_leaving && (world.master == Master::Old || !self.keeps(Rule::ReplicatesFromMaster)) {
                    next.receiving |= world.settings.sync & (1 << replica);
                }
            }
            Step::RestartMysqld(replica) if self.keeps(Rule::StaysStopped) => next.receiving &= !(1 << replica),
            Step::RestartMysqld(replica) => next.receiving |= world.settings.sync & (1 << replica),
            Step::SendDeposition if may_send && self.may_depose(world) => {
                next.request = Sent::now(Request::Depose(world.settings))
            }
            Step::SendClaim if may_send && self.may_claim(world) => {
                next.request = Sent::now(Request::Claim {
                    has_commit: world.acks & world.votes != 0,
                });
            }
            Step::RequestLands => {
                let sent = next.request.take()?;
                let is_current = (sent.topology_current || !self.keeps(Rule::ChecksTopology))
                    && (sent.lease_current || !self.keeps(Rule::ChecksLease));
                if is_current {
                    match sent.what {
                        Request::Depose(settings) => (next.master, next.settings) = (Master::Deposed, settings),
                        Request::Claim { has_commit } => next.master = Master::New { has_commit },
                    }
                    next.suspects = 0;
                    next.rewrite_topology();
                }
            }
            _ => return None,
        }
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ACKNOWLEDGES, |_, world: &World| {
                !(world.acknowledged && world.master == Master::New { has_commit: false })
            }),
            Property::always(OPT_IN, |_, world: &World| world.opted_in || world.master == Master::Old),
            Property::always(PAUSE, |_, world: &World| !world.paused || world.master == Master::Old),
            Property::always(NO_HARM, |_, world: &World| {
                world.master == Master::Old || world.bad_links.count_ones() > 1
            }),
            Property::sometimes("a takeover keeps an acknowledged commit", |_, world: &World| {
                world.acknowledged && world.master == Master::New { has_commit: true }
            }),
            Property::sometimes("a member that did not vote still acknowledges", |_, world: &World| {
                world.master == Master::New { has_commit: false } && world.acks != 0
            }),
        ]
    }
}

/// Asserts that the guarantee is violated without the rule, and prints the shortest counterexample.
fn needs(rule: Rule, guarantee: &'static str) {
    let found = HasDiscoveries::AnyOf([guarantee].into());
    let checker = Takeover { without: Some(rule) }
        .checker()
        .finish_when(found)
        .spawn_bfs()
        .join();
    let path = checker
        .discovery(guarantee)
        .unwrap_or_else(|| panic!("no violation without {rule:?}"));
    println!(
        "without {rule:?}, this is false: {guarantee}\n{:?}",
        path.into_actions()
    );
}

#[test]
#[ignore = "slow"]
fn one_server_acknowledges_commits() {
    let checker = Takeover { without: None }.checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

/// See `docs/internals/hazards.md#21-unrevoked-primary`.
#[test]
#[ignore = "slow"]
fn votes_must_revoke_the_lease() {
    use Rule::{ChangeChecksTopology, ChecksTopology, NeedsAcks, Quorum, RecordFirst, VotersInSyncSet};
    for rule in [
        NeedsAcks,
        Quorum,
        VotersInSyncSet,
        RecordFirst,
        ChangeChecksTopology,
        ChecksTopology,
    ] {
        needs(rule, ONE_ACKNOWLEDGES);
    }
    needs(Rule::OptIn, OPT_IN);
}

/// See `docs/internals/hazards.md#22-restored-acknowledgements`.
#[test]
#[ignore = "slow"]
fn voters_must_not_return_to_the_old_primary() {
    needs(Rule::ReplicatesFromMaster, ONE_ACKNOWLEDGES);
    needs(Rule::StaysStopped, ONE_ACKNOWLEDGES);
}

/// See `docs/internals/hazards.md#23-needless-takeover`.
#[test]
#[ignore = "slow"]
fn healthy_or_paused_primary_must_not_be_deposed() {
    needs(Rule::PreVote, NO_HARM);
    needs(Rule::TwoWitnesses, NO_HARM);
    needs(Rule::NotPaused, PAUSE);
    needs(Rule::ChecksLease, PAUSE);
}
