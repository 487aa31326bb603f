//! Whether this host's agent is running.

use super::report::{Report, Verdict};
use crate::config::Config;
use crate::os::clock;
use crate::os::files::lease_file::LeaseFile;
use crate::os::files::presence;
use crate::store;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

pub(super) fn agent(config: &Config, report: &mut Report, snapshot: Option<&ClusterSnapshot>) {
    match problem(config, snapshot) {
        Some(problem) => report.found("agent", Verdict::Fail, problem),
        None if snapshot.is_some() => report.pass("agent", "the agent is running"),
        None => {}
    }
}

/// Returns why the agent does not count as running. Neither source is enough alone: the record in
/// ZooKeeper outlives a killed agent, and the process of a hung one still exists.
pub(crate) fn problem(config: &Config, snapshot: Option<&ClusterSnapshot>) -> Option<Message> {
    let is_registered = |snapshot: &ClusterSnapshot| {
        let agent = snapshot.agents.get(&config.name);
        agent.is_some_and(|agent| clock::boot_id().is_ok_and(|id| id == agent.record.boot_id))
    };
    let problem = match (has_process(config), snapshot.map(is_registered)) {
        (Some(true), Some(false)) => "the agent has a process, but is not registered in ZooKeeper",
        (Some(false), _) | (None, Some(false)) => "the agent is not running",
        _ => return None,
    };
    Some(Message::new(problem).with_hint("read journalctl -u 'mysql-ha-agent*', then start or restart the agent"))
}

/// Returns `None` if the agent has never run, or this user cannot read `state_dir`. Does not try that directory's
/// lock, which would make a starting agent exit.
fn has_process(config: &Config) -> Option<bool> {
    let pid = store::lock_holder(&config.state_dir)?;
    let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    // An agent cannot record its pid on a read-only disk.
    let lease_file = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
    Some(line.split('\0').any(|argument| argument == "run") || presence::holder(&lease_file).is_some())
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
