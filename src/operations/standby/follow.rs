//! `standby follow`: makes this cluster a standby.

use std::time::Duration;

use tokio::time::Instant;

use super::{has_writer, source};
use crate::config::{Config, HostPort};
use crate::local_server::target::own_target;
use crate::mysql::admin::clone_checks::{self, GateError};
use crate::mysql::admin::standby;
use crate::mysql::connection::LazyConnection;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree, update_topology};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::eligibility::{candidates::allows_promotion, feeders};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{AgentRecord, Mode, RejoinProgress, Topology};
use mysql_ha_core::model::rejoin::{ClonePlan, Loss};
use mysql_ha_core::model::remote::{RemoteServer, RemoteView};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate::{self, Inspection, Refusal};
use mysql_ha_core::report::status::LinkStatus;
use mysql_ha_core::standby::follow::{self, Data, Sides};
use mysql_ha_core::standby::{trust, upstream};

/// How long the agents may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

/// The options, which `docs/reference/cli.md` describes.
pub(crate) struct Options {
    pub source: Option<String>,
    pub zookeeper: Vec<String>,
    pub data: Option<Data>,
    pub allow_data_loss: bool,
    pub dry_run: bool,
}

/// Links the cluster to its source, and waits until it replicates.
pub(crate) async fn follow(
    config: &Config,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let own = tree.now();
    let topology = findings::topology(&own).map_err(refused)?;
    let remote = remote(config, args, topology).map_err(usage)?;
    if let Some(link) = topology
        .link
        .as_ref()
        .filter(|link| link.remote.is_cluster() && has_writer(&own))
    {
        return Err(refused(
            Message::new(format!("this cluster is active, and {} is its standby", link.remote))
                .with_hint("to swap them, run 'mysql-ha-agent standby switchover' there")
                .with_hint("to forget it, run 'standby remove' here"),
        ));
    }
    let mut other = match &remote {
        Remote::Cluster { name, zookeeper } => Some(session::open(&config.of_cluster(name, zookeeper)).await?),
        _ => None,
    };
    let theirs = other.as_ref().map(Tree::now);
    let (link, data) = plan(config, &own, theirs.as_deref(), remote, args, reporter)
        .await
        .map_err(refused)?;
    let remote = &link.remote;
    reporter.step(&match data {
        Data::Replace => format!("Plan: REPLACE ALL DATA of this cluster with a clone of {remote}, and replicate.\n"),
        _ => format!("Plan: keep this cluster's data, make it read-only, and replicate from {remote}.\n"),
    });
    if args.dry_run {
        return Ok("Dry run: nothing was changed.\n".to_owned());
    }
    // Our side first. Until the other has its own, `status` says what is missing.
    let basis = |it: &Topology| (it.epoch, it.link.clone().map(|link| (link.rank(), link.id, link.seed)));
    let change = |now: &Topology| match basis(now) == basis(topology) {
        true => Ok(follow::following(now, link.clone(), data, &config.name, clock::wall())),
        false => Err(Message::new("the cluster has changed meanwhile").with_hint("try again")),
    };
    update_topology(&tree, change).await?;
    if let Some(other) = &other {
        let state = format!("this cluster is a standby, but {remote} may not know it");
        let unknown = |error: SubcommandError| {
            SubcommandError::new(
                Exit::Unknown,
                error.full_message().context(state).with_hint("try again"),
            )
        };
        update_topology(other, |theirs| with_standby(config, theirs, &link))
            .await
            .map_err(unknown)?;
    }
    await_replication(&mut tree, reporter).await?;
    if let Some(other) = &mut other {
        await_source(other, remote).await?;
    }
    let doubt = tree
        .now()
        .last_topology()
        .and_then(|topology| trust::doubt(topology, &config.name));
    let done = Message::new(format!("this cluster is the standby of {remote}"));
    let done = match doubt {
        Some(doubt) => done.and(doubt),
        None => done.with_hint("'mysql-ha-agent status' shows its lag"),
    };
    Ok(format!("{done}\n"))
}

/// Returns the source that the options name, or else the present one.
fn remote(config: &Config, args: &Options, topology: &Topology) -> Result<Remote, Message> {
    let address = |text: &str, port| HostPort::parse_or(text, port).map(|address| address.to_string());
    let zookeeper = args
        .zookeeper
        .iter()
        .map(|host| address(host, 2181))
        .collect::<Result<Vec<_>, _>>()?;
    let hint = "give CLUSTER --zookeeper HOSTS, or HOST:PORT for a server without an agent";
    match &args.source {
        name if !zookeeper.is_empty() => {
            let name = name.clone().unwrap_or_else(|| config.cluster.clone());
            let remote = Some(Remote::Cluster { name, zookeeper }).filter(|remote| !is_this_cluster(config, remote));
            remote.ok_or(Message::new("that is this cluster").with_hint("give the source's name and ZooKeeper servers"))
        }
        Some(server) => Ok(Remote::Server {
            address: address(server, 3306)?,
        }),
        None => topology
            .standby()
            .map(|link| link.remote.clone())
            .ok_or(Message::new("the source is not named").with_hint(hint)),
    }
}

