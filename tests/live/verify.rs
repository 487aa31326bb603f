//! `verify`, and what the cluster does with its findings. `tests/generated/verify` tries the kinds of data, and
//! `comparison` has the automatic comparison.

use mysql_async::prelude::Queryable;
use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, data_is, epoch, lossless, renewed, says};
use support::{
    Cluster, ClusterOptions, CommandOutput, Kind, Sandbox, ask, next_heartbeat, run, wait_for, wait_until_settled,
};

use crate::documented;
use crate::rejoin::KeptRunning;

const SHOP: [&str; 4] = [
    "CREATE SCHEMA shop",
    "CREATE TABLE shop.customers (email VARCHAR(40) PRIMARY KEY, name VARCHAR(20), score FLOAT, weight DOUBLE)",
    "SET cte_max_recursion_depth = 10000",
    "INSERT INTO shop.customers WITH RECURSIVE numbers (n) AS (SELECT 1000 UNION ALL SELECT n + 1 FROM numbers \
     WHERE n < 5999) SELECT CONCAT('private', n), 'plumless', 1, -1.2345678901234567e-300 FROM numbers",
];

const DELETE: &str = "DELETE FROM shop.customers WHERE email BETWEEN 'private3000' AND 'private3019'";

async fn start(sandbox: &Sandbox, options: ClusterOptions) -> TestBed {
    let bed = TestBed::start(sandbox, options.set("*", "verify.automatic", false)).await;
    bed.cluster.host("db1").execute(&SHOP).await;
    verify(&bed.cluster, "").await.expect_code(0);
    bed
}

async fn verify(cluster: &Cluster, options: &str) -> CommandOutput {
    let arguments: Vec<&str> = ["verify"].into_iter().chain(options.split_whitespace()).collect();
    let output = cluster.subcommand("db2", &arguments).await;
    println!("$ verify {options}\n{}{}", output.stderr, output.stdout);
    output
}

/// Runs `statement` on one server, behind the back of replication and of its agent.
pub(crate) async fn unlogged(cluster: &Cluster, name: &str, statement: &str) {
    let host = cluster.host(name);
    let restore = format!(
        "SET GLOBAL super_read_only = {}",
        host.value::<bool>("SELECT @@super_read_only").await
    );
    host.pause(Kind::Agent);
    host.execute(&[
        "SET GLOBAL super_read_only = OFF",
        "SET sql_log_bin = 0",
        statement,
        &restore,
    ])
    .await;
    host.resume(Kind::Agent);
}

pub(crate) async fn clone(cluster: &Cluster, host: &str, options: &[&str]) {
    let _unit = KeptRunning::start(cluster.host(host));
    cluster
        .subcommand_within(host, &[&["rejoin", "--clone"], options].concat(), LIMIT * 2)
        .await
        .expect_code(0);
}

/// Waits until `status` has exactly these differing members, and these states.
async fn shows(cluster: &Cluster, differing: &[&str], states: [&str; 3]) -> Value {
    wait_until_settled(
        &format!("{differing:?} differ, and the states are {states:?}"),
        LIMIT,
        async || {
            let status = cluster.subcommand("db3", &["status", "--json"]).await.json();
            let members = status["members"].as_array().expect("a list");
            let found: Vec<&Value> = members
                .iter()
                .filter(|it| it["differs"] != json!([]))
                .map(|it| &it["name"])
                .collect();
            let problems = status["problems"].as_array().expect("a list").len();
            let is_ready = status["failover"]["ready"] == true && problems == differing.len();
            match is_ready && found == differing && members.iter().map(|it| &it["state"]).eq(states) {
                true => Ok(status),
                false => Err(format!(
                    "{found:?} {} {} {}",
                    status["problems"], status["failover"], status["topology"]
                )),
            }
        },
    )
    .await
}

