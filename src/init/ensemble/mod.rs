//! `init --ensemble`: sets up this host's ZooKeeper server with TLS (`docs/reference/init.md#the-ensemble`).
//!
//! The ensemble has a CA of its own, because it may serve several clusters, and must outlast their rotations. Each of
//! its hosts keeps that CA in `ensemble.secrets`, and can therefore renew its own certificate.

mod options;
mod secrets;
mod service;
mod zoo_cfg;

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Serialize;

pub(crate) use self::options::Options;
pub(crate) use self::secrets::path as secrets_path;
use self::secrets::{Secrets, Server};
use self::zoo_cfg::{ZooCfg, text_of};
use super::plan::is_same_host;
use super::settings::ensemble_ca_path;
use super::{apply, authority, observe};
use crate::config::HostPort;
use crate::mysql::probe::certificate::verify;
use crate::operations::Reporter;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;

/// The configuration file of Debian's and Ubuntu's package.
const DEFAULT_ZOO_CFG: &str = "/etc/zookeeper/conf/zoo.cfg";

/// The result, which `--json` prints as it is.
#[derive(Serialize)]
pub(crate) struct Outcome {
    /// Whether anything was changed, or would be without `--dry-run`.
    pub changed: bool,
    steps: Vec<String>,
    /// Why the server is not running, although no step failed.
    pub unfinished: Option<Message>,
    /// What is left for the operator.
    pub next: Vec<String>,
}

/// A file to write. Has no `Debug`, because it may contain a key.
struct File {
    path: PathBuf,
    purpose: &'static str,
    text: String,
    mode: u32,
    /// The path whose owner it gets, if not its directory's.
    owner: Option<PathBuf>,
}

impl File {
    fn public(path: PathBuf, purpose: &'static str, text: String) -> Self {
        Self {
            path,
            purpose,
            text,
            mode: 0o644,
            owner: None,
        }
    }

    fn is_current(&self) -> bool {
        text_of(&self.path) == self.text
    }

    fn write(&self) -> Result<(), Message> {
        let written = match &self.owner {
            Some(owner) => apply::write_like(&self.path, &self.text, self.mode, owner),
            None => apply::write(&self.path, &self.text, self.mode),
        };
        written.map_err(|error| format!("cannot write {}: {error}", self.path.display()).into())
    }
}

/// Sets up the ZooKeeper server. `config` is the agent's configuration file, which need not exist.
///
/// # Errors
/// Exit code 1 if a step fails. With any other code, nothing was changed.
pub(crate) async fn init(
    options: &Options,
    config: &Path,
    reporter: &dyn Reporter,
) -> Result<Outcome, SubcommandError> {
    let config = &std::path::absolute(config).map_err(|error| usage(error.to_string()))?;
    let stored = secrets::read_stored(config).map_err(usage)?;
    let secrets = Secrets::of_options(options, stored.as_ref().map(|(secrets, _)| secrets)).map_err(usage)?;
    let server = find_server(options, &secrets, stored.map(|(_, server)| server))
        .await
        .map_err(usage)?;

    let current = ZooCfg::read(&server.zoo_cfg).map_err(usage)?;
    let is_ours = current.has_our_tls() && text_of(&current.trust_store()) == secrets.authority.certificate;
    if current.has_data() && !is_ours && !options.convert {
        return Err(refused(ZooCfg::in_use()));
    }

    let mut files = plan(config, &secrets, &server, &current).await.map_err(refused)?;
    files.retain(|file| !file.is_current());
    let must_restart = !files.is_empty() || !service::is_serving(&secrets, &server.address).await;

    let mut steps = Vec::from_iter(
        files
            .iter()
            .map(|file| format!("write {} ({})", file.path.display(), file.purpose)),
    );
    if must_restart {
        steps.push("enable and restart the service zookeeper".to_owned());
    }
    let host = &server.address.host;
    let count = secrets.hosts.len();
    reporter.step(&format!(
        "{host} is one of {count} ZooKeeper server(s).\n\n{}",
        super::describe_steps(&steps)
    ));

    let mut outcome = Outcome {
        changed: !steps.is_empty(),
        steps,
        unfinished: None,
        next: Vec::new(),
    };
    if options.dry_run {
        return Ok(outcome);
    }

    for file in &files {
        file.write().map_err(|why| SubcommandError::new(Exit::No, why))?;
    }
    if must_restart {
        outcome.unfinished = service::restart(&secrets, &server).await.err();
    }
    if outcome.changed {
        outcome.next = next_steps(config, &secrets, &server).await;
    }
    Ok(outcome)
}

