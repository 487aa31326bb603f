//! Watches the other cluster or the external source that this cluster is linked to. It only reads.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::agent::cluster::coordination;
use crate::agent::context::TaskContext;
use crate::agent::shared::now;
use crate::config::Config;
use crate::local_server::target::remote_replica;
use crate::mysql::connection::LazyConnection;
use crate::mysql::peer;
use crate::os::clock;
use crate::zookeeper::tree::Tree;
use crate::zookeeper::viewer::{self, Viewer};
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Progress;
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;

/// The time between two reads. Changes in another cluster arrive at once.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time between two reads of an external source during a cut-over, when neither side is writable.
const CUT_OVER_INTERVAL: Duration = Duration::from_millis(20);

/// The parts of a link whose change restarts the watch.
#[derive(PartialEq)]
struct WatchedLink {
    id: String,
    remote: Remote,
}

fn watched_link(snapshot: &ClusterSnapshot) -> Option<WatchedLink> {
    let link = snapshot.last_topology()?.link.as_ref()?;
    Some(WatchedLink {
        id: link.id.clone(),
        remote: link.remote.clone(),
    })
}

/// Maintains `Server::remote` until the program ends. `configs` has the current secrets.
pub(crate) async fn watch_remote(ctx: TaskContext, mut configs: watch::Receiver<Config>) {
    let mut snapshots = ctx.snapshot.clone();
    loop {
        let link = watched_link(&snapshots.borrow());
        let config = configs.borrow_and_update().clone();
        let watching = async {
            match link.as_ref().map(|link| &link.remote) {
                Some(Remote::Cluster { name, zookeeper }) => watch_cluster(&ctx, &config, name, zookeeper).await,
                Some(Remote::Server { address }) => watch_server(&ctx, &config, address).await,
                Some(Remote::Removed) | None => {}
            }
            std::future::pending().await
        };

        tokio::select! {
            () = watching => {}
            Ok(()) = configs.changed() => continue,
            _ = snapshots.wait_for(|snapshot| watched_link(snapshot) != link) => {}
        }

        // The link has changed, so forget what was read through the old one.
        ctx.shared.server.update(|server| server.remote = RemoteView::default());
    }
}

/// Stores a new view, or why there is none.
fn store(ctx: &TaskContext, view: Result<RemoteView, Message>) {
    ctx.shared.server.update(|server| match view {
        Ok(view) => server.remote = view,
        Err(why) => server.remote.error = Some(why),
    });
}

/// Reads the ZooKeeper records of the cluster `name` until it is cancelled.
async fn watch_cluster(ctx: &TaskContext, config: &Config, name: &str, zookeeper: &[String]) {
    let config = config.of_cluster(name, zookeeper);
    let keep_session = false;
    let session = coordination::connect(&config, keep_session);
    let tree = Tree::new(&config.zookeeper.root, &config.cluster);
    let viewer = viewer::watch_cluster(&session, tree, clock::now);

    // A watch shows changes, but only a sync shows that none was missed.
    let sync_periodically = async {
        loop {
            let started = now();
            let next_sync = sleep(INTERVAL);
            if viewer.refresh_all().await.is_ok() {
                store_snapshot(ctx, &viewer, started);
            } else {
                let why = session.why_down().unwrap_or("its ZooKeeper does not answer".into());
                store(ctx, Err(why));
            }
            next_sync.await;
        }
    };

    let mut view = viewer.view();
    let follow_changes = async {
        while view.changed().await.is_ok() {
            if let Some(last_sync) = ctx.shared.server.inspect(|server| server.remote.read_at) {
                store_snapshot(ctx, &viewer, last_sync);
            }
        }
    };

    tokio::join!(sync_periodically, follow_changes);
}

/// Stores the other cluster's snapshot, if it is usable. It is at least as recent as the sync begun at `synced_at`.
fn store_snapshot(ctx: &TaskContext, viewer: &Viewer, synced_at: Moment) {
    let snapshot = viewer.view().borrow().clone();
    if snapshot.is_usable() {
        store(ctx, RemoteView::of_cluster(&snapshot, synced_at));
    }
}

/// Polls the external source at `address` until it is cancelled.
async fn watch_server(ctx: &TaskContext, config: &Config, address: &str) {
    let target = match remote_replica(config, address, &config.mysql.replication.user) {
        Ok(target) => target,
        Err(error) => return store(ctx, Err(error.into())),
    };
    let mut connection = LazyConnection::new(target);
    let mut snapshots = ctx.snapshot.clone();

    loop {
        let view = peer::external_source(&mut connection, now()).await;
        store(ctx, view.map_err(Message::from));

        // During a cut-over, the second wait ends at once.
        sleep(CUT_OVER_INTERVAL).await;
        let cutting_over = snapshots.wait_for(|snapshot| is_cutting_over(snapshot));
        let _ = tokio::time::timeout(INTERVAL, cutting_over).await;
    }
}

fn is_cutting_over(snapshot: &ClusterSnapshot) -> bool {
    let request = snapshot.switchover.record();
    request.is_some_and(|request| request.site && request.progress == Progress::Requested)
}
