//! Reads the cluster's ZooKeeper tree by its documented node names (`docs/reference/zookeeper.md`).

use std::collections::BTreeMap;
use std::time::Duration;

use mysql_ha_agent::os::clock::now;
use mysql_ha_agent::zookeeper::session::{self, Auth, Readers, SessionHandle};
use mysql_ha_agent::zookeeper::viewer::watch_cluster;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use zookeeper_client::{Client, Error};

use super::checks::wait_for;

/// The timeout for one call. The client would otherwise wait indefinitely for a connection.
const CALL: Duration = Duration::from_secs(2);

/// How long to retry a write while a ZooKeeper member is stalled.
const ANSWERS: Duration = Duration::from_secs(30);

/// Reads the tree through the test's own session, which is recreated if lost.
pub struct Tree {
    members: String,
    base: String,
    /// Digest user and password, if the nodes have ACLs.
    auth: Option<(String, String)>,
    /// Another password of that user, as during a rotation.
    pub second_password: Option<String>,
    client: Mutex<Option<Client>>,
}

impl Tree {
    /// A reader of the tree below `base`; `members` is a list `host:port,…`. Connects at the first call.
    pub fn new(members: String, base: String, auth: Option<(String, String)>) -> Self {
        Self {
            members,
            base,
            auth,
            second_password: None,
            client: Mutex::new(None),
        }
    }

    /// Returns a node's content, or `None` if it does not exist. Fails if ZooKeeper does not reply.
    pub async fn get(&self, node: &str) -> Result<Option<Value>, String> {
        let client = self.client().await?;
        let path = format!("{}/{node}", self.base);
        match limited(client.get_data(&path)).await {
            Ok((data, _)) => Ok(Some(parse(&path, &data))),
            Err(CallError::Answer(Error::NoNode)) => Ok(None),
            Err(error) => Err(format!("cannot read {path}: {error}")),
        }
    }

    /// Returns whether the node's ACL denies reading it. Waits for an answer, because silence proves nothing.
    pub async fn is_denied(&self, node: &str) -> bool {
        let path = format!("{}/{node}", self.base);
        wait_for(&format!("a read of {path} is answered"), ANSWERS, async || {
            let client = self.client().await?;
            match limited(client.get_data(&path)).await {
                Ok(_) => Ok(false),
                Err(CallError::Answer(Error::NoAuth)) => Ok(true),
                Err(error) => Err(error.to_string()),
            }
        })
        .await
    }

