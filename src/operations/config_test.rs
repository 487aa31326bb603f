//! `config test`: checks that the agent and the guard can restart with a configuration.
//!
//! The package runs it during an upgrade, because a failed restart would leave the primary unmanaged.

use crate::agent::run::observed_primary;
use crate::config::Config;
use crate::local_server::directories::trusted_directories;
use crate::local_server::mysqld;
use crate::operations::{local_lease, session};
use crate::os::runtime::exit::{SubcommandError, refused};
use crate::store;
use mysql_ha_core::admission::{Admission, Verdict};
use mysql_ha_core::model::format;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Returns success, or exit code 5 and the reason why a restart would fail.
pub(crate) fn would_start(config: &Config) -> Result<String, SubcommandError> {
    trusted_directories(config)?;
    mysqld::check_process(config)?;

    // The running agent already has the lock file open, so only a new process would hit this error.
    store::check_lock_file(&config.state_dir).map_err(refused)?;

    let agent_id = format!("{}-{}", config.cluster, config.name);
    let agent_pid = store::lock_holder(&config.state_dir);
    for lease in local_lease::leases_here(&config.run_dir) {
        if lease.of == agent_id && config.failover.mode == Mode::Observe {
            return Err(refused(observed_primary()));
        }

        let is_renamed = lease.of != agent_id && Some(lease.pid) == agent_pid;
        if is_renamed {
            let why = Message::new(format!(
                "cannot rename the primary's agent from {} to {agent_id} while it holds the lease",
                lease.of
            ))
            .with_hint("restore `cluster` and `name` in the configuration");
            return Err(refused(why));
        }
    }

    Ok("the agent and the guard can start with this configuration\n".to_owned())
}

/// Fails with exit code 5 if an agent at either site is too old, or if a pair would stop degrading unasked. Fails with
/// 3 if our own ZooKeeper is unreachable.
pub(crate) async fn would_be_admitted(config: &Config) -> Result<(), SubcommandError> {
    let own = session::open_as_is(config).await?.now();
    check_degrading(config, &own).map_err(refused)?;
    if format::has_admitted(&own, &config.name) {
        return Ok(());
    }

    let link = own.topology.record().and_then(|topology| topology.link.as_ref());
    let mut other = None;
    if let Some(Remote::Cluster { name, zookeeper }) = link.map(|link| &link.remote)
        && let Ok(tree) = session::open_as_is(&config.of_cluster(name, zookeeper)).await
    {
        other = Some(tree.now());
    }

    match Admission::default().observe(&own, other.as_deref()) {
        Verdict::Admit => Ok(()),
        Verdict::Wait(why) | Verdict::Refuse(why) => Err(refused(why)),
    }
}

/// Checks that a pair whose running agent degrades has chosen what the next one does.
fn check_degrading(config: &Config, snapshot: &ClusterSnapshot) -> Result<(), Message> {
    let (Some(topology), Some(agent)) = (snapshot.topology.record(), snapshot.agents.get(&config.name)) else {
        return Ok(());
    };
    if agent.record.never_degrades {
        return Ok(());
    }

    let voters = topology.members.values().filter(|member| !member.non_sync).count();
    config.check_degrading_is_chosen(
        voters.saturating_sub(1),
        "in agent.yaml on each host, degrade.allow_times: ",
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::os::clock;
    use crate::os::files::lease_file::LeaseFile;
    use crate::os::runtime::exit::Exit;

    /// The test process acts as the primary's agent.
    #[test]
    fn reports_a_primary_that_the_agent_would_refuse() {
        let directory = tempfile::tempdir().unwrap();
        let (run_dir, state_dir) = (directory.path().join("run"), directory.path().join("state"));
        let read = |more: &str| {
            let file = directory.path().join("agent.yaml");
            let text = format!(
                "cluster: orders\nname: db1\nzookeeper: {{hosts: ['zk1:2181']}}\nrun_dir: {}\nstate_dir: {}\n\
                 mysql: {{socket: /s, user: a, password: b, advertise: 'db1:3306', replication: {{user: r, password: s}}}}\n{more}",
                run_dir.display(),
                state_dir.display()
            );
            std::fs::write(&file, text).unwrap();
            crate::config::load(&file).unwrap_or_else(|errors| panic!("{errors}"))
        };
        let _held = store::StateDir::take(&state_dir).unwrap();
        let mut lease = LeaseFile::open(
            &LeaseFile::path_in(&run_dir, "orders", "db1"),
            &clock::boot_id().unwrap(),
            "i",
            Duration::from_secs(1),
        )
        .unwrap();
        lease.write(Some(clock::now() + Duration::from_secs(60))).unwrap();
        let code = |text: &str| would_start(&read(text)).map_or_else(|error| error.exit, |_| Exit::Done);
        assert_eq!(code("failover: {durability: lossless}"), Exit::Done);
        assert_eq!(code("failover: {durability: lossless, mode: observe}"), Exit::Refused);
        let mut renamed = read("failover: {durability: lossless}");
        renamed.name = "db9".into();
        let error = would_start(&renamed).unwrap_err();
        assert!(
            error.exit == Exit::Refused && error.to_string().contains("orders-db1"),
            "{error}"
        );
        lease.write(None).unwrap();
        assert!(would_start(&renamed).is_ok());
    }
}
