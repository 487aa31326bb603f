//! `standby follow`: makes this cluster a standby.

use std::cmp::Reverse;
use std::time::Duration;

use super::{has_writer, source};
use crate::config::{Config, HostPort};
use crate::local_server::target::own_target;
use crate::mysql::admin::clone_checks::{self, GateError};
use crate::mysql::admin::standby;
use crate::mysql::connection::LazyConnection;
use crate::operations::Reporter;
use crate::operations::rejoin::is_cloning;
use crate::operations::session::{self, Tree, update_topology};
use crate::operations::wait::Wait;
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::eligibility::{candidates::allows_promotion, upstream_replicas};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{AgentRecord, Mode, Topology};
use mysql_ha_core::model::rejoin::{ClonePlan, Loss};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate::{self, Inspection, Refusal};
use mysql_ha_core::report::status::LinkStatus;
use mysql_ha_core::standby::follow::{self, Data, Sides};
use mysql_ha_core::standby::{trust, upstream};

/// How long the agents may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

const DEFAULT_ZOOKEEPER_PORT: u16 = 2181;
const DEFAULT_MYSQL_PORT: u16 = 3306;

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
    let remote = chosen_source(config, args, topology).map_err(usage)?;
    check_has_no_standby(&own, topology).map_err(refused)?;

    let mut source_tree = match &remote {
        Remote::Cluster { name, zookeeper } => Some(session::open(&config.of_cluster(name, zookeeper)).await?),
        _ => None,
    };
    let source_cluster = source_tree.as_ref().map(Tree::now);
    let (link, data) = plan(config, &own, source_cluster.as_deref(), remote, args, reporter)
        .await
        .map_err(refused)?;

    let remote = &link.remote;
    let summary = match data {
        Data::Replace => format!("Plan: REPLACE ALL DATA of this cluster with a clone of {remote}, and replicate.\n"),
        _ => format!("Plan: keep this cluster's data, make it read-only, and replicate from {remote}.\n"),
    };
    reporter.step(&summary);
    if data == Data::Keep && remote.is_cluster() {
        reporter.step("This cluster forgets the GTIDs that the source lacks, which DELETES ITS BINARY LOGS.\n");
    }
    if args.dry_run {
        return Ok("Dry run: nothing was changed.\n".to_owned());
    }

    // Store our side of the link first. Until the source has its side, `status` says what is missing.
    let become_standby = |current: &Topology| {
        if has_changed(topology, current) {
            return Err(Message::new("the cluster has changed meanwhile").with_hint("try again"));
        }
        Ok(follow::following(
            current,
            link.clone(),
            data,
            &config.name,
            clock::wall(),
        ))
    };
    update_topology(&tree, become_standby).await?;
    if let Some(source_tree) = &source_tree {
        register_with_source(config, source_tree, &link).await?;
    }

    await_replication(&mut tree, reporter).await?;
    if let Some(source_tree) = &mut source_tree {
        await_source(source_tree, remote).await?;
    }

    let done = describe_success(config, &tree.now(), remote);
    Ok(format!("{done}\n"))
}

/// Fails if this cluster is writable and has a standby of its own.
fn check_has_no_standby(own: &ClusterSnapshot, topology: &Topology) -> Result<(), Message> {
    if let Some(link) = &topology.link
        && link.remote.is_cluster()
        && has_writer(own)
    {
        let why = Message::new(format!("this cluster is active, and {} is its standby", link.remote))
            .with_hint("to swap them, run 'mysql-ha-agent standby switchover' there")
            .with_hint("to forget it, run 'standby remove' here");
        return Err(why);
    }
    Ok(())
}

/// Returns whether the epoch or the link has changed since the plan was made for the topology `planned`.
fn has_changed(planned: &Topology, current: &Topology) -> bool {
    let is_same_link = match (&planned.link, &current.link) {
        (Some(before), Some(now)) => before.rank() == now.rank() && before.id == now.id && before.seed == now.seed,
        (None, None) => true,
        _ => false,
    };
    planned.epoch != current.epoch || !is_same_link
}

/// Records in the source cluster's topology that this cluster is its standby.
async fn register_with_source(config: &Config, source_tree: &Tree, link: &Link) -> Result<(), SubcommandError> {
    if let Err(error) = update_topology(source_tree, |topology| with_standby(config, topology, link)).await {
        let state = format!("this cluster is a standby, but {} may not know it", link.remote);
        let message = error.full_message().context(state).with_hint("try again");
        return Err(SubcommandError::new(Exit::Unknown, message));
    }
    Ok(())
}

