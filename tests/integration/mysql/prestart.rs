//! Tests `prestart` on real data directories: commits in flight, SIGKILL, truncation and restart.
//!
//! The cluster is simulated: the new primary has this server's earlier GTID set. The live suite covers the full path
//! with ZooKeeper and a promotion.

use std::fs;
use std::os::unix::fs::{chown, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use mysql_ha_agent::binlog::event::BinlogError;
use mysql_ha_agent::binlog::tail;
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_agent::mysql::facts::{Reader, Reading};
use mysql_ha_agent::os::mysqld::datadir;
use mysql_ha_agent::rewind::stopped_binlog::{Done, SaveOptions, StoppedBinlog, Successor, find};
use mysql_ha_agent::store;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::recovery::rewind::{LastSeen, NoRewind, Tail, WriteConditions};
use support::mysqld::{LONG, Server, encrypted};

use super::control::executed;
use super::diverged::program;
use super::fence::{hanging, server, session};
use super::probe::no_acknowledgement;

/// A server whose commits block forever, with its state directory and its GTID set from before they blocked.
struct Bed {
    server: Server,
    state_dir: tempfile::TempDir,
    before: GtidSet,
}

impl Bed {
    /// Runs `statements` before commits start to block.
    async fn with(statements: &[&str]) -> Self {
        Self::of(server().await, statements).await
    }

    async fn of(server: Server, statements: &[&str]) -> Self {
        server.root_runs(&["INSERT INTO app.x VALUES (1)"]).await;
        server.root_runs(statements).await;
        let mut bed = Self {
            server,
            state_dir: tempfile::tempdir().unwrap(),
            before: GtidSet::new(),
        };
        bed.begin().await;
        bed
    }

    /// Treats all executed GTIDs as acknowledged, blocks further commits and writes the state file.
    async fn begin(&mut self) {
        self.before = executed(&self.server).await;
        no_acknowledgement(&self.server).await;
        self.write_last_seen(Some(true)).await;
    }

    /// Writes the agent's state file. `lossless` is the mode in `topology`, or `None` if the server was not primary.
    async fn write_last_seen(&self, lossless: Option<bool>) {
        let mut connection = Connection::open(&self.server.agent(), LONG).await.unwrap();
        let Reading::Facts(facts) = Reader::new("mysql_ha")
            .read(&mut connection, "life", LONG)
            .await
            .unwrap()
        else {
            panic!("unsupported server")
        };
        let files = facts.files.clone().expect("the server reports its file paths");
        let last_seen = LastSeen {
            cluster: "c".into(),
            server_uuid: facts.server_uuid.clone(),
            incarnation: datadir::file_id(files.temporary.as_ref()).expect("the temporary tablespace"),
            files,
            synced: facts.synced_commits,
            wrote: lossless.map(|lossless| WriteConditions {
                epoch: 1,
                lossless,
                waited: facts.semi_sync.waits_for_any().is_some(),
            }),
            unmanaged_replicas: Vec::new(),
            log: None,
            answers: false,
            ending: false,
            former: None,
        };
        store::last_seen(self.state_dir.path()).write(&last_seen).unwrap();
    }

    /// Runs each statement in its own session and leaves its commit waiting.
    async fn in_flight(&self, statements: &[&'static str]) {
        for statement in statements {
            self.waits(&[], statement).await;
        }
    }

    /// Runs `before` and then `statement` in one session, and leaves that commit waiting.
    async fn waits(&self, before: &[&str], statement: &'static str) {
        let waiting = self.written();
        let mut session = session(&self.server.root(), before).await;
        let hangs = tokio::spawn(async move { session.run(statement, LONG * 10).await });
        self.until_written(waiting.saturating_add(1)).await;
        assert!(!hangs.is_finished(), "{statement}: {:?}", hangs.await);
    }

    /// Waits until the binlog has `count` new transactions. No session state shows this, and a waiting account
    /// statement would block the query.
    async fn until_written(&self, count: usize) {
        let waiting = async {
            while self.written() < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LONG, waiting).await.unwrap_or_else(|_| {
            panic!(
                "timed out waiting for {count} transactions in the binlog: {:?}",
                self.scan()
            )
        });
    }

    /// Reads the transactions that follow `before` in the newest binlog.
    fn scan(&self) -> Result<Tail, BinlogError> {
        let data = self.server.data();
        let file = datadir::newest_binary_log(&data.join("binlog.index"), &data).unwrap();
        let bytes = std::fs::read(file).unwrap();
        tail::read(&bytes[..], bytes.len() as u64, &self.before, || false)
    }

    fn written(&self) -> usize {
        match self.scan() {
            Ok(tail) => tail.transactions.len(),
            Err(BinlogError::Checksum { .. }) => 0,
            Err(_) => usize::MAX,
        }
    }

    fn stopped_binlog(&self) -> Result<StoppedBinlog, NoRewind> {
        find(self.state_dir.path())
    }

    fn newest(&self) -> PathBuf {
        self.stopped_binlog().unwrap().file
    }

    fn length(&self) -> u64 {
        std::fs::metadata(self.newest()).unwrap().len()
    }

    /// Attempts a rewind to `before`. `late` simulates an expired deadline.
    fn decided(&self, binlog: &StoppedBinlog, dry_run: bool, late: bool) -> Result<Done, NoRewind> {
        let open = binlog.examine(self.state_dir.path(), "c")?;
        let keep = SaveOptions {
            state_dir: self.state_dir.path(),
            at: "now",
            dry_run,
        };
        binlog.rewind(&open, &self.successor(), keep, &|| late)
    }

    fn successor(&self) -> Successor {
        Successor {
            executed: self.before.clone(),
            ..Successor::default()
        }
    }

    /// Examines and rewinds the stopped server as `prestart` does.
    fn prestart(&self, dry_run: bool) -> Result<Done, NoRewind> {
        let binlog = self.stopped_binlog()?;
        let decided = self.decided(&binlog, dry_run, false);
        if !dry_run {
            binlog.record_start(self.state_dir.path()).unwrap();
        }
        decided
    }

    /// Kills mysqld and asserts that `rule` prevents a rewind, with `part` in its reason.
    fn assert_no_rewind(&mut self, rule: RewindRule, part: &str) {
        self.server.kill();
        let length = self.length();
        let leave = self.prestart(false).expect_err("the binlog is not truncated");
        assert!(leave.rule == rule && leave.why.to_string().contains(part), "{leave:?}");
        assert_eq!(self.length(), length);
    }

    /// Asserts that `rule` prevents a rewind when another server may have received the commits in flight. If there
    /// are none, that doubt must not delay the start.
    fn assert_no_rewind_if_received(&self, rule: RewindRule, executed: &GtidSet) {
        let (binlog, length) = (self.stopped_binlog().unwrap(), self.length());
        let open = binlog.examine(self.state_dir.path(), "c").unwrap();
        let doubt = Some(NoRewind::refused(RewindRule::UnknownReceiver, "why"));
        let successor = Successor {
            executed: executed.clone(),
            doubt,
            ..Successor::default()
        };
        let keep = SaveOptions {
            state_dir: self.state_dir.path(),
            at: "now",
            dry_run: false,
        };
        let leave = binlog
            .rewind(&open, &successor, keep, &|| false)
            .expect_err("the binlog is not truncated");
        assert_eq!((leave.rule, self.length()), (rule, length), "{leave:?}");
    }

    /// Kills mysqld and asserts that `count` transactions are rewound, but only within the deadline. The server must
    /// restart with exactly `before`.
    async fn rewound(&mut self, count: usize) -> Done {
        self.server.kill();
        let would = self.prestart(true).unwrap();
        self.assert_no_rewind_if_received(RewindRule::NothingMissing, &self.before.union(&would.cut.gtids));
        let length = self.length();
        let late = self
            .decided(&self.stopped_binlog().unwrap(), false, true)
            .expect_err("the binlog is not truncated");
        assert_eq!(
            (late.rule, self.length()),
            (RewindRule::DiskStalled, length),
            "{late:?}"
        );
        self.assert_no_rewind_if_received(RewindRule::UnknownReceiver, &self.before);
        let done = self.prestart(false).unwrap();
        assert_eq!((&would.cut, would.copy, done.cut.count), (&done.cut, None, count));
        assert!(done.cut.at < length);
        self.server.restart().await;
        assert_eq!(executed(&self.server).await, self.before, "{}", self.server.log());
        done
    }

    async fn rows(&self) -> String {
        self.server
            .value("(SELECT GROUP_CONCAT(id ORDER BY id) FROM app.x)")
            .await
    }
}

const THREE: [&str; 3] = [
    "INSERT INTO app.x VALUES (11)",
    "INSERT INTO app.x VALUES (12)",
    "INSERT INTO app.x VALUES (13)",
];

/// `prestart` waits for a killed mysqld to exit, because its caller does not.
#[tokio::test]
#[ignore = "needs servers"]
async fn waits_for_an_exiting_mysqld() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    let folder = bed.state_dir.path().to_owned();
    let lookup = tokio::task::spawn_blocking(move || find(&folder).map(|binlog| binlog.file.clone()));
    // Long enough for `find` to return if it did not wait.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!lookup.is_finished(), "{:?}", lookup.await);
    bed.server.kill();
    assert_eq!(lookup.await.unwrap().expect("the lookup completes"), bed.newest());
}

/// The victim is a valid copy of the binlog, such as a backup, so only the path checks protect it.
#[tokio::test]
#[ignore = "needs root"]
async fn paths_that_the_mysql_user_controls_are_not_followed() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    bed.server.kill();
    let (data, binlog, length) = (bed.server.data(), bed.newest(), bed.length());
    let (index, original) = (data.join("binlog.index"), data.join("original"));
    let victim = bed.server.folder().join(binlog.file_name().unwrap());
    fs::copy(&binlog, &victim).unwrap();
    let refused = |path: &PathBuf, replace: &dyn Fn() -> std::io::Result<()>, reason: &str| {
        fs::rename(path, &original).unwrap();
        replace().unwrap();
        let leave = bed
            .stopped_binlog()
            .and_then(|stopped_binlog| bed.decided(&stopped_binlog, false, false))
            .expect_err(reason);
        assert!(leave.why.to_string().contains(reason), "{leave:?}");
        fs::rename(&original, path).unwrap();
    };
    refused(&binlog, &|| symlink(&victim, &binlog), "symbolic link");
    refused(&binlog, &|| fs::hard_link(&victim, &binlog), "hard links");
    refused(&index, &|| symlink("/dev/zero", &index), "symbolic link");
    refused(&index, &|| fs::File::create(&index)?.set_len(1 << 36), "larger than");
    for entry in [
        victim.display().to_string(),
        format!("../{}", victim.file_name().unwrap().display()),
    ] {
        refused(
            &index,
            &|| fs::write(&index, &entry),
            "outside the binary log directory",
        );
    }
    for entry in ["./--plugin-dir.000001", "./$(reboot).000001", "/etc/shadow"] {
        refused(&index, &|| fs::write(&index, entry), "invalid file name");
    }
    let fifo = |path: &PathBuf| Command::new("mkfifo").arg(path).status().map(drop);
    for path in [&binlog, &index, &data.join("ibdata1")] {
        refused(path, &|| fifo(path), "not a regular file");
    }
    refused(
        &data.join("auto.cnf"),
        &|| fifo(&data.join("auto.cnf")),
        "does not match",
    );
    for path in [&binlog, &data.join("ibdata1")] {
        refused(
            path,
            &|| fs::copy(&victim, path).and_then(|_| chown(path, Some(12_345), None)),
            "uid 12345",
        );
    }

    // A symlinked data directory works, and replacing the file after the checks has no effect.
    let relocated = bed.server.folder().join("relocated");
    fs::rename(&data, &relocated).unwrap();
    symlink(&relocated, &data).unwrap();
    let stopped_binlog = bed.stopped_binlog().unwrap();
    let open = stopped_binlog.examine(bed.state_dir.path(), "c").unwrap();
    fs::rename(&binlog, &original).unwrap();
    symlink(&victim, &binlog).unwrap();
    let keep = SaveOptions {
        state_dir: bed.state_dir.path(),
        at: "now",
        dry_run: false,
    };
    let done = stopped_binlog.rewind(&open, &bed.successor(), keep, &|| false).unwrap();
    assert_eq!(
        [victim, original].map(|path| fs::metadata(path).unwrap().len()),
        [length, done.cut.at]
    );
}

