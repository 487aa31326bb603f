//! Tests the ACLs that agents write.

use mysql_ha_agent::zookeeper::session::{Auth, Options};
use support::zookeeper::*;
use zookeeper_client::{Client, Error};

use super::assert_done;

pub(super) const TOPOLOGY: &str = "/mysql-ha/orders/topology";

/// Returns the authenticated agent db1 after it has created the cluster's nodes.
pub(super) async fn primary(options: Options) -> Agent {
    let mut agent = Agent::new(Options { auth: options.auth.clone().or(Some(auth())), ..options }, "db1").await;
    agent.writer.prepare().await.unwrap();
    agent.own.claim(&agent.record(), false, &mut agent.view).await.unwrap();
    assert_done(&agent.keeper.commit(&adopt("db1")).await);
    agent
}

/// Connects with `user:password`, or anonymously.
async fn client(server: &Server, credentials: Option<&str>) -> Client {
    let mut connector = Client::connector().with_session_timeout(PATIENCE);
    if let Some(credentials) = credentials {
        connector = connector.with_auth("digest", credentials.as_bytes());
    }
    connector.connect(&server.options().hosts[0]).await.unwrap()
}

/// A digest that the server does not compute would lock every agent out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn agents_keep_access_with_any_digest_algorithm() {
    for (algorithm, is_known) in [("SHA-256", true), ("SHA3-256", true), ("SHA-224", false)] {
        let server = Server::start_with(|_| format!("DigestAuthenticationProvider.digestAlg={algorithm}\n")).await;
        let auth = Auth { password: "with:colon".into(), ..auth() };
        let agent = primary(Options { auth: Some(auth), ..server.options() }).await;
        assert_eq!(agent.writer.repair_acls().await.ok(), is_known.then_some(0), "{algorithm}");
        client(&server, Some("ha:with:colon")).await.set_data(TOPOLOGY, b"", None).await.unwrap();
        assert_eq!(client(&server, None).await.set_data(TOPOLOGY, b"", None).await, Err(Error::NoAuth));
    }
}
