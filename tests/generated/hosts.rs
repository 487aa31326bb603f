//! What several suites do on the hosts of a cluster.

use std::time::Duration;

use support::{Cluster, Host, Kind, repository};
use tokio::time::sleep;

/// Runs a script in the host's folder, with MySQL's clients.
pub(crate) fn shell(host: &Host, script: &str) -> String {
    let bin = repository().join("target/servers/bin");
    let client = |name| {
        format!(
            "{name}() {{ {}/{name} -uroot -S{} \"$@\"; }}\n",
            bin.display(),
            host.socket().display()
        )
    };
    let clients = ["mysql", "mysqldump", "mysqlbinlog"].map(client).concat();
    let script = format!("cd {}\n{clients}{script}", host.folder.display());
    tokio::task::block_in_place(|| host.run(&["bash", "-euc", &script]))
}

/// Runs `work`, and meanwhile starts each mysqld that a clone ends, as systemd would.
pub(crate) async fn with_units<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    let units = async {
        loop {
            cluster.hosts.iter().for_each(|host| host.start_if_ended(Kind::Mysqld));
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        result = Box::pin(work) => result,
        never = units => never,
    }
}

/// Waits until every host has what `source` has.
pub(crate) async fn catch_up(source: &Host, cluster: &Cluster) {
    let executed: String = source.value("SELECT @@global.gtid_executed").await;
    for host in &cluster.hosts {
        let is_late: bool = host
            .value(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 15)"))
            .await;
        assert!(!is_late, "{} does not replicate", host.name);
    }
}

/// Runs statements on one server, even if it is read-only.
pub(crate) async fn write(host: &Host, is_logged: bool, statements: &str) {
    let restore = format!(
        "SET GLOBAL super_read_only = {}",
        host.value::<bool>("SELECT @@super_read_only").await
    );
    let logging = if is_logged {
        "SET GLOBAL super_read_only = OFF"
    } else {
        "SET sql_log_bin = 0, GLOBAL super_read_only = OFF"
    };
    let all: Vec<&str> = [logging]
        .into_iter()
        .chain(statements.split("; "))
        .chain([&*restore])
        .collect();

    // They would end the session.
    let services: Vec<Kind> = [Kind::Agent, Kind::Guard]
        .into_iter()
        .filter(|kind| host.is_running(*kind))
        .collect();
    services.iter().for_each(|kind| host.pause(*kind));
    host.execute(&all).await;
    services.iter().for_each(|kind| host.resume(*kind));
}