/// Control case: without `prestart` the crash leaves three errant transactions. See
/// `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_start_commits_what_was_in_flight() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    bed.server.kill();
    bed.server.restart().await;
    assert_eq!(bed.rows().await, "1,11,12,13");
    assert_eq!(executed(&bed.server).await.subtract(&bed.before).count(), 3);
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn three_in_flight_inserts_are_rewound() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    let done = bed.rewound(3).await;
    assert_eq!(bed.rows().await, "1");
    assert_eq!(done.cut.gtids.count(), 3);
    // New transactions reuse the rewound GTIDs.
    bed.server.root_runs(&["INSERT INTO app.x VALUES (21)"]).await;
    assert!(
        done.cut
            .gtids
            .contains(&executed(&bed.server).await.subtract(&bed.before))
    );
    // mysqlbinlog can read the saved copy as a standalone binlog.
    let tool = format!(
        "exec {} --no-defaults --verbose --base64-output=DECODE-ROWS \"$0\"",
        program("mysqlbinlog")
    );
    let output = Command::new("sh")
        .args(["-c", &tool])
        .arg(done.copy.unwrap())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let rows = ["@1=11", "@1=12", "@1=13", "@1="].map(|part| text.matches(part).count());
    assert!(output.status.success() && rows == [1, 1, 1, 3], "{output:?}");
    // After a second crash there is nothing to rewind.
    bed.begin().await;
    bed.assert_no_rewind(RewindRule::NothingMissing, "has every transaction");
}

