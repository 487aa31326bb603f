//! Tests the .deb and .rpm in a Debian container with systemd (`tests/packaging/boot`), mysqld and ZooKeeper. Covers
//! installation, upgrades under write load, removal (refused on a primary) and shutting down the primary's host. The
//! documented commands for systemd hosts are run verbatim.

#![allow(clippy::unwrap_used)]

mod documented;
mod init;
mod machine;
mod mysqld;

use std::path::Path;
use std::process::Command;

use serde_json::json;
use support::dns::Bind;
use support::{repository, zookeeper};

use machine::{Machine, must, servers, wait_for};
use mysqld::{Mysqld, none_refused, until_refused};

/// The commands of a package manager.
struct Manager {
    ending: &'static str,
    /// The flag that reinstalls the current version.
    again: &'static str,
    remove: &'static str,
    is_installed: &'static str,
}

const DPKG: Manager = Manager {
    ending: "deb",
    again: "",
    remove: "dpkg --remove mysql-ha-agent",
    is_installed: "dpkg --status mysql-ha-agent | grep ' ok installed'",
};
const RPM: Manager = Manager {
    ending: "rpm",
    again: "--force",
    remove: "rpm --force-debian --erase mysql-ha-agent",
    is_installed: "rpm --query mysql-ha-agent",
};

impl Manager {
    /// Returns the documented install command, run in this version's directory.
    fn install(&self, version: u8) -> String {
        let block = documented::INSTALL.text();
        let (deb, rpm) = block
            .lines()
            .last()
            .and_then(|line| line.split_once("# or: "))
            .expect("a line for both");
        // rpm cannot see dependencies that dpkg installed.
        let rpm = rpm.replace("rpm --upgrade", "rpm --force-debian --nodeps --upgrade");
        format!(
            "cd /root/{version} && {}",
            if self.ending == DPKG.ending { deb } else { rpm.as_str() }
        )
    }
}

const UNITS: [&str; 10] = [
    "mysql-ha-agent.service",
    "mysql-ha-guard.service",
    "mysql-ha-handover.service",
    "mysql-ha-route.service",
    "mysql-ha-verify.service",
    "mysql-ha-agent@orders.service",
    "mysql-ha-guard@orders.service",
    "mysql-ha-handover@orders.service",
    "mysql-ha-route@orders.service",
    "mysql-ha-verify@orders.service",
];

/// Files that the package provides for other programs, relative to `/usr/share`.
const FOR_OTHERS: [&str; 16] = [
    "mysql-ha-agent/haproxy.cfg",
    "mysql-ha-agent/zoo.cfg",
    "mysql-ha-agent/zoo-tls.cfg",
    "mysql-ha-agent/prometheus-rules.yml",
    "mysql-ha-agent/prometheus-rules.test.yml",
    "mysql-ha-agent/grafana-dashboard.json",
    "mysql-ha-agent/status.schema.json",
    "mysql-ha-agent/hooks/dns-name",
    "mysql-ha-agent/examples/application.rs",
    "mysql-ha-agent/examples/follow.py",
    "mysql-ha-agent/examples/java/ReadWriteDataSource.java",
    "mysql-ha-agent/examples/java/RouterFollower.java",
    "bash-completion/completions/mysql-ha-agent",
    "zsh/vendor-completions/_mysql-ha-agent",
    "zsh/site-functions/_mysql-ha-agent",
    "fish/vendor_completions.d/mysql-ha-agent.fish",
];

// Multi-threaded, so that the client keeps writing while the test blocks on a package manager.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn installed_upgraded_under_writes_and_removed() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let machine = Machine::boot();
    let zookeeper = zookeeper::Server::start().await;
    let mysql = Mysqld::install(&machine, "mysql", "", "");
    copy_packages(&machine, 1);
    copy_packages(&machine, 2);
    for manager in [DPKG, RPM] {
        installed(&machine, &manager);
        if manager.ending == DPKG.ending {
            mysqld_gets_its_settings(&machine, &mysql);
        }
        becomes_primary(&machine, zookeeper.port, &mysql);
        upgraded(&machine, &manager, &mysql).await;
        upgrade_skips_restart_in_an_outage(&machine, &manager, &zookeeper);
        if manager.ending == DPKG.ending {
            works_in_its_sandbox(&machine);
            logs_to_the_journal(&machine);
            moves_an_address(&machine);
            changes_a_dns_name(&machine);
            routes(&machine, zookeeper.port);
            hands_over_to_a_second_server(&machine, zookeeper.port);
            prestop_and_prestart_run(&machine, &mysql);
        } else {
            hands_over_when_its_host_is_shut_down(&machine, &manager, zookeeper.port, &mysql).await;
        }
        removed(&machine, &manager);
    }
}

