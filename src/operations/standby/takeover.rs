//! `standby switchover` and `standby promote`: make this standby the active cluster.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;

use super::source;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::standby;
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::{LazyConnection, within};
use crate::mysql::peer;
use crate::operations::Reporter;
use crate::operations::promote::DEFAULT_TIMEOUT;
use crate::operations::promote::request::{agent_detail, asked_by, await_result, new_request, submit, withdraw};
use crate::operations::session::{self, Tree, update_topology};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest, Topology};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::report::status::LinkStatus;
use mysql_ha_core::standby::{follow, report, trust};

/// How long a server of a lost site gets to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How this standby becomes the active cluster.
#[derive(Clone, Copy, PartialEq)]
enum Takeover {
    /// It first catches up with the source.
    Lossless,
    /// It gives up whatever it has not received.
    Forced,
}

/// Takes over from a source that works, without loss.
pub(crate) async fn switchover(
    config: &Config,
    limit: Duration,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open_standby(config).await?;
    let (leader, _) = primary_and_topology(&tree)?;
    let remote = &link.remote;
    let started = clock::now();

    if dry_run {
        if let Some(status) = LinkStatus::of(&tree.now())
            && let Some(obstacle) = status.report.obstacle
        {
            return Err(refused(obstacle));
        }
        return Ok(format!(
            "{leader} would take over from {remote}, and nothing would be lost\n"
        ));
    }

    if let Remote::Cluster { name, zookeeper } = remote {
        let source_config = config.of_cluster(name, zookeeper);
        ask_source_to_hand_over(config, &source_config, &link, limit, reporter).await?;
    } else {
        // An external source has no agent, so the request goes to our own standby leader.
        check_source_is_read_only(config, &link).await?;
        request_takeover(config, &mut tree, Takeover::Lossless, limit, pending(), reporter).await?;
    }

    let primary = await_writes(&mut tree, &leader, remote, limit).await?;
    let elapsed_ms = clock::now().since(started).as_secs_f64() * 1000.0;
    let done = format!("{primary} is the primary ({elapsed_ms:.0} ms)");

    let Remote::Server { address } = remote else {
        return Ok(format!("{done}; {remote} is the standby\n"));
    };
    if let Err(error) = check_no_late_commits(config, &tree, &primary, address).await {
        let message = error.message.map_text(|why| format!("{done}, but {why}"));
        return Err(SubcommandError::new(error.exit, message));
    }
    Ok(format!(
        "{done}, and has every transaction of {address}; keep that server read-only\n"
    ))
}

/// Asks the source cluster's primary to hand over to this cluster, unless it has already done so.
async fn ask_source_to_hand_over(
    config: &Config,
    source_config: &Config,
    link: &Link,
    limit: Duration,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let remote = &link.remote;
    let mut source_tree = session::open(source_config).await.map_err(|error| {
        let hint = "if it is lost, see 'standby promote --help'";
        SubcommandError::new(error.exit, error.message.context(remote).with_hint(hint))
    })?;

    let snapshot = source_tree.now();
    let source_side = snapshot
        .topology
        .record()
        .and_then(|topology| topology.link.as_ref())
        .filter(|side| side.id == link.id);

    let has_handed_over = source_side.is_some_and(|side| link.offer(side).is_some());
    if has_handed_over {
        return Ok(());
    }

    let is_active = source_side.is_some_and(|side| !side.standby);
    if !is_active {
        let why = Message::new(format!("{remote} is not this cluster's active side")).with_hint("see 'status'");
        return Err(refused(why));
    }

    request_takeover(config, &mut source_tree, Takeover::Lossless, limit, pending(), reporter).await
}

/// Fails unless the new `primary` has every transaction of the external source at `address`. That server reports
/// `read_only` as ON before its last commits have ended, so some may have come too late.
async fn check_no_late_commits(
    config: &Config,
    tree: &Tree,
    primary: &str,
    address: &str,
) -> Result<(), SubcommandError> {
    let source_view = source::read(config, address).await;

    let snapshot = tree.now();
    let topology = findings::topology(&snapshot).map_err(|why| SubcommandError::new(Exit::Unknown, why))?;
    let mut executed = topology.durability.floor.clone();
    if let Some(server) = session::reported_server(&snapshot, primary) {
        executed = executed.union(&server.executed);
    }

    let source_view = source_view.map_err(|error| SubcommandError::new(Exit::No, source::without_hint(error)))?;
    match report::writes_after_cut_over(topology, &executed, &source_view) {
        Some(why) => Err(SubcommandError::new(Exit::No, why)),
        None => Ok(()),
    }
}

