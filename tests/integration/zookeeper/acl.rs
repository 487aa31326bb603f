//! Tests the ACLs that agents write, their repair, and what `check` says about them.

use std::time::Duration;

use fixtures::world;
use mysql_ha_agent::zookeeper::session::{Auth, Options, Readers, SessionHandle};
use mysql_ha_client::{StateDataSource, WatchOptions, ZkStateDataSource, ZkWatcher};
use serde_json::{Value, json};
use support::wait_for;
use support::zookeeper::*;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

use super::assert_done;

const BASE: &str = "/mysql-ha/orders";
pub(super) const TOPOLOGY: &str = "/mysql-ha/orders/topology";

/// Returns the authenticated agent db1 after it has created the cluster's nodes.
pub(super) async fn primary(options: Options) -> Agent {
    let logins = if options.logins.is_empty() {
        vec![auth()]
    } else {
        options.logins.clone()
    };
    let mut agent = Agent::new(Options { logins, ..options }, "db1").await;
    agent.writer.prepare().await.unwrap();
    agent.own.claim(&agent.record(), false, &mut agent.view).await.unwrap();
    assert_done(&agent.keeper.commit(&adopt("db1")).await);
    agent
}

/// Repairs the ACLs like the primary's agent. Returns the number of changed nodes.
pub(super) async fn repair(agent: &Agent) -> Result<usize, String> {
    let wrong = agent
        .writer
        .audit_acls()
        .await
        .map_err(|error| error.to_string())?
        .wrong;
    Ok(wrong.len()
        - agent
            .writer
            .repair_acls(&wrong, false)
            .await
            .map_err(|error| error.to_string())?
            .len())
}

/// Connects with `user:password`, or anonymously.
async fn client(server: &Server, credentials: Option<&str>) -> Client {
    SessionHandle::open(server.options(), clock)
        .connected(PATIENCE)
        .await
        .unwrap();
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
        let auth = Auth {
            password: "with:colon".into(),
            ..auth()
        };
        let agent = primary(Options {
            logins: vec![auth],
            ..server.options()
        })
        .await;
        assert_eq!(repair(&agent).await.ok(), is_known.then_some(0), "{algorithm}");
        client(&server, Some("ha:with:colon"))
            .await
            .set_data(TOPOLOGY, b"", None)
            .await
            .unwrap();
        assert_eq!(
            client(&server, None).await.set_data(TOPOLOGY, b"", None).await,
            Err(Error::NoAuth)
        );
    }
}

fn entry(permission: Permission, scheme: &str, id: &str) -> Acl {
    Acl::new(permission, AuthId::new(scheme, id))
}

async fn create(client: &Client, node: &str, acl: &[Acl]) {
    client
        .create(node, b"", &CreateMode::Persistent.with_acls(Acls::new(acl)))
        .await
        .unwrap();
}

