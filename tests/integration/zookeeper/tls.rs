//! Tests TLS connections and error messages against a ZooKeeper server with a plain and a secure port.

use std::path::Path as FilePath;
use std::time::Duration;

use mysql_ha_agent::zookeeper::session::{Options, SessionHandle, State};
use mysql_ha_core::lease::Renewal;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_topology::tls::files::Files;
use support::certificates::{Authority, Signed, write};
use support::ports;
use support::zookeeper::*;
use tokio::time::timeout;
use zookeeper_client::{Acls, Client, Error, TlsOptions};

use super::acl::{TOPOLOGY, primary, repair};
use super::{WRITES_ENABLED, assert_done, assert_renewed};

/// A server whose secure port requires client certificates.
struct Secure {
    server: Server,
    port: u16,
}

impl Secure {
    /// Starts a server that presents `own` and trusts `authority`.
    async fn start(authority: &Authority, own: &Signed) -> Self {
        let port = ports::free();
        let server = Server::start_with(|folder| {
            put(folder, authority, own);
            format!(
                "secureClientPort={port}\nsecureClientPortAddress=127.0.0.1\n\
                 serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
                 ssl.keyStore.location={0}/server.pem\nssl.keyStore.type=PEM\n\
                 ssl.trustStore.location={0}/trusted.pem\nssl.trustStore.type=PEM\nssl.clientAuth=need\n",
                folder.display()
            )
        })
        .await;
        Self { server, port }
    }

    fn restart_with(&mut self, authority: &Authority, own: &Signed) {
        self.server.kill();
        put(self.server.folder(), authority, own);
        self.server.up();
    }

    fn options(&self, files: Option<Files>) -> Options {
        Options {
            hosts: vec![format!("127.0.0.1:{}", self.port)],
            tls: files,
            logins: vec![auth()],
            ..self.server.options()
        }
    }

    fn plain_port(&self) -> Vec<String> {
        self.server.options().hosts
    }
}

fn put(folder: &FilePath, authority: &Authority, own: &Signed) {
    write(folder, "server.pem", &own.together());
    write(folder, "trusted.pem", &authority.pem);
}