/// Puts both packages of the binary under test in `/root/VERSION`. Each version is built once in a run.
fn copy_packages(machine: &Machine, version: u8) {
    let _building = support::lock("packages");
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("packages-{version}"));
    let stamp = folder.with_extension("run");
    let this_run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());

    if std::fs::read_to_string(&stamp).unwrap_or_default() != this_run {
        let mut build = Command::new(repository().join("packaging/build"));
        build.arg(support::binary()).arg(version.to_string());
        must(build.env("DPKG_DEB_COMPRESSOR_TYPE", "none"));
        let _ = std::fs::remove_dir_all(&folder);
        must(
            Command::new("cp")
                .arg("-a")
                .arg(repository().join("target/packages"))
                .arg(&folder),
        );
        std::fs::write(stamp, this_run).unwrap();
    }
    must(
        Command::new("cp")
            .arg("-a")
            .arg(folder)
            .arg(machine.path(&format!("/root/{version}"))),
    );
}

fn installed(machine: &Machine, manager: &Manager) {
    machine.shell(&manager.install(1));
    // Installation must not start or enable any unit.
    for unit in ["agent", "guard", "handover", "route"] {
        let (_, output) = machine.try_shell(&format!(
            "systemctl is-enabled mysql-ha-{unit}; systemctl is-active mysql-ha-{unit}"
        ));
        assert_eq!(output, "disabled\ninactive\n", "{unit}");
    }
    // Only `init` installs the drop-ins for mysqld's unit.
    assert!(!machine.shell("systemctl cat mysql").contains("mysql-ha-agent"));
    let modes =
        machine.shell("stat -c '%a %U %G' /etc/mysql-ha-agent /etc/mysql-ha-agent/agent.yaml /var/lib/mysql-ha-agent");
    assert_eq!(modes, "750 root mysql-ha\n640 root mysql-ha\n750 root root");
    // The example configuration and the units must be valid.
    machine.shell("mysql-ha-agent config show && man --where 8 mysql-ha-agent mysql-ha-agent-promote");
    machine.shell(&format!("cd /usr/share && ls {}", FOR_OTHERS.join(" ")));
    let units = UNITS.join(" ");
    assert_eq!(machine.shell(&format!("systemd-analyze verify {units} 2>&1")), "");
    for unit in UNITS.into_iter().filter(|unit| unit.contains('@')) {
        let programs = machine.shell(&format!(
            "systemctl cat {unit} | grep '^Exec.*=/usr/bin/mysql-ha-agent '"
        ));
        let own = |line: &str| line.ends_with(" --config /etc/mysql-ha-agent/%i.yaml");
        assert!(
            programs.lines().all(own),
            "{unit} would manage the server of agent.yaml: {programs}"
        );
    }
    let directories = machine.shell("systemctl show --property StateDirectory --value mysql-ha-agent@orders");
    assert_eq!(directories, "mysql-ha-agent/orders mysql-ha-keys");
    // Check the effective values, because systemd ignores unknown settings.
    let retained = "systemctl show --property RestartPreventExitStatus --property WatchdogUSec mysql-ha-agent";
    let retained = machine.shell(retained);
    assert!(
        retained.contains("RestartPreventExitStatus=2") && !retained.contains("WatchdogUSec=0"),
        "{retained}"
    );
    for unit in UNITS {
        // systemd rates an exposure score below 5 as OK.
        let output = machine.shell(&format!("systemd-analyze security --no-pager {unit} | tail -n 1"));
        println!("{output}");
        assert!(output.contains(" OK ") || output.contains(" SAFE "), "{output}");
    }
}

/// Both semi-sync plugins must be loaded but disabled. The agent enables them.
fn mysqld_gets_its_settings(machine: &Machine, mysql: &Mysqld) {
    machine.shell("install -m 0644 /usr/share/mysql-ha-agent/mysql-ha.cnf /etc/mysql/conf.d/ && systemctl start mysql");
    let sql = "SELECT @@gtid_mode, @@server_id, @@rpl_semi_sync_source_enabled, @@rpl_semi_sync_replica_enabled";
    assert_eq!(wait_for("mysqld answers", || mysql.ask(machine, sql)), "ON\t1\t0\t0");
}

