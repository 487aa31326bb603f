//! Reads the lease files on this host, which say without ZooKeeper whether its server may be writable.

use std::path::Path;
use std::time::Duration;

use crate::config::Config;
use crate::os::clock;
use crate::os::files::lease_file::{self, LeaseFile};
use crate::os::files::presence;
use mysql_ha_core::fencing::tracking::{FenceProgress, GuardReport};
use mysql_ha_core::model::duration::lasting;
use mysql_ha_core::model::message::Message;

/// Returns how much longer the local lease file allows writes, or `None` if it does not. Needs no ZooKeeper.
pub(crate) fn may_write_for(config: &Config) -> Option<Duration> {
    let path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    let Ok(Some(state)) = lease_file::read(&path) else {
        return None;
    };

    let boot_id = clock::boot_id().ok()?;
    state.left(&boot_id, clock::now())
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
    let Ok(boot_id) = clock::boot_id() else {
        return Vec::new();
    };
    let now = clock::now();

    let mut leases = Vec::new();
    for (path, state) in lease_file::valid_leases(run_dir, &boot_id, now) {
        if let Some(left) = state.left(&boot_id, now)
            && let Some(holder) = path.file_stem()
        {
            leases.push(HostLease {
                of: holder.to_string_lossy().into_owned(),
                pid: state.pid,
                left,
            });
        }
    }
    leases
}

/// Describes the local lease, or why its file cannot be read.
pub(crate) fn describe_lease(config: &Config) -> Message {
    let path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    if let Err(error) = lease_file::read(&path)
        && error.kind() != std::io::ErrorKind::InvalidData
    {
        let why = format!("cannot read the local lease file {}: {error}", path.display());
        return Message::new(why).with_hint("run this command as root");
    }

    if is_being_fenced(config) {
        let text = format!(
            "{}; it is being fenced or is contained, and resumes unless another server is promoted",
            describe(None)
        );
        return Message::new(text).with_hint("restore ZooKeeper, and leave mysqld running");
    }

    describe(may_write_for(config)).into()
}

/// Returns whether the guard reports a fence in progress, as it does throughout a containment.
fn is_being_fenced(config: &Config) -> bool {
    let path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    let Some(line) = presence::line(&path) else {
        return false;
    };
    let Ok(boot_id) = clock::boot_id() else {
        return false;
    };

    let report = GuardReport::parse(&line, &boot_id).fence_report;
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
    use crate::os::files::lease_file::LeaseState;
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
                budget: Duration::from_secs(1),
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
