//! The `opened` state cannot be persisted, and then the agent restarts.

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says};
use support::{Kind, run, wait_for};

#[test]
#[ignore = "needs servers"]
fn writes_are_enabled_only_once_a_restarted_agent_would_know() {
    run("opened_state", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let (cluster, db2) = (&bed.cluster, bed.cluster.host("db2"));
        // A file cannot be renamed over a directory.
        let state = db2.state_directory().join("opened");
        std::fs::create_dir(&state).unwrap();
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;

        // Without the state, the next agent would take the restarted server's read-only mode for an operator's.
        cluster.subcommand("db2", &["pause"]).await.expect_code(0);
        db2.kill(Kind::Agent);
        db2.kill(Kind::Mysqld);
        cluster.start_mysqld("db2").await;
        db2.start(Kind::Agent);
        bed.writer.wait_for_acknowledged(50).await;
        cluster.subcommand("db2", &["resume"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        std::fs::remove_dir(&state).unwrap();
        wait_for("the write is retried", LIMIT, async || {
            std::fs::read(&state).map_err(|error| error.to_string())
        })
        .await;

        // Neither directory works on db3, so it must yield without ever accepting a write.
        let db3 = cluster.host("db3");
        std::fs::create_dir(db3.state_directory().join("opened")).unwrap();
        std::fs::create_dir(
            db3.folder
                .join(format!("run/{}-db3.opened.pending", cluster.options.name)),
        )
        .unwrap();
        cluster.subcommand("db2", &["promote", "db3", "--timeout", "10s"]).await;
        says(cluster, "db3", "following").await;
        assert!(
            db3.log_tail(Kind::Agent, usize::MAX)
                .contains("cannot persist the `opened` state")
        );
        let (_, written) = bed.end().await;
        assert_eq!(written.acknowledged_by("db3"), 0);
    });
}
