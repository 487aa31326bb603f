//! Runs the documented commands verbatim. `documented.rs` lists them.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use support::doc_blocks::Block;
use support::test_bed::{LIMIT, at_rest, lossless, says};
use support::{
    Cluster, ClusterOptions, Host, Kind, ReadOnlyProbe, Writer, WriterOptions, Written, assert_nothing_lost, binary,
    repository, run, wait_for,
};
use tokio::process::Command;
use tokio::time::timeout;

use super::documented;
use super::rejoin::KeptRunning;

/// Returns the statements of a documented SQL block.
pub(super) fn printed_sql(block: Block) -> Vec<String> {
    let block = block.text();
    block
        .split(';')
        .map(|statement| statement.trim().to_owned())
        .filter(|statement| !statement.is_empty())
        .collect()
}

/// Executes that SQL block on `host`, replacing each placeholder in `values`.
pub(super) async fn execute_printed(host: &Host, block: Block, values: &[(&str, &str)]) {
    let filled = |statement: String| {
        values
            .iter()
            .fold(statement, |text, (arg, value)| text.replace(*arg, value))
    };
    let statements: Vec<String> = printed_sql(block).into_iter().map(filled).collect();
    host.execute(&statements.iter().map(String::as_str).collect::<Vec<_>>())
        .await;
}

/// Emulates `systemctl` on a test host. Returns false for an unsupported command.
async fn systemctl(host: &Host, args: &str) -> bool {
    if args != "disable --now mysql-ha-handover mysql-ha-agent mysql-ha-guard" {
        return false;
    }
    host.stop(Kind::Agent).await;
    host.stop(Kind::Guard).await;
    true
}

/// Runs documented shell lines in the host's directory, and requires each to succeed. Wrappers point `mysql` and
/// `mysql-ha-agent` at the host's server and configuration, and forward `systemctl` to this test.
async fn as_printed(host: &Arc<Host>, lines: &str) {
    let (programs, asked) = (host.folder.join("programs"), host.folder.join("systemctl"));
    std::fs::create_dir_all(&programs).expect("the file can be created");
    let client = repository().join("target/servers/bin/mysql");
    let wait = "while [ -e $asked ]; do sleep 0.05; done";
    for (name, does) in [
        (
            "mysql",
            format!(
                "exec '{}' --user=root --socket='{}' \"$@\"",
                client.display(),
                host.socket().display()
            ),
        ),
        (
            "mysql-ha-agent",
            format!(
                "exec '{}' \"$@\" --config '{}'",
                binary().display(),
                host.config().display()
            ),
        ),
        (
            "systemctl",
            format!(
                "asked='{}'; echo \"$*\" > $asked.new; mv $asked.new $asked; {wait}",
                asked.display()
            ),
        ),
    ] {
        let file = programs.join(name);
        std::fs::write(&file, format!("#!/bin/sh\n{does}\n")).expect("the file is writable");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755))
            .expect("the file can be made executable");
    }
    let (folder, programs) = (host.folder.display(), programs.display());
    let script = format!("set -e; cd '{folder}'; export HOME='{folder}' PATH='{programs}':$PATH\n{lines}");
    let shell = Arc::clone(host);
    let mut shell = tokio::task::spawn_blocking(move || shell.run(&["sh", "-c", &script]));
    loop {
        tokio::select! {
            output = &mut shell => {
                return eprintln!("{}:\n{lines}\n{}", host.name, output.expect("every line succeeds"));
            }
            () = tokio::time::sleep(Duration::from_millis(50)) => {}
        }
        let Ok(args) = std::fs::read_to_string(&asked) else {
            continue;
        };
        let known = systemctl(host, args.trim()).await;
        // Release the shell before asserting, or it and the test would wait for each other.
        std::fs::remove_file(&asked).expect("the file exists");
        assert!(known, "the test does not implement `systemctl {}`", args.trim());
    }
}

/// Waits until exactly `count` of the accounts in `users` exist on `host`.
pub(super) async fn has_accounts(host: &Host, users: &str, count: u8) {
    let carried = format!("SELECT COUNT(*) FROM mysql.user WHERE user IN ({users})");
    wait_for(
        &format!("{} has {count} of the accounts {users}", host.name),
        LIMIT,
        async || match host.try_query::<(u8,)>(&carried).await?[..] {
            [(found,)] if found == count => Ok(()),
            ref found => Err(format!("{found:?}")),
        },
    )
    .await;
}

fn start_services(host: &Host) {
    host.start(Kind::Guard);
    host.start(Kind::Agent);
}

/// Adopts a replica set, runs the routine commands, and ends with a forced promotion.
#[test]
#[ignore = "needs servers"]
fn running_replica_set_is_adopted_and_operated_as_documented() {
    run("readme_running", async |sandbox| {
        let options = ClusterOptions {
            own_accounts: true,
            ..lossless().standalone().default_timing()
        };
        let cluster = Cluster::start(&sandbox, options).await;
        let writer = Writer::start(&cluster, WriterOptions::default());
        cluster.hosts.iter().for_each(|host| start_services(host));
        at_rest(&cluster, "db1").await;
        run_routine_commands(&cluster).await;
        let written = only_db3_survives(&cluster, writer).await;
        db3_is_promoted_by_force(&cluster).await;
        assert_nothing_lost(&cluster, &written).await;
    });
}

