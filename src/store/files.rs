//! Declares every state file. Other versions read these files during a rolling upgrade, so names and formats must not
//! change. Add a new file of the agent to [`remove_all`] too.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::StoreError;
use super::file::Durability::{self, Synced, Unsynced};
use super::file::{Decode, Encode, RawFile, StateFile, to_json};
use super::formats::{FenceState, InBoot, Killed, Member, decode_epoch, decode_term, encode_epoch};
use crate::config::Config;
use crate::core::eligibility::policy::WritableEpoch;
use crate::core::recovery::rewind::{LastSeen, StartedOn};
use crate::model::action::Demotion;
use crate::model::filtered::FilteredData;
use crate::model::high_water_mark::HighWaterMark;
use crate::model::rejoin::{CloneRecord, RejoinRequest};
use crate::model::unit::Termination;

/// The file that [`super::StateDir`] locks. It contains the holder's pid.
pub(super) const LOCK: &str = "lock";

const CLONE_HINT: &str = "run 'mysql-ha-agent rejoin --clone' on this host";

/// A text file in `state_dir` with a journal in `run_dir`.
fn journaled<T>(
    config: &Config,
    name: &str,
    durability: Durability,
    encode: Encode<T>,
    decode: Decode<T>,
) -> StateFile<T> {
    let journal = RawFile::in_run_dir(config, &format!("{name}.pending"), Unsynced);
    StateFile::text(RawFile::in_state_dir(&config.state_dir, name, durability), encode, decode).with_journal(journal)
}

/// Tells a restarted agent that it, not an operator, made the server read-only.
pub fn fenced(config: &Config) -> StateFile<FenceState> {
    journaled(config, "fenced", Unsynced, FenceState::encode, FenceState::decode)
}

/// The mysqld incarnation on which writes were enabled. Lets a restarted agent detect a mysqld restart.
pub fn writable_incarnation(config: &Config) -> StateFile<String> {
    journaled(config, "opened", Unsynced, String::clone, |text| Some(text.to_owned()))
}

/// The start of `failover.cooldown`.
pub fn epoch(config: &Config) -> StateFile<InBoot<WritableEpoch>> {
    journaled(config, "epoch", Unsynced, encode_epoch, decode_epoch)
}

/// The mysqld incarnation that a fence or clone terminated ([`crate::model::unit`]).
pub fn ended(config: &Config) -> StateFile<Termination> {
    journaled(config, "ended", Unsynced, Termination::text, Termination::parse)
}

/// The epoch for which `post_promote` has run but `post_demote` has not.
pub fn term(config: &Config) -> StateFile<InBoot<u64>> {
    journaled(config, "term", Unsynced, |term| format!("{} {}", term.boot_id, term.value), decode_term)
}

/// The switchover attempt for which `switchover_aborted` may have to run. A proxy stays drained through a reboot.
pub fn demotion(config: &Config) -> StateFile<Demotion> {
    journaled(config, "demotion", Synced, to_json, |text| serde_json::from_str(text).ok())
}

/// The replicas for which the ack count is raised, one per line ([`crate::core::durability::unmanaged`]).
pub fn unmanaged_replicas(config: &Config) -> StateFile<String> {
    journaled(config, "unmanaged_replicas", Unsynced, String::clone, |text| Some(text.to_owned()))
}

/// The GTID high-water mark ([`crate::model::high_water_mark`]).
pub fn high_water(config: &Config) -> StateFile<HighWaterMark> {
    journaled(config, "holdings", Synced, HighWaterMark::text, HighWaterMark::parse)
}

/// Records that replication filters skipped received changes ([`crate::model::filtered`]).
pub fn filtered(config: &Config) -> StateFile<FilteredData> {
    journaled(config, "left_out", Synced, FilteredData::text, FilteredData::parse)
}

/// The `server_uuid` whose applier has an `UNTIL` condition.
pub fn until(config: &Config) -> StateFile<String> {
    journaled(config, "until", Synced, String::clone, |text| Some(text.to_owned()))
}

/// The boot in which log flushing was relaxed ([`crate::core::flushing`]). A reboot would lose a journal.
pub fn relaxed(state_dir: &Path) -> StateFile<String> {
    StateFile::text(RawFile::in_state_dir(state_dir, "relaxed", Synced), String::clone, |text| Some(text.to_owned()))
}

