//! The procedures: their commands, the mistakes that may follow, and what they must achieve. No step is listed here.

use std::time::Instant;

use serde_json::{Value, json};
use support::test_bed::{LIMIT, lossless};
use support::{ClusterOptions, Kind, light_mysqld, next_heartbeat, wait_for};

use super::bench::{Bench, Secrets, ensure};
use crate::hosts::shell;

/// A command is a host and its arguments. `FILE` stands for the secrets file that another host wrote, and
/// `TARGET` for a backup and a time.
pub(crate) struct Procedure {
    pub(crate) name: &'static str,
    goal: Goal,
    pub(crate) commands: &'static [&'static str],
    /// What an operator might run instead of the interrupted command.
    pub(crate) mistakes: &'static [&'static str],
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    Initialized,
    /// db1 has the data, the accounts and the state of a former cluster, and starts a new one.
    Copied,
    /// db3 has been back in time, and is in service again.
    Inspected,
    /// db3's restored data has replaced the cluster's.
    Restored,
    /// The accounts that were broken on this host, and on its replicas, work again.
    Repaired(&'static str),
    Rotated,
    InMaintenance(&'static str),
    InService,
    SwitchedOver,
    FailedOver,
    Rejoined,
    Cloned,
    Left,
    Dissolved,
    Removed,
}

const EVENT: &str = "CREATE EVENT app.hourly ON SCHEDULE EVERY 1 HOUR DO DO 1";

pub(crate) const PROCEDURES: &[Procedure] = &[
    Procedure {
        name: "init",
        goal: Goal::Initialized,
        commands: &[
            "db1 init NEW_CLUSTER --tls",
            "db2 init --join FILE",
            "db3 init --join FILE",
        ],
        mistakes: &[
            "db2 init NEW_CLUSTER --tls",
            "db3 init --join FILE",
            "db1 init --join FILE",
            "db1 init",
        ],
    },
    Procedure {
        name: "init-backup",
        goal: Goal::Copied,
        // Without systemd, the first run ends before the agent starts.
        commands: &["db1 init NEW_CLUSTER --tls --bootstrap", "db1 init --bootstrap"],
        mistakes: &[
            "db1 init",
            "db1 init --bootstrap --restore",
            "db1 init NEW_CLUSTER --tls",
        ],
    },
    Procedure {
        name: "restore",
        goal: Goal::Inspected,
        commands: &["db3 restore TARGET", "db3 restore --rejoin"],
        mistakes: &[
            "db3 restore --rejoin",
            "db3 maintenance off",
            "db3 rejoin --data-complete",
            "db3 init",
            "db1 promote db2",
        ],
    },
    Procedure {
        name: "restore-discard",
        goal: Goal::Restored,
        commands: &["db3 restore --discard-later-writes"],
        mistakes: &[
            "db3 maintenance off",
            "db2 restore --discard-later-writes",
            "db1 promote db2",
            "db3 restore TARGET",
        ],
    },
    Procedure {
        name: "repair",
        goal: Goal::Repaired("db1"),
        commands: &["db1 init"],
        mistakes: &["db2 init", "db1 rotate --finish", "db1 promote db2"],
    },
    Procedure {
        name: "repair-replica",
        goal: Goal::Repaired("db3"),
        commands: &["db3 init"],
        mistakes: &["db1 init", "db3 rotate --finish"],
    },
    Procedure {
        name: "rotate",
        goal: Goal::Rotated,
        commands: &[
            "db1 rotate --tls",
            "db2 rotate --join FILE",
            "db3 rotate --join FILE",
            "db2 rotate --finish",
            "db3 rotate --finish",
            // On the primary, the revocation uses the socket, where its statements can be seen.
            "db1 rotate --finish",
        ],
        mistakes: &[
            "db3 rotate --finish",
            "db1 rotate --finish",
            "db2 rotate",
            "db3 rotate --join FILE",
            "db1 init",
        ],
    },
    Procedure {
        name: "rotate-replica",
        goal: Goal::Rotated,
        commands: &[
            "db2 rotate",
            "db1 rotate --join FILE",
            "db3 rotate --join FILE",
            "db1 rotate --finish",
            "db2 rotate --finish",
            "db3 rotate --finish",
        ],
        mistakes: &[
            "db3 rotate --finish",
            "db1 rotate --finish",
            "db1 rotate",
            "db1 promote db3",
        ],
    },
    Procedure {
        name: "leave",
        goal: Goal::Left,
        commands: &["db3 leave"],
        mistakes: &["db1 remove db3", "db2 leave", "db3 rejoin", "db1 promote db2"],
    },
    Procedure {
        name: "leave-last",
        goal: Goal::Dissolved,
        commands: &["db1 leave"],
        mistakes: &["db2 leave", "db2 remove db1"],
    },
    Procedure {
        name: "remove",
        goal: Goal::Removed,
        commands: &["db1 remove db3"],
        mistakes: &["db2 remove db3", "db1 remove db2", "db1 promote db2"],
    },
    Procedure {
        name: "maintenance-on",
        goal: Goal::InMaintenance("db3"),
        commands: &["db3 maintenance on"],
        mistakes: &[
            "db1 maintenance on db3",
            "db2 maintenance on",
            "db3 maintenance off",
            "db1 promote db3",
        ],
    },
    Procedure {
        name: "maintenance-primary",
        goal: Goal::InMaintenance("db1"),
        commands: &["db1 maintenance on"],
        mistakes: &[
            "db2 maintenance on db1",
            "db2 maintenance on",
            "db1 maintenance off",
            "db2 promote db1",
        ],
    },
    Procedure {
        name: "maintenance-pair",
        goal: Goal::InMaintenance("db2"),
        commands: &["db2 maintenance on --allow-degraded"],
        mistakes: &[
            "db1 maintenance on --allow-degraded",
            "db2 maintenance on",
            "db2 maintenance off",
            "db1 promote db2",
        ],
    },
    Procedure {
        name: "maintenance-off",
        goal: Goal::InService,
        commands: &["db3 maintenance off"],
        mistakes: &[
            "db1 maintenance off",
            "db2 maintenance on",
            "db3 rejoin",
            "db1 promote db3",
        ],
    },
    Procedure {
        name: "promote",
        goal: Goal::SwitchedOver,
        commands: &["db1 promote db2"],
        mistakes: &[
            "db2 promote db2",
            "db3 promote db3",
            "db2 promote db2 --allow-data-loss",
            "db1 rejoin",
        ],
    },
    Procedure {
        name: "promote-failover",
        goal: Goal::FailedOver,
        commands: &["db2 promote db2"],
        mistakes: &[
            "db3 promote db3",
            "db3 promote db3 --allow-data-loss",
            "db3 bootstrap",
            "db2 remove db1",
        ],
    },
    Procedure {
        name: "rejoin",
        goal: Goal::Rejoined,
        commands: &["db3 rejoin"],
        mistakes: &["db3 rejoin --clone", "db1 rejoin", "db2 rejoin"],
    },
    Procedure {
        name: "rejoin-clone",
        goal: Goal::Cloned,
        commands: &["db3 rejoin --clone"],
        mistakes: &[
            "db3 rejoin",
            "db3 rejoin --data-complete",
            "db1 rejoin --clone",
            "db1 promote db2",
        ],
    },
];

impl Procedure {
    pub(crate) fn options(&self) -> ClusterOptions {
        // The load of the other clusters must not expire the lease.
        let options = lossless().standalone().long_lease().set("*", "route.drain", "100ms");
        let options = options
            .set("*", "zookeeper.auth.user", "ha")
            .set("*", "zookeeper.auth.password", "zk-secret");
        let (own_accounts, zookeeper) = (self.goal != Goal::Initialized, vec!["tickTime=2000".into()]);
        let options = ClusterOptions {
            own_accounts,
            zookeeper,
            mysqld: light_mysqld(),
            ..options
        };
        match self.goal {
            Goal::FailedOver => options.set("*", "failover.mode", "manual"),
            Goal::Restored => options.set("*", "degrade.allow_times", 3),
            Goal::Rejoined => options.set("db3", "rejoin.policy", "manual"),
            Goal::InMaintenance("db2") => ClusterOptions {
                hosts: 2,
                ..options.set("*", "degrade.allow_times", 2)
            },
            Goal::Dissolved => ClusterOptions {
                hosts: 2,
                ..options.set("*", "failover.durability", "async")
            },
            _ => options,
        }
    }

    /// Whether a failover must be possible even if the operator abandons the procedure.
    pub(crate) fn is_optional(&self) -> bool {
        !matches!(
            self.goal,
            Goal::Initialized | Goal::Dissolved | Goal::Removed | Goal::FailedOver
        ) && !self.starts_locked_out()
    }

    pub(crate) fn starts_locked_out(&self) -> bool {
        matches!(self.goal, Goal::Repaired(_) | Goal::Copied)
    }

    /// Whether it takes the cluster back to [`Bench::target`], with db3 as the primary.
    pub(crate) fn discards_writes(&self) -> bool {
        self.goal == Goal::Restored
    }

    /// Takes a new or restored cluster to where the procedure starts.
    pub(crate) async fn prepare(&self, bench: &Bench) {
        if self.goal == Goal::Initialized {
            return uninstall(bench).await;
        }
        if bench.runs.get() == 0 {
            bench
                .cluster
                .hosts
                .iter()
                .for_each(|host| bench.start_services(&host.name));
        }
        bench.come_to_rest().await;
    }

    /// Creates the reason for the procedure, while the client is writing.
    pub(crate) async fn cause(&self, bench: &Bench) {
        let host = |name| bench.cluster.host(name);
        match self.goal {
            Goal::Repaired("db1") => {
                host("db1")
                    .execute(&["ALTER USER agent IDENTIFIED BY 'x', repl_db3 IDENTIFIED BY 'x'"])
                    .await;
                for name in ["db2", "db3"] {
                    bench.await_replica(name).await;
                }
                host("db3")
                    .execute(&["STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD"])
                    .await;
            }
            Goal::Repaired(name) => {
                bench
                    .change_locally(name, &["SET sql_log_bin=0", "ALTER USER agent IDENTIFIED BY 'x'"])
                    .await;
                let is_denied = |status: &Value| status["problems"].to_string().contains("denied");
                bench.await_status("the agent is denied", is_denied).await;
            }
            Goal::Copied => {
                host("db1").execute(&[EVENT]).await;
                for name in ["db2", "db3"] {
                    bench.await_replica(name).await;
                }
                bench.run("db1 pause").await.expect_code(0);
                bench.run("db1 fence").await.expect_code(0);
                for host in &bench.cluster.hosts {
                    bench.stop_services(&host.name).await;
                    host.execute(&["STOP REPLICA"]).await;
                    host.run(&[
                        "sh",
                        "-c",
                        "cd \"$0\" && rm -f agent.yaml agent.secrets agent.ca.pem",
                        &host.folder.display().to_string(),
                    ]);
                }
                // A source lists its former replicas until it next writes.
                bench.restart_mysqld("db1").await;
            }
            Goal::Inspected | Goal::Restored => {
                shell(
                    host("db1"),
                    "mysqldump --all-databases --single-transaction > backup.sql",
                );
                host("db1")
                    .execute(&["CREATE TABLE app.dropped (id INT PRIMARY KEY)"])
                    .await;
                bench.target.set(Some((Instant::now(), jiff::Timestamp::now())));
                host("db1").execute(&["DROP TABLE app.dropped"]).await;
                if self.discards_writes() {
                    bench.run("db3 restore TARGET").await.expect_code(0);
                }
            }
            Goal::InService => drop(bench.run("db3 maintenance on").await.expect_code(0)),
            Goal::FailedOver => {
                next_heartbeat(host("db1")).await;
                bench.keep_down("db1");
                bench
                    .await_status("the crash is noticed", |status| status["healthy"] == false)
                    .await;
            }
            Goal::Rejoined => {
                bench.stop_services("db3").await;
                host("db3").execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
                bench.start_agent("db3").await;
            }
            Goal::Cloned => {
                bench.change_locally("db3", &["CREATE SCHEMA errant"]).await;
                bench
                    .await_status("db3 has diverged", |status| {
                        status["problems"].to_string().contains("--clone")
                    })
                    .await;
            }
            Goal::Left => bench.stop_services("db3").await,
            Goal::Dissolved => {
                bench.stop_services("db2").await;
                bench.run("db2 leave").await.expect_code(0);
                bench.stop_services("db1").await;
            }
            Goal::Removed => {
                bench.stop_services("db3").await;
                bench.keep_down("db3");
                bench
                    .await_status("db3 is evicted", |it| {
                        it["topology"]["durability"]["sync"] == json!(["db2"])
                    })
                    .await;
                host("db1").execute(&["DROP USER repl_db3"]).await;
                bench.await_replica("db2").await;
            }
            _ => {}
        }
    }

    /// Checks the result on the servers. `old` has the secrets from before the procedure.
    pub(crate) async fn is_complete(&self, bench: &Bench, old: &[Secrets]) -> Result<(), String> {
        let status = bench.status().await;
        let member = |name: &str| {
            status["members"]
                .as_array()?
                .iter()
                .find(|member| member["name"] == name)
        };
        let has_state = |name, state| ensure(member(name).is_some_and(|it| it["state"] == state), "a state differs");
        match self.goal {
            Goal::Initialized => has_state("db2", "READ").and(has_state("db3", "READ")),
            Goal::Inspected | Goal::Restored => {
                let sql = "SELECT @@server_id < 1 << 31 AND @@event_scheduler = 'ON' AND NOT @@log_bin_trust_function_creators";
                ensure(
                    bench.cluster.host("db3").try_query::<bool>(sql).await? == [true],
                    "a setting remains",
                )?;
                for host in &bench.cluster.hosts {
                    let tables = host.try_query::<String>("SHOW TABLES FROM app LIKE 'dropped'").await?;
                    ensure(
                        tables.is_empty() != self.discards_writes(),
                        "a member has the wrong data",
                    )?;
                }
                has_state("db3", if self.discards_writes() { "READ_WRITE" } else { "READ" })
            }
            Goal::Copied => {
                let db1 = bench.cluster.host("db1");
                has_state("db1", "READ_WRITE")?;
                let sql = "SELECT MIN(STATUS = 'DISABLED') AND @@event_scheduler = 'ON' FROM information_schema.EVENTS";
                ensure(db1.value(sql).await, "the event runs, or could not be enabled")?;
                bench.rejects_accounts(&old[1]).await
            }
            Goal::Rotated => {
                for (host, old) in bench.cluster.hosts.iter().zip(old) {
                    ensure(
                        !host.folder.join("agent.secrets.new").exists(),
                        "agent.secrets.new remains",
                    )?;
                    bench.rejects(old).await?;
                }
                Ok(())
            }
            Goal::InMaintenance(name) => {
                let is_out = member(name).is_some_and(|it| it["maintenance"].is_object() && it["in_sync_set"] == false);
                ensure(is_out, "the member is in service").and(has_state(name, "NA"))
            }
            Goal::Repaired(_) | Goal::InService | Goal::Rejoined | Goal::Cloned => {
                ensure(status["healthy"] == true, "the cluster is not healthy")?;
                has_state("db3", "READ").or(has_state("db3", "READ_WRITE"))
            }
            Goal::SwitchedOver | Goal::FailedOver => has_state("db2", "READ_WRITE"),
            Goal::Removed => ensure(
                status["primary"].is_string() && member("db3").is_none(),
                "db3 is a member",
            ),
            Goal::Left => {
                ensure(
                    status["primary"].is_string() && member("db3").is_none(),
                    "db3 is a member",
                )?;
                let sql = "SELECT SERVICE_STATE = 'ON' AND NOT @@rpl_semi_sync_replica_enabled \
                           FROM performance_schema.replication_connection_status";
                ensure(
                    bench.cluster.host("db3").value(sql).await,
                    "db3 does not replicate without semi-sync",
                )?;
                left_nothing(bench, "db3").await
            }
            Goal::Dissolved => {
                let nodes = bench.cluster.tree.everything().await?;
                ensure(!nodes.contains(&bench.cluster.options.node()), "znodes remain")?;
                let sql = "SELECT COUNT(*) = 0 FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'mysql_ha'";
                ensure(
                    bench.cluster.host("db1").value(sql).await,
                    "the heartbeat schema remains",
                )?;
                left_nothing(bench, "db1").await
            }
        }
    }

    /// Brings back the hosts that the procedure took out.
    pub(crate) async fn restore(&self, bench: &Bench) {
        if self.goal == Goal::Removed {
            let account = [
                "CREATE USER repl_db3 IDENTIFIED BY 'repl-secret'",
                "GRANT REPLICATION SLAVE ON *.* TO repl_db3",
            ];
            bench.cluster.writable_host().await.execute(&account).await;
        }
        if self.discards_writes() {
            bench.cluster.host("db3").execute(&["DROP TABLE app.dropped"]).await;
        }
        if self.goal == Goal::Copied {
            bench.cluster.host("db1").execute(&["DROP EVENT app.hourly"]).await;
        }
        for name in ["db2", "db3"].iter().filter(|_| self.goal == Goal::Copied) {
            let command = format!("{name} init --join FILE --clone");
            assert!(
                bench.has_succeeded(&command, &bench.run(&command).await).await,
                "`{command}` fails"
            );
            bench.run(&command).await.expect_code(0);
        }
        bench.down.set(None);
        if matches!(self.goal, Goal::Left | Goal::Dissolved | Goal::Removed) {
            wait_for("every mysqld answers", LIMIT, async || {
                bench.cluster.hosts.last().expect("there are hosts").is_writable().await
            })
            .await;
            for host in bench.cluster.hosts.iter().filter(|host| !host.is_running(Kind::Agent)) {
                bench.start_agent(&host.name).await;
            }
        }
    }
}

async fn left_nothing(bench: &Bench, name: &str) -> Result<(), String> {
    let host = bench.cluster.host(name);
    let sql = "SELECT COUNT(*) = 0 FROM performance_schema.persisted_variables";
    ensure(host.value(sql).await, "persisted variables remain")?;
    ensure(
        std::fs::read_dir(host.state_directory()).is_ok_and(|files| files.count() == 0),
        "state files remain",
    )
}

/// Leaves a plain replica set, which is much cheaper than starting another. Each run has its own `zookeeper.root`.
async fn uninstall(bench: &Bench) {
    let cluster = &bench.cluster;
    for host in &cluster.hosts {
        [Kind::Guard, Kind::Agent].into_iter().for_each(|kind| host.kill(kind));
    }
    cluster.stop_waiting("db1").await;
    for host in &cluster.hosts {
        let settings = "SET GLOBAL ssl_ca='ca.pem', GLOBAL ssl_cert='server-cert.pem', GLOBAL ssl_key='server-key.pem', \
                        GLOBAL sync_binlog=0, GLOBAL rpl_semi_sync_replica_enabled=OFF, GLOBAL super_read_only=OFF";
        host.execute(&["RESET PERSIST", settings, "ALTER INSTANCE RELOAD TLS"])
            .await;
        let remove = "cd \"$0\" && rm -rf agent.yaml* agent.secrets* agent.*pem state/* run/* mysql/mysql-ha-*";
        host.run(&["sh", "-c", remove, &host.folder.display().to_string()]);
        if host.name != "db1" {
            host.execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
            cluster.follow(&host.name, "db1").await;
        }
    }
    let accounts = "DROP USER IF EXISTS mysql_ha_agent, ha, ha@localhost, repl_db1, repl_db2, repl_db3";
    cluster.host("db1").execute(&[accounts]).await;
    for name in ["db2", "db3"] {
        bench.await_replica(name).await;
    }
}
