//! Two members, their settings and secret, and a ZooKeeper server.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::application::Application;
use super::container::{Container, login_at};
use super::secret::{APP_PASSWORD, Secret};
use crate::checks::wait_until_settled;
use crate::mysqld_options::{QUICK, light_mysqld};
use crate::process::OrphanPolicy;
use crate::sandbox::{Sandbox, repository};
use crate::sql::Failure;
use crate::subcommands::binary;
use crate::zookeeper;

/// A timeout that only a failing test reaches.
pub const LIMIT: Duration = Duration::from_secs(120);
/// The default content of `settings/initdb/1.sql`. A second run succeeds, and leaves a second row in `runs`.
pub const INITIAL_SQL: &str = "CREATE TABLE IF NOT EXISTS runs (id SERIAL PRIMARY KEY); INSERT INTO runs VALUES ();
    CREATE TABLE IF NOT EXISTS t (id BIGINT UNSIGNED PRIMARY KEY);";
/// More interruptions mean that the name of a step differs in each attempt.
const MAX_INTERRUPTIONS: usize = 400;

/// What a Compose file describes, with a client that writes throughout.
pub struct Deployment {
    pub db1: Container,
    pub db2: Container,
    pub(super) folder: PathBuf,
    pub(super) secret: Secret,
    application: Application,
    _zookeeper: zookeeper::Server,
    _sandbox: Sandbox,
}

impl Deployment {
    /// Prepares a deployment with the given `failover.durability` and a secret of its own. Starts no member.
    pub async fn new(sandbox: &Sandbox, durability: &str) -> Self {
        sandbox.require_namespaces();
        let number = sandbox.next_cluster();
        let network = sandbox.network();
        network.add_bridge(number);
        let zookeeper = zookeeper::Server::start_with(|_| "clientPortAddress=0.0.0.0\n".to_owned()).await;

        let folder = sandbox.folder().join(format!("deployment{number}"));
        let container = |name: &'static str, host: u8| {
            let namespace = network.add_host(OrphanPolicy::Bound, number, host).unwrap();
            Container::new(&folder, name, network.address(number, host), namespace)
        };
        let db1 = container("db1", 1);
        let db2 = container("db2", 2);

        let hosts = format!(
            "127.0.0.1 localhost\n{} zookeeper\n{} db1\n{} db2\n",
            network.own_address(number),
            db1.address,
            db2.address
        );
        let config = include_str!("agent.yaml")
            .replace("@PORT@", &zookeeper.port.to_string())
            .replace("@DURABILITY@", durability);
        let secret = Secret(number * 10);

