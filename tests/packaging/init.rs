//! Follows Getting started, with one container for each host.

mod backup;
mod maintenance;

use std::time::Duration;

use support::zookeeper;

use crate::documented;
use crate::machine::{Machine, wait_for};
use crate::mysqld::{Mysqld, none_refused};
use crate::{DPKG, RPM, copy_packages};

struct Host {
    machine: Machine,
    mysql: Mysqld,
    /// Whether `init` is killed again and again before it may finish.
    is_interrupted: bool,
}

impl Host {
    /// Boots a host with Debian's layout and root login, the .deb and a running mysqld. `more` is appended to its command line.
    fn debian(name: &str, more: &str) -> Self {
        let machine = Machine::boot();
        let mysql = Mysqld::install(&machine, "mysql", "", more);
        let host = Self {
            machine,
            mysql,
            is_interrupted: false,
        }
        .start(name, &DPKG.install(1));
        host.ask(
            "SET sql_log_bin=0; INSTALL PLUGIN auth_socket SONAME \"auth_socket.so\"; \
             ALTER USER root@localhost IDENTIFIED WITH auth_socket",
        );
        host
    }

    /// Like `debian`, with the unit, option file and socket of Red Hat's packages, and the .rpm.
    fn red_hat(name: &str, more: &str) -> Self {
        let (machine, socket) = (Machine::boot(), "/var/lib/mysql/mysql.sock".to_owned());
        let mysql = Mysqld::install(&machine, "mysqld", "", &format!("--socket={socket} {more}"));
        machine.shell(
            "rm -r /etc/mysql && mkdir /etc/my.cnf.d && echo '!includedir /etc/my.cnf.d' > /etc/my.cnf && \
             sed -i s,/etc/mysql/my.cnf,/etc/my.cnf, /etc/systemd/system/mysqld.service && systemctl daemon-reload",
        );
        Self {
            machine,
            mysql: Mysqld { socket, ..mysql },
            is_interrupted: false,
        }
        .start(name, &RPM.install(1))
    }

    fn start(self, name: &str, install: &str) -> Self {
        let Self { machine, mysql, .. } = &self;
        // The containers share one network, and the servers differ in their ports.
        machine.shell(&format!(
            "hostname {name} && echo '127.0.0.1 localhost db1 db2 db3' > /etc/hosts"
        ));
        machine
            .shell("printf '[auto]\\nserver-uuid=%s\\n' $(cat /proc/sys/kernel/random/uuid) > /var/lib/mysql/auto.cnf");
        machine.shell(&format!(
            "chown mysql /var/lib/mysql/auto.cnf && systemctl start {}",
            mysql.unit
        ));
        copy_packages(machine, 1);
        machine.shell(install);
        wait_for("mysqld answers", || {
            mysql.ask(machine, "SET sql_log_bin=0; DROP USER agent; DROP ROLE mysql_ha_agent")
        });
        self
    }

    fn ask(&self, sql: &str) -> String {
        self.mysql.ask(&self.machine, sql).unwrap()
    }

    fn mysqld_pid(&self) -> String {
        self.machine.shell(&format!(
            "systemctl show --property MainPID --value {}",
            self.mysql.unit
        ))
    }

    /// Runs a documented `init` command twice. The second run must change nothing.
    fn init(&self, command: &str, zookeeper: &zookeeper::Server) {
        let port = support::ports::free();
        let command = command.replace(
            "zk1,zk2,zk3",
            &format!("127.0.0.1:{} --set zookeeper.clear_text=true", zookeeper.port),
        );
        let first = format!("{command} --set http.listen=127.0.0.1:{port}");
        if self.is_interrupted {
            self.interrupt(&first);
        }
        let command = format!("cd /root && umask 077 && {command}");
        println!("{}", self.machine.shell(&format!("cd /root && umask 077 && {first}")));
        wait_for("the handover unit has started", || {
            self.machine.attempt("systemctl is-active mysql-ha-handover")
        });
        let (_, again) = self.machine.try_shell(&format!("{command} --json"));
        assert!(again.contains("\"changed\": false"), "{again}");
    }

    /// Kills each run shortly after it has printed its plan, until no step is left. The delay grows while the plan does
    /// not shrink, so that a run gets about one step further than the last.
    fn interrupt(&self, command: &str) {
        let (mut delay, mut fewest) = (0.001, usize::MAX);
        loop {
            let kill = format!("read pid; read title; sleep {delay}; kill -KILL $pid; cat");
            let output = self
                .machine
                .shell(&format!("cd /root && sh -c 'echo $$; exec {command}' | {{ {kill}; }}"));
            let is_step = |line: &&str| {
                line.trim()
                    .split_once(". ")
                    .is_some_and(|(n, _)| n.parse::<u8>().is_ok())
            };
            let left = output.lines().filter(is_step).count();
            if left == 0 {
                assert!(output.contains("Nothing to change"), "{output}");
                return;
            }
            assert!(delay < 60.0 && !output.contains(" failed ("), "{output}");
            delay = if left < fewest { 0.001 } else { delay * 2.0 };
            fewest = fewest.min(left);
        }
    }

