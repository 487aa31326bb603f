//! The new secrets, in `agent.secrets.new`. That is a complete secrets file, and later replaces `agent.secrets`.

use std::path::{Path, PathBuf};

use super::options::{Options, Rotated};
use crate::config::{Config, Secret};
use crate::init::authority::{self, Identity};
use crate::init::observe;
use crate::init::settings::{self, CA_CERTIFICATE, CA_KEY, Settings};
use crate::local_server::fingerprint;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::password::{self, PasswordError};

// The keys of the secrets that a rotation changes.
pub(super) const AGENT: &str = "mysql.password";
pub(super) const REPLICATION: &str = "mysql.replication.password";
pub(super) const ZOOKEEPER: &str = "zookeeper.auth.password";
/// Holds the new ZooKeeper password between the two rounds.
pub(super) const SECOND: &str = "zookeeper.auth.second_password";
pub(super) const CA: &str = "authority";

/// The suffixes of a password's three keys.
pub(super) const FORMS: [&str; 3] = ["", "_file", "_env"];

/// Lists what is new, separated by spaces.
const REPLACES: &str = "generated.keys";
/// The host that generated the file, and keeps it.
const HOST: &str = "generated.host";

/// The new secrets of one rotation.
pub(super) struct Pending {
    pub id: String,
    pub settings: Settings,
}

/// Returns the file that belongs to the configuration at `config`.
pub(super) fn path(config: &Path) -> PathBuf {
    config.with_extension("secrets.new")
}

/// Returns the key and the current value of each password in `config`. ZooKeeper's comes first, if there is one.
pub(super) fn current_passwords(config: &Config) -> Vec<(&'static str, &Secret)> {
    let mut passwords = Vec::new();
    if let Some(auth) = config.zookeeper.auth() {
        passwords.push((ZOOKEEPER, &auth.password));
    }
    passwords.push((AGENT, &config.mysql.password));
    passwords.push((REPLICATION, &config.mysql.replication.password));
    passwords
}

impl Pending {
    /// Reads the file of `--join`. A file from `other_cluster`, at the other site, is adapted to this cluster.
    pub(super) fn from_join_file(file: &Path, config: &Config, other_cluster: Option<&str>) -> Result<Self, Message> {
        let mut settings = observe::secrets(file)?;

        let is_from_other_site = other_cluster.is_some() && settings.text("cluster") == other_cluster;
        if is_from_other_site {
            let hosts: Vec<String> = config.zookeeper.hosts.iter().map(ToString::to_string).collect();
            settings.set("cluster", config.cluster.as_str());
            settings.set("zookeeper.hosts", hosts);
        }
        Self::of(settings, config)
    }

    /// Accepts `settings` only if `rotate` generated them for this cluster.
    fn of(settings: Settings, config: &Config) -> Result<Self, Message> {
        let is_generated = settings.text(HOST).is_some();
        let is_for_this_cluster = settings.text("cluster") == Some(config.cluster.as_str());
        if is_generated
            && is_for_this_cluster
            && let Some(id) = settings.text("rotation.id")
            && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        {
            let id = id.to_owned();
            return Ok(Self { id, settings });
        }

        let text = format!("the file has no new secrets for the cluster '{}'", config.cluster);
        Err(Message::new(text)
            .with_hint("use agent.secrets.new from the host on which you ran 'mysql-ha-agent rotate'"))
    }

    /// Reads the file that belongs to the configuration at `file`, if it exists.
    pub(super) fn read(file: &Path, config: &Config) -> Result<Option<Self>, Message> {
        Self::read_file(&path(file), config)
    }

    /// Reads the secrets in `file`, if it exists.
    pub(super) fn read_file(file: &Path, config: &Config) -> Result<Option<Self>, Message> {
        observe::settings(file)?
            .map(|settings| Self::of(settings, config))
            .transpose()
    }

    /// Reads the files of `--to`. The id follows from the passwords, so hosts agree on it if they have the same.
    pub(super) fn from_files(directory: &Path, config: &Config) -> Result<Self, Message> {
        let zookeeper = read_password(directory, "zookeeper", password::check)?;
        let agent = read_password(directory, "agent", password::check_agent)?;
        let replication = read_password(directory, "replication", password::check_replication)?;
        let id = fingerprint::keyed(config, &zookeeper, &agent, &replication);

        let mut settings = Settings::default();
        settings.set(ZOOKEEPER, zookeeper);
        settings.set(AGENT, agent);
        settings.set(REPLICATION, replication);
        settings.set("cluster", config.cluster.as_str());
        settings.set("rotation.id", id);
        // All three count as new, because another host may have other passwords in use.
        settings.set(REPLACES, [AGENT, REPLICATION, ZOOKEEPER].join(" "));
        settings.set(HOST, directory.display().to_string());
        Self::of(settings, config)
    }

    /// Returns whether `config` has these passwords.
    pub(super) fn is_in_use(&self, config: &Config) -> bool {
        current_passwords(config)
            .into_iter()
            .all(|(key, current)| self.password(key) == Some(current.reveal()))
    }

