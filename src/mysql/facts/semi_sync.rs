//! Reads the state of the semi-sync plugins.

use std::time::Duration;

use mysql_ha_core::model::facts::{AckCounters, SemiSync, SemiSyncReplica, SemiSyncSource};

use crate::mysql::connection::dialect::SemiSync as Generation;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, Row};
use crate::mysql::replication::semisync::INFINITE_TIMEOUT;

/// Lists the status variables of interest that are neither OFF nor 0, as `name=value`. They share a lookup, because
/// each lookup gathers all status variables.
const STATUSES: &str = "(SELECT GROUP_CONCAT(VARIABLE_NAME, '=', VARIABLE_VALUE) FROM performance_schema.global_status \
     WHERE (VARIABLE_NAME LIKE 'Rpl_semi_sync_%' OR VARIABLE_NAME = 'Performance_schema_thread_instances_lost') \
     AND VARIABLE_VALUE NOT IN ('OFF', '0')) AS statuses";

/// The semi-sync plugins that a server has loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Plugins {
    source: Option<Generation>,
    replica: Option<Generation>,
}

impl Plugins {
    /// Parses a comma-separated list of plugin names.
    pub(super) fn of(names: &str) -> Self {
        Self {
            source: loaded_generation(names, Generation::source),
            replica: loaded_generation(names, Generation::replica),
        }
    }

    pub(super) fn has_both(self) -> bool {
        self.source.is_some() && self.replica.is_some()
    }

    pub(super) async fn read(self, connection: &mut Connection, limit: Duration) -> Result<SemiSync, MysqlError> {
        if self.source.is_none() && self.replica.is_none() {
            return Ok(SemiSync::default());
        }

        let row = connection
            .subqueries(&format!("SELECT {}", self.columns()), limit)
            .await?;
        Ok(self.parse(&row))
    }

    /// Returns the select list. It names the variables, which takes 0.5 ms, against 1.2 ms for a lookup in
    /// performance_schema (9.7, `SHOW PROFILES`).
    pub(super) fn columns(self) -> String {
        let mut columns = vec![STATUSES.to_owned()];
        columns.extend(self.source.map(source_columns));
        columns.extend(self.replica.map(replica_columns));
        columns.join(", ")
    }

    /// Parses a row with [`Self::columns`].
    pub(super) fn parse(self, row: &Row) -> SemiSync {
        SemiSync {
            source: self.source.map(|generation| parse_source_side(row, generation)),
            replica: self.replica.map(|generation| SemiSyncReplica {
                enabled: row.is_on("replica_enabled"),
                active: has_status(row, &format!("{}_status", generation.replica())),
            }),
        }
    }
}

/// Returns whether [`STATUSES`] lists the variable `name`.
pub(super) fn has_status(row: &Row, name: &str) -> bool {
    status(row, name).is_some()
}

/// Returns the value of the variable `name`, if [`STATUSES`] lists it.
fn status(row: &Row, name: &str) -> Option<String> {
    let statuses = row.text_or_empty("statuses");
    let mut pairs = statuses.split(',').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(listed, _)| listed.eq_ignore_ascii_case(name))?;
    Some(value.to_owned())
}

fn parse_counters(row: &Row, generation: Generation) -> AckCounters {
    let counter = |suffix: &str| -> u64 {
        let value = status(row, &format!("{}_{suffix}", generation.source()));
        value.and_then(|value| value.parse().ok()).unwrap_or(0)
    };

    AckCounters {
        commits: counter("yes_tx"),
        waits: counter("tx_waits") + counter("net_waits"),
        switch_offs: counter("no_times"),
        async_commits: counter("no_tx"),
    }
}

/// Parses the source plugin's status and its [`source_columns`].
fn parse_source_side(row: &Row, generation: Generation) -> SemiSyncSource {
    let never_falls_back = row.number("timeout") >= Some(INFINITE_TIMEOUT.into()) && row.is_on("wait_no_replica");
    let waits_before_commit = row.text_or_empty("wait_point") == "AFTER_SYNC";
    let aborts_on_log_error = row.text_or_empty("error_action") == "ABORT_SERVER";

    SemiSyncSource {
        on: row.is_on("source_enabled") && has_status(row, &format!("{}_status", generation.source())),
        count: row.number_as("count").unwrap_or(u32::MAX),
        strict: never_falls_back && waits_before_commit && aborts_on_log_error,
        counters: parse_counters(row, generation),
    }
}

/// Returns the select list for the source plugin's variables.
fn source_columns(generation: Generation) -> String {
    let prefix = generation.source();
    let replica = generation.replica_term();
    format!(
        "@@global.{prefix}_enabled AS source_enabled, @@global.{prefix}_wait_for_{replica}_count AS count, \
         @@global.{prefix}_timeout AS timeout, @@global.{prefix}_wait_no_{replica} AS wait_no_replica, \
         @@global.{prefix}_wait_point AS wait_point, @@global.binlog_error_action AS error_action"
    )
}

fn replica_columns(generation: Generation) -> String {
    format!("@@global.{}_enabled AS replica_enabled", generation.replica())
}

/// Returns the generation whose `plugin_name` is in the comma-separated `plugins`, or `None` if neither is loaded.
fn loaded_generation(plugins: &str, plugin_name: fn(Generation) -> &'static str) -> Option<Generation> {
    [Generation::New, Generation::Old]
        .into_iter()
        .find(|generation| plugins.split(',').any(|plugin| plugin == plugin_name(*generation)))
}