    /// Restarts mysqld with an option file that is read after ours.
    fn restart_with(&self, options: &str) {
        let directory = if self.mysql.unit == "mysql" {
            "/etc/mysql/conf.d"
        } else {
            "/etc/my.cnf.d"
        };
        std::fs::write(
            self.machine.path(&format!("{directory}/site.cnf")),
            format!("[mysqld]\n{options}\n"),
        )
        .unwrap();
        self.machine.shell(&format!(
            "chmod 644 {directory}/site.cnf && systemctl restart {}",
            self.mysql.unit
        ));
        wait_for("mysqld answers", || self.mysql.ask(&self.machine, "SELECT 1"));
    }

    fn loads_each_plugin_once(&self) {
        let sql = "SELECT (SELECT COUNT(*) FROM performance_schema.error_log WHERE DATA LIKE \"%already exists%\"), \
                   COUNT(*) FROM information_schema.PLUGINS WHERE PLUGIN_NAME REGEXP \"^(rpl_semi_sync|clone)\"";
        assert_eq!(
            wait_for("mysqld answers", || self.mysql.ask(&self.machine, sql)),
            "0\t3"
        );
    }

    fn replicate_from(&self, source: &Self, auto_position: u8) {
        self.ask(&format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST=\"127.0.0.1\", SOURCE_PORT={}, SOURCE_USER=\"repl\", \
             SOURCE_PASSWORD=\"repl-secret\", SOURCE_AUTO_POSITION={auto_position}, GET_SOURCE_PUBLIC_KEY=1; \
             START REPLICA",
            source.mysql.port
        ));
    }

    fn join(&self, first: &Self, command: &str, zookeeper: &zookeeper::Server) {
        std::fs::copy(
            first.machine.path("/etc/mysql-ha-agent/agent.secrets"),
            self.machine.path("/root/agent.secrets"),
        )
        .unwrap();
        self.init(command, zookeeper);
    }

    /// Waits until `check` warns about exactly these rules.
    fn warns_about(&self, rules: &[&str]) {
        wait_for(&format!("check warns only about {rules:?}"), || {
            let output = self.machine.attempt("mysql-ha-agent check")?;
            let warnings = output
                .lines()
                .filter_map(|line| line.strip_prefix("WARN")?.split_whitespace().next());
            if warnings.eq(rules.iter().copied()) {
                Ok(())
            } else {
                Err(output)
            }
        });
    }

    fn switches_over(&self) {
        self.machine
            .shell(&format!("set -e\n{}", documented::SWITCHOVER.text()));
    }
}

fn with_gtids(id: u8) -> String {
    format!("--server-id={id} --gtid-mode=ON --enforce-gtid-consistency=ON")
}

/// Adopts a primary and its replica under writes. Then switches over, and restarts the old primary.
async fn is_adopted([db1, db2]: &[Host; 2], auto_position: u8) {
    let zookeeper = zookeeper::Server::start().await;
    db2.replicate_from(db1, auto_position);
    wait_for("the replica is connected", || {
        db1.mysql
            .ask(&db1.machine, "SHOW REPLICAS")
            .and_then(|rows| match rows.is_empty() {
                true => Err(rows),
                false => Ok(()),
            })
    });
    let writer = db1.mysql.start_writer().await;
    let [first, join] = documented::ADOPT.init_commands();
    db1.init(&first, &zookeeper);
    db2.join(db1, &join, &zookeeper);
    assert_eq!(
        db2.ask("SELECT @@super_read_only, @@relay_log_purge, @@sync_binlog"),
        "1\t1\t1"
    );
    none_refused(writer).await;
    db1.switches_over();
    db1.machine.shell(&format!("systemctl restart {}", db1.mysql.unit));
    db1.loads_each_plugin_once();
}

/// Every server starts with `read_only`, and with semi-sync plugins from my.cnf.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn what_orchestrator_leaves_is_adopted() {
    let hosts = [1, 2].map(|id| Host::debian(&format!("db{id}"), &with_gtids(id)));
    for host in &hosts {
        host.restart_with(
            "read_only=ON\nplugin-load-add=semisync_source.so\nplugin-load-add=semisync_replica.so\n\
             rpl_semi_sync_replica_enabled=ON",
        );
    }
    hosts[0].ask("SET GLOBAL read_only=OFF, GLOBAL rpl_semi_sync_source_enabled=ON");
    is_adopted(&hosts, 1).await;
}

/// The replica has only `read_only`, keeps its relay logs, and replicates by file and position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn what_mha_leaves_is_adopted() {
    let hosts = [1, 2].map(|id| Host::red_hat(&format!("db{id}"), &with_gtids(id)));
    hosts[1].restart_with("read_only=ON\nrelay_log_purge=OFF");
    is_adopted(&hosts, 0).await;
}

