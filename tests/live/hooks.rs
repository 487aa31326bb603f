//! Tests hooks on a cluster: a virtual IP, the hook environment, and a `pre_promote` veto.

use serde_json::json;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless};
use support::{
    Cluster, ClusterOptions, Kind, MYSQL_PORT, next_heartbeat, repository, run, wait_for, wait_until_settled,
};

/// An address that no test host uses.
const VIRTUAL: &str = "10.77.0.100";

/// Configures `packaging/hooks/virtual-ip` for all its events, and makes mysqld listen on all addresses.
fn with_virtual_ip() -> ClusterOptions {
    let hook = json!([
        repository().join("packaging/hooks/virtual-ip"),
        format!("{VIRTUAL}/24"),
        "eth0"
    ]);
    let tools = repository().join("target/servers/bin");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").expect("a PATH"));
    let options = ["post_promote", "post_demote", "fenced"]
        .iter()
        .fold(lossless().standalone(), |options, event| {
            options.set("*", &format!("hooks.{event}"), hook.clone())
        });
    ClusterOptions {
        environment: vec![("PATH".into(), path)],
        mysqld: vec!["--bind-address=0.0.0.0".into()],
        ..options
    }
}

/// Returns the hosts that have the virtual IP.
fn holders(cluster: &Cluster) -> Vec<String> {
    let has = |args: String| args.contains(VIRTUAL);
    let hosts = cluster
        .hosts
        .iter()
        .filter(|host| has(host.run(&["ip", "-oneline", "address", "show", "dev", "eth0"])));
    hosts.map(|host| host.name.clone()).collect()
}

/// Waits until only `host` has the address and the client's ARP cache points to it. The client sends nothing meanwhile,
/// so only the hook's gratuitous ARP can update the cache.
async fn moves_to(cluster: &Cluster, host: &str) {
    let card = cluster
        .host(host)
        .run(&["ip", "-oneline", "link", "show", "dev", "eth0"]);
    let mac = card
        .split_whitespace()
        .skip_while(|field| *field != "link/ether")
        .nth(1)
        .expect("the interface has a MAC address");
    wait_for(&format!("{VIRTUAL} points to {host}"), LIMIT, async || {
        let (holders, known) = (holders(cluster), neighbour());
        match holders == [host] && known.contains(mac) {
            true => Ok(()),
            false => Err(format!(
                "assigned to {holders:?}; the client has {known:?}, expected {mac}"
            )),
        }
    })
    .await;
}

