//! What the hosts logged during a write gap.

use std::time::{Duration, Instant, SystemTime};

use support::{Cluster, ClusterOptions, Gap, Kind, Outcome, Written};

/// How much is shown before and after the gap.
const MARGIN: Duration = Duration::from_millis(20);

/// Makes the agents log the duration of each step, and mysqld its replication threads' progress.
pub(crate) fn verbose(mut options: ClusterOptions) -> ClusterOptions {
    options.mysqld.push("--log-error-verbosity=3".into());
    options.set("*", "log.level", "debug")
}

/// Prints the logs of the agents and servers, and the writes that were not refused, in ms from the gap's start.
pub(crate) fn print(cluster: &Cluster, written: &Written, gap: Gap) {
    let start = SystemTime::now() - gap.from.elapsed();
    let offset = |at: Instant| ms(at.saturating_duration_since(gap.from)) - ms(gap.from.saturating_duration_since(at));
    let mut events: Vec<(f64, String)> = Vec::new();
    for host in &cluster.hosts {
        for (kind, label) in [(Kind::Agent, "agent "), (Kind::Mysqld, "mysqld")] {
            let log = std::fs::read(host.log(kind)).unwrap_or_default();
            events.extend(String::from_utf8_lossy(&log).lines().filter_map(|line| {
                let (at, text) = line.split_once(' ')?;
                let at = SystemTime::try_from(at.parse::<jiff::Timestamp>().ok()?).ok()?;
                Some((
                    ms_between(start, at),
                    format!("{} {label} {}", host.name, text.trim_start()),
                ))
            }));
        }
    }
    for (id, write) in &written.writes {
        let text = |outcome: &str| format!("{} client write {id} {outcome}", write.host);
        match write.outcome {
            Outcome::Acknowledged(at) => {
                events.push((
                    offset(at),
                    text(&format!("acknowledged after {:.1} ms", ms(at - write.sent))),
                ));
            }
            Outcome::Unknown => events.push((offset(write.sent), text("sent, with an unknown outcome"))),
            Outcome::Failed => {}
        }
    }
    events.retain(|(at, _)| (-ms(MARGIN)..=ms(gap.length() + MARGIN)).contains(at));
    events.sort_by(|one, other| one.0.total_cmp(&other.0));
    eprintln!("---- a gap of {:.1} ms", ms(gap.length()));
    for (at, text) in events {
        eprintln!("{at:8.1} {text}");
    }
}

pub(crate) fn ms(length: Duration) -> f64 {
    length.as_secs_f64() * 1000.0
}

/// Negative if `to` is the earlier one.
pub(crate) fn ms_between(from: SystemTime, to: SystemTime) -> f64 {
    to.duration_since(from).map_or_else(|error| -ms(error.duration()), ms)
}
