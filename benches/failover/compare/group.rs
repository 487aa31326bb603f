//! Group Replication in single-primary mode. It has MySQL's defaults, except for the shortest expel timeout.

use support::test_bed::LIMIT;
use support::{Cluster, ClusterOptions, Host, Kind, Sandbox, wait_for};

const PORT: u16 = 13361;

const OPTIONS: [&str; 8] = [
    "--plugin-load-add=group_replication.so",
    "--group-replication-group-name=6f1d3a52-7c0e-4b8a-9d45-2e7b1c9a0f33",
    "--group-replication-start-on-boot=OFF",
    "--group-replication-member-expel-timeout=0",
    "--group-replication-recovery-get-public-key=ON",
    "--group-replication-ip-allowlist=10.0.0.0/8",
    "--loose-group-replication-communication-stack=XCOM",
    // The default since 8.4. Like the agent, a new primary then applies its backlog before it accepts a write.
    "--group-replication-consistency=BEFORE_ON_PRIMARY_FAILOVER",
];

/// Starts a group whose primary is db1.
pub(super) async fn start(sandbox: &Sandbox, mut options: ClusterOptions) -> Cluster {
    options.mysqld.splice(0..0, OPTIONS.map(String::from));
    let cluster = Cluster::start(
        sandbox,
        ClusterOptions {
            replicate: false,
            ..options.standalone()
        },
    )
    .await;
    cluster.members.iter().for_each(|member| member.kill(Kind::Zookeeper));
    for host in &cluster.hosts {
        join(&cluster, host, host.name == "db1").await;
    }
    cluster
}

/// Joins the group, or creates it if `bootstrap` is set.
pub(super) async fn join(cluster: &Cluster, host: &Host, bootstrap: bool) {
    let seeds: Vec<String> = cluster
        .hosts
        .iter()
        .map(|seed| format!("{}:{PORT}", seed.address))
        .collect();
    host.execute(&[
        &format!("SET GLOBAL group_replication_local_address = '{}:{PORT}'", host.address),
        &format!("SET GLOBAL group_replication_group_seeds = '{}'", seeds.join(",")),
        &format!("SET GLOBAL group_replication_bootstrap_group = {bootstrap}"),
        "START GROUP_REPLICATION USER = 'repl', PASSWORD = 'repl-secret'",
        "SET GLOBAL group_replication_bootstrap_group = OFF",
    ])
    .await;
    sees_all_online(host).await;
}

/// Waits until all members agree that all are online.
pub(super) async fn at_rest(cluster: &Cluster) {
    for host in &cluster.hosts {
        sees_all_online(host).await;
    }
}

async fn sees_all_online(host: &Host) {
    const STATES: &str = "SELECT MEMBER_STATE FROM performance_schema.replication_group_members";
    wait_for(&format!("{} sees all members online", host.name), LIMIT, async || {
        let states = host.try_query::<(String,)>(STATES).await?;
        if states.iter().all(|(state,)| state == "ONLINE") {
            Ok(())
        } else {
            Err(format!("{states:?}"))
        }
    })
    .await;
}

pub(super) async fn promote(host: &Host) {
    let uuid: String = host.value("SELECT @@server_uuid").await;
    host.execute(&[&format!("SELECT group_replication_set_as_primary('{uuid}')")])
        .await;
}
