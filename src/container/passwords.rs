//! The passwords in the secret, and those that this member uses.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use strum::VariantArray;

use super::environment;
use super::files::{self, CONFIG_DIR, PRIVATE, SECRETS};
use crate::init::observe::CONTAINER_ROOT_PASSWORD;
use crate::init::settings;
use crate::os::files::encrypted::Key;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::password::{self, PasswordError};

/// A password that the cluster changes when the secret changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum::Display, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Password {
    Root,
    Agent,
    Replication,
    Zookeeper,
}

impl Password {
    /// Returns its key in `agent.yaml`, which root's password does not have.
    pub(super) fn key(self) -> Option<&'static str> {
        match self {
            Self::Root => None,
            Self::Agent => Some("mysql.password"),
            Self::Replication => Some("mysql.replication.password"),
            Self::Zookeeper => Some("zookeeper.auth.password"),
        }
    }

    pub(super) fn secret_file(self) -> String {
        format!("{SECRETS}/{self}-password")
    }

    /// `rotate` writes new passwords to the same files.
    pub(super) fn file_in_use(self) -> String {
        match self.key() {
            Some(key) => format!("{CONFIG_DIR}/agent.{key}"),
            None => CONTAINER_ROOT_PASSWORD.to_owned(),
        }
    }

    /// Returns the password in the secret, or why it is invalid.
    pub(super) fn wanted(self) -> Result<String, Message> {
        let check = match self {
            Self::Root => password::check_account,
            Self::Agent => password::check_agent,
            Self::Replication => password::check_replication,
            Self::Zookeeper => password::check,
        };
        read(&self.secret_file(), check)
    }

    pub(super) fn in_use(self) -> Result<String, Message> {
        read(&self.file_in_use(), password::check)
    }

    pub(super) fn has_changed(self) -> Result<bool, Message> {
        Ok(self.wanted()? != self.in_use()?)
    }

    /// Records that `password` is now in use.
    pub(super) fn store(self, password: &str) -> Result<(), Message> {
        files::write(self.file_in_use(), &format!("{password}\n"), PRIVATE)
    }
}

fn read(path: &str, check: fn(&str) -> Result<(), PasswordError>) -> Result<String, Message> {
    let text = files::read(path)?;
    let password = password::in_file(&text);
    check(password).map_err(|error| format!("{path} {error}"))?;
    Ok(password.to_owned())
}

fn application_file() -> String {
    format!("{SECRETS}/app-password")
}

fn archive_key_secret() -> String {
    format!("{SECRETS}/archive-key")
}

/// Returns the default of `archive_key_file`. Without a key in the secret, only the member's volume can keep one.
pub(super) fn archive_key_file() -> String {
    if Path::new(&archive_key_secret()).exists() {
        archive_key_secret()
    } else {
        "/var/lib/mysql-ha-agent/archive.key".to_owned()
    }
}

/// Returns the password of `MYSQL_USER`.
pub(super) fn application() -> Result<String, Message> {
    match environment::variable("MYSQL_PASSWORD") {
        Some(password) => Ok(password),
        None => read(&application_file(), password::check_account)
            .map_err(|why| why.with_hint("provide it, or set MYSQL_PASSWORD")),
    }
}

/// Returns root's password until the accounts are created. It needs no escaping, which the stock image would not do.
pub(super) fn temporary() -> Result<String, Message> {
    let root = Password::Root.in_use()?;
    // The prefix satisfies `validate_password`.
    Ok(format!("Aa1-{}", sha256(&format!("temporary\n{root}"))))
}

/// Identifies this member of this cluster. Two Compose projects have the same names, but different passwords.
pub(super) fn member_identity() -> String {
    let name = environment::name();
    let domain = environment::variable("MYSQL_HA_DOMAIN").unwrap_or_default();
    let secret = files::read(Password::Agent.secret_file()).unwrap_or_default();
    identity(&format!("{name}{domain}"), &secret)
}

/// Returns the identity of the member at `host`, given the content of the secret's `agent-password`.
pub(super) fn identity(host: &str, secret: &str) -> String {
    sha256(&format!("{host}\n{secret}"))
}

fn sha256(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Generates the files of the secret that are missing, and those that `replace` names.
pub(crate) fn generate(replace: &[Password]) -> Result<(), Message> {
    let replaced = Vec::from_iter(replace.iter().map(|password| password.secret_file()));
    let paths = Password::VARIANTS.iter().map(|password| password.secret_file());

    for path in paths.chain([application_file()]) {
        let is_missing = files::read_optional(&path)?.is_none_or(|text| text.is_empty());
        if is_missing || replaced.contains(&path) {
            let password = settings::password().map_err(files::cannot("generate", &path))?;
            files::write(&path, &format!("{password}\n"), PRIVATE)?;
        }
    }

    let archive_key = Key::read_or_create(Path::new(&archive_key_secret()));
    archive_key.map(drop).map_err(|error| error.to_string().into())
}
