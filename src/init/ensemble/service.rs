//! Restarts the local ZooKeeper server, and asks the ensemble's servers how they are.

use std::time::Duration;

use futures_util::future::join_all;
use mysql_ha_topology::tls::files::Material;
use mysql_ha_topology::tls::probe;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::secrets::{Secrets, Server};
use crate::config::HostPort;
use crate::os::systemd::systemctl::Systemctl;
use mysql_ha_core::model::message::Message;

const UNIT: &str = "zookeeper";
/// Debian's service. systemd does not watch the process that this script starts, unless it gets [`SUPERVISION`].
pub(super) const INIT_SCRIPT: &str = "/etc/init.d/zookeeper";
pub(super) const DROP_IN: &str = "/etc/systemd/system/zookeeper.service.d/mysql-ha.conf";
pub(super) const SUPERVISION: &str = "\
# Written by `mysql-ha-agent init --ensemble`.
[Service]
PIDFile=/run/zookeeper/zookeeper.pid
RemainAfterExit=no
Restart=on-failure
RestartSec=2s
# Java's exit code after SIGTERM.
SuccessExitStatus=143
";
/// How long a server gets to answer. Java's first handshake is slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a server gets to start, and to join its quorum.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);

async fn examine(secrets: &Secrets, address: &HostPort) -> Option<probe::Examined> {
    let material = Material {
        ca: secrets.authority.certificate.clone(),
        identity: None,
    };
    probe::examine(&address.to_string(), &material, PROBE_TIMEOUT).await
}

/// Returns whether the server at `address` has a certificate of the ensemble.
pub(super) async fn is_set_up(secrets: &Secrets, address: &HostPort) -> bool {
    examine(secrets, address).await.is_some()
}

/// Returns whether it also is part of a quorum.
pub(super) async fn is_serving(secrets: &Secrets, address: &HostPort) -> bool {
    examine(secrets, address).await.is_some_and(|server| server.is_serving)
}

/// Counts the servers other than `own` that are part of a quorum.
async fn others_serving(secrets: &Secrets, own: &HostPort) -> usize {
    let others = secrets.hosts.iter().filter(|address| *address != own);
    let answers = join_all(others.map(|address| is_serving(secrets, address))).await;
    answers.into_iter().filter(|is_serving| *is_serving).count()
}

/// Fails if the quorum depends on the server at `own`.
pub(super) async fn check_quorum_without(secrets: &Secrets, own: &HostPort) -> Result<(), Message> {
    let count = secrets.hosts.len();
    let others = others_serving(secrets, own).await;
    if others * 2 > count || !is_serving(secrets, own).await {
        return Ok(());
    }

    Err(Message::new(format!(
        "restarting ZooKeeper on {} would end its quorum, because only {others} other server(s) are serving",
        own.host
    ))
    .with_hint("start any missing server, and run 'mysql-ha-agent rotate --ensemble' on one host at a time"))
}

/// Restarts the server. Waits until it is part of the quorum, or only until it listens if there is no quorum yet.
pub(super) async fn restart(secrets: &Secrets, server: &Server) -> Result<(), Message> {
    let systemctl = Systemctl::default();
    if systemctl.property(UNIT, "LoadState").await.as_deref() != Some("loaded") {
        let problem = format!("the files are written, but systemd has no service {UNIT} to restart");
        return Err(Message::new(problem).with_hint(format!("restart ZooKeeper with {}", server.zoo_cfg.display())));
    }

    let own = &server.address;
    let has_quorum = others_serving(secrets, own).await > 0;
    systemctl.run(&["daemon-reload"]).await?;
    systemctl.run(&["enable", UNIT]).await?;
    systemctl.run(&["restart", UNIT]).await?;

    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let is_up = if has_quorum {
            is_serving(secrets, own).await
        } else {
            is_listening(own).await
        };
        if is_up {
            return Ok(());
        }
        sleep(POLL).await;
    }

    Err(Message::new(format!("ZooKeeper does not serve at {own}"))
        .with_hint("allow ports 2888 and 3888 between the ZooKeeper hosts, and read its log in /var/log/zookeeper"))
}

async fn is_listening(address: &HostPort) -> bool {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(address.to_string())).await;
    matches!(connected, Ok(Ok(_)))
}
