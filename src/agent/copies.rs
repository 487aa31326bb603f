//! Tells a member's host from a copy of it, by the address that [`crate::local_server::home`] has recorded.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::timeout;

use super::cluster::coordination;
use crate::config::Config;
use crate::local_server::home::{is_local, own_ip, resolve};
use crate::local_server::target::own_target;
use crate::mysql::connection::Location;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::peer;
use crate::store::{self, Home};
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many ZooKeeper servers there is time to try.
const ZOOKEEPER_ATTEMPTS: u32 = 3;

/// The other host that wrote `state_dir`.
pub(crate) struct Origin {
    /// Its `mysql.advertise`.
    advertise: String,
    /// Why the server at the recorded IP address could not be identified. It may then be an unrelated one.
    unidentified: Option<Message>,
}

/// Returns the host that wrote `state_dir`, if that is another one. Uses the network only if this host lacks the
/// recorded IP address, as a restarted container does.
pub(crate) fn origin(config: &Config) -> Option<Origin> {
    let Ok(Some(Home { advertise, ip })) = store::home(&config.state_dir).try_read() else {
        return None;
    };
    if is_local(ip) {
        return None;
    }

    // Usually the advertised name decides: this host is the member if the name resolves to it.
    let addresses = resolve(&advertise).unwrap_or_default();
    let is_loopback_only = !addresses.is_empty() && addresses.iter().all(|address| address.ip().is_loopback());
    if !is_loopback_only {
        if own_ip(&addresses).is_some() {
            return None;
        }
        return Some(Origin {
            advertise,
            unidentified: None,
        });
    }

    // A loopback address proves nothing, so identify the server at the recorded address. The member itself may have a
    // new IP address, and another server may have its old one.
    let recorded_address = SocketAddr::new(ip, addresses.first()?.port());
    if TcpStream::connect_timeout(&recorded_address, CONNECT_TIMEOUT).is_err() {
        return None;
    }

    let unidentified = match in_own_runtime(member_answers_at(config, recorded_address)) {
        Ok(false) => return None,
        Ok(true) => None,
        // This may still be the origin, which refuses the login of a copy that predates a password rotation.
        Err(why) => Some(why),
    };
    Some(Origin {
        advertise,
        unidentified,
    })
}

/// Returns whether the server at `address` is the member that this host claims to be.
async fn member_answers_at(config: &Config, address: SocketAddr) -> Result<bool, Message> {
    let topology = read_topology(config).await?;
    let found = uuid_at(config, &topology, address).await?;

    // A clone may have given the origin a new UUID since the copy was made.
    let is_recorded = topology
        .members
        .get(&config.name)
        .is_some_and(|member| member.server_uuid == found);
    let marker = store::member(&config.state_dir).try_read().ok().flatten();
    Ok(is_recorded || marker.is_some_and(|marker| marker.server_uuid == found))
}

async fn read_topology(config: &Config) -> Result<Topology, Message> {
    let keep_session = false;
    let (viewer, _writer) = coordination::open_tree(config, &coordination::connect(config, keep_session));
    let mut view = viewer.view();

    let limit = config.zookeeper.op_timeout * ZOOKEEPER_ATTEMPTS + CONNECT_TIMEOUT;
    let Ok(Ok(snapshot)) = timeout(limit, view.wait_for(|snapshot| snapshot.complete)).await else {
        return Err("ZooKeeper cannot be reached".into());
    };
    Ok(findings::topology(&snapshot)?.clone())
}

/// Returns the `server_uuid` at `address`. TLS needs the name in the server's certificate, so this tries each member's.
async fn uuid_at(config: &Config, topology: &Topology, address: SocketAddr) -> Result<String, Message> {
    for member in topology.members.values() {
        let Ok(Location::Tcp { host, .. }) = Location::tcp(&member.address) else {
            continue;
        };
        let target = own_target(config).at_location(Location::Tcp {
            host,
            port: address.port(),
        });

        match peer::gtids(&target.resolved_to(address.ip()), CONNECT_TIMEOUT).await {
            Ok(gtids) => return Ok(gtids.state.uuid),
            Err(MysqlError::Tls { .. }) => {}
            // The error's own text would name the wrong host.
            Err(MysqlError::AccessDenied { .. }) => return Err(format!("{address} refuses the agent's login").into()),
            Err(_) => return Err(format!("{address} does not answer a query").into()),
        }
    }

    Err(format!("{address} has no member's certificate").into())
}

/// Runs `query` on a thread and runtime of its own, and blocks until it is done. Its tasks and its ZooKeeper connection
/// end with that runtime.
fn in_own_runtime(query: impl Future<Output = Result<bool, Message>> + Send) -> Result<bool, Message> {
    let run = || {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Message::new(error.to_string()))?
            .block_on(query)
    };

    match std::thread::scope(|scope| scope.spawn(run).join()) {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Fails if the configuration came with a copy of another host, whose place in the cluster this one would take.
pub(crate) fn check(config: &Config) -> Result<(), Message> {
    let Some(Origin {
        advertise,
        unidentified,
    }) = origin(config)
    else {
        return Ok(());
    };
    if advertise != config.mysql.advertise.to_string() {
        return Ok(());
    }

    let evidence = match unidentified {
        None => Message::new(format!("{advertise} no longer leads here")),
        Some(why) => why.map_text(|why| format!("cannot identify the server that has that address now ({why})")),
    };

    let problem = format!("this host is a copy of {}, or has lost its IP address", config.name);
    let if_member = format!(
        "if this is the member itself, correct the network or mysql.advertise, or remove {}",
        store::home(&config.state_dir).path().display()
    );
    let if_copy =
        "to start a new cluster from a copy, run 'mysql-ha-agent init --cluster NAME --zookeeper HOSTS --bootstrap'";
    Err(evidence.context(problem).with_hint(if_member).with_hint(if_copy))
}
