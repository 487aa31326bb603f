//! Two linked clusters under writes, and the checks that end their tests.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Host, Kind, Sandbox, SiteWriters, Sites, WriterOptions, Written, ask,
    assert_nothing_lost, light_mysqld, missing, wait_for, wait_until_settled,
};
use tokio::time::sleep;

use crate::restores::shell;

/// Returns the options of most tests. They look at suspicions, which the automatic comparison would end.
pub(super) fn options() -> ClusterOptions {
    default_options().set("*", "verify.automatic", false)
}

pub(super) fn default_options() -> ClusterOptions {
    ClusterOptions {
        own_accounts: true,
        mysqld: light_mysqld(),
        ..lossless().standalone().default_timing()
    }
}

pub(super) fn writer() -> WriterOptions {
    WriterOptions {
        rate: Some(50),
        ..WriterOptions::default()
    }
}

/// Runs a command line on the first host of `cluster`, and restarts each mysqld that a clone ends.
pub(super) async fn command(cluster: &Cluster, line: &str) -> CommandOutput {
    command_on(cluster, &cluster.hosts[0].name, line).await
}

pub(super) async fn command_on(cluster: &Cluster, host: &str, line: &str) -> CommandOutput {
    command_of_build(cluster, &cluster.options.binary, host, line).await
}

pub(super) async fn command_of_build(cluster: &Cluster, program: &Path, host: &str, line: &str) -> CommandOutput {
    let units = async {
        while line.contains("follow") || line.contains("--clone") || line.contains("--discard") {
            cluster.hosts.iter().for_each(|host| host.start_if_ended(Kind::Mysqld));
            sleep(Duration::from_millis(200)).await;
        }
        std::future::pending().await
    };
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let output = tokio::select! {
        output = cluster.subcommand_of_build(program, host, &arguments, LIMIT * 3) => output,
        never = units => never,
    };
    println!("{host}$ {line}\n{}{}", output.stderr, output.stdout);
    output
}

pub(super) async fn status(host: &Host) -> Result<Value, String> {
    serde_json::from_str(&ask(host, "/status").await?.body).map_err(|error| error.to_string())
}

/// Waits until `status` on the first host of `cluster` has a problem or a warning with all of `parts`.
pub(super) async fn reports(cluster: &Cluster, parts: &[&str]) {
    wait_until_settled(
        &format!("{} reports {parts:?}", cluster.options.name),
        LIMIT,
        async || {
            let status = status(&cluster.hosts[0]).await?;
            let text = format!("{} {}", status["problems"], status["warnings"]);
            if parts.iter().all(|part| text.contains(part)) {
                Ok(())
            } else {
                Err(text)
            }
        },
    )
    .await;
}

/// Returns the primary, or the leader of a standby.
pub(super) async fn head(cluster: &Cluster) -> &Host {
    let name = |topology: &Value| {
        topology["primary"]
            .as_str()
            .or(topology["link"]["leader"].as_str())
            .map(String::from)
    };
    let topology = cluster
        .wait_for_topology("it has a primary or a leader", LIMIT, |it| name(it).is_some())
        .await;
    cluster.host(&name(&topology).expect("checked above"))
}

/// Fails unless the cluster has no problem, and is ready for a failover and a site switchover.
pub(super) async fn is_ready(cluster: &Cluster) -> Result<(), String> {
    for host in &cluster.hosts {
        let status = status(host).await?;
        let is_linked = status["link"].is_null() || status["link"]["switchover_ready"] == true;
        let is_available = |member: &Value| member["state"] != "NA";
        let is_complete = status["members"]
            .as_array()
            .is_some_and(|all| all.iter().all(is_available));
        if !(is_linked
            && is_complete
            && status["problems"] == serde_json::json!([])
            && status["failover"]["ready"] == true)
        {
            return Err(format!(
                "{}: {} {} {}",
                host.name, status["problems"], status["link"], status["failover"]
            ));
        }
    }
    Ok(())
}

/// Empties the servers of `cluster`, and starts its agents.
pub(super) async fn start_empty(cluster: &Cluster) {
    drop_application(cluster).await;
    cluster.start_agents();
    at_rest(cluster, &cluster.hosts[0].name).await;
}

pub(super) async fn drop_application(cluster: &Cluster) {
    for host in &cluster.hosts {
        let read_only: bool = host.value("SELECT @@super_read_only").await;
        let restore = format!("SET GLOBAL super_read_only={read_only}");
        let statements = [
            "SET sql_log_bin=0",
            "SET GLOBAL super_read_only=OFF",
            "DROP SCHEMA app",
            "DROP USER app",
        ];
        host.execute(&[&statements[..], &[&restore]].concat()).await;
    }
}

/// Creates the replication accounts of `standby` on `source`.
pub(super) async fn create_accounts(source: &Host, standby: &Cluster) {
    for user in standby.hosts.iter().map(|host| standby.options.account(&host.name)) {
        let create = format!("CREATE USER IF NOT EXISTS {user} IDENTIFIED BY 'repl-secret'");
        source
            .execute(&[&create, &format!("GRANT REPLICATION SLAVE ON *.* TO {user}")])
            .await;
    }
}

