//! The client library of mysql-ha-agent. Its data sources watch `topology` in ZooKeeper, and direct connections to the
//! right server within milliseconds of a role change.
//!
//! ```text
//! connecting:   GroupDataSource::get_connection → DsSelector::select checks each ZkStateDataSource
//!               → connect to the selected server, or wait for the next change
//! role change:  ZkWatcher sees the new `topology` → the group finds the server by name → DsListener::on_change
//! ```
//!
//! An example (`examples/application.rs` is a complete application):
//!
//! ```
//! use std::time::Duration;
//! use mysql_async::{OptsBuilder, prelude::Queryable};
//! use mysql_ha_client::*;
//! # #[tokio::main]
//! # async fn main() {
//! #     // An unreachable address.
//! #     assert!(example("127.0.0.1:1").await.unwrap_err().to_string().contains("timed out after"));
//! # }
//! # async fn example(hosts: &str) -> Result<(), Box<dyn std::error::Error>> {
//! let watcher = ZkWatcher::start(WatchOptions::new("orders", hosts));
//! let account = OptsBuilder::default().user(Some("app")).pass(Some("secret")).db_name(Some("shop"));
//! let options = PoolOptions::default().waiting_up_to(Duration::from_secs(1));
//! let shop = RoutingDataSource::of_cluster(&watcher, account, options);
//! let paid = run(&shop, Work::idempotent(), |mut transaction| async move {
//!     transaction.exec_drop("UPDATE orders SET state = 'paid' WHERE id = ?", (7,)).await
//! });
//! paid.await?;
//! let count = shop.scope("slave", async {
//!     let mut replica = shop.get_connection().await?;
//!     Ok::<Option<u64>, Box<dyn std::error::Error>>(replica.query_first("SELECT COUNT(*) FROM orders").await?)
//! });
//! println!("{:?} orders", count.await??);
//! # Ok(()) }
//! ```
//!
//! A [`ZkStateDataSource`] does the same for a single server.
//!
//! # Hazards
//!
//! Each entry gives a hazard, its rule, and the tests that fail without the rule. The tests are in
//! the repository's `tests/live/datasource/` or next to the code.
//!
//! - **A lagging ZooKeeper member returns an old `topology`.** It is reread, and accepted only after it has persisted
//!   for 3 s (`older_topology_is_not_trusted`).
//! - **A selector sees a partial update, with two primaries or none.** The snapshot is replaced atomically before
//!   listeners are notified (`new_topology_reports_changed_states`).
//! - **A server is lost or stalls during a connect.** The connection records its snapshot, and any later loss
//!   invalidates it (`connection_is_invalid_once_its_server_was_lost`,
//!   `a_connection_is_not_given_to_a_server_that_is_lost_meanwhile`).
//! - **A change arrives between a check and the wait.** The snapshot is marked seen before the check
//!   (`a_waiter_is_woken_by_the_change`).
//! - **A listener blocks or panics.** Each has its own queue and thread. Connections and waiters do not depend on
//!   listeners (`blocking_or_panicking_listener_does_not_delay_others`).
//! - **A cancelled call's response is mistaken for the next one.** `mysql_async` closes that connection, and
//!   disconnects have a timeout (`a_connection_is_not_given_to_a_server_that_is_lost_meanwhile`).
//! - **A pool holds connections to a lost server.** They are validated on checkout, on return and after each change
//!   (`a_pool_is_emptied_and_filled_with_and_without_a_group`).
//! - **A scope's key leaks after an error, panic or cancellation.** The key belongs to the future, not to a thread or
//!   connection (`scope_never_leaks`).
//! - **A switchover is about to reject new work.** The primary is drained. If ZooKeeper is lost just then, it counts as
//!   writable again (`running_work_finishes_before_a_switchover`, `without_zookeeper_the_last_topology_stays`).
//! - **New work overtakes the announcement of a switchover.** The old primary rejects it before it has any effect, and
//!   it starts on the next one (`new_work_follows_a_switchover`).
//! - **A replica is unreachable from this client.** It becomes *suspect* and is chosen last, even if the caller gave up
//!   early. One new connection tries it every 10 s. Pools keep their other connections until that succeeds or
//!   `topology` reports it back (`unreachable_replica_does_not_delay_readers`,
//!   `suspicion_lasts_until_a_single_retry_succeeds`).
//! - **A server refuses a login.** It becomes suspect if it is full, but not for a wrong password
//!   (`full_server_is_suspect_but_a_wrong_password_is_not`).
//! - **A lagging replica catches up, which does not change `topology`.** Waiters poll every 500 ms if lag is tracked
//!   (`reads_are_spread_over_current_replicas`).
//! - **A client is partitioned from a server.** TCP keepalive detects it
//!   (`tcp_keepalive_defaults_to_30_s`).
//! - **A transaction runs twice.** It is retried only if it had not started or is declared idempotent
//!   (`only_harmless_work_is_retried`).
//! - **An application starts with a stale cached topology.** It waits up to 3 s for ZooKeeper first, and uses the cache
//!   only until it can read `topology` (`without_zookeeper_the_last_topology_stays`).
//! - **ZooKeeper is lost.** The last snapshot stays in use, and its age is exposed. A rejected write only triggers a
//!   refresh (`without_zookeeper_the_last_topology_stays`, `refused_write_refreshes_the_topology`).

mod binlog_selector;
mod connection;
// Shared with the agent.
#[doc(hidden)]
pub mod driver;
mod error;
mod group;
mod lag;
// Shared with the router and the agent.
#[doc(hidden)]
pub mod lexer;
mod listener;
mod origin;
mod pool;
mod reachability;
mod reading;
mod routing;
mod run;
mod scope;
mod search;
mod selector;
mod server;
mod sites;
mod snapshot;
mod source;
mod standby_reads;
mod state;
mod statement;
mod suspects;
#[cfg(test)]
mod test_server;
mod watch_options;
mod watcher;

pub use binlog_selector::BinlogDsSelector;
pub use connection::Connection;
pub use error::Error;
pub use group::{GroupDataSource, Opening};
pub use listener::{DsChangeEvent, DsListener};
pub use origin::{Origin, Phase};
pub use pool::{ConnectionPool, PoolListener, PoolOptions};
pub use routing::RoutingDataSource;
pub use run::{Transaction, Work, run};
pub use selector::{ActiveDsSelector, DsSelector, ReadingDsSelector};
pub use server::ZkStateDataSource;
pub use snapshot::LastTopology;
pub use source::{Connecting, DataSource, NamedDataSource, StateDataSource};
pub use state::DsState;
pub use watch_options::WatchOptions;
pub use watcher::ZkWatcher;

// Compiles the README's Rust example. Every other code block on that page must name its language.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
pub struct Readme;