/// Writes an agent configuration and appends `more`. Debug logging puts completed actions in the journal.
fn configure(machine: &Machine, file: &str, name: &str, zookeeper: u16, mysql: &Mysqld, more: &str) {
    let Mysqld { unit, socket, port } = mysql;
    let config = format!(
        "cluster: orders\nname: {name}\nzookeeper: {{hosts: ['127.0.0.1:{zookeeper}']}}\nfailover: {{durability: async}}\nhttp: {{listen: 'off'}}\n\
         log: {{level: debug}}\n\
         mysql: {{socket: {socket}, user: agent, password: agent-secret, advertise: '127.0.0.1:{port}', \
         service_unit: {unit}.service, replication: {{user: repl, password: repl-secret}}}}\n{more}"
    );
    std::fs::write(machine.path(file), config).unwrap();
}

/// Bootstraps a single-server cluster.
fn becomes_primary(machine: &Machine, zookeeper: u16, mysql: &Mysqld) {
    configure(machine, "/etc/mysql-ha-agent/agent.yaml", "db1", zookeeper, mysql, "");
    machine.shell("systemctl enable --now mysql-ha-guard mysql-ha-agent mysql-ha-handover");
    accepts_writes(machine, || drop(machine.try_shell("mysql-ha-agent bootstrap")));
    // Group members can query ZooKeeper without root. Other users cannot read the configuration.
    let as_nobody = |group: &str| {
        machine
            .try_shell(&format!(
                "setpriv --reuid nobody --regid {group} --clear-groups mysql-ha-agent history"
            ))
            .0
    };
    assert!(as_nobody("mysql-ha") && !as_nobody("nogroup"));
}

/// Waits until `status` shows a writable primary. Calls `meanwhile` between polls.
fn accepts_writes(machine: &Machine, meanwhile: impl Fn()) {
    wait_for("db1 is writable", || match machine.try_shell("mysql-ha-agent status") {
        (_, output) if output.contains("READ_WRITE") && output.contains("primary of epoch") => Ok(()),
        (_, output) => {
            meanwhile();
            Err(output)
        }
    });
}

fn pids(machine: &Machine) -> String {
    machine.shell("systemctl show --property MainPID mysql-ha-agent mysql-ha-guard | grep .")
}

fn status(machine: &Machine) -> serde_json::Value {
    serde_json::from_str(&machine.try_shell("mysql-ha-agent status --json").1).unwrap()
}

fn epoch(machine: &Machine) -> serde_json::Value {
    status(machine)["epoch"].clone()
}

/// An upgrade restarts the processes without a role change or a failed write. If the new version rejects the
/// configuration, the old one keeps running.
async fn upgraded(machine: &Machine, manager: &Manager, mysql: &Mysqld) {
    let (before, epoch_before) = (pids(machine), epoch(machine));
    let upgrade = manager.install(2);
    let writer = mysql.start_writer().await;
    let file = machine.path("/etc/mysql-ha-agent/agent.yaml");
    let config = std::fs::read_to_string(&file).unwrap();
    machine.shell(&upgrade);
    let after = pids(machine);
    // Compare whole lines, because an old PID may be a prefix of a new one.
    assert!(
        before.lines().all(|pid| after.lines().all(|now| now != pid)),
        "not restarted: {before} {after}"
    );
    assert_eq!(
        std::fs::read_to_string(&file).unwrap(),
        config,
        "the configuration was replaced"
    );
    accepts_writes(machine, || ());
    assert_eq!(epoch(machine), epoch_before);

    std::fs::write(&file, format!("{config}no_such_key: 1\n")).unwrap();
    let again = machine.shell(&format!("{upgrade} {}", manager.again));
    assert!(
        again.contains("no_such_key") && again.contains("NOT restarted"),
        "{again}"
    );
    assert_eq!(pids(machine), after);
    std::fs::write(&file, config).unwrap();
    let written = none_refused(writer).await.writes.len();
    println!("{written} writes during the upgrades, none refused");
}

/// Returns the agent's PID, or 0 if it is not running.
fn agents_pid(machine: &Machine) -> String {
    machine.shell("systemctl show --property MainPID --value mysql-ha-agent")
}

