//! `standby switchover` and `standby promote`: make this standby the active cluster.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;

use super::source;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::standby;
use crate::mysql::connection::error::code;
use crate::mysql::connection::{LazyConnection, within};
use crate::mysql::peer;
use crate::operations::Reporter;
use crate::operations::promote::{self, DEFAULT_TIMEOUT};
use crate::operations::session::{self, Tree, update_topology};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest, Topology};
use mysql_ha_core::report::status::LinkStatus;
use mysql_ha_core::standby::{follow, report, trust};

/// How long a server of a lost site gets to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects to this cluster, and returns its link.
async fn open(config: &Config) -> Result<(Tree, Link), SubcommandError> {
    let tree = session::open(config).await?;
    let link = findings::topology(&tree.now()).map_err(refused)?.standby().cloned();
    let why = Message::new("this cluster is not a standby").with_hint("if it has one, run this command there");
    Ok((tree, link.ok_or_else(|| refused(why))?))
}

/// Returns the primary or leader of a cluster, and its `topology`.
fn head(tree: &Tree) -> Result<(String, Topology), SubcommandError> {
    let topology = findings::topology(&tree.now()).map_err(refused)?.clone();
    let name =
        findings::primary(&topology).map_err(|why| refused(why.context(format!("cluster {}", topology.cluster))))?;
    Ok((name.to_owned(), topology))
}

/// Asks the primary or leader of `tree` to move the writes to this cluster, and waits until it has done its part. The
/// request is withdrawn if an `objection` comes first.
async fn ask(
    config: &Config,
    tree: &mut Tree,
    (limit, force): (Duration, bool),
    objection: impl Future<Output = Message>,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let ((from, topology), by) = (head(tree)?, promote::asked_by(config, None));
    let request = promote::new_request(
        topology.epoch,
        from.clone(),
        format!("cluster {}", config.cluster),
        limit,
        by,
    );
    let request = SwitchoverRequest {
        site: true,
        force,
        ..request
    };
    promote::submit(tree, &request).await?;
    let (result, _) = tokio::select! {
        result = promote::await_result(tree, &request, limit, reporter) => result,
        why = objection => {
            promote::withdraw(tree, &request, why).await;
            promote::await_result(tree, &request, limit, reporter).await
        }
    };
    Err(
        match result
            .filter(|result| result.operation == request.operation)
            .map(|it| (it.progress, it.detail))
        {
            Some((Progress::Done, _)) => return Ok(()),
            Some((Progress::Requested, _)) => SubcommandError::new(
                Exit::No,
                Message::new(format!("nothing moved: {from} lost its role")).with_hint("try again"),
            ),
            Some((Progress::Undone, why)) => SubcommandError::new(
                Exit::No,
                why.context(format!("rolled back, and {from} stays the primary")),
            ),
            Some((_, why)) => refused(why),
            None => SubcommandError::new(
                Exit::Unknown,
                Message::new(format!("outcome unknown: {from} has not answered"))
                    .with_hint("run 'status' on both sides"),
            ),
        },
    )
}

/// Waits until this cluster has a primary in place of `remote`, and returns its name.
async fn await_writes(
    tree: &mut Tree,
    leader: &str,
    remote: &Remote,
    limit: Duration,
) -> Result<String, SubcommandError> {
    let (primary, snapshot) = (
        tree.wait(limit, |it| it.topology.record()?.writer().cloned()).await,
        tree.now(),
    );
    if primary.is_none() && !snapshot.is_usable() {
        return Err(session::unanswered(
            "this cluster may have taken over",
            "run 'status' on both sides",
        ));
    }
    let detail = promote::agent_detail(&snapshot, leader);
    let message = detail
        .map_text(|why| {
            format!(
                "no cluster is active: {remote} has stopped its writes, and this one has not taken over yet \
             ({leader}: {why})"
            )
        })
        .with_hint("it does as soon as it can, see 'mysql-ha-agent status'")
        .with_hint("to return to the other side, run 'standby promote --allow-data-loss' there");
    primary.ok_or(SubcommandError::new(Exit::Unknown, message))
}

/// Takes over from a source that works, without loss.
pub(crate) async fn switchover(
    config: &Config,
    limit: Duration,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open(config).await?;
    let ((leader, _), remote, started) = (head(&tree)?, &link.remote, clock::now());
    if dry_run {
        LinkStatus::of(&tree.now())
            .and_then(|link| link.report.obstacle)
            .map_or(Ok(()), |why| Err(refused(why)))?;
        return Ok(format!(
            "{leader} would take over from {remote}, and nothing would be lost\n"
        ));
    }
    if let Remote::Cluster { name, zookeeper } = remote {
        let hint = |error: SubcommandError| {
            let message = error
                .message
                .context(remote)
                .with_hint("if it is lost, see 'standby promote --help'");
            SubcommandError::new(error.exit, message)
        };
        let mut other = session::open(&config.of_cluster(name, zookeeper)).await.map_err(hint)?;
        match other
            .now()
            .topology
            .record()
            .and_then(|it| it.link.as_ref())
            .filter(|it| it.id == link.id)
        {
            Some(side) if link.offer(side).is_some() => {}
            Some(side) if !side.standby => ask(config, &mut other, (limit, false), pending(), reporter).await?,
            _ => {
                return Err(refused(
                    Message::new(format!("{remote} is not this cluster's active side")).with_hint("see 'status'"),
                ));
            }
        }
    } else {
        check_source_is_read_only(config, &link).await?;
        ask(config, &mut tree, (limit, false), pending(), reporter).await?;
    }
    let primary = await_writes(&mut tree, &leader, remote, limit).await?;
    let done = format!(
        "{primary} is the primary ({:.0} ms)",
        clock::now().since(started).as_secs_f64() * 1000.0
    );
    let Remote::Server { address } = remote else {
        return Ok(format!("{done}; {remote} is the standby\n"));
    };
    // `read_only` is ON before the last commits have ended.
    let (view, snapshot) = (source::read(config, address).await, tree.now());
    let topology = findings::topology(&snapshot)
        .map_err(|why| SubcommandError::new(Exit::Unknown, why.map_text(|why| format!("{done}, but {why}"))))?;
    let server = snapshot
        .agents
        .get(&primary)
        .and_then(|agent| agent.record.server.as_ref());
    let executed = server.iter().fold(topology.durability.floor.clone(), |set, server| {
        set.union(&server.executed)
    });
    match view.map(|view| report::writes_after_cut_over(topology, &executed, &view)) {
        Ok(None) => Ok(format!(
            "{done}, and has every transaction of {address}; keep that server read-only\n"
        )),
        Ok(Some(why)) => Err(SubcommandError::new(
            Exit::No,
            why.map_text(|why| format!("{done}, but {why}")),
        )),
        Err(error) => Err(SubcommandError::new(
            Exit::No,
            format!("{done}, but {}", source::without_hint(error)),
        )),
    }
}

