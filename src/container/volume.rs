//! Reads and changes the data directory and its state file.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::files::{self, CONFIG_DIR, DATADIR, PRIVATE, cannot};
use super::passwords;
use super::plan::{Contents, Unfinished, Volume};
use super::state::{Phase, State};
use crate::config::Config;
use crate::os::mysqld::datadir;
use crate::store;
use mysql_ha_core::model::message::Message;

/// `mysqld --initialize` and a clone both leave hidden files alone.
const STATE_FILE: &str = ".mysql-ha-state";
const UUID_FILE: &str = "auto.cnf";

// The marker files that older volumes have instead of the state file.
const OWNER_MARKER: &str = ".mysql-ha-owner";
const INCOMPLETE_MARKER: &str = ".mysql-ha-incomplete";
const RESTORED_MARKER: &str = ".mysql-ha-restored";
/// This one is in [`CONFIG_DIR`].
const ROTATION_MARKER: &str = "rotating";

fn path(name: &str) -> PathBuf {
    Path::new(DATADIR).join(name)
}

pub(super) fn observe(config: &Config) -> Result<Volume, Message> {
    observe_in(Path::new(DATADIR), Path::new(CONFIG_DIR), config)
}

fn observe_in(data: &Path, config_dir: &Path, config: &Config) -> Result<Volume, Message> {
    let server_uuid = datadir::server_uuid(data);
    let was_member = match store::member(&config.state_dir).try_read() {
        Ok(Some(member)) => server_uuid.as_ref() == Some(&member.server_uuid),
        Ok(None) => false,
        Err(_) => true,
    };

    let saved = files::read_optional(data.join(STATE_FILE))?;
    let state = match &saved {
        // Without a state, the data is kept. A damaged file therefore need not prevent a start.
        Some(text) => serde_json::from_str(text).ok(),
        None => Some(import_markers(data, config_dir, config, server_uuid.clone())?),
    };

    Ok(Volume {
        contents: contents(data)?,
        server_uuid,
        was_member,
        state,
        has_state_file: saved.is_some(),
        identity: passwords::member_identity(),
    })
}

fn contents(data: &Path) -> Result<Contents, Message> {
    let is_user_schema = |entry: &PathBuf| {
        let name = files::name_of(entry);
        let is_built_in = name.starts_with('#') || ["mysql", "sys", "performance_schema"].contains(&name.as_str());
        entry.is_dir() && !is_built_in
    };

    let entries = files::list(data)?;
    Ok(if entries.is_empty() {
        Contents::Nothing
    } else if entries.iter().any(is_user_schema) {
        Contents::UserSchemas
    } else {
        Contents::SystemFiles
    })
}

/// Returns the state that the marker files stand for.
fn import_markers(
    data: &Path,
    config_dir: &Path,
    config: &Config,
    server_uuid: Option<String>,
) -> Result<State, Message> {
    let incomplete = files::read_optional(data.join(INCOMPLETE_MARKER))?;
    let has_heartbeat = data.join(&config.heartbeat.schema).exists();
    let phase = match incomplete.as_deref().map(str::trim) {
        Some("initialisation") => Phase::Initialising,
        Some("dump") => Phase::Loading,
        Some(_) if !has_heartbeat => Phase::Populating,
        _ if data.join(RESTORED_MARKER).exists() => Phase::Copied,
        _ => Phase::Ready,
    };

    let owner = files::read_optional(data.join(OWNER_MARKER))?.unwrap_or_default();
    Ok(State {
        phase,
        server_uuid,
        owner: owner.split_whitespace().next().unwrap_or_default().to_owned(),
        is_changing_passwords: config_dir.join(ROTATION_MARKER).exists(),
    })
}

pub(super) fn save(state: &State) -> Result<(), Message> {
    let text = serde_json::to_string(state).expect("the state has only string keys");
    files::write(path(STATE_FILE), &text, PRIVATE)?;

    for marker in [INCOMPLETE_MARKER, RESTORED_MARKER, OWNER_MARKER] {
        files::remove(path(marker))?;
    }
    files::remove(Path::new(CONFIG_DIR).join(ROTATION_MARKER))
}