/// Writes the TLS files of an agent that trusts `authority` and presents `own`.
fn files(folder: &FilePath, authority: &Authority, own: Option<&Signed>) -> Files {
    Files::new(
        "zookeeper.tls",
        write(folder, "ca.pem", &authority.pem),
        own.map(|own| own.write(folder, "agent")),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_lease_is_held_over_tls_with_authentication_and_a_renewed_certificate_is_used() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (Authority::new("first"), Authority::new("second"));
    let mut secure = Secure::start(&first, &first.sign(&["127.0.0.1"])).await;
    let files = files(folder.path(), &first, Some(&first.sign(&["db1"])));
    let mut agent = Agent::new(secure.options(Some(files)), "db1").await;
    agent.writer.prepare().await.unwrap();
    agent.own.claim(&agent.record(), false, &mut agent.view).await.unwrap();
    assert_done(&agent.keeper.commit(&adopt("db1")).await);
    assert_renewed(
        &agent
            .keeper
            .renew(&agent.record(), &GtidSet::new(), WRITES_ENABLED)
            .await,
    );

    // An unauthenticated client can read only the public nodes.
    let untrusted = Client::connector().connect(&secure.plain_port()[0]).await.unwrap();
    untrusted.get_data("/mysql-ha/orders/topology").await.unwrap();
    untrusted.get_data("/mysql-ha/orders/agents/db1").await.unwrap();
    for closed in ["lease", "master", "control"] {
        let refused = untrusted.get_data(&format!("/mysql-ha/orders/{closed}")).await;
        assert!(matches!(refused, Err(Error::NoAuth)), "{closed}: {refused:?}");
    }
    drop(untrusted);

    // Rotate the CA in the agent's files, then on the server.
    let before = super::session(&agent.now()).unwrap();
    write(folder.path(), "ca.pem", &second.pem);
    second.sign(&["db1"]).write(folder.path(), "agent");
    secure.restart_with(&second, &second.sign(&["127.0.0.1"]));
    let again = async {
        loop {
            let renewal = agent
                .keeper
                .renew(&agent.record(), &GtidSet::new(), WRITES_ENABLED)
                .await;
            if matches!(renewal, Renewal::Renewed { .. }) {
                return;
            }
            let _ = timeout(Duration::from_millis(100), agent.view.changed()).await;
        }
    };
    timeout(PATIENCE, again).await.expect("renewed over a new connection");
    // The renewal can complete before the view shows the new connection.
    let snapshot = agent.until(|view| super::session(view).is_some()).await;
    assert_eq!(
        super::session(&snapshot),
        Some(before),
        "the same session, resumed over TLS"
    );
}

/// Asserts that connecting fails with a message that contains all of `expected`.
async fn assert_connect_fails(options: Options, expected: &[&str]) {
    let session_handle = SessionHandle::open(options, clock);
    let mut changes = session_handle.changes();
    let fits = |state: &State| match state {
        State::Up(_) => panic!("connected, but expected the error {expected:?}"),
        State::Down { why, .. } => expected.iter().all(|part| why.to_string().contains(part)),
    };
    let found = timeout(PATIENCE, changes.wait_for(fits)).await.is_ok();
    assert!(
        found,
        "expected {expected:?}, last state: {:?}",
        session_handle.why_down()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn each_tls_error_has_a_hint() {
    let folder = tempfile::tempdir().unwrap();
    let (known, unknown) = (Authority::new("known"), Authority::new("unknown"));
    let agents = known.sign(&["db1"]);
    let mut secure = Secure::start(&known, &known.sign(&["127.0.0.1"])).await;
    let good = files(folder.path(), &known, Some(&agents));
    let session_handle = SessionHandle::open(secure.options(Some(good.clone())), clock);
    session_handle
        .connected(PATIENCE)
        .await
        .expect("valid certificates connect");
    drop(session_handle);

    assert_connect_fails(
        secure.options(None),
        &["requires TLS", "zookeeper.tls.ca_file", "clientPort"],
    )
    .await;
    let plain = Options {
        hosts: secure.plain_port(),
        ..secure.options(Some(good.clone()))
    };
    assert_connect_fails(plain, &["during the TLS handshake", "secureClientPort"]).await;
    assert_connect_fails(
        secure.options(Some(files(folder.path(), &known, None))),
        &["requires a client certificate", "cert_file"],
    )
    .await;

    let elsewhere = tempfile::tempdir().unwrap();
    let untrusted = files(elsewhere.path(), &known, Some(&unknown.sign(&["db1"])));
    assert_connect_fails(
        secure.options(Some(untrusted)),
        &["rejected the client certificate", "issuer"],
    )
    .await;
    let deceived = files(elsewhere.path(), &unknown, Some(&agents));
    assert_connect_fails(
        secure.options(Some(deceived)),
        &["127.0.0.1", "add its CA to zookeeper.tls.ca_file"],
    )
    .await;
    let missing = Files::new("zookeeper.tls", folder.path().join("none"), None);
    assert_connect_fails(
        secure.options(Some(missing)),
        &["zookeeper.tls.ca_file", "cannot be read", "file exists"],
    )
    .await;

    secure.restart_with(&known, &known.sign_expired(&["127.0.0.1"]));
    assert_connect_fails(
        secure.options(Some(good.clone())),
        &["has expired", "renew the certificate"],
    )
    .await;
    secure.restart_with(&known, &known.sign(&["zk1.example.org"]));
    assert_connect_fails(
        secure.options(Some(good)),
        &["does not match", "zk1.example.org", "subject alternative name"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_client_certificate_grants_nothing() {
    let (folder, authority) = (tempfile::tempdir().unwrap(), Authority::new("ca"));
    let secure = Secure::start(&authority, &authority.sign(&["127.0.0.1"])).await;
    let certificate = authority.sign(&["db1"]);
    let options = secure.options(Some(files(folder.path(), &authority, Some(&certificate))));
    let agent = primary(options.clone()).await;

    let pem = certificate.together();
    let tls = TlsOptions::new()
        .with_pem_ca(&authority.pem)
        .unwrap()
        .with_pem_identity(&pem, &pem)
        .unwrap();
    let connector = Client::connector().with_session_timeout(PATIENCE).with_tls(tls);
    let without_password = connector.clone().secure_connect(&options.hosts[0]).await.unwrap();
    assert_eq!(without_password.delete(TOPOLOGY, None).await, Err(Error::NoAuth));
    assert_eq!(without_password.set_data(TOPOLOGY, b"", None).await, Err(Error::NoAuth));

    // The `auth` scheme adds the certificate. The agent removes such an entry.
    let operator = connector
        .with_auth("digest", b"ha:secret")
        .secure_connect(&options.hosts[0])
        .await
        .unwrap();
    operator.set_acl(TOPOLOGY, &Acls::creator_all(), None).await.unwrap();
    without_password.set_data(TOPOLOGY, b"", None).await.unwrap();
    assert_eq!(repair(&agent).await, Ok(1));
    assert_eq!(without_password.set_data(TOPOLOGY, b"", None).await, Err(Error::NoAuth));
}
