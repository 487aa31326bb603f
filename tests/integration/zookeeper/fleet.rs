//! Tests `status --all` on a real ZooKeeper, with records that the test writes.

use std::time::Instant;

use fixtures::world::{World, primary};
use futures_util::future::join_all;
use mysql_ha_agent::zookeeper::session::SessionHandle;
use mysql_ha_core::model::records::MemberState;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use serde_json::{Value, json};
use support::CommandOutput;
use support::zookeeper::{PATIENCE, Server, clock};
use zookeeper_client::{Acls, Client, CreateMode};

/// Which of a cluster's nodes only their creator may read.
#[derive(Clone, Copy, PartialEq)]
enum Hidden {
    Nothing,
    AllButTopology,
    Everything,
}

struct Ensemble {
    server: Server,
    /// Authenticated as the owner of all nodes.
    client: Client,
}

impl Ensemble {
    async fn start() -> Self {
        let server = Server::start().await;
        SessionHandle::open(server.options(), clock)
            .connected(PATIENCE)
            .await
            .unwrap();
        let connector = Client::connector()
            .with_session_timeout(PATIENCE)
            .with_auth("digest", b"owner:secret");
        Self {
            client: connector.connect(&format!("127.0.0.1:{}", server.port)).await.unwrap(),
            server,
        }
    }

    async fn create(&self, node: &str, content: &str, hidden: bool) {
        let acls = if hidden {
            Acls::creator_all()
        } else {
            Acls::anyone_all()
        };
        self.client
            .create(node, content.as_bytes(), &CreateMode::Persistent.with_acls(acls))
            .await
            .unwrap();
    }

    /// Writes the records of a healthy cluster with three agents, after applying `change`.
    async fn add(&self, root: &str, name: &str, hidden: Hidden, change: fn(&mut World)) {
        let mut world = primary().with(change);
        world.topology().cluster = name.to_owned();
        let ClusterSnapshot {
            topology,
            master,
            lease,
            agents,
            ..
        } = &world.view.snapshot;
        let mut nodes = vec![
            (String::new(), Value::Null),
            ("/topology".to_owned(), json!(topology.record())),
            ("/master".to_owned(), json!(master.record())),
            ("/lease".to_owned(), json!(lease.record())),
            ("/agents".to_owned(), Value::Null),
        ];
        nodes.extend(
            agents
                .iter()
                .map(|(name, agent)| (format!("/agents/{name}"), json!(agent.record))),
        );
        for (node, content) in nodes {
            let hide = hidden == Hidden::Everything || (hidden == Hidden::AllButTopology && node != "/topology");
            self.create(&format!("{root}/{name}{node}"), &content.to_string(), hide)
                .await;
        }
    }

