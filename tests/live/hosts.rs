//! Tests the subcommands that add and remove hosts.

use mysql_async::prelude::Queryable;
use serde_json::json;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, says};
use support::{Cluster, ClusterOptions, Kind, next_heartbeat, run, wait_for};

use super::readme::has_accounts;
use super::rejoin::KeptRunning;
use super::restores::shell;

/// `bootstrap` creates the first primary, provided that the choice is unambiguous. Other servers join once they
/// replicate from it.
#[test]
#[ignore = "needs servers"]
fn bootstrap_makes_a_cluster_of_servers_that_do_not_replicate() {
    run("bootstrap", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        for host in ["db2", "db3"] {
            cluster.host(host).execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
        }
        let without_agent = cluster.subcommand("db1", &["bootstrap"]).await.expect_code(5);
        assert!(
            without_agent.stderr.contains("agent is not running"),
            "{without_agent:?}"
        );
        cluster.start_agents();
        says(&cluster, "db1", "nothing_follows").await;
        // `bootstrap` needs an observation from every running agent.
        for host in ["db2", "db3"] {
            says(&cluster, host, "waiting_for_adoption").await;
        }
        let elsewhere = cluster.subcommand("db2", &["bootstrap"]).await.expect_code(5);
        assert!(elsewhere.stderr.contains("db1 is writable"), "{elsewhere:?}");
        let early = cluster.subcommand("db2", &["rejoin", "--clone"]).await.expect_code(5);
        assert!(early.stderr.contains("bootstrap"), "{early:?}");
        assert_eq!(
            cluster.tree.get("topology").await,
            Ok(None),
            "a refused subcommand changed something"
        );
        let done = cluster.subcommand("db1", &["bootstrap"]).await.expect_code(0);
        assert!(done.stdout.contains("db1 is the primary"), "{done:?}");
        assert!(cluster.host("db1").is_writable().await.expect("db1 answers"));
        let again = cluster.subcommand("db1", &["bootstrap"]).await.expect_code(5);
        assert!(again.stderr.contains("already exists"), "{again:?}");
        for host in ["db2", "db3"] {
            cluster.follow(host, "db1").await;
        }
        at_rest(&cluster, "db1").await;
    });
}

