//! `standby switchover` and `standby promote`: make this standby the active cluster.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;

use super::{source, update};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::standby;
use crate::mysql::connection::error::code;
use crate::mysql::connection::{LazyConnection, within};
use crate::mysql::peer;
use crate::operations::Reporter;
use crate::operations::promote::{self, DEFAULT_TIMEOUT};
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, ExitMessage, refused};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::records::{Progress, SwitchoverRequest};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::report::status::LinkStatus;
use mysql_ha_core::standby::follow;

/// How long a server of a lost site gets to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A standby that has a leader.
struct Standby<'a> {
    config: &'a Config,
    tree: Tree,
    link: Link,
    leader: String,
    reporter: &'a dyn Reporter,
}

impl<'a> Standby<'a> {
    async fn open(config: &'a Config, reporter: &'a dyn Reporter) -> Result<Self, ExitMessage> {
        let tree = session::open(config).await?;
        let snapshot = tree.now();
        let topology = findings::topology(&snapshot).map_err(refused)?;
        let link = topology.standby().cloned();
        let link =
            link.ok_or_else(|| refused("this cluster is not a standby; hint: if it has one, run this command there"))?;
        let leader = findings::primary(topology).map_err(refused)?.to_owned();
        Ok(Self { config, tree, link, leader, reporter })
    }

    /// Asks the primary or leader of `tree` to move the writes to this cluster, and waits until it has done its part.
    /// The request is withdrawn if an `objection` comes first.
    async fn ask(
        config: &Config,
        tree: &mut Tree,
        (limit, force): (Duration, bool),
        objection: impl Future<Output = String>,
        reporter: &dyn Reporter,
    ) -> Result<(), ExitMessage> {
        let snapshot = tree.now();
        let topology = findings::topology(&snapshot).map_err(refused)?;
        let from =
            findings::primary(topology).map_err(|why| refused(why.on(&format!("cluster {}", topology.cluster))))?;
        let (to, by) = (format!("cluster {}", config.cluster), promote::asked_by(config, None));
        let request = promote::new_request(topology.epoch, from.to_owned(), to, limit, by);
        let request = SwitchoverRequest { site: true, force, ..request };
        promote::submit(tree, &request).await?;
        let (result, _) = tokio::select! {
            result = promote::await_result(tree, &request, limit, reporter) => result,
            why = objection => {
                promote::withdraw(tree, &request, why).await;
                promote::await_result(tree, &request, limit, reporter).await
            }
        };
        match result.filter(|result| result.operation == request.operation) {
            Some(SwitchoverRequest { progress: Progress::Done, .. }) => Ok(()),
            Some(SwitchoverRequest { progress: Progress::Requested, .. }) => {
                Err((Exit::No, format!("nothing has moved, because {from} has lost its role; hint: try again")))
            }
            Some(SwitchoverRequest { progress: Progress::Undone, detail, .. }) => {
                Err((Exit::No, format!("rolled back, and {from} stays the primary: {detail}")))
            }
            Some(SwitchoverRequest { detail, .. }) => Err(refused(detail)),
            None => Err((
                Exit::Unknown,
                format!("outcome unknown: {from} has not answered; hint: run 'status' on both sides"),
            )),
        }
    }

    /// Waits until this cluster has a primary, and returns its name.
    async fn await_writes(&mut self, limit: Duration) -> Result<String, ExitMessage> {
        let primary = |it: &ClusterSnapshot| it.topology.record()?.writer().cloned();
        self.tree.wait(limit, primary).await.ok_or_else(|| {
            let snapshot = self.tree.now();
            if !snapshot.is_usable() {
                return session::unanswered(
                    "this cluster may have taken over",
                    "run 'mysql-ha-agent status' on both sides",
                );
            }
            let detail = snapshot.agents.get(&self.leader).map_or("the agent is not running", |it| &it.record.detail);
            let text = format!(
                "no cluster is active: {} has stopped its writes, and this one has not taken over yet ({}: {detail}); \
                 hint: it does as soon as it can, see 'mysql-ha-agent status'; hint: to return to the other side, run \
                 'standby promote --allow-data-loss' there",
                self.link.remote, self.leader
            );
            (Exit::Unknown, text)
        })
    }

    fn leader_connection(&self) -> Result<LazyConnection, ExitMessage> {
        let snapshot = self.tree.now();
        let address = &findings::agent(&snapshot, &self.leader).map_err(|why| refused(why.on(&self.leader)))?.address;
        Ok(LazyConnection::new(own_target(self.config).at(address).map_err(|error| refused(error.to_string()))?))
    }

    /// Verifies after a cut-over that the outside server at `address` has nothing that the new primary lacks.
    async fn verify_cut_over(&self, address: &str, connection: &mut LazyConnection) -> Result<(), String> {
        let head = source::read(self.config, address).await.map_err(source::without_hint)?.head.unwrap_or_default();
        let missing = standby::lacks(connection, &head.executed).await.map_err(|error| error.to_string())?;
        match missing.is_empty() && !head.writable {
            true => Ok(()),
            false => Err(format!(
                "{address} has not stayed read-only, and has these transactions more: '{missing}'; hint: run SET \
                 PERSIST super_read_only=ON there, and repeat them here"
            )),
        }
    }
}

