//! Reads the cluster's ZooKeeper tree by its documented node names (`docs/reference/zookeeper.md`).

use std::collections::BTreeMap;
use std::time::Duration;

use mysql_ha_agent::os::clock::now;
use mysql_ha_agent::zookeeper::session::{self, Auth, Readers, SessionHandle};
use mysql_ha_agent::zookeeper::viewer::{Viewer, watch_cluster};
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use zookeeper_client::{Client, Error};

use super::checks::wait_for;

/// The timeout for one call. The client would otherwise wait indefinitely for a connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member of an ensemble may be silent before the client tries the next one.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to retry a write while a ZooKeeper member is stalled.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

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
        match with_timeout(client.get_data(&path)).await {
            Ok((data, _)) => Ok(Some(parse(&path, &data))),
            Err(CallError::Failed(Error::NoNode)) => Ok(None),
            Err(error) => Err(format!("cannot read {path}: {error}")),
        }
    }

    /// Returns whether the node's ACL denies reading it. Waits for an answer, because silence proves nothing.
    pub async fn is_denied(&self, node: &str) -> bool {
        let path = format!("{}/{node}", self.base);
        wait_for(&format!("a read of {path} is answered"), RETRY_TIMEOUT, async || {
            let client = self.client().await?;
            match with_timeout(client.get_data(&path)).await {
                Ok(_) => Ok(false),
                Err(CallError::Failed(Error::NoAuth)) => Ok(true),
                Err(error) => Err(error.to_string()),
            }
        })
        .await
    }

    /// Deletes a node, whatever its version.
    pub async fn delete(&self, node: &str) {
        let path = format!("{}/{node}", self.base);
        // A stalled member can lose the reply. `NoNode` on a retry means success.
        wait_for(&format!("{path} is deleted"), RETRY_TIMEOUT, async || {
            let client = self.client().await?;
            match with_timeout(client.delete(&path, None)).await {
                Ok(()) | Err(CallError::Failed(Error::NoNode)) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
    }

    /// Deletes all of the cluster's nodes. No agent may be running.
    pub(super) async fn clear(&self) {
        self.delete_subtree(&self.base).await;
    }

    /// Deletes a directory with its content.
    pub async fn delete_all(&self, directory: &str) {
        self.delete_subtree(&format!("{}/{directory}", self.base)).await;
    }

    /// Deletes the node at the absolute path `root` with all its descendants, and retries after a failure.
    async fn delete_subtree(&self, root: &str) {
        wait_for(&format!("{root} is deleted"), RETRY_TIMEOUT, async || {
            let client = self.client().await?;
            delete_recursively(&client, root)
                .await
                .map_err(|error| error.to_string())
        })
        .await;
    }

    /// Overwrites a node, whatever its version.
    pub async fn put(&self, node: &str, content: &str) {
        let path = format!("{}/{node}", self.base);
        // A stalled member can lose the reply. Repeating the write is harmless.
        wait_for(&format!("{path} is written"), RETRY_TIMEOUT, async || {
            let client = self.client().await?;
            with_timeout(client.set_data(&path, content.as_bytes(), None))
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
        let names = match with_timeout(client.list_children(&path)).await {
            Ok(names) => names,
            Err(CallError::Failed(Error::NoNode)) => return Ok(BTreeMap::new()),
            Err(error) => return Err(format!("cannot list {path}: {error}")),
        };

        let mut children = BTreeMap::new();
        for name in names {
            // Skip a child that was deleted after the listing.
            if let Some(value) = self.get(&format!("{node}/{name}")).await? {
                children.insert(name, value);
            }
        }
        Ok(children)
    }

    /// Dumps the path and content of every node, including ZooKeeper's own.
    pub async fn everything(&self) -> Result<String, String> {
        let client = self.client().await?;
        let mut text = String::new();
        let mut unvisited = vec![String::from("/")];

        while let Some(node) = unvisited.pop() {
            let read = async {
                let names = client.list_children(&node).await?;
                let (data, _) = client.get_data(&node).await?;
                Ok((names, data))
            };
            let (names, data) = match with_timeout(read).await {
                Ok(read) => read,
                // Deleted after its parent was listed.
                Err(CallError::Failed(Error::NoNode)) => continue,
                Err(error) => return Err(format!("cannot read {node}: {error}")),
            };

            text.push_str(&format!("{node} {}\n", String::from_utf8_lossy(&data)));
            let parent = node.trim_end_matches('/');
            unvisited.extend(names.iter().map(|name| format!("{parent}/{name}")));
        }
        Ok(text)
    }

    /// Watches `topology` until all receivers are dropped. Uses the agent's session code, because a plain
    /// `zookeeper_client` session can take seconds to reconnect after ZooKeeper loses its leader.
    pub fn follow_topology(&self) -> watch::Receiver<Option<Value>> {
        let (root, cluster) = self.base.rsplit_once('/').expect("the cluster path has a parent");
        let session_handle = SessionHandle::open(self.session_options(), now);
        let tree = mysql_ha_agent::zookeeper::tree::Tree::new(root, cluster);
        let viewer = watch_cluster(&session_handle, tree, now);

        let (sender, receiver) = watch::channel(None);
        tokio::spawn(forward_topology(viewer, sender));
        receiver
    }

    fn session_options(&self) -> session::Options {
        let logins = match self.auth.clone() {
            Some((user, password)) => vec![Auth {
                user,
                password,
                readers: Readers::World,
            }],
            None => Vec::new(),
        };

        session::Options {
            hosts: self.members.split(',').map(str::to_owned).collect(),
            session_timeout: Duration::from_secs(10),
            op_timeout: Duration::from_millis(500),
            logins,
            tls: None,
            keep_session: false,
        }
    }

    /// Returns the client, opening a new session if necessary.
    pub async fn client(&self) -> Result<Client, String> {
        let mut slot = self.client.lock().await;
        if let Some(client) = slot.as_ref()
            && !client.state().is_terminated()
        {
            return Ok(client.clone());
        }

        // Leaving a slow member helps only if there is another one.
        let has_other_members = self.members.contains(',');
        let connection_timeout = if has_other_members {
            MEMBER_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        let mut connector = Client::connector()
            .with_session_timeout(Duration::from_secs(10))
            .with_connection_timeout(connection_timeout);
        if let Some((user, password)) = &self.auth {
            for password in [password].into_iter().chain(&self.second_password) {
                connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
            }
        }

        let members = &self.members;
        match tokio::time::timeout(CALL_TIMEOUT, connector.connect(members)).await {
            Ok(Ok(client)) => Ok(slot.insert(client).clone()),
            Ok(Err(error)) => Err(format!("cannot connect to ZooKeeper at {members}: {error}")),
            Err(_) => Err(format!(
                "no ZooKeeper member of {members} accepted a session within {CALL_TIMEOUT:?}"
            )),
        }
    }
}

/// Deletes `root` and its descendants, children first.
async fn delete_recursively(client: &Client, root: &str) -> Result<(), CallError> {
    // A path stays on the stack until ZooKeeper reports that its node is gone.
    let mut stack = vec![root.to_owned()];
    while let Some(path) = stack.last().cloned() {
        match with_timeout(client.list_children(&path)).await {
            Ok(children) if children.is_empty() => with_timeout(client.delete(&path, None)).await?,
            Ok(children) => stack.extend(children.iter().map(|name| format!("{path}/{name}"))),
            Err(CallError::Failed(Error::NoNode)) => {
                stack.pop();
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Sends each change of the viewer's `topology` as JSON, until all receivers are dropped or the viewer stops.
async fn forward_topology(viewer: Viewer, sender: watch::Sender<Option<Value>>) {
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
        sender.send_if_modified(|current| {
            let has_changed = *current != topology;
            *current = topology;
            has_changed
        });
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
    Failed(Error),
    TimedOut,
}

impl std::fmt::Display for CallError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Failed(error) => write!(out, "{error}"),
            Self::TimedOut => write!(out, "no answer within {CALL_TIMEOUT:?}"),
        }
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, CallError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(result) => result.map_err(CallError::Failed),
        Err(_) => Err(CallError::TimedOut),
    }
}