/// Takes over from a source that is lost, with what the standby leader has received.
pub(crate) async fn promote(
    config: &Config,
    allow_data_loss: bool,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open_standby(config).await?;
    let remote = &link.remote;
    let servers = check_source_is_read_only(config, &link).await?;

    let is_cloning_source = link.seed.is_some();
    if is_cloning_source && allow_data_loss && !dry_run {
        abandon_clone(&mut tree, reporter).await?;
    }

    let (leader, topology) = primary_and_topology(&tree)?;
    let last = describe_last_received(config, &tree, &leader).await?;
    let caveat = match trust::unverified_data(&topology, &leader) {
        Some(why) => format!("more may be lost: {}\n", why.text()),
        None => String::new(),
    };
    let plan = format!(
        "{leader} would become the primary. Whatever {remote} has committed after the last received transaction would \
         be lost.\nlast received transaction: {last}\n{caveat}servers of the source:\n{servers}"
    );
    if dry_run {
        return Ok(plan);
    }

    reporter.note(&plan);
    if !allow_data_loss {
        let why = Message::new("this may lose acknowledged writes").with_hint("add --allow-data-loss");
        return Err(refused(why));
    }

    // The source may come back during the wait, even if its ZooKeeper cannot be read from here.
    let objection = watch_for_writable_source(config, &link);
    let limit = link.grace() + DEFAULT_TIMEOUT;
    request_takeover(config, &mut tree, Takeover::Forced, limit, objection, reporter).await?;

    let primary = await_writes(&mut tree, &leader, remote, DEFAULT_TIMEOUT).await?;
    let text = if remote.is_cluster() {
        format!("{primary} is the primary; {remote} becomes read-only as soon as it reaches this cluster\n")
    } else {
        format!("{primary} is the primary; make sure that {remote} stays down or read-only\n")
    };
    Ok(text)
}

/// Gives up an unfinished clone of the source, and waits for the other members to elect a standby leader.
async fn abandon_clone(tree: &mut Tree, reporter: &dyn Reporter) -> Result<(), SubcommandError> {
    reporter.note("giving up the clone of the source; the other members still have their old data");

    let change = |topology: &Topology| follow::without_seed(topology).ok_or("the clone has just ended".into());
    update_topology(tree, change).await?;

    tree.until(DEFAULT_TIMEOUT, |snapshot| session::primary_name(snapshot).is_some())
        .await;
    Ok(())
}

/// Asks the standby leader's server for the last transaction that it has received, and describes it.
async fn describe_last_received(config: &Config, tree: &Tree, leader: &str) -> Result<String, SubcommandError> {
    let snapshot = tree.now();
    let agent = findings::agent(&snapshot, leader).map_err(|why| refused(why.context(leader)))?;
    let target = own_target(config).at(&agent.address).map_err(refused)?;

    match standby::last_received(&mut LazyConnection::new(target)).await {
        Ok(Some((gtid, age))) => Ok(format!("{gtid}, committed {:.1} s ago", age.as_secs_f64())),
        Ok(None) => Ok("unknown, because it has received none since its channel was started".to_owned()),
        Err(error) => Err(SubcommandError::new(Exit::MysqlUnreachable, error)),
    }
}

/// Probes the source until one of its servers may be writable, and then says which.
async fn watch_for_writable_source(config: &Config, link: &Link) -> Message {
    loop {
        tokio::time::sleep(PROBE_TIMEOUT).await;
        if let Err(error) = check_source_is_read_only(config, link).await {
            return error.full_message();
        }
    }
}

/// Connects to this cluster's tree, and returns it with the link to the source. Fails unless this is a standby.
async fn open_standby(config: &Config) -> Result<(Tree, Link), SubcommandError> {
    let tree = session::open(config).await?;
    let snapshot = tree.now();
    let topology = findings::topology(&snapshot).map_err(refused)?;

    let Some(link) = topology.standby() else {
        let why = Message::new("this cluster is not a standby").with_hint("if it has one, run this command there");
        return Err(refused(why));
    };
    Ok((tree, link.clone()))
}

/// Returns the name of a cluster's primary or standby leader, and its topology. Fails if either is missing.
fn primary_and_topology(tree: &Tree) -> Result<(String, Topology), SubcommandError> {
    let topology = findings::topology(&tree.now()).map_err(refused)?.clone();
    let name =
        findings::primary(&topology).map_err(|why| refused(why.context(format!("cluster {}", topology.cluster))))?;
    Ok((name.to_owned(), topology))
}

