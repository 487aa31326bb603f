//! Remembers that a replication filter may have dropped data, because no later reading can show it.
//!
//! A filtered transaction still enters `gtid_executed`, so it is never resent and no GTID comparison finds the gap. The
//! filter itself can vanish: `CHANGE REPLICATION FILTER` clears it, and one set that way does not survive a restart. On
//! real servers, a replica that had a filter for one minute was later promoted without an acknowledged write.
//!
//! A server whose applier runs with a filter is therefore marked ([`FilteredData`]) in `state_dir` and in
//! `agents/<name>`. If `state_dir` is lost, the agent recovers the mark from its predecessor's znode while that exists
//! (`filters::inherited`). `rejoin --clone`, `rejoin --data-complete` or a new `server_uuid` clears the mark. Losing
//! transactions ([`crate::model::high_water_mark`]) does not: the gap survives `RESET BINARY LOGS AND GTIDS`, and may
//! be in an older backup.
//!
//! These do not set the mark:
//!
//! - Binary log filters (`binlog_ignore_db`). The data is complete, and a rolling change must not mark every member.
//!   [`crate::eligibility::problems`] handles them while they differ.
//! - Temporarily disabling `log_replica_updates` or `log_bin`. The data is complete, and the unlogged GTIDs are in
//!   `gtid_purged`, so a replica that needs them gets error 1236.
//! - `sql_replica_skip_counter`. MySQL refuses it with `gtid_mode=ON`, which the agent requires.
//! - An empty transaction that an operator commits to skip a GTID. It cannot be told from a real one.
//!
//! A filter is missed if it exists only between two readings, or only while no agent runs.

use super::facts::ServerFacts;
use super::gtid;

/// Marks a server whose replication filters may have dropped data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilteredData {
    /// The `server_uuid` of the affected data. Empty until the first reading, if the state file was unreadable.
    pub uuid: String,
    /// Every set of filters that it has applied with, separated by ` | `.
    pub filters: String,
}

impl FilteredData {
    /// Returns the mark after the reading `facts`, given the `known` one. `None` means that the server is not marked.
    #[must_use]
    pub(crate) fn after(known: Option<Self>, facts: &ServerFacts) -> Option<Self> {
        // A mark for another `server_uuid` describes data that has been replaced.
        let mut filters = known
            .filter(|mark| mark.uuid.is_empty() || mark.uuid == facts.server_uuid)
            .map(|mark| mark.filters);

        // A filter drops nothing while the applier is stopped.
        if let Some(channel) = &facts.channel
            && channel.sql_running
            && !channel.filters.is_empty()
        {
            filters = Some(Self::add_filter_set(filters, channel.filters.join(", ")));
        }

        filters.map(|filters| Self {
            uuid: facts.server_uuid.clone(),
            filters,
        })
    }

    /// Appends `current` to the `earlier` sets of filters, unless it is one of them. Those are kept, because changing
    /// to the cluster's shared filters does not restore what they dropped.
    fn add_filter_set(earlier: Option<String>, current: String) -> String {
        let Some(earlier) = earlier else {
            return current;
        };

        // With separators on both sides, only a whole set matches.
        let is_listed = format!(" | {earlier} | ").contains(&format!(" | {current} | "));
        if is_listed {
            earlier
        } else {
            format!("{earlier} | {current}")
        }
    }

    /// Returns the state after `rejoin --data-complete`: only the filters still in effect are remembered.
    #[must_use]
    pub fn after_data_complete(facts: &ServerFacts) -> Option<Self> {
        let channel = facts.channel.as_ref().filter(|channel| !channel.filters.is_empty())?;
        Some(Self {
            uuid: facts.server_uuid.clone(),
            filters: channel.filters.join(", "),
        })
    }

    /// Serializes the mark for the state file.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{} {}", self.uuid, self.filters)
    }

    /// Parses the state file, or returns `None` if it does not begin with a UUID. A file that a full disk truncated
    /// after the UUID still marks the server.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (uuid, filters) = text.split_once(' ').unwrap_or((text, "unknown"));
        gtid::is_uuid(uuid).then(|| Self {
            uuid: uuid.to_owned(),
            filters: filters.to_owned(),
        })
    }

    /// Replaces an unreadable mark. The file exists only for a marked server.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            uuid: String::new(),
            filters: "unknown".to_owned(),
        }
    }
}