/// Concurrent sessions cause group commits, and the binlog ends inside a transaction.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn many_waiting_commits_and_a_torn_tail_are_rewound() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&["INSERT INTO app.x VALUES (10)"]).await;
    for id in 0..24 {
        let mut session = session(&bed.server.root(), &[]).await;
        tokio::spawn(async move {
            session
                .run(&format!("INSERT INTO app.x VALUES ({})", 100 + id), LONG * 10)
                .await
        });
    }
    bed.until_written(25).await;
    bed.server.kill();
    let file = bed.newest();
    let whole = std::fs::read(&file).unwrap();
    // A host crash can leave half a transaction.
    let tail = tail::read(&whole[..], whole.len() as u64, &bed.before, || false).unwrap();
    let last = usize::try_from(tail.transactions[24].at).unwrap();
    std::fs::write(&file, &whole[..(last + whole.len()) / 2]).unwrap();
    let done = bed.prestart(false).unwrap();
    assert_eq!(done.cut.count, 24);
    bed.server.restart().await;
    assert_eq!(
        (executed(&bed.server).await, bed.rows().await),
        (bed.before.clone(), "1".to_owned())
    );
}

/// Rewinds concurrent atomic DDL. Each statement must succeed again afterwards, because replication may repeat it.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn atomic_ddl_is_rewound() {
    // One table per statement avoids lock waits.
    let tables = ["altered", "indexed", "dropped", "emptied", "renamed"];
    let made = tables.map(|table| format!("CREATE TABLE app.{table} (id INT PRIMARY KEY) SELECT id FROM app.x"));
    let mut bed = Bed::with(&made.each_ref().map(String::as_str)).await;
    // A waiting account statement blocks logins, so each batch has only one, at the end.
    let all: [&[&'static str]; 2] = [
        &[
            "CREATE TABLE app.made (id INT PRIMARY KEY)",
            "CREATE TABLE app.copied AS SELECT id FROM app.x",
            "ALTER TABLE app.altered ADD COLUMN n INT",
            "CREATE INDEX i ON app.indexed (id)",
            "DROP TABLE app.dropped",
            "TRUNCATE TABLE app.emptied",
            "RENAME TABLE app.renamed TO app.y",
            "CREATE VIEW app.v AS SELECT id FROM app.x",
            "CREATE PROCEDURE app.p() SELECT 1",
            "CREATE USER u IDENTIFIED BY 'password-of-u'",
        ],
        &[
            "ALTER DATABASE app CHARACTER SET latin1",
            "GRANT SELECT ON app.* TO app",
        ],
    ];
    for definitions in all {
        bed.begin().await;
        bed.in_flight(definitions).await;
        bed.rewound(definitions.len()).await;
    }
    for table in ["x"].iter().chain(&tables) {
        assert_eq!(
            bed.server
                .value(&format!("(SELECT GROUP_CONCAT(id) FROM app.{table})"))
                .await,
            "1",
            "{table}"
        );
    }
    bed.server.root_runs(&all.concat()).await;
}