/// An upgrade must not restart the primary's agent in a ZooKeeper outage: it could not take over the lease.
fn upgrade_skips_restart_in_an_outage(machine: &Machine, manager: &Manager, zookeeper: &zookeeper::Server) {
    let before = agents_pid(machine);
    zookeeper.freeze();
    let output = machine.shell(&format!("{} {}", manager.install(2), manager.again));
    zookeeper.thaw();
    assert!(
        output.contains("mysql-ha-agent.service was NOT restarted") && output.contains("ZooKeeper is unreachable"),
        "{output}"
    );
    assert_eq!(agents_pid(machine), before);
    accepts_writes(machine, || ());
}

/// The sandbox must let the guard kill a mysqld of another user, and let the agent start its unit again.
fn works_in_its_sandbox(machine: &Machine) {
    let mysqld = || machine.shell("systemctl is-active mysql || true");
    let journal = || machine.shell("journalctl --no-pager --lines=60 --unit=mysql --unit='mysql-ha*'");
    // Ask the local agent: the records in ZooKeeper may be stale.
    let is_primary = || match machine.try_shell("mysql-ha-agent preremove") {
        (false, _) if mysqld() == "active" => Ok(()),
        (_, output) => Err(output + &journal()),
    };
    // The default watchdog fires at about the time the lease expires. If it wins, the new agent renews the lease,
    // and a primary without a successor is not fenced.
    let drop_ins = "/run/systemd/system/mysql-ha-agent.service.d";
    machine.shell(&format!(
        "mkdir -p {drop_ins} && printf '[Service]\\nWatchdogSec=15s\\n' > {drop_ins}/watchdog.conf && \
         systemctl daemon-reload && systemctl restart mysql-ha-agent"
    ));
    wait_for("the restarted agent holds the lease", is_primary);

    let before = agents_pid(machine);
    machine.shell("systemctl kill --kill-whom=main --signal STOP mysql mysql-ha-agent");
    wait_for("the guard kills the frozen mysqld", || match mysqld().as_str() {
        "failed" => Ok(()),
        state => Err(format!("{state}\n{}", journal())),
    });
    wait_for("systemd starts another agent", || match agents_pid(machine) {
        pid if pid == "0" || pid == before => Err(pid),
        _ => Ok(()),
    });
    wait_for("mysqld is the primary again", is_primary);
    machine.shell(&format!("rm {drop_ins}/watchdog.conf && systemctl daemon-reload"));
}

/// The `virtual-ip` hook works in the sandbox only with its drop-in. The test unit inherits the sandbox through its
/// name prefix, and has a private network.
fn moves_an_address(machine: &Machine) {
    let tools = servers().join("tools");
    for program in ["ip", "arping"] {
        let wrapper = format!(
            "#!/bin/sh\nexec {0}/loader/arping --library-path $(echo {0}/usr/lib/*-linux-gnu) {0}/usr/bin/{program} \"$@\"\n",
            tools.display()
        );
        std::fs::write(machine.path(&format!("/usr/local/bin/{program}")), wrapper).unwrap();
    }
    let unit = "[Service]\nType=oneshot\nPrivateNetwork=yes\nEnvironment=MYSQL_HA_EVENT=post_promote\n\
                ExecStartPre=+/usr/local/bin/ip link add one type veth peer name other\n\
                ExecStartPre=+/usr/local/bin/ip link set one up\nExecStartPre=+/usr/local/bin/ip link set other up\n\
                ExecStart=/usr/share/mysql-ha-agent/hooks/virtual-ip 10.9.9.9/24 one\n";
    std::fs::write(machine.path("/etc/systemd/system/mysql-ha-hook.service"), unit).unwrap();
    machine.shell("chmod +x /usr/local/bin/* && systemctl daemon-reload");
    assert!(
        !machine.try_shell("systemctl start mysql-ha-hook").0,
        "the sandbox lets a hook change addresses by default"
    );
    machine.shell(
        "install -D -m 0644 /usr/share/mysql-ha-agent/hooks/virtual-ip.conf /etc/systemd/system/mysql-ha-hook.service.d/virtual-ip.conf \
         && systemctl daemon-reload && systemctl start mysql-ha-hook",
    );
    machine.shell("rm -r /etc/systemd/system/mysql-ha-hook.service* && systemctl daemon-reload");
}