fn is_this_cluster(config: &Config, remote: &Remote) -> bool {
    let Remote::Cluster { name, zookeeper } = remote else {
        return false;
    };
    *name == config.cluster
        && config
            .zookeeper
            .hosts
            .iter()
            .any(|host| zookeeper.contains(&host.to_string()))
}

/// Checks both sides. Returns our side of the link, and what becomes of the data.
async fn plan(
    config: &Config,
    own: &ClusterSnapshot,
    theirs: Option<&ClusterSnapshot>,
    remote: Remote,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<(Link, Data), Message> {
    let topology = findings::topology(own)?;
    let members: Vec<&AgentRecord> = own.agents.values().map(|node| &node.record).collect();
    let cluster = theirs.map(|it| RemoteView::of_cluster(it, clock::now())).transpose();
    let cluster = cluster.map_err(|why| why.context(&remote).with_hint("check its name"))?;
    let address = match (&remote, cluster.as_ref().and_then(|view| view.head.as_ref())) {
        (Remote::Server { address }, _)
        | (
            _,
            Some(RemoteServer {
                address,
                writable: true,
                ..
            }),
        ) => address.clone(),
        _ => return Err(Message::new(format!("{remote} has no writable primary")).with_hint("run 'status' there")),
    };
    let paired = topology.standby().and_then(|link| cluster.as_ref()?.counterpart(link));
    let id = || clock::new_instance().unwrap_or_else(|_| clock::wall().0);
    let mut link = match paired {
        Some(other) => Link::new(other.id.clone(), remote, other.generation, true),
        None => {
            std::iter::once(own).chain(theirs).try_for_each(check_agents)?;
            Link::new(id(), remote, 1, true)
        }
    };
    if let Some(theirs) = theirs {
        with_standby(config, findings::topology(theirs)?, &link)?;
    }
    source::check_logins(config, &link.remote, &address, &members).await?;
    let server = source::read(config, &address).await.map_err(source::without_hint)?;
    let RemoteView {
        addresses, server_ids, ..
    } = cluster.as_ref().unwrap_or(&server);
    upstream::shared_server_id(own, server_ids).map_or(Ok(()), Err)?;
    link.servers.clone_from(addresses);
    // Any of them may become the seed's donor.
    link.feeders = theirs
        .into_iter()
        .flat_map(feeders::replicas)
        .map(|server| server.server_uuid)
        .collect();
    let agent = findings::agent(own, &config.name)?;
    let me = agent
        .server
        .as_ref()
        .filter(|_| topology.members.contains_key(&config.name));
    let me = me.ok_or(Message::new("this host is not a member").with_hint("run this command on one"))?;
    let head = topology.primary.as_ref().and_then(|name| topology.members.get(name));
    let head = head.map_or(Ok(own_target(config)), |head| own_target(config).at(&head.address));
    let mut head = LazyConnection::new(head?);
    let sides = Sides {
        own,
        source: server.head.as_ref().ok_or("the source has not answered")?,
        is_empty: standby::is_empty(&mut head, &config.heartbeat.schema).await?,
        clone: source::check_clonable(config, &address, &me.version).await,
    };
    let data = follow::choose(&sides, topology, args.data)?;
    if data == Data::Replace && (!allows_promotion(agent) || own.pause.present().is_some()) {
        let hint = "end a pause, or use a host that can be promoted";
        return Err(Message::new("this server would clone the source, but could not lead").with_hint(hint));
    }
    if data == Data::Replace {
        link.allow_data_loss = args.allow_data_loss;
        check_clones(config, own, &link, &address, reporter).await?;
    }
    Ok((link, data))
}

/// Asks the gate for every member, because all of them get the data of `source`, an address.
async fn check_clones(
    config: &Config,
    own: &ClusterSnapshot,
    link: &Link,
    source: &str,
    reporter: &dyn Reporter,
) -> Result<(), Message> {
    let topology = findings::topology(own)?;
    let is_related = topology
        .standby()
        .is_some_and(|before| before.id == link.id || before.remote == link.remote);
    let at = |address: &str| own_target(config).at(address).map_err(|error| error.to_string());
    let donor = at(source)?.encrypted();

    // The override covers all members, so one answer must list all their losses.
    let mut all = ClonePlan {
        allow_data_loss: link.allow_data_loss,
        ..ClonePlan::default()
    };
    for (name, member) in &topology.members {
        let plan = gate::plan_to_discard(own, topology, name, source, is_related);
        if plan.losses.iter().any(|loss| matches!(loss, Loss::Unknown { .. })) {
            all.losses.extend(plan.losses);
            continue;
        }
        match clone_checks::check(&plan, &at(&member.address)?, &donor, &config.heartbeat.schema).await {
            Ok(_) => {}
            Err(GateError::Refused(Refusal::WouldLose(losses))) => all.losses.extend(losses),
            Err(error) => return Err(error.message().context(name)),
        }
    }

    let cleared = gate::check(&all, Inspection::default())?;
    cleared.accepted_losses().inspect(|losses| reporter.note(losses));
    Ok(())
}

/// Fails unless every member has an agent that will honour a link.
fn check_agents(cluster: &ClusterSnapshot) -> Result<(), Message> {
    let topology = findings::topology(cluster)?;
    for name in topology.members.keys() {
        let host = format!("{name} of cluster {}", topology.cluster);
        let agent = findings::agent(cluster, name).map_err(|finding| finding.context(&host))?;
        if agent.fingerprints.is_empty() || agent.mode == Mode::Observe {
            return Err(
                Message::new(format!("the agent on {host} is too old, or only observes"))
                    .with_hint("upgrade it, or change that"),
            );
        }
    }
    Ok(())
}

/// Returns the source's `topology` with its side of our `link`.
fn with_standby(config: &Config, topology: &Topology, link: &Link) -> Result<Topology, Message> {
    let zookeeper: Vec<String> = config.zookeeper.hosts.iter().map(ToString::to_string).collect();
    match &topology.link {
        Some(other) if other.standby => return Err(format!("{} is a standby itself", link.remote).into()),
        Some(other) if other.id != link.id && other.remote.is_cluster() && !is_this_cluster(config, &other.remote) => {
            return Err(
                Message::new(format!("{} has a standby already, {}", link.remote, other.remote))
                    .with_hint("if that is gone, run 'standby remove' on the source"),
            );
        }
        _ => {}
    }
    let remote = Remote::Cluster {
        name: config.cluster.clone(),
        zookeeper,
    };
    let kept = topology.link.as_ref().filter(|other| other.id == link.id);
    let side = Link::new(
        link.id.clone(),
        remote,
        kept.map_or(link.generation, |other| other.generation),
        false,
    );
    Ok(Topology {
        link: Some(side),
        ..topology.clone()
    })
}

/// Shows the members' progress until all of them replicate.
async fn await_replication(tree: &mut Tree, reporter: &dyn Reporter) -> Result<(), SubcommandError> {
    let (mut deadline, mut last) = (Instant::now() + STALL_TIMEOUT, None);
    loop {
        let snapshot = tree.now();
        let Some((name, agent)) = unfinished(&snapshot) else {
            return Ok(());
        };
        let progress = agent.detail.clone().context(name);
        if is_cloning(agent) {
            deadline = Instant::now() + STALL_TIMEOUT;
            if last.replace(progress.clone()).as_ref() != Some(&progress) {
                reporter.note(&progress.to_string());
            }
        } else if Instant::now() > deadline {
            return Err(SubcommandError::new(
                Exit::No,
                progress.context("this cluster is a standby, but does not replicate yet"),
            ));
        }
        tree.changed().await;
    }
}

fn is_cloning(agent: &AgentRecord) -> bool {
    agent
        .rejoin
        .as_ref()
        .is_some_and(|it| it.progress == RejoinProgress::Copying)
}

/// Returns the agent that the standby is waiting for.
fn unfinished(snapshot: &ClusterSnapshot) -> Option<(&String, &AgentRecord)> {
    let topology = snapshot.last_topology()?;
    let link = topology.standby()?;
    let is_done = |name: &String, agent: &AgentRecord| {
        let source = agent.server.as_ref().and_then(|server| server.source.as_ref());
        let is_running = source.is_some_and(|source| source.io_running && source.sql_running);
        let leads = agent.reason == Reason::Standby && source.is_some_and(|it| link.servers.contains(&it.address));
        is_running && !topology.is_detached(name) && topology.primary.as_ref().is_some_and(|it| it != name || leads)
    };
    let members = snapshot
        .agents
        .iter()
        .filter(|(name, _)| snapshot.planned_maintenance(name).is_none());
    let waiting = members
        .map(|(name, node)| (name, &node.record))
        .filter(|(name, agent)| !is_done(name, agent));
    waiting.min_by_key(|(name, it)| {
        (
            !is_cloning(it),
            link.seed.as_ref().or(topology.primary.as_ref()) != Some(name),
        )
    })
}

/// Waits until the source's primary has seen the standby. It must, to enable writes after an outage.
async fn await_source(source: &mut Tree, remote: &Remote) -> Result<(), SubcommandError> {
    let works = |snapshot: &ClusterSnapshot| LinkStatus::of(snapshot).is_some_and(|it| it.report.lag_ms.is_some());
    source.until(STALL_TIMEOUT, works).await;
    let problem = LinkStatus::of(&source.now()).and_then(|it| it.report.problem.filter(|_| it.report.lag_ms.is_none()));
    problem.map_or(Ok(()), |why| {
        Err(SubcommandError::new(
            Exit::No,
            why.context(format!("this cluster replicates, but {remote} reports")),
        ))
    })
}
