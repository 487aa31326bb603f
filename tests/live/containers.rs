//! The containers' lifecycle, without a container engine. `tests/run procedures container` interrupts every step.

use std::time::Duration;

use support::containers::{
    Container, Deployment, Fault, INITIAL_SQL, LIMIT, Secret, change_passwords, load_dump, start_cluster,
};
use support::{Sandbox, run, wait_until_settled};

/// Long enough for several rounds of the lifecycle.
const SEVERAL_ROUNDS: Duration = Duration::from_secs(6);
const INSERT_EXTRA_ROW: &str = "INSERT INTO app.t (id) VALUES (7)";
const COUNT_EXTRA_ROW: &str = "SELECT COUNT(*) FROM app.t WHERE id = 7";

/// Returns the value of a query, once the server answers it.
async fn value_after_start(member: &Container, sql: &str) -> String {
    let rows = wait_until_settled("the server answers", LIMIT, async || member.query(sql).await).await;
    rows.concat()
}

/// Returns a stopped cluster in which only db1 has the extra row.
async fn origin_of_copies(sandbox: &Sandbox) -> Deployment {
    let mut origin = Deployment::new(sandbox, "async").await;
    start_cluster(&mut origin).await;

    origin.db2.kill().await;
    origin.db1.query(INSERT_EXTRA_ROW).await.expect("db1 is writable");
    origin.db1.kill().await;
    origin
}

