//! Compares the check of a clone's files with what MySQL then does.

use mysql_ha_agent::mysql::admin::clone_layout::{of_donor, of_recipient};
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_core::recovery::layout::{self, Mismatch};
use support::mysqld::{LONG, Server, encrypted};

const TWO_FILES: &str = "--innodb-data-file-path=ibdata1:12M;ibdata2:12M:autoextend";
/// The clone is complete, and mysqld has no supervisor that restarts it.
const RESTART_FAILED: u16 = 3707;

async fn start(options: &[&str]) -> Server {
    Server::start_with(|_| options.iter().map(ToString::to_string).collect()).await
}

/// Returns the mismatches. Asserts that a clone then erases the recipient in vain if there are any, and only then.
async fn check_and_clone(donor: &Server, recipient: &Server) -> Vec<Mismatch> {
    let install = "INSTALL PLUGIN clone SONAME 'mysql_clone.so'";
    let allow = format!("SET GLOBAL clone_valid_donor_list = '{}'", donor.address());
    donor.root_runs(&[install]).await;
    recipient.root_runs(&[install, &allow, "CREATE SCHEMA own"]).await;

    let connect = async |server: &Server| Connection::open(&server.agent(), LONG).await.unwrap();
    let files = of_donor(&mut connect(donor).await).await.unwrap();
    let settings = of_recipient(&mut connect(recipient).await).await.unwrap();
    let mismatches = layout::mismatches(&files, &settings);

    let source = donor.address().replace("127.0.0.1", "'127.0.0.1'");
    let sql = format!("CLONE INSTANCE FROM agent@{source} IDENTIFIED BY 'agent-secret'");
    let error = recipient.login().await.run(&sql, LONG).await.unwrap_err();
    let has_completed = error.code() == Some(RESTART_FAILED);
    assert_eq!(has_completed, mismatches.is_empty(), "{mismatches:?}: {error}");

    if !has_completed {
        let left = "(SELECT COUNT(*) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'own')";
        assert_eq!(recipient.value(left).await, "0", "MySQL has refused in time: {error}");
    }
    mismatches
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_system_tablespace_needs_as_many_files() {
    let (donor, recipient) = tokio::join!(start(&[TWO_FILES]), start(&[]));
    let found = check_and_clone(&donor, &recipient).await;
    assert!(matches!(found[..], [Mismatch::SystemTablespace { .. }]), "{found:?}");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_grown_system_tablespace_and_encrypted_tables_fit_an_equal_server() {
    let options = |folder: &_| [encrypted(folder), vec![TWO_FILES.to_owned()]].concat();
    let (donor, recipient) = tokio::join!(Server::start_with(options), Server::start_with(options));
    donor
        .root_runs(&[
            "CREATE TABLE app.secret (id INT) ENCRYPTION='Y'",
            "CREATE UNDO TABLESPACE extra ADD DATAFILE 'extra.ibu'",
            "CREATE TABLE app.large (value LONGBLOB) TABLESPACE innodb_system",
            "INSERT INTO app.large VALUES (REPEAT('x', 30000000))",
        ])
        .await;
    assert_eq!(check_and_clone(&donor, &recipient).await, []);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn encrypted_tables_need_a_keyring() {
    let (donor, recipient) = tokio::join!(Server::start_with(encrypted), start(&[]));
    donor
        .root_runs(&["CREATE TABLE app.secret (id INT) ENCRYPTION='Y'"])
        .await;
    assert_eq!(check_and_clone(&donor, &recipient).await, [Mismatch::NoKeyring]);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn encrypted_tables_need_tls() {
    let without_tls = |folder: &_| [encrypted(folder), vec!["--tls-version=".to_owned()]].concat();
    let (donor, recipient) = tokio::join!(Server::start_with(without_tls), Server::start_with(encrypted));
    donor
        .root_runs(&["CREATE TABLE app.secret (id INT) ENCRYPTION='Y'"])
        .await;
    assert_eq!(check_and_clone(&donor, &recipient).await, [Mismatch::NoTls]);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_table_outside_the_data_directory_needs_a_known_directory() {
    let disk = tempfile::tempdir().unwrap();
    let disk = disk.path().display();
    let option = [&*format!("--innodb-directories={disk}")];
    let (donor, recipient) = tokio::join!(start(&option), start(&[]));
    donor
        .root_runs(&[&format!("CREATE TABLE app.far (id INT) DATA DIRECTORY='{disk}'")])
        .await;

    let expected = Mismatch::UnknownDirectory(format!("{disk}/app/far.ibd"));
    assert_eq!(check_and_clone(&donor, &recipient).await, [expected]);
}
