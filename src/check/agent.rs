//! Whether this host's agent is running.

use super::report::{Report, Verdict};
use crate::config::Config;
use crate::os::clock;
use crate::os::files::lease_file::LeaseFile;
use crate::os::files::presence;
use crate::store;
use mysql_ha_core::model::format;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Checks that the agent is running. Without a `snapshot` from ZooKeeper, the rule can fail but not pass.
pub(super) fn agent(config: &Config, report: &mut Report, snapshot: Option<&ClusterSnapshot>) {
    match problem(config, snapshot) {
        Some(problem) => report.found("agent", Verdict::Fail, problem),
        None if snapshot.is_some() => report.pass("agent", "the agent is running"),
        None => {}
    }
}

/// Returns why the agent does not count as running, or `None` if nothing suggests that.
///
/// Looks at both its process and its record in ZooKeeper. The record outlives a killed agent, and the process of a hung
/// one still exists.
pub(crate) fn problem(config: &Config, snapshot: Option<&ClusterSnapshot>) -> Option<Message> {
    if let Some(why) = snapshot.and_then(|snapshot| format::why_unsupported(snapshot, &config.name)) {
        return Some(why);
    }

    let process = find_process(config);
    let is_unregistered = snapshot.is_some_and(|snapshot| !is_registered(config, snapshot));

    let problem = if process == Process::Running && is_unregistered {
        "the agent has a process, but is not registered in ZooKeeper"
    } else if process == Process::Gone || is_unregistered {
        "the agent is not running"
    } else {
        return None;
    };
    Some(Message::new(problem).with_hint(store::platform(config).hint(Remedy::RestartAgent)))
}

/// Returns whether ZooKeeper has a record of this agent from the host's current boot.
fn is_registered(config: &Config, snapshot: &ClusterSnapshot) -> bool {
    let Some(agent) = snapshot.agents.get(&config.name) else {
        return false;
    };
    clock::boot_id().is_ok_and(|boot_id| boot_id == agent.record.boot_id)
}

/// What is known about the agent's process.
#[derive(PartialEq, Eq)]
enum Process {
    Running,
    Gone,
    /// The agent has never run, or this user cannot read `state_dir`.
    Unknown,
}

/// Looks for the agent's process. Does not try to lock `state_dir`, which would make a starting agent exit.
fn find_process(config: &Config) -> Process {
    let Some(pid) = store::lock_holder(&config.state_dir) else {
        return Process::Unknown;
    };

    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    if command_line.split('\0').any(|argument| argument == "run") {
        return Process::Running;
    }

    // An agent cannot record its pid on a read-only disk, but it still holds the lease file.
    let lease_file = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    match presence::holder(&lease_file) {
        Some(_) => Process::Running,
        None => Process::Gone,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::switched;

    #[test]
    fn a_record_does_not_hide_a_dead_process() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = crate::config::tests::config_with("");
        (config.name, config.state_dir, config.run_dir) = ("db1".into(), dir.path().into(), dir.path().into());
        let mut cluster = switched("following");
        assert!(
            problem(&config, Some(&cluster)).is_some(),
            "the record is from another boot"
        );
        cluster.agents.get_mut("db1").unwrap().record.boot_id = clock::boot_id().unwrap();
        assert_eq!(problem(&config, Some(&cluster)), None);
        assert!(problem(&config, Some(&ClusterSnapshot::default())).is_some());
        // Above the kernel's limit.
        std::fs::write(dir.path().join("lock"), "99999999").unwrap();
        for snapshot in [Some(&cluster), None] {
            assert!(
                problem(&config, snapshot)
                    .unwrap()
                    .text()
                    .starts_with("the agent is not running")
            );
        }
    }
}