/// Gives the ZooKeeper server on this host a new certificate, and restarts it. Returns what was done, or `None` if
/// `init --ensemble` has not set up a server here. `may_end_quorum` allows it in an ensemble of one or two servers.
///
/// # Errors
/// Exit code 1 if the server may be down. With any other code, nothing was changed.
pub(crate) async fn renew(
    config: &Path,
    may_end_quorum: bool,
    dry_run: bool,
) -> Result<Option<String>, SubcommandError> {
    let Some((secrets, server)) = secrets::read_stored(config).map_err(usage)? else {
        return Ok(None);
    };
    let zoo_cfg = ZooCfg::read(&server.zoo_cfg).map_err(usage)?;
    let is_small = secrets.hosts.len() < 3;
    if !(is_small && may_end_quorum) {
        service::check_quorum_without(&secrets, &server.address)
            .await
            .map_err(refused)?;
    }

    let host = &server.address.host;
    if dry_run {
        return Ok(Some(format!(
            "ZooKeeper on {host} would restart with a new certificate"
        )));
    }

    let failed = |why: Message| SubcommandError::new(Exit::No, why);
    let text = new_key_store(&secrets, &server).map_err(failed)?;
    key_store(&zoo_cfg, text).write().map_err(failed)?;
    service::restart(&secrets, &server).await.map_err(failed)?;
    Ok(Some(format!(
        "ZooKeeper on {host} has restarted with a new certificate"
    )))
}

/// Returns this host's server: as the options name it, as an earlier run has `stored` it, or else as detected.
async fn find_server(options: &Options, secrets: &Secrets, stored: Option<Server>) -> Result<Server, Message> {
    let stored_file = stored.as_ref().map(|server| server.zoo_cfg.clone());
    let zoo_cfg = options
        .zoo_cfg
        .clone()
        .or(stored_file)
        .unwrap_or(DEFAULT_ZOO_CFG.into());
    let zoo_cfg = std::path::absolute(zoo_cfg).map_err(|error| error.to_string())?;

    observe::resolve_zookeeper(&secrets.hosts).await?;
    let name = options.server.clone().or(stored.map(|server| server.address.host));
    let mut matches = Vec::new();
    for address in &secrets.hosts {
        let is_match = match &name {
            Some(name) => address.host == *name,
            None => is_this_host(address).await,
        };
        if is_match {
            matches.push(address.clone());
        }
    }

    let Ok([address]) = <[HostPort; 1]>::try_from(matches) else {
        let hosts = Vec::from_iter(secrets.hosts.iter().map(|address| address.host.as_str())).join(", ");
        return Err(Message::new(format!("cannot tell which of {hosts} this host is"))
            .with_hint("run this command on a ZooKeeper host, and add --server HOST"));
    };
    Ok(Server { address, zoo_cfg })
}

/// Returns whether `address` has this host's name, or resolves to an address that this host can bind.
async fn is_this_host(address: &HostPort) -> bool {
    if is_same_host(&address.host, &rustix::system::uname().nodename().to_string_lossy()) {
        return true;
    }

    let can_bind = |resolved: SocketAddr| UdpSocket::bind(resolved).is_ok();
    let resolved = tokio::net::lookup_host((address.host.as_str(), 0)).await;
    resolved.is_ok_and(|mut resolved| resolved.any(can_bind))
}

/// Returns the address that this server gives itself in `zoo.cfg`. It asks the others to call it back there, so that
/// must not resolve to loopback, as a host's own name does on Debian.
async fn quorum_address(secrets: &Secrets, server: &Server) -> HostPort {
    let own = &server.address;
    let resolve = async |address: &HostPort| tokio::net::lookup_host(address.to_string()).await.ok()?.next();
    let source_towards = |peer: SocketAddr| {
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        // This sends nothing.
        socket.connect(peer)?;
        socket.local_addr()
    };

    if resolve(own).await.is_some_and(|address| address.ip().is_loopback())
        && let Some(peer) = secrets.hosts.iter().find(|host| *host != own)
        && let Some(peer) = resolve(peer).await.filter(|peer| !peer.ip().is_loopback())
        && let Ok(source) = source_towards(peer)
    {
        return HostPort {
            host: source.ip().to_string(),
            port: own.port,
        };
    }
    own.clone()
}

