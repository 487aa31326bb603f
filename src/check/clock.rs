//! Checks clock skew between servers, which distorts the measured replication lag.

use std::time::Duration;

use futures_util::future::join_all;

use super::report::{QUERY_TIMEOUT, Report};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::connection::Connection;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::ServerRecord;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Warning threshold. Synchronized hosts differ by a few milliseconds.
const MAX_SKEW: Duration = Duration::from_secs(1);

/// Compares clocks with each healthy server. `status` reports the unhealthy ones.
pub(super) async fn clock(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot, facts: &ServerFacts) {
    let is_peer = |server: &ServerRecord| server.healthy && server.server_uuid != facts.server_uuid;
    let agents = snapshot.agents.values().map(|node| &node.record);
    let peers = agents.filter(|agent| agent.server.as_ref().is_some_and(is_peer));

    let requests = peers.map(|peer| async move {
        let offset = measure_offset(config, &peer.address).await?;
        Some((peer.name.clone(), offset))
    });
    let offsets: Vec<(String, i64)> = join_all(requests).await.into_iter().flatten().collect();
    report_skew(report, &offsets);
}

/// Returns how many microseconds the server at `address` is ahead (negative if behind), or `None` if a query fails.
async fn measure_offset(config: &Config, address: &str) -> Option<i64> {
    // Connect first. A slow login between the readings would hide the skew.
    let mut local = Connection::open(&own_target(config), QUERY_TIMEOUT).await.ok()?;
    let other_target = own_target(config).at(address).ok()?;
    let mut other = Connection::open(&other_target, QUERY_TIMEOUT).await.ok()?;

    let before = read_clock(&mut local).await?;
    let remote = read_clock(&mut other).await?;
    let after = read_clock(&mut local).await?;
    Some(offset(before, remote, after))
}

/// Returns a server's time in microseconds since the Unix epoch, or `None` if the query fails.
async fn read_clock(connection: &mut Connection) -> Option<i64> {
    let sql = "SELECT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) AS clock";
    let row = connection.row(sql, QUERY_TIMEOUT).await.ok()?;
    i64::try_from(row.number("clock")?).ok()
}

/// Returns how far `remote` lies outside the local readings taken `before` and `after` it.
fn offset(before: i64, remote: i64, after: i64) -> i64 {
    // Our clock may have been set back meanwhile.
    remote - remote.clamp(before, after.max(before))
}

/// Warns about clocks that differ from ours. `offsets` holds each other server's name and offset in microseconds.
fn report_skew(report: &mut Report, offsets: &[(String, i64)]) {
    if offsets.is_empty() {
        return;
    }

    let mut skewed = Vec::new();
    for (name, ahead) in offsets {
        let skew = Duration::from_micros(ahead.unsigned_abs());
        if skew >= MAX_SKEW {
            let direction = if *ahead < 0 { "behind" } else { "ahead" };
            skewed.push(format!("{name} is {:.1} s {direction}", skew.as_secs_f64()));
        }
    }
    if skewed.is_empty() {
        return report.pass("clock", format!("the clocks of {} servers agree", offsets.len() + 1));
    }

    let message = format!("clock skew makes replication lag inaccurate: {}", skewed.join(", "));
    let hint = "run chrony or systemd-timesyncd on all hosts, and verify with 'timedatectl'";
    report.warn("clock", message, hint);
}

#[cfg(test)]
mod tests {
    use super::super::report::Verdict;
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    #[test]
    fn query_latency_is_not_clock_skew() {
        let (before, after) = (HOUR, HOUR + 4_000_000);
        for remote in [before, before + 3_000_000, after] {
            assert_eq!(offset(before, remote, after), 0, "{remote}");
        }
        assert_eq!(offset(before, before - HOUR, after), -HOUR);
        assert_eq!(offset(before, after + HOUR, after), HOUR);
        assert_eq!(offset(after, after, before), 0, "the local clock was set back");
    }

    #[test]
    fn reports_a_skew_of_one_second() {
        let finding_for = |offsets: &[(&str, i64)]| {
            let offsets: Vec<(String, i64)> = offsets
                .iter()
                .map(|(name, ahead)| ((*name).to_owned(), *ahead))
                .collect();
            let mut report = Report::default();
            report_skew(&mut report, &offsets);
            report
                .findings
                .pop()
                .map(|finding| (finding.verdict, finding.message.to_string()))
        };
        assert_eq!(finding_for(&[]), None, "no other servers");
        let (verdict, message) = finding_for(&[("db1", -999_999), ("db3", 999_999)]).unwrap();
        assert_eq!(
            (verdict, message.as_str()),
            (Verdict::Pass, "the clocks of 3 servers agree")
        );
        let (verdict, message) = finding_for(&[("db1", -HOUR), ("db3", 0), ("db4", 1_000_000)]).unwrap();
        assert_eq!(verdict, Verdict::Warn);
        let expected = "db1 is 3600.0 s behind, db4 is 1.0 s ahead";
        assert!(message.contains(expected) && !message.contains("db3"), "{message}");
    }
}
