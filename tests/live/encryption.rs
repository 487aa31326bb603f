//! Nothing is in clear text: the defaults of Getting started, and the way there for an older cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mysql_async::{Conn, OptsBuilder, SslOpts};
use serde_json::Value;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Direction, Follow, Host, Kind, MYSQL_PORT, Writer, WriterOptions,
    assert_nothing_lost, repository, run, wait_for,
};

use super::rejoin::KeptRunning;
use super::{documented, rotation};

const CANARY: &str = "canary-in-a-row";
/// ZooKeeper's ports for clients, the quorum and its elections, and MySQL's.
const PORTS: [u16; 4] = [support::ZOOKEEPER_PORT, 2888, 3888, MYSQL_PORT];

/// Runs a line of the manual on `host`. The files that it copies are on db1.
async fn command(cluster: &Cluster, host: &Host, line: &str) -> CommandOutput {
    let replicas = ["db2", "db3"].map(|name| format!("{name}={}", cluster.host(name).address));
    let mut line = line
        .replace("mysql-ha-agent ", "")
        .replace("db2,db3", &replicas.join(","))
        .replace("zk1,zk2,zk3", &cluster.ensemble().join(","));
    for file in ["agent.secrets", "ensemble.secrets"] {
        line = line.replace(file, &cluster.hosts[0].folder.join(file).display().to_string());
    }

    let args = Vec::from_iter(line.split_whitespace());
    cluster.subcommand_within(&host.name, &args, LIMIT * 2).await
}

/// Runs `init --ensemble` on each host, and restarts its ZooKeeper as systemd would.
async fn set_up_ensemble(cluster: &Cluster, [first, join]: [String; 2]) {
    let lines = [&first, &join, &join];
    for (host, line) in cluster.hosts.iter().zip(lines) {
        let line = format!("{line} --zoo-cfg {}/zoo.cfg", host.folder.display());
        let output = command(cluster, host, &line).await.expect_code(1);
        assert!(output.stdout.contains("no service zookeeper to restart"), "{output:?}");

        host.kill(Kind::Zookeeper);
        host.start(Kind::Zookeeper);
    }

    for host in &cluster.hosts {
        ensemble_serves(cluster, host).await;
    }
}

async fn ensemble_serves(cluster: &Cluster, host: &Host) {
    wait_for("a second run changes nothing", LIMIT, async || {
        let again = command(cluster, host, "init --ensemble --dry-run --json").await;
        (again.expect_code(0).json()["changed"] == false).ok_or(host.log_tail(Kind::Zookeeper, 5))
    })
    .await;
}

/// Runs `init`, starts the services as systemd would, and repeats it.
async fn set_up_member(cluster: &Cluster, host: &Host, line: &str) {
    let (name, folder) = (&host.name, host.folder.display());
    let login = format!("[client]\nsocket={}\n", host.socket().display());
    std::fs::write(host.folder.join("my.cnf"), login).unwrap();
    let line = format!(
        "{line} --defaults-file {folder}/my.cnf --set name={name} --set state_dir={folder}/state \
         --set run_dir={folder}/run --set archive_key_file={folder}/archive.key --set http.listen={}:8008",
        host.address
    );

    command(cluster, host, &line).await.expect_code(1);
    cluster.start_agent(name);
    await_status(cluster, host, "the agent has registered", |status| {
        let members = status["members"].as_array().unwrap();
        members.iter().any(|it| it["name"] == *name && it["agent"].is_object())
    })
    .await;
    command(cluster, host, &line).await.expect_code(0);
}

async fn await_status(cluster: &Cluster, host: &Host, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, LIMIT, async || {
        let output = command(cluster, host, "status --json").await;
        let status = serde_json::from_str(&output.stdout).ok();
        status.filter(&holds).ok_or(format!("{output:?}"))
    })
    .await
}

async fn is_ready(cluster: &Cluster) -> Value {
    let is_ready = |status: &Value| status["healthy"] == true && status["failover"]["ready"] == true;
    await_status(cluster, &cluster.hosts[0], "failover is ready", is_ready).await
}