/// The `dns-name` hook works in the sandbox without a drop-in. The DNS server runs on the host, whose network the
/// container shares.
fn changes_a_dns_name(machine: &Machine) {
    let (unit, key) = (
        "/etc/systemd/system/mysql-ha-hook.service",
        "/etc/mysql-ha-agent/dns.key",
    );
    let bind = Bind::start();
    std::fs::copy(bind.path("key"), machine.path(key)).unwrap();
    let text = format!(
        "[Service]\nType=oneshot\nEnvironment=PATH={}:/usr/bin:/bin MYSQL_HA_EVENT=post_promote\n\
         Environment=MYSQL_HA_NEW_PRIMARY_ADDRESS=192.0.2.1:3306\n\
         ExecStart=/usr/share/mysql-ha-agent/hooks/dns-name db.example.org 127.0.0.1 {key} 5 {}\n",
        servers().join("bin").display(),
        bind.port
    );
    std::fs::write(machine.path(unit), text).unwrap();
    machine.shell("systemctl daemon-reload && systemctl start mysql-ha-hook");
    assert_eq!(bind.address("db"), "192.0.2.1");
    machine.shell(&format!("rm {unit} {key} && systemctl daemon-reload"));
}

/// Returns the last journal record that matches the space-separated `FIELD=value` filters.
fn recorded(machine: &Machine, fields: &str) -> Result<serde_json::Value, String> {
    let (_, output) = machine.try_shell(&format!("journalctl --quiet --output json --lines 1 {fields}"));
    serde_json::from_str(&output).map_err(|_| format!("no record with {fields}: {output}"))
}

/// Sets `$agent` to the agent's PID. Each SIGHUP sent to it produces a log record.
const AGENT: &str = "agent=$(systemctl show --property MainPID --value mysql-ha-agent)";

/// The unprivileged, sandboxed router unit routes to the primary and persists the topology. The documented router
/// command and configuration must also work.
fn routes(machine: &Machine, zookeeper: u16) {
    const HOSTS: &str = "zk1:2181, zk2:2181, zk3:2181";
    machine.shell("systemctl start mysql-ha-route");
    let client = servers().join("bin/mysql");
    let account = "--user=app --password=app-secret --host=127.0.0.1 --port=6446";
    let ask = format!(
        "{} {account} --execute='REPLACE INTO app.t (id) VALUES (0)'",
        client.display()
    );
    wait_for("the router forwards to the primary", || machine.attempt(&ask));
    wait_for("the router has cached the topology", || {
        machine.attempt("test -s /var/lib/mysql-ha-route/topology.json")
    });
    // A new package passes the ports to a new process, whose crash systemd notices.
    let main_process = || machine.shell("systemctl show --property MainPID --value mysql-ha-route");
    let old = main_process();
    let output = machine.shell(&DPKG.install(2));
    let journal = machine.shell("journalctl --no-pager --lines=20 --unit=mysql-ha-route");
    assert!(!output.contains("mysql-ha-route"), "{output}\n{journal}");
    let new = main_process();
    assert_ne!(new, old);
    assert_eq!(
        machine.shell("systemctl show --property NRestarts --value mysql-ha-route"),
        "0"
    );
    machine.shell(&format!("kill -KILL {new}"));
    wait_for("systemd has restarted the router", || machine.attempt(&ask));
    // Must not be inside the plain unit's directory, which is deleted when that unit stops.
    let sockets = machine.shell("systemctl show --property RuntimeDirectory --value mysql-ha-route@orders");
    assert_eq!(sockets, "mysql-ha-route-orders");
    machine.shell("systemctl stop mysql-ha-route && systemctl clean --what=state mysql-ha-route");

    let file = documented::ROUTER_CONFIG
        .text()
        .replace(HOSTS, &format!("127.0.0.1:{zookeeper}"))
        // This ZooKeeper has no TLS.
        .replace("tls:", "#tls:");
    std::fs::write(machine.path("/root/router.yaml"), file).unwrap();
    let line = documented::ROUTE.text();
    machine.shell(&format!(
        "systemd-run --unit=printed --working-directory=/root sh -c '{line}'"
    ));
    wait_for("the documented router command forwards to the primary", || {
        machine.attempt(&ask)
    });
    machine.shell("systemctl stop printed");
}