/// Returns the client's ARP entry. The client and this thread are both in the hub's network namespace.
fn neighbour() -> String {
    let output = std::process::Command::new("ip")
        .args(["neighbour", "show", VIRTUAL])
        .output()
        .expect("ip runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Asserts that the virtual IP leads to the server on `host`.
async fn reaches(cluster: &Cluster, host: &str) {
    let uuid: String = cluster.host(host).value("SELECT @@server_uuid").await;
    let options = mysql_async::OptsBuilder::default()
        .ip_or_hostname(VIRTUAL)
        .tcp_port(MYSQL_PORT);
    let options = options.user(Some("app")).pass(Some("app-secret")).prefer_socket(false);
    let found: Result<Option<String>, _> = async {
        let mut connection = mysql_async::Conn::new(options).await?;
        mysql_async::prelude::Queryable::query_first(&mut connection, "SELECT @@server_uuid").await
    }
    .await;
    assert_eq!(
        found.expect("the server answers"),
        Some(uuid),
        "{VIRTUAL} does not point to {host}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_virtual_ip_moves_with_the_primary() {
    run("virtual_ip", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, with_virtual_ip()).await;
        let cluster = &bed.cluster;
        wait_for("db1 has the address", LIMIT, async || match holders(cluster) {
            holders if holders == ["db1"] => Ok(()),
            holders => Err(format!("{holders:?}")),
        })
        .await;
        reaches(cluster, "db1").await;
        cluster.subcommand("db3", &["promote", "db2"]).await.expect_code(0);
        moves_to(cluster, "db2").await;
        reaches(cluster, "db2").await;
        at_rest(cluster, "db2").await;

        // Without an agent, the guard fences and its hook removes the address.
        next_heartbeat(cluster.host("db2")).await;
        cluster.host("db2").kill(Kind::Agent);
        let next = bed.failed_over_from("db2").await;
        moves_to(cluster, &next).await;
        reaches(cluster, &next).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_virtual_ip_leaves_a_host_whatever_has_died() {
    run("virtual_ip_after_deaths", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, with_virtual_ip()).await;
        let cluster = &bed.cluster;
        let is_held_by = async |host: &str| {
            let check = async || match holders(cluster) {
                holders if holders == [host] => Ok(()),
                holders => Err(format!("{holders:?}")),
            };
            wait_for(&format!("only {host} has the address"), LIMIT, check).await;
        };
        is_held_by("db1").await;

        // Only the agent returns, and never sees its mysqld run.
        let db1 = cluster.host("db1");
        for kind in [Kind::Guard, Kind::Agent, Kind::Mysqld] {
            db1.kill(kind);
        }
        let second = bed.failed_over_from("db1").await;
        db1.start(Kind::Agent);
        is_held_by(&second).await;
        db1.start(Kind::Guard);
        bed.returns("db1", &second).await;

        // Only the guard survives.
        cluster.host(&second).kill(Kind::Agent);
        cluster.host(&second).kill(Kind::Mysqld);
        let third = bed.failed_over_from(&second).await;
        is_held_by(&third).await;
        bed.end().await;
    });
}

/// A hook that logs each event to stdout and to `events`. `pre_promote` exits with the code in the file `verdict`.
const HOOK_SCRIPT: &str = r#"echo "hears of $MYSQL_HA_EVENT"
echo "$MYSQL_HA_EVENT epoch=$MYSQL_HA_EPOCH reason=$MYSQL_HA_REASON old=$MYSQL_HA_OLD_PRIMARY new=$MYSQL_HA_NEW_PRIMARY" >> "$0/events"
if [ "$MYSQL_HA_EVENT" = pre_promote ]; then exit "$(cat "$0/verdict")"; fi"#;

fn events(cluster: &Cluster, host: &str) -> Vec<String> {
    let text = std::fs::read_to_string(cluster.host(host).folder.join("events")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

async fn wait_for_hook_call(cluster: &Cluster, host: &str, line: &str) {
    wait_for(&format!("a hook on {host} receives '{line}'"), LIMIT, async || {
        let events = events(cluster, host);
        if events.iter().any(|event| event == line) {
            Ok(())
        } else {
            Err(events.join("\n"))
        }
    })
    .await;
}

const RELOADED: &str = r#"event="reloaded""#;

/// Waits until one line of the agent's log contains all of `parts`.
async fn has_logged(cluster: &Cluster, host: &str, parts: &[&str]) {
    wait_for(&format!("the agent of {host} logs {parts:?}"), LIMIT, async || {
        let log = cluster.host(host).log_tail(Kind::Agent, usize::MAX);
        let found = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        if found { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
}

/// A veto aborts a switchover before any change. In an election, the next candidate takes over.
#[test]
#[ignore = "needs servers"]
fn pre_promote_vetoes_and_the_other_hooks_run() {
    run("hooks", async |sandbox| {
        let events_of_all = [
            "pre_promote",
            "post_promote",
            "post_demote",
            "fenced",
            "failover_failed",
        ];
        let mut options = lossless().standalone();
        for host in ["db1", "db2", "db3"] {
            for event in events_of_all {
                let folder = sandbox.folder().join(&options.name).join(host);
                options = options.set(
                    host,
                    &format!("hooks.{event}"),
                    json!(["sh", "-c", HOOK_SCRIPT, folder]),
                );
            }
        }
        let cluster = Cluster::start(&sandbox, options).await;
        for (host, verdict) in [("db1", "0"), ("db2", "1"), ("db3", "0")] {
            std::fs::write(cluster.host(host).folder.join("verdict"), verdict).expect("a verdict can be written");
        }
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;
        wait_for_hook_call(cluster, "db1", "post_promote epoch=1 reason=adopted old= new=db1").await;
        has_logged(cluster, "db1", &[r#"event="hook_output""#, "hears of post_promote"]).await;

        let refused = cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(5);
        assert!(
            refused
                .stderr
                .contains("pre_promote on db2 refused the promotion: exit status: 1"),
            "{refused:?}"
        );
        assert_eq!(epoch(cluster).await, 1);
        assert_eq!(
            events(cluster, "db2"),
            ["pre_promote epoch=2 reason=switchover old=db1 new=db2"]
        );

        // A reload changes the command.
        cluster
            .host("db2")
            .reload_with("hooks.pre_promote", json!(["sh", "-c", "exit 3"]));
        has_logged(cluster, "db2", &[RELOADED]).await;
        let refused = cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(5);
        assert!(
            refused
                .stderr
                .contains("pre_promote on db2 refused the promotion: exit status: 3"),
            "{refused:?}"
        );

        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        wait_for_hook_call(cluster, "db1", "post_demote epoch=1 reason=mysql_down old=db1 new=").await;
        wait_for_hook_call(cluster, "db3", "pre_promote epoch=2 reason=mysql_down old=db1 new=db3").await;
        wait_for_hook_call(cluster, "db3", "post_promote epoch=2 reason=mysql_down old=db1 new=db3").await;
        bed.returns("db1", "db3").await;

        // If every candidate vetoes, `status` says so, and db3 regains its role when it returns.
        std::fs::write(cluster.host("db1").folder.join("verdict"), "1").expect("a verdict can be written");
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db3").kill(Kind::Mysqld);
        drop(paused);
        wait_until_settled("status reports the hook's veto", LIMIT, async || {
            let status = cluster.subcommand("db2", &["status", "--json"]).await;
            let reported = status.code == 1 && status.stdout.contains("hooks.pre_promote refused");
            if reported { Ok(()) } else { Err(status.stdout) }
        })
        .await;
        cluster.start_mysqld("db3").await;
        at_rest(cluster, "db3").await;
        assert!(
            cluster
                .tree
                .children("election")
                .await
                .expect("ZooKeeper answers")
                .is_empty(),
            "a lock remains"
        );

        // A hook that cannot be run blocks nothing, and is recorded as an incident.
        std::fs::write(cluster.host("db1").folder.join("verdict"), "0").expect("a verdict can be written");
        cluster
            .host("db3")
            .reload_with("hooks.post_demote", json!(["/no/such/hook"]));
        has_logged(cluster, "db3", &[RELOADED]).await;
        cluster.subcommand("db1", &["promote", "db1"]).await.expect_code(0);
        wait_for("an incident records the veto", LIMIT, async || {
            let incidents = cluster.tree.children("incidents").await?;
            let reported = |it: &serde_json::Value| {
                it["kind"] == "hook_failed" && it["detail"].as_str().is_some_and(|text| text.contains("No such file"))
            };
            if incidents.values().any(reported) {
                Ok(())
            } else {
                Err(format!("{incidents:?}"))
            }
        })
        .await;
        bed.end().await;
    });
}
