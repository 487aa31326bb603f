//! Declares every state file. The previous version's guard and subcommands read these files during an upgrade, so
//! names and formats must not change. New state of the agent is a field of [`AgentState`], not a file.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::StoreError;
use super::file::{RawFile, StateFile};
use super::formats::{AgentState, Home, Killed, Member};
use super::import;
use crate::config::Config;
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::lifecycle::Lifecycle;
use mysql_ha_core::model::platform::Platform;
use mysql_ha_core::model::records::RestoreRun;
use mysql_ha_core::model::rejoin::{CloneRecord, RejoinRequest};
use mysql_ha_core::recovery::rewind::{LastSeen, StartedOn};

/// The file that [`super::StateDir`] locks. It contains the holder's pid.
pub(super) const LOCK: &str = "lock";

const CLONE_HINT: &str = "run 'mysql-ha-agent rejoin --clone' on this host";

/// The state that an agent leaves for the next agent process. `bootstrap` also reads it.
pub fn agent_state(config: &Config) -> StateFile<AgentState> {
    StateFile::json(RawFile::in_state_dir(&config.state_dir, "agent.json"))
        .with_journal(config)
        .if_unreadable(
            || Some(AgentState::lost()),
            "not counting this server's vote until it has caught up",
        )
}

/// The mysqld incarnation on which writes were enabled. Lets a restarted agent detect a mysqld restart, and keeps a
/// fence from killing another mysqld.
pub fn writable_incarnation(config: &Config) -> StateFile<String> {
    StateFile::text(RawFile::in_state_dir(&config.state_dir, "opened")).with_journal(config)
}

/// Exists if replication filters skipped received changes ([`mysql_ha_core::model::filtered`]).
pub fn filtered(config: &Config) -> StateFile<FilteredData> {
    StateFile::new(
        RawFile::in_state_dir(&config.state_dir, "left_out"),
        FilteredData::text,
        FilteredData::parse,
    )
    .with_journal(config)
    .if_unreadable(
        || Some(FilteredData::unknown()),
        "treating this server's data as filtered",
    )
}

/// The boot in which log flushing was relaxed (`core::flushing`). It has no journal, because a reboot would lose that.
pub fn relaxed(state_dir: &Path) -> StateFile<String> {
    StateFile::text(RawFile::in_state_dir(state_dir, "relaxed"))
        .if_unreadable(|| Some("unknown".to_owned()), "distrusting this server's data")
}

/// The operator's `binlog_group_commit_sync_delay`, in microseconds. Exists once flow control has acted in this boot.
pub fn commit_delay_floor(config: &Config) -> StateFile<u64> {
    StateFile::json(RawFile::in_run_dir(config, "commit_delay.floor")).with_hint("remove the file")
}

/// Tells the guard and a restarted agent that the server is managed, even if ZooKeeper is unavailable.
pub fn member(state_dir: &Path) -> StateFile<Member> {
    StateFile::json(RawFile::in_state_dir(state_dir, "member.json"))
        .with_hint("remove the file to have this server adopted again")
}

/// The address of the host on which the agent last ran. It tells a copy of this host that it is not the member.
pub fn home(state_dir: &Path) -> StateFile<Home> {
    StateFile::json(RawFile::in_state_dir(state_dir, "home.json"))
}

/// While this file exists, the agent does not enable writes. `fence` creates it before touching the server.
pub fn manual_fence(state_dir: &Path) -> StateFile<()> {
    const EXPLANATION: &str = "set by 'mysql-ha-agent fence', removed by 'mysql-ha-agent unfence'\n";

    let raw = RawFile::in_state_dir(state_dir, "fenced_by_hand").creating_directory();
    StateFile::new(raw, |()| EXPLANATION.into(), |_any_text| Some(()))
}

/// The pending request of the `rejoin` subcommand. The agent removes it when it is finished.
pub fn rejoin_request(state_dir: &Path) -> StateFile<RejoinRequest> {
    StateFile::json(RawFile::in_state_dir(state_dir, "rejoin.json")).with_hint(CLONE_HINT)
}

