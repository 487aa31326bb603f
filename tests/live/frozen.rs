//! Tests hosts and agents that are suspended and resumed.

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, lossless};
use support::{Follow, Kind, Span, Writer, WriterOptions, run, wait_for};

/// How long a suspended host may stay writable after it resumes (`docs/internals/protocol.md#guarantees`).
pub(super) const THAWED: Duration = Duration::from_secs(1);

/// The primary's host resumes after a failover. It is fenced within a second, and acknowledges no write that the new
/// primary lacks. `losses` covers `async` mode, where it could.
#[test]
#[ignore = "needs root"]
fn primary_host_frozen_and_thawed() {
    run("host_frozen", async |sandbox| {
        sandbox.require_namespaces();
        let mut bed = TestBed::start(&sandbox, lossless()).await;
        // This client ignores role changes, and its connections survive the suspension.
        let direct_writer = WriterOptions {
            workers: 4,
            follow: Follow::Fixed("db1".into()),
            ..WriterOptions::default()
        };
        let direct_writer = Writer::start(&bed.cluster, direct_writer);
        direct_writer.wait_for_acknowledged(50).await;
        bed.cluster.freeze_host("db1");
        let primary = bed.failed_over_from("db1").await;
        let thawed = Instant::now();
        bed.cluster.thaw_host("db1");
        let fenced = Instant::now() + THAWED;
        bed.returns("db1", &primary).await;
        let direct_writes = direct_writer.stop().await;
        bed.exempt_from_writer_check(
            "db1",
            Span {
                from: thawed,
                to: fenced,
            },
        );
        bed.remember(direct_writes);
        bed.end().await;
    });
}

/// The primary's agent is paused. The winner fences the old primary remotely before it enables writes.
#[test]
#[ignore = "needs servers"]
fn agent_frozen_and_thawed() {
    run("agent_frozen_alone", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().without_guards()).await;
        bed.cluster.host("db1").pause(Kind::Agent);
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.host("db1").resume(Kind::Agent);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The primary's agent stays down, so the winner fences its server remotely. The server rejoins once the agent is
/// back.
#[test]
#[ignore = "needs servers"]
fn agent_killed_and_kept_down() {
    run("agent_kept_down_alone", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().without_guards()).await;
        bed.cluster.host("db1").kill(Kind::Agent);
        let primary = bed.failed_over_from("db1").await;
        let db1 = bed.cluster.host("db1");
        // The fence may close this connection too. The first answer counts.
        let is_writable = wait_for("the old primary answers", LIMIT, async || db1.is_writable().await).await;
        assert!(!is_writable, "the old primary is writable");
        db1.start(Kind::Agent);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}