/// Says that this cluster is a standby now, and why its data is unverified if it is.
fn describe_success(config: &Config, snapshot: &ClusterSnapshot, remote: &Remote) -> Message {
    let done = Message::new(format!("this cluster is the standby of {remote}"));
    let unverified = snapshot
        .last_topology()
        .and_then(|topology| trust::unverified_data(topology, &config.name));

    match unverified {
        Some(why) => done.and(why),
        None => done.with_hint("'mysql-ha-agent status' shows its lag"),
    }
}

/// Returns the source that the options name, or else the present one.
fn chosen_source(config: &Config, args: &Options, topology: &Topology) -> Result<Remote, Message> {
    if !args.zookeeper.is_empty() {
        let name = args.source.clone().unwrap_or_else(|| config.cluster.clone());
        let mut zookeeper = Vec::new();
        for host in &args.zookeeper {
            zookeeper.push(HostPort::parse_or(host, DEFAULT_ZOOKEEPER_PORT)?.to_string());
        }

        let remote = Remote::Cluster { name, zookeeper };
        if is_this_cluster(config, &remote) {
            return Err(Message::new("that is this cluster").with_hint("give the source's name and ZooKeeper servers"));
        }
        return Ok(remote);
    }

    if let Some(server) = &args.source {
        let address = HostPort::parse_or(server, DEFAULT_MYSQL_PORT)?.to_string();
        return Ok(Remote::Server { address });
    }

    let Some(link) = topology.standby() else {
        let hint = "give CLUSTER --zookeeper HOSTS, or HOST:PORT for a server without an agent";
        return Err(Message::new("the source is not named").with_hint(hint));
    };
    Ok(link.remote.clone())
}

/// Returns whether `remote` has this cluster's name and one of its ZooKeeper servers.
fn is_this_cluster(config: &Config, remote: &Remote) -> bool {
    let Remote::Cluster { name, zookeeper } = remote else {
        return false;
    };

    let own_hosts = &config.zookeeper.hosts;
    *name == config.cluster && own_hosts.iter().any(|host| zookeeper.contains(&host.to_string()))
}