/// Takes over from a source that is lost, with what the leader has received.
pub(crate) async fn promote(
    config: &Config,
    allow_data_loss: bool,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let (mut tree, link) = open(config).await?;
    let servers = check_source_is_read_only(config, &link).await?;
    if allow_data_loss && !dry_run && link.seed.is_some() {
        reporter.note("giving up the clone of the source; the other members still have their old data");
        update_topology(&tree, |it| {
            follow::without_seed(it).ok_or("the clone has just ended".into())
        })
        .await?;
        tree.until(DEFAULT_TIMEOUT, |snapshot| {
            snapshot.topology.record().is_some_and(|it| it.primary.is_some())
        })
        .await;
    }
    let ((leader, topology), remote) = (head(&tree)?, &link.remote);
    let address = findings::agent(&tree.now(), &leader)
        .map_err(|why| refused(why.context(&leader)))?
        .address
        .clone();
    let target = own_target(config).at(&address).map_err(refused)?;
    let last = match standby::last_received(&mut LazyConnection::new(target)).await {
        Ok(Some((gtid, age))) => format!("{gtid}, committed {:.1} s ago", age.as_secs_f64()),
        Ok(None) => "unknown, because it has received none since its channel was started".to_owned(),
        Err(error) => return Err(SubcommandError::new(Exit::MysqlUnreachable, error)),
    };
    let doubt = trust::doubt(&topology, &leader).map(|why| format!("more may be lost: {}\n", why.text()));
    let plan = format!(
        "{leader} would become the primary. Whatever {remote} has committed after the last received transaction would \
         be lost.\nlast received transaction: {last}\n{}servers of the source:\n{servers}",
        doubt.unwrap_or_default()
    );
    if dry_run {
        return Ok(plan);
    }
    reporter.note(&plan);
    if !allow_data_loss {
        return Err(refused(
            Message::new("this may lose acknowledged writes").with_hint("add --allow-data-loss"),
        ));
    }
    // The source may come back during the wait, even if its ZooKeeper cannot be read from here.
    let objection = async {
        loop {
            tokio::time::sleep(PROBE_TIMEOUT).await;
            if let Err(error) = check_source_is_read_only(config, &link).await {
                break error.full_message();
            }
        }
    };
    ask(
        config,
        &mut tree,
        (link.grace() + DEFAULT_TIMEOUT, true),
        objection,
        reporter,
    )
    .await?;
    let primary = await_writes(&mut tree, &leader, remote, DEFAULT_TIMEOUT).await?;
    Ok(match remote.is_cluster() {
        true => format!("{primary} is the primary; {remote} becomes read-only as soon as it reaches this cluster\n"),
        false => format!("{primary} is the primary; make sure that {remote} stays down or read-only\n"),
    })
}

/// Fails if a server of the source accepts writes, or runs but cannot be read. Otherwise returns a line about each.
async fn check_source_is_read_only(config: &Config, link: &Link) -> Result<String, SubcommandError> {
    let read = async |address| {
        let view = within(PROBE_TIMEOUT, address, source::read(config, address));
        (address, tokio::join!(view, peer::greets(address, PROBE_TIMEOUT)))
    };
    let mut text = String::new();
    for (address, (answer, greets)) in join_all(link.servers.iter().map(|address| read(address.as_str()))).await {
        let state = match answer {
            Ok(view) if view.head.as_ref().is_some_and(|head| head.writable) => {
                let hint = match link.remote {
                    Remote::Cluster { .. } => "run 'mysql-ha-agent standby switchover', which loses nothing",
                    _ => "run SET PERSIST super_read_only=ON there, then 'standby switchover'",
                };
                return Err(refused(
                    Message::new(format!("the source is writable at {address}")).with_hint(hint),
                ));
            }
            Ok(_) => "read-only".to_owned(),
            // A fence, which refuses every application.
            Err(error) if error.code() == Some(code::OFFLINE_MODE) => "fenced".to_owned(),
            Err(error) => {
                let is_running = greets || !error.is_unanswered();
                let why = source::without_hint(error)
                    .trim_start_matches(&format!("{address}: "))
                    .to_owned();
                if is_running {
                    let hint = "fix that error, stop that server, or block it in this host's firewall";
                    return Err(refused(
                        Message::new(format!("the source may be writable at {address}: {why}")).with_hint(hint),
                    ));
                }
                why
            }
        };
        text.push_str(&format!("  {address}: {state}\n"));
    }
    Ok(text)
}