/// A clone that has started but not finished.
pub fn clone_state(state_dir: &Path) -> StateFile<CloneRecord> {
    StateFile::json(RawFile::in_state_dir(state_dir, "copy.json"))
        .with_hint(CLONE_HINT)
        .if_unreadable(
            || Some(CloneRecord::unknown()),
            "treating this server's data as incomplete",
        )
}

/// Exists while `restore` changes the server. The agent and the guard ignore its content, which is private to that
/// subcommand.
pub fn restore_state<T: Serialize + DeserializeOwned>(state_dir: &Path) -> StateFile<T> {
    StateFile::json(RawFile::in_state_dir(state_dir, "restore.json")).with_hint("remove the file, and restart mysqld")
}

/// Returns whether [`restore_state`] exists.
///
/// # Errors
/// `state_dir` cannot be read.
pub fn has_restore_state(state_dir: &Path) -> Result<bool, StoreError> {
    let file = restore_state::<()>(state_dir);
    file.path()
        .try_exists()
        .map_err(|error| StoreError::io("read", file.path(), error))
}

/// The progress or the failure of the last `restore` command, unless it has succeeded.
pub fn restore_run(state_dir: &Path) -> StateFile<RestoreRun> {
    StateFile::json(RawFile::in_state_dir(state_dir, "restore-run.json"))
}

/// What `prestart` needs to know about a server that is down.
pub fn last_seen(state_dir: &Path) -> StateFile<LastSeen> {
    StateFile::json(RawFile::in_state_dir(state_dir, "server.json"))
}

/// The newest binlog when `prestart` last let mysqld start. mysqld may have committed the transactions in it.
pub fn started_on(state_dir: &Path) -> StateFile<StartedOn> {
    StateFile::json(RawFile::in_state_dir(state_dir, "started_on").creating_directory())
}

/// The channel options while the server has no channel. `T` is private to [`crate::mysql`], which uses this module.
pub fn channel_options<T: Serialize + DeserializeOwned>(state_dir: &Path) -> StateFile<T> {
    StateFile::json(RawFile::in_state_dir(state_dir, "channel.json"))
}

/// The router's topology cache. `T` is the client library's `LastTopology`, which the store must not depend on.
pub fn topology_cache<T: Serialize + DeserializeOwned>(state_dir: &Path) -> StateFile<T> {
    StateFile::json(RawFile::in_state_dir(state_dir, "topology.json"))
}

/// The report of a container's setup, which the agent publishes. [`remove_all`] keeps it.
pub fn lifecycle(config: &Config) -> StateFile<Lifecycle> {
    // Without the extension, it would share its temporary file with `killed`.
    StateFile::json(RawFile::in_run_dir(config, "lifecycle.json").creating_directory())
}

/// Returns what runs the local member. Only a container has the file [`lifecycle`].
pub fn platform(config: &Config) -> Platform {
    if lifecycle(config).path().exists() {
        Platform::Container
    } else {
        Platform::Host
    }
}

/// See [`super::ExitRecord`].
pub(super) fn killed(config: &Config) -> StateFile<Killed> {
    StateFile::json(RawFile::in_run_dir(config, "killed"))
}

/// Removes the agent's state files and its lease file, and returns the failures. The caller must hold the lock.
pub fn remove_all(config: &Config) -> Vec<StoreError> {
    let state_dir = &config.state_dir;
    let failures = [
        agent_state(config).purge(),
        import::purge(config),
        writable_incarnation(config).purge(),
        filtered(config).purge(),
        relaxed(state_dir).purge(),
        commit_delay_floor(config).purge(),
        manual_fence(state_dir).purge(),
        // A leftover rejoin request or clone state would make a future agent discard the data.
        rejoin_request(state_dir).purge(),
        clone_state(state_dir).purge(),
        restore_state::<()>(state_dir).purge(),
        restore_run(state_dir).purge(),
        last_seen(state_dir).purge(),
        started_on(state_dir).purge(),
        channel_options::<()>(state_dir).purge(),
        StateFile::text(RawFile::in_run_dir(config, "lease")).purge(),
        // These two tell an interrupted `init` that the state is another cluster's.
        member(state_dir).purge(),
        home(state_dir).purge(),
        StateFile::text(RawFile::in_state_dir(state_dir, LOCK)).purge(),
    ];
    failures.into_iter().flatten().collect()
}
