//! Reads the lease files on this host, which say without ZooKeeper whether its server may be writable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::config::Config;
use crate::os::clock;
use crate::os::files::lease_file::{self, LeaseFile, LeaseState};
use crate::os::files::presence;
use mysql_ha_core::fencing::tracking::{FenceProgress, GuardReport};
use mysql_ha_core::model::duration::lasting;
use mysql_ha_core::model::message::Message;

/// Returns how much longer the local lease file allows writes, or `None` if it does not. Needs no ZooKeeper.
pub(crate) fn may_write_for(config: &Config) -> Option<Duration> {
    let path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    let state = lease_file::read(&path).ok()??;
    state.left(&clock::boot_id().ok()?, clock::now())
}

/// An unexpired lease on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostLease {
    /// The holder, as `<cluster>-<name>`.
    pub of: String,
    /// The agent's process id.
    pub pid: u32,
    /// How much longer its server may be writable.
    pub left: Duration,
}

/// Returns all unexpired leases in `run_dir`. The running agent's name may differ from the configured one.
pub(crate) fn leases_here(run_dir: &Path) -> Vec<HostLease> {
    let (Ok(boot_id), now) = (clock::boot_id(), clock::now()) else {
        return Vec::new();
    };
    let host_lease = |(path, state): (PathBuf, LeaseState)| {
        let remaining = state.left(&boot_id, now)?;
        Some(HostLease {
            of: path.file_stem()?.to_string_lossy().into_owned(),
            pid: state.pid,
            left: remaining,
        })
    };
    lease_file::valid_leases(run_dir, &boot_id, now)
        .into_iter()
        .filter_map(host_lease)
        .collect()
}

/// Describes the local lease, or why its file cannot be read.
pub(crate) fn describe_lease(config: &Config) -> Message {
    let path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    match lease_file::read(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::InvalidData => {
            Message::new(format!("cannot read the local lease file {}: {error}", path.display()))
                .with_hint("run this command as root")
        }
        _ if is_being_fenced(config) => Message::new(format!(
            "{}; it is being fenced or is contained, and resumes unless another server is promoted",
            describe(None)
        ))
        .with_hint("restore ZooKeeper, and leave mysqld running"),
        _ => describe(may_write_for(config)).into(),
    }
}

/// Returns whether the guard reports a fence in progress, as it does throughout a containment.
fn is_being_fenced(config: &Config) -> bool {
    let line = presence::line(&presence::guard_path(&config.run_dir, &config.cluster, &config.name));
    let report = line
        .zip(clock::boot_id().ok())
        .and_then(|(line, boot)| GuardReport::parse(&line, &boot).fence_report);
    report.is_some_and(|report| matches!(report.state, FenceProgress::UnderWay(until) if clock::now() < until))
}

/// Describes how much longer the server may be writable.
pub(crate) fn describe(remaining: Option<Duration>) -> String {
    match remaining {
        Some(remaining) => format!(
            "the local lease allows writes {}; with failover.failsafe, each acknowledged heartbeat extends it",
            lasting(remaining)
        ),
        None => "the local lease does not allow writes on this server".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::time::Moment;

    #[test]
    fn unexpired_lease_from_this_boot_allows_writes() {
        let now = Moment(5_000_000_000);
        let state = |boot_id: &str, until| {
            let boot_id = boot_id.to_owned();
            LeaseState {
                sequence: 1,
                until,
                pid: 1,
                budget: None,
                boot_id,
                instance: "i".into(),
            }
        };
        let in_two = Some(now + Duration::from_secs(2));
        assert_eq!(state("b", in_two).left("b", now), Some(Duration::from_secs(2)));
        for none in [state("another", in_two), state("b", Some(now)), state("b", None)] {
            assert_eq!(none.left("b", now), None, "{none:?}");
        }
    }
}