/// These statements have effects outside the InnoDB transaction. All are in flight together, and each in turn is the
/// first that the new primary lacks. See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn other_ddl_and_engines_are_not_rewound() {
    let mut bed = Bed::with(&[
        "CREATE DATABASE dropped",
        "CREATE TABLE app.dropped (id INT) ENGINE=MyISAM",
        "CREATE TABLE app.filled (id INT) ENGINE=MyISAM",
        "CREATE TABLE app.altered (id INT) ENGINE=MyISAM",
    ])
    .await;
    let statements = [
        "DROP DATABASE dropped",
        "CREATE DATABASE made",
        "CREATE TABLE app.made (id INT) ENGINE=MyISAM",
        "DROP TABLE app.dropped",
        "INSERT INTO app.filled VALUES (1)",
        "ALTER TABLE app.altered ENGINE=InnoDB",
        "ALTER TABLE app.x DISCARD TABLESPACE",
        "FLUSH PRIVILEGES",
    ];
    bed.in_flight(&statements).await;
    bed.server.kill();
    let (length, transactions) = (bed.length(), bed.scan().unwrap().transactions);
    assert_eq!(transactions.len(), statements.len(), "{transactions:?}");
    let binlog = bed.stopped_binlog().unwrap();
    for (statement, transaction) in statements.iter().zip(transactions) {
        let leave = bed.decided(&binlog, false, false).expect_err(statement);
        let matches_host = leave.why.to_string().starts_with(&format!("{} is ", transaction.gtid));
        let why = "might not roll it back";
        assert!(
            leave.rule == RewindRule::NotTransactional && matches_host && leave.why.to_string().contains(why),
            "{statement}: {leave:?}"
        );
        bed.before = bed.before.union(&transaction.gtid);
    }
    assert_eq!(bed.length(), length);
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn xa_prepare_is_rewound_and_xa_commit_is_not() {
    let branch = |name: &str, row: u8| {
        [
            format!("XA START '{name}'"),
            format!("INSERT INTO app.x VALUES ({row})"),
            format!("XA END '{name}'"),
        ]
    };
    let mut bed = Bed::with(&[]).await;
    for (name, row, last) in [("a", 11, "XA PREPARE 'a'"), ("b", 12, "XA COMMIT 'b' ONE PHASE")] {
        bed.waits(&branch(name, row).each_ref().map(String::as_str), last).await;
    }
    bed.rewound(2).await;
    assert_eq!(bed.rows().await, "1");
    let mut root = session(&bed.server.root(), &[]).await;
    assert!(
        root.rows("XA RECOVER", LONG).await.unwrap().is_empty(),
        "a prepared XA transaction remains"
    );
    // Commit a branch whose XA PREPARE was already acknowledged.
    for sql in branch("c", 13).iter().map(String::as_str).chain(["XA PREPARE 'c'"]) {
        root.run(sql, LONG).await.unwrap();
    }
    drop(root);
    bed.begin().await;
    bed.in_flight(&["XA COMMIT 'c'"]).await;
    bed.assert_no_rewind(RewindRule::NotTransactional, "XA COMMIT");
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn compressed_transactions_are_rewound() {
    let mut bed = Bed::with(&[
        "SET PERSIST binlog_transaction_compression=ON",
        "CREATE TABLE app.big (id INT PRIMARY KEY, v LONGBLOB)",
        "CREATE TABLE app.myisam (v TEXT) ENGINE=MyISAM",
        "SET binlog_transaction_compression=ON",
        "INSERT INTO app.big VALUES (0, REPEAT('x', 1000))",
    ])
    .await;
    bed.in_flight(&[
        "INSERT INTO app.x VALUES (11)",
        // Larger than the parser's buffer before compression, and after compression.
        "INSERT INTO app.big VALUES (1, REPEAT('x', 20000000))",
        "INSERT INTO app.big WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
         SELECT i, CONCAT(RANDOM_BYTES(1024), RANDOM_BYTES(1024), REPEAT('x', 1000)) FROM n",
        "CREATE TABLE app.copied AS SELECT REPEAT('x', 1000) AS v",
    ])
    .await;
    let highest_level = ["SET binlog_transaction_compression_level_zstd=22"];
    bed.waits(&highest_level, "INSERT INTO app.big VALUES (2, REPEAT('x', 300000))")
        .await;
    let done = bed.rewound(5).await;
    assert!(done.cut.whole - done.cut.at < 3_000_000, "not compressed: {done:?}");
    assert_eq!(bed.rows().await, "1");
    assert_eq!(bed.server.value("(SELECT COUNT(*) FROM app.big)").await, "1");

    bed.begin().await;
    bed.in_flight(&["INSERT INTO app.myisam VALUES (REPEAT('x', 1000))"])
        .await;
    bed.assert_no_rewind(RewindRule::NotTransactional, "non-transactional table");
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn encrypted_files_are_not_rewound() {
    let server = Server::start_with(encrypted).await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    let mut bed = Bed::of(server, &[]).await;
    bed.in_flight(&["INSERT INTO app.x VALUES (11)"]).await;
    bed.assert_no_rewind(RewindRule::UnreadableBinlog, "binlog_encryption");
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn tagged_gtids_are_not_rewound() {
    let mut bed = Bed::with(&[]).await;
    bed.waits(&["SET gtid_next='AUTOMATIC:tag'"], "INSERT INTO app.x VALUES (11)")
        .await;
    bed.assert_no_rewind(RewindRule::UnreadableBinlog, "tagged GTID");
    // Tagged GTIDs in earlier binlogs also prevent a rewind.
    bed.server.restart().await;
    bed.begin().await;
    bed.in_flight(&["INSERT INTO app.x VALUES (12)"]).await;
    bed.assert_no_rewind(RewindRule::UnreadableBinlog, "Previous_gtids");
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn no_rewind_without_checksums() {
    let mut bed = Bed::with(&["SET GLOBAL binlog_checksum=NONE"]).await;
    bed.in_flight(&THREE).await;
    bed.assert_no_rewind(RewindRule::UnreadableBinlog, "checksum");
}

/// The commits in flight are in a fresh binlog. A rotation that waits for them leaves that file unchanged.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn crash_around_a_binlog_rotation() {
    let mut bed = Bed::with(&["FLUSH LOCAL BINARY LOGS"]).await;
    bed.in_flight(&THREE).await;
    let mut rotates = session(&bed.server.root(), &[]).await;
    tokio::spawn(async move { rotates.run("FLUSH LOCAL BINARY LOGS", LONG * 10).await });
    bed.server
        .until("EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'FLUSH LOCAL%')")
        .await;
    bed.rewound(3).await;
    assert_eq!(bed.rows().await, "1");
}

/// The cases differ only in the agent's state file. See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn no_rewind_if_unsynced_degraded_or_async() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    let mut recorded = Vec::new();
    for (set, lossless, rule, part) in [
        (
            "SET GLOBAL sync_binlog=0",
            Some(true),
            RewindRule::UnsyncedCommits,
            "sync_binlog",
        ),
        (
            "SET GLOBAL sync_binlog=1",
            Some(false),
            RewindRule::NotLossless,
            "degraded",
        ),
        ("SET GLOBAL sync_binlog=1", None, RewindRule::NotWritable, "no record"),
        (
            "SET GLOBAL rpl_semi_sync_source_wait_point=AFTER_COMMIT",
            Some(true),
            RewindRule::NotLossless,
            "semi-sync",
        ),
    ] {
        bed.server.root_runs(&[set]).await;
        bed.write_last_seen(lossless).await;
        recorded.push((
            std::mem::replace(&mut bed.state_dir, tempfile::tempdir().unwrap()),
            rule,
            part,
        ));
    }
    for (state_dir, rule, part) in recorded {
        bed.state_dir = state_dir;
        bed.assert_no_rewind(rule, part);
    }
}

/// Covers a running, a paused and a cleanly stopped server. See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn no_rewind_while_mysqld_runs() {
    let mut bed = Bed::with(&[]).await;
    for signal in ["CONT", "STOP"] {
        bed.server.signal(signal);
        let leave = bed.prestart(false).unwrap_err();
        assert!(
            leave.rule == RewindRule::StillRunning && leave.why.to_string().contains("mysqld is running"),
            "{leave:?}"
        );
    }
    bed.server.signal("CONT");
    bed.server.terminate().await;
    let leave = bed.prestart(false).unwrap_err();
    assert!(leave.rule == RewindRule::CleanShutdown, "{leave:?}");
}

/// A clean shutdown returns OK to waiting clients, so their commits must be kept.
/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn no_rewind_after_a_clean_shutdown() {
    let mut bed = Bed::with(&[]).await;
    let waits = hanging(&bed.server, &bed.server.root(), THREE[0], "Waiting for semi-sync ACK").await;
    bed.server.terminate().await;
    waits.await.unwrap().expect("the statement completes");
    let leave = bed.prestart(false).unwrap_err();
    assert!(leave.rule == RewindRule::CleanShutdown, "{leave:?}");
}

/// See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn mysqld_waits_for_prestart() {
    let mut bed = Bed::with(&[]).await;
    bed.server.kill();
    let binlog = bed.stopped_binlog().unwrap();
    bed.server.begin_start();
    let waits = async {
        while !bed.server.log().contains("Unable to lock") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, waits)
        .await
        .unwrap_or_else(|_| panic!("mysqld did not wait:\n{}", bed.server.log()));
    drop(binlog);
    bed.server.kill();
}

