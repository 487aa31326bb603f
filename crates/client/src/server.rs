//! One server of a cluster. Its data source traits are implemented in `source`.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mysql_async::{Opts, OptsBuilder};
use tokio::runtime::Handle;

use super::listener::{DsChangeEvent, Listeners};
use super::state::DsState;
use super::suspects::Suspects;
use super::watcher::{Sink, ZkWatcher};

/// One server of a cluster, with its state from `topology`.
///
/// If the server is unavailable, `get_connection` fails as soon as `topology` is known.
/// [`ZkStateDataSource::waiting_up_to`] makes it wait instead.
///
/// ```
/// use std::sync::{Arc, mpsc};
/// use std::time::Duration;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// # // An unreachable address.
/// # let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// let account = mysql_async::OptsBuilder::default().user(Some("app")).pass(Some("secret")).db_name(Some("shop"));
/// let db2 = ZkStateDataSource::new(&watcher, "db2", account).waiting_up_to(Duration::from_secs(1));
/// let (sender, receiver) = mpsc::channel();
/// db2.add_listener(Arc::new(move |change: DsChangeEvent| sender.send(change.new).expect("the receiver exists")));
/// // As the watcher does when `topology` changes:
/// db2.notify_listeners(&DsChangeEvent::new("db2", DsState::Na, DsState::Read, 7));
/// assert_eq!(receiver.recv(), Ok(DsState::Read));
///
/// match db2.get_connection().await {
///     Ok(connection) => println!("{connection:?}"),
///     Err(error) => println!("{error}"),
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct ZkStateDataSource {
    server: Arc<Server>,
    pub(super) max_wait: Duration,
}

struct Server {
    name: String,
    watcher: ZkWatcher,
    account: Opts,
    listeners: Listeners,
    /// Only used to report connection errors, since there is no other server to choose.
    suspects: Suspects,
}

impl ZkStateDataSource {
    /// Creates a data source for the member `name`. The address in `account` is replaced by the one in `topology`.
    #[must_use]
    pub fn new(watcher: &ZkWatcher, name: &str, account: OptsBuilder) -> Self {
        let source = Self::in_group(watcher, name, account.into());
        let sink: Weak<Server> = Arc::downgrade(&source.server);
        watcher.subscribe(sink);
        source
    }

    /// Creates a data source that receives changes through its group.
    pub(super) fn in_group(watcher: &ZkWatcher, name: &str, account: Opts) -> Self {
        let server = Server {
            name: name.to_owned(),
            watcher: watcher.clone(),
            account,
            listeners: Listeners::default(),
            suspects: Suspects::default(),
        };
        Self {
            server: Arc::new(server),
            max_wait: Duration::ZERO,
        }
    }

    /// Returns a handle to the same server that waits up to `limit` for it to become available.
    #[must_use]
    pub fn waiting_up_to(&self, limit: Duration) -> Self {
        Self {
            server: Arc::clone(&self.server),
            max_wait: limit,
        }
    }

    /// Notifies all listeners without waiting. Each runs on its own thread.
    pub fn notify_listeners(&self, change: &DsChangeEvent) {
        self.server.listeners.notify(self.server.watcher.runtime(), change);
    }

    /// Returns the server's name in `topology`.
    pub(super) fn member(&self) -> &str {
        &self.server.name
    }

    pub(super) fn member_state(&self) -> DsState {
        self.watcher().snapshot().borrow().state(self.member())
    }

    pub(super) fn listeners(&self) -> &Listeners {
        &self.server.listeners
    }

    pub(super) fn suspects(&self) -> &Suspects {
        &self.server.suspects
    }

    pub(super) fn watcher(&self) -> &ZkWatcher {
        &self.server.watcher
    }

    pub(super) fn account(&self) -> &Opts {
        &self.server.account
    }
}

impl Sink for Server {
    fn process(&self, runtime: &Handle, change: &DsChangeEvent) {
        if change.name == self.name {
            self.listeners.notify(runtime, change);
        }
    }
}

impl fmt::Debug for ZkStateDataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "ZkStateDataSource({} {}{})",
            self.member(),
            self.member_state(),
            self.server.suspects
        )
    }
}
