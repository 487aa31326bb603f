//! Follows `docs/guides/backup.md` and `docs/guides/restore.md` under systemd and writes.

use support::zookeeper;

use super::maintenance::{cluster, has_rows, run};
use super::{Host, with_gtids};
use crate::documented;
use crate::machine::wait_for;
use crate::mysqld::{none_refused, until_refused};

fn is_ready(host: &Host) {
    host.machine.shell("mysql-ha-agent status --wait 1m");
    run(host, "mysql-ha-agent verify");
}

fn add_event(host: &Host) {
    host.ask("CREATE DEFINER = app EVENT app.hourly ON SCHEDULE EVERY 1 HOUR DO DO 1");
}

/// Returns the GTID of the first transaction of this kind.
fn find_mistake(host: &Host, table: &str, kind: &str) -> String {
    let found = run(
        host,
        &documented::FIND_MISTAKE
            .text()
            .replace("shop.orders", table)
            .replace("14:00", "2020-01-01"),
    );
    let line = found
        .lines()
        .find(|line| line.contains(kind))
        .unwrap_or_else(|| panic!("{found}"));
    line.split(' ').next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn rows_are_copied_back_from_a_physical_backup() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, _db2, db3] = &cluster(&zookeeper);
    run(
        db1,
        "install -d -o mysql /var/copies && mysql --execute \"CLONE LOCAL DATA DIRECTORY '/var/copies/one'\"",
    );
    let paths = [db1.machine.path("/var/copies/one"), db3.machine.path("/root/backup")];
    crate::machine::must(std::process::Command::new("cp").arg("-a").args(paths));

    let writer = db1.mysql.start_writer().await;
    db1.ask(
        "CREATE SCHEMA shop; USE shop; CREATE TABLE orders (id INT PRIMARY KEY, total INT); \
         INSERT INTO orders VALUES (1, 10); UPDATE orders SET total = 0; INSERT INTO orders VALUES (2, 20)",
    );
    run(
        db3,
        &documented::RESTORE_FILES
            .text()
            .replace("UUID:NUMBER", &find_mistake(db3, "shop.orders", "UPDATE")),
    );
    run(db3, &documented::COPY_ROWS.text());
    std::fs::copy(db3.machine.path("/root/rows.sql"), db1.machine.path("/root/rows.sql")).unwrap();
    run(db1, &documented::MERGE_ROWS.text());
    run(db3, &documented::REJOIN_RESTORED.text());

    has_rows(db3, &none_refused(writer).await);
    assert_eq!(db3.ask("SELECT total FROM shop.orders ORDER BY id"), "10\n20");
    is_ready(db1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn cluster_goes_back_to_before_a_dropped_table() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, db2, db3] = &cluster(&zookeeper);
    let writer = db1.mysql.start_writer().await;
    add_event(db1);
    // The logs have statements in a database that the backup lacks.
    db1.ask("CREATE DATABASE old; USE old; CREATE TABLE t (id INT PRIMARY KEY); DROP DATABASE old");
    run(db3, &documented::BACKUP.text());
    std::fs::copy(
        db3.machine.path("/root/backup.sql"),
        db2.machine.path("/root/backup.sql"),
    )
    .unwrap();
    // The logs to replay have two primaries.
    writer.wait_for_acknowledged(20).await;
    let first = none_refused(writer).await;
    db1.machine.once_allowed("mysql-ha-agent promote db2");
    let options = support::WriterOptions {
        first_id: 1 << 32,
        stops_at_error: true,
        ..Default::default()
    };
    let writer = support::Writer::at(
        std::net::SocketAddrV4::new([127, 0, 0, 1].into(), db2.mysql.port),
        options,
    );
    writer.wait_for_acknowledged(20).await;
    db2.ask("DROP TABLE app.t; CREATE TABLE app.later (id INT PRIMARY KEY)");
    let second = until_refused(writer).await;

    let restore = documented::RESTORE_BEFORE
        .text()
        .replace("UUID:NUMBER", &find_mistake(db1, "app.t", "DROP"));
    let (_, refusal) = db2.machine.try_shell(&format!("({restore}) || echo exit $?"));
    assert!(
        refusal.contains("exit 5") && refusal.contains("on a replica"),
        "{refusal}"
    );

    // db2 has written the discarded transactions, so it needs a new server_uuid.
    db1.machine.once_allowed("mysql-ha-agent promote db1");
    is_ready(db1);
    println!("{}", run(db2, &restore));

    // One replica misses the whole restore.
    let go_back = documented::GO_BACK.text();
    run(db3, "systemctl stop mysql-ha-agent mysql-ha-guard");
    for _ in 0..2 {
        println!("{}", run(db2, &format!("{} --allow-no-failover", go_back.trim_end())));
    }
    run(
        db3,
        "systemctl restart mysql && systemctl start mysql-ha-guard mysql-ha-agent",
    );
    wait_for("db3 is detached", || {
        db3.machine
            .attempt("mysql-ha-agent status | grep 'db3.*no longer match'")
    });
    assert_eq!(db3.ask("SHOW TABLES FROM app"), "later");
    assert!(!db3.machine.try_shell("mysql-ha-agent rejoin").0);
    db3.machine.once_allowed("mysql-ha-agent rejoin --clone");

    db2.ask("INSERT INTO app.t (id) VALUES (1 << 50)");
    assert_eq!(db2.ask("SELECT STATUS FROM information_schema.EVENTS"), "ENABLED");
    is_ready(db2);
    run(
        db2,
        "mysql-ha-agent history | grep restored && systemctl kill --signal KILL mysql",
    );
    wait_for("it has failed over", || {
        db1.machine.attempt("mysql-ha-agent history | grep mysql_down")
    });
    for host in [db1, db2, db3] {
        [&first, &second]
            .into_iter()
            .for_each(|written| has_rows(host, written));
        assert_eq!(
            host.ask("SHOW TABLES FROM app; SELECT COUNT(*) FROM app.t WHERE id = 1 << 50"),
            "t\n1"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn backups_start_new_clusters() {
    let zookeeper = zookeeper::Server::start().await;
    let [db1, _db2, db3] = &cluster(&zookeeper);
    add_event(db1);
    // The new hosts' root needs this plugin, which the dump then lacks.
    run(
        db3,
        "mysql-ha-agent maintenance on && systemctl stop mysql-ha-agent mysql-ha-guard",
    );
    db3.ask(
        "SET sql_log_bin=0; SET GLOBAL super_read_only=OFF; ALTER USER root@localhost IDENTIFIED WITH \
         caching_sha2_password BY \"\"; UNINSTALL PLUGIN auth_socket; SET GLOBAL super_read_only=ON",
    );
    run(
        db3,
        "systemctl restart mysql && systemctl start mysql-ha-guard mysql-ha-agent",
    );
    db3.machine.once_allowed("mysql-ha-agent maintenance off");
    let earlier = none_refused(db1.mysql.start_writer().await).await;
    let options = support::WriterOptions {
        first_id: 1 << 32,
        rate: Some(20),
        ..Default::default()
    };
    let writer = support::Writer::at(
        std::net::SocketAddrV4::new([127, 0, 0, 1].into(), db1.mysql.port),
        options,
    );
    let epoch = crate::epoch(&db1.machine);
    run(db3, &documented::BACKUP.text());
    run(
        db3,
        "install -d -o mysql /var/copies && mysql --execute \"CLONE LOCAL DATA DIRECTORY '/var/copies/one'\"",
    );

    for kind in ["dump", "directory"] {
        let first = Host::debian("db1", &with_gtids(11));
        let script = if kind == "dump" {
            std::fs::copy(
                db3.machine.path("/root/backup.sql"),
                first.machine.path("/root/backup.sql"),
            )
            .unwrap();
            documented::LOAD_DUMP.text()
        } else {
            first.machine.shell("systemctl stop mysql && rm -r /var/lib/mysql");
            let [from, to] = [
                db3.machine.path("/var/copies/one"),
                first.machine.path("/var/lib/mysql"),
            ];
            crate::machine::must(std::process::Command::new("cp").arg("-a").args([from, to]));
            documented::START_COPY.text().replace("PASSWORD", "")
        };
        run(&first, &script);
        first.init(&documented::INIT_COPY.text().replace("staging", kind), &zookeeper);
        let second = Host::debian("db2", &with_gtids(12));
        second.join(&first, &documented::BOOTSTRAP.init_commands()[1], &zookeeper);
        is_ready(&first);
        has_rows(&second, &earlier);
        second.switches_over();
        assert_eq!(second.ask("SELECT STATUS FROM information_schema.EVENTS"), "DISABLED");
    }
    has_rows(db3, &none_refused(writer).await);
    assert_eq!(crate::epoch(&db1.machine), epoch);
    is_ready(db1);
}
