//! The read-only report of `promote --dry-run`: sessions that would block a switchover, the expected downtime, and
//! failover readiness.

use std::time::Duration;

use serde::Serialize;

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::connection::LazyConnection;
use crate::mysql::sessions::{blockers, drain};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::HistoryRecord;
use mysql_ha_core::readiness::Forecast;

/// Timeout for each query on the primary.
const LIMIT: Duration = Duration::from_secs(3);

/// The dry-run report: `foresight` in `promote --dry-run --json`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct DryRunReport {
    /// Sessions that would block `super_read_only` on the primary. `None` if unknown.
    pub held_up_by: Option<Vec<String>>,
    /// Why the sessions could not be queried.
    pub not_asked: Option<Message>,
    /// What a drain would wait for. `None` if the sessions were not queried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainForecast>,
    /// Maximum milliseconds until an unresponsive agent's lease expires. `None` while that agent responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_left_ms: Option<u64>,
    /// The duration of earlier role changes of this kind, if any. It adds to `lease_left_ms`.
    pub expected_gap: Option<Downtime>,
    /// What would happen if the primary failed now.
    pub failover: Forecast,
}

/// What a switchover would wait for before it disables writes.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DrainForecast {
    /// The number of client transactions that are open now.
    OpenTransactions(usize),
    /// Why they cannot be listed.
    Unknown(Message),
}

impl DrainForecast {
    /// Returns the report's line about the drain on the primary `from`.
    fn describe(&self, from: &str) -> String {
        match self {
            Self::OpenTransactions(0) => format!("drain: no transaction is open on {from}"),
            Self::OpenTransactions(count) => {
                format!("drain: would wait up to switchover.drain_timeout for {count} open transaction(s) on {from}")
            }
            Self::Unknown(why) => format!("drain: cannot list open transactions on {from}: {why}"),
        }
    }
}

/// How long the cluster had no writable primary during the role changes in `history`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Downtime {
    /// The number of role changes in the sample.
    pub changes: usize,
    /// The median in milliseconds.
    pub median_ms: f64,
    /// The maximum in milliseconds.
    pub longest_ms: f64,
    /// True for switchovers, measured from read-only. False for failovers, measured from detection.
    pub planned: bool,
}

impl Downtime {
    /// Summarizes the switchovers (`planned`) or failovers in `history`, if there are any.
    pub(crate) fn of(history: &[HistoryRecord], planned: bool) -> Option<Self> {
        let mut durations = Vec::new();
        for record in history {
            let is_same_kind = if planned {
                record.cause == Reason::Switchover
            } else {
                record.cause.is_failover()
            };
            if is_same_kind {
                durations.push(record.phases.total());
            }
        }
        if durations.is_empty() {
            return None;
        }

        durations.sort_by(f64::total_cmp);
        let last = durations.len() - 1;
        Some(Self {
            changes: durations.len(),
            median_ms: durations[last / 2],
            longest_ms: durations[last],
            planned,
        })
    }

    fn describe(&self) -> String {
        let kind = if self.planned { "switchover" } else { "failover" };
        if self.changes == 1 {
            return format!("{:.0} ms (based on the last {kind})", self.median_ms);
        }
        format!(
            "{:.0} ms (median of the last {} {kind}s, maximum {:.0} ms)",
            self.median_ms, self.changes, self.longest_ms
        )
    }
}

/// Lists the blocking sessions on the primary at `address`, and counts its open transactions.
///
/// # Errors
/// No account is configured, or the query fails.
pub(super) async fn sessions(config: &Config, address: &str) -> Result<(Vec<String>, DrainForecast), Message> {
    if !config.names_server() {
        return Err("mysql.user is not configured on this host".into());
    }

    let mut conn = LazyConnection::new(own_target(config).at(address)?);
    let blocking = blockers::long_blockers(&mut conn, LIMIT).await?;
    let drain = match drain::count_open(&mut conn, LIMIT).await {
        Ok(count) => DrainForecast::OpenTransactions(count),
        Err(error) => DrainForecast::Unknown(error.into()),
    };

    let descriptions = blocking.iter().map(blockers::Session::describe_with_duration).collect();
    Ok((descriptions, drain))
}

impl DryRunReport {
    /// Renders the report. `from` is the primary, if any.
    pub(crate) fn text(&self, from: Option<&str>) -> String {
        let from = from.unwrap_or("the primary");

        let mut lines = self.describe_blockers(from);
        if let Some(drain) = &self.drain {
            lines.push(drain.describe(from));
        }

        let would_drain = matches!(self.drain, Some(DrainForecast::OpenTransactions(1..)));
        let drain = if would_drain { ", plus the drain" } else { "" };
        lines.push(format!("expected downtime: {}{drain}", self.describe_downtime(from)));

        lines.push(self.describe_readiness(from));
        if self.failover.may_be_slow() {
            lines.push(self.failover.describe_estimate());
        }

        lines.join("\n") + "\n"
    }

    /// Returns the lines about blocking sessions on the primary `from`. There are none without a healthy primary.
    fn describe_blockers(&self, from: &str) -> Vec<String> {
        let mut lines = Vec::new();

        if let Some(sessions) = &self.held_up_by {
            if sessions.is_empty() {
                lines.push(format!("no session would block super_read_only on {from}"));
            }
            for session in sessions {
                lines.push(format!("would block super_read_only on {from}: {session}"));
            }
        } else if let Some(why) = &self.not_asked {
            lines.push(format!("cannot check for blocking sessions on {from}: {why}"));
        }

        lines
    }