/// Journal records have structured fields. A hung or stopped journald blocks nothing, and dropped records are counted.
fn logs_to_the_journal(machine: &Machine) {
    machine.shell("systemctl reload mysql-ha-agent mysql-ha-guard");
    for (fields, others) in [
        (
            "EVENT=decided CLUSTER=orders NAME=db1 REASON=primary",
            &["RULE", "ROLE", "EPOCH", "PRIORITY", "MESSAGE"][..],
        ),
        (
            "EVENT=done ACTION='enable writes' _SYSTEMD_UNIT=mysql-ha-agent.service",
            &["MS"],
        ),
        (
            "EVENT=fenced _SYSTEMD_UNIT=mysql-ha-guard.service",
            &["REASON", "RULE", "STEP", "MS"],
        ),
        ("EVENT=reloaded _SYSTEMD_UNIT=mysql-ha-agent.service", &["APPLIED"]),
        ("EVENT=reloaded _SYSTEMD_UNIT=mysql-ha-guard.service", &["MESSAGE"]),
    ] {
        let record = wait_for("the record is in the journal", || recorded(machine, fields));
        assert!(
            others.iter().all(|field| record[field].is_string()),
            "{fields}, and {others:?}: {record}"
        );
    }
    let (before, epoch_before) = (pids(machine), epoch(machine));

    // Overfill the socket for longer than a lease. A blocked agent would lose its role and trip the watchdog.
    machine.shell("systemctl kill --signal STOP systemd-journald");
    machine.shell(&format!(
        "{AGENT}; for time in $(seq 600); do kill -HUP $agent; sleep 0.02; done"
    ));
    machine.shell("systemctl kill --signal CONT systemd-journald");
    assert_eq!((pids(machine), epoch(machine)), (before.clone(), epoch_before.clone()));
    accepts_writes(machine, || ());

    let units = "systemd-journald.socket systemd-journald-dev-log.socket systemd-journald-audit.socket systemd-journald.service";
    machine.shell(&format!("systemctl stop {units}"));
    machine.shell(&format!(
        "{AGENT}; for time in $(seq 5); do kill -HUP $agent; sleep 0.2; done; systemctl start {units}"
    ));
    wait_for("the agent reports the dropped log lines", || {
        machine.shell(&format!("{AGENT}; kill -HUP $agent"));
        recorded(machine, "EVENT=log_dropped NAME=db1")
    });
    assert_eq!((pids(machine), epoch(machine)), (before, epoch_before));
}

fn removed(machine: &Machine, manager: &Manager) {
    let (gone, output) = machine.try_shell(manager.remove);
    assert!(!gone && output.contains("orders-db1 is the primary"), "{output}");
    machine.shell(manager.is_installed);
    machine.shell("systemctl is-active mysql-ha-agent mysql-ha-guard mysql-ha-handover");
    // A stopping agent leaves its lease in place. The guard fences mysqld when it expires.
    machine.shell("systemctl stop mysql-ha-agent");
    let output = wait_for("the package can be removed", || machine.attempt(manager.remove));
    assert!(output.contains("is still a cluster member"), "{output}");
    assert!(!machine.try_shell(manager.is_installed).0);
    assert_eq!(
        machine
            .try_shell("systemctl list-units --all --plain --no-legend 'mysql-ha*'")
            .1,
        ""
    );
    assert_eq!(
        machine
            .try_shell("ls /etc/systemd/system/multi-user.target.wants | grep mysql-ha")
            .1,
        ""
    );
    if manager.ending == "deb" {
        machine
            .shell("dpkg --purge mysql-ha-agent && test ! -e /var/lib/mysql-ha-agent && test ! -e /etc/mysql-ha-agent");
    }
}

/// `prestop` and `prestart` run when mysqld restarts. Their drop-ins use the binary, so remove them before the package.
fn prestop_and_prestart_run(machine: &Machine, mysql: &Mysqld) {
    machine.shell("mysql-ha-agent init");
    machine.shell("systemctl restart mysql");
    for expected in ["mysqld can be stopped", "nothing was changed: "] {
        wait_for(
            &format!("the journal has the subcommand's output: {expected}"),
            || match machine.shell("journalctl --quiet --output cat --unit mysql") {
                output if output.contains(expected) => Ok(()),
                output => Err(output),
            },
        );
    }
    // mysqld starts read-only. The agent enables writes only under a lease.
    wait_for("mysqld is writable again", || {
        match mysql.ask(machine, "SELECT @@global.read_only")?.as_str() {
            "0" => Ok(()),
            output => Err(output.to_owned()),
        }
    });
    machine.shell("rm -r /etc/systemd/system/mysql.service.d && systemctl daemon-reload");
}

