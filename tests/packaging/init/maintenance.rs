//! Follows `docs/guides/maintenance.md`, and the restore of a replica, under systemd and writes.

use support::{Written, zookeeper};

use super::Host;
use crate::documented;
use crate::machine::{servers, wait_for};
use crate::mysqld::{none_refused, until_refused};

/// With one of three servers away, the last one would be promoted, and then wait for a replica.
const READY: &str = "mysql-ha-agent status | grep 'failover NOT READY (would_block): db. would be promoted'";

/// Starts db1 to db3 as a cluster whose primary is db1.
pub(super) fn cluster(zookeeper: &zookeeper::Server) -> [Host; 3] {
    let options = |id: u8| format!("--server-id={id} --gtid-mode=ON --enforce-gtid-consistency=ON");
    let hosts = [1, 2, 3].map(|id| Host::debian(&format!("db{id}"), &options(id)));
    let [db1, replicas @ ..] = &hosts;
    for replica in replicas {
        replica.ask(&format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST=\"127.0.0.1\", SOURCE_PORT={}, SOURCE_USER=\"repl\", \
             SOURCE_PASSWORD=\"repl-secret\", SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1; START REPLICA",
            db1.mysql.port
        ));
    }
    wait_for("both replicas are connected", || match db1.ask("SHOW REPLICAS") {
        rows if rows.lines().count() == 2 => Ok(()),
        rows => Err(rows),
    });
    let [first, join] = documented::ADOPT.init_commands();
    db1.init(&first, zookeeper);
    for replica in replicas {
        replica.join(db1, &join, zookeeper);
    }
    wait_for("both replicas are candidates", || {
        db1.machine.attempt("mysql-ha-agent status | grep 'db2 or db3 would'")
    });
    hosts
}

/// Runs a documented script with the test's MySQL clients.
pub(super) fn run(host: &Host, script: &str) -> String {
    let (servers, login) = (
        servers().display().to_string(),
        format!("--user=root --socket={}", host.mysql.socket),
    );
    let clients =
        ["mysql", "mysqldump", "mysqlbinlog"].map(|it| format!("{it}() {{ {servers}/bin/{it} {login} \"$@\"; }}\n"));
    host.machine.shell(&format!(
        "set -e; cd /root; PATH=$PATH:{servers}/bin\n{}{script}",
        clients.concat()
    ))
}

pub(super) fn has_rows(host: &Host, written: &Written) {
    wait_for("every acknowledged write is present", || {
        host.mysql.has_all(&host.machine, written)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn hosts_are_restarted_in_turn() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, db2, db3] = &cluster(&zookeeper);
    let documented = documented::ROLLING_RESTART.text();
    let while_down = format!("systemctl stop mysql && {READY} && systemctl start mysql");
    let step = documented
        .split('\'')
        .nth(1)
        .unwrap()
        .replace("systemctl restart mysql", &while_down);

    let writer = db1.mysql.start_writer().await;
    run(db2, &step);
    run(db3, &step);
    none_refused(writer).await;
    let writer = db1.mysql.start_writer().await;
    run(db1, &step);
    let written = until_refused(writer).await;
    for host in [db1, db2, db3] {
        has_rows(host, &written);
    }

    // The same holds without the commands, when the units stop as in a shutdown.
    run(
        db1,
        "systemctl stop mysql-ha-handover; systemctl stop mysql-ha-agent mysql-ha-guard; systemctl stop mysql",
    );
    run(
        db2,
        &format!("mysql-ha-agent status | grep 'db1: out of service' && {READY}"),
    );
    run(db1, "systemctl start mysql mysql-ha-guard mysql-ha-agent");
    wait_for("db1 is back", || db2.machine.attempt("mysql-ha-agent status"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn replica_is_backed_up_and_restored() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, _db2, db3] = &cluster(&zookeeper);
    let writer = db1.mysql.start_writer().await;
    run(db3, &documented::BACKUP.text());
    db1.ask("CREATE TABLE app.later (id INT PRIMARY KEY)");
    run(db3, &documented::RESTORE.text());
    has_rows(db3, &none_refused(writer).await);
    run(db3, "! systemctl is-enabled mysql-ha-verify.timer");
    run(db3, &documented::VERIFY_TIMER.text());
    run(
        db3,
        "systemctl list-timers | grep mysql-ha-verify.service && systemctl start mysql-ha-verify.service",
    );
    run(
        db3,
        "mysql-ha-agent status | grep 'data last verified: db1, db2, db3 at'",
    );
    run(db3, "mysql-ha-agent promote db3");
    db3.ask("INSERT INTO app.later VALUES (1)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn backup_from_before_a_rotation_is_restored() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, db2, db3] = &cluster(&zookeeper);
    let writer = db1.mysql.start_writer().await;
    run(db3, &documented::BACKUP.text());
    run(db1, "mysql-ha-agent rotate");
    for host in [db2, db3] {
        let new = db1.machine.path("/etc/mysql-ha-agent/agent.secrets.new");
        std::fs::copy(new, host.machine.path("/root/agent.secrets.new")).unwrap();
        run(host, "mysql-ha-agent rotate --join agent.secrets.new");
    }
    for host in [db2, db1, db3] {
        run(host, "mysql-ha-agent rotate --finish");
    }
    run(db3, "mysql-ha-agent restore --from backup.sql --backup-only");
    run(db3, &documented::RESTORE.text());
    has_rows(db3, &none_refused(writer).await);
    run(db3, "mysql-ha-agent promote db3");
}
