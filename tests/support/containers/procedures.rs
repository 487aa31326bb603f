//! The procedures of a deployment, each with its checks. They must complete wherever they are interrupted.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use super::application::FIRST_ID;
use super::container::Fault;
use super::deployment::{Deployment, LIMIT};
use super::secret::{APP_PASSWORD, Secret};
use crate::mysqld::Server;
use crate::process::command;
use crate::sandbox::repository;
use crate::subcommands::CommandOutput;

const DUMP_ROWS: u32 = 500;

/// Starts both members on empty volumes. db1 starts the cluster, and db2 joins it.
pub async fn start_cluster(deployment: &mut Deployment) {
    deployment.start();
    deployment.wait_until_complete().await;

    for member in deployment.members() {
        let runs = member.value("SELECT COUNT(*) FROM app.runs").await;
        assert_eq!(runs, "1", "runs of the initial SQL on {}", member.name);
    }
}

/// Changes every password of a running cluster.
pub async fn change_passwords(deployment: &mut Deployment) {
    let old = deployment.secret;
    deployment.set_secret(Secret(old.0 + 1));
    deployment.wait_until_complete().await;

    for member in deployment.members() {
        for (user, kind) in [("root", "root"), ("agent", "agent"), ("repl_db2", "replication")] {
            let login = member.login(user, &old.password(kind)).await;
            assert!(
                login.is_err_and(|error| error.contains("Access denied")),
                "{} does not reject the old password of {user}",
                member.name
            );
        }
    }
}

/// Starts a cluster from a dump. The faults apply to db1, once it waits for the dump.
pub async fn load_dump(deployment: &mut Deployment, faults: &[(Fault, &str)]) {
    deployment.set_restore("dump");
    deployment.start();
    let dump = deployment.folder.join("dump.sql");
    write_dump(&dump).await;
    deployment.wait_for_stage(&deployment.db1, "awaiting_dump").await;

    deployment.db1.interrupt_at(faults);
    load_until_accepted(deployment, &dump).await;
    deployment.wait_until_complete().await;

    let repeated = load(deployment, &dump).await;
    assert!(has_data_already(&repeated), "{repeated:?}");
    for member in deployment.members() {
        let rows = member
            .value(&format!("SELECT COUNT(*) FROM app.t WHERE id < {FIRST_ID}"))
            .await;
        assert_eq!(rows, DUMP_ROWS.to_string(), "rows of the dump on {}", member.name);

        let tables = member.query("SHOW TABLES FROM app").await.unwrap();
        assert_eq!(tables, ["t"], "the initial SQL has run on {}", member.name);
    }
}

/// Repeats a load that has failed, as an operator would.
async fn load_until_accepted(deployment: &Deployment, dump: &Path) {
    let mut since = Instant::now();
    loop {
        let earlier = deployment.interruptions();
        let output = load(deployment, dump).await;
        // An interrupted load may have been complete.
        if output.code == 0 || has_data_already(&output) {
            return;
        }

        eprintln!("load has exited with {}: {}", output.code, output.stderr.trim());
        assert!(!output.stderr.contains("Traceback"), "interrupt.py has failed");
        if deployment.interruptions() != earlier {
            since = Instant::now();
        }
        assert!(since.elapsed() < LIMIT, "the load fails without a fault: {output:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn load(deployment: &Deployment, dump: &Path) -> CommandOutput {
    let input = File::open(dump).unwrap();
    deployment
        .db1
        .subcommand_with_input(&["container", "load"], input.into())
        .await
}

fn has_data_already(output: &CommandOutput) -> bool {
    output.code == 5 && output.stderr.contains("has data already")
}

/// Dumps a server whose root and agent have other passwords than the deployment's.
async fn write_dump(path: &Path) {
    let password = APP_PASSWORD.replace('\\', r"\\").replace('\'', "''");
    let set_password = format!("ALTER USER app IDENTIFIED BY '{password}'");
    let rows: Vec<String> = (1..=DUMP_ROWS).map(|id| format!("({id})")).collect();
    let insert = format!("INSERT INTO app.t (id) VALUES {}", rows.join(","));

    let origin = Server::start().await;
    // The help texts would be most of the dump.
    origin
        .root_runs(&[&set_password, &insert, "TRUNCATE mysql.help_topic"])
        .await;
    command(&[
        &repository().join("target/servers/bin/mysqldump").display().to_string(),
        &format!("--socket={}", origin.socket().display()),
        &format!("--result-file={}", path.display()),
        "--user=root",
        "--all-databases",
        "--single-transaction",
        "--set-gtid-purged=ON",
    ]);
}
