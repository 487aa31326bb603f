//! Deletes a cluster's tree.

use zookeeper_client::Error;

use super::session::{CallError, LiveSession};
use super::writer::Writer;

impl Writer {
    /// Deletes `<root>/<cluster>` recursively, leaves first. Idempotent.
    ///
    /// # Errors
    /// A ZooKeeper call failed. The tree may be partly deleted.
    pub async fn remove_tree(&self) -> Result<(), String> {
        let live = self.session_handle.live()?;
        let mut nodes = vec![self.tree.base().to_owned()];
        let mut at = 0;
        while at < nodes.len() {
            let parent = nodes[at].clone();
            nodes.extend(children(&live, &parent).await?.into_iter().map(|name| format!("{parent}/{name}")));
            at += 1;
        }
        for node in nodes.iter().rev() {
            match live.limited(live.client.delete(node, None)).await {
                Ok(()) | Err(CallError::Zookeeper(Error::NoNode)) => {}
                Err(error) => return Err(format!("removing {node}: {error}")),
            }
        }
        Ok(())
    }
}

pub(super) async fn children(live: &LiveSession, parent: &str) -> Result<Vec<String>, String> {
    match live.limited(live.client.get_children(parent)).await {
        Ok((names, _)) => Ok(names),
        Err(CallError::Zookeeper(Error::NoNode)) => Ok(Vec::new()),
        Err(error) => Err(format!("listing {parent}: {error}")),
    }
}
