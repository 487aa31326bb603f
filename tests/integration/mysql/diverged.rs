//! Finds, classifies and saves errant transactions in real binary logs. The cluster state is simulated. A live test
//! covers the complete flow.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mysql_ha_agent::agent::observers::diverged::{Decryption, ExamineRequest, examine};
use mysql_ha_agent::binlog::event::BinlogError;
use mysql_ha_agent::binlog::tail;
use mysql_ha_agent::mysql::actions::control::ActionResult;
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_agent::mysql::facts::{Reader, Reading};
use mysql_ha_agent::os::mysqld::datadir;
use mysql_ha_agent::store;
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::server::Examined;
use mysql_ha_core::recovery::rewind::{LastSeen, WriteConditions};
use support::mysqld::{LONG, Server, encrypted};

use super::control::{act, executed, follow};
use super::fence::{server, session};
use super::probe::{no_acknowledgement, prober, tried};

/// A primary whose commits block on semi-sync, with its agent's state file and its initial GTIDs.
struct Bed {
    server: Server,
    state_dir: tempfile::TempDir,
    before: GtidSet,
    asked: ExamineRequest,
    /// A shell script that runs `mysqlbinlog`.
    tool: String,
}

impl Bed {
    async fn new() -> Self {
        Self::of(server().await).await
    }

    async fn of(server: Server) -> Self {
        server.root_runs(&["REPLACE INTO app.x (id) VALUES (1)"]).await;
        let before = executed(&server).await;
        no_acknowledgement(&server).await;
        let mut connection = Connection::open(&server.agent(), LONG).await.unwrap();
        let Reading::Facts(facts) = Reader::new("mysql_ha")
            .read(&mut connection, "life", LONG)
            .await
            .unwrap()
        else {
            panic!("unsupported server")
        };
        let files = facts.files.clone().expect("the server reports its file paths");
        let newest = datadir::newest_binary_log(files.index.as_ref(), files.datadir.as_ref()).unwrap();
        let state_dir = tempfile::tempdir().unwrap();
        let last_seen = LastSeen {
            cluster: "c".into(),
            server_uuid: facts.server_uuid.clone(),
            incarnation: datadir::file_id(files.temporary.as_ref()).unwrap(),
            files: files.clone(),
            synced: facts.synced_commits,
            wrote: Some(WriteConditions {
                epoch: 7,
                lossless: true,
                waited: facts.semi_sync.waits_for_any().is_some(),
            }),
            unmanaged_replicas: Vec::new(),
            log: Some(newest.file_name().unwrap().to_str().unwrap().to_owned()),
            answers: true,
            ending: false,
            former: None,
        };
        store::last_seen(state_dir.path()).write(&last_seen).unwrap();
        let server_uuid = facts.server_uuid.clone();
        let asked = ExamineRequest {
            extra: GtidSet::new(),
            server_uuid,
            files: Some(files),
            schema: "mysql_ha".into(),
        };
        let tool = format!("exec {} \"$@\"", program("mysqlbinlog"));
        Self {
            server,
            state_dir,
            before,
            asked,
            tool,
        }
    }

