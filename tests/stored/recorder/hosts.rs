//! One cluster, in each situation that leaves a state file or a znode.

use serde_json::json;
use support::test_bed::{LIMIT, at_rest, lossless, renewed, steady_state_published};
use support::{Cluster, ClusterOptions, Host, Kind, Sandbox, light_mysqld, repository, stored};

use crate::recorder::{Recorder, command, files_in, mentions};

const CLOSE_GATE: &str = "SET GLOBAL net_retry_count = 77";
const OPEN_GATE: &str = "SET GLOBAL net_retry_count = DEFAULT";

pub(crate) async fn record(recorder: &Recorder, sandbox: &Sandbox) {
    let options = ClusterOptions {
        hosts: 4,
        own_accounts: true,
        // The agent finds unlogged sessions by their digests.
        mysqld: [light_mysqld(), vec!["--performance-schema-digests-size=1000".into()]].concat(),
        ..lossless().standalone().long_lease()
    };
    let options = options
        .set("db3", "failover.priority", 1)
        .set("*", "heartbeat.stall_timeout", "5s")
        .set("*", "hooks.pre_demote", json!(["sleep", "1"]))
        .set("*", "hooks.post_promote", json!(["true"]))
        .set("*", "hooks.post_demote", json!(["true"]))
        .set("*", "hooks.switchover_aborted", json!(["true"]));

    let mut cluster = Cluster::start(sandbox, options).await;
    let unmanaged = cluster.hosts.pop().unwrap();
    let cluster = &cluster;
    unmanaged.execute(&["STOP REPLICA"]).await;
    let compress = "CHANGE REPLICATION SOURCE TO SOURCE_COMPRESSION_ALGORITHMS='zstd'";
    let db2 = cluster.host("db2");
    db2.execute(&["STOP REPLICA", compress, "START REPLICA"]).await;

    cluster.start_agents();
    at_rest(cluster, "db1").await;
    fill(cluster.host("db1")).await;

    connect_unmanaged_replica(cluster, &unmanaged).await;
    switchover(recorder, cluster).await;
    manual_fence(recorder, cluster).await;
    failover_with_backlog(recorder, cluster).await;
    filter_and_clone(recorder, cluster).await;
    operator_requests(recorder, cluster).await;
    restore(recorder, cluster).await;
}

/// Creates a table, two scheduled events, and a GTID set that is long enough for `gtid_base`.
async fn fill(primary: &Host) {
    primary
        .execute(&[
            "CREATE TABLE app.orders (id INT PRIMARY KEY, amount INT)",
            "INSERT INTO app.orders VALUES (1, 0), (2, 0)",
            "CREATE EVENT app.active ON SCHEDULE EVERY 1 DAY DO DO 1",
            "CREATE EVENT app.retired ON SCHEDULE EVERY 1 DAY DISABLE DO DO 1",
            "CREATE FUNCTION app.gate() RETURNS INT DETERMINISTIC BEGIN \
             WHILE @@global.net_retry_count = 77 DO DO SLEEP(0.02); END WHILE; RETURN 1; END",
        ])
        .await;

    for number in 1..=14 {
        let next = format!("SET gtid_next = '00000000-0000-0000-0000-{number:012}:1'");
        primary.execute(&[&next, "BEGIN", "COMMIT"]).await;
    }
}

/// The primary remembers such a replica after it has gone.
async fn connect_unmanaged_replica(cluster: &Cluster, replica: &Host) {
    replica
        .execute(&["SET GLOBAL rpl_semi_sync_replica_enabled = ON", "START REPLICA"])
        .await;
    renewed(cluster, 4).await;

    replica.stop(Kind::Mysqld).await;
    steady_state_published(cluster, "db1", &["db2", "db3"]).await;
}

async fn switchover(recorder: &Recorder, cluster: &Cluster) {
    let demoting = recorder.state("demoting", cluster.host("db1"), |it| mentions(it, "to_address"));
    let (code, ()) = tokio::join!(command(cluster, "db1", "promote db2"), demoting);
    assert_eq!(code, 0);

    at_rest(cluster, "db2").await;
    steady_state_published(cluster, "db2", &["db1", "db3"]).await;
    recorder
        .state("promoted", cluster.host("db2"), |it| it.has("channel.json"))
        .await;
}

async fn manual_fence(recorder: &Recorder, cluster: &Cluster) {
    let fenced = recorder.state("fenced", cluster.host("db2"), |it| {
        it.has("fenced_by_hand") && mentions(it, "fenced_by_hand")
    });
    let (code, ()) = tokio::join!(command(cluster, "db2", "fence"), fenced);
    assert_eq!(code, 0);

    let is_db1 = |topology: &serde_json::Value| topology["primary"] == "db1";
    cluster.wait_for_topology("db1 is promoted", LIMIT, is_db1).await;
    assert_eq!(command(cluster, "db2", "unfence").await, 0);
    at_rest(cluster, "db1").await;
    steady_state_published(cluster, "db1", &["db2", "db3"]).await;
}