        let mut deployment = Self {
            application: Application::start([db1.address, db2.address]),
            db1,
            db2,
            folder,
            secret,
            _zookeeper: zookeeper,
            _sandbox: sandbox.clone(),
        };
        deployment.write("hosts", &hosts);
        deployment.write("settings/agent.yaml", &config);
        deployment.write("settings/members", "db1\ndb2\n");
        deployment.write("settings/initdb/1.sql", INITIAL_SQL);
        deployment.write("secrets/app-password", APP_PASSWORD);
        deployment.set_secret(secret);
        deployment.set_restore("");
        deployment
    }

    /// Replaces a file atomically. The containers mount the directories `settings` and `secrets`.
    pub fn write(&self, file: &str, text: &str) {
        let path = self.folder.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();

        let draft = self.folder.join("draft");
        fs::write(&draft, text).unwrap();
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(draft, path).unwrap();
    }

    /// Replaces the passwords in the secret.
    pub fn set_secret(&mut self, secret: Secret) {
        self.secret = secret;
        for kind in Secret::KINDS {
            self.write(
                &format!("secrets/{kind}-password"),
                &format!("{}\n", secret.password(kind)),
            );
        }
    }

    /// Sets `MYSQL_HA_RESTORE` for the next start of each container.
    pub fn set_restore(&self, restore: &str) {
        let variables = [
            format!("MYSQL_DATABASE=app MYSQL_USER=app MYSQL_HA_RESTORE={restore}"),
            format!("BED_BINARY='{}'", binary().canonicalize().unwrap().display()),
            format!("BED_REPOSITORY='{}'", repository().display()),
            format!("BED_MYSQLD_OPTIONS='{} {}'", QUICK.join(" "), light_mysqld().join(" ")),
        ];
        self.write("environment", &variables.join("\n"));
    }

    /// Starts both containers. Does not wait for them.
    pub fn start(&mut self) {
        self.db1.start();
        self.db2.start();
    }

    pub fn members(&self) -> [&Container; 2] {
        [&self.db1, &self.db2]
    }

    /// Returns `FAULT STEP` for each interruption of either member.
    pub fn interruptions(&self) -> Vec<String> {
        self.members().map(Container::interruptions).concat()
    }

    /// Waits until `status` reports a member's lifecycle at `stage`, and returns what the subcommand prints then.
    pub async fn wait_for_stage(&self, member: &Container, stage: &str) -> String {
        let what = format!("{} is at the stage {stage}", member.name);
        self.wait_for(&what, async || check_stage(&member.status().await?, member.name, stage))
            .await;

        let output = member.subcommand(&["status"]).await;
        format!("{}{}", output.stdout, output.stderr)
    }

    /// Waits until the cluster is healthy and uses the secret. Then checks the guarantees.
    pub async fn wait_until_complete(&self) {
        self.wait_for("the cluster is complete", async || {
            let earlier = self.interruptions();
            self.check_health().await?;
            self.check_passwords().await?;
            if self.interruptions() != earlier {
                return Err("a member was interrupted meanwhile".to_owned());
            }
            Ok(())
        })
        .await;
        for member in self.members() {
            member.interrupt_at(&[]);
        }

        let earlier = self.application.acknowledged().len();
        let acknowledged = wait_until_settled("the application writes", LIMIT, async || {
            let acknowledged = self.application.acknowledged();
            if acknowledged.len() == earlier {
                return Err("no write was acknowledged".to_owned());
            }
            Ok(acknowledged)
        })
        .await;

        // An errant transaction never reaches the other member.
        wait_for_transactions(&self.db1, &self.db2).await;
        wait_for_transactions(&self.db2, &self.db1).await;
        for member in self.members() {
            let rows = member.query("SELECT id FROM app.t").await.unwrap();
            let lost: Vec<&u64> = acknowledged
                .iter()
                .filter(|id| !rows.contains(&id.to_string()))
                .collect();
            assert!(lost.is_empty(), "{} lacks acknowledged writes: {lost:?}", member.name);
        }
        assert!(
            !self.application.has_seen_two_writers(),
            "both servers were writable at once"
        );
    }

    /// Polls a condition. The timeout begins again with each interruption.
    async fn wait_for(&self, what: &str, mut condition: impl AsyncFnMut() -> Result<(), Failure>) {
        let mut count = 0;
        let mut since = Instant::now();
        while let Err(reason) = condition().await {
            let interruptions = self.interruptions();
            if interruptions.len() > count {
                count = interruptions.len();
                since = Instant::now();
            }

            assert!(
                since.elapsed() < LIMIT && count < MAX_INTERRUPTIONS,
                "gave up waiting until {what}: {reason}. The last of {count} interruptions: {:?}",
                interruptions.last()
            );
            for member in self.members() {
                let log = member.log();
                assert!(!log.contains("Traceback"), "interrupt.py has failed on {}", member.name);
                assert!(
                    !log.contains("panicked at"),
                    "a process has panicked on {}",
                    member.name
                );
            }

            // The lifecycle takes an injected error for a mistake in the initial SQL, and waits for an edit.
            let has_injected_error = interruptions
                .iter()
                .any(|line| line.starts_with("fail lifecycle/populating/"));
            if has_injected_error && self.db1.state()["phase"]["initial_sql_failed"].is_object() {
                self.write("settings/initdb/1.sql", INITIAL_SQL);
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    }

    async fn check_health(&self) -> Result<(), Failure> {
        let status = self.db1.status().await?;
        for member in self.members() {
            check_stage(&status, member.name, "running")?;

            let state = member.state();
            if state["phase"] != "ready" || state["is_changing_passwords"] != false {
                return Err(format!("the state of {} is {state}", member.name));
            }
        }
        if status["healthy"] != true {
            return Err("the cluster is not healthy".to_owned());
        }
        Ok(())
    }

    /// Checks that each account accepts the secret's password and has no second one.
    async fn check_passwords(&self) -> Result<(), Failure> {
        let accounts = [
            ("root", "root"),
            ("agent", "agent"),
            ("repl_db1", "replication"),
            ("repl_db2", "replication"),
        ];
        for member in self.members() {
            for kind in Secret::KINDS {
                if member.password_in_use(kind) != self.secret.password(kind) {
                    return Err(format!("{} does not use the secret's {kind}-password", member.name));
                }
            }

            let retained = member
                .query("SELECT user FROM mysql.user WHERE user_attributes LIKE '%additional_password%'")
                .await?;
            if !retained.is_empty() {
                return Err(format!("{} has second passwords for {retained:?}", member.name));
            }

            for (user, kind) in accounts {
                let login = login_at(member.address, user, &self.secret.password(kind)).await;
                let connection = login.map_err(|error| format!("{user} on {}: {error}", member.name))?;
                let _ = connection.disconnect().await;
            }
        }
        Ok(())
    }
}

fn check_stage(status: &Value, name: &str, stage: &str) -> Result<(), Failure> {
    let mut members = status["members"].as_array().into_iter().flatten();
    let Some(member) = members.find(|member| member["name"] == name) else {
        return Err(format!("{name} is not in {status}"));
    };

    let lifecycle = &member["agent"]["lifecycle"];
    if lifecycle["stage"] != stage {
        return Err(format!("{name} reports {lifecycle}"));
    }
    Ok(())
}

/// Waits until `member` has all that `other` has executed so far.
async fn wait_for_transactions(member: &Container, other: &Container) {
    let executed = other.value("SELECT @@global.gtid_executed").await;
    let sql = format!("SELECT GTID_SUBTRACT('{executed}', @@global.gtid_executed)");
    wait_until_settled("the members have the same transactions", LIMIT, async || {
        let missing = member.query(&sql).await?.concat();
        if !missing.is_empty() {
            return Err(format!("{} lacks {missing}", member.name));
        }
        Ok(())
    })
    .await;
}