    /// Deletes a node, whatever its version.
    pub async fn delete(&self, node: &str) {
        let path = format!("{}/{node}", self.base);
        // A stalled member can lose the reply. `NoNode` on a retry means success.
        wait_for(&format!("{path} is deleted"), ANSWERS, async || {
            let client = self.client().await?;
            match limited(client.delete(&path, None)).await {
                Ok(()) | Err(CallError::Answer(Error::NoNode)) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
    }

    /// Deletes all of the cluster's nodes. No agent may be running.
    pub(super) async fn clear(&self) {
        self.delete_below(&self.base).await;
    }

    /// Deletes a directory with its content.
    pub async fn delete_all(&self, directory: &str) {
        self.delete_below(&format!("{}/{directory}", self.base)).await;
    }

    async fn delete_below(&self, root: &str) {
        wait_for(&format!("{root} is deleted"), ANSWERS, async || {
            let client = self.client().await?;
            let mut paths = vec![root.to_owned()];
            while let Some(path) = paths.last().cloned() {
                match limited(client.list_children(&path)).await {
                    Ok(names) if names.is_empty() => {
                        limited(client.delete(&path, None))
                            .await
                            .map_err(|error| error.to_string())?;
                    }
                    Ok(names) => paths.extend(names.iter().map(|name| format!("{path}/{name}"))),
                    Err(CallError::Answer(Error::NoNode)) => drop(paths.pop()),
                    Err(error) => return Err(error.to_string()),
                }
            }
            Ok(())
        })
        .await;
    }

    /// Overwrites a node, whatever its version.
    pub async fn put(&self, node: &str, content: &str) {
        let path = format!("{}/{node}", self.base);
        // A stalled member can lose the reply. Repeating the write is harmless.
        wait_for(&format!("{path} is written"), ANSWERS, async || {
            let client = self.client().await?;
            limited(client.set_data(&path, content.as_bytes(), None))
                .await
                .map(drop)
                .map_err(|error| error.to_string())
        })
        .await;
    }

    /// The contents of all children of a node, by name; empty where there is no such node.
    pub async fn children(&self, node: &str) -> Result<BTreeMap<String, Value>, String> {
        let client = self.client().await?;
        let path = format!("{}/{node}", self.base);
        let names = match limited(client.list_children(&path)).await {
            Ok(names) => names,
            Err(CallError::Answer(Error::NoNode)) => return Ok(BTreeMap::new()),
            Err(error) => return Err(format!("cannot list {path}: {error}")),
        };
        let mut all = BTreeMap::new();
        for name in names {
            // Skip a child that was deleted after the listing.
            if let Some(value) = self.get(&format!("{node}/{name}")).await? {
                all.insert(name, value);
            }
        }
        Ok(all)
    }

    /// Dumps the path and content of every node, including ZooKeeper's own.
    pub async fn everything(&self) -> Result<String, String> {
        let client = self.client().await?;
        let (mut text, mut nodes) = (String::new(), vec![String::from("/")]);
        while let Some(node) = nodes.pop() {
            let read = async { Ok::<_, Error>((client.list_children(&node).await?, client.get_data(&node).await?.0)) };
            let (names, data) = match limited(read).await {
                Ok(read) => read,
                // Deleted after its parent was listed.
                Err(CallError::Answer(Error::NoNode)) => continue,
                Err(error) => return Err(format!("cannot read {node}: {error}")),
            };
            text.push_str(&format!("{node} {}\n", String::from_utf8_lossy(&data)));
            nodes.extend(
                names
                    .iter()
                    .map(|name| format!("{}/{name}", node.trim_end_matches('/'))),
            );
        }
        Ok(text)
    }

    /// Watches `topology` until all receivers are dropped. Uses the agent's session code, because a plain
    /// `zookeeper_client` session can take seconds to reconnect after ZooKeeper loses its leader.
    pub fn follow_topology(&self) -> watch::Receiver<Option<Value>> {
        let (root, cluster) = self.base.rsplit_once('/').expect("the cluster path has a parent");
        let options = session::Options {
            hosts: self.members.split(',').map(str::to_owned).collect(),
            session_timeout: Duration::from_secs(10),
            op_timeout: Duration::from_millis(500),
            logins: self
                .auth
                .iter()
                .cloned()
                .map(|(user, password)| Auth {
                    user,
                    password,
                    readers: Readers::World,
                })
                .collect(),
            tls: None,
            keep_session: false,
        };
        let session_handle = SessionHandle::open(options, now);
        let viewer = watch_cluster(
            &session_handle,
            mysql_ha_agent::zookeeper::tree::Tree::new(root, cluster),
            now,
        );
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(async move {
            let mut view = viewer.view();
            loop {
                tokio::select! {
                    () = sender.closed() => return,
                    changed = view.changed() => if changed.is_err() { return },
                }
                let topology = view
                    .borrow_and_update()
                    .topology
                    .present()
                    .map(|versioned| serde_json::to_value(&versioned.record).expect("JSON can be serialized"));
                sender.send_if_modified(|now| std::mem::replace(now, topology.clone()) != topology);
            }
        });
        receiver
    }

    /// Returns the client, opening a new session if necessary.
    pub async fn client(&self) -> Result<Client, String> {
        let mut slot = self.client.lock().await;
        if let Some(client) = slot.as_ref().filter(|client| !client.state().is_terminated()) {
            return Ok(client.clone());
        }
        let mut connector = Client::connector()
            .with_session_timeout(Duration::from_secs(10))
            .with_connection_timeout(Duration::from_millis(500));
        if let Some((user, password)) = &self.auth {
            for password in [password].into_iter().chain(&self.second_password) {
                connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
            }
        }
        let connected = tokio::time::timeout(CALL, connector.connect(&self.members)).await;
        let client = connected
            .map_err(|_| {
                format!(
                    "no ZooKeeper member of {} accepted a session within {CALL:?}",
                    self.members
                )
            })?
            .map_err(|error| format!("cannot connect to ZooKeeper at {}: {error}", self.members))?;
        Ok(slot.insert(client).clone())
    }
}

/// Parses a node as JSON, or as null if it is empty. Panics on other content, which is a bug in the agent.
fn parse(path: &str, data: &[u8]) -> Value {
    if data.is_empty() {
        return Value::Null;
    }
    serde_json::from_slice(data).unwrap_or_else(|error| {
        panic!(
            "{path} contains invalid JSON ({error}): {}",
            String::from_utf8_lossy(data)
        )
    })
}

enum CallError {
    Answer(Error),
    Silence,
}

impl std::fmt::Display for CallError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Answer(error) => write!(out, "{error}"),
            Self::Silence => write!(out, "no answer within {CALL:?}"),
        }
    }
}

async fn limited<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, CallError> {
    match tokio::time::timeout(CALL, call).await {
        Ok(result) => result.map_err(CallError::Answer),
        Err(_) => Err(CallError::Silence),
    }
}
