//! `container configure`: writes `agent.yaml` and MySQL's option files. The agent and mysqld are not running yet.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use strum::VariantArray;

use super::environment::{self, variable};
use super::files::{self, AGENT_YAML, CONFIG_DIR, PRIVATE, PUBLIC, SECRETS, SETTINGS, cannot};
use super::log::log;
use super::passwords::{self, Password};
use super::plan::{Restore, Volume};
use super::state::{Phase, State};
use super::{initial_data, kubernetes, observe, volume};
use crate::config::{self, Config};
use crate::init::settings::Settings;
use crate::operations::{config_test, session};
use crate::os::runtime::exit::{SubcommandError, usage};
use crate::store;
use mysql_ha_core::model::lifecycle::{Lifecycle, LifecycleStage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::Node;

const MYSQL_OPTIONS: &str = include_str!("../../packaging/mysql-ha.cnf");
/// The keys in which `rotate` keeps this member's progress.
const ROTATION_KEYS: [&str; 3] = ["rotation.id", "rotation.stage", "zookeeper.auth.second_password_file"];

/// # Errors
/// Exit code 2 if a setting or a password is invalid, or a file cannot be written.
pub(crate) async fn configure() -> Result<(), SubcommandError> {
    let restore = environment::restore().map_err(usage)?;
    let zone = match (variable("MYSQL_HA_ZONE"), variable("MYSQL_HA_NODE")) {
        (None, Some(node)) => Some(kubernetes::node_zone(&node).await?),
        (zone, _) => zone,
    };

    let mut config = write_config(zone.as_deref()).map_err(usage)?;
    let volume = volume::observe(&config).map_err(usage)?;
    // Once the cluster exists, the setting has no effect.
    if restore == Some(Restore::Volumes) && volume.is_foreign() && !cluster_exists(&config).await {
        take_over_copy(&config, &volume).map_err(usage)?;
        config = write_config(zone.as_deref()).map_err(usage)?;
    }

    config_test::would_start(&config)?;
    if volume.phase() == Phase::Initialising {
        initial_data::check().map_err(usage)?;
    }
    write_option_files().map_err(usage)?;
    write_first_report(&config).map_err(usage)
}

/// Writes `agent.yaml` and the password files that it names, and returns the configuration.
fn write_config(zone: Option<&str>) -> Result<Config, Message> {
    let template = format!("{SETTINGS}/agent.yaml");
    let text = files::read(&template)?.replace("@NAME@", &environment::name());
    let mut settings = Settings::parse(&text).map_err(|why| why.context(&template))?;
    if let Some(zone) = zone {
        settings.set("zone", zone);
    }
    if settings.text("archive_key_file").is_none() {
        settings.set("archive_key_file", passwords::archive_key_file());
    }

    store_missing_passwords()?;
    for password in Password::VARIANTS {
        if let Some(key) = password.key().map(|key| format!("{key}_file"))
            && settings.text(&key) == Some(&password.secret_file())
        {
            settings.set(&key, password.file_in_use());
        }
    }

    // An older volume may have a copy of an invalid template.
    let previous = Settings::parse(&files::read_optional(AGENT_YAML)?.unwrap_or_default()).unwrap_or_default();
    for key in ROTATION_KEYS {
        if let Some(value) = previous.text(key) {
            settings.set(key, value);
        }
    }

    settings.config().map_err(|why| why.context(&template))?;
    if settings != previous {
        files::write(AGENT_YAML, &settings.yaml(), PRIVATE)?;
    }
    files::link(Path::new(config::DEFAULT_PATH), Path::new(AGENT_YAML))?;
    observe::config()
}

/// Gives a new volume the passwords of the secret, if all are valid.
fn store_missing_passwords() -> Result<(), Message> {
    let mut missing = Vec::new();
    for password in Password::VARIANTS {
        if files::read_optional(password.file_in_use())?.is_none() {
            missing.push((password, password.wanted()?));
        }
    }

    fs::create_dir_all(CONFIG_DIR).map_err(cannot("create", CONFIG_DIR))?;
    fs::set_permissions(CONFIG_DIR, Permissions::from_mode(0o700)).map_err(cannot("protect", CONFIG_DIR))?;
    for (password, text) in missing {
        password.store(&text)?;
    }
    Ok(())
}

/// Waits for ZooKeeper, and returns whether it has a topology. Reading needs no valid password.
async fn cluster_exists(config: &Config) -> bool {
    loop {
        match session::open_as_is(config).await {
            Ok(tree) => return !matches!(tree.now().topology, Node::Absent),
            Err(error) => log(error),
        }
    }
}

/// Removes the other cluster's identity from a copied volume. The data and any saved transactions stay.
fn take_over_copy(config: &Config, volume: &Volume) -> Result<(), Message> {
    for password in Password::VARIANTS {
        password.wanted()?;
    }
    log("taking over the copied volume");

    let _lock = store::StateDir::take(&config.state_dir)?;
    if let Some(error) = store::remove_all(config).pop() {
        return Err(error.into());
    }
    // This file goes first, because it names the others.
    files::remove(AGENT_YAML)?;
    files::remove(CONFIG_DIR)?;

    volume::save(&State {
        server_uuid: Some(volume::replace_uuid()?),
        is_changing_passwords: false,
        ..volume.in_phase(Phase::Copied)
    })
}

fn write_option_files() -> Result<(), Message> {
    let own_options = files::read_optional(format!("{SETTINGS}/my.cnf"))?.unwrap_or_default();
    let mut options = MYSQL_OPTIONS.to_owned();
    if Path::new(SECRETS).join("tls.crt").exists() {
        options += &format!("ssl_ca = {SECRETS}/ca.crt\nssl_cert = {SECRETS}/tls.crt\nssl_key = {SECRETS}/tls.key\n");
    }

    files::write("/etc/mysql/conf.d/mysql-ha.cnf", &options, PUBLIC)?;
    files::write(
        "/etc/mysql/conf.d/zz-settings.cnf",
        &with_loose_plugin_options(&own_options),
        PUBLIC,
    )
}

/// `mysqld --initialize` does not load the plugins of `mysql-ha.cnf`, and would reject their options.
fn with_loose_plugin_options(options: &str) -> String {
    let mut result = String::new();
    for line in options.lines().map(str::trim_start) {
        if line.starts_with("clone") || line.replace('-', "_").starts_with("rpl_semi_sync") {
            result += "loose_";
        }
        result += line;
        result += "\n";
    }
    result
}

/// Lets the agent's first record say that it runs in a container.
fn write_first_report(config: &Config) -> Result<(), Message> {
    let report = if volume::observe(config)?.was_member {
        Lifecycle {
            stage: LifecycleStage::Running,
            detail: Message::default(),
        }
    } else {
        Lifecycle {
            stage: LifecycleStage::Forming,
            detail: "waiting for mysqld to start".into(),
        }
    };
    Ok(store::lifecycle(config).write(&report)?)
}
