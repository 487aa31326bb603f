//! Waiting for conditions, and the check that nothing acknowledged was lost.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::host::Host;
use super::written::Written;

/// Polls `condition` until it returns `Ok`. Panics with its last error after `limit`, which is a test timeout and not a
/// performance requirement.
pub async fn wait_for<T>(what: &str, limit: Duration, condition: impl AsyncFnMut() -> Result<T, String>) -> T {
    poll_every(Duration::from_millis(20), what, limit, condition).await
}

/// Like [`wait_for`], for a state that lasts once it is reached. Asking less often leaves the cores to the servers.
pub async fn wait_until_settled<T>(
    what: &str,
    limit: Duration,
    condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    poll_every(Duration::from_millis(150), what, limit, condition).await
}

async fn poll_every<T>(
    interval: Duration,
    what: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let since = Instant::now();
    loop {
        match condition().await {
            Ok(value) => return value,
            Err(last) => {
                assert!(
                    since.elapsed() < limit,
                    "timed out after {limit:?} waiting until: {what}. Last result: {last}"
                )
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Asserts that every acknowledged write is on the primary and reaches all its replicas.
pub async fn assert_nothing_lost(cluster: &Cluster, written: &Written) {
    let acknowledged = written.acknowledged_ids();

    let primary = cluster.writable_host().await;
    let missing = missing(&primary, &acknowledged)
        .await
        .unwrap_or_else(|failure| panic!("{failure}"));
    assert!(
        missing.is_empty(),
        "{} of {} acknowledged writes are not on the primary {}: {:?}",
        missing.len(),
        acknowledged.len(),
        primary.name,
        written.describe(&missing)
    );

    for replica in cluster.replicas_of(&primary.name).await {
        let what = format!("every acknowledged write is on the replica {}", replica.name);
        wait_for(&what, Duration::from_secs(30), async || {
            let missing = self::missing(&replica, &acknowledged).await?;
            if missing.is_empty() {
                Ok(())
            } else {
                Err(format!("{} are missing", missing.len()))
            }
        })
        .await;
    }
}

/// Waits for the primary's next heartbeat, which leaves half a second without one. A heartbeat that is in flight when
/// the server dies may become an errant transaction.
pub async fn next_heartbeat(host: &Host) {
    const SEQUENCE: &str = "SELECT MAX(sequence) FROM mysql_ha.heartbeat WHERE server_uuid = 'primary'";
    let before: Option<u64> = host.value(SEQUENCE).await;

    let what = format!("a heartbeat is committed on {}", host.name);
    wait_for(&what, Duration::from_secs(30), async || {
        let rows = host.try_query::<(Option<u64>,)>(SEQUENCE).await?;
        match rows.first() {
            // Any change counts, because a restarted agent resets the sequence.
            Some((sequence,)) if *sequence != before => Ok(()),
            _ => Err(format!("still {before:?}")),
        }
    })
    .await;
}

/// Returns the row ids that the server lacks.
pub async fn missing(host: &Host, ids: &BTreeSet<u64>) -> Result<BTreeSet<u64>, String> {
    let rows = host.try_query::<(u64,)>("SELECT id FROM app.t").await?;
    let present: BTreeSet<u64> = rows.into_iter().map(|(id,)| id).collect();
    Ok(ids.difference(&present).copied().collect())
}