/// Asserts the verdict of the rule `zookeeper-acl`, and that its message or hint contains each of `parts`.
async fn assert_check(server: &Server, verdict: &str, parts: &[&str]) {
    let (folder, file) = (server.folder(), server.folder().join("agent.yaml"));
    let config = json!({
        "cluster": "orders", "name": "db1", "state_dir": folder, "run_dir": folder, "http": {"listen": "off"},
        "zookeeper": {"hosts": server.options().hosts, "op_timeout": "10s", "session_timeout": "60s",
                      "auth": {"user": "ha", "password": "secret"}},
        "mysql": {"socket": "/nowhere/s", "user": "agent", "password": "a", "advertise": "127.0.0.1:3306",
                  "replication": {"user": "repl", "password": "b"}},
        "failover": {"durability": "lossless"},
    });
    std::fs::write(&file, config.to_string()).unwrap();
    let mut command = tokio::process::Command::new(support::binary());
    let output = command
        .args(["check", "--json", "--config"])
        .arg(file)
        .output()
        .await
        .unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let finding = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .find(|finding| finding["rule"] == "zookeeper-acl");
    let finding = finding.unwrap_or_else(|| panic!("no rule zookeeper-acl: {report}"));
    assert_eq!(finding["verdict"], verdict, "{finding}");
    assert!(
        parts.iter().all(|part| finding.to_string().contains(part)),
        "{parts:?} in {finding}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_cluster_path_that_was_created_beforehand_is_restricted() {
    let server = Server::start().await;
    let anonymous = client(&server, None).await;
    create(&anonymous, "/mysql-ha", &Acls::anyone_all()).await;
    create(
        &anonymous,
        BASE,
        &[
            entry(Permission::ALL, "ip", "127.0.0.1"),
            entry(Permission::READ, "world", "anyone"),
        ],
    )
    .await;
    let agent = primary(server.options()).await;
    assert_check(&server, "warn", &["/mysql-ha/orders grants ALL to ip:127.0.0.1"]).await;
    assert_eq!(repair(&agent).await, Ok(1));
    assert_check(&server, "pass", &[]).await;
    assert_eq!(anonymous.delete(TOPOLOGY, None).await, Err(Error::NoAuth));
    // The open root is harmless.
    assert_eq!(anonymous.delete(BASE, None).await, Err(Error::NotEmpty));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn every_foreign_entry_on_any_node_is_removed() {
    let provider =
        |name| format!("authProvider.{name}=org.apache.zookeeper.server.auth.{name}AuthenticationProvider\n");
    let server = Server::start_with(|_| provider("X509") + &provider("SASL")).await;
    let agent = primary(server.options()).await;
    let owner = client(&server, Some("ha:secret")).await;
    for node in ["/control/unknown", "/control/unknown/nested"] {
        create(&owner, &format!("{BASE}{node}"), &Acls::creator_all()).await;
    }
    for node in [
        "",
        "/topology",
        "/lease",
        "/agents/db1",
        "/control",
        "/control/unknown/nested",
    ] {
        let node = format!("{BASE}{node}");
        let (correct, _) = owner.get_acl(&node).await.unwrap();
        for foreign in [
            entry(Permission::DELETE, "ip", "10.0.0.0/8"),
            entry(Permission::ALL, "x509", "CN=db1"),
            entry(Permission::ALL, "sasl", "ha"),
            entry(Permission::ALL, "digest", "ha:b3RoZXI="),
            entry(Permission::ADMIN, "digest", "other:b3RoZXI="),
            entry(Permission::WRITE, "world", "anyone"),
        ] {
            owner
                .set_acl(&node, &[correct.clone(), vec![foreign.clone()]].concat(), None)
                .await
                .unwrap();
            assert_eq!(repair(&agent).await, Ok(1), "{foreign:?} on {node}");
            assert_eq!(owner.get_acl(&node).await.unwrap().0, correct);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn check_fails_for_an_acl_that_the_agents_cannot_repair() {
    let server = Server::start().await;
    let agent = primary(server.options()).await;
    let (owner, node) = (client(&server, Some("ha:secret")).await, format!("{BASE}/history/1"));
    let other = client(&server, Some("other:secret")).await;
    create(&owner, &node, &Acls::anyone_all()).await;
    let readable = [
        Acl::new(Permission::ALL, AuthId::authed()),
        entry(Permission::READ, "world", "anyone"),
    ];
    for (acl, problem) in [
        (&readable[..], "grants ALL to digest:other"),
        (&readable[..1], "denies us access"),
    ] {
        other.set_acl(&node, acl, None).await.unwrap();
        assert_eq!(repair(&agent).await, Ok(0));
        assert_check(
            &server,
            "fail",
            &[problem, "setAcl /mysql-ha/orders/history/1 auth::cdrwa"],
        )
        .await;
    }
    // Follow the hint.
    other.auth("digest", b"ha:secret").await.unwrap();
    other.set_acl(&node, &Acls::creator_all(), None).await.unwrap();
    assert_eq!(repair(&agent).await, Ok(1));
    assert_check(&server, "pass", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn check_reports_ancestors_until_the_cluster_has_nodes() {
    let server = Server::start().await;
    let owner = client(&server, Some("ha:secret")).await;
    let published = [
        Acl::new(Permission::ALL, AuthId::authed()),
        entry(Permission::READ, "world", "anyone"),
    ];
    assert_check(&server, "warn", &[": / grants ALL to world:anyone"]).await;
    // An empty root can be replaced.
    create(&owner, "/mysql-ha", &published).await;
    assert_check(&server, "warn", &[": / grants ALL to world:anyone"]).await;
    create(&owner, BASE, &published).await;
    assert_check(&server, "pass", &[]).await;
    let deletable = [&published[..], &[entry(Permission::DELETE, "ip", "10.0.0.1")]].concat();
    owner.set_acl("/mysql-ha", &deletable, None).await.unwrap();
    assert_check(&server, "warn", &["/mysql-ha grants DELETE to ip:10.0.0.1"]).await;
    let _agent = primary(server.options()).await;
    assert_check(&server, "pass", &[]).await;
}

/// The router gets the lag for `route.max_lag` from the same watcher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn readers_see_the_lag_but_not_the_control_nodes() {
    let listed = Readers::Digest(vec!["reader:TwMYkJISsEPORbrSYGWeRLjeNEk=".into()]);
    for (readers, credentials) in [(Readers::World, None), (listed, Some("reader:secret"))] {
        let server = Server::start().await;
        let _agent = primary(Options {
            logins: vec![Auth { readers, ..auth() }],
            ..server.options()
        })
        .await;
        let options = WatchOptions::new("orders", &server.options().hosts[0]).with_lag();
        let watcher = ZkWatcher::start(if credentials.is_some() {
            options.user("reader", "secret")
        } else {
            options
        });
        let db1 = ZkStateDataSource::new(&watcher, "db1", mysql_async::OptsBuilder::default());
        let (owner, node) = (client(&server, Some("ha:secret")).await, format!("{BASE}/agents/db1"));
        let mut record = world::primary().view.snapshot.agents["db2"].record.clone();
        for lag in [Duration::from_secs(1000), Duration::from_secs(2000)] {
            record.server.as_mut().unwrap().lag_ms = Some(lag.as_millis() as u64);
            owner
                .set_data(&node, &serde_json::to_vec(&record).unwrap(), None)
                .await
                .unwrap();
            wait_for("the reader sees the lag", PATIENCE, async || {
                (db1.lag() >= Some(lag)).ok_or_else(|| format!("{:?}", db1.lag()))
            })
            .await;
        }
        let reader = client(&server, credentials).await;
        assert_eq!(reader.list_children(&format!("{BASE}/agents")).await.unwrap(), ["db1"]);
        assert_eq!(reader.set_data(&node, b"", None).await, Err(Error::NoAuth));
        for closed in ["control", "election", "incidents", "lease", "master"] {
            assert_eq!(
                reader.get_data(&format!("{BASE}/{closed}")).await,
                Err(Error::NoAuth),
                "{closed}"
            );
        }
        assert_eq!(
            client(&server, None).await.get_data(&node).await.is_ok(),
            credentials.is_none()
        );
    }
}