#[test]
#[ignore = "needs servers"]
fn a_replica_that_differs_is_passed_over_until_it_is_cloned() {
    run("verify_replica", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone().set("db2", "failover.priority", 200)).await;
        let cluster = &bed.cluster;
        unlogged(cluster, "db2", DELETE).await;
        for line in documented::VERIFY.arguments::<2>() {
            cluster
                .subcommand("db3", &line.split_whitespace().collect::<Vec<_>>())
                .await
                .expect_code(1);
        }
        let output = verify(cluster, "--json").await.expect_code(1);
        let report = output.json();
        assert!(!output.stderr.contains("private") && output.stderr.contains("db2: table shop.customers differs"));
        let mut found = 0;
        for difference in report["differences"].as_array().expect("a list") {
            assert_eq!(
                (&difference["member"], &difference["object"]),
                (&json!("db2"), &json!("table shop.customers"))
            );
            let count = format!(
                "SELECT COUNT(*) FROM shop.customers WHERE {}",
                difference["range"].as_str().expect("SQL")
            );
            found += cluster.host("db1").value::<u64>(&count).await - cluster.host("db2").value::<u64>(&count).await;
        }
        assert_eq!(found, 20);

        let status = shows(cluster, &["db2"], ["READ_WRITE", "NA", "READ"]).await;
        assert!(
            !status.to_string().contains("private") && status["problems"][0].to_string().contains("rejoin --clone")
        );
        assert!(
            status["failover"]["text"]
                .as_str()
                .is_some_and(|text| text.starts_with("db3 would be promoted"))
        );
        assert_eq!(
            status["topology"]["durability"]["sync"].as_array().map(Vec::len),
            Some(2)
        );
        assert_eq!(ask(cluster.host("db2"), "/replica").await.expect("an answer").code, 503);
        let metrics = ask(cluster.host("db2"), "/metrics").await.expect("an answer").body;
        assert!(metrics.contains("mysql_ha_data_differs 1") && metrics.contains("mysql_ha_last_verified_timestamp"));
        assert!(
            cluster
                .subcommand("db1", &["promote", "db2"])
                .await
                .expect_code(5)
                .stderr
                .contains("lacks rows that db1 has in shop.customers")
        );
        // A comparison of something else clears nothing.
        verify(cluster, "--schema app").await.expect_code(0);
        verify(cluster, "--member db3").await.expect_code(0);
        shows(cluster, &["db2"], ["READ_WRITE", "NA", "READ"]).await;

        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        cluster.restart_mysqld("db1").await;
        cluster.comes_back("db1", "db3", LIMIT).await;
        shows(cluster, &["db2"], ["READ", "NA", "READ_WRITE"]).await;
        clone(cluster, "db2", &[]).await;
        shows(cluster, &[], ["READ", "READ", "READ_WRITE"]).await;
        verify(cluster, "").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_hint_repairs_a_primary_that_differs_from_all_replicas() {
    run("verify_primary", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        unlogged(cluster, "db1", DELETE).await;
        assert!(
            verify(cluster, "")
                .await
                .expect_code(1)
                .stdout
                .contains("run 'mysql-ha-agent promote'")
        );
        let status = shows(cluster, &["db1"], ["READ_WRITE", "READ", "READ"]).await;
        assert!(
            status["failover"]["text"]
                .to_string()
                .contains("would lose db1's version of shop.customers")
        );
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        shows(cluster, &["db1"], ["NA", "READ_WRITE", "READ"]).await;
        clone(cluster, "db1", &[]).await;
        shows(cluster, &[], ["READ", "READ_WRITE", "READ"]).await;

        // This time the primary has every row, so the replicas do not outvote it.
        unlogged(cluster, "db2", "INSERT INTO shop.customers (email) VALUES ('new')").await;
        verify(cluster, "--table shop.customers").await.expect_code(1);
        data_is(cluster, &["missing_rows", "verified", "missing_rows"]).await;
        clone(cluster, "db1", &[]).await;
        shows(cluster, &["db3"], ["READ", "READ_WRITE", "NA"]).await;
        unlogged(cluster, "db3", "INSERT INTO shop.customers (email) VALUES ('new')").await;
        verify(cluster, "--table shop.customers --member db3")
            .await
            .expect_code(0);
        shows(cluster, &[], ["READ", "READ_WRITE", "READ"]).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_hint_repairs_a_pair() {
    run("verify_pair", async |sandbox| {
        let bed = start(
            &sandbox,
            ClusterOptions {
                hosts: 2,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        unlogged(cluster, "db2", DELETE).await;
        assert!(
            verify(cluster, "")
                .await
                .expect_code(1)
                .stdout
                .contains("maintenance on --allow-degraded")
        );
        let plan = cluster
            .subcommand("db1", &["promote", "--dry-run", "--allow-data-loss"])
            .await
            .expect_code(0)
            .stdout;
        assert!(plan.contains("would lose db1's version of shop.customers"), "{plan}");
        cluster
            .subcommand("db2", &["maintenance", "on", "--allow-degraded"])
            .await
            .expect_code(0);
        clone(cluster, "db2", &[]).await;
        cluster.subcommand("db2", &["maintenance", "off"]).await.expect_code(0);
        cluster.subcommand("db2", &["status"]).await.expect_code(0);
        verify(cluster, "").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn replicas_that_all_lack_rows_keep_their_reads_and_are_promoted_only_with_the_override() {
    run("verify_last_resort", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        // CRC32 misses the first, `mysqldump` the second, and `CAST(… AS CHAR)` the third.
        for [change, undo] in [
            ["name = 'buckeroo'", "name = 'plumless'"],
            ["score = 1.0000001", "score = 1"],
            ["weight = -1.234567890123457e-300", "weight = -1.2345678901234567e-300"],
        ] {
            for (assignment, code) in [(change, 1), (undo, 0)] {
                unlogged(
                    cluster,
                    "db2",
                    &format!("UPDATE shop.customers SET {assignment} WHERE email = 'private4242'"),
                )
                .await;
                let output = verify(cluster, "--schema shop").await.expect_code(code);
                assert_eq!(output.stdout.contains("`email` = 'private4242'"), code == 1);
            }
        }
        unlogged(cluster, "db2", DELETE).await;
        unlogged(cluster, "db3", "TRUNCATE TABLE shop.customers").await;
        verify(cluster, "").await.expect_code(1);
        let status = data_is(cluster, &["verified", "missing_rows", "missing_rows"]).await;
        assert_eq!(status["failover"]["reason"], "no_candidate");
        renewed(cluster, 2).await;
        at_rest(cluster, "db1").await;

        cluster.subcommand("db1", &["handover"]).await.expect_code(5);
        cluster.host("db1").kill(Kind::Mysqld);
        says(cluster, "db2", "not_trusted").await;
        let refused = cluster.subcommand("db3", &["promote", "db2"]).await.expect_code(5);
        assert!(refused.stderr.contains("promote db2 --allow-data-loss"), "{refused:?}");

        let forced = cluster
            .subcommand("db3", &["promote", "db2", "--allow-data-loss"])
            .await
            .expect_code(0);
        assert!(forced.stderr.contains("db1's version of shop.customers"), "{forced:?}");
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn what_cannot_be_compared_is_named_and_is_not_equal() {
    run("verify_gaps", async |sandbox| {
        let options = ClusterOptions {
            mysqld: vec!["--replicate-ignore-table=shop.cache".into()],
            ..lossless().standalone()
        };
        let bed = start(&sandbox, options).await;
        let (cluster, first) = (&bed.cluster, epoch(&bed.cluster).await);
        let (db1, db3) = (cluster.host("db1"), cluster.host("db3"));
        db1.execute(&[
            "CREATE TABLE shop.cache (id INT PRIMARY KEY)",
            "INSERT INTO shop.cache VALUES (1)",
        ])
        .await;
        assert!(
            verify(cluster, "")
                .await
                .expect_code(0)
                .stdout
                .contains("excluded: table shop.cache on db2")
        );
        for options in [
            "--member db9",
            "--member db1",
            "--schema shoop",
            "--table shop.none",
            "--table customers",
        ] {
            verify(cluster, options).await.expect_code(2);
        }
        let is_incomplete = async |parts: &[&str]| {
            let output = verify(cluster, "--timeout 2s").await.expect_code(6);
            assert!(parts.iter().all(|part| output.stdout.contains(part)), "{output:?}");
        };
        let lock = db1.hold("LOCK TABLES shop.customers WRITE").await;
        is_incomplete(&["NOT COMPARED on db2: table shop.customers", "Lock wait"]).await;
        lock.disconnect().await.expect("the lock is released");
        unlogged(cluster, "db3", "REVOKE TRIGGER ON *.* FROM mysql_ha_agent").await;
        is_incomplete(&[
            "NOT COMPARED on db3: everything",
            "lacks TRIGGER",
            "db2 is equal to db1",
        ])
        .await;
        unlogged(cluster, "db3", "GRANT TRIGGER ON *.* TO mysql_ha_agent").await;

        // A replica that lags holds the comparison up, and is not taken to differ.
        let lock = db3.hold("LOCK TABLES app.t READ").await;
        next_heartbeat(db1).await;
        is_incomplete(&["db3 has executed no transaction for 2 s", "db2 is equal to db1"]).await;
        let waits = async || {
            const WAITING: &str = "SELECT 1 FROM information_schema.PROCESSLIST WHERE INFO LIKE 'SELECT WAIT_FOR%'";
            wait_for("verify waits", LIMIT, async || {
                db3.try_query::<(u8,)>(WAITING).await?.pop().ok_or(String::new())
            })
            .await
        };
        let release = async {
            waits().await;
            lock.disconnect().await.expect("the lock is released");
        };
        tokio::join!(verify(cluster, ""), release).0.expect_code(0);
        assert_eq!(epoch(cluster).await, first);

        // A table is renamed after it was listed, into a schema that is done.
        unlogged(cluster, "db2", DELETE).await;
        let mut lock = db1.hold("LOCK TABLES shop.customers WRITE").await;
        let rename = async {
            const BLOCKED: &str = "SELECT 1 FROM information_schema.PROCESSLIST WHERE STATE LIKE '%metadata lock' \
                 AND INFO LIKE '%`customers`%'";
            wait_for("verify waits", LIMIT, async || {
                db1.try_query::<(u8,)>(BLOCKED).await?.pop().ok_or(String::new())
            })
            .await;
            lock.query_drop("RENAME TABLE shop.customers TO app.moved")
                .await
                .expect("it is renamed");
            lock.disconnect().await.expect("the lock is released");
        };
        assert!(
            tokio::join!(verify(cluster, ""), rename)
                .0
                .expect_code(1)
                .stdout
                .contains("db2: table app.moved")
        );
        db1.execute(&["DROP TABLE app.moved"]).await;
        verify(cluster, "").await.expect_code(0);

        let lock = db3.hold("LOCK TABLES app.t READ").await;
        next_heartbeat(db1).await;
        let switch = async {
            waits().await;
            cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
            drop(lock);
        };
        assert!(
            tokio::join!(verify(cluster, ""), switch)
                .0
                .expect_code(6)
                .stdout
                .contains("the roles changed")
        );
        at_rest(cluster, "db2").await;
        shows(cluster, &[], ["READ", "READ_WRITE", "READ"]).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_lesser_difference_hides_no_missing_rows() {
    run("verify_weights", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone().set("db2", "failover.priority", 200)).await;
        let cluster = &bed.cluster;
        for name in ["db1", "db2", "db3"] {
            unlogged(cluster, name, "CREATE USER salted IDENTIFIED BY 'same'").await;
        }
        for name in ["db2", "db3"] {
            unlogged(cluster, name, "ALTER TABLE shop.customers ADD INDEX reports (name)").await;
        }
        unlogged(cluster, "db2", DELETE).await;
        let found = verify(cluster, "").await.expect_code(1).stdout;
        for part in [
            "run on db1: ALTER USER 'salted'@'%' IDENTIFIED BY",
            "--accept shop.customers",
            "20 missing",
        ] {
            assert!(found.contains(part), "{part}");
        }
        shows(cluster, &["db2", "db3"], ["READ_WRITE", "NA", "READ"]).await;

        // The index can be accepted, but not the rows. It stays accepted after a failover.
        verify(cluster, "--accept shop.customers").await.expect_code(1);
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        cluster.restart_mysqld("db1").await;
        cluster.comes_back("db1", "db3", LIMIT).await;
        cluster
            .host("db3")
            .execute(&["ALTER USER salted IDENTIFIED BY 'same'"])
            .await;
        verify(cluster, "").await.expect_code(1);
        shows(cluster, &["db2"], ["READ", "NA", "READ_WRITE"]).await;
        verify(cluster, "--member db1").await.expect_code(0);
        verify(cluster, "--member db1 --reset-accepted").await.expect_code(1);
        shows(cluster, &["db1", "db2"], ["READ", "NA", "READ_WRITE"]).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn looking_at_memory_tables_causes_no_gtid() {
    run("verify_memory", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let create = |name| format!("CREATE TABLE {name} (id INT) ENGINE=MEMORY");
        cluster
            .host("db1")
            .execute(&[&create("shop.idle"), &create("app.new"), "INSERT app.new VALUES (1)"])
            .await;
        cluster.host("db1").execute(&["RENAME TABLE app.new TO app.used"]).await;
        verify(cluster, "").await.expect_code(0);

        let db2 = cluster.host("db2");
        db2.kill(Kind::Mysqld);
        cluster.restart_mysqld("db2").await;
        cluster.comes_back("db2", "db1", LIMIT).await;
        verify(cluster, "--schema shop").await.expect_code(0);
        assert!(
            verify(cluster, "")
                .await
                .expect_code(1)
                .stdout
                .contains("db2: table app.used: a restart has emptied")
        );
        let refused = cluster
            .subcommand("db2", &["rejoin", "--clone"])
            .await
            .expect_code(5)
            .stderr;
        assert!(
            refused.contains("app.used") && !refused.contains("shop.idle"),
            "{refused}"
        );
        cluster.subcommand("db2", &["check"]).await;
        assert!(
            !db2.value::<bool>("SELECT LOCATE(@@server_uuid, @@global.gtid_executed) > 0")
                .await
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_clone_that_could_not_finish_is_refused_despite_the_override() {
    run("clone_obstacles", async |sandbox| {
        let options = lossless().standalone().set("*", "degrade.allow_times", 0);
        let cluster = &Cluster::start(
            &sandbox,
            ClusterOptions {
                small_disks: Some(600),
                ..options
            },
        )
        .await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        cluster
            .subcommand("db3", &["maintenance", "on", "--allow-no-failover"])
            .await
            .expect_code(0);
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
        let is_refused = async |part: &str| {
            let output = cluster
                .subcommand("db3", &["rejoin", "--clone", "--from", "db1", "--allow-data-loss"])
                .await;
            let message = output.expect_code(5).stderr;
            assert!(message.contains(part), "{message}");
        };

        db1.execute(&["CREATE TABLE app.`a``b` (id INT)"]).await;
        db1.execute(&[
            "XA START 'x'",
            "INSERT app.`a``b` VALUES (1)",
            "XA END 'x'",
            "XA PREPARE 'x'",
        ])
        .await;
        // A younger one may be about to commit.
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        is_refused("cannot drop app.a`b, because of the backtick; a prepared XA").await;

        db3.execute(&["STOP REPLICA"]).await;
        db1.execute(&[
            "CREATE TABLE app.large (value LONGBLOB)",
            "INSERT app.large VALUES (REPEAT('x', 30000000))",
        ])
        .await;
        cluster.nearly_fill_disk("db3", 10);
        is_refused("the data directory has space for").await;

        db2.pause(Kind::Mysqld);
        let is_waiting = async || {
            db1.try_query::<u8>("SELECT 1 WHERE @@global.gtid_owned <> ''")
                .await?
                .pop()
                .ok_or(String::new())
        };
        wait_for("a commit waits", LIMIT, is_waiting).await;
        is_refused("commits on the donor do not finish").await;
    });
}

/// Dropping these tables frees nothing, and `INNODB_TABLESPACES` does not list their file.
#[test]
#[ignore = "needs root"]
fn a_clone_counts_the_tables_in_the_system_tablespace() {
    run("clone_system_tablespace", async |sandbox| {
        let options = ClusterOptions {
            small_disks: Some(600),
            mysqld: vec!["--innodb-file-per-table=OFF".into()],
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let [db1, db3] = ["db1", "db3"].map(|name| cluster.host(name));
        db1.execute(&[
            "CREATE TABLE app.large (id INT PRIMARY KEY, value LONGBLOB)",
            "SET binlog_format = STATEMENT",
            "INSERT app.large VALUES (1, REPEAT('x', 40000000)), (2, REPEAT('y', 40000000))",
        ])
        .await;
        verify(cluster, "--table app.large").await.expect_code(0);

        // This is enough for everything but the system tablespace.
        cluster.nearly_fill_disk("db3", 100);
        let refused = cluster.subcommand("db3", &["rejoin", "--clone"]).await.expect_code(5);
        assert!(
            refused.stderr.contains("the data directory has space for"),
            "{refused:?}"
        );
        assert_eq!(db3.value::<u32>("SELECT COUNT(*) FROM app.large").await, 2);

        cluster.empty_disk("db3");
        clone(cluster, "db3", &[]).await;
        bed.end().await;
    });
}