    /// Runs `status --all`. `more` has further keys of the `zookeeper` section.
    async fn status(&self, root: &str, more: &str, options: &[&str]) -> CommandOutput {
        let (file, port) = (self.server.folder().join("agent.yaml"), self.server.port);
        let timing = "op_timeout: 10s, session_timeout: 60s";
        let config = format!("zookeeper: {{hosts: ['127.0.0.1:{port}'], root: {root}, {timing}{more}}}\n");
        std::fs::write(&file, config).unwrap();
        let mut command = tokio::process::Command::new(support::binary());
        let output = command
            .args(["status", "--all", "--config"])
            .arg(file)
            .args(options)
            .output()
            .await
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        CommandOutput {
            code: output.status.code().unwrap(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }
}

fn without_primary(world: &mut World) {
    world.topology().primary = None;
    world.topology().members.get_mut("db1").unwrap().state = MemberState::Na;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn status_lists_every_cluster_worst_first() {
    let ensemble = Ensemble::start().await;
    let add = async |name, hidden, change: fn(&mut World)| ensemble.add("/ha", name, hidden, change).await;
    let status = async |more, options| ensemble.status("/ha", more, options).await;
    assert!(
        status("", &[])
            .await
            .expect_code(1)
            .stderr
            .contains("no clusters under /ha")
    );
    ensemble.create("/ha", "", false).await;
    ensemble.create("/ha/kafka", "", true).await;
    ensemble.create("/ha/storm ü", "", false).await;
    ensemble.create("/ha/storm ü/topology", "word-count", false).await;
    add("fine", Hidden::Nothing, |_| {}).await;
    add("unguarded", Hidden::Nothing, |world| {
        world.view.snapshot.agents.get_mut("db2").unwrap().record.guard = Some(false)
    })
    .await;
    status("", &[]).await.expect_code(0);

    add("theirs", Hidden::AllButTopology, |_| {}).await;
    add("secret", Hidden::Everything, |_| {}).await;
    status("", &[]).await.expect_code(6);
    status(", auth: {user: other, password: secret}", &[])
        .await
        .expect_code(6);
    status(", auth: {user: owner, password: secret}", &[])
        .await
        .expect_code(0);

    add("vacant", Hidden::AllButTopology, without_primary).await;
    add("stopped", Hidden::Nothing, |world| world.view.snapshot.agents.clear()).await;
    add("hostile", Hidden::Nothing, |world| {
        world.agent("db3").healthy = false;
        world.view.snapshot.agents.get_mut("db3").unwrap().record.detail =
            format!("\x1b[2J\n{}", "é".repeat(99)).into();
    })
    .await;
    for (name, node) in [("bad-agent", "agents/db2"), ("bad-topology", "topology")] {
        add(name, Hidden::Nothing, |_| {}).await;
        ensemble
            .client
            .set_data(&format!("/ha/{name}/{node}"), b"\xff{", None)
            .await
            .unwrap();
    }
    insta::assert_snapshot!(status("", &[]).await.expect_code(1).stdout, @r"
    cluster       state      primary  epoch  available  failover      first issue
    stopped       DOWN       db1      7      3/3        no_candidate  no agent is running or reaches ZooKeeper; the primary may be fenced (+1 more)
    vacant        DOWN       -        7      2/3        -             no server is writable (primary); the last primary was db1 (+2 more)
    bad-agent     UNHEALTHY  db1      7      3/3        no_quorum     db2: cannot read the agent's record: not JSON: expected value at line 1 column 1 (+1 more)
    bad-topology  UNHEALTHY  -        -      -          not_adopted   role changes are blocked: cannot read the topology znode: not JSON: expected val… (+3 more)
    hostile       UNHEALTHY  db1      7      3/3        no_quorum     db3:  [2J éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé… (+1 more)
    secret        unknown    -        -      -          -             cannot read the topology: permission denied
    theirs        unknown    db1      7      3/3        -             cannot read the agents' reports: permission denied
    unguarded     warning    db1      7      3/3        ready         db2: the guard is not running, so the server would not be fenced if its agent fa…
    fine          healthy    db1      7      3/3        ready

    clusters: 2 down, 3 unhealthy, 2 unknown, 1 warning, 1 healthy
    ");
    let expected = json!({
        "cluster": "vacant", "state": "down", "primary": null, "epoch": 7, "members": 3, "available": 2, "failover": null,
        "problems": ["no server is writable (primary); the last primary was db1", "db1 is not available to clients"],
        "warnings": ["cannot read the agents' reports: permission denied; hint: use this cluster's zookeeper.auth"],
    });
    assert_eq!(status("", &["--json"]).await.expect_code(1).json()[1], expected);
    assert!(
        ensemble
            .status("/ha/kafka", "", &[])
            .await
            .expect_code(2)
            .stderr
            .contains("permission denied")
    );
}

/// The root is `/`, which also contains ZooKeeper's own node.
#[tokio::test]
#[ignore = "needs servers"]
async fn status_reads_300_clusters() {
    let ensemble = Ensemble::start().await;
    let names: Vec<String> = (1..300).map(|number| format!("c{number:03}")).collect();
    join_all(names.iter().map(|name| ensemble.add("", name, Hidden::Nothing, |_| {}))).await;
    ensemble.add("", "last", Hidden::Nothing, without_primary).await;
    let started = Instant::now();
    let clusters = ensemble.status("/", "", &["--json"]).await.expect_code(1).json();
    println!("status --all took {:?}", started.elapsed());
    let line = |cluster: &Value| json!([cluster["cluster"], cluster["state"], cluster["failover"]["reason"]]);
    let mut expected = vec![json!(["last", "down", "no_primary"])];
    expected.extend(names.iter().map(|name| json!([name, "healthy", "ready"])));
    assert_eq!(
        clusters.as_array().unwrap().iter().map(line).collect::<Vec<_>>(),
        expected
    );
}
