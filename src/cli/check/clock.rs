//! Checks clock skew between servers, which distorts the measured replication lag.

use std::time::Duration;

use tokio::task::JoinSet;

use super::report::{LIMIT, Report};
use crate::config::Config;
use crate::local::target::own_target;
use crate::model::facts::ServerFacts;
use crate::model::records::ServerRecord;
use crate::model::snapshot::ClusterSnapshot;
use crate::mysql::connect::{Connection, Target};

/// Warning threshold. Synchronized hosts differ by a few milliseconds.
const MAX_SKEW: Duration = Duration::from_secs(1);

/// Compares clocks with each healthy server. `status` reports the unhealthy ones.
pub(super) async fn clock(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot, facts: &ServerFacts) {
    let own = own_target(config);
    let another = |server: &ServerRecord| server.healthy && server.server_uuid != facts.server_uuid;
    let mut asking = JoinSet::new();
    for agent in snapshot.agents.values().map(|seen| &seen.record) {
        let Ok(other) = own.at(&agent.address) else { continue };
        if agent.server.as_ref().is_some_and(another) {
            let (own, name) = (own.clone(), agent.name.clone());
            asking.spawn(async move { Some((name, compare(&own, &other).await?)) });
        }
    }
    let mut all: Vec<(String, i64)> = asking.join_all().await.into_iter().flatten().collect();
    all.sort();
    report_skew(report, &all);
}

/// Returns how many microseconds `other` is ahead of `own` (negative if behind), or `None` if a query fails.
async fn compare(own: &Target, other: &Target) -> Option<i64> {
    // Connect first. A slow login between the readings would hide the skew.
    let mut own = Connection::open(own, LIMIT).await.ok()?;
    let mut other = Connection::open(other, LIMIT).await.ok()?;
    let (before, theirs, after) = (read(&mut own).await?, read(&mut other).await?, read(&mut own).await?);
    Some(ahead(before, theirs, after))
}

/// A server's clock: UTC, in microseconds.
async fn read(connection: &mut Connection) -> Option<i64> {
    let sql = "SELECT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) AS clock";
    i64::try_from(connection.row(sql, LIMIT).await.ok()?.number("clock")?).ok()
}

/// Returns how far `theirs` lies outside the local readings taken `before` and `after` it.
fn ahead(before: i64, theirs: i64, after: i64) -> i64 {
    // Our clock may have been set back meanwhile.
    theirs - theirs.clamp(before, after.max(before))
}

/// `all` holds each other server's name and offset in microseconds.
fn report_skew(report: &mut Report, all: &[(String, i64)]) {
    if all.is_empty() {
        return;
    }
    let apart = all.iter().map(|(name, ahead)| (name, Duration::from_micros(ahead.unsigned_abs()), *ahead < 0));
    let apart: Vec<String> = apart
        .filter(|(_, by, _)| *by >= MAX_SKEW)
        .map(|(name, by, behind)| {
            format!("{name} is {:.1} s {}", by.as_secs_f64(), if behind { "behind" } else { "ahead" })
        })
        .collect();
    let found = match apart.is_empty() {
        true => format!("the clocks of {} servers agree", all.len() + 1),
        false => format!("clock skew makes replication lag inaccurate: {}", apart.join(", ")),
    };
    let hint = "run chrony or systemd-timesyncd on all hosts, and verify with 'timedatectl'";
    report.should("clock", apart.is_empty(), found, hint);
}

#[cfg(test)]
mod tests {
    use super::super::report::Verdict;
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    #[test]
    fn query_latency_is_not_clock_skew() {
        let (before, after) = (HOUR, HOUR + 4_000_000);
        for theirs in [before, before + 3_000_000, after] {
            assert_eq!(ahead(before, theirs, after), 0, "{theirs}");
        }
        assert_eq!(ahead(before, before - HOUR, after), -HOUR);
        assert_eq!(ahead(before, after + HOUR, after), HOUR);
        assert_eq!(ahead(after, after, before), 0, "ours was set back");
    }

    #[test]
    fn reports_a_skew_of_one_second() {
        let told = |all: &[(&str, i64)]| {
            let all: Vec<(String, i64)> = all.iter().map(|(name, ahead)| ((*name).to_owned(), *ahead)).collect();
            let mut report = Report::default();
            report_skew(&mut report, &all);
            report.findings.pop().map(|finding| (finding.verdict, finding.found))
        };
        assert_eq!(told(&[]), None, "nobody was asked");
        let (verdict, found) = told(&[("db1", -999_999), ("db3", 999_999)]).unwrap();
        assert_eq!((verdict, found.as_str()), (Verdict::Pass, "the clocks of 3 servers agree"));
        let (verdict, found) = told(&[("db1", -HOUR), ("db3", 0), ("db4", 1_000_000)]).unwrap();
        assert_eq!(verdict, Verdict::Warn);
        let named = "db1 is 3600.0 s behind, db4 is 1.0 s ahead";
        assert!(found.contains(named) && !found.contains("db3"), "{found}");
    }
}
