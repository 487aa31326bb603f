//! What `restore` loads, and what becomes of a load that nobody watches.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use support::past::Past;
use support::test_bed::{LIMIT, TestBed, at_rest};
use support::{Cluster, ClusterOptions, Kind, run, wait_for};
use tokio::process::{Child, Command};

use super::restores::{DUMP, command, options, shell};
use super::undo::{is_refused, restore, write};

#[test]
#[ignore = "needs root"]
fn the_load_takes_what_the_server_would_now_reject_and_keeps_its_plugins() {
    run("undo_settings", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let [db1, db3] = ["db1", "db3"].map(|name| cluster.host(name));

        // Each zero takes two bytes in the dump, so the row exceeds the default `max_allowed_packet`.
        let wide: String = (0..260).map(|index| format!(", c{index} VARCHAR(50)")).collect();
        let statements = "CREATE TABLE app.large (id INT PRIMARY KEY, tag INT, data LONGBLOB, KEY (tag)); \
             INSERT INTO app.large VALUES (1, 1, REPEAT(x'00', 40000000)); \
             SET autocommit=ON /*!80400 , restrict_fk_on_non_standard_key=OFF */; \
             CREATE TABLE app.child (tag INT PRIMARY KEY, FOREIGN KEY (tag) REFERENCES app.large (tag)); \
             /*!90400 CREATE JSON RELATIONAL DUALITY VIEW app.tags AS \
                SELECT JSON_DUALITY_OBJECT('_id': tag) FROM app.child */";
        write(cluster, statements).await;
        for host in &cluster.hosts {
            host.execute(&["SET GLOBAL innodb_strict_mode=OFF"]).await;
        }
        write(
            cluster,
            &format!("CREATE TABLE app.wide (id INT PRIMARY KEY{wide}) CHARSET latin1"),
        )
        .await;
        db3.execute(&["SET GLOBAL innodb_strict_mode=ON"]).await;
        shell(db1, &format!("touch login; {DUMP} --max-allowed-packet=1G > whole"));

        let installed = "SELECT CONCAT((SELECT GROUP_CONCAT(name ORDER BY name) FROM mysql.plugin), \
             (SELECT GROUP_CONCAT(component_urn) FROM mysql.component), @@global.max_allowed_packet, \
             @@global.innodb_strict_mode)";
        db3.pause(Kind::Agent);
        db3.execute(&[
            "SET GLOBAL super_read_only=OFF",
            "INSTALL PLUGIN auth_socket SONAME 'auth_socket.so'",
            "INSTALL COMPONENT 'file://component_log_sink_json'",
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
        db3.resume(Kind::Agent);
        let before: String = db3.value(installed).await;

        let output = restore(cluster, "--from @whole").await.expect_code(0);
        assert!(output.stdout.contains("has the primary's data"), "{output:?}");
        assert_eq!(db3.value::<String>(installed).await, before);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_dump_of_one_schema_serves_only_to_copy_rows_back() {
    run("undo_schema", async |sandbox| {
        let bed = TestBed::start(&sandbox, options().set("*", "verify.automatic", false)).await;
        let cluster = &bed.cluster;
        let [db1, db3] = ["db1", "db3"].map(|name| cluster.host(name));

        // Nobody has compared the members, and the primary lacks this row.
        write(
            cluster,
            "CREATE TABLE app.drift (id INT PRIMARY KEY); INSERT INTO app.drift VALUES (7)",
        )
        .await;
        db1.execute(&["SET sql_log_bin:=0", "DELETE FROM app.drift"]).await;

        write(
            cluster,
            "CREATE SCHEMA my_shop; CREATE TABLE my_shop.orders (id INT PRIMARY KEY, weight FLOAT); \
             CREATE TABLE my_shop.other (id INT PRIMARY KEY); CREATE PROCEDURE my_shop.p() DO 1",
        )
        .await;
        shell(
            db1,
            "touch login; mysqldump --single-transaction my_shop orders > orders 2>&1",
        );
        write(
            cluster,
            "INSERT INTO my_shop.orders VALUES (1, 1); INSERT INTO my_shop.other VALUES (1); CREATE USER clerk; \
             GRANT SELECT ON app.t TO clerk; DROP PROCEDURE my_shop.p; USE app; CREATE VIEW v AS SELECT * FROM t; \
             ALTER TABLE my_shop.orders ADD total INT DEFAULT 7; ALTER TABLE my_shop.other ADD total INT; \
             DELETE FROM my_shop.orders",
        )
        .await;

        let arguments = ["restore", "--json", "--find", "my_shop.*", "--since", "10 minutes ago"];
        let found = cluster.subcommand("db1", &arguments).await.json();
        let mistake = &found["transactions"][9];
        assert_eq!(found["total"], 10, "{found}");
        assert!(
            mistake["kinds"][0] == "DELETE" && mistake["tables"][0] == "orders",
            "{found}"
        );
        for host in &cluster.hosts {
            wait_for("the search has left no replica behind", LIMIT, async || {
                let replicas: Vec<(u32, String, u16, u32, String)> = host.query("SHOW REPLICAS").await;
                let are_members = replicas.iter().all(|replica| (1..=3).contains(&replica.0));
                are_members.then_some(()).ok_or(format!("{replicas:?}"))
            })
            .await;
        }

        is_refused(cluster, "--from @orders", "add --before").await;
        let gtid = mistake["gtid"].as_str().expect("it has a GTID");
        let output = restore(cluster, &format!("--from @orders --before {gtid}"))
            .await
            .expect_code(0);
        assert!(
            output
                .stderr
                .contains("my_shop.orders that you copy back may be inexact")
        );
        assert_eq!(
            db3.query::<(u8, u8)>("SELECT id, total FROM my_shop.orders").await,
            [(1, 7)]
        );

        is_refused(cluster, "--discard-later-writes --allow-data-loss", "has only my_shop").await;
        restore(cluster, "--rejoin").await.expect_code(0);

        // The replica's own rows were saved, and those of the dump were not.
        let saved = shell(db3, "cat state/rows/*.sql");
        assert!(
            saved.contains("`drift` (`id`) VALUES (7)") && !saved.contains("my_shop"),
            "{saved}"
        );
        command(cluster, db1, "verify --schema my_shop").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn what_the_agent_cannot_see_is_not_compared() {
    run("undo_unseen", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");

        write(
            cluster,
            "CREATE PROCEDURE app.p() DO 1; REVOKE SELECT, TRIGGER ON *.* FROM mysql_ha_agent",
        )
        .await;
        shell(db1, &format!("touch login; {DUMP} --skip-routines > whole"));
        restore(cluster, "--from @whole --backup-only").await.expect_code(0);

        let stderr = restore(cluster, "--discard-later-writes --allow-degraded")
            .await
            .expect_code(5)
            .stderr;
        let (_, grant) = stderr.split_once("run on the primary: ").expect(&stderr);
        db1.execute(&[grant.lines().next().expect("it has a line")]).await;

        is_refused(
            cluster,
            "--discard-later-writes --allow-degraded",
            "procedure app.p is missing",
        )
        .await;
        is_refused(
            cluster,
            "--discard-later-writes --allow-degraded --dry-run",
            "without --routines",
        )
        .await;
        restore(cluster, "--rejoin").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

/// Starts loading the file `name` on db3, with an output that nobody reads.
fn start_unwatched(cluster: &Cluster, name: &str) -> Child {
    let file = cluster.host("db1").folder.join(name).display().to_string();
    let arguments = [
        "restore",
        "--defaults-file",
        "/dev/null",
        "--backup-only",
        "--from",
        &file,
    ];
    let line = cluster.subcommand_line("db3", &arguments);
    let clients = support::repository().join("target/servers/bin");

    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).kill_on_drop(true);
    command.env(
        "PATH",
        format!("{}:{}", std::env::var("PATH").unwrap(), clients.display()),
    );
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop((child.stdout.take(), child.stderr.take()));
    child
}

/// Waits until a list in `status --json` has `text`, and returns the status.
async fn status_says(cluster: &Cluster, list: &str, text: &str) -> Value {
    wait_for(text, LIMIT, async || {
        let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
        let said = status[list].to_string();
        said.contains(text).then_some(status).ok_or(said)
    })
    .await
}

#[test]
#[ignore = "needs root"]
fn a_load_outlives_its_terminal_and_a_failed_one_is_reported_and_undone() {
    run("undo_unwatched", async |sandbox| {
        let stock = ClusterOptions {
            past: Some(Past::Stock),
            ..options()
        };
        let bed = TestBed::start(&sandbox, stock).await;
        let cluster = &bed.cluster;
        let [db1, db3] = ["db1", "db3"].map(|name| cluster.host(name));

        // Each megabyte of the slow dump takes half a second.
        let megabyte = "printf -- '-- %01048576d\\nDO SLEEP(0.5);\\n' 0";
        shell(
            db1,
            &format!(
                "touch login; {DUMP} > whole; for i in $(seq 16); do {megabyte}; done > pauses; \
                 sed '/^USE `app`;/r pauses' whole > slow; sed '/^USE `app`;/a secret nonsense;' whole > broken"
            ),
        );

        let mut killed = start_unwatched(cluster, "slow");
        status_says(cluster, "warnings", " s to go").await;
        killed.kill().await.unwrap();
        status_says(cluster, "problems", "no longer running").await;
        let check = command(cluster, db3, "check --nagios").await.expect_code(2);
        assert!(check.stdout.contains("restore"), "{check:?}");

        let mut hung_up = start_unwatched(cluster, "slow");
        let status = status_says(cluster, "warnings", "loading the backup").await;
        assert_eq!(status["healthy"], true, "{status}");
        let pid = Pid::from_raw(hung_up.id().unwrap().cast_signed()).unwrap();
        kill_process(pid, Signal::HUP).unwrap();
        assert!(hung_up.wait().await.unwrap().success());

        let stderr = restore(cluster, "--from @broken").await.expect_code(1).stderr;
        assert!(
            stderr.contains("another backup") && !stderr.contains("/broken"),
            "{stderr}"
        );
        let status = status_says(cluster, "problems", "error 1064").await;
        assert!(!status.to_string().contains("secret nonsense"), "{status}");

        // No member of this cluster has started with the clone plugin.
        restore(cluster, "--rejoin").await.expect_code(0);
        at_rest(cluster, "db1").await;
        command(cluster, db1, "verify").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn a_search_does_not_hold_a_compressed_transaction() {
    run("undo_compressed", async |sandbox| {
        let mut compressing = options();
        compressing.mysqld.push("--binlog-transaction-compression=ON".into());
        let bed = TestBed::start(&sandbox, compressing).await;
        let cluster = &bed.cluster;

        let statements = "CREATE TABLE app.blobs (id INT PRIMARY KEY, data BLOB); \
             SET cte_max_recursion_depth=30000; \
             INSERT INTO app.blobs WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30000) \
             SELECT i, REPEAT('x', 5000) FROM n; INSERT INTO app.blobs VALUES (0, '')";
        write(cluster, statements).await;

        // The transaction has 150 MB.
        let limited = ["prlimit", "--data=120000000"];
        let search = ["restore", "--json", "--find", "app.blobs"];
        let found = cluster
            .wrapped_subcommand(&limited, "db1", &search)
            .await
            .expect_code(0)
            .json();
        let kinds_and_rows = |index: usize| {
            let transaction = &found["transactions"][index];
            (transaction["kinds"][0].as_str(), transaction["rows"].as_u64())
        };
        assert_eq!(found["total"], 3, "{found}");
        assert_eq!(
            [1, 2].map(kinds_and_rows),
            [(Some("INSERT"), None), (Some("INSERT"), Some(1))]
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn later_statements_explain_only_what_they_have_changed() {
    run("undo_explained", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");

        write(
            cluster,
            "CREATE SCHEMA gone; CREATE SCHEMA shop; USE shop; CREATE VIEW price AS SELECT 100 AS a; \
             CREATE VIEW edited AS SELECT 77777 AS a; CREATE TABLE mood (kind ENUM('👍', 'ok')); \
             CREATE TABLE parent (id INT PRIMARY KEY); INSERT INTO parent VALUES (1); \
             CREATE TABLE child (id INT PRIMARY KEY, n INT, FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE); \
             INSERT INTO child VALUES (1, 77777); CREATE PROCEDURE pay() DO 1; CREATE ROLE staff; \
             CREATE USER shop, clerk; GRANT staff TO clerk; GRANT EXECUTE ON PROCEDURE pay TO clerk",
        )
        .await;

        // The dump has the view `price` as the later statement defines it.
        let dump = "mysqldump --routines --events --single-transaction --databases mysql mysql_ha app shop";
        let edits = "/shop`;/,$ { s/77777/77778/; s/select 100 /select 0 /; }";
        shell(db1, &format!("touch login; {dump} | sed '{edits}' > edited"));
        db1.execute(&["SET sql_log_bin:=0", "GRANT SELECT ON app.* TO shop"])
            .await;
        write(
            cluster,
            "USE shop; CREATE OR REPLACE VIEW price AS SELECT 0 AS a; DROP SCHEMA gone; ALTER TABLE parent COMMENT 'x'; \
             DROP ROLE staff; DROP PROCEDURE pay; CREATE USER other; GRANT SELECT ON shop.* TO other; \
             CREATE TABLE IF NOT EXISTS cache (id INT) ENGINE=MEMORY; DROP TABLE cache",
        )
        .await;
        restore(cluster, "--from @edited --backup-only").await.expect_code(0);

        let stderr = restore(cluster, "--discard-later-writes --allow-degraded")
            .await
            .expect_code(5)
            .stderr;
        let findings = "target: account 'shop'@'%' has another password or other privileges; schema gone is missing; \
             table shop.child has other values; table shop.mood may have other labels; \
             view shop.edited has another definition; view shop.price is as a discarded statement has defined it. Likely";
        assert!(stderr.contains(findings), "{stderr}");
        restore(cluster, "--rejoin").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}