/// The operator's `binlog_group_commit_sync_delay`, in microseconds. Exists once flow control has acted in this boot.
pub fn commit_delay_floor(config: &Config) -> StateFile<u64> {
    StateFile::json(RawFile::in_run_dir(config, "commit_delay.floor", Unsynced)).with_hint("remove the file")
}

/// Tells the guard and a restarted agent that the server is managed, even if ZooKeeper is unavailable.
pub fn member(state_dir: &Path) -> StateFile<Member> {
    StateFile::json(RawFile::in_state_dir(state_dir, "member.json", Synced))
        .with_hint("remove the file to have this server adopted again")
}

/// While this file exists, the agent does not enable writes. `fence` creates it before touching the server.
pub fn manual_fence(state_dir: &Path) -> StateFile<()> {
    let raw = RawFile::in_state_dir(state_dir, "fenced_by_hand", Synced).creating_directory();
    StateFile::text(
        raw,
        |()| "set by 'mysql-ha-agent fence', removed by 'mysql-ha-agent unfence'\n".into(),
        |_| Some(()),
    )
}

/// The pending request of the `rejoin` subcommand. The agent removes it when it is finished.
pub fn rejoin_request(state_dir: &Path) -> StateFile<RejoinRequest> {
    StateFile::json(RawFile::in_state_dir(state_dir, "rejoin.json", Synced)).with_hint(CLONE_HINT)
}

/// A clone that has started but not finished.
pub fn clone_state(state_dir: &Path) -> StateFile<CloneRecord> {
    StateFile::json(RawFile::in_state_dir(state_dir, "copy.json", Synced)).with_hint(CLONE_HINT)
}

/// What `prestart` needs to know about a server that is down.
pub fn last_seen(state_dir: &Path) -> StateFile<LastSeen> {
    StateFile::json(RawFile::in_state_dir(state_dir, "server.json", Synced))
}

/// The newest binlog when `prestart` last let mysqld start. mysqld may have committed the transactions in it.
pub fn started_on(state_dir: &Path) -> StateFile<StartedOn> {
    let raw = RawFile::in_state_dir(state_dir, "started_on", Synced).creating_directory();
    // Earlier versions stored only the absolute path.
    let decode = |text: &str| match text.starts_with('/') {
        true => Some(StartedOn { path: text.to_owned(), id: None }),
        false => serde_json::from_str(text).ok(),
    };
    StateFile::text(raw, to_json, decode)
}

/// The channel options while the server has no channel. `T` is private to [`crate::mysql`], which uses this module.
pub fn channel_options<T: Serialize + DeserializeOwned>(state_dir: &Path) -> StateFile<T> {
    StateFile::json(RawFile::in_state_dir(state_dir, "channel.json", Synced))
}

/// The router's topology cache. `T` is the client library's `LastTopology`, which the store must not depend on.
pub fn topology_cache<T: Serialize + DeserializeOwned>(state_dir: &Path) -> StateFile<T> {
    StateFile::json(RawFile::in_state_dir(state_dir, "topology.json", Synced))
}

/// See [`super::ExitRecord`].
pub(super) fn killed(config: &Config) -> StateFile<Killed> {
    StateFile::json(RawFile::in_run_dir(config, "killed", Synced))
}

/// Removes the agent's state files and its lease file, and returns the failures. The caller must hold the lock.
pub fn remove_all(config: &Config) -> Vec<StoreError> {
    let state_dir = &config.state_dir;
    let files = [
        fenced(config).into_raw(),
        writable_incarnation(config).into_raw(),
        epoch(config).into_raw(),
        ended(config).into_raw(),
        term(config).into_raw(),
        demotion(config).into_raw(),
        unmanaged_replicas(config).into_raw(),
        high_water(config).into_raw(),
        filtered(config).into_raw(),
        until(config).into_raw(),
        relaxed(state_dir).into_raw(),
        commit_delay_floor(config).into_raw(),
        member(state_dir).into_raw(),
        manual_fence(state_dir).into_raw(),
        // A leftover rejoin request or clone state would make a future agent discard the data.
        rejoin_request(state_dir).into_raw(),
        clone_state(state_dir).into_raw(),
        last_seen(state_dir).into_raw(),
        started_on(state_dir).into_raw(),
        channel_options::<()>(state_dir).into_raw(),
        vec![RawFile::in_run_dir(config, "lease", Unsynced), RawFile::in_state_dir(state_dir, LOCK, Unsynced)],
    ];
    let files = files.into_iter().flatten().flat_map(|file| [file.temporary(), file]);
    files.filter_map(|file| file.remove().err()).collect()
}