/// Returns the files in `directory` that contain `text`.
fn search(directory: &Path, text: &str) -> String {
    let mut grep = std::process::Command::new("grep");
    let output = grep.args(["-rlF", "--", text]).arg(directory).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn passwords(host: &Host) -> [String; 3] {
    let config = rotation::config(host);
    let zookeeper = &config.zookeeper.auth().unwrap().password;
    [zookeeper, &config.mysql.password, &config.mysql.replication.password].map(|secret| secret.reveal().to_owned())
}

/// Leaves hosts with encrypted tables and logs, and with ZooKeeper as its package installs it.
async fn start_unprepared(cluster: &Cluster) {
    for host in &cluster.hosts {
        host.kill(Kind::Zookeeper);
        host.stop(Kind::Mysqld).await;
        support::mysqld::add_keyring(&host.data_directory());
        host.add_mysqld_option("--binlog-encryption=ON");
        cluster.start_mysqld(&host.name).await;

        let data = host.folder.join("zookeeper");
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::create_dir(&data).unwrap();
        std::fs::write(host.folder.join("zoo.cfg"), format!("dataDir={}\n", data.display())).unwrap();
        std::fs::remove_file(host.config()).unwrap();
    }

    let db1 = &cluster.hosts[0];
    for host in &cluster.hosts[1..] {
        host.execute(&["STOP REPLICA", "START REPLICA"]).await;
    }
    wait_for("both replicas are connected", LIMIT, async || {
        (db1.try_query::<mysql_async::Row>("SHOW REPLICAS").await?.len() == 2).ok_or("not yet".to_owned())
    })
    .await;
    db1.execute(&[
        "SET GLOBAL read_only=OFF",
        "DROP USER agent",
        "DROP ROLE mysql_ha_agent",
        "CREATE TABLE app.secret (id INT PRIMARY KEY, text TEXT) ENCRYPTION='Y'",
    ])
    .await;
}

async fn verifies(host: &Host, ca: &[u8]) -> bool {
    let tls = SslOpts::default()
        .with_root_certs(vec![ca.to_vec().into()])
        .with_danger_skip_domain_validation(true);
    let options = OptsBuilder::default()
        .ip_or_hostname(host.address.to_string())
        .tcp_port(MYSQL_PORT)
        .prefer_socket(false);
    Conn::new(options.user(Some("app")).pass(Some("app-secret")).ssl_opts(tls))
        .await
        .is_ok()
}

/// Crashes db1 while a commit waits for its acknowledgement, and returns the copy of that commit.
async fn crash_during_a_commit(cluster: &Cluster) -> PathBuf {
    let db1 = cluster.host("db1");
    for replica in ["db2", "db3"] {
        cluster.cut_mysql("db1", replica, &[Direction::In, Direction::Out]);
    }
    let mut session = db1.connect(false).await.unwrap();
    tokio::spawn(async move {
        let insert = format!("INSERT INTO app.secret VALUES (2, '{CANARY}')");
        mysql_async::prelude::Queryable::query_drop(&mut session, insert).await
    });
    let waiting = "SELECT 1 FROM performance_schema.processlist WHERE STATE LIKE '%ACK%' AND INFO LIKE 'INSERT%'";
    wait_for("the commit waits", LIMIT, async || {
        db1.try_query::<u8>(waiting).await?.pop().ok_or("not yet".to_owned())
    })
    .await;
    db1.kill(Kind::Mysqld);
    cluster.heal("db1");

    let has_failed_over = |status: &Value| status["primary"].is_string() && status["primary"] != "db1";
    await_status(cluster, db1, "it has failed over", has_failed_over).await;
    cluster.start_mysqld("db1").await;
    wait_for("the commit is saved", LIMIT, async || {
        let files = db1.run(&["find", &db1.state_directory().display().to_string(), "-name", "*.enc"]);
        let saved = files.lines().find(|file| !file.contains(".new/"));
        saved.map(PathBuf::from).ok_or(db1.log_tail(Kind::Agent, 3))
    })
    .await
}

/// Runs both rounds. The first gives each ZooKeeper server a new certificate.
async fn rotate(cluster: &Cluster) {
    let lines = [
        "rotate",
        "rotate --join agent.secrets.new",
        "rotate --join agent.secrets.new",
    ];
    for (host, line) in cluster.hosts.iter().zip(lines) {
        let key_store = || std::fs::read(host.folder.join("mysql-ha-server.pem")).unwrap();
        let before = key_store();
        command(cluster, host, &format!("{line} --defaults-file /dev/null"))
            .await
            .expect_code(0);
        assert_ne!(key_store(), before);

        host.kill(Kind::Zookeeper);
        let next = cluster.hosts.iter().find(|other| other.name != host.name).unwrap();
        ensemble_serves(cluster, next).await;
        let refused = command(cluster, next, "rotate --ensemble").await.expect_code(5);
        assert!(refused.stderr.contains("would end its quorum"), "{refused:?}");
        host.start(Kind::Zookeeper);
        ensemble_serves(cluster, host).await;
        is_ready(cluster).await;
    }

    for host in &cluster.hosts {
        command(cluster, host, "rotate --finish").await.expect_code(0);
    }
}

#[test]
#[ignore = "needs root"]
fn getting_started_leaks_no_password_and_no_row() {
    run("encryption_defaults", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            past: Some(support::past::Past::None),
            ..lossless()
        };
        let cluster = &Cluster::start(&sandbox, options).await;
        let [db1, db2, db3] = &cluster.hosts[..] else {
            panic!("expected three hosts")
        };
        start_unprepared(cluster).await;
        let generated_ca = std::fs::read(db1.data_directory().join("ca.pem")).unwrap();

        let packets = sandbox.folder().join("packets");
        std::fs::create_dir(&packets).unwrap();
        let mut args = vec![
            repository().join("tests/support/capture.py").display().to_string(),
            packets.display().to_string(),
        ];
        args.extend(PORTS.map(|port| port.to_string()));
        let capture = cluster.start_program(
            "capture",
            Path::new("python3"),
            &Vec::from_iter(args.iter().map(String::as_str)),
        );
        wait_for("the capture has begun", LIMIT, async || {
            packets.join(MYSQL_PORT.to_string()).exists().ok_or(capture.log())
        })
        .await;

        let [first, join] = documented::ADOPT.init_commands();
        let first = format!("{first} --set failover.cooldown=0s");
        let early = command(cluster, db1, &first).await.expect_code(2);
        assert!(early.stderr.contains("zookeeper.clear_text=true"), "{early:?}");

        set_up_ensemble(cluster, documented::ENSEMBLE.init_commands()).await;
        for (host, line) in [(db1, &first), (db2, &join), (db3, &join)] {
            set_up_member(cluster, host, line).await;
        }
        is_ready(cluster).await;
        assert!(verifies(db1, &generated_ca).await && !verifies(db2, b"").await);
        let check = command(cluster, db2, "check --json").await;
        for rule in [
            "zookeeper-tls",
            "zookeeper-certificates",
            "replication-tls",
            "mysql-peers",
        ] {
            assert!(check.has_finding(rule, "pass"), "{rule}: {check:?}");
        }

        let mut secrets = Vec::from(passwords(db1));
        db1.execute(&[&format!("INSERT INTO app.secret VALUES (1, '{CANARY}')")])
            .await;
        let copy = crash_during_a_commit(cluster).await;
        let decrypted = command(cluster, db1, &format!("decrypt {}", copy.display())).await;
        assert!(decrypted.expect_code(0).stdout.contains(CANARY));

        let supervisor = KeptRunning::start(db1);
        command(cluster, db1, "rejoin --clone").await.expect_code(0);
        drop(supervisor);
        is_ready(cluster).await;
        command(cluster, db1, "verify").await.expect_code(0);

        rotate(cluster).await;
        is_ready(cluster).await;
        secrets.extend(passwords(db1));
        secrets.push(CANARY.to_owned());

        // This client uses no TLS, which proves that the capture sees clear text.
        let mut plain = db1.connect(true).await.unwrap();
        mysql_async::prelude::Queryable::query_drop(&mut plain, "DO 'the last packet'")
            .await
            .unwrap();
        wait_for("the capture is complete", LIMIT, async || {
            (!search(&packets, "the last packet").is_empty()).ok_or(capture.log())
        })
        .await;
        for port in PORTS {
            assert!(
                std::fs::metadata(packets.join(port.to_string())).unwrap().len() > 1000,
                "port {port}"
            );
        }
        for directory in cluster
            .hosts
            .iter()
            .map(|host| host.state_directory())
            .chain([packets.clone()])
        {
            for secret in &secrets {
                assert_eq!(search(&directory, secret), "", "{secret}");
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_running_cluster_closes_its_clear_links_without_a_failed_write() {
    run("encryption_converted", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            standalone: false,
            ..rotation::options()
        };
        let cluster = &Cluster::start(&sandbox, options).await;
        let db1 = cluster.host("db1");
        let client = WriterOptions {
            follow: Follow::Fixed("db1".into()),
            rate: Some(50),
            ..WriterOptions::default()
        };
        let writer = Writer::start(cluster, client);
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        let epoch = is_ready(cluster).await["epoch"].clone();
        assert!(
            command(cluster, db1, "check --json")
                .await
                .has_finding("zookeeper-tls", "warn")
        );

        let [pause, first, join] = documented::CONVERT.arguments();
        let unasked = format!(
            "{} --zoo-cfg {}/zoo.cfg",
            first.replace("--convert", ""),
            db1.folder.display()
        );
        command(cluster, db1, &unasked).await.expect_code(5);

        command(cluster, db1, &pause).await.expect_code(0);
        set_up_ensemble(cluster, [first, join]).await;
        for host in &cluster.hosts {
            // An operator takes longer than a lease and the failsafe window.
            tokio::time::sleep(Duration::from_secs(10)).await;
            host.configure("zookeeper.tls.ca_file", host.folder.join("zookeeper.ca.pem").to_str());
            for kind in [Kind::Guard, Kind::Agent] {
                host.stop(kind).await;
                host.start(kind);
            }
        }
        await_status(cluster, db1, "all agents are back", |status| {
            status["members"]
                .as_array()
                .unwrap()
                .iter()
                .all(|member| member["agent"]["server"].is_object())
        })
        .await;
        command(cluster, db1, "resume").await.expect_code(0);

        assert_eq!(is_ready(cluster).await["epoch"], epoch);
        for host in &cluster.hosts {
            let check = command(cluster, host, "check --json").await;
            for rule in ["zookeeper-tls", "mysql-tls", "replication-tls"] {
                assert!(check.has_finding(rule, "pass"), "{rule}: {check:?}");
            }
        }
        let written = writer.stop().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0));
        assert_nothing_lost(cluster, &written).await;
    });
}
