//! The new secrets, in `agent.secrets.new`. That is a complete secrets file, and later replaces `agent.secrets`.

use std::path::{Path, PathBuf};

use super::options::{Options, Rotated};
use crate::config::Config;
use crate::init::authority::{self, Identity};
use crate::init::observe;
use crate::init::settings::{self, CA_CERTIFICATE, CA_KEY, Settings};
use crate::local_server::fingerprint;
use mysql_ha_core::model::message::Message;

pub(super) const AGENT: &str = "mysql.password";
pub(super) const REPLICATION: &str = "mysql.replication.password";
pub(super) const ZOOKEEPER: &str = "zookeeper.auth.password";
pub(super) const SECOND: &str = "zookeeper.auth.second_password";
pub(super) const CA: &str = "authority";

/// The suffixes of a password's three keys.
pub(super) const FORMS: [&str; 3] = ["", "_file", "_env"];

/// Lists what is new, separated by spaces.
const REPLACES: &str = "generated.keys";
/// The host that generated the file, and keeps it.
const HOST: &str = "generated.host";

pub(super) struct Pending {
    pub id: String,
    pub settings: Settings,
}

/// Returns the file that belongs to the configuration at `config`.
pub(super) fn path(config: &Path) -> PathBuf {
    config.with_extension("secrets.new")
}

impl Pending {
    /// Reads the file of `--join`. It may be from the `other` site's cluster.
    pub(super) fn given(mut settings: Settings, config: &Config, other: Option<&str>) -> Result<Self, Message> {
        if other.is_some() && settings.text("cluster") == other {
            settings.set("cluster", config.cluster.as_str());
            settings.set(
                "zookeeper.hosts",
                config
                    .zookeeper
                    .hosts
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>(),
            );
        }
        Self::of(settings, config)
    }

