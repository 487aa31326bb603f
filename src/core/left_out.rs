//! That a server has applied less than it received: remembered until its data are replaced, since no later reading shows it.
//!
//! What a replication filter leaves out is gone from that server for good: its GTID is in `gtid_executed` all the same, so nobody sends it
//! again, and no comparison of GTID sets finds the hole. The filter itself is easily gone: emptied with `CHANGE REPLICATION FILTER`, or by
//! a mere restart of mysqld, which no filter set in that way survives. Seen on real servers: a filter for a minute, an acknowledged write
//! within it, the filter gone, the primary killed, and the server promoted without that write.
//!
//! So a server seen with a filter while its applier runs is noted ([`LeftOut`]): in `state_dir`, for the next process, and in
//! `agents/<name>`, from where an agent whose `state_dir` was lost takes it over as long as its predecessor's record is there
//! ([`taken_over`]). It ends with a copy of another server's data (`rejoin --clone`), with another `server_uuid` (the data folder was set up
//! anew), or when an operator says that the data is whole (`rejoin --data-complete`). It does *not* end when the server holds fewer
//! transactions than before ([`super::holdings`]): `RESET BINARY LOGS AND GTIDS` fills no hole, and an older backup of this server may have it.
//!
//! What is not remembered, and why:
//!
//! - Filters of the binary log (`binlog_ignore_db`): the data is whole, the binary log is not. While they differ they count as
//!   [`super::fitness`] says; a change that is rolled out over all members differs for a while on each, and must not mark them all.
//! - `log_replica_updates` or `log_bin` OFF for a while: the data is whole, and what is not in the binary log stands in `gtid_purged`: whoever
//!   needs it from there is refused with error 1236 and loses nothing silently.
//! - `sql_replica_skip_counter`: refused by MySQL under `gtid_mode=ON`, which the agent requires.
//! - An empty transaction that an operator commits under another's GTID: nothing tells it from a real one.
//!
//! What is not noticed: a filter that came and went between two readings, or while no agent ran.

use super::case::Case;
use super::view::ServerFacts;

/// A server has applied less than it received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeftOut {
    /// Whose data: `server_uuid`.
    pub uuid: String,
    /// Every set of filters that it has applied with, separated by ` | `.
    pub filters: String,
}

impl LeftOut {
    /// What is known after a reading.
    #[must_use]
    pub fn after(known: Option<Self>, facts: &ServerFacts) -> Option<Self> {
        // With the applier stopped a filter has left out nothing yet.
        let applies = facts.channel.as_ref().filter(|channel| channel.sql_running && !channel.filters.is_empty());
        let known = known.filter(|known| known.uuid == facts.server_uuid);
        let Some(current) = applies.map(|channel| channel.filters.join(", ")) else { return known };
        // Keep earlier filters: changing to the cluster's shared filters does not restore what they dropped.
        let filters = match known {
            Some(known) if format!(" | {} | ", known.filters).contains(&format!(" | {current} | ")) => known.filters,
            Some(known) => format!("{} | {current}", known.filters),
            None => current,
        };
        Some(Self { uuid: facts.server_uuid.clone(), filters })
    }

    /// Returns the state after `rejoin --data-complete`: only the filters still in effect are remembered.
    #[must_use]
    pub fn after_data_complete(facts: &ServerFacts) -> Option<Self> {
        let channel = facts.channel.as_ref().filter(|channel| !channel.filters.is_empty())?;
        Some(Self { uuid: facts.server_uuid.clone(), filters: channel.filters.join(", ") })
    }

    /// For the next process.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{} {}", self.uuid, self.filters)
    }

    /// What an earlier process has noted. A note that was cut off by a full disk still says that there was a filter.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        let (uuid, filters) = text.split_once(' ').unwrap_or((text, "unknown"));
        (!uuid.is_empty()).then(|| Self { uuid: uuid.to_owned(), filters: filters.to_owned() })
    }
}

/// What a predecessor has published of our server, for an agent that knows nothing of it: its `state_dir` was lost.
#[must_use]
pub fn taken_over(case: &Case<'_>) -> Option<LeftOut> {
    let record = case.agent(case.me()).filter(|record| record.instance != case.view.own.instance)?;
    let server = record.server.as_ref()?;
    // Of another server's data it ends with the first reading ([`LeftOut::after`]); our first record may be published before that.
    server.left_out.as_ref().map(|filters| LeftOut { uuid: server.server_uuid.clone(), filters: filters.clone() })
}
