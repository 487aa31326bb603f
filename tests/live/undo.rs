//! `restore` with faulty backups and unusual servers. `tests/generated/restore` has the ordinary histories.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, at_rest};
use support::{Cluster, CommandOutput, Kind, run, wait_for};

use super::rejoin::agent;
use super::restores::{DUMP, command, options, shell};

/// Runs `restore` on db3, as the account in `login`. `@` stands for the folder that has that file, which is db1's.
pub(super) async fn restore(cluster: &Cluster, options: &str) -> CommandOutput {
    let folder = format!("{}/", cluster.host("db1").folder.display());
    command(
        cluster,
        cluster.host("db3"),
        &format!("restore --defaults-file @login {options}").replace('@', &folder),
    )
    .await
}

pub(super) async fn is_refused(cluster: &Cluster, options: &str, why: &str) {
    let stderr = restore(cluster, options).await.expect_code(5).stderr;
    assert!(stderr.contains(why), "{stderr}");
}

/// Runs statements on db1, and waits until db3 has them.
pub(super) async fn write(cluster: &Cluster, statements: &str) {
    let db1 = cluster.host("db1");
    db1.execute(&statements.split("; ").collect::<Vec<_>>()).await;
    let executed: String = db1.value("SELECT @@global.gtid_executed").await;
    assert!(
        cluster
            .host("db3")
            .value::<bool>(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 120) = 0"))
            .await
    );
}