/// Starts a second server and its agent, and waits until it can be promoted. `instance` is the units' name suffix.
fn joins(machine: &Machine, mysql: &Mysqld, instance: &str, file: &str) {
    machine.shell(&format!("systemctl start {}", mysql.unit));
    wait_for("the second server is read-only", || {
        mysql.ask(machine, "SET PERSIST super_read_only=ON")
    });
    machine.shell(&format!(
        "systemctl enable --now mysql-ha-guard{instance} mysql-ha-agent{instance}"
    ));
    machine.once_allowed(&format!("mysql-ha-agent rejoin --config {file}"));
    replica_has_caught_up(machine);
}

fn replica_has_caught_up(machine: &Machine) {
    wait_for("the replica has caught up", || {
        match machine.try_shell("mysql-ha-agent promote --dry-run") {
            (_, output) if output.contains(" can be promoted: ") => Ok(()),
            (_, output) => Err(output),
        }
    });
}

/// Adds a second instance on the same host, hands over to it as in a shutdown, then removes it.
fn hands_over_to_a_second_server(machine: &Machine, zookeeper: u16) {
    let two = Mysqld::install(machine, "mysql@two", "-two", "--server-id=2");
    let file = "/etc/mysql-ha-agent/two.yaml";
    configure(
        machine,
        file,
        "db2",
        zookeeper,
        &two,
        "state_dir: /var/lib/mysql-ha-agent/two\n",
    );
    joins(machine, &two, "@two", file);

    machine.shell("systemctl stop mysql-ha-handover");
    assert_eq!(status(machine)["primary"], "db2");
    let fields = format!(
        "EVENT=done PEER=127.0.0.1:{} _SYSTEMD_UNIT=mysql-ha-agent.service",
        two.port
    );
    wait_for("the journal identifies the server", || recorded(machine, &fields));

    // The unit has announced a shutdown that does not follow.
    machine.shell("mysql-ha-agent maintenance off db1");
    machine.once_allowed("mysql-ha-agent promote db1");
    machine.shell("systemctl disable --now mysql-ha-agent@two mysql-ha-guard@two");
    machine.once_allowed(&format!("mysql-ha-agent leave --config {file}"));
    machine.shell("systemctl stop mysql@two && rm -r /etc/systemd/system/mysql@two.service /var/lib/mysql-two");
    machine.shell(&format!("rm {file} && systemctl daemon-reload"));
}

/// Shuts down the primary's host under write load. The switchover must happen before any service stops, even though our
/// units do not know the name of mysqld's unit.
async fn hands_over_when_its_host_is_shut_down(machine: &Machine, manager: &Manager, zookeeper: u16, mysql: &Mysqld) {
    let host = Machine::boot();
    must(
        Command::new("cp")
            .arg("-a")
            .arg(machine.path("/root/2"))
            .arg(host.path("/root")),
    );
    host.shell(&manager.install(2));
    let database = Mysqld::install(&host, "database", "", "--server-id=3");
    host.shell("install -m 0644 /usr/share/mysql-ha-agent/mysql-ha.cnf /etc/mysql/conf.d/");
    host.shell("systemctl enable database");
    let file = "/etc/mysql-ha-agent/agent.yaml";
    configure(&host, file, "db3", zookeeper, &database, "");
    joins(&host, &database, "", file);
    host.shell("systemctl enable --now mysql-ha-handover");
    host.once_allowed("mysql-ha-agent promote db3");
    replica_has_caught_up(&host);

    let epoch_before = epoch(machine).as_u64().unwrap();
    let writer = database.start_writer().await;
    let journal = host.power_off();
    let written = until_refused(writer).await;
    let now = status(machine);
    // Had mysqld stopped first, the reason would be a failover.
    let role = json!([now["primary"], now["reason"], now["epoch"]]);
    assert_eq!(role, json!(["db1", "switchover", epoch_before + 1]), "{journal}");
    assert_eq!(mysql.ask(machine, "REPLACE INTO app.t (id) VALUES (0)").unwrap(), "");
    mysql.has_all(machine, &written).unwrap();
}
