//! Tests TLS to MySQL: connections, error messages, replication and cloning.

use std::path::Path;
use std::time::{Duration, SystemTime};

use mysql_ha_agent::mysql::actions::control::{ActionResult, Control, ControlError};
use mysql_ha_agent::mysql::connection::error::MysqlError;
use mysql_ha_agent::mysql::connection::{Connection, Location, Target};
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_topology::tls::files::Files;
use support::certificates::{Authority, Signed, write};
use support::mysqld::{LONG, Server};

use super::clone::{RECIPIENT_SETUP, assert_unchanged, copy};
use super::control::{settings, status};

/// Starts a server that presents `own`, trusts `authority` and requires TLS over TCP.
async fn secure(authority: &Authority, own: &Signed) -> Server {
    Server::start_with(|folder| {
        put(folder, authority, own);
        let at = |name: &str| folder.join(name).display().to_string();
        vec![
            "--require-secure-transport=ON".into(),
            format!("--ssl-ca={}", at("ca.pem")),
            format!("--ssl-cert={}", at("server-cert.pem")),
            format!("--ssl-key={}", at("server-key.pem")),
        ]
    })
    .await
}

fn put(folder: &Path, authority: &Authority, own: &Signed) {
    write(folder, "ca.pem", &authority.pem);
    own.write(folder, "server");
}

/// Replaces the running server's certificates.
async fn change(server: &Server, authority: &Authority, own: &Signed) {
    put(server.folder(), authority, own);
    server.root_runs(&["ALTER INSTANCE RELOAD TLS"]).await;
}

/// Writes the TLS files of an agent that trusts `authority` and presents `own`.
fn files(folder: &Path, authority: &Authority, own: Option<&Signed>) -> Files {
    Files::new(
        "mysql.tls",
        write(folder, "agents-ca.pem", &authority.pem),
        own.map(|own| own.write(folder, "agent")),
    )
}

fn over_tcp(server: &Server, user: &str) -> Target {
    Target::new(Location::tcp(&server.address()).unwrap(), user, "agent-secret")
}

async fn cipher(target: &Target) -> Result<String, MysqlError> {
    let mut connection = Connection::open(target, LONG).await?;
    Ok(connection
        .row("SHOW SESSION STATUS LIKE 'Ssl_cipher'", LONG)
        .await?
        .text_or_empty("Value"))
}