/// Relaxed flushing, a binary log filter, and plugins in `mysql.plugin`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn what_ansible_roles_leave_is_adopted() {
    let hosts = [1, 2].map(|id| Host::debian(&format!("db{id}"), &with_gtids(id)));
    hosts[0].restart_with("binlog_do_db=app");
    let (done, refusal) = hosts[0]
        .machine
        .try_shell("mysql-ha-agent init --cluster orders --zookeeper localhost --set zookeeper.clear_text=true");
    assert!(
        !done && refusal.contains("nothing was changed: binlog_do_db=app"),
        "{refusal}"
    );
    for host in &hosts {
        host.restart_with("sync_binlog=0\ninnodb_flush_log_at_trx_commit=2");
        host.ask(
            "INSTALL PLUGIN rpl_semi_sync_source SONAME \"semisync_source.so\"; \
             INSTALL PLUGIN clone SONAME \"mysql_clone.so\"",
        );
    }
    is_adopted(&hosts, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn interrupted_adoption_is_finished() {
    let hosts = [1, 2].map(|id| Host {
        is_interrupted: true,
        ..Host::debian(&format!("db{id}"), &with_gtids(id))
    });
    is_adopted(&hosts, 1).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn interrupted_clone_is_finished() {
    let zookeeper = zookeeper::Server::start().await;
    let (db1, db2) = (
        Host::debian("db1", ""),
        Host {
            is_interrupted: true,
            ..Host::red_hat("db2", "")
        },
    );
    db1.ask("INSERT INTO app.t (id) VALUES (1)");
    let [first, join] = documented::BOOTSTRAP.init_commands();
    db1.init(&first, &zookeeper);
    db2.join(&db1, &join, &zookeeper);
    assert_eq!(db2.ask("SELECT COUNT(*) FROM app.t"), "1");
    db2.switches_over();
}

// Multi-threaded, so that the client keeps writing while the test blocks on a command.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn running_replica_set_is_adopted() {
    let zookeeper = zookeeper::Server::start().await;
    let hosts = [1, 2, 3].map(|id| Host::debian(&format!("db{id}"), &with_gtids(id)));
    let [db1, replicas @ ..] = &hosts;
    for replica in replicas {
        replica.replicate_from(db1, 1);
    }
    wait_for("both replicas are connected", || match db1.ask("SHOW REPLICAS") {
        rows if rows.lines().count() == 2 => Ok(()),
        rows => Err(rows),
    });
    let before = hosts.each_ref().map(Host::mysqld_pid);
    let writer = db1.mysql.start_writer().await;

    let [first, join] = documented::ADOPT.init_commands();
    db1.init(&first, &zookeeper);
    for replica in replicas {
        replica.join(db1, &join, &zookeeper);
    }
    for host in &hosts {
        // `skip_name_resolve` takes effect at the next restart.
        host.warns_about(&["name-resolution"]);
    }
    // The package restarts the agent and the guard within the default lease.
    let (agents, epoch) = (crate::pids(&db1.machine), crate::epoch(&db1.machine));
    copy_packages(&db1.machine, 2);
    db1.machine.shell(&DPKG.install(2));
    assert_ne!(crate::pids(&db1.machine), agents);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(crate::epoch(&db1.machine), epoch);
    println!(
        "{} writes during the adoption and an upgrade, none refused",
        none_refused(writer).await.writes.len()
    );
    assert_eq!(hosts.each_ref().map(Host::mysqld_pid), before);
    let modes = "cd /etc/mysql-ha-agent && stat -c '%a %U:%G' agent.secrets agent.yaml /etc/mysql/conf.d/mysql-ha.cnf";
    assert_eq!(
        db1.machine.shell(modes),
        "600 root:mysql-ha\n640 root:mysql-ha\n644 root:root"
    );
    db1.switches_over();
    db1.machine.shell("systemctl restart mysql");
    // `skip_name_resolve` is now on, and differs from the others' until they restart too.
    db1.warns_about(&["promotion-effects"]);
    db1.loads_each_plugin_once();
}

#[tokio::test]
#[ignore = "needs root"]
async fn new_cluster_is_started() {
    let zookeeper = zookeeper::Server::start().await;
    let (db1, db2) = (Host::debian("db1", ""), Host::red_hat("db2", ""));
    for host in [&db1, &db2] {
        // The default before MySQL 9.5.
        for mode in ["ON_PERMISSIVE", "OFF_PERMISSIVE", "OFF"] {
            host.ask(&format!(
                "SET GLOBAL gtid_mode=IF(@@gtid_mode = \"OFF\", \"OFF\", \"{mode}\")"
            ));
        }
    }
    db1.ask("INSERT INTO app.t (id) VALUES (1)");

    let [first, join] = documented::BOOTSTRAP.init_commands();
    db1.init(&first, &zookeeper);
    db2.join(&db1, &join, &zookeeper);
    db2.machine.shell("test -s /etc/my.cnf.d/mysql-ha.cnf");
    db2.loads_each_plugin_once();
    // `init` cannot know whether the cloned accounts need host names.
    db2.warns_about(&["name-resolution", "failover-ready"]);
    db2.switches_over();
    assert_eq!(
        db2.ask("INSERT INTO app.t (id) VALUES (2); SELECT COUNT(*) FROM app.t"),
        "2"
    );
}