async fn failover_with_backlog(recorder: &Recorder, cluster: &Cluster) {
    let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
    db2.execute(&[CLOSE_GATE]).await;
    db3.execute(&[CLOSE_GATE]).await;
    let mut statements = vec![
        "SET binlog_format = STATEMENT",
        "UPDATE app.orders SET amount = app.gate()",
    ];
    statements.resize(1_200, "UPDATE app.orders SET amount = amount + 1");
    db1.execute(&statements).await;
    renewed(cluster, 8).await;

    db1.pause(Kind::Mysqld);
    recorder
        .state("killed", db1, |it| it.has("ended") || mentions(it, "terminator"))
        .await;
    recorder.state("catching-up", db2, |it| it.has("relaxed")).await;
    db2.execute(&[OPEN_GATE]).await;
    db3.execute(&[OPEN_GATE]).await;

    cluster.comes_back("db1", "db2", LIMIT).await;
    at_rest(cluster, "db2").await;
    recorder.state("restarted", db1, |it| it.has("started_on")).await;
}

async fn filter_and_clone(recorder: &Recorder, cluster: &Cluster) {
    let [db2, db3] = ["db2", "db3"].map(|name| cluster.host(name));
    let stop = "STOP REPLICA SQL_THREAD";
    let start = "START REPLICA SQL_THREAD";

    let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.orders)";
    db3.execute(&[stop, filter, start]).await;
    renewed(cluster, 3).await;
    db2.execute(&["INSERT INTO app.orders VALUES (3, 0)"]).await;
    recorder.state("filtered", db3, |it| it.has("left_out")).await;

    let no_filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = ()";
    let until = format!("{start} UNTIL SQL_BEFORE_GTIDS = '00000000-0000-0000-0000-000000000001:2'");
    db3.execute(&[stop, no_filter, &until]).await;
    recorder
        .state("until", db3, |it| it.has("until") || mentions(it, r#""until_on":""#))
        .await;
    db3.execute(&[stop, start]).await;
    renewed(cluster, 3).await;

    let cloning = recorder.state("cloning", db3, |it| it.has("rejoin.json") && it.has("copy.json"));
    let (code, ()) = tokio::join!(command(cluster, "db3", "rejoin --clone --from db1"), cloning);
    assert_eq!(code, 0);
    at_rest(cluster, "db2").await;
}

/// Leaves findings of `verify`, a suspicion, a maintenance and a pause.
async fn operator_requests(recorder: &Recorder, cluster: &Cluster) {
    let [db2, db3] = ["db2", "db3"].map(|name| cluster.host(name));
    let router = cluster.start_router(json!({}));

    db3.pause(Kind::Agent);
    db3.execute(&[
        "SET GLOBAL super_read_only = OFF",
        "SET sql_log_bin = 0",
        "DELETE FROM app.orders WHERE id = 1",
        "SET GLOBAL super_read_only = ON",
    ])
    .await;
    db3.resume(Kind::Agent);
    assert_eq!(command(cluster, "db1", "verify").await, 1);
    db2.execute(&["SET sql_log_bin = 0"]).await;

    assert_eq!(command(cluster, "db3", "maintenance on --reason disks").await, 0);
    assert_eq!(command(cluster, "db1", "pause --for 1h --reason network").await, 0);
    renewed(cluster, 12).await;
    recorder.zookeeper("paused", cluster).await;
    let cache = || files_in(&router.state, "");
    recorder
        .first("state/router", cache, |it| it.has("topology.json"))
        .await;

    let heartbeat = dump(db2, "--set-gtid-purged=OFF --compact --skip-extended-insert mysql_ha");
    std::fs::write(stored::directory(&recorder.commit).join("heartbeat.sql"), heartbeat).unwrap();

    assert_eq!(command(cluster, "db1", "resume").await, 0);
    assert_eq!(command(cluster, "db3", "maintenance off").await, 0);
}

async fn restore(recorder: &Recorder, cluster: &Cluster) {
    let [db2, db3] = ["db2", "db3"].map(|name| cluster.host(name));
    let backup = db3.folder.join("backup.sql");
    let login = db3.folder.join("login");
    std::fs::write(&backup, dump(db2, "--all-databases --routines --events")).unwrap();
    std::fs::write(&login, "").unwrap();

    db2.execute(&["INSERT INTO app.orders VALUES (4, 0)"]).await;
    let mistake = "00000000-0000-0000-0000-000000000001:2";
    db2.execute(&[&format!("SET gtid_next = '{mistake}'"), "DELETE FROM app.orders"])
        .await;
    renewed(cluster, 2).await;

    let line = format!(
        "restore --defaults-file {} --from {} --before {mistake}",
        login.display(),
        backup.display()
    );
    let restoring = recorder.state("restoring", db3, |it| it.has("restore.json"));
    let (code, ()) = tokio::join!(command(cluster, "db3", &line), restoring);
    assert_eq!(code, 0);
    recorder.zookeeper("restored", cluster).await;
}

fn dump(host: &Host, options: &str) -> String {
    let program = repository().join("target/servers/bin/mysqldump");
    let line = format!(
        "{} -uroot -S{} --single-transaction --hex-blob {options}",
        program.display(),
        host.socket().display()
    );
    tokio::task::block_in_place(|| host.run(&Vec::from_iter(line.split_whitespace())))
}