/// The agents rebuild a deleted `topology` while the primary runs. If all servers restart read-only, `bootstrap`
/// chooses the primary. It accepts a server whose data was replaced, unless that server lacks transactions.
#[test]
#[ignore = "needs servers"]
fn lost_topology_is_recreated() {
    run("lost_topology", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let before = epoch(cluster).await;
        cluster.tree.delete("topology").await;
        at_rest(cluster, "db1").await;
        assert!(epoch(cluster).await > before, "an epoch was reused");
        bed.writer.wait_for_acknowledged(50).await;

        next_heartbeat(db1).await;
        let paused = bed.writer.pause_between_writes().await;
        let (_, failed, unknown) = bed.writer.so_far().counts();
        assert_eq!((failed, unknown), (0, 0), "clients were affected");
        for host in &cluster.hosts {
            host.kill(Kind::Agent);
            host.kill(Kind::Mysqld);
        }
        cluster.tree.delete("topology").await;
        for host in &cluster.hosts {
            cluster.start_mysqld(&host.name).await;
            host.start(Kind::Agent);
        }
        for host in &cluster.hosts {
            says(cluster, &host.name, "no_writable_server").await;
        }
        let had: String = db1.value("SELECT @@global.gtid_executed").await;
        db1.reset_binary_logs().await;
        wait_for("the agent detects that its data was replaced", LIMIT, async || {
            let agent = cluster
                .tree
                .get("agents/db1")
                .await?
                .ok_or("the agent is not registered")?;
            let incarnation = agent["server"]["incarnation"].as_str().unwrap_or_default();
            if incarnation.ends_with("+1") {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        let emptied = cluster.subcommand("db1", &["bootstrap"]).await.expect_code(5);
        assert!(emptied.stderr.contains("that this server lacks"), "{emptied:?}");
        db1.execute(&[&format!("SET GLOBAL gtid_purged = '{had}'")]).await;
        cluster.subcommand("db1", &["bootstrap"]).await.expect_code(0);
        drop(paused);
        for host in ["db2", "db3"] {
            cluster.subcommand(host, &["rejoin"]).await.expect_code(0);
        }
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// In `lossless` mode, dead hosts can be removed only after their accounts are dropped. Both must be removed together,
/// because neither can be queried about the other.
#[test]
#[ignore = "needs servers"]
fn dead_hosts_are_removed_only_outside_the_sync_set() {
    run("remove", async |sandbox| {
        let options = ClusterOptions {
            hosts: 4,
            own_accounts: true,
            ..lossless().standalone()
        };
        // db2 ends up without replicas. Let it degrade.
        let bed = TestBed::start(&sandbox, options.set("db2", "degrade.allow_times", 3)).await;
        let cluster = &bed.cluster;
        let recorded = json!({"db2": ["repl_db2"], "db3": ["repl_db3"], "db4": ["repl_db4"]});
        cluster
            .wait_for_topology("the accounts are recorded", LIMIT, |it| {
                it["durability"]["accounts"] == recorded
            })
            .await;
        at_rest(cluster, "db1").await;
        for (name, why) in [
            ("db3", "leave' on that host"),
            ("db1", "db1 is running"),
            ("db9", "not a member"),
        ] {
            let refused = cluster.subcommand("db2", &["remove", name]).await.expect_code(5);
            assert!(refused.stderr.contains(why), "{refused:?}");
        }
        for gone in ["db3", "db4"] {
            cluster.host(gone).kill_all();
        }
        cluster
            .wait_for_topology("both members are evicted", LIMIT, |it| {
                it["durability"]["sync"] == json!(["db2"])
            })
            .await;
        let alone = cluster.subcommand("db2", &["remove", "db3"]).await.expect_code(5);
        assert!(
            alone.stderr.contains("is evicted") || alone.stderr.contains("remove both"),
            "{alone:?}"
        );
        let refused = cluster
            .subcommand("db2", &["remove", "db3", "db4"])
            .await
            .expect_code(5);
        assert!(refused.stderr.contains("is evicted"), "{refused:?}");
        let before = epoch(cluster).await;
        cluster.host("db1").execute(&["DROP USER 'repl_db3', 'repl_db4'"]).await;
        has_accounts(cluster.host("db2"), "'repl_db3', 'repl_db4'", 0).await;
        let removed = cluster.subcommand("db2", &["remove", "db3", "db4"]).await;
        // Exit code 6 means that ZooKeeper's response was lost. The topology then shows the outcome.
        assert!(matches!(removed.code, 0 | 6), "{removed:?}");
        let gone = |it: &serde_json::Value| it["members"]["db3"].is_null() && it["members"]["db4"].is_null();
        cluster.wait_for_topology("both members are removed", LIMIT, gone).await;
        bed.writer.wait_for_acknowledged(50).await;
        assert_eq!(epoch(cluster).await, before);
        // The election must not wait for the removed members.
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

/// `handover` switches over on the primary and does nothing on a replica.
#[test]
#[ignore = "needs servers"]
fn handover_switches_over_only_on_the_primary() {
    run("handover", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let nothing = cluster.subcommand("db2", &["handover"]).await.expect_code(0);
        assert!(nothing.stdout.contains("db2 is not the primary"), "{nothing:?}");
        assert_eq!(epoch(cluster).await, before);
        cluster.subcommand("db1", &["handover"]).await.expect_code(0);
        let topology = cluster
            .wait_for_topology("another host is the primary", LIMIT, |it| it["primary"].is_string())
            .await;
        let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
        assert_ne!(primary, "db1");
        at_rest(cluster, &primary).await;
        assert_eq!(epoch(cluster).await, before + 1);
        bed.end().await;
    });
}

/// A new machine with a dead host's name becomes a member only after a clone.
#[test]
#[ignore = "needs root"]
fn a_dead_host_is_replaced_under_its_name() {
    run("replaced", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                own_accounts: true,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        let db3 = cluster.host("db3");
        cluster.replace_host("db3").await;
        db3.start(Kind::Agent);
        says(cluster, "db3", "not_member").await;
        let supervisor = KeptRunning::start(db3);
        cluster.subcommand("db3", &["rejoin", "--clone"]).await.expect_code(0);
        drop(supervisor);
        at_rest(cluster, "db1").await;
        cluster.subcommand("db3", &["promote", "db3"]).await.expect_code(0);
        at_rest(cluster, "db3").await;
        bed.end().await;
    });
}

/// db2 is there before the adoption, and db3 comes after it.
#[test]
#[ignore = "needs servers"]
fn replicas_with_only_read_only_are_adopted_and_keep_their_readers() {
    run("only_read_only", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        let mut readers = Vec::new();
        for host in &cluster.hosts[1..] {
            host.execute(&["SET GLOBAL super_read_only=OFF"]).await;
            readers.push(host.connect(true).await.unwrap());
        }
        cluster.host("db2").start(Kind::Agent);
        says(&cluster, "db2", "waiting_for_adoption").await;
        cluster.host("db1").start(Kind::Agent);
        says(&cluster, "db2", "following").await;
        cluster.host("db3").start(Kind::Agent);
        at_rest(&cluster, "db1").await;
        for mut reader in readers {
            assert_eq!(
                reader.query_first("SELECT @@global.super_read_only").await.unwrap(),
                Some(true)
            );
        }
    });
}

/// Debian resolves a host's own name to 127.0.1.1, so only the server at its old IP address tells whether it is a copy.
#[test]
#[ignore = "needs root"]
fn host_is_a_copy_only_if_its_member_answers_at_the_old_address() {
    run("old_address", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                secure: true,
                ..lossless().standalone()
            },
        )
        .await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let db2 = cluster.host("db2");
        let db3 = cluster.host("db3");
        db2.kill(Kind::Agent);
        let advertise = format!("127.0.1.1:{}", support::MYSQL_PORT);
        db2.configure("mysql.advertise", advertise.as_str());

        // db3 has db2's old address.
        let home = json!({"advertise": advertise, "ip": db3.address});
        shell(db2, &format!("echo '{home}' > state/home.json"));
        cluster.subcommand("db2", &["pause"]).await.expect_code(0);

        let is_refused = async |evidence: &str| {
            let refused = cluster.subcommand("db2", &["run"]).await.expect_code(1);
            assert!(
                refused.stderr.contains("is a copy of db3") && refused.stderr.contains(evidence),
                "{refused:?}"
            );
        };
        // A copy of db3 from before a clone changed its UUID.
        db2.configure("name", "db3");
        is_refused("no longer leads here").await;

        let marker = shell(db3, "cat state/member.json");
        shell(db2, &format!("echo '{marker}' > state/member.json"));
        is_refused("no longer leads here").await;

        db2.configure("mysql.password", "from before a rotation");
        is_refused("cannot identify").await;
    });
}
