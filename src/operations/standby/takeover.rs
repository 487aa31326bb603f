//! `standby switchover` and `standby promote`: make this standby the active cluster.

use std::time::Duration;

use futures_util::future::join_all;

use super::{forecast, pending, source};
use crate::config::Config;
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::within;
use crate::mysql::peer;
use crate::operations::Reporter;
use crate::operations::promote::DEFAULT_TIMEOUT;
use crate::operations::promote::request::{
    Answer, agent_detail, asked_by, await_result, new_request, submit, withdraw,
};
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

/// The longest that a forced promotion may take, even if its applier keeps running.
const MAX_PROMOTION: Duration = Duration::from_hours(7 * 24);

/// The options of `standby promote`.
#[derive(Clone, Copy)]
pub(crate) struct PromoteOptions {
    pub allow_data_loss: bool,
    pub discard_unapplied: bool,
    pub dry_run: bool,
}

/// Takes over from a source that works, without loss.
pub(crate) async fn switchover(
    config: &Config,
    limit: Duration,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open_standby(config).await?;
    let (leader, topology) = primary_and_topology(&tree)?;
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
        // Say this before the operator is told to stop the writes.
        if let Some(why) = trust::unverified_data(&topology, &leader) {
            return Err(refused(why));
        }

        // An external source has no agent, so the request goes to our own standby leader.
        check_source_is_read_only(config, &link).await?;
        request_takeover(config, &mut tree, limit, reporter).await?;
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

    request_takeover(config, &mut source_tree, limit, reporter).await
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

/// Takes over from a source that is lost, with what the standby leader can apply.
pub(crate) async fn promote(
    config: &Config,
    options: PromoteOptions,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open_standby(config).await?;
    let servers = check_source_is_read_only(config, &link).await?;

    let abandons_clone = link.seed.is_some() && options.allow_data_loss && !options.dry_run;
    if abandons_clone {
        abandon_clone(&mut tree, reporter).await?;
    }

    match promote_leader(config, &mut tree, &link, &servers, options, reporter).await {
        Err(error) if abandons_clone => Err(after_change(error, "the clone of the source was given up".into())),
        result => result,
    }
}

/// Adds a `change` that was made before `error`. The result is no refusal, which would mean that nothing was changed.
fn after_change(error: SubcommandError, change: Message) -> SubcommandError {
    let exit = match error.exit {
        Exit::Refused => Exit::No,
        other => other,
    };
    SubcommandError::new(exit, error.step_message().and(change))
}

/// Shows the plan, and promotes the standby leader if `options` allow that. `servers` describes the source's servers.
async fn promote_leader(
    config: &Config,
    tree: &mut Tree,
    link: &Link,
    servers: &str,
    options: PromoteOptions,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let remote = &link.remote;
    let (leader, _) = primary_and_topology(tree)?;
    let loss = forecast::describe(config, &tree.now(), &leader, remote, options.discard_unapplied).await?;
    let plan = format!("{loss}\nservers of the source:\n{servers}");
    if options.dry_run {
        return Ok(plan);
    }

    reporter.note(&plan);
    if !options.allow_data_loss {
        let why = Message::new("this may lose acknowledged writes").with_hint("add --allow-data-loss");
        return Err(refused(why));
    }

    force_takeover(config, tree, link, options, reporter).await?;

    let primary = await_writes(tree, &leader, remote, DEFAULT_TIMEOUT).await?;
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

/// Asks the standby leader for a forced promotion, and waits until it has done its part.
async fn force_takeover(
    config: &Config,
    tree: &mut Tree,
    link: &Link,
    options: PromoteOptions,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let request = SwitchoverRequest {
        force: true,
        discard_unapplied: options.discard_unapplied,
        ..site_request(config, tree, link.grace() + DEFAULT_TIMEOUT)?
    };
    let request = pending::submit_or_join(tree, request, reporter).await?;

    let attendance = pending::attend(tree.clone(), &request, reporter);
    let waited = tokio::select! {
        answer = await_result(tree, &request, MAX_PROMOTION, reporter) => Ok(answer),
        why = attendance => Err(why),
        // The source may come back during the wait, even if its ZooKeeper cannot be read from here.
        why = watch_for_writable_source(config, link) => Err(why),
    };
    let answer = match waited {
        Ok(answer) => answer,
        Err(why) => {
            withdraw(tree, &request, why).await;
            await_result(tree, &request, Duration::ZERO, reporter).await
        }
    };

    let saved = answer.record.as_ref().and_then(|record| record.saved.clone());
    match (check_answer(&request, answer), saved) {
        (result, None) => result,
        (Err(error), Some(saved)) => Err(after_change(error, saved)),
        (Ok(()), Some(saved)) => {
            reporter.note(&saved.to_string());
            Ok(())
        }
    }
}

/// Probes the source until one of its servers may be writable, and then says which.
async fn watch_for_writable_source(config: &Config, link: &Link) -> Message {
    loop {
        tokio::time::sleep(PROBE_TIMEOUT).await;
        if let Err(error) = check_source_is_read_only(config, link).await {
            return error.message;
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
/// part.
async fn request_takeover(
    config: &Config,
    tree: &mut Tree,
    limit: Duration,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let request = site_request(config, tree, limit)?;
    submit(tree, &request).await?;

    let answer = await_result(tree, &request, limit, reporter).await;
    check_answer(&request, answer)
}

/// Returns a request to the primary or standby leader of `tree` that moves the writes to this cluster.
fn site_request(config: &Config, tree: &Tree, limit: Duration) -> Result<SwitchoverRequest, SubcommandError> {
    let (from, topology) = primary_and_topology(tree)?;
    let to = format!("cluster {}", config.cluster);
    Ok(SwitchoverRequest {
        site: true,
        ..new_request(topology.epoch, from, to, limit, asked_by(config, None))
    })
}

/// Fails unless `answer` shows that `request` was carried out.
fn check_answer(request: &SwitchoverRequest, answer: Answer) -> Result<(), SubcommandError> {
    let from = &request.from;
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
