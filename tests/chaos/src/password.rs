//! Rotates the agents' password as an operator would: `ALTER USER` on the primary first, the configuration files later.
//!
//! Until both match, agents cannot open new connections. Three cases need care:
//!
//! - The statement can wait for a semi-sync ack and block all new logins. It times out, may still commit, and is
//!   retried.
//! - A server that was down still has the old password. Each file gets its own server's password ([`hand_out`]).
//! - That server's agent cannot log in to the primary, so it cannot rejoin. The same happens if only an old primary has
//!   the new password. The primary accepts both passwords until all servers replicate ([`put_back`]).

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder};
use support::{Cluster, Host};

use super::injection::{FaultState, host_of};
use super::plan::Place;

/// The password at the start and end of each round. [`Cluster::rebuild`] requires it.
const FIRST: &str = "agent-secret";
const SECOND: &str = "another-secret";
/// Timeout for a login or a statement.
const LIMIT: Duration = Duration::from_secs(2);

/// Sets the second password on the primary. The change replicates.
pub(crate) async fn change(cluster: &Cluster) -> Result<(), String> {
    alter(
        host_of(cluster, Place::Primary).await,
        &format!("IDENTIFIED BY '{SECOND}'"),
    )
    .await
}

/// Configures each agent with its server's password. Fails while a server rejects the first one or does not respond.
pub(crate) async fn hand_out(cluster: &Cluster, struck: &FaultState) -> Result<(), String> {
    join_all(cluster.hosts.iter().map(|host| hand_out_to(host, struck)))
        .await
        .into_iter()
        .collect()
}

async fn hand_out_to(host: &Host, struck: &FaultState) -> Result<(), String> {
    let known = if lets_in(host, FIRST).await? { FIRST } else { SECOND };
    let file = std::fs::read_to_string(host.config()).expect("the configuration can be read");
    if !file.contains(known) {
        host.configure("mysql.password", known);
        struck.reconfigured(host);
    }
    if known == FIRST {
        Ok(())
    } else {
        Err(format!("{} does not know the agents' first password yet", host.name))
    }
}

/// Makes the primary accept both passwords, and moves the agents back to the first. Fails until that is complete.
pub(crate) async fn put_back(cluster: &Cluster, struck: &FaultState) -> Result<(), String> {
    if !struck.rotated.load(Ordering::Relaxed) {
        return Ok(());
    }
    let handed_out = hand_out(cluster, struck).await;
    let primary = host_of(cluster, Place::Primary).await;
    for password in [FIRST, SECOND] {
        if !lets_in(primary, password).await? {
            alter(primary, &format!("IDENTIFIED BY '{password}' RETAIN CURRENT PASSWORD")).await?;
        }
    }
    handed_out
}

/// Discards the second password. All servers must be replicating, and all agents must use the first.
pub(crate) async fn forget_second(cluster: &Cluster, struck: &FaultState) -> Result<(), String> {
    if struck.rotated.load(Ordering::Relaxed) {
        let primary = host_of(cluster, Place::Primary).await;
        // This order keeps the first password valid throughout, whichever is the older one.
        alter(primary, &format!("IDENTIFIED BY '{FIRST}'")).await?;
        alter(primary, "DISCARD OLD PASSWORD").await?;
        struck.rotated.store(false, Ordering::Relaxed);
    }
    Ok(())
}

/// Alters the agents' account. After a timeout error, the statement may still be running.
async fn alter(primary: &Host, change: &str) -> Result<(), String> {
    let mut conn = primary.connect(false).await?;
    match tokio::time::timeout(LIMIT, conn.query_drop(format!("ALTER USER agent {change}"))).await {
        Ok(done) => done.map_err(|error| format!("{}: changing the agents' account: {error}", primary.name)),
        Err(_) => Err(format!(
            "{}: the agents' account is not changed within {LIMIT:?}",
            primary.name
        )),
    }
}

/// Returns whether the server accepts `password`. Fails on any error other than access denied.
async fn lets_in(host: &Host, password: &str) -> Result<bool, String> {
    const ACCESS_DENIED: u16 = 1045;
    let login = OptsBuilder::default()
        .user(Some("agent"))
        .pass(Some(password))
        .socket(host.socket().to_str());
    match tokio::time::timeout(LIMIT, Conn::new(login)).await {
        Ok(Ok(conn)) => {
            let _ = conn.disconnect().await;
            Ok(true)
        }
        Ok(Err(Error::Server(error))) if error.code == ACCESS_DENIED => Ok(false),
        Ok(Err(error)) => Err(format!("{}: cannot connect as an agent: {error}", host.name)),
        Err(_) => Err(format!("{}: no agent is let in within {LIMIT:?}", host.name)),
    }
}
