//! Deletes a cluster's tree.

use zookeeper_client::{Error, MultiWriteError};

use super::session::{CallError, LiveSession};
use super::writer::Writer;
use mysql_ha_core::model::message::Message;

impl Writer {
    /// Deletes `<root>/<cluster>` in one transaction. Without `topology`, nobody could tell whose the rest is.
    ///
    /// # Errors
    /// A ZooKeeper call failed.
    pub async fn remove_tree(&self) -> Result<(), Message> {
        let live = self.session_handle.live()?;
        let mut nodes = vec![self.tree.base().to_owned()];
        let mut at = 0;
        while at < nodes.len() {
            let parent = nodes[at].clone();
            nodes.extend(
                children(&live, &parent)
                    .await?
                    .into_iter()
                    .map(|name| format!("{parent}/{name}")),
            );
            at += 1;
        }
        loop {
            let mut transaction = live.client.new_multi_writer();
            for node in nodes.iter().rev() {
                transaction.add_delete(node, None).map_err(|error| error.to_string())?;
            }
            match live.limited(async { Ok(transaction.commit().await) }).await? {
                // An ephemeral node has expired, or the root's owner does not let us delete the empty directory.
                Err(MultiWriteError::OperationFailed {
                    index,
                    source: Error::NoNode,
                }) => nodes.remove(nodes.len() - 1 - index),
                Err(MultiWriteError::OperationFailed {
                    index,
                    source: Error::NoAuth,
                }) if nodes[nodes.len() - 1 - index] == self.tree.base() => nodes.remove(0),
                result => return result.map(drop).map_err(|error| Message::new(error.to_string())),
            };
        }
    }
}

pub(super) async fn children(live: &LiveSession, parent: &str) -> Result<Vec<String>, Message> {
    match live.limited(live.client.get_children(parent)).await {
        Ok((names, _)) => Ok(names),
        Err(CallError::Zookeeper(Error::NoNode)) => Ok(Vec::new()),
        Err(error) => Err(Message::new(format!("listing {parent}: {error}"))),
    }
}