/// An interrupted crash recovery may have committed transactions, whether or not `prestart` ran before it. Detection
/// relies on InnoDB having recreated its temporary tablespace by then. See
/// `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn no_rewind_after_a_failed_start() {
    for ahead in [false, true] {
        let leave = died_while_it_recovered(ahead).await.prestart(false).unwrap_err();
        // A completed recovery clears the binlog's in-use flag (`CleanShutdown`).
        let expected = if ahead {
            [RewindRule::InterruptedRecovery, RewindRule::CleanShutdown]
        } else {
            [RewindRule::Restarted, RewindRule::CleanShutdown]
        };
        assert!(expected.contains(&leave.rule), "{leave:?}");
    }
}

/// Kills a server during crash recovery. If `ahead` is set, `prestart` records the start first.
async fn died_while_it_recovered(ahead: bool) -> Bed {
    let mut log = String::new();
    // Recovery takes milliseconds. On a busy machine mysqld may open the next binlog before it is killed.
    for _ in 0..10 {
        let mut bed = Bed::with(&[]).await;
        bed.in_flight(&THREE).await;
        bed.server.kill();
        if ahead {
            bed.stopped_binlog()
                .unwrap()
                .record_start(bed.state_dir.path())
                .unwrap();
        }
        let file = bed.newest();
        bed.server.begin_start();
        let recovering = async {
            while !bed.server.log().contains("Starting XA crash recovery") {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LONG, recovering)
            .await
            .unwrap_or_else(|_| panic!("no recovery:\n{}", bed.server.log()));
        bed.server.kill();
        if bed.stopped_binlog().is_ok_and(|binlog| binlog.file == file) {
            return bed;
        }
        log = bed.server.log();
    }
    panic!("mysqld was never killed early enough:\n{log}");
}

/// InnoDB persists the GTIDs that it commits. A wrong truncation therefore shows up after the restart, and the agent
/// reports it. See `docs/internals/hazards.md#11-unsafe-rewind`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_committed_transaction_without_its_event_is_found_again() {
    let mut bed = Bed::with(&[]).await;
    bed.in_flight(&THREE).await;
    // Simulate a clean shutdown that releases the commits but crashes before closing the binlog.
    bed.server
        .root_runs(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF"])
        .await;
    bed.server.until("(SELECT COUNT(*) FROM app.x) = 4").await;
    // Without a redo log flush, recovery would roll the commits back.
    bed.server.root_runs(&["FLUSH NO_WRITE_TO_BINLOG ENGINE LOGS"]).await;
    bed.rewound_anyway().await;
    let extra = executed(&bed.server).await.subtract(&bed.before);
    assert_eq!((extra.count(), bed.rows().await.as_str()), (3, "1,11,12,13"), "{extra}");
}

impl Bed {
    /// Kills, rewinds and restarts the server using the stale state file.
    async fn rewound_anyway(&mut self) {
        self.server.kill();
        assert_eq!(self.prestart(false).unwrap().cut.count, 3);
        self.server.restart().await;
    }
}