    /// Estimates the downtime from earlier role changes, plus any wait for the lease of the primary `from`.
    fn describe_downtime(&self, from: &str) -> String {
        let earlier = match &self.expected_gap {
            Some(downtime) => downtime.describe(),
            None => "unknown (no comparable role change in the history)".to_owned(),
        };

        match self.lease_left_ms {
            None | Some(0) => earlier,
            Some(ms) => {
                let left = ms.div_ceil(1000);
                format!("up to {left} s until the lease of {from} expires (agent unresponsive), plus {earlier}")
            }
        }
    }

    /// Says whether an automatic failover would succeed.
    fn describe_readiness(&self, from: &str) -> String {
        // Sessions are queried only on a healthy primary.
        let has_primary = self.held_up_by.is_some() || self.not_asked.is_some();
        let label = if has_primary {
            format!("failover if {from} fails now")
        } else {
            "automatic failover".to_owned()
        };

        let verdict = if self.failover.ready { "ready" } else { "NOT READY" };
        format!("{label}: {verdict}: {}", self.failover.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::gtid::GtidSet;
    use mysql_ha_core::model::records::Phases;
    use mysql_ha_core::model::time::Wall;

    fn took(cause: Reason, ms: f64) -> HistoryRecord {
        HistoryRecord {
            epoch: 2,
            at: Wall::default(),
            cause,
            from: None,
            to: "db2".into(),
            phases: Phases {
                elected: ms,
                ..Phases::default()
            },
            received: GtidSet::new(),
            executed: GtidSet::new(),
            lost: GtidSet::new(),
            writes_stopped_ms: None,
            asked_by: None,
            drain: None,
        }
    }

    #[test]
    fn downtime_is_estimated_from_role_changes_of_the_same_kind() {
        let history = [
            took(Reason::Switchover, 93.0),
            took(Reason::MysqlDown, 148.0),
            took(Reason::Switchover, 40.0),
            took(Reason::Switchover, 52.0),
            took(Reason::Forced, 9_000.0),
        ];
        let planned = Downtime::of(&history, true).unwrap();
        assert_eq!(
            planned.describe(),
            "52 ms (median of the last 3 switchovers, maximum 93 ms)"
        );
        let failover = Downtime::of(&history, false).unwrap();
        assert_eq!(failover.describe(), "148 ms (based on the last failover)");
        assert_eq!(Downtime::of(&[], true), None);
    }

    fn ready_forecast() -> Forecast {
        Forecast {
            ready: true,
            reason: "ready",
            text: "db2 would".into(),
            would_be_lost: Some(0),
            estimated_ms: Some(0),
        }
    }

    #[test]
    fn renders_the_dry_run_report() {
        let failover = ready_forecast();
        let mut dry_run_report = DryRunReport {
            held_up_by: Some(vec!["session 7".into()]),
            not_asked: None,
            drain: Some(DrainForecast::OpenTransactions(2)),
            lease_left_ms: None,
            expected_gap: None,
            failover,
        };
        let text = dry_run_report.text(Some("db1"));
        let expected = "would block super_read_only on db1: session 7\n\
                        drain: would wait up to switchover.drain_timeout for 2 open transaction(s) on db1\n\
                        expected downtime: unknown (no comparable role change in the history), plus the drain\n\
                        failover if db1 fails now: ready: db2 would\n";
        assert_eq!(text, expected);
        dry_run_report.held_up_by = Some(Vec::new());
        assert!(
            dry_run_report
                .text(Some("db1"))
                .starts_with("no session would block super_read_only on db1\n")
        );
        dry_run_report.held_up_by = None;
        dry_run_report.not_asked = Some("no route".into());
        assert!(
            dry_run_report
                .text(Some("db1"))
                .contains("blocking sessions on db1: no route")
        );
        dry_run_report.not_asked = None;
        assert!(dry_run_report.text(Some("db1")).contains("\nautomatic failover: ready"));
    }

    #[test]
    fn remaining_lease_is_shown_before_the_failover() {
        let failover = ready_forecast();
        let expected_gap = Downtime::of(&[took(Reason::AgentLost, 148.0)], false);
        let gap = |lease_left_ms| {
            let failover = failover.clone();
            let report = DryRunReport {
                held_up_by: None,
                not_asked: None,
                drain: None,
                lease_left_ms,
                expected_gap,
                failover,
            };
            report.text(Some("db1")).lines().next().unwrap().to_owned()
        };
        let then = "148 ms (based on the last failover)";
        assert_eq!(
            gap(Some(7_400)),
            format!("expected downtime: up to 8 s until the lease of db1 expires (agent unresponsive), plus {then}")
        );
        assert_eq!(gap(Some(0)), format!("expected downtime: {then}"));
    }

    #[tokio::test]
    async fn primary_is_not_queried_without_an_account() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("agent.yaml");
        std::fs::write(&file, "cluster: orders\nzookeeper: {hosts: ['zk1:2181']}\n").unwrap();
        let config = crate::config::load_as(&file, crate::config::Program::Client).unwrap();
        let result = sessions(&config, "127.0.0.1:1").await;
        assert_eq!(result, Err("mysql.user is not configured on this host".into()));
    }
}