/// Asserts that connecting fails with a TLS error that contains all of `expected`.
async fn assert_connect_fails(target: Target, expected: &[&str]) {
    match cipher(&target).await {
        Err(fault @ MysqlError::Tls { .. }) => {
            let text = fault.to_string();
            assert!(
                expected.iter().all(|part| text.contains(part)),
                "expected {expected:?}: {text}"
            );
        }
        other => panic!("expected {expected:?}: {other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn tls_logins_and_their_errors() {
    let folder = tempfile::tempdir().unwrap();
    let (known, unknown) = (Authority::new("known"), Authority::new("unknown"));
    let server = secure(&known, &known.sign(&["127.0.0.1"])).await;
    let good = files(folder.path(), &known, None);
    let agent = || over_tcp(&server, "agent").with_tls(good.clone());
    assert!(
        !cipher(&agent()).await.unwrap().is_empty(),
        "the first login over TLS sends the password"
    );
    assert!(
        cipher(&server.agent().with_tls(good.clone())).await.unwrap().is_empty(),
        "a Unix socket must not use TLS"
    );

    assert!(
        !cipher(&over_tcp(&server, "agent")).await.unwrap().is_empty(),
        "TLS needs no CA"
    );
    let elsewhere = tempfile::tempdir().unwrap();
    let deceived = files(elsewhere.path(), &unknown, None);
    assert_connect_fails(
        over_tcp(&server, "agent").with_tls(deceived),
        &["127.0.0.1", "not signed by a trusted CA"],
    )
    .await;
    let missing = Files::new("mysql.tls", folder.path().join("none"), None);
    assert_connect_fails(
        over_tcp(&server, "agent").with_tls(missing),
        &["mysql.tls.ca_file", "cannot be read"],
    )
    .await;

    // mysqld refuses to load an expired certificate, so let it expire after loading.
    let end = SystemTime::now() + Duration::from_secs(3);
    change(&server, &known, &known.sign_until(&["127.0.0.1"], end)).await;
    while cipher(&agent()).await.is_ok() {
        assert!(SystemTime::now() < end + LONG, "still accepted");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_connect_fails(agent(), &["has expired", "renew the certificate"]).await;
    change(&server, &known, &known.sign(&["db1.example.org"])).await;
    assert_connect_fails(
        agent(),
        &["does not match", "db1.example.org", "subject alternative name"],
    )
    .await;
    // Rotate the CA on both sides without a restart.
    change(&server, &unknown, &unknown.sign(&["127.0.0.1"])).await;
    assert_connect_fails(agent(), &["not signed by a trusted CA"]).await;
    files(folder.path(), &unknown, None);
    assert!(!cipher(&agent()).await.unwrap().is_empty());

    // This account requires a client certificate.
    server
        .root_runs(&["CREATE USER holder IDENTIFIED BY 'agent-secret' REQUIRE X509"])
        .await;
    let holder = |files| over_tcp(&server, "holder").with_tls(files);
    assert!(matches!(
        cipher(&holder(good.clone())).await,
        Err(MysqlError::AccessDenied { .. })
    ));
    let own = files(folder.path(), &unknown, Some(&unknown.sign(&["db1"])));
    assert!(!cipher(&holder(own)).await.unwrap().is_empty());
    let unmanaged_replicas = tempfile::tempdir().unwrap();
    let own = files(unmanaged_replicas.path(), &unknown, Some(&known.sign(&["db1"])));
    assert_connect_fails(holder(own), &["rejected the client certificate", "mysql.tls.cert_file"]).await;
}

/// The error distinguishes a server without TLS from an unreachable one.
#[tokio::test]
#[ignore = "needs servers"]
async fn reports_a_server_without_tls() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_with(|_| vec!["--tls-version=".into()]).await;
    let files = files(folder.path(), &Authority::new("a"), None);
    assert_connect_fails(
        over_tcp(&server, "agent").with_tls(files),
        &["TLS disabled", "ssl_cert"],
    )
    .await;
}

async fn follow(replica: &Server, primary: &Server, files: Option<Files>) -> Result<ActionResult, ControlError> {
    let own = files.map_or(replica.agent(), |files| replica.agent().with_tls(files));
    let action = MysqlAction::Replicate {
        address: primary.address(),
        server_uuid: primary.uuid().await,
        via: None,
        known: Default::default(),
        acknowledge: false,
    };
    Control::new(own, settings(true)).execute(&action).await
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_replica_checks_the_certificate_of_its_source() {
    let folder = tempfile::tempdir().unwrap();
    let (known, unknown) = (Authority::new("known"), Authority::new("unknown"));
    let (one, two) = (known.sign(&["127.0.0.1"]), known.sign(&["127.0.0.1"]));
    let (primary, replica) = tokio::join!(secure(&known, &one), secure(&known, &two));
    primary
        .root_runs(&["ALTER USER repl REQUIRE SSL", "CREATE TABLE app.x (id INT PRIMARY KEY)"])
        .await;

    // Without a CA file, the channel is encrypted but verifies nothing.
    assert_eq!(follow(&replica, &primary, None).await.unwrap(), ActionResult::Done);
    assert_eq!(status(&replica, "Source_SSL_Allowed").await, "Yes");
    assert_eq!(status(&replica, "Source_SSL_Verify_Server_Cert").await, "No");

    let files = files(folder.path(), &known, None);
    assert_eq!(
        follow(&replica, &primary, Some(files.clone())).await.unwrap(),
        ActionResult::Done
    );
    replica.catch_up(&primary).await;
    for (column, value) in [
        ("Source_SSL_Allowed", "Yes"),
        ("Source_SSL_Verify_Server_Cert", "Yes"),
        ("Source_SSL_CA_File", &replica.value("@@global.ssl_ca").await),
    ] {
        assert_eq!(status(&replica, column).await, value, "{column}");
    }
    // With unchanged settings the IO thread keeps its connection.
    let thread = "(SELECT MAX(THREAD_ID) FROM performance_schema.threads WHERE NAME = 'thread/sql/replica_io')";
    let before = replica.value(thread).await;
    assert_eq!(
        follow(&replica, &primary, Some(files.clone())).await.unwrap(),
        ActionResult::Done
    );
    assert_eq!(replica.value(thread).await, before);

    // The replica must not log in to a source whose certificate is from another CA.
    change(&primary, &unknown, &unknown.sign(&["127.0.0.1"])).await;
    replica
        .root_runs(&["STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD"])
        .await;
    replica
        .until("(SELECT LAST_ERROR_NUMBER = 2026 FROM performance_schema.replication_connection_status)")
        .await;
    assert!(
        status(&replica, "Last_IO_Error")
            .await
            .contains("certificate verify failed")
    );
    change(&primary, &known, &known.sign(&["127.0.0.1"])).await;
    primary.root_runs(&["INSERT INTO app.x VALUES (1)"]).await;
    replica.catch_up(&primary).await;
}

/// A clone replaces all data, including accounts, so the recipient's mysqld must verify the donor's certificate.
#[tokio::test]
#[ignore = "needs servers"]
async fn clone_uses_tls_and_verifies_the_donor() {
    let folder = tempfile::tempdir().unwrap();
    let (known, unknown) = (Authority::new("known"), Authority::new("unknown"));
    let (one, two) = (known.sign(&["127.0.0.1"]), unknown.sign(&["127.0.0.1"]));
    let (donor, mut server) = tokio::join!(secure(&known, &one), secure(&unknown, &two));
    donor.root_runs(&["ALTER USER agent REQUIRE X509"]).await;
    server.root_runs(&RECIPIENT_SETUP).await;
    let own = server
        .agent()
        .with_tls(files(folder.path(), &known, Some(&known.sign(&["db1"]))));
    let refused = copy(own.clone(), &donor).await;
    assert!(
        matches!(refused, Ok(ActionResult::Cloning { dropped: false }) | Err(_)),
        "{refused:?}"
    );
    let why = server
        .value("(SELECT ERROR_MESSAGE FROM performance_schema.clone_status)")
        .await;
    assert!(
        why.contains("certificate verify failed") || why.contains("SSL"),
        "{refused:?}: {why}"
    );
    assert_unchanged(&server).await;
    change(&server, &known, &known.sign(&["127.0.0.1"])).await;
    assert_eq!(
        copy(own, &donor).await.unwrap(),
        ActionResult::Cloning { dropped: true }
    );
    server.ended().await;
}