#[test]
#[ignore = "needs root"]
fn a_faulty_backup_is_refused_or_never_serves() {
    run("undo_faulty", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");

        write(
            cluster,
            "CREATE TABLE app.audit (id INT PRIMARY KEY); INSERT INTO app.audit VALUES (1)",
        )
        .await;
        shell(
            db1,
            &format!("touch login; {DUMP} > whole; {DUMP} --ignore-table=app.audit > partial"),
        );
        shell(
            db1,
            "head -n -12 whole > cut; grep -av '^INSERT INTO `audit`' whole > emptied",
        );
        write(
            cluster,
            "XA START 'x'; INSERT INTO app.audit VALUES (2); XA END 'x'; XA PREPARE 'x'",
        )
        .await;
        shell(db1, &format!("{DUMP} > prepared"));
        write(
            cluster,
            "XA COMMIT 'x'; CREATE INDEX i ON app.audit (id); CREATE TABLE IF NOT EXISTS app.audit (id INT)",
        )
        .await;
        write(
            cluster,
            "CREATE TABLE IF NOT EXISTS app.new (id INT PRIMARY KEY); RENAME TABLE app.new TO app.newer",
        )
        .await;

        is_refused(cluster, "--from @cut", "incomplete").await;
        is_refused(cluster, "--from @partial", "such as table app.audit\n").await;
        is_refused(cluster, "--from @prepared", "XA transaction").await;
        is_refused(cluster, "--from @whole --before 2020-01-01", "is not older").await;
        is_refused(cluster, "--from @whole --before 2099-01-01", "do not reach").await;
        is_refused(cluster, "", "no backup was named").await;
        is_refused(cluster, "--discard-later-writes", "no restored data").await;

        assert!(
            restore(cluster, "--from @emptied")
                .await
                .expect_code(1)
                .stderr
                .contains("app.audit differs")
        );
        command(cluster, db1, "promote db3").await.expect_code(5);
        restore(cluster, "--rejoin").await.expect_code(0);
        command(cluster, db1, "verify").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn a_restore_outlasts_crashes_and_a_changed_password() {
    run("undo_crashes", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let db3 = cluster.host("db3");

        shell(
            db1,
            &format!("{DUMP} > older; printf '[client]\\nuser=dba\\npassword=new\\n' > login"),
        );
        write(
            cluster,
            "CREATE USER dba IDENTIFIED BY 'old'; GRANT ALL ON *.* TO dba WITH GRANT OPTION",
        )
        .await;
        shell(
            db1,
            &format!("{DUMP} > whole; sed '/^USE `app`;/a nonsense;' whole > broken"),
        );
        write(
            cluster,
            "ALTER USER dba IDENTIFIED BY 'new'; CREATE TABLESPACE space; CREATE SCHEMA frozen",
        )
        .await;
        write(
            cluster,
            "CREATE TABLE frozen.t (id INT PRIMARY KEY) TABLESPACE space; ALTER SCHEMA frozen READ ONLY=1",
        )
        .await;
        let target = jiff::Timestamp::now();

        is_refused(cluster, "--from @older", "dba is newer").await;
        assert!(
            command(cluster, db3, "rejoin --clone")
                .await
                .expect_code(5)
                .stderr
                .contains("read-only schema")
        );
        assert!(
            restore(cluster, "--from @broken")
                .await
                .expect_code(1)
                .stderr
                .contains("nonsense")
        );

        let crashed = agent(cluster, "db3").await.expect("db3's agent is registered");
        db3.execute(&["FLUSH LOCAL ENGINE LOGS"]).await;
        db3.kill(Kind::Mysqld);
        db3.kill(Kind::Agent);
        cluster.start_mysqld("db3").await;
        db3.start(Kind::Agent);
        wait_for("the new agent has published its server", LIMIT, async || {
            let record = agent(cluster, "db3").await?;
            let is_new = record["instance"] != crashed["instance"] && record["server"].is_object();
            if is_new { Ok(()) } else { Err(record.to_string()) }
        })
        .await;

        is_refused(cluster, &format!("--before {target}"), "incomplete").await;
        restore(cluster, &format!("--from @whole --before {target}"))
            .await
            .expect_code(0);

        db1.kill(Kind::Mysqld);
        cluster
            .wait_for_topology("db2 is the primary", LIMIT, |topology| topology["primary"] == "db2")
            .await;
        cluster.comes_back("db1", "db2", LIMIT).await;
        assert!(
            restore(cluster, "--rejoin")
                .await
                .expect_code(0)
                .stdout
                .contains("has the primary's data")
        );
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_lagging_replica_hides_no_mistake_and_loses_no_row() {
    run("undo_lagging", async |sandbox| {
        // The automatic comparison would find the extra row, and `restore` would then not even start.
        let bed = TestBed::start(&sandbox, options().set("*", "verify.automatic", false)).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let db3 = cluster.host("db3");

        // Only db3 will have the row 2, and the oldest logs.
        shell(db1, "touch login");
        write(
            cluster,
            "CREATE TABLE app.audit (id INT PRIMARY KEY); INSERT INTO app.audit VALUES (1), (2)",
        )
        .await;
        db1.execute(&["SET sql_log_bin:=0", "DELETE FROM app.audit WHERE id = 2"])
            .await;
        bed.writer.wait_for_acknowledged(300).await;
        for host in [db1, cluster.host("db2")] {
            host.execute(&["FLUSH BINARY LOGS"]).await;
            write(cluster, "DO SLEEP(1)").await;
            host.execute(&["PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"]).await;
        }
        command(cluster, db3, "maintenance on").await.expect_code(0);
        db3.execute(&["STOP REPLICA"]).await;
        db1.execute(&["DELETE FROM app.audit"]).await;

        let found = restore(cluster, "--find app.audit --json").await.json();
        assert_eq!(found["total"], 3, "{found}");
        let gtid = found["transactions"][2]["gtid"].as_str().expect("it has a GTID");
        restore(cluster, &format!("--before {gtid}")).await.expect_code(0);

        assert!(
            restore(cluster, "--rejoin")
                .await
                .expect_code(1)
                .stderr
                .contains("only copy")
        );
        assert_eq!(db3.query::<u8>("SELECT id FROM app.audit").await, [2]);
        restore(cluster, "--rejoin --allow-data-loss").await.expect_code(0);
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn going_back_spares_a_primary_that_cannot_step_down() {
    run("undo_blocked", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");

        write(cluster, "CREATE TABLE app.audit (id INT PRIMARY KEY)").await;
        write(cluster, "CREATE USER root@'192.0.2.1' IDENTIFIED BY 'old'").await;
        shell(db1, &format!("touch login; {DUMP} > whole"));
        write(cluster, "ALTER USER root@'192.0.2.1' IDENTIFIED BY 'new'").await;
        restore(cluster, "--from @whole --backup-only").await.expect_code(0);

        // Going back must not revive an old password of the administrator.
        let hash = "SELECT HEX(authentication_string) FROM mysql.user WHERE Host = '192.0.2.1'";
        assert_eq!(
            cluster.host("db3").value::<String>(hash).await,
            db1.value::<String>(hash).await
        );

        let mut holder = db1.hold("LOCK TABLES app.audit WRITE").await;
        is_refused(cluster, "--discard-later-writes", "add --allow-degraded").await;
        is_refused(
            cluster,
            "--discard-later-writes --allow-degraded",
            "app.audit cannot be read",
        )
        .await;

        // The comparison does not read a table that is newer than the target.
        let lock_another = "UNLOCK TABLES; CREATE TABLE app.later (id INT PRIMARY KEY); LOCK TABLES app.later WRITE";
        for statement in lock_another.split("; ") {
            holder.query_drop(statement).await.expect("the session is open");
        }
        let stderr = restore(cluster, "--discard-later-writes --allow-degraded")
            .await
            .expect_code(1)
            .stderr;
        assert!(
            stderr.contains("db1 has not stepped down") && stderr.contains("called off"),
            "{stderr}"
        );
        holder
            .query_drop("UNLOCK TABLES")
            .await
            .expect("the session has survived");

        restore(cluster, "--cancel").await.expect_code(0);
        at_rest(cluster, "db1").await;
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

/// During the load, the server already has the backup's GTIDs, and administrators can write. A report of that state
/// must not outlive the command, or it calls off a `--discard-later-writes` that follows at once.
#[test]
#[ignore = "needs root"]
fn the_agent_reports_the_restored_server_when_the_command_ends() {
    run("undo_report", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let server_id: u64 = cluster.host("db3").value("SELECT @@global.server_id").await;

        // The pause makes sure that the agent probes the server during the load.
        shell(
            cluster.host("db1"),
            &format!("touch login; {DUMP} | sed '/^USE `app`;/a DO SLEEP(2);' > slow"),
        );
        restore(cluster, "--from @slow --backup-only").await.expect_code(0);

        // The load runs under another `server_id`. The agent needs a moment to notice that the restore has ended.
        for _ in 0..20 {
            let record = agent(cluster, "db3").await.expect("db3's agent is registered");
            assert_eq!(record["server"]["server_id"], server_id, "{record}");
            assert_eq!(record["server"]["writable"], false, "{record}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        restore(cluster, "--rejoin").await.expect_code(0);
        bed.end().await;
    });
}