    /// Runs each statement in its own session and waits until it is in the binary log. The commits stay blocked.
    async fn in_flight(&self, statements: &[&'static str]) {
        for (count, statement) in statements.iter().enumerate() {
            let mut session = session(&self.server.root(), &[]).await;
            let tag = if statement.contains("/* tagged */") {
                "AUTOMATIC:moved"
            } else {
                "AUTOMATIC"
            };
            session.run(&format!("SET gtid_next='{tag}'"), LONG).await.unwrap();
            let statement = *statement;
            tokio::spawn(async move { session.run(statement, LONG * 10).await });
            let written = async {
                while self.written() <= count {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(LONG, written)
                .await
                .expect("the transaction reaches the binlog in time");
        }
    }

    /// Counts the new transactions in the newest binary log. Returns `usize::MAX` if one has a tagged GTID.
    fn written(&self) -> usize {
        let bytes = std::fs::read(self.newest()).unwrap();
        match tail::read(&bytes[..], bytes.len() as u64, &self.before, || false) {
            Ok(tail) => tail.transactions.len(),
            Err(BinlogError::Checksum { .. }) => 0,
            Err(_) => usize::MAX,
        }
    }

    fn newest(&self) -> PathBuf {
        let data = self.server.data();
        datadir::newest_binary_log(&data.join("binlog.index"), &data).unwrap()
    }

    fn decryption(&self) -> Decryption {
        Decryption {
            target: self.server.agent(),
            key_file: self.state_dir.path().join("key"),
        }
    }

    /// Examines all transactions since `before` as errant.
    async fn examined(&mut self, topology: &Topology) -> Examined {
        self.asked.extra = executed(&self.server).await.subtract(&self.before);
        let (state_dir, asked, topology) = (self.state_dir.path().to_owned(), self.asked.clone(), topology.clone());
        let (decryption, script) = (self.decryption(), format!("#!/bin/sh\n{}\n", self.tool));
        tokio::task::spawn_blocking(move || {
            let tool = state_dir.join("tool");
            write_program(&tool, &script);
            examine(&state_dir, &asked, Some(&topology), &decryption, &tool)
        })
        .await
        .unwrap()
    }
}

/// Epoch 8 began with all that had been acknowledged in epoch 7.
fn topology() -> Topology {
    serde_json::from_value(serde_json::json!({
        "format": 1, "cluster": "c", "epoch": 8, "primary": "db2", "since": "", "reason": "mysql_down", "members": {},
        "last_writer": "db2", "durability": {"mode": "lossless", "sync_replicas": 1}, "kept_since": 7,
    }))
    .unwrap()
}

/// Returns the shell command for a client program of the unpacked test servers.
pub(crate) fn program(name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/servers/mysql/usr");
    let library = root.join("lib/x86_64-linux-gnu");
    format!(
        "{0}/ld-linux-x86-64.so.2 --library-path {0} {1}/bin/{name}",
        library.display(),
        root.display()
    )
}

/// Writes the script from a child process. Otherwise a concurrent fork could inherit our writable descriptor, and
/// running the script would fail with "Text file busy".
fn write_program(file: &Path, text: &str) {
    let write = r#"printf %s "$1" > "$0" && chmod 755 "$0""#;
    assert!(
        Command::new("sh")
            .args(["-c", write])
            .arg(file)
            .arg(text)
            .status()
            .unwrap()
            .success()
    );
}

/// Returns the `mysqlbinlog` output in a saved copy.
fn read(copy: &Path) -> String {
    let mut texts = std::fs::read_dir(copy).unwrap().map(|entry| entry.unwrap().path());
    std::fs::read_to_string(
        texts
            .find(|path| path.extension().is_some_and(|end| end == "txt"))
            .unwrap(),
    )
    .unwrap()
}

#[tokio::test]
#[ignore = "needs servers"]
async fn in_flight_commits_are_saved_and_classified_as_unacknowledged() {
    let mut bed = Bed::new().await;
    bed.in_flight(&[
        "INSERT INTO app.x VALUES (70)",
        "INSERT INTO app.x VALUES (71) /* tagged */",
    ])
    .await;
    bed.server.kill();
    bed.server.restart().await;
    let found = bed.examined(&topology()).await;
    assert_eq!(found.extra.count(), 2, "{found:?}");
    assert!(
        found.extra.to_string().contains(":moved:1"),
        "expected a tagged GTID: {}",
        found.extra
    );
    assert_eq!(found.verdict.unacknowledged, found.extra, "{found:?}");
    assert!(
        found
            .text()
            .to_string()
            .starts_with("the transactions were never acknowledged to a client; a copy is saved in"),
        "{}",
        found.text()
    );
    let copy = PathBuf::from(found.copy.clone().unwrap());
    let text = read(&copy);
    for (part, count) in [("GTID_NEXT= '", 3), ("@1=70", 1), ("@1=71", 1), ("@1=1\n", 0)] {
        // The third match is the final `SET @@SESSION.GTID_NEXT= 'AUTOMATIC'`.
        assert_eq!(text.matches(part).count(), count, "{part} in {text}");
    }
    assert_eq!(std::fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(
        bed.examined(&topology()).await,
        found,
        "the same set must be saved only once"
    );
    // A restart without writes keeps the verdict. A forced promotion makes it uncertain.
    std::fs::remove_dir_all(bed.state_dir.path().join("diverged")).unwrap();
    bed.server.kill();
    bed.server.restart().await;
    assert_eq!(bed.examined(&topology()).await.verdict, found.verdict);
    std::fs::remove_dir_all(bed.state_dir.path().join("diverged")).unwrap();
    let forced = bed
        .examined(&Topology {
            forced: Some(8),
            ..topology()
        })
        .await;
    assert!(
        forced.verdict.unacknowledged.is_empty() && forced.text().to_string().contains("may have been acknowledged"),
        "{forced:?}"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn other_writes_may_have_been_acknowledged() {
    // A clean shutdown reports waiting commits as successful.
    let mut bed = Bed::new().await;
    bed.in_flight(&["INSERT INTO app.x VALUES (70)"]).await;
    bed.server.terminate().await;
    bed.server.restart().await;
    let found = bed.examined(&topology()).await;
    assert!(
        found.verdict.unacknowledged.is_empty() && found.verdict.why.contains("shut down cleanly"),
        "{found:?}"
    );
    assert!(read(Path::new(&found.copy.unwrap())).contains("@1=70"));
    // A manual write after a restart is distinguished from the in-flight commit. The larger set gets a new copy.
    let mut bed = Bed::of(bed.server).await;
    bed.in_flight(&["INSERT INTO app.x VALUES (71)"]).await;
    bed.server.kill();
    bed.server.restart().await;
    let first = bed.examined(&topology()).await;
    bed.server
        .root_runs(&["FLUSH BINARY LOGS", "INSERT INTO app.x VALUES (72)"])
        .await;
    let second = bed.examined(&topology()).await;
    assert_eq!((second.verdict.unacknowledged, second.extra.count()), (first.extra, 2));
    assert_ne!(first.copy, second.copy);
    // No agent has observed this mysqld process.
    bed.before = executed(&bed.server).await;
    bed.server.root_runs(&["INSERT INTO app.x VALUES (73)"]).await;
    bed.server.kill();
    bed.server.restart().await;
    let found = bed.examined(&topology()).await;
    assert!(
        found.verdict.unacknowledged.is_empty() && found.verdict.why.contains("no record"),
        "{found:?}"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_binary_log_without_checksums_is_copied_too() {
    let mut bed = Bed::new().await;
    let manual = "INSERT INTO app.x VALUES (70)";
    bed.server
        .root_runs(&[
            "SET GLOBAL rpl_semi_sync_source_enabled=OFF, GLOBAL binlog_checksum=NONE",
            manual,
        ])
        .await;
    let found = bed.examined(&topology()).await;
    assert!(found.whole && found.extra.count() == 1, "{found:?}");
    assert!(read(Path::new(&found.copy.unwrap())).contains("@1=70"));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_large_errant_transaction_is_saved_in_full() {
    let mut bed = Bed::new().await;
    let statements = [
        "SET GLOBAL rpl_semi_sync_source_enabled=OFF",
        "CREATE TABLE app.big (v LONGBLOB) ENGINE=BLACKHOLE",
        "INSERT INTO app.big VALUES (REPEAT('x', 50000000)), (REPEAT('y', 50000000))",
    ];
    bed.server.root_runs(&statements).await;
    let found = bed.examined(&topology()).await;
    assert!(found.whole, "{found:?}");
    let copy = Path::new(&found.copy.unwrap()).join(bed.newest().file_name().unwrap());
    assert!(std::fs::metadata(copy).unwrap().len() > 100_000_000);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn reports_transactions_that_cannot_be_saved() {
    let mut bed = Bed::new().await;
    bed.in_flight(&["INSERT INTO app.x VALUES (70)"]).await;
    bed.server.kill();
    bed.server.restart().await;
    // Simulate a full disk with a file in place of the directory.
    std::fs::write(bed.state_dir.path().join("diverged"), "").unwrap();
    let found = bed.examined(&topology()).await;
    assert!(
        found.copy.is_none() && found.error.unwrap().to_string().contains("free disk space"),
        "{:?}",
        found.verdict
    );
    assert_eq!(
        found.verdict.unacknowledged, found.extra,
        "the available details must be reported"
    );
    std::fs::remove_file(bed.state_dir.path().join("diverged")).unwrap();
    bed.server.root_runs(&["FLUSH BINARY LOGS", "FLUSH BINARY LOGS"]).await;
    let newest = bed.server.row("SHOW BINARY LOG STATUS").await.text_or_empty("File");
    bed.server
        .root_runs(&[&format!("PURGE BINARY LOGS TO '{newest}'")])
        .await;
    let found = bed.examined(&topology()).await;
    assert!(
        found.copy.is_some()
            && found
                .error
                .as_ref()
                .unwrap()
                .to_string()
                .contains("not in this server's binlogs"),
        "{found:?}"
    );
    assert!(found.verdict.unacknowledged.is_empty());
    let asked = ExamineRequest {
        server_uuid: "another".into(),
        ..bed.asked.clone()
    };
    let found = examine(
        bed.state_dir.path(),
        &asked,
        None,
        &bed.decryption(),
        "no-such-tool".as_ref(),
    );
    assert!(found.error.unwrap().to_string().contains("same host"));
}

/// Only mysqld has the key of its logs. The copy gets ours, and needs no `mysqlbinlog`.
#[tokio::test]
#[ignore = "needs servers"]
async fn encrypted_binlog_is_saved_and_classified() {
    let mut server = Server::start_with(encrypted).await;
    server
        .root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY, v TEXT)"])
        .await;
    for (orderly, insert, row) in [
        (false, "INSERT INTO app.x VALUES (70, 'a canary')", "@1=70"),
        (true, "INSERT INTO app.x VALUES (71, 'a canary')", "@1=71"),
    ] {
        let mut bed = Bed::of(server).await;
        bed.server.root_runs(&["FLUSH BINARY LOGS", "FLUSH BINARY LOGS"]).await;
        bed.tool = "exit 1".into();
        if orderly {
            bed.server
                .root_runs(&[
                    "SET GLOBAL rpl_semi_sync_source_enabled=OFF",
                    "SET binlog_transaction_compression=ON",
                    insert,
                ])
                .await;
            assert!(bed.server.terminate().await.success());
        } else {
            bed.in_flight(&[insert]).await;
            let waits = "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE STATE LIKE '%semi-sync ACK%')";
            bed.server.until(waits).await;
            bed.server.kill();
        }
        bed.server.restart_with(&["--binlog-encryption=ON"]).await;
        let found = bed.examined(&topology()).await;
        assert!(found.whole && found.error.is_none(), "{found:?}");
        assert_eq!(found.verdict.unacknowledged.is_empty(), orderly, "{found:?}");
        assert_eq!(found.verdict.why.contains("shut down cleanly"), orderly, "{found:?}");
        let search = Command::new("grep")
            .args(["-r", "a canary"])
            .arg(bed.state_dir.path())
            .status();
        assert_eq!(search.unwrap().code(), Some(1), "state_dir has the row in clear text");

        let decrypt = format!(
            "{} decrypt {}/*.enc --key-file {} | {} --verbose --verify-binlog-checksum -",
            env!("CARGO_BIN_EXE_mysql-ha-agent"),
            found.copy.unwrap(),
            bed.decryption().key_file.display(),
            program("mysqlbinlog")
        );
        let output = Command::new("sh").args(["-c", &decrypt]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(row));
        server = bed.server;
    }
}

/// The agent's heartbeat statement.
const HEARTBEAT: &str = "REPLACE INTO mysql_ha.heartbeat (server_uuid, name, epoch, sequence, written_at) \
                         VALUES ('primary', 'db1', 7, 1, UTC_TIMESTAMP(6))";

impl Bed {
    /// Creates the heartbeat table with one shared row. Commits do not block until [`Bed::begin`].
    async fn with_heartbeats(server: Server) -> Self {
        let bed = Self::of(server).await;
        bed.server
            .root_runs(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF"])
            .await;
        act(&bed.server, MysqlAction::CreateHeartbeatTable).await.unwrap();
        bed.server
            .root_runs(&["DELETE FROM mysql_ha.heartbeat", HEARTBEAT])
            .await;
        bed
    }

    /// Treats all existing transactions as replicated, and makes new commits block.
    async fn begin(&mut self) {
        self.before = executed(&self.server).await;
        no_acknowledgement(&self.server).await;
    }

    /// Returns a fixture with heartbeats and blocking commits, and a second server with the same data.
    async fn with_another() -> (Self, Server) {
        let with_heartbeats = async { Self::with_heartbeats(server().await).await };
        let (mut bed, another) = tokio::join!(with_heartbeats, Server::start());
        another.replicate_from(&bed.server).await;
        another
            .root_runs(&["STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only=OFF"])
            .await;
        bed.begin().await;
        (bed, another)
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn in_flight_heartbeat_is_reconciled_and_the_server_replicates() {
    let (mut bed, primary) = Bed::with_another().await;
    bed.in_flight(&[HEARTBEAT]).await;
    bed.server.kill();
    bed.server.restart().await;
    let found = bed.examined(&topology()).await;
    assert!(found.heartbeats && found.extra.count() == 1, "{found:?}");
    let diverged = follow(&bed.server, &primary).await.unwrap();
    assert_eq!(
        diverged,
        ActionResult::Diverged {
            extra: found.extra.clone()
        }
    );
    let (address, server_uuid) = (primary.address(), primary.uuid().await);
    let give = MysqlAction::ReconcileHeartbeats {
        address,
        server_uuid,
        set: found.extra.clone(),
    };
    for _ in 0..2 {
        assert_eq!(act(&bed.server, give.clone()).await.unwrap(), ActionResult::Done);
    }
    assert!(executed(&primary).await.contains(&found.extra));
    assert_eq!(follow(&bed.server, &primary).await.unwrap(), ActionResult::Done);
    // Swap the roles back.
    bed.server.catch_up(&primary).await;
    bed.server
        .root_runs(&[
            "STOP REPLICA",
            "RESET REPLICA ALL",
            "SET GLOBAL read_only=OFF",
            HEARTBEAT,
        ])
        .await;
    primary.replicate_from(&bed.server).await;
    primary.catch_up(&bed.server).await;
    let rows = "(SELECT GROUP_CONCAT(server_uuid, written_at) FROM mysql_ha.heartbeat)";
    assert_eq!(primary.value(rows).await, bed.server.value(rows).await);
}

/// With these settings, client writes are logged as compressed statements.
#[tokio::test]
#[ignore = "needs servers"]
async fn in_flight_heartbeat_is_recognized_in_any_binlog_format() {
    let mut bed = Bed::with_heartbeats(server().await).await;
    bed.server
        .root_runs(&["SET GLOBAL binlog_format=STATEMENT, GLOBAL binlog_transaction_compression=ON"])
        .await;
    bed.begin().await;
    let mut prober = prober(&bed.server);
    tokio::spawn(async move { tried(&mut prober, LONG).await });
    let waits = "STATE LIKE 'Waiting for semi-sync ACK%' AND INFO LIKE 'REPLACE INTO%'";
    bed.server
        .until(&format!(
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE {waits})"
        ))
        .await;
    bed.server.kill();
    bed.server.restart().await;
    let found = bed.examined(&topology()).await;
    assert!(found.heartbeats && found.extra.count() == 1, "{found:?}");
}

/// The primary needs an ack from the diverged server itself. Once the GTID is in its binary log, that server can
/// rejoin.
#[tokio::test]
#[ignore = "needs servers"]
async fn heartbeat_is_reconciled_on_a_primary_that_waits_for_this_server() {
    let (mut bed, primary) = Bed::with_another().await;
    bed.in_flight(&[HEARTBEAT]).await;
    bed.server.kill();
    bed.server.restart().await;
    let set = bed.examined(&topology()).await.extra;
    no_acknowledgement(&primary).await;
    let (address, server_uuid) = (primary.address(), primary.uuid().await);
    let give = MysqlAction::ReconcileHeartbeats {
        address: address.clone(),
        server_uuid: server_uuid.clone(),
        set: set.clone(),
    };
    act(&bed.server, give.clone())
        .await
        .expect_err("the commit waits for an acknowledgement");
    assert_eq!(act(&bed.server, give).await.unwrap(), ActionResult::Done);
    assert!(!executed(&primary).await.contains(&set));
    let follow = MysqlAction::Replicate {
        address,
        server_uuid,
        via: None,
        known: Default::default(),
        acknowledge: true,
    };
    assert_eq!(act(&bed.server, follow).await.unwrap(), ActionResult::Done);
    // Acknowledging a later commit also releases the earlier ones.
    primary.root_runs(&["INSERT INTO app.x VALUES (72)"]).await;
    assert!(executed(&primary).await.contains(&set));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn client_write_is_not_a_heartbeat() {
    let both = "UPDATE app.x, mysql_ha.heartbeat SET app.x.id = app.x.id + 10, name = 'db9'";
    let definition = "CREATE TABLE mysql_ha.more (id INT PRIMARY KEY)";
    let mut server = server().await;
    for statements in [
        &[HEARTBEAT, "INSERT INTO app.x VALUES (70)"][..],
        &[both],
        &[HEARTBEAT, definition],
    ] {
        let mut bed = Bed::with_heartbeats(server).await;
        bed.begin().await;
        bed.in_flight(statements).await;
        bed.server.kill();
        bed.server.restart().await;
        let found = bed.examined(&topology()).await;
        assert_eq!(found.extra.count(), statements.len() as u64, "{found:?}");
        assert!(!found.heartbeats && found.copy.is_some(), "{statements:?}: {found:?}");
        server = bed.server;
    }
}