    /// Generates secrets for the configuration at `file`. `has_ca` means that the cluster uses a CA that we created.
    pub(super) fn generate(args: &Options, file: &Path, config: &Config, has_ca: bool) -> Result<Self, Message> {
        check_only_option(args, config, has_ca)?;

        let mut secrets = observe::settings(file)?.unwrap_or_default().shared();
        secrets.include_ensemble_ca(file);
        remove_password(&mut secrets, SECOND);
        let mut replaced = passwords_to_replace(args, config);
        for key in &replaced {
            remove_password(&mut secrets, key);
            secrets.set(key, random_password()?);
        }

        if has_ca || args.tls {
            let ca = if !has_ca || args.covers(Rotated::Ca) {
                replaced.push(CA);
                authority::create(&config.cluster).map_err(|error| format!("cannot create a CA: {error}"))?
            } else {
                current_authority(file)?
            };
            secrets.use_authority(file);
            secrets.set(CA_CERTIFICATE, ca.certificate);
            secrets.set(CA_KEY, ca.key);
        }

        let date = jiff::Timestamp::now().strftime("%Y-%m-%d");
        let random = crc32fast::hash(random_password()?.as_bytes());
        let id = format!("{date}-{random:08x}");

        secrets.set("rotation.id", id.as_str());
        // A host that `init` sets up from this file has only the new secrets.
        secrets.set("rotation.stage", "finished");
        secrets.set(REPLACES, replaced.join(" "));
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
        if !self.replaces(key) {
            return None;
        }
        self.settings.text(key)
    }

    /// Returns the CA that issues new certificates. Every rotation renews them.
    pub(super) fn authority(&self) -> Option<Identity> {
        self.settings.authority()
    }

    /// Returns whether `host` generated these secrets.
    pub(super) fn is_from(&self, host: &str) -> bool {
        self.settings.text(HOST) == Some(host)
    }

    /// Returns a sentence that lists what the rotation replaces.
    pub(super) fn describe(&self) -> String {
        let names = [
            (AGENT, "the agent's password"),
            (REPLICATION, "the replication password"),
            (ZOOKEEPER, "the ZooKeeper password"),
            (CA, "the CA"),
        ];

        let mut replaced = Vec::new();
        for (key, name) in names {
            if self.replaces(key) {
                replaced.push(name);
            }
        }
        if self.authority().is_some() {
            replaced.push("the certificates");
        }
        format!("Rotation {} replaces {}.", self.id, replaced.join(", "))
    }
}

/// Returns the password in the file `NAME-password` in `directory`, if it passes `check`.
fn read_password(
    directory: &Path,
    name: &str,
    check: fn(&str) -> Result<(), PasswordError>,
) -> Result<String, Message> {
    let file = directory.join(format!("{name}-password"));
    let text = std::fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))?;

    let password = password::in_file(&text);
    check(password).map_err(|problem| Message::new(format!("{} {problem}", file.display())))?;
    Ok(password.to_owned())
}

/// Fails if `--only` names a secret that this cluster does not have.
fn check_only_option(args: &Options, config: &Config, has_ca: bool) -> Result<(), Message> {
    let names_certificates = args.only.contains(&Rotated::Ca) || args.only.contains(&Rotated::Certificates);
    if names_certificates && !has_ca && !args.tls {
        return Err(Message::new("init did not issue this cluster's certificates")
            .with_hint("add --tls if it has none, or see \"Renew your own certificates\" in docs/guides/tls.md"));
    }

    if args.only.contains(&Rotated::Zookeeper) && config.zookeeper.auth().is_none() {
        return Err(Message::new("zookeeper.auth is not set").with_hint("see docs/guides/tls.md to enable it"));
    }
    Ok(())
}

/// Returns the keys of the passwords that get a new value.
fn passwords_to_replace(args: &Options, config: &Config) -> Vec<&'static str> {
    let mut keys = Vec::new();
    if args.covers(Rotated::Agent) {
        keys.push(AGENT);
    }
    if args.covers(Rotated::Replication) {
        keys.push(REPLICATION);
    }
    if args.covers(Rotated::Zookeeper) && config.zookeeper.auth().is_some() {
        keys.push(ZOOKEEPER);
    }
    keys
}

/// Removes the password `key` in all its forms.
fn remove_password(settings: &mut Settings, key: &str) {
    for form in FORMS {
        settings.remove(&format!("{key}{form}"));
    }
}

fn random_password() -> Result<String, Message> {
    settings::password().map_err(|error| Message::new(format!("cannot read /dev/urandom: {error}")))
}

/// Reads the CA and its key from the secrets file that belongs to the configuration at `file`.
fn current_authority(file: &Path) -> Result<Identity, Message> {
    let secrets = observe::settings(&settings::secrets_path(file))?.unwrap_or_default();
    secrets.authority().ok_or_else(|| {
        Message::new("this host does not have the CA's key")
            .with_hint("start on the host that has agent.secrets, or add 'ca' to --only")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_password_survives_its_file_and_the_secrets_file() {
        let directory = tempfile::tempdir().unwrap();
        for wanted in [
            " '\"\\#$: é\t ",
            "\n a\n#b",
            "a\r\nb",
            "a\u{85}b",
            "null",
            "007",
            "1e3",
            "*a",
            "{a}",
        ] {
            std::fs::write(directory.path().join("agent-password"), format!("{wanted}\n\r\n")).unwrap();
            let read = read_password(directory.path(), "agent", password::check_agent).unwrap();

            let mut settings = Settings::default();
            settings.set(AGENT, read);
            assert_eq!(Settings::parse(&settings.yaml()).unwrap().text(AGENT), Some(wanted));
        }
    }
}
