//! Rewinding large and compressed binlogs, and what `check` says about rewinds in advance.

use std::time::Instant;

use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, ClusterOptions, Kind, run, wait_until_settled};

use super::rewinds::{dies_with_commits_in_flight, nothing_beyond};

async fn expect_finding(cluster: &Cluster, host: &str, verdict: &str, parts: &[&str]) {
    wait_until_settled(
        &format!("the rewind verdict is {verdict} and mentions {parts:?}"),
        LIMIT,
        async || {
            let report = cluster.subcommand(host, &["check", "--json"]).await.json();
            let mut findings = report["findings"].as_array().ok_or("no findings")?.iter();
            let finding = findings
                .find(|finding| finding["rule"] == "rewind")
                .ok_or("no such rule")?;
            let named = parts.iter().all(|part| finding["found"].to_string().contains(part));
            if finding["verdict"] == verdict && named {
                Ok(())
            } else {
                Err(finding.to_string())
            }
        },
    )
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_full_binlog_with_compressed_transactions_is_rewound() {
    run("full_binlog", async |sandbox| {
        sandbox.require_namespaces();
        let mut options = lossless()
            .standalone()
            .default_timing()
            .set("*", "degrade.allow_times", 0);
        options.mysqld.push("--binlog-transaction-compression=ON".into());
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        expect_finding(cluster, "db1", "pass", &["can rewind"]).await;

        // BLACKHOLE fills the binlog without filling InnoDB. The total stays just below max_binlog_size.
        db1.execute(&["CREATE TABLE app.filler (v LONGBLOB) ENGINE=BLACKHOLE"])
            .await;
        for _ in 0..100 {
            let insert = "INSERT INTO app.filler VALUES (REPEAT(REPEAT('x', 1024), 10240))";
            db1.execute(&["SET binlog_transaction_compression=OFF", insert]).await;
        }
        let primary = dies_with_commits_in_flight(&bed, "db1").await;
        let started = Instant::now();
        let report = cluster.may_start("db1").await.expect_code(0).json();
        eprintln!("prestart took {:?}: {report}", started.elapsed());
        assert!(
            report["cut"] == true && report["at"].as_u64() > Some(1000 << 20),
            "{report}"
        );
        cluster.start_mysqld("db1").await;
        nothing_beyond(cluster, "db1", &primary).await;
        at_rest(cluster, &primary).await;
        let (cluster, _) = bed.end().await;

        let host = cluster.host(&primary);
        let settings = "SET GLOBAL binlog_checksum=NONE, GLOBAL sync_binlog=0, GLOBAL default_storage_engine=MyISAM";
        host.execute(&["CREATE TABLE app.legacy (id INT) ENGINE=MyISAM", settings])
            .await;
        let index = std::fs::read_to_string(host.value::<String>("SELECT @@log_bin_index").await).expect("an index");
        let binlog = host.data_directory().join(index.lines().last().expect("a binlog"));
        std::fs::hard_link(binlog, host.data_directory().join("backup")).expect("a hard link");
        cluster.host("db1").stop(Kind::Agent).await;
        let obstacles = [
            "binlog_checksum",
            "sync_binlog",
            "default_storage_engine",
            "legacy.MYD",
            "hard links",
            "what db1 has",
        ];
        expect_finding(&cluster, &primary, "warn", &obstacles).await;
    });
}

/// With `IGNORE_ERROR`, mysqld would stop logging and go on to acknowledge writes that no replica receives.
#[test]
#[ignore = "needs servers"]
fn a_failed_binary_log_loses_no_write() {
    run("binlog_error", async |sandbox| {
        let mysqld = vec!["--binlog-error-action=IGNORE_ERROR".to_owned()];
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                mysqld,
                ..lossless().standalone()
            },
        )
        .await;
        let db1 = bed.cluster.host("db1");
        // The next file's number would exceed the maximum.
        db1.run(&[
            "touch",
            &db1.data_directory().join("binlog.2147483647").display().to_string(),
        ]);
        db1.try_query::<u8>("FLUSH BINARY LOGS")
            .await
            .expect_err("the log cannot be rotated");
        bed.writer.wait_for_acknowledged(50).await;
        db1.kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}
