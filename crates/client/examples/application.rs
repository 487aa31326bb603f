//! Keeps writing during failovers and switchovers, through both the library and the local router.
//! `APP_PASSWORD=secret cargo run --example application -- zk1:2181,zk2:2181,zk3:2181 orders zookeeper.ca.pem`
//! Leave out the CA if ZooKeeper has no TLS.
//!
//! First run this on the primary:
//! `CREATE DATABASE app; CREATE TABLE app.visits (id BIGINT UNSIGNED PRIMARY KEY); CREATE USER app IDENTIFIED BY
//! 'secret'; GRANT ALL ON app.* TO app;`
use std::{env, error::Error, time::Duration};

use mysql_async::{OptsBuilder, Pool, prelude::*};
use mysql_ha_client::*;
use tokio::time::sleep;

/// Idempotent, so it can be retried when its outcome is unknown.
const VISIT: &str = "REPLACE INTO visits (id) VALUES (?)";
const PAUSE: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [hosts, cluster] = [1, 2].map(|at| {
        env::args()
            .nth(at)
            .expect("usage: application HOST:PORT,… CLUSTER [CA]")
    });
    let account = OptsBuilder::default()
        .user(Some("app"))
        .pass(env::var("APP_PASSWORD").ok())
        .db_name(Some("app"));
    let mut options = WatchOptions::new(&cluster, &hosts);
    if let Some(ca) = env::args().nth(3) {
        options = options.tls(ca.into(), None);
    }
    let watcher = ZkWatcher::start(options);
    let shop = RoutingDataSource::of_cluster(&watcher, account.clone(), PoolOptions::default());
    tokio::spawn(by_router(
        account.ip_or_hostname("127.0.0.1").tcp_port(6446).prefer_socket(false),
    ));
    for id in (0_u64..).step_by(2) {
        run(&shop, Work::idempotent(), |mut visit| async move {
            visit.exec_drop(VISIT, (id,)).await
        })
        .await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Writes through the router. A role change closes the connection, and the retry reaches the new primary.
async fn by_router(router: OptsBuilder) {
    let pool = Pool::new(router);
    for id in (1_u64..).step_by(2) {
        while let Err(why) = VISIT.with((id,)).ignore(&pool).await {
            eprintln!("router: {why}; retrying visit {id}");
            sleep(PAUSE).await;
        }
        sleep(PAUSE).await;
    }
}