/// Takes over from a source that works, without loss.
pub(crate) async fn switchover(
    config: &Config,
    limit: Duration,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, ExitMessage> {
    let mut standby = Standby::open(config, reporter).await?;
    let remote = standby.link.remote.clone();
    if dry_run {
        return match LinkStatus::of(&standby.tree.now()).and_then(|link| link.report.obstacle) {
            Some(why) => Err(refused(why)),
            None => Ok(format!("{} would take over from {remote}, and nothing would be lost\n", standby.leader)),
        };
    }
    let started = clock::now();
    let done = |primary: String| {
        format!("{primary} is the primary ({:.0} ms)", clock::now().since(started).as_secs_f64() * 1000.0)
    };
    match &remote {
        Remote::Cluster { name, zookeeper } => {
            let hint =
                |(exit, why)| (exit, format!("{remote}: {why}; hint: if it is lost, see 'standby promote --help'"));
            let mut other = session::open(&config.of_cluster(name, zookeeper)).await.map_err(hint)?;
            let snapshot = other.now();
            match snapshot.topology.record().and_then(|it| it.link.as_ref()).filter(|it| it.id == standby.link.id) {
                Some(side) if standby.link.offer(side).is_some() => {}
                Some(side) if !side.standby => {
                    Standby::ask(config, &mut other, (limit, false), pending(), reporter).await?
                }
                _ => return Err(refused(format!("{remote} is not this cluster's active side; hint: see 'status'"))),
            }
            Ok(format!("{}; {remote} is the standby\n", done(standby.await_writes(limit).await?)))
        }
        Remote::Removed => Err(refused("this cluster has no source")),
        Remote::Server { address } => {
            check_source_is_read_only(config, &standby.link).await?;
            let mut leader = standby.leader_connection()?;
            Standby::ask(config, &mut standby.tree, (limit, false), pending(), reporter).await?;
            let done = done(standby.await_writes(limit).await?);
            standby
                .verify_cut_over(address, &mut leader)
                .await
                .map_err(|why| (Exit::No, format!("{done}, but {why}")))?;
            Ok(format!("{done}, and has every transaction of {address}; keep that server read-only\n"))
        }
    }
}

/// Takes over from a source that is lost, with what the leader has received.
pub(crate) async fn promote(
    config: &Config,
    allow_data_loss: bool,
    dry_run: bool,
    reporter: &dyn Reporter,
) -> Result<String, ExitMessage> {
    if allow_data_loss && !dry_run {
        abandon_seed(config, reporter).await?;
    }
    let mut standby = Standby::open(config, reporter).await?;
    let servers = check_source_is_read_only(config, &standby.link).await?;
    let last = standby::last_received(&mut standby.leader_connection()?).await;
    let last = last.map_err(|error| (Exit::MysqlUnreachable, error.to_string()))?;
    let (leader, remote) = (standby.leader.clone(), standby.link.remote.clone());
    let last = match last {
        Some((gtid, age)) => format!("{gtid}, committed {:.1} s ago", age.as_secs_f64()),
        None => "unknown, because it has received none since its channel was started".to_owned(),
    };
    let plan = format!(
        "{leader} would become the primary. Whatever {remote} has committed after the last received transaction would \
         be lost.\nlast received transaction: {last}\nservers of the source:\n{servers}"
    );
    if dry_run {
        return Ok(plan);
    }
    standby.reporter.note(&plan);
    if !allow_data_loss {
        return Err(refused("this may lose acknowledged writes; hint: add --allow-data-loss"));
    }
    // The source may come back during the wait, even if its ZooKeeper cannot be read from here.
    let objection = async {
        loop {
            tokio::time::sleep(PROBE_TIMEOUT).await;
            if let Err((_, why)) = check_source_is_read_only(config, &standby.link).await {
                break why;
            }
        }
    };
    let limit = standby.link.grace() + DEFAULT_TIMEOUT;
    Standby::ask(config, &mut standby.tree, (limit, true), objection, reporter).await?;
    let primary = standby.await_writes(DEFAULT_TIMEOUT).await?;
    Ok(match remote.is_cluster() {
        true => format!("{primary} is the primary; {remote} becomes read-only as soon as it reaches this cluster\n"),
        false => format!("{primary} is the primary; make sure that {remote} stays down or read-only\n"),
    })
}

/// Gives up a clone of the source, if one is running, and waits for a leader.
async fn abandon_seed(config: &Config, reporter: &dyn Reporter) -> Result<(), ExitMessage> {
    let mut tree = session::open(config).await?;
    let Some(link) = tree.now().topology.record().and_then(|it| it.link.clone()).filter(|it| it.seed.is_some()) else {
        return Ok(());
    };
    check_source_is_read_only(config, &link).await?;
    reporter.note("giving up the clone of the source; the other members still have their old data");
    update(&tree, |topology| follow::without_seed(topology).ok_or("the clone has just ended".to_owned())).await?;
    tree.until(DEFAULT_TIMEOUT, |snapshot| snapshot.topology.record().is_some_and(|it| it.primary.is_some())).await;
    Ok(())
}

/// Fails if a server of the source accepts writes, or runs but cannot be read. Otherwise returns a line about each.
async fn check_source_is_read_only(config: &Config, link: &Link) -> Result<String, ExitMessage> {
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
                return Err(refused(format!("the source is writable at {address}; hint: {hint}")));
            }
            Ok(_) => "read-only".to_owned(),
            // A fence, which refuses every application.
            Err(error) if error.code() == Some(code::OFFLINE_MODE) => "fenced".to_owned(),
            Err(error) => {
                let is_running = greets || !error.is_unanswered();
                let why = source::without_hint(error).trim_start_matches(&format!("{address}: ")).to_owned();
                if is_running {
                    return Err(refused(format!(
                        "the source may be writable at {address}: {why}; hint: fix that error, stop that server, or \
                         block it in this host's firewall"
                    )));
                }
                why
            }
        };
        text.push_str(&format!("  {address}: {state}\n"));
    }
    Ok(text)
}
