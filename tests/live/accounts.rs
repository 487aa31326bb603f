//! The agent cannot connect to a running MySQL. No role may change.

use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, epoch, lossless, nothing_happened, renewed, says};
use support::{Cluster, Kind, run, wait_for, wait_until_settled};

/// Kills all of the agent's connections to the server.
pub(super) async fn kill_agents_connections(root: &mut Conn) {
    let agent_sessions = "SELECT ID FROM performance_schema.processlist WHERE USER = 'agent'";
    let all: Vec<u64> = root.query(agent_sessions).await.expect("root can list the sessions");
    for id in all {
        // The connection may already be gone.
        let _ = root.query_drop(format!("KILL {id}")).await;
    }
}

/// Returns the eligibility problems that the agent of `host` publishes.
async fn eligibility_problems(cluster: &Cluster, host: &str) -> Result<String, String> {
    let agent = cluster
        .tree
        .get(&format!("agents/{host}"))
        .await?
        .ok_or("the agent is not registered")?;
    Ok(agent["server"]["unfit"].to_string())
}

/// Waits until the agent of `host` publishes `why` as an eligibility problem. Polling a subcommand instead would occupy
/// a core.
pub(super) async fn wait_for_problem(cluster: &Cluster, host: &str, why: &str) {
    wait_for(&format!("the agent of {host} publishes: {why}"), LIMIT, async || {
        let eligibility_problems = eligibility_problems(cluster, host).await?;
        if eligibility_problems.contains(why) {
            Ok(())
        } else {
            Err(eligibility_problems)
        }
    })
    .await;
}

/// The agent reconnects each time.
#[test]
#[ignore = "needs servers"]
fn agent_connections_killed_repeatedly() {
    run("connections_killed", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let mut roots = Vec::new();
        for host in &bed.cluster.hosts {
            roots.push(host.hold("DO 1").await);
        }
        for _ in 0..25 {
            for root in &mut roots {
                kill_agents_connections(root).await;
            }
            // Kill several times per heartbeat interval.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        renewed(&bed.cluster, 5).await;
        nothing_happened(bed, before).await;
    });
}

/// The agent reports a changed password whether or not its connections survive, and recovers once it is restored.
#[test]
#[ignore = "needs servers"]
fn agent_password_rotated() {
    run("password_rotated", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        let (another, right) = (
            "ALTER USER agent IDENTIFIED BY 'another'",
            "ALTER USER agent IDENTIFIED BY 'agent-secret'",
        );
        let mut root = db1.hold("DO 1").await;
        db1.execute(&[another]).await;
        kill_agents_connections(&mut root).await;
        says(&bed.cluster, "db1", "unhealthy").await;
        // 8 s, longer than failure detection takes.
        renewed(&bed.cluster, 20).await;
        db1.execute(&[right]).await;
        says(&bed.cluster, "db1", "primary").await;
        // A failed login check is reported until the next one runs.
        wait_for("the login problem is no longer reported", LIMIT, async || {
            let eligibility_problems = eligibility_problems(&bed.cluster, "db1").await?;
            if eligibility_problems.contains("refuses new connections") {
                Err(eligibility_problems)
            } else {
                Ok(())
            }
        })
        .await;
        // This time the connections survive. The agent checks its login regularly.
        db1.execute(&[another]).await;
        wait_for_problem(&bed.cluster, "db1", "refuses new connections").await;
        wait_until_settled("status reports the login problem", LIMIT, async || {
            let status = bed.cluster.subcommand("db1", &["status", "--json"]).await;
            let reported = status
                .stdout
                .lines()
                .any(|line| line.contains("db1") && line.contains("refuses new connections"));
            if reported { Ok(()) } else { Err(status.stdout) }
        })
        .await;
        kill_agents_connections(&mut root).await;
        says(&bed.cluster, "db1", "unhealthy").await;
        db1.execute(&[right]).await;
        says(&bed.cluster, "db1", "primary").await;
        nothing_happened(bed, before).await;
    });
}

/// A reconnecting replica is denied access, and its agent reports the fix. Replication resumes once the agent has the
/// new password.
#[test]
#[ignore = "needs servers"]
fn replication_password_rotated() {
    run("replication_password", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster
            .host("db1")
            .execute(&["ALTER USER repl IDENTIFIED BY 'another'"])
            .await;
        let db3 = bed.cluster.host("db3");
        let has_it = "SELECT COUNT(*) FROM performance_schema.replication_connection_status WHERE SERVICE_STATE = 'ON'";
        db3.execute(&["STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD"])
            .await;
        // The agent may first report the stopped IO thread.
        wait_for("db3 reports its replication login error", LIMIT, async || {
            let agent = bed
                .cluster
                .tree
                .get("agents/db3")
                .await?
                .ok_or("the agent is not registered")?;
            let detail = agent["detail"].to_string();
            let reported = detail.contains("Access denied") && detail.contains("mysql.replication");
            if reported && agent["reason"] == "replication_broken" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        db3.kill(Kind::Agent);
        db3.configure("mysql.replication.password", "another");
        db3.start(Kind::Agent);
        says(&bed.cluster, "db3", "following").await;
        // The agent reports `following` before the IO thread has logged in.
        wait_for("db3 replicates again", LIMIT, async || {
            match db3.try_query::<(u32,)>(has_it).await?.first() {
                Some((1,)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        nothing_happened(bed, before).await;
    });
}

/// The agent cannot reconnect because the primary is at `max_connections`. It only reports the problem.
#[test]
#[ignore = "needs servers"]
fn primary_runs_out_of_connections() {
    run("connections_taken", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        db1.execute(&["SET GLOBAL max_connections = 25"]).await;
        let mut taken: Vec<Conn> = Vec::new();
        let mut root = db1.hold("DO 1").await;
        let fill = async |taken: &mut Vec<Conn>| {
            while let Ok(conn) = db1.connect(true).await {
                taken.push(conn);
            }
        };
        wait_for("the agent cannot log in", LIMIT, async || {
            fill(&mut taken).await;
            kill_agents_connections(&mut root).await;
            fill(&mut taken).await;
            let agent = bed
                .cluster
                .tree
                .get("agents/db1")
                .await?
                .ok_or("the agent is not registered")?;
            if agent["reason"] == "unhealthy" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        // 8 s, longer than failure detection takes.
        renewed(&bed.cluster, 20).await;
        drop(taken);
        says(&bed.cluster, "db1", "primary").await;
        nothing_happened(bed, before).await;
    });
}