/// Empties the data directory. mysqld must not be running.
pub(super) fn erase(_evidence: Unfinished) -> Result<(), Message> {
    // The UUID goes last, because it ties the state to what an interruption leaves.
    for entry in files::list(DATADIR)? {
        if entry != path(UUID_FILE) {
            files::remove(entry)?;
        }
    }
    open()?.sync_all().map_err(cannot("sync", DATADIR))?;
    files::remove(path(UUID_FILE))
}

/// Gives the stopped server a random `server_uuid`, and returns it.
pub(super) fn replace_uuid() -> Result<String, Message> {
    let uuid = files::read("/proc/sys/kernel/random/uuid")?.trim().to_owned();
    files::write(path(UUID_FILE), &format!("[auto]\nserver-uuid={uuid}\n"), PRIVATE)?;
    Ok(uuid)
}

/// The right to fill or erase the server. Whoever has it knows that no load and no initial SQL is running.
pub(super) struct Lock {
    _directory: File,
}

/// Returns `None` if another process has the lock.
pub(super) fn try_lock() -> Result<Option<Lock>, Message> {
    let directory = open()?;
    match flock(&directory, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(Lock { _directory: directory })),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(cannot("lock", DATADIR)(error.into())),
    }
}

fn open() -> Result<File, Message> {
    File::open(DATADIR).map_err(cannot("open", DATADIR))
}

#[cfg(test)]
mod tests {
    use support::stored::{self, Scene};

    use super::*;
    use crate::container::plan::Start;

    /// Observes the scene `name` of each release that has it.
    fn volumes(name: &str) -> Vec<(String, Scene, Volume)> {
        let observe_scene = |(commit, scene): (String, Scene)| {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            scene.unpack(root);

            let mut config = crate::config::parse(stored::AGENT_YAML, "agent.yaml", &|_| None).unwrap();
            config.state_dir = root.join("state");
            let volume = observe_in(&root.join("data"), &root.join("state/config"), &config).unwrap();
            (commit, scene, volume)
        };
        let scenes = stored::scenes(&format!("volume/{name}"));
        scenes.into_iter().map(observe_scene).collect()
    }

    #[test]
    fn the_volume_of_a_member_of_any_release_is_kept() {
        let members = volumes("member");
        assert!(members.iter().any(|(commit, ..)| commit == "920adbed"));

        for (commit, scene, mut volume) in members {
            assert_eq!(volume.contents, Contents::UserSchemas, "{commit}");
            assert!(volume.was_member && !volume.is_changing_passwords(), "{commit}");
            assert_eq!(volume.start(), Start::Plain, "{commit}");

            // The volume's own state must suffice.
            volume.was_member = false;
            assert_eq!(volume.start(), Start::Plain, "{commit}");

            // 0.3.0 records no owner, and cannot start from copied volumes.
            if let Some(password) = scene.files.get("state/config/agent.mysql.password") {
                volume.identity = passwords::identity("db1", password);
                assert!(volume.is_foreign(), "{commit}");
                volume.identity = passwords::identity("db2", password);
                assert!(!volume.is_foreign(), "{commit}");
            }
        }
    }

    #[test]
    fn a_setup_of_any_release_resumes_in_its_phase() {
        let phases = [
            ("initialising", Phase::Initialising),
            ("empty", Phase::Ready),
            ("populating", Phase::Populating),
            ("loading", Phase::Loading),
            ("copied", Phase::Copied),
            ("changing-passwords", Phase::Ready),
        ];
        for (name, phase) in phases {
            for (commit, _, volume) in volumes(name) {
                // 0.3.0 does not mark an initialisation, so nothing permits an erasure.
                let expected = if commit == "920adbed" { &Phase::Ready } else { &phase };
                assert_eq!(&volume.phase(), expected, "{name} of {commit}");
                assert_eq!(
                    volume.is_changing_passwords(),
                    name == "changing-passwords",
                    "{name} of {commit}"
                );
            }
        }
    }

    #[test]
    fn a_stored_state_file_loses_no_value() {
        for (label, scene) in stored::scenes_of_kind("volume") {
            if let Some(text) = scene.files.get(&format!("data/{STATE_FILE}")) {
                let state: State = serde_json::from_str(text).expect(&label);
                stored::assert_no_value_lost(&label, text, &serde_json::to_string(&state).unwrap());
            }
        }
    }
}
