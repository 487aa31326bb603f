//! Tests the agent's fencing task: any panic fences the server, and manual fences run the hooks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mysql_ha_agent::agent::effects::fencer::{Fencer, PanicFlag, on_panic};
use mysql_ha_agent::agent::effects::hooks::HookRequest;
use mysql_ha_agent::agent::effects::persistence::restore_server;
use mysql_ha_agent::agent::run::node_config;
use mysql_ha_agent::agent::shared::{Deadline, GuardFile, Shared};
use mysql_ha_agent::config;
use mysql_ha_agent::store::{self, AgentState, ExitRecord, FenceState};
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use support::mysqld::Server;
use tokio::sync::{mpsc, watch};

use super::fence::fence_of;

fn configuration(server: &Server, folder: &Path) -> config::Config {
    let socket = server.socket();
    let text = format!(
        "cluster: c\nname: db1\nzookeeper: {{hosts: ['127.0.0.1:1'], session_timeout: 1m}}\nfailover: {{durability: async}}\n\
         fencing: {{budget: 30s}}\n\
         mysql: {{socket: '{}', user: agent, password: agent-secret, advertise: '127.0.0.1:3306', \
         replication: {{user: repl, password: repl-secret}}}}\n",
        socket.display()
    );
    let mut config = config::parse(&text, "test", &|_| None).unwrap();
    (config.state_dir, config.run_dir) = (folder.to_owned(), folder.to_owned());
    config
}

/// Returns an unstarted fencing task, a sender for fence requests and a receiver for hook events. `folder` holds its
/// state files. `recorded` is the fence reason that a previous process recorded.
async fn fencing_task(
    server: &Server,
    folder: &Path,
    recorded: Option<FenceState>,
    panic: PanicFlag,
) -> (Fencer, mpsc::Sender<(Reason, IfBlocked)>, mpsc::Receiver<HookRequest>) {
    let config = configuration(server, folder);
    if recorded.is_some() {
        store::agent_state(&config)
            .write(&AgentState {
                fence: recorded,
                ..AgentState::default()
            })
            .unwrap();
    }
    let shared = Shared {
        config: watch::channel(Arc::new(node_config(&config, "instance", true).unwrap())).1,
        server: restore_server(&config, "boot"),
        decision: watch::channel(None).1,
        watermark: watch::channel(GtidSet::new()).1,
        guard: GuardFile::new(folder.join("none"), "boot"),
        metrics: Arc::default(),
        classify: tokio::sync::mpsc::channel(1).0,
    };
    let (orders, ordered) = mpsc::channel(1);
    let (hooks, reported) = mpsc::channel(1);
    let fencer = Fencer {
        shared,
        fence: fence_of(server, true).await,
        // An unexpired lease gives the fence its full budget. On a busy machine the first query can use part of it.
        deadline: Deadline::new(Arc::new(AtomicU64::new(u64::MAX))),
        requests: ordered,
        panic,
        killed: ExitRecord::new(&config),
        hooks,
        last_fence: None,
    };
    (fencer, orders, reported)
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_panic_in_another_thread_makes_the_server_read_only() {
    let server = Server::start().await;
    assert_eq!(server.value("@@global.super_read_only").await, "0");
    let folder = tempfile::tempdir().unwrap();
    let (fencer, _orders, _told) = fencing_task(&server, folder.path(), None, on_panic()).await;
    let running = tokio::spawn(fencer.run());
    assert!(std::thread::spawn(|| panic!("on purpose")).join().is_err());
    running.await.unwrap();
    assert_eq!(server.value("@@global.super_read_only").await, "1");
    let state = store::agent_state(&configuration(&server, folder.path()))
        .read()
        .unwrap();
    assert_eq!(state.fence, Some(FenceState::Fenced(Reason::Fenced)));
}

/// The `fence` subcommand can act before the agent, but runs no hooks. The agent runs them once, even if the request is
/// repeated.
#[tokio::test]
#[ignore = "needs servers"]
async fn manual_fence_runs_the_hook_once() {
    let server = Server::start().await;
    server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    for (recorded, tells) in [(None, true), (Some(FenceState::Fenced(Reason::ManualFence)), false)] {
        let folder = tempfile::tempdir().unwrap();
        let (fencer, orders, mut reported) = fencing_task(&server, folder.path(), recorded, PanicFlag::default()).await;
        let mut observed = fencer.shared.server.changes();
        let running = tokio::spawn(fencer.run());
        orders.send((Reason::ManualFence, IfBlocked::Kill)).await.unwrap();
        // No race: the task shares this thread, and notifies the hooks before it yields.
        observed
            .wait_for(|server| server.fence.completed_at().is_some())
            .await
            .unwrap();
        let order = reported.try_recv().ok();
        assert_eq!(
            matches!(order, Some(HookRequest::Fenced(Reason::ManualFence))),
            tells,
            "{recorded:?}: {order:?}"
        );
        running.abort();
    }
}

/// With a spared account the fence would set only read-only. The next agent would mistake that for a manual change.
#[tokio::test]
#[ignore = "needs servers"]
async fn unpersisted_fence_is_recognized_from_the_server() {
    let server = Server::start().await;
    let folder = tempfile::tempdir().unwrap();
    let nowhere = folder.path().join("missing");
    let (fencer, orders, mut reported) = fencing_task(&server, &nowhere, None, PanicFlag::default()).await;
    let running = tokio::spawn(fencer.run());
    orders.send((Reason::MysqlSilent, IfBlocked::Kill)).await.unwrap();
    reported.recv().await.unwrap();
    // On a busy server the statement may finish after the fence returns.
    server.until("@@global.offline_mode").await;
    running.abort();
}
