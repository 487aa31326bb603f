//! Deletes a cluster's tree.

use zookeeper_client::{Error, MultiWriteError};

use super::session::{CallError, LiveSession};
use super::writer::Writer;
use mysql_ha_core::model::message::Message;

impl Writer {
    /// Deletes `<root>/<cluster>` in one transaction. If a partial deletion removed `topology`, nobody could tell
    /// whom the remaining nodes belong to.
    ///
    /// # Errors
    /// A ZooKeeper call failed.
    pub async fn remove_tree(&self) -> Result<(), Message> {
        let live = self.session_handle.live()?;

        // Children must be deleted before their parents.
        let mut nodes = list_subtree(&live, self.tree.base()).await?;
        nodes.reverse();

        loop {
            let mut transaction = live.client.new_multi_writer();
            for node in &nodes {
                transaction.add_delete(node, None).map_err(|error| error.to_string())?;
            }

            let index_to_skip = match live.limited(async { Ok(transaction.commit().await) }).await? {
                Ok(_) => return Ok(()),
                // An ephemeral node has expired.
                Err(MultiWriteError::OperationFailed {
                    index,
                    source: Error::NoNode,
                }) => index,
                // The root's owner does not let us delete the empty directory.
                Err(MultiWriteError::OperationFailed {
                    index,
                    source: Error::NoAuth,
                }) if nodes[index] == self.tree.base() => index,
                Err(error) => return Err(Message::new(error.to_string())),
            };
            nodes.remove(index_to_skip);
        }
    }
}

/// Returns the paths of `top` and of all nodes below it, parents first.
async fn list_subtree(live: &LiveSession, top: &str) -> Result<Vec<String>, Message> {
    let mut nodes = vec![top.to_owned()];
    let mut listed = 0;
    while listed < nodes.len() {
        let parent = nodes[listed].clone();
        for name in children(live, &parent).await? {
            nodes.push(format!("{parent}/{name}"));
        }
        listed += 1;
    }
    Ok(nodes)
}

/// Returns the names of the children of `parent`. A missing parent has none.
pub(super) async fn children(live: &LiveSession, parent: &str) -> Result<Vec<String>, Message> {
    match live.limited(live.client.get_children(parent)).await {
        Ok((names, _)) => Ok(names),
        Err(CallError::Zookeeper(Error::NoNode)) => Ok(Vec::new()),
        Err(error) => Err(Message::new(format!("listing {parent}: {error}"))),
    }
}
