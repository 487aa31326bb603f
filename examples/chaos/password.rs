//! The agents' password, changed under running agents as by an operator: `ALTER USER` on the primary, and their files later.
//!
//! Until both agree, no agent can open a new connection to any server. The hazards and their rules:
//!
//! | hazard | rule |
//! | --- | --- |
//! | the statement waits for its acknowledgement, and every new login with it | given up after a while, and tried again: it may have come to its end |
//! | a server was down meanwhile and knows the old password when it is back | each file has the one that its own server knows ([`hand_out`]) |
//! | that agent cannot log in to the primary, and without this it follows nobody; the same where an old primary alone has the new one | both are right on the primary until all follow ([`put_back`]) |

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder};
use support::{Cluster, Host};

use super::plan::Place;
use super::strike::{Struck, host_of};

/// With this one every round begins and ends; [`Cluster::rebuild`] knows no other.
const FIRST: &str = "agent-secret";
const SECOND: &str = "another-secret";
/// How long a login or a statement is waited for.
const LIMIT: Duration = Duration::from_secs(2);

/// Makes the second password the only one, on the primary and by replication everywhere.
pub(crate) async fn change(cluster: &Cluster) -> Result<(), String> {
    alter(host_of(cluster, Place::Primary).await, &format!("IDENTIFIED BY '{SECOND}'")).await
}

/// Each agent whose server knows another password than its file gets that one. An error while a server knows the second alone, or does
/// not answer.
pub(crate) async fn hand_out(cluster: &Cluster, struck: &Struck) -> Result<(), String> {
    join_all(cluster.hosts.iter().map(|host| hand_out_to(host, struck))).await.into_iter().collect()
}

async fn hand_out_to(host: &Host, struck: &Struck) -> Result<(), String> {
    let known = if lets_in(host, FIRST).await? { FIRST } else { SECOND };
    let file = std::fs::read_to_string(host.config()).expect("the configuration can be read");
    if !file.contains(known) {
        host.configure("mysql.password", known);
        struck.reconfigured(host);
    }
    if known == FIRST { Ok(()) } else { Err(format!("{} does not know the agents' first password yet", host.name)) }
}

/// The faults are over: lets the agents in by both passwords, and gives them the first again. An error while something is left to do.
pub(crate) async fn put_back(cluster: &Cluster, struck: &Struck) -> Result<(), String> {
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

/// All follow, and their agents have the first password: the second is right no more.
pub(crate) async fn forget_second(cluster: &Cluster, struck: &Struck) -> Result<(), String> {
    if struck.rotated.load(Ordering::Relaxed) {
        let primary = host_of(cluster, Place::Primary).await;
        // In this order the first is right all the while, whichever of the two is the older one.
        alter(primary, &format!("IDENTIFIED BY '{FIRST}'")).await?;
        alter(primary, "DISCARD OLD PASSWORD").await?;
        struck.rotated.store(false, Ordering::Relaxed);
    }
    Ok(())
}

/// Changes the agents' account. An error also where the statement still waits.
async fn alter(primary: &Host, change: &str) -> Result<(), String> {
    let mut conn = primary.connect(false).await?;
    match tokio::time::timeout(LIMIT, conn.query_drop(format!("ALTER USER agent {change}"))).await {
        Ok(done) => done.map_err(|error| format!("{}: changing the agents' account: {error}", primary.name)),
        Err(_) => Err(format!("{}: the agents' account is not changed within {LIMIT:?}", primary.name)),
    }
}

/// Whether the server lets the agents in by this password. An error where it does not say.
async fn lets_in(host: &Host, password: &str) -> Result<bool, String> {
    const ACCESS_DENIED: u16 = 1045;
    let login = OptsBuilder::default().user(Some("agent")).pass(Some(password)).socket(host.socket().to_str());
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
