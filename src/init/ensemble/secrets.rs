//! `ensemble.secrets`: the ensemble's servers and its CA. A host's own copy also says which server that host runs.

use std::path::{Path, PathBuf};

use super::options::Options;
use crate::config::HostPort;
use crate::init::authority::Identity;
use crate::init::observe;
use crate::init::settings::{CA_CERTIFICATE, CA_KEY, DEFAULT_ZOOKEEPER_PORT, Settings, create_authority};
use mysql_ha_core::model::message::Message;

const HEADER: &str =
    "# For `mysql-ha-agent init --ensemble --join`. Whoever has it can change all of ZooKeeper's data.\n";
const HOSTS: &str = "servers";
const OWN_ADDRESS: &str = "this_host.server";
const OWN_ZOO_CFG: &str = "this_host.zoo_cfg";

/// Returns the secrets file beside the configuration at `config`.
pub(crate) fn path(config: &Path) -> PathBuf {
    config.with_file_name("ensemble.secrets")
}

/// The ZooKeeper server on this host.
pub(super) struct Server {
    /// Its entry in the list of hosts.
    pub address: HostPort,
    pub zoo_cfg: PathBuf,
}

/// What all hosts of the ensemble share.
#[derive(Clone)]
pub(super) struct Secrets {
    /// The addresses for clients. Their order gives the servers' ids.
    pub hosts: Vec<HostPort>,
    pub authority: Identity,
}

impl Secrets {
    /// Returns the secrets of `--join`, or else the `stored` ones, or else new ones.
    pub(super) fn of_options(options: &Options, stored: Option<&Self>) -> Result<Self, Message> {
        let hosts = parse_hosts(&options.hosts)?;
        let joined = options.join.as_deref().map(Self::read_copy).transpose()?;

        if let Some(existing) = joined.or(stored.cloned()) {
            if !hosts.is_empty() && hosts != existing.hosts {
                return Err(Message::new("ensemble.secrets lists other servers")
                    .with_hint("leave out the list; to change the servers, see docs/reference/init.md#the-ensemble"));
            }
            let shared = options.share.as_deref().map(Self::read_copy).transpose()?;
            if shared.is_some_and(|shared| shared.authority.certificate != existing.authority.certificate) {
                return Err(
                    Message::new("this host's ensemble.secrets has another CA than the file of --share").with_hint(
                        "leave out --share; to replace the CA, which locks out its clients, see docs/reference/init.md",
                    ),
                );
            }
            return Ok(existing);
        }

        if hosts.is_empty() {
            return Err(Message::new("the ZooKeeper servers are not named")
                .with_hint("on the first host, give --ensemble HOSTS")
                .with_hint("on the others, give --ensemble --join FILE"));
        }
        let authority = match &options.share {
            Some(file) => Self::read_copy(file)?.authority,
            None => create_authority("ZooKeeper")?,
        };
        Ok(Self { hosts, authority })
    }

    fn read_copy(file: &Path) -> Result<Self, Message> {
        Self::parse(&observe::private_settings(file)?, file)
    }

    fn parse(settings: &Settings, file: &Path) -> Result<Self, Message> {
        let hosts = parse_hosts(&settings.list(HOSTS))?;
        match settings.authority() {
            Some(authority) if !hosts.is_empty() => Ok(Self { hosts, authority }),
            _ => Err(
                Message::new(format!("{} has no secrets of an ensemble", file.display()))
                    .with_hint("use ensemble.secrets from the host that ran the first 'init --ensemble'"),
            ),
        }
    }

    /// Renders the copy of the host that runs `server`.
    pub(super) fn text(&self, server: &Server) -> String {
        let mut settings = Settings::default();
        settings.set(HOSTS, Vec::from_iter(self.hosts.iter().map(ToString::to_string)));
        settings.set(CA_CERTIFICATE, self.authority.certificate.as_str());
        settings.set(CA_KEY, self.authority.key.as_str());
        settings.set(OWN_ADDRESS, server.address.to_string());
        settings.set(OWN_ZOO_CFG, server.zoo_cfg.display().to_string());
        format!("{HEADER}{}", settings.yaml())
    }
}

/// Reads this host's copy, if it exists.
pub(super) fn read_stored(config: &Path) -> Result<Option<(Secrets, Server)>, Message> {
    let file = path(config);
    let Some(settings) = observe::settings(&file)? else {
        return Ok(None);
    };

    let secrets = Secrets::parse(&settings, &file)?;
    let server = Server {
        address: settings.text(OWN_ADDRESS).unwrap_or_default().parse()?,
        zoo_cfg: settings.text(OWN_ZOO_CFG).unwrap_or_default().into(),
    };
    Ok(Some((secrets, server)))
}

fn parse_hosts(entries: &[String]) -> Result<Vec<HostPort>, Message> {
    let mut hosts: Vec<HostPort> = Vec::new();
    for entry in entries {
        let address = HostPort::parse_or(entry.trim(), DEFAULT_ZOOKEEPER_PORT)?;
        if hosts.iter().any(|other| other.host == address.host) {
            return Err(format!("{} is listed twice", address.host).into());
        }
        hosts.push(address);
    }
    Ok(hosts)
}
