//! Watches the other side of the cluster's link. It only reads.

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
use crate::zookeeper::viewer;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Progress;
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;

/// The time between two reads. Changes in another cluster arrive at once.
const INTERVAL: Duration = Duration::from_secs(1);

/// The same for an outside server during a cut-over, when writes are down.
const CUT_OVER_INTERVAL: Duration = Duration::from_millis(20);

fn watched(snapshot: &ClusterSnapshot) -> Option<(String, Remote)> {
    snapshot
        .last_topology()?
        .link
        .as_ref()
        .map(|link| (link.id.clone(), link.remote.clone()))
}

/// Maintains `Server::remote` until the program ends. `configs` has the current secrets.
pub(crate) async fn watch_remote(ctx: TaskContext, mut configs: watch::Receiver<Config>) {
    let mut snapshots = ctx.snapshot.clone();
    loop {
        let (current, config) = (watched(&snapshots.borrow()), configs.borrow_and_update().clone());
        let watching = async {
            match current.as_ref().map(|(_, remote)| remote) {
                Some(Remote::Cluster { name, zookeeper }) => watch_cluster(&ctx, &config, name, zookeeper).await,
                Some(Remote::Server { address }) => watch_server(&ctx, &config, address).await,
                Some(Remote::Removed) | None => {}
            }
            std::future::pending().await
        };
        tokio::select! {
            () = watching => {}
            Ok(()) = configs.changed() => continue,
            _ = snapshots.wait_for(|snapshot| watched(snapshot) != current) => {}
        }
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

async fn watch_cluster(ctx: &TaskContext, config: &Config, name: &str, zookeeper: &[String]) {
    let config = config.of_cluster(name, zookeeper);
    let session = coordination::connect(&config, false);
    let viewer = viewer::watch_cluster(&session, Tree::new(&config.zookeeper.root, &config.cluster), clock::now);
    // The snapshot is not older than the sync at `read_at`.
    let publish = |read_at: Option<Moment>| {
        let snapshot = viewer.view().borrow().clone();
        if let Some(read_at) = read_at.filter(|_| snapshot.is_usable()) {
            store(ctx, RemoteView::of_cluster(&snapshot, read_at));
        }
    };
    // A watch shows changes, but only a sync shows that none was missed.
    let sync = async {
        loop {
            let (asked, pause) = (now(), sleep(INTERVAL));
            match viewer.refresh_all().await {
                Ok(()) => publish(Some(asked)),
                Err(_) => store(
                    ctx,
                    Err(session.why_down().unwrap_or("its ZooKeeper does not answer".into())),
                ),
            }
            pause.await;
        }
    };
    let mut view = viewer.view();
    let changes = async {
        while view.changed().await.is_ok() {
            publish(ctx.shared.server.inspect(|server| server.remote.read_at));
        }
    };
    tokio::join!(sync, changes);
}

async fn watch_server(ctx: &TaskContext, config: &Config, address: &str) {
    let target = match remote_replica(config, address, &config.mysql.replication.user) {
        Ok(target) => target,
        Err(error) => return store(ctx, Err(error.into())),
    };
    let (mut connection, mut snapshots) = (LazyConnection::new(target), ctx.snapshot.clone());
    let is_cutting_over = |snapshot: &std::sync::Arc<ClusterSnapshot>| {
        snapshot
            .switchover
            .record()
            .is_some_and(|request| request.site && request.progress == Progress::Requested)
    };
    loop {
        store(
            ctx,
            peer::outside_source(&mut connection, now())
                .await
                .map_err(Message::from),
        );
        sleep(CUT_OVER_INTERVAL).await;
        let _ = tokio::time::timeout(INTERVAL, async { snapshots.wait_for(is_cutting_over).await.map(drop) }).await;
    }
}