/// Returns every file that the server needs, in the order in which to write them.
async fn plan(config: &Path, secrets: &Secrets, server: &Server, current: &ZooCfg) -> Result<Vec<File>, Message> {
    let ca = &secrets.authority.certificate;
    let own = quorum_address(secrets, server).await;
    let in_quorum = |host: &HostPort| {
        if *host == server.address {
            own.clone()
        } else {
            host.clone()
        }
    };
    let next = current.with_tls(&Vec::from_iter(secrets.hosts.iter().map(in_quorum)), &own)?;

    let mut files = vec![File {
        mode: 0o600,
        ..File::public(secrets::path(config), "the ensemble's secrets", secrets.text(server))
    }];

    // The file may have the CA of a standby's ensemble too.
    let mut trusted = text_of(&ensemble_ca_path(config));
    if !trusted.contains(ca.trim()) {
        trusted = format!("{}\n{ca}", trusted.trim()).trim_start().to_owned();
    }
    files.push(File::public(ensemble_ca_path(config), "the CA, for clients", trusted));

    let mut identity = text_of(&next.key_store());
    if verify(&identity, ca, &server.address.host).is_err() {
        identity = new_key_store(secrets, server)?;
    }
    files.push(key_store(&next, identity));
    files.push(File::public(next.trust_store(), "the CA, for ZooKeeper", ca.clone()));

    if !current.has_data() {
        let id = next.id_of(&own)?;
        files.push(File::public(next.myid(), "the server's id", format!("{id}\n")));
    }
    if let Some((path, text)) = next.environment_with_libraries() {
        files.push(File::public(path, "the libraries for TLS and the log", text));
    }
    if server.zoo_cfg == Path::new(DEFAULT_ZOO_CFG) && Path::new(service::INIT_SCRIPT).exists() {
        files.push(File::public(
            service::DROP_IN.into(),
            "a restart after a crash",
            service::SUPERVISION.to_owned(),
        ));
    }

    // The file may have a password.
    let mode = std::fs::metadata(&server.zoo_cfg).map_or(0o644, |file| file.mode() & 0o777);
    let like_zoo_cfg = |path, purpose, text: &str| File {
        mode,
        owner: server.zoo_cfg.exists().then(|| server.zoo_cfg.clone()),
        ..File::public(path, purpose, text.to_owned())
    };
    if !current.has_our_tls() && !current.text().is_empty() {
        let copy = server.zoo_cfg.with_extension("cfg.previous");
        files.push(like_zoo_cfg(copy, "the present configuration", current.text()));
    }
    files.push(like_zoo_cfg(server.zoo_cfg.clone(), "the configuration", next.text()));
    Ok(files)
}

/// Returns a new key and certificate, in the one PEM file that ZooKeeper expects.
fn new_key_store(secrets: &Secrets, server: &Server) -> Result<String, Message> {
    let issued = authority::issue(&secrets.authority, &server.address.host, &[]);
    let identity = issued.map_err(|error| format!("cannot issue a certificate: {error}"))?;
    Ok(identity.key + &identity.certificate)
}

/// Returns the key store, which only the owner of ZooKeeper's data may read.
fn key_store(zoo_cfg: &ZooCfg, text: String) -> File {
    File {
        mode: 0o600,
        owner: Some(zoo_cfg.data_dir()),
        ..File::public(zoo_cfg.key_store(), "the server's key and certificate", text)
    }
}

async fn next_steps(config: &Path, secrets: &Secrets, server: &Server) -> Vec<String> {
    let mut next = Vec::new();

    let mut waiting = Vec::new();
    for address in secrets.hosts.iter().filter(|address| **address != server.address) {
        if !service::is_set_up(secrets, address).await {
            waiting.push(address.host.as_str());
        }
    }
    if !waiting.is_empty() {
        next.push(format!(
            "Copy {} to {}, and run there:\n  mysql-ha-agent init --ensemble --join ensemble.secrets",
            secrets::path(config).display(),
            waiting.join(", ")
        ));
    }

    let hosts = Vec::from_iter(secrets.hosts.iter().map(ToString::to_string)).join(",");
    next.push(format!(
        "The primary and the routers need {} at that path. It is not secret. For a new cluster, run on the primary:\n  \
         mysql-ha-agent init --cluster NAME --zookeeper {hosts} --replicas NAMES",
        ensemble_ca_path(config).display()
    ));
    next
}