/// Asks the primary or standby leader of `tree` to move the writes to this cluster, and waits until it has done its
/// part. The request is withdrawn if `objection` completes first.
async fn request_takeover(
    config: &Config,
    tree: &mut Tree,
    takeover: Takeover,
    limit: Duration,
    objection: impl Future<Output = Message>,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let (from, topology) = primary_and_topology(tree)?;
    let to = format!("cluster {}", config.cluster);
    let request = SwitchoverRequest {
        site: true,
        force: takeover == Takeover::Forced,
        ..new_request(topology.epoch, from.clone(), to, limit, asked_by(config, None))
    };
    submit(tree, &request).await?;

    let answer = tokio::select! {
        answer = await_result(tree, &request, limit, reporter) => answer,
        why = objection => {
            withdraw(tree, &request, why).await;
            await_result(tree, &request, limit, reporter).await
        }
    };
    let Some(result) = answer.record.filter(|record| record.operation == request.operation) else {
        let message =
            Message::new(format!("outcome unknown: {from} has not answered")).with_hint("run 'status' on both sides");
        return Err(SubcommandError::new(Exit::Unknown, message));
    };

    match result.progress {
        Progress::Done => Ok(()),
        Progress::Requested => {
            let message = Message::new(format!("nothing moved: {from} lost its role")).with_hint("try again");
            Err(SubcommandError::new(Exit::No, message))
        }
        Progress::Undone => {
            let outcome = format!("rolled back, and {from} stays the primary");
            Err(SubcommandError::new(Exit::No, result.detail.context(outcome)))
        }
        Progress::Refused | Progress::Released => Err(refused(result.detail)),
    }
}

/// Waits until this cluster has a primary in place of `remote`, and returns its name.
async fn await_writes(
    tree: &mut Tree,
    leader: &str,
    remote: &Remote,
    limit: Duration,
) -> Result<String, SubcommandError> {
    let primary = tree
        .wait(limit, |snapshot| snapshot.topology.record()?.writer().cloned())
        .await;
    if let Some(primary) = primary {
        return Ok(primary);
    }

    let snapshot = tree.now();
    if !snapshot.is_usable() {
        return Err(session::unanswered(
            "this cluster may have taken over",
            "run 'status' on both sides",
        ));
    }

    let state = format!("no cluster is active: {remote} has stopped its writes, and this one has not taken over yet");
    let message = agent_detail(&snapshot, leader)
        .map_text(|why| format!("{state} ({leader}: {why})"))
        .with_hint("it does as soon as it can, see 'mysql-ha-agent status'")
        .with_hint("to return to the other side, run 'standby promote --allow-data-loss' there");
    Err(SubcommandError::new(Exit::Unknown, message))
}

/// Fails if a server of the source accepts writes, or runs but cannot be read. Otherwise returns a line about each.
async fn check_source_is_read_only(config: &Config, link: &Link) -> Result<String, SubcommandError> {
    let probes = link.servers.iter().map(|address| Probe::run(config, address));

    let mut text = String::new();
    for probe in join_all(probes).await {
        let address = probe.address;
        let state = probe.check_not_writable(&link.remote).map_err(refused)?;
        text.push_str(&format!("  {address}: {state}\n"));
    }
    Ok(text)
}

/// How one server of the source has responded.
struct Probe<'a> {
    address: &'a str,
    /// The result of logging in and reading the server's state.
    view: Result<RemoteView, MysqlError>,
    /// Whether the server greets a new connection, which needs no login.
    greets: bool,
}

impl<'a> Probe<'a> {
    async fn run(config: &Config, address: &'a str) -> Self {
        let read = within(PROBE_TIMEOUT, address, source::read(config, address));
        let (view, greets) = tokio::join!(read, peer::greets(address, PROBE_TIMEOUT));
        Self { address, view, greets }
    }

    /// Describes a server that is read-only, fenced or unreachable. Fails for any other, since it may be writable.
    fn check_not_writable(self, remote: &Remote) -> Result<String, Message> {
        let address = self.address;

        match self.view {
            Ok(view) if view.head.as_ref().is_some_and(|server| server.writable) => {
                let hint = match remote {
                    Remote::Cluster { .. } => "run 'mysql-ha-agent standby switchover', which loses nothing",
                    _ => "run SET PERSIST super_read_only=ON there, then 'standby switchover'",
                };
                Err(Message::new(format!("the source is writable at {address}")).with_hint(hint))
            }
            Ok(_) => Ok("read-only".to_owned()),
            // A fence sets `offline_mode`, which refuses every application.
            Err(error) if error.code() == Some(code::OFFLINE_MODE) => Ok("fenced".to_owned()),
            Err(error) => {
                let is_running = self.greets || !error.is_unanswered();
                let text = source::without_hint(error);
                let why = text.trim_start_matches(&format!("{address}: "));

                if is_running {
                    let hint = "fix that error, stop that server, or block it in this host's firewall";
                    return Err(Message::new(format!("the source may be writable at {address}: {why}")).with_hint(hint));
                }
                Ok(why.to_owned())
            }
        }
    }
}