/// Checks both sides. Returns our side of the link, and whether our data is kept or replaced. `source_cluster` is
/// `None` for an external source.
async fn plan(
    config: &Config,
    own: &ClusterSnapshot,
    source_cluster: Option<&ClusterSnapshot>,
    remote: Remote,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<(Link, Data), Message> {
    let cluster_view = source_cluster
        .map(|snapshot| RemoteView::of_cluster(snapshot, clock::now()))
        .transpose()
        .map_err(|why| why.context(&remote).with_hint("check its name"))?;
    let address = source_address(&remote, cluster_view.as_ref())?;

    if args.data == Some(Data::Keep) {
        check_both_sites(own, source_cluster)?;
    }

    let mut link = standby_link(own, source_cluster, cluster_view.as_ref(), remote)?;
    if let Some(source_cluster) = source_cluster {
        check_accepts_standby(config, findings::topology(source_cluster)?, &link)?;
    }

    let members: Vec<&AgentRecord> = own.agents.values().map(|node| &node.record).collect();
    source::check_logins(config, &link.remote, &address, &members).await?;

    let server_view = source::read(config, &address).await.map_err(source::without_hint)?;
    let site_view = cluster_view.as_ref().unwrap_or(&server_view);
    if let Some(conflict) = upstream::shared_server_id(own, &site_view.server_ids) {
        return Err(conflict);
    }

    link.servers.clone_from(&site_view.addresses);
    // Any replica of the source may become the donor for the first clone.
    let source_replicas = source_cluster.into_iter().flat_map(upstream_replicas::donors);
    link.upstreams = source_replicas.map(|server| server.server_uuid).collect();

    let data = choose_data(config, own, &link.remote, &address, &server_view, args.data, reporter).await?;
    if data == Data::Replace {
        link.allow_data_loss = args.allow_data_loss;
        check_clones(config, own, &link, &address, reporter).await?;
    }
    Ok((link, data))
}

/// Returns the address of the external source, or of the source cluster's primary, which must be writable.
fn source_address(remote: &Remote, cluster_view: Option<&RemoteView>) -> Result<String, Message> {
    if let Remote::Server { address } = remote {
        return Ok(address.clone());
    }

    match cluster_view.and_then(|view| view.head.as_ref()) {
        Some(primary) if primary.writable => Ok(primary.address.clone()),
        _ => Err(Message::new(format!("{remote} has no writable primary")).with_hint("run 'status' there")),
    }
}

/// Returns our side of the link to `remote`. If the two clusters are linked already, it has the id and the generation
/// of the source's side. A new link requires that all agents on both sides support it.
fn standby_link(
    own: &ClusterSnapshot,
    source_cluster: Option<&ClusterSnapshot>,
    cluster_view: Option<&RemoteView>,
    remote: Remote,
) -> Result<Link, Message> {
    const FIRST_GENERATION: u32 = 1;

    if let Some(own_side) = findings::topology(own)?.standby()
        && let Some(source_side) = cluster_view.and_then(|view| view.counterpart(own_side))
    {
        let mut link = Link::new(source_side.id.clone(), remote, source_side.generation, true);
        link.unknown = own_side.unknown.clone();
        return Ok(link);
    }

    check_both_sites(own, source_cluster)?;

    let id = clock::new_instance().unwrap_or_else(|_| clock::wall().0);
    Ok(Link::new(id, remote, FIRST_GENERATION, true))
}

/// Decides whether this cluster keeps its data or clones the source. `requested` is the operator's choice, if any.
async fn choose_data(
    config: &Config,
    own: &ClusterSnapshot,
    remote: &Remote,
    source_address: &str,
    source_view: &RemoteView,
    requested: Option<Data>,
    reporter: &dyn Reporter,
) -> Result<Data, Message> {
    let topology = findings::topology(own)?;
    let agent = findings::agent(own, &config.name)?;
    let local_server = match &agent.server {
        Some(server) if topology.members.contains_key(&config.name) => server,
        _ => return Err(Message::new("this host is not a member").with_hint("run this command on one")),
    };

    // Look for our data on the primary, or on the local server if there is no primary.
    let primary = topology.primary.as_ref().and_then(|name| topology.members.get(name));
    let target = match primary {
        Some(primary) => own_target(config).at(&primary.address)?,
        None => own_target(config),
    };
    let mut conn = LazyConnection::new(target);

    let sides = Sides {
        own,
        source: source_view.head.as_ref().ok_or("the source has not answered")?,
        is_empty: standby::is_empty(&mut conn, &config.heartbeat.schema).await?,
        clone: source::check_clonable(config, source_address, &local_server.version).await,
    };
    let data = follow::choose(&sides, topology, requested)?;
    if data == Data::Keep && remote.is_cluster() {
        follow::check_gtid_reset(&sides, topology)?;
    }
    if data == Data::Keep
        && let Some(warning) = follow::unrelated_data(&sides)
    {
        reporter.step(&format!("Warning: {warning}\n"));
    }

    let can_become_leader = allows_promotion(agent) && !own.has_pause_request();
    if data == Data::Replace && !can_become_leader {
        let hint = "end a pause, or use a host that can be promoted";
        return Err(
            Message::new("this server would clone the source, but could not be the standby leader").with_hint(hint),
        );
    }
    Ok(data)
}

/// Runs the safety checks of a clone for every member, because all of them get the source's data. Fails if data would
/// be lost without `--allow-data-loss`. With it, reports the losses.
async fn check_clones(
    config: &Config,
    own: &ClusterSnapshot,
    link: &Link,
    source_address: &str,
    reporter: &dyn Reporter,
) -> Result<(), Message> {
    let topology = findings::topology(own)?;
    let had_same_source = topology
        .standby()
        .is_some_and(|previous| previous.id == link.id || previous.remote == link.remote);
    let donor = own_target(config).at(source_address)?.encrypted();

    // `--allow-data-loss` covers all members, so one message must list all their losses.
    let mut combined = ClonePlan {
        allow_data_loss: link.allow_data_loss,
        ..ClonePlan::default()
    };
    for (name, member) in &topology.members {
        let plan = gate::plan_to_discard(own, topology, name, source_address, had_same_source);
        let is_loss_unknown = plan.losses.iter().any(|loss| matches!(loss, Loss::Unknown { .. }));
        if is_loss_unknown {
            combined.losses.extend(plan.losses);
            continue;
        }

        let recipient = own_target(config).at(&member.address)?;
        match clone_checks::check(&plan, &recipient, &donor, &config.heartbeat.schema).await {
            Ok(_) => {}
            Err(GateError::Refused(Refusal::WouldLose(losses))) => combined.losses.extend(losses),
            Err(error) => return Err(error.message().context(name)),
        }
    }

    let cleared = gate::check(&combined, Inspection::default())?;
    if let Some(losses) = cleared.accepted_losses() {
        reporter.note(&losses);
    }
    Ok(())
}

/// Runs [`check_agents`] for this cluster, and for a source that has agents.
fn check_both_sites(own: &ClusterSnapshot, source_cluster: Option<&ClusterSnapshot>) -> Result<(), Message> {
    check_agents(own)?;
    source_cluster.map_or(Ok(()), check_agents)
}

/// Fails unless every member has an agent that will honour a link.
fn check_agents(cluster: &ClusterSnapshot) -> Result<(), Message> {
    let topology = findings::topology(cluster)?;
    for name in topology.members.keys() {
        let host = format!("{name} of cluster {}", topology.cluster);
        let agent = findings::agent(cluster, name).map_err(|finding| finding.context(&host))?;

        if agent.mode == Mode::Observe {
            return Err(
                Message::new(format!("the agent on {host} only observes")).with_hint("change its failover.mode")
            );
        }
    }
    Ok(())
}

/// Returns the source's `topology` with its side of our `link`.
fn with_standby(config: &Config, topology: &Topology, link: &Link) -> Result<Topology, Message> {
    check_accepts_standby(config, topology, link)?;

    let this_cluster = Remote::Cluster {
        name: config.cluster.clone(),
        zookeeper: config.zookeeper.hosts.iter().map(ToString::to_string).collect(),
    };
    let mut active_side = Link::new(link.id.clone(), this_cluster, link.generation, false);
    if let Some(existing) = &topology.link
        && existing.id == link.id
    {
        active_side.generation = existing.generation;
        active_side.unknown = existing.unknown.clone();
    }

    Ok(Topology {
        link: Some(active_side),
        ..topology.clone()
    })
}

/// Fails if the `source` is a standby itself, or has a standby other than this cluster.
fn check_accepts_standby(config: &Config, source: &Topology, link: &Link) -> Result<(), Message> {
    let Some(existing) = &source.link else {
        return Ok(());
    };
    if existing.standby {
        return Err(format!("{} is a standby itself", link.remote).into());
    }

    let is_ours = existing.id == link.id || is_this_cluster(config, &existing.remote);
    if existing.remote.is_cluster() && !is_ours {
        let why = format!("{} has a standby already, {}", link.remote, existing.remote);
        return Err(Message::new(why).with_hint("if that is gone, run 'standby remove' on the source"));
    }
    Ok(())
}

/// Shows the members' progress until all of them replicate. Fails after [`STALL_TIMEOUT`] without a running clone.
async fn await_replication(tree: &mut Tree, reporter: &dyn Reporter) -> Result<(), SubcommandError> {
    let mut wait = Wait::new(STALL_TIMEOUT);
    loop {
        let snapshot = tree.now();
        let Some((name, agent)) = awaited_member(&snapshot) else {
            return Ok(());
        };

        let progress = agent.detail.clone().context(name);
        if is_cloning(agent) {
            wait.extend();
        }
        if let Err(gave_up) = wait.next_change(tree, &progress, reporter).await {
            return Err(gave_up.error(progress.context("this cluster is a standby, but does not replicate yet")));
        }
    }
}

/// Returns a member that is in service but does not replicate yet, or `None` if there is nothing to wait for. Prefers
/// one that is cloning, then the one that gets its data directly from the source.
fn awaited_member(snapshot: &ClusterSnapshot) -> Option<(&String, &AgentRecord)> {
    let topology = snapshot.last_topology()?;
    let link = topology.standby()?;
    let seed_or_leader = link.seed.as_ref().or(topology.primary.as_ref());

    snapshot
        .agents
        .iter()
        .map(|(name, node)| (name, &node.record))
        .filter(|(name, _)| snapshot.planned_maintenance(name).is_none())
        .filter(|(name, agent)| !is_replicating(topology, link, name, agent))
        .min_by_key(|(name, agent)| Reverse((is_cloning(agent), seed_or_leader == Some(name))))
}

/// Returns whether the member `name` replicates as it should. The standby leader must replicate from the other site.
fn is_replicating(topology: &Topology, link: &Link, name: &str, agent: &AgentRecord) -> bool {
    let Some(source) = agent.server.as_ref().and_then(|server| server.source.as_ref()) else {
        return false;
    };
    if !source.io_running || !source.sql_running || topology.is_detached(name) || link.local.is_none() {
        return false;
    }

    match &topology.primary {
        Some(leader) if leader == name => agent.reason == Reason::Standby && link.servers.contains(&source.address),
        Some(_) => true,
        None => false,
    }
}

/// Waits until the source's primary has seen the standby, which it must reach to enable writes after an outage. A
/// timeout is an error only if the source reports a problem.
async fn await_source(source: &mut Tree, remote: &Remote) -> Result<(), SubcommandError> {
    let knows_our_lag =
        |snapshot: &ClusterSnapshot| LinkStatus::of(snapshot).is_some_and(|status| status.report.lag_ms.is_some());
    source.until(STALL_TIMEOUT, knows_our_lag).await;

    if let Some(status) = LinkStatus::of(&source.now())
        && status.report.lag_ms.is_none()
        && let Some(problem) = status.report.problem
    {
        let message = problem.context(format!("this cluster replicates, but {remote} reports"));
        return Err(SubcommandError::new(Exit::No, message));
    }
    Ok(())
}