fn assert_interrupted(member: &Container, faults: &[(Fault, &str)]) {
    let steps = member.interruptions();
    for &(_, part) in faults {
        assert!(
            steps.iter().any(|step| step.contains(part)),
            "{} has not reached {part}: {steps:?}",
            member.name
        );
    }
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_first_start_join_and_password_change_complete() {
    run("container_sample", async |sandbox| {
        let first_start = [(Fault::Kill, "sql-create-user"), (Fault::Fail, "-topology/")];
        let join = [(Fault::Fail, "sql-grant"), (Fault::Kill, "replace-rejoin.json")];
        let password_change = [
            (Fault::Kill, "replace-agent.mysql.password"),
            (Fault::Fail, "replace-root.password"),
        ];

        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        deployment.db1.interrupt_at(&first_start);
        deployment.db2.interrupt_at(&join);
        start_cluster(&mut deployment).await;
        assert_interrupted(&deployment.db1, &first_start);
        assert_interrupted(&deployment.db2, &join);

        deployment.db1.interrupt_at(&password_change);
        change_passwords(&mut deployment).await;
        assert_interrupted(&deployment.db1, &password_change);
    });
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_load_can_be_repeated() {
    run("container_load", async |sandbox| {
        let faults = [(Fault::Kill, "/load-user/")];
        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        load_dump(&mut deployment, &faults).await;
        assert_interrupted(&deployment.db1, &faults);
    });
}

#[test]
#[ignore = "needs root"]
fn a_newer_copy_on_the_second_member_is_not_erased() {
    run("container_newer_copy", async |sandbox| {
        let origin = origin_of_copies(&sandbox).await;
        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        deployment.db1.copy_volumes_of(&origin.db2);
        deployment.db2.copy_volumes_of(&origin.db1);
        deployment.set_restore("volumes");
        deployment.start();

        let status = deployment.wait_for_stage(&deployment.db1, "blocked").await;
        assert!(status.contains("that db1 lacks"), "{status}");
        tokio::time::sleep(SEVERAL_ROUNDS).await;
        assert_eq!(deployment.db2.value(COUNT_EXTRA_ROW).await, "1");
        for member in deployment.members() {
            assert_eq!(member.value("SELECT @@read_only").await, "1");
        }

        // The operator gives the newer copy up.
        deployment.db2.kill().await;
        deployment.db2.empty_volumes();
        deployment.db2.start();
        deployment.wait_until_complete().await;
    });
}

#[test]
#[ignore = "needs root"]
fn an_older_copy_on_the_second_member_is_replaced_by_a_clone() {
    run("container_older_copy", async |sandbox| {
        let origin = origin_of_copies(&sandbox).await;
        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        deployment.db1.copy_volumes_of(&origin.db1);
        deployment.db2.copy_volumes_of(&origin.db2);
        deployment.set_restore("volumes");
        start_cluster(&mut deployment).await;

        for member in deployment.members() {
            assert_eq!(member.value(COUNT_EXTRA_ROW).await, "1");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_leftover_restore_setting_does_not_erase_a_removed_member() {
    run("container_leftover_setting", async |sandbox| {
        let mut deployment = Deployment::new(&sandbox, "async").await;
        start_cluster(&mut deployment).await;
        deployment.set_restore("volumes");

        // The agent may disable writes again between the two statements.
        let errant_write = format!("SET GLOBAL super_read_only = OFF; {INSERT_EXTRA_ROW}");
        wait_until_settled("db2 has an errant row", LIMIT, async || {
            let outcome = deployment.db2.query(&errant_write).await;
            if deployment.db2.query(COUNT_EXTRA_ROW).await? != ["1"] {
                return Err(format!("{outcome:?}"));
            }
            Ok(())
        })
        .await;

        deployment.db2.kill().await;
        wait_until_settled("db2 is removed", LIMIT, async || {
            let output = deployment.db1.subcommand(&["remove", "db2"]).await;
            if output.code != 0 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                return Err(output.stderr);
            }
            Ok(())
        })
        .await;

        // ZooKeeper's password stays, so that db2 sees a cluster with a primary.
        deployment.write("secrets/agent-password", &Secret(1).password("agent"));
        deployment.db2.start();
        assert_eq!(value_after_start(&deployment.db2, COUNT_EXTRA_ROW).await, "1");
        tokio::time::sleep(SEVERAL_ROUNDS * 3).await;
        assert_eq!(value_after_start(&deployment.db2, COUNT_EXTRA_ROW).await, "1");
    });
}

#[test]
#[ignore = "needs root"]
fn failed_initial_sql_is_reported_and_can_be_corrected() {
    run("container_initial_sql", async |sandbox| {
        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        deployment.write(
            "settings/initdb/1.sql",
            &format!("{INITIAL_SQL} SELECT * FROM missing;"),
        );
        deployment.start();

        let status = deployment.wait_for_stage(&deployment.db1, "initial_sql_failed").await;
        assert!(status.contains("1.sql has failed"), "{status}");

        deployment.write("settings/initdb/1.sql", INITIAL_SQL);
        deployment.wait_until_complete().await;
        assert_eq!(deployment.db2.value("SELECT COUNT(*) FROM app.runs").await, "1");
    });
}

#[test]
#[ignore = "needs root"]
fn a_stale_marker_file_erases_nothing() {
    run("container_stale_marker", async |sandbox| {
        let mut deployment = Deployment::new(&sandbox, "async").await;
        start_cluster(&mut deployment).await;
        let uuid = deployment.db2.value("SELECT @@server_uuid").await;
        let data = deployment.db2.data();

        // Older versions wrote the marker, and no state file.
        for (marker, has_state_file) in [("dump\n", true), ("initialisation\n", false), ("dump\n", false)] {
            deployment.db2.kill().await;
            std::fs::write(data.join(".mysql-ha-incomplete"), marker).expect("the volume is writable");
            if !has_state_file {
                std::fs::remove_file(data.join(".mysql-ha-state")).expect("a member has a state file");
            }

            deployment.db2.start();
            deployment.wait_until_complete().await;
            let current = deployment.db2.value("SELECT @@server_uuid").await;
            assert_eq!(current, uuid, "erased by {marker:?}; state file: {has_state_file}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn status_has_no_hint_for_hosts_while_a_dump_is_awaited() {
    run("container_awaiting_dump", async |sandbox| {
        let mut deployment = Deployment::new(&sandbox, "lossless").await;
        deployment.set_restore("dump");
        deployment.start();

        let status = deployment.wait_for_stage(&deployment.db1, "awaiting_dump").await;
        assert!(status.contains("dump"), "{status}");
        for word in ["bootstrap", "systemctl", "journalctl"] {
            assert!(!status.contains(word), "{status}");
        }
    });
}
