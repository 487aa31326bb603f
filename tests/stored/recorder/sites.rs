//! A cluster and its standby.

use support::test_bed::{at_rest, lossless, renewed};
use support::{ClusterOptions, Sandbox, Sites, light_mysqld};

use crate::recorder::{Recorder, command, mentions};

pub(crate) async fn record(recorder: &Recorder, sandbox: &Sandbox) {
    let options = ClusterOptions {
        own_accounts: true,
        mysqld: light_mysqld(),
        ..lossless().standalone().long_lease()
    };
    let sites = Sites::start(sandbox, options.clone(), options).await;
    let [east, west] = sites.both();

    for host in &west.hosts {
        let read_only = format!("SET GLOBAL super_read_only = {}", host.name != "db4");
        let unlogged = ["SET sql_log_bin = 0", "SET GLOBAL super_read_only = OFF"];
        host.execute(&[&unlogged[..], &["DROP SCHEMA app", "DROP USER app", &read_only]].concat())
            .await;

        let account = west.options.account(&host.name);
        let create = format!("CREATE USER IF NOT EXISTS {account} IDENTIFIED BY 'repl-secret'");
        let grant = format!("GRANT REPLICATION SLAVE ON *.* TO {account}");
        east.host("db1").execute(&[&create, &grant]).await;
    }

    east.start_agents();
    west.start_agents();
    at_rest(east, "db1").await;
    at_rest(west, "db4").await;

    let follow = format!("standby follow east --zookeeper {}", east.ensemble().join(","));
    assert_eq!(command(west, "db4", &follow).await, 0);
    renewed(west, 10).await;

    for (name, cluster) in [("source", east), ("standby", west)] {
        recorder
            .state(name, &cluster.hosts[0], |it| mentions(it, "generation"))
            .await;
        recorder.zookeeper(name, cluster).await;
    }
}
