//! The bounded `history` and `incidents` lists. No decision depends on them.

use tracing::warn;
use zookeeper_client::Error;

use super::session::{CallError, LiveSession};
use super::tree::{HISTORY, INCIDENTS, Tree, decode};
use super::writer::Writer;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{HistoryRecord, Incident};

/// How many role changes are kept.
pub const MAX_HISTORY: usize = 500;

/// How many incidents are kept.
pub const MAX_INCIDENTS: usize = 200;

/// Maximum deletions per list in one [`Writer::prune`], so that a flood of incidents causes no flood of deletions.
const PRUNE_BATCH: usize = 100;

impl Writer {
    /// Deletes a batch of the oldest records beyond [`MAX_INCIDENTS`] and [`MAX_HISTORY`], and returns their number.
    /// Several agents may prune concurrently.
    ///
    /// # Errors
    /// A ZooKeeper call failed. This is harmless, because the next call continues.
    pub async fn prune(&self) -> Result<usize, Message> {
        let live = self.session_handle.live()?;

        let mut removed = 0;
        for (directory, max_count) in [(INCIDENTS, MAX_INCIDENTS), (HISTORY, MAX_HISTORY)] {
            let nodes = list_sorted(&live, &self.tree, directory).await?;
            let excess = nodes.len().saturating_sub(max_count).min(PRUNE_BATCH);

            // Send all deletions before waiting for the first response.
            let mut deletions = Vec::new();
            for node in &nodes[..excess] {
                deletions.push((node, live.client.delete(node, None)));
            }

            for (node, deletion) in deletions {
                match live.limited(deletion).await {
                    Ok(()) => removed += 1,
                    // Another agent was faster.
                    Err(CallError::Zookeeper(Error::NoNode)) => {}
                    Err(error) => return Err(Message::new(format!("removing {node}: {error}"))),
                }
            }
        }
        Ok(removed)
    }

    /// Returns the newest `count` role changes, oldest first. Logs and skips unreadable records.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn history(&self, count: usize) -> Result<Vec<HistoryRecord>, Message> {
        self.newest(HISTORY, count).await
    }

    /// Returns the newest `count` incidents, oldest first. Logs and skips unreadable records.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn incidents(&self, count: usize) -> Result<Vec<Incident>, Message> {
        self.newest(INCIDENTS, count).await
    }

    /// Returns a message if our cluster is missing but others exist. Returns `None` if the root cannot be listed.
    pub async fn misnamed(&self) -> Option<String> {
        let (root, cluster) = self.tree.base().rsplit_once('/')?;
        let root = if root.is_empty() { "/" } else { root };

        let live = self.session_handle.live().ok()?;
        let (mut names, _) = live.limited(live.client.get_children(root)).await.ok()?;
        // `/zookeeper` is a system node.
        names.retain(|name| name != "zookeeper");
        names.sort_unstable();

        if names.is_empty() || names.iter().any(|name| name == cluster) {
            return None;
        }
        Some(format!(
            "no cluster '{cluster}' under {root} (found: {})",
            names.join(", ")
        ))
    }

    /// Returns the newest `count` records of `directory`, oldest first.
    async fn newest<T: serde::de::DeserializeOwned>(&self, directory: &str, count: usize) -> Result<Vec<T>, Message> {
        let live = self.session_handle.live()?;
        let nodes = list_sorted(&live, &self.tree, directory).await?;
        let newest = &nodes[nodes.len().saturating_sub(count)..];

        // Send all reads before waiting for the first response.
        let mut requests = Vec::new();
        for node in newest {
            requests.push((node, live.client.get_data(node)));
        }

        let mut records = Vec::with_capacity(requests.len());
        for (node, request) in requests {
            let bytes = match live.limited(request).await {
                Ok((bytes, _)) => bytes,
                // The record was removed after it was listed.
                Err(CallError::Zookeeper(Error::NoNode)) => continue,
                Err(error) => return Err(Message::new(format!("reading {node}: {error}"))),
            };

            match decode(&bytes) {
                Ok(record) => records.push(record),
                Err(why) => warn!(
                    event = "left_out",
                    node,
                    why = why.to_string(),
                    "skipping an unreadable record"
                ),
            }
        }
        Ok(records)
    }
}

/// Returns the path of each numbered node in `directory`, oldest first. Sorts numerically, as epochs are not padded.
async fn list_sorted(live: &LiveSession, tree: &Tree, directory: &str) -> Result<Vec<String>, Message> {
    let parent = tree.directory(directory);

    let mut numbered = Vec::new();
    for name in super::removal::children(live, &parent).await? {
        // The name is `incident-<sequence>` or `<epoch>`.
        let digits = name.rsplit('-').next().unwrap_or_default();
        if let Ok(number) = digits.parse::<u64>() {
            numbered.push((number, format!("{parent}/{name}")));
        }
    }

    numbered.sort();
    Ok(numbered.into_iter().map(|(_, node)| node).collect())
}