/// Runs the routine commands. The primary moves from db1 to db3 and then to db2.
async fn run_routine_commands(cluster: &Cluster) {
    let db3 = cluster.host("db3");
    // Exit code 1 is a warning that the test server lacks some settings of `mysql-ha.cnf`.
    let check_command = documented::MONITOR
        .text()
        .replace("--nagios ", "--nagios || test $? = 1 ");
    as_printed(db3, &check_command).await;
    let check_twice = "timeout 60 mysql-ha-agent status --watch | grep --max-count=2 --count '^cluster '";
    as_printed(db3, &format!("test $({check_twice}) = 2")).await;
    client_needs_only_two_keys(cluster).await;
    as_printed(db3, &documented::SWITCHOVER.text()).await;
    at_rest(cluster, "db2").await;
    as_printed(db3, &documented::PAUSE.text()).await;
    at_rest(cluster, "db2").await;
}

/// Runs the subcommands that need only ZooKeeper, as from a host without MySQL.
async fn client_needs_only_two_keys(cluster: &Cluster) {
    let db3 = cluster.host("db3");
    let file = db3.folder.join("two-keys.yaml");
    let text = format!(
        "cluster: {}\nzookeeper: {{hosts: {:?}}}\n",
        cluster.options.name,
        cluster.ensemble()
    );
    std::fs::write(&file, text).expect("the file is writable");
    let subcommands: [&[&str]; 6] = [
        &["status"],
        &["history"],
        &["promote", "--dry-run"],
        &["pause"],
        &["resume"],
        &["promote", "db3"],
    ];
    for args in subcommands {
        let mut subcommand = Command::new(binary());
        let ended = timeout(
            LIMIT,
            subcommand
                .args(args)
                .arg("--config")
                .arg(&file)
                .kill_on_drop(true)
                .output(),
        )
        .await;
        let output = ended.expect("the subcommand exits").expect("the program starts");
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
    at_rest(cluster, "db3").await;
}

/// Kills db1 and db2 after db3 has received all writes, the last ones behind a one-hour delay.
async fn only_db3_survives(cluster: &Cluster, writer: Writer) -> Written {
    let db3 = cluster.host("db3");
    let delay = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600";
    db3.execute(&["STOP REPLICA SQL_THREAD", delay, "START REPLICA SQL_THREAD"])
        .await;
    writer.wait_for_acknowledged(50).await;
    let written = writer.stop().await;
    let all: String = cluster.host("db2").value("SELECT @@global.gtid_executed").await;
    let lacks = format!(
        "SELECT GTID_SUBTRACT('{all}', CONCAT(@@global.gtid_executed, ',', RECEIVED_TRANSACTION_SET)) \
         FROM performance_schema.replication_connection_status"
    );
    wait_for("db3 has received all transactions of db2", LIMIT, async || {
        match db3.try_query::<(String,)>(&lacks).await?.first() {
            Some((none,)) if none.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    for host in ["db1", "db2"] {
        cluster.host(host).kill_all();
    }
    says(cluster, "db3", "not_trusted").await;
    written
}

/// Removes db3's delay without losing its relay log, then promotes it without a quorum.
async fn db3_is_promoted_by_force(cluster: &Cluster) {
    let db3 = cluster.host("db3");
    db3.stop(Kind::Agent).await;
    db3.execute(&["STOP REPLICA SQL_THREAD"]).await;
    let status: Vec<mysql_async::Row> = db3.query("SHOW REPLICA STATUS").await;
    let value = |name: &str| status[0].get::<String, _>(name).expect("the column exists");
    let (file, position) = (value("Relay_Log_File"), value("Relay_Log_Pos"));
    execute_printed(
        db3,
        documented::KEEP_RELAY_LOG,
        &[("Relay_Log_File", &file), ("Relay_Log_Pos", &position)],
    )
    .await;
    db3.start(Kind::Agent);
    says(cluster, "db3", "no_quorum").await;
    wait_for("the other agents are unregistered", LIMIT, async || {
        match cluster.tree.children("agents").await? {
            agents if agents.len() == 1 => Ok(()),
            agents => Err(format!("{:?}", agents.keys())),
        }
    })
    .await;
    as_printed(db3, &documented::FORCED_PROMOTION.text()).await;
}

/// Builds a lossless cluster from three unconfigured servers, then adds and removes hosts.
#[test]
#[ignore = "needs servers"]
fn bare_servers_are_bootstrapped_and_hosts_change_as_documented() {
    run("readme_bare", async |sandbox| {
        let options = ClusterOptions {
            hosts: 4,
            replicate: false,
            ..lossless().standalone().default_timing()
        };
        let own_account =
            |options: ClusterOptions, host| options.set(host, "mysql.replication.user", format!("repl_{host}"));
        let cluster = Cluster::start(
            &sandbox,
            ["db1", "db2", "db3", "db4"].into_iter().fold(options, own_account),
        )
        .await;
        let [db1, db2, db3, db4] = &cluster.hosts[..] else {
            panic!("expected four hosts")
        };
        for host in &cluster.hosts {
            host.execute(&["SET sql_log_bin=0", "DROP USER agent, repl", "DROP ROLE mysql_ha_agent"])
                .await;
            // Another member's configuration serves as the secrets file.
            let secrets = host.folder.join("agent.secrets");
            std::fs::copy(db1.config(), &secrets).expect("the file can be copied");
            std::fs::set_permissions(secrets, std::fs::Permissions::from_mode(0o600)).expect("the mode can be set");
        }
        for host in [db2, db3, db4] {
            host.execute(&["SET GLOBAL super_read_only=ON"]).await;
        }
        let probe = ReadOnlyProbe::start(&cluster);
        // These hosts have an agent.yaml, which `init` uses instead of these options.
        let [first, join] = documented::BOOTSTRAP.init_commands();
        let first = first.replace("--cluster orders --zookeeper zk1,zk2,zk3", "");
        is_set_up(&cluster, db1, &first).await;
        let writer = Writer::start(&cluster, WriterOptions::default());
        for host in [db2, db3] {
            is_set_up(&cluster, host, &join).await;
        }
        let [on_primary, on_db4] = documented::ADD_HOST.init_commands();
        let secrets = db4.folder.join("agent.secrets").display().to_string();
        let early = cluster
            .subcommand(
                "db4",
                &["init", "--join", &secrets, "--clone", "--defaults-file", "/dev/null"],
            )
            .await;
        assert!(early.code == 5 && early.stderr.contains(&on_primary), "{early:?}");
        as_printed(db1, &with_addresses(&cluster, &on_primary)).await;
        is_set_up(&cluster, db4, &on_db4).await;
        at_rest(&cluster, "db1").await;
        as_printed(cluster.host("db3"), &documented::UPGRADE_MYSQL.text()).await;
        at_rest(&cluster, "db2").await;
        db4_leaves_and_is_back(&cluster).await;
        db3_is_removed(&cluster).await;
        let written = writer.stop().await;
        probe.stop().await.assert_one_writer();
        assert_nothing_lost(&cluster, &written).await;
    });
}

/// Runs `init` before and after starting the services, as it asks for on a host without systemd.
async fn is_set_up(cluster: &Cluster, host: &Arc<Host>, command: &str) {
    let command = &with_addresses(cluster, command);
    // Without systemd, the first run cannot start the agent.
    as_printed(host, &format!("code=0; {} || code=$?; test $code = 1", command.trim())).await;
    start_services(host);
    wait_for("the agent is registered", LIMIT, async || {
        cluster
            .tree
            .get(&format!("agents/{}", host.name))
            .await?
            .ok_or_else(|| "not yet".to_owned())
    })
    .await;
    // mysqld exits after a clone.
    let _supervisor = KeptRunning::start(host);
    as_printed(host, command).await;
}

/// Adds the addresses to `--replicas`, because the sandbox has no host names.
fn with_addresses(cluster: &Cluster, command: &str) -> String {
    let add = |text: String, name| text.replace(name, &format!("{name}={}", cluster.host(name).address));
    ["db2", "db3", "db4"].into_iter().fold(command.to_owned(), add)
}

/// db4 keeps replicating, so restarting its agent makes it a member again.
async fn db4_leaves_and_is_back(cluster: &Cluster) {
    let db4 = cluster.host("db4");
    as_printed(db4, &documented::LEAVE.text()).await;
    cluster
        .wait_for_topology("db4 is no longer a member", LIMIT, |it| it["members"]["db4"].is_null())
        .await;
    start_services(db4);
    at_rest(cluster, "db2").await;
}

async fn db3_is_removed(cluster: &Cluster) {
    let db3 = cluster.host("db3");
    db3.kill_all();
    as_printed(db3, &documented::PRESTART.text()).await;
    let is_evicted = |topology: &serde_json::Value| {
        let durability = &topology["durability"];
        let counts = durability["sync"]
            .as_array()
            .is_none_or(|sync| sync.iter().any(|name| name == "db3"));
        !counts && !durability["shut_out"]["db3"].is_null()
    };
    cluster.wait_for_topology("db3 is evicted", LIMIT, is_evicted).await;
    let block = documented::REMOVE.text();
    let (on_primary, on_another) = block.split_once('\n').expect("two lines");
    as_printed(cluster.host("db2"), on_primary).await;
    for host in ["db1", "db4"] {
        has_accounts(cluster.host(host), "'repl_db3'", 0).await;
    }
    as_printed(cluster.host("db1"), on_another).await;
    cluster
        .wait_for_topology("db3 is no longer a member", LIMIT, |it| it["members"]["db3"].is_null())
        .await;
}
