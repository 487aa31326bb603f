//! Backups beside their running origin, and dumps in a running primary. `tests/packaging/init/backup.rs` runs the
//! guide's commands.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Follow, Host, Kind, Sites, Writer, WriterOptions, assert_nothing_lost,
    light_mysqld, missing, run, wait_until_settled,
};

pub(super) const DUMP: &str = "mysqldump --all-databases --routines --events --single-transaction";

pub(super) fn options() -> ClusterOptions {
    ClusterOptions {
        own_accounts: true,
        // A dump rounds the fixture's `FLOAT` values.
        past: Some(support::past::Past::None),
        mysqld: light_mysqld(),
        ..lossless().standalone().long_lease()
    }
}

/// Runs a script in the host's folder, with MySQL's clients.
pub(super) fn shell(host: &Host, script: &str) -> String {
    let bin = support::repository().join("target/servers/bin");
    let clients = ["mysql", "mysqldump"].map(|it| {
        format!(
            "{it}() {{ {}/{it} -uroot -S{} \"$@\"; }}\n",
            bin.display(),
            host.socket().display()
        )
    });
    let script = format!("cd {}\n{}{script}", host.folder.display(), clients.concat());
    tokio::task::block_in_place(|| host.run(&["bash", "-euc", &script]))
}

/// Runs a subcommand, and starts mysqld again if a clone ends it.
pub(super) async fn command(cluster: &Cluster, host: &Host, line: &str) -> CommandOutput {
    let unit = async {
        while line.contains("--clone") || line.contains("--rejoin") {
            host.start_if_ended(Kind::Mysqld);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        std::future::pending().await
    };
    let arguments = Vec::from_iter(line.split_whitespace());
    let output = tokio::select! {
        output = cluster.subcommand_within(&host.name, &arguments, LIMIT * 2) => output,
        never = unit => never,
    };
    if !line.starts_with("status") {
        println!("{}$ {line}\n{}{}", host.name, output.stderr, output.stdout);
    }
    output
}

async fn await_status(cluster: &Cluster, host: &Host, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_until_settled(what, LIMIT, async || {
        let status = command(cluster, host, "status --json").await.json();
        if condition(&status) {
            Ok(status)
        } else {
            Err(format!("{} {}", status["problems"], status["failover"]))
        }
    })
    .await
}

fn is_ready(status: &Value) -> bool {
    let is_sync = |member: &&Value| member["in_sync_set"] == true && member["state"] == "READ";
    let replicas = status["members"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(is_sync)
        .count();
    status["healthy"] == true && status["failover"]["ready"] == true && replicas == 2
}

/// Returns `init` with the options that place a host in the sandbox.
fn init(host: &Host, options: &str) -> String {
    let (name, folder, address) = (&host.name, host.folder.display(), host.address);
    format!(
        "init {options} --defaults-file {folder}/my.cnf --set name={name} --set state_dir={folder}/state \
         --set run_dir={folder}/run --set http.listen={address}:8008 --set mysql.socket={}",
        host.socket().display()
    )
}

/// Runs `init`, starts the services as systemd would, and repeats it.
async fn set_up(cluster: &Cluster, host: &Host, options: &str) {
    let first = command(cluster, host, &init(host, options)).await.expect_code(1);
    assert!(
        first.stdout.contains("NOT FINISHED: the agent is not running"),
        "{first:?}"
    );
    [Kind::Guard, Kind::Agent].into_iter().for_each(|kind| host.start(kind));
    let is_up = |member: &Value| member["name"] == host.name && member["agent"]["server"]["healthy"] == true;
    await_status(cluster, host, "the agent runs", |it| {
        it["members"].as_array().is_some_and(|it| it.iter().any(is_up))
    })
    .await;
    command(cluster, host, &init(host, options)).await.expect_code(0);
}

/// Gives the origin its own passwords and certificates, and an event that writes every second.
async fn start_origin(origin: &Cluster) {
    origin.start_agents();
    at_rest(origin, "db1").await;
    let db1 = origin.host("db1");
    db1.execute(&[
        "CREATE TABLE app.ticks (id INT AUTO_INCREMENT PRIMARY KEY)",
        "CREATE DEFINER = app EVENT app.tick ON SCHEDULE EVERY 1 SECOND DO INSERT INTO app.ticks VALUES ()",
    ])
    .await;
    let join = format!("--join {}/agent.secrets.new", db1.folder.display());
    let rounds = [("db1", "--tls"), ("db2", &join), ("db3", &join)];
    for (name, options) in rounds
        .into_iter()
        .chain(["db2", "db3", "db1"].map(|name| (name, "--finish")))
    {
        command(
            origin,
            origin.host(name),
            &format!("rotate {options} --defaults-file /dev/null"),
        )
        .await
        .expect_code(0);
    }
    await_status(origin, db1, "the origin is ready", is_ready).await;
}

/// Restores a backup of `from` on `to`, whose mysqld is running and empty.
async fn restore(copy: &Cluster, kind: &str, from: &Host, to: &Host) {
    let (source, target) = (from.folder.display(), to.folder.display());
    if kind == "dump" {
        shell(from, &format!("{DUMP} --set-gtid-purged=ON > backup.sql"));
        // The backup does not have this administrator.
        let login = "[client]\nuser=dba\npassword=dba-secret";
        let create = "CREATE USER dba@localhost IDENTIFIED BY 'dba-secret'";
        let grant = "GRANT ALL ON *.* TO dba@localhost WITH GRANT OPTION";
        to.execute(&[
            create,
            grant,
            "DROP USER agent, repl, mysql_ha_agent",
            "SET GLOBAL event_scheduler=OFF",
        ])
        .await;
        shell(
            to,
            &format!("echo '{login}' > my.cnf; mysql -e 'RESET BINARY LOGS AND GTIDS'; mysql < {source}/backup.sql"),
        );
        return;
    }
    to.kill(Kind::Mysqld);
    shell(to, "rm -r mysql");
    if kind == "directory" {
        from.execute(&[&format!("CLONE LOCAL DATA DIRECTORY '{target}/mysql'")])
            .await;
        return copy.start_mysqld(&to.name).await;
    }
    from.pause(Kind::Mysqld);
    shell(
        from,
        &format!("cp -a mysql agent.yaml agent.ca.pem {target}; cp -a state/*.json {target}/state"),
    );
    from.resume(Kind::Mysqld);
    let (old, new) = (from.socket().display(), to.socket().display());
    shell(
        to,
        &format!("sed -i 's,{source},{target},; s,{old},{new},' agent.yaml mysql/mysqld-auto.cnf"),
    );
    copy.start_mysqld(&to.name).await;
    // The machine boots and shuts down with its origin's configuration, whose agent is restarting.
    from.stop(Kind::Agent).await;
    let refused = command(copy, to, "run").await.expect_code(1);
    from.start(Kind::Agent);
    assert!(refused.stderr.contains("this host is a copy"), "{refused:?}");
    for subcommand in [
        "handover",
        "leave",
        "pause",
        "maintenance on",
        "init --defaults-file /dev/null",
    ] {
        command(copy, to, subcommand).await.expect_code(5);
    }
}

/// `KINDS=dump-db1,volume-db3` selects some of the backups, and `DRAW` draws some.
#[test]
#[ignore = "needs root"]
fn each_kind_of_backup_starts_a_cluster_beside_its_origin() {
    run("restore_copies", async |sandbox| {
        let auth = options()
            .set("*", "zookeeper.auth.user", "ha")
            .set("*", "zookeeper.auth.password", "zk-secret");
        let mut west = ClusterOptions {
            replicate: false,
            own_accounts: false,
            ..options()
        };
        // As in the guide.
        west.mysqld.push("--skip-replica-start".into());
        let sites = Sites::with_round_trip(&sandbox, auth, west, Duration::from_millis(1)).await;
        let (origin, copy) = (&sites.east, &sites.west);
        copy.members[0].kill(Kind::Zookeeper);
        start_origin(origin).await;
        let db1 = origin.host("db1");
        let before = command(origin, db1, "status --json").await.json();
        let client = WriterOptions {
            rate: Some(20),
            follow: Follow::Fixed("db1".into()),
            ..WriterOptions::default()
        };
        let writer = Writer::start(origin, client);
        let all = [
            "volume-db3",
            "volume-db1",
            "dump-db1",
            "dump-db3",
            "directory-db1",
            "directory-db3",
        ];
        let wanted = std::env::var("KINDS").unwrap_or_else(|_| support::search::draw(all).join(","));
        for (name, (kind, from)) in wanted.split(',').filter_map(|it| Some((it, it.split_once('-')?))) {
            for host in &copy.hosts {
                copy.erase_host(&host.name);
                copy.heal(&host.name);
                shell(host, "rm -f agent.yaml agent.secrets agent.ca.pem; : > my.cnf");
                copy.start_mysqld(&host.name).await;
            }
            let earlier = writer.so_far().acknowledged_ids();
            writer.wait_for_acknowledged(40).await;
            restore(copy, kind, origin.host(from), &copy.hosts[0]).await;
            starts_a_cluster(copy, name, &origin.ensemble().join(",")).await;
            assert!(
                missing(&copy.hosts[1], &earlier).await.expect("it answers").is_empty(),
                "{name} lacks rows"
            );
            let now = await_status(origin, db1, "the origin is ready", is_ready).await;
            assert_eq!(now["topology"]["members"], before["topology"]["members"], "{name}");
            assert_eq!(now["epoch"], before["epoch"], "{name}");
        }
        let written = writer.stop().await;
        assert_eq!(written.first_error(), None);
        assert_nothing_lost(origin, &written).await;
        command(origin, db1, "verify").await.expect_code(0);
    });
}

/// Makes a cluster of the backup on the first host, and fails it over.
async fn starts_a_cluster(copy: &Cluster, name: &str, zookeeper: &str) {
    let [db4, db5, db6] = &copy.hosts[..] else {
        panic!("expected three hosts")
    };
    let options = format!(
        "--cluster {name} --zookeeper {zookeeper} --set zookeeper.clear_text=true \
         --replicas db5={},db6={} --bootstrap --set zookeeper.root=/{name} {}",
        db5.address,
        db6.address,
        if name.ends_with("db1") {
            ""
        } else {
            "--keep-certificates"
        },
    );
    let plan = command(copy, db4, &init(db4, &format!("{options} --dry-run")))
        .await
        .expect_code(0)
        .stdout;
    let physical = name.ends_with("db3") && !name.starts_with("dump");
    let steps = [
        ("repl_db2", true),
        ("heartbeat", true),
        ("`app`.`tick`", true),
        ("channel", physical),
    ];
    let state = ["old state", "persisted settings"].map(|step| (step, name.starts_with("volume")));
    for (step, is_expected) in steps.into_iter().chain(state) {
        assert_eq!(plan.contains(step), is_expected, "{step}: {plan}");
    }
    set_up(copy, db4, &options).await;
    let ticks: u64 = db4.value("SELECT COUNT(*) FROM app.ticks").await;
    for host in [db5, db6] {
        set_up(
            copy,
            host,
            &format!("--join {}/agent.secrets --clone", db4.folder.display()),
        )
        .await;
    }
    await_status(copy, db4, "the copy is ready", is_ready).await;
    command(copy, db4, "verify").await.expect_code(0);
    let again = command(copy, db4, &init(db4, &format!("{options} --json")))
        .await
        .expect_code(0)
        .json();
    assert_eq!(again["steps"], json!([]));

    let client = WriterOptions {
        rate: Some(20),
        follow: Follow::All,
        first_id: 1 << 40,
        ..WriterOptions::default()
    };
    let writer = Writer::start(copy, client);
    writer.wait_for_acknowledged(10).await;
    db4.kill(Kind::Mysqld);
    await_status(copy, db5, "it has failed over", |it| {
        it["primary"].as_str().is_some_and(|it| it != "db4")
    })
    .await;
    writer.wait_for_acknowledged(40).await;
    assert_nothing_lost(copy, &writer.stop().await).await;
    let sql = "SELECT CONCAT_WS(' ', STATUS, DEFINER, (SELECT COUNT(*) FROM app.ticks), @@event_scheduler, \
               (SELECT COUNT(*) FROM mysql.user WHERE User LIKE 'repl_db%')) FROM information_schema.EVENTS";
    let found: String = copy.writable_host().await.value(sql).await;
    assert_eq!(found, format!("DISABLED app@% {ticks} ON 3"));
}

/// Loads another cluster's full dump into db1, and follows the hints.
async fn load_into_the_primary(sandbox: &support::Sandbox, gtids: &str) {
    let other = ClusterOptions {
        name: "other".into(),
        hosts: 2,
        ..options()
    };
    let other = Cluster::start(sandbox, other.set("*", "failover.durability", "async")).await;
    other.start_agents();
    at_rest(&other, "db1").await;
    let source = other.host("db1");
    source
        .execute(&[
            "CREATE SCHEMA shop",
            "CREATE TABLE shop.t (id INT PRIMARY KEY) SELECT 7 AS id",
        ])
        .await;
    source
        .execute(&["ALTER USER agent IDENTIFIED BY 'other', repl_db1 IDENTIFIED BY 'other'"])
        .await;
    shell(source, &format!("{DUMP} --set-gtid-purged={gtids} > backup.sql"));
    let dump = source.folder.join("backup.sql");
    other
        .hosts
        .iter()
        .chain(&other.members)
        .for_each(|host| host.kill_all());

    let allow_times = if gtids == "ON" { 0 } else { 10 };
    let cluster = Cluster::start(sandbox, options().set("*", "degrade.allow_times", allow_times)).await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    let db1 = cluster.host("db1");
    await_status(&cluster, db1, "failover is ready", is_ready).await;
    let (host, load) = (db1.clone(), format!("mysql < {}", dump.display()));
    let loading = tokio::task::spawn_blocking(move || shell(&host, &load));
    if allow_times == 0 {
        let has_hint = |status: &Value| status["problems"].to_string().contains("mysql-ha-agent degrade");
        await_status(&cluster, db1, "degrading is advised", has_hint).await;
        command(&cluster, db1, "degrade").await.expect_code(0);
    }
    loading.await.expect("the dump is loaded");

    let names_the_cause = |status: &Value| {
        status["problems"]
            .to_string()
            .contains("a dump has replaced the accounts")
    };
    let status = await_status(&cluster, db1, "the accounts are reported", names_the_cause).await;
    assert_eq!(status["healthy"], false, "{status}");

    // A separate check finds the dump's data, and may run later.
    let blocks_failover = |status: &Value| names_the_cause(status) && status["failover"]["ready"] == false;
    await_status(&cluster, db1, "failover is not ready", blocks_failover).await;
    println!("{}", cluster.subcommand("db1", &["status"]).await.stdout);

    let early = command(&cluster, cluster.host("db2"), "rejoin --clone")
        .await
        .expect_code(5);
    assert!(early.stderr.contains("mysql-ha-agent init"), "{early:?}");
    command(&cluster, db1, "init --defaults-file /dev/null")
        .await
        .expect_code(0);
    for name in ["db2", "db3"] {
        let has_hint = |status: &Value| status["problems"].to_string().contains("rejoin --clone");
        await_status(&cluster, db1, "a clone is advised", has_hint).await;
        command(&cluster, cluster.host(name), "rejoin --clone")
            .await
            .expect_code(0);
        let acknowledges = |it: &Value| it["name"] == name && it["agent"]["server"]["acknowledging"] == true;
        let is_back = |status: &Value| {
            status["members"]
                .as_array()
                .is_some_and(|all| all.iter().any(acknowledges))
        };
        await_status(&cluster, db1, "the clone acknowledges", is_back).await;
    }
    await_status(&cluster, db1, "failover is ready again", is_ready).await;
    command(&cluster, db1, "verify").await.expect_code(0);
    let bed = TestBed::with_running_agents(
        cluster,
        WriterOptions {
            rate: Some(50),
            ..WriterOptions::default()
        },
    )
    .await;
    bed.cluster.host("db1").kill(Kind::Mysqld);
    let primary = bed.failed_over_from("db1").await;
    assert_eq!(bed.cluster.host(&primary).value::<u8>("SELECT id FROM shop.t").await, 7);
    bed.returns("db1", &primary).await;
    bed.end().await;
}

#[test]
#[ignore = "needs servers"]
fn an_unlogged_dump_in_the_primary_detaches_the_replicas() {
    run("restore_unlogged", async |sandbox| {
        load_into_the_primary(&sandbox, "ON").await
    });
}

#[test]
#[ignore = "needs servers"]
fn a_logged_dump_in_the_primary_is_reported() {
    run("restore_logged", async |sandbox| {
        load_into_the_primary(&sandbox, "OFF").await
    });
}

fn is_unverified(status: &Value) -> bool {
    status["problems"].to_string().contains("unverified") && status["failover"]["would_be_lost"].is_null()
}

/// MySQL refuses the GTIDs of a dump from the same cluster, so its load leaves no trace in them.
async fn load_without_gtids(sandbox: &support::Sandbox, digests: u32) -> TestBed {
    // The automatic comparison would end the suspicions that this looks at.
    let mut options = options()
        .set("*", "degrade.allow_times", 0)
        .set("*", "verify.automatic", false);
    options
        .mysqld
        .push(format!("--performance-schema-digests-size={digests}"));
    let bed = TestBed::start(sandbox, options).await;
    let cluster = &bed.cluster;
    let db1 = cluster.host("db1");
    db1.execute(&[
        "CREATE SCHEMA shop",
        "CREATE TABLE shop.t (id INT PRIMARY KEY) SELECT 7 AS id",
    ])
    .await;
    let dump = shell(
        db1,
        "mysqldump --single-transaction --set-gtid-purged=ON shop t | tee t.sql",
    );
    let before = await_status(cluster, db1, "failover is ready", is_ready).await;

    // An SQL editor stops at the error, and keeps its session.
    let (head, _) = dump.split_once("SQL_LOG_BIN= 0").expect("the dump turns logging off");
    let mut session = db1.hold(&format!("{head}SQL_LOG_BIN= 0")).await;
    let status = await_status(cluster, db1, "the sign is reported", is_unverified).await;
    for key in ["members", "detached"] {
        assert_eq!(status["topology"][key], before["topology"][key]);
    }
    assert_eq!(status["failover"]["ready"], true);
    assert!(
        command(cluster, cluster.host("db2"), "rejoin --clone")
            .await
            .expect_code(5)
            .stderr
            .contains("sql_log_bin")
    );
    command(cluster, db1, "verify").await.expect_code(0);
    bed.writer.wait_for_acknowledged(20).await;
    support::test_bed::renewed(cluster, 3).await;
    command(cluster, db1, "status").await.expect_code(0);

    session.query_drop("DO 'anything'").await.expect("the session is open");
    session.disconnect().await.expect("the session ends");
    await_status(cluster, db1, "its last statement may have written", is_unverified).await;
    command(cluster, db1, "verify").await.expect_code(0);
    await_status(cluster, db1, "failover is ready", is_ready).await;
    bed
}

#[test]
#[ignore = "needs servers"]
fn a_dump_without_gtids_leaves_the_data_unverified() {
    run("restore_forced", async |sandbox| {
        let bed = load_without_gtids(&sandbox, 1000).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        db1.execute(&["DELETE FROM shop.t"]).await;
        db1.stop(Kind::Agent).await;
        shell(db1, "mysql --force shop < t.sql");
        db1.start(Kind::Agent);

        await_status(cluster, db1, "the load is reported", is_unverified).await;
        assert!(
            command(cluster, db1, "verify")
                .await
                .expect_code(1)
                .stdout
                .contains("1 missing")
        );

        // This time a switchover follows at once.
        db1.execute(&["TRUNCATE TABLE shop.t"]).await;
        command(cluster, db1, "verify").await.expect_code(0);
        shell(db1, "mysql --force shop < t.sql");
        command(cluster, db1, "promote db2").await.expect_code(0);
        await_status(cluster, db1, "the load is reported", is_unverified).await;
        assert!(
            command(cluster, db1, "rejoin --clone")
                .await
                .expect_code(5)
                .stderr
                .contains("would lose data")
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_dump_is_noticed_although_the_digest_table_is_full() {
    run("restore_no_digests", async |sandbox| {
        drop(load_without_gtids(&sandbox, 5).await.end().await)
    });
}