/// Runs `standby follow` for a server without an agent, then the statements that it prints, and then itself again.
pub(super) async fn follow_external(standby: &Cluster, source: &Host, line: &str) -> CommandOutput {
    let refused = command(standby, line).await.expect_code(5).stderr;
    let config = crate::rotation::config(&standby.hosts[0]);
    let password = format!("'{}'", config.mysql.replication.password.reveal());
    for statement in refused.lines().filter(|line| line.starts_with("  ")) {
        source.execute(&[&statement.replace("<PASSWORD>", &password)]).await;
    }
    command(standby, line).await.expect_code(0)
}

pub(super) fn follow_line(source: &Cluster) -> String {
    format!(
        "standby follow {} --zookeeper {}",
        source.options.name,
        source.ensemble().join(",")
    )
}

/// Starts the agents of both sites. West gets a dump of east's application schema, and a year's worth of own GTIDs.
pub(super) async fn load_dump(sites: &Sites) {
    let source = sites.east.host("db1");
    sites.east.start_agents();
    at_rest(&sites.east, "db1").await;
    create_accounts(source, &sites.west).await;

    let writer = support::Writer::start(&sites.east, writer());
    writer.wait_for_acknowledged(100).await;
    shell(
        source,
        "mysqldump --single-transaction --source-data=2 --databases app > app.sql",
    );
    writer.stop().await;

    let uuid: String = sites.west.host("db4").value("SELECT @@server_uuid").await;
    let age = format!("SET GLOBAL gtid_purged='+{uuid}:20-80000000'");
    for host in &sites.west.hosts {
        host.execute(&["SET GLOBAL super_read_only=OFF", &age]).await;
        shell(host, &format!("mysql < {}/app.sql", source.folder.display()));
        host.execute(&[&format!("SET GLOBAL super_read_only={}", host.name != "db4")])
            .await;
    }
    create_accounts(sites.west.host("db4"), &sites.east).await;
    sites.west.start_agents();
    at_rest(&sites.west, "db4").await;
}

pub(super) struct Bed {
    pub sites: Sites,
    pub writers: SiteWriters,
}

impl Bed {
    /// Starts both sites, and makes west the standby of east while that is written to.
    pub(super) async fn start(sandbox: &Sandbox, options: ClusterOptions) -> Self {
        let sites = Sites::start(sandbox, options.clone(), options).await;
        sites.east.start_agents();
        start_empty(&sites.west).await;
        at_rest(&sites.east, "db1").await;
        create_accounts(sites.east.host("db1"), &sites.west).await;
        let writer = support::Writer::start(&sites.east, writer());
        command(&sites.west, &follow_line(&sites.east)).await.expect_code(0);
        let written = writer.stop().await;
        assert_eq!(
            (written.counts().1, written.counts().2),
            (0, 0),
            "the clone disturbed the source"
        );
        let bed = Self {
            writers: SiteWriters::start(&sites, [self::writer(), self::writer()]),
            sites,
        };
        bed.ready().await;
        bed
    }

    /// Makes west the standby of east after [`load_dump`], and verifies it unless the agents do.
    pub(super) async fn keeping_data(sites: Sites) -> Self {
        let follow = format!("{} --keep-data", follow_line(&sites.east));
        command(&sites.west, &follow).await.expect_code(0);

        let bed = Self {
            writers: SiteWriters::start(&sites, [writer(), writer()]),
            sites,
        };
        let settings = &bed.sites.west.options.settings;
        if settings
            .iter()
            .any(|(_, key, value)| key == "verify.automatic" && *value == false)
        {
            command(&bed.sites.west, "verify").await.expect_code(0);
        }
        bed.ready().await;
        bed
    }

    /// Waits until writes succeed and both sites are complete. Returns the active one, and the standby.
    pub(super) async fn ready(&self) -> [&Cluster; 2] {
        self.writers.wait_for_acknowledged(10).await;
        wait_for("both sites are ready", LIMIT, async || {
            sleep(Duration::from_millis(200)).await;
            is_ready(&self.sites.east).await.and(is_ready(&self.sites.west).await)
        })
        .await;
        self.sites.roles().await
    }

    /// Starts new writers, and returns what the old ones have written.
    pub(super) async fn restart_writers(&mut self) -> (Written, support::Probed) {
        let next = SiteWriters::start(&self.sites, [writer(), writer()]);
        std::mem::replace(&mut self.writers, next).stop().await
    }

    /// Asserts that there was never a second writer, and that both sites have every acknowledged write.
    pub(super) async fn end(self) -> Written {
        self.ready().await;
        let (written, probed) = self.writers.stop().await;
        probed.assert_one_writer();
        assert_everywhere(&self.sites, &written).await;
        written
    }
}

pub(super) async fn assert_everywhere(sites: &Sites, written: &Written) {
    let [active, standby] = sites.roles().await;
    assert_nothing_lost(active, written).await;
    for host in &standby.hosts {
        wait_for(
            &format!("every acknowledged write is on {}", host.name),
            LIMIT,
            async || {
                let missing = missing(host, &written.acknowledged_ids()).await?;
                if missing.is_empty() {
                    Ok(())
                } else {
                    Err(format!("{} are missing", missing.len()))
                }
            },
        )
        .await;
    }
}