    fn of(settings: Settings, config: &Config) -> Result<Self, Message> {
        let id = settings
            .text("rotation.id")
            .filter(|id| id.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-'));
        match id.filter(|_| settings.text(HOST).is_some() && settings.text("cluster") == Some(config.cluster.as_str()))
        {
            Some(id) => Ok(Self {
                id: id.to_owned(),
                settings,
            }),
            None => Err(Message::new(format!(
                "the file has no new secrets for the cluster '{}'",
                config.cluster
            ))
            .with_hint("use agent.secrets.new from the host on which you ran 'mysql-ha-agent rotate'")),
        }
    }

    /// Reads the file that belongs to the configuration at `file`, if it exists.
    pub(super) fn read(file: &Path, config: &Config) -> Result<Option<Self>, Message> {
        Self::read_file(&path(file), config)
    }

    pub(super) fn read_file(file: &Path, config: &Config) -> Result<Option<Self>, Message> {
        observe::settings(file)?
            .map(|settings| Self::of(settings, config))
            .transpose()
    }

    /// Reads the files of `--to`. The id follows from the passwords, so hosts agree on it if they have the same.
    pub(super) fn from_files(directory: &Path, config: &Config) -> Result<Self, Message> {
        let (mut settings, mut all) = (Settings::default(), Vec::new());
        for (key, name) in [(ZOOKEEPER, "zookeeper"), (AGENT, "agent"), (REPLICATION, "replication")] {
            let file = directory.join(format!("{name}-password"));
            let text = std::fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))?;
            let password = text.lines().next().filter(|it| !it.is_empty());
            all.push(
                password
                    .ok_or_else(|| format!("{} is empty", file.display()))?
                    .to_owned(),
            );
            settings.set(key, password.unwrap_or_default());
        }
        settings.set("cluster", config.cluster.as_str());
        settings.set("rotation.id", fingerprint::keyed(config, &all[0], &all[1], &all[2]));
        // Another host may have other passwords in use.
        settings.set(REPLACES, [AGENT, REPLICATION, ZOOKEEPER].join(" "));
        settings.set(HOST, directory.display().to_string());
        Self::of(settings, config)
    }

    /// Returns whether `config` has these passwords.
    pub(super) fn is_in_use(&self, config: &Config) -> bool {
        let auth = config.zookeeper.auth().map(|auth| (ZOOKEEPER, &auth.password));
        let mysql = [
            (AGENT, &config.mysql.password),
            (REPLICATION, &config.mysql.replication.password),
        ];
        auth.into_iter()
            .chain(mysql)
            .all(|(key, used)| self.password(key) == Some(used.reveal()))
    }

    /// Generates secrets for the configuration at `file`. `has_ca` means that the cluster uses a CA that we created.
    pub(super) fn generate(args: &Options, file: &Path, config: &Config, has_ca: bool) -> Result<Self, Message> {
        let is_named = |what: Rotated| args.only.contains(&what);
        let is_wanted = |what: Rotated| args.only.is_empty() || is_named(what);
        if !has_ca && !args.tls && (is_named(Rotated::Ca) || is_named(Rotated::Certificates)) {
            return Err(Message::new("init did not issue this cluster's certificates")
                .with_hint("add --tls if it has none, or see \"Renew your own certificates\" in docs/guides/tls.md"));
        }
        if config.zookeeper.auth().is_none() && is_named(Rotated::Zookeeper) {
            return Err(Message::new("zookeeper.auth is not set").with_hint("see docs/guides/tls.md to enable it"));
        }
        let random = || settings::password().map_err(|error| format!("cannot read /dev/urandom: {error}"));
        let (mut secrets, mut keys) = (observe::settings(file)?.unwrap_or_default().shared(), Vec::new());
        let remove = |secrets: &mut Settings, key: &str| {
            for form in FORMS {
                secrets.remove(&format!("{key}{form}"));
            }
        };
        remove(&mut secrets, SECOND);
        for (key, is_new) in [
            (AGENT, is_wanted(Rotated::Agent)),
            (REPLICATION, is_wanted(Rotated::Replication)),
            (
                ZOOKEEPER,
                is_wanted(Rotated::Zookeeper) && config.zookeeper.auth().is_some(),
            ),
        ] {
            if is_new {
                remove(&mut secrets, key);
                secrets.set(key, random()?);
                keys.push(key);
            }
        }
        if has_ca || args.tls {
            let ca = if !has_ca || is_wanted(Rotated::Ca) {
                keys.push(CA);
                authority::create(&config.cluster).map_err(|error| format!("cannot create a CA: {error}"))?
            } else {
                observe::settings(&settings::secrets_path(file))?
                    .and_then(|old| old.authority())
                    .ok_or_else(|| {
                        Message::new("this host does not have the CA's key")
                            .with_hint("start on the host that has agent.secrets, or add 'ca' to --only")
                    })?
            };
            secrets.use_authority(file);
            secrets.set(CA_CERTIFICATE, ca.certificate);
            secrets.set(CA_KEY, ca.key);
        }
        let id = format!(
            "{}-{:08x}",
            jiff::Timestamp::now().strftime("%Y-%m-%d"),
            crc32fast::hash(random()?.as_bytes())
        );
        // A host that `init` sets up from this file has only the new secrets.
        secrets.set("rotation.id", id.as_str());
        secrets.set("rotation.stage", "finished");
        secrets.set(REPLACES, keys.join(" "));
        secrets.set(HOST, config.name.as_str());
        Ok(Self { id, settings: secrets })
    }

    /// Returns whether a password, or the [`CA`], is new.
    pub(super) fn replaces(&self, key: &str) -> bool {
        self.settings
            .text(REPLACES)
            .unwrap_or_default()
            .split(' ')
            .any(|new| new == key)
    }

    /// Returns the password if it is new.
    pub(super) fn password(&self, key: &str) -> Option<&str> {
        self.settings.text(key).filter(|_| self.replaces(key))
    }

    /// Returns the CA that issues new certificates. Every rotation renews them.
    pub(super) fn authority(&self) -> Option<Identity> {
        self.settings.authority()
    }

    pub(super) fn is_from(&self, host: &str) -> bool {
        self.settings.text(HOST) == Some(host)
    }

    pub(super) fn describe(&self) -> String {
        let names = [
            (AGENT, "the agent's password"),
            (REPLICATION, "the replication password"),
            (ZOOKEEPER, "the ZooKeeper password"),
            (CA, "the CA"),
        ];
        let new = names
            .into_iter()
            .filter(|(key, _)| self.replaces(key))
            .map(|(_, name)| name);
        let new: Vec<&str> = new.chain(self.authority().map(|_| "the certificates")).collect();
        format!("Rotation {} replaces {}.", self.id, new.join(", "))
    }
}
