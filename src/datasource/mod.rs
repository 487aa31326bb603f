//! The client side: data sources that follow the published `topology`, so that an application's connections lead to the server
//! that may be used, milliseconds after a role has changed.
//!
//! ```text
//! get connection:   GroupDataSource::get_connection → DsSelector::select, which asks each ZkStateDataSource is_available and
//!                   is_writable → the connection to the one that is both; else it waits for the next change
//! a role changes:   ZkWatcher sees the new `topology` → the group finds the server by name → DsListener::on_change
//! ```
//!
//! An application (`docs/applications.md` has a whole one):
//!
//! ```
//! use std::time::Duration;
//! use mysql_async::{OptsBuilder, prelude::Queryable};
//! use mysql_ha_agent::datasource::*;
//! # #[tokio::main]
//! # async fn main() {
//! #     // Nobody listens there.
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
//! A [`ZkStateDataSource`] does the same without a group. What lives here: connections for applications. What may not: anything
//! of the agent's ([`crate::zookeeper`] and the records of [`crate::core`] are all it uses; the feature `datasource` builds
//! without the rest).
//!
//! What could break it, the rule against it, and the test that fails without the rule (`tests/live/datasource/`; the pure ones stand beside
//! their functions in `picture`, `listener` and `search`):
//!
//! | what happens | rule | test |
//! | --- | --- | --- |
//! | a `topology` of before arrives late, from a member that lags behind | what seems older than the one in use is only a reason to look again, until it has been all there is for 3 s | `an_old_topology_is_not_believed` |
//! | a selector looks while states change one by one: two primaries, or none | the picture is replaced as a whole, before anybody is told | `a_new_topology_tells_whose_state_has_changed` |
//! | a connection comes about just before its server is lost, or hangs at a frozen one | it knows the picture by which it was opened; a server that was lost since, even for a moment, makes it void | `a_connection_is_good_only_while_its_server_was_never_lost`, `a_connection_is_not_given_to_a_server_that_is_lost_meanwhile` |
//! | the change comes between a waiter's look and its waiting | the present picture is marked as seen before the look | `a_waiter_is_woken_by_the_change` |
//! | a listener blocks or panics | each has a queue and a thread of its own; connections and waiters depend on no listener | `one_that_blocks_or_panics_holds_nobody_up` |
//! | a call is cancelled half way: its answer would be taken for that to the next statement | the client crate closes such a connection; we say good-bye within a limit and close the socket | `a_connection_is_not_given_to_a_server_that_is_lost_meanwhile` |
//! | a pool gives out, or fills itself with, connections to a server that was lost meanwhile | each is judged when it is given, when it comes back, and after each change | `a_pool_is_emptied_and_filled_with_and_without_a_group` |
//! | a reading scope ends by an error, a panic or a cancelled call, and its key stays on the worker | the key belongs to the scope's future, not to a thread or a connection | `nothing_of_a_scope_is_left_behind_whichever_way_it_ends` |
//! | a planned switch comes: what begins on the primary now would be refused in a moment | nothing new begins there, neither writes nor reads, and what is under way is finished; where ZooKeeper is lost just then, it counts as the primary again | `work_under_way_is_finished_before_a_switch`, `without_zookeeper_the_last_topology_stays` |
//! | `topology` has a replica that cannot be connected to from here | it is the last choice, also when the first caller has given up before its attempt did, and of the new connections one tries it again every 10 s; what a pool keeps open to others stays until one gets through, or `topology` tells that the replica is back | `a_replica_that_nobody_reaches_is_no_reason_to_wait`, `a_doubt_lasts_until_somebody_gets_through_and_one_at_a_time_tries` |
//! | a server refuses: it is full, or it does not know the account | it is doubted for what can be its own, and not for one caller's wrong password | `a_server_is_doubted_that_is_full_but_not_for_a_wrong_password` |
//! | all replicas lag too much, and one catches up: `topology` does not change by it | whoever waits looks again every 500 ms, where lag is followed | `readers_are_spread_over_who_does_not_lag` |
//! | only the network to a server is cut, and `topology` stays as it is | TCP asks for a sign of life | `a_silent_server_is_asked_for_a_sign_of_life_when_the_account_says_or_after_30_s` |
//! | a transaction is done twice | begun again only before its work has begun, or where the caller says that it may be | `only_what_does_no_harm_is_begun_again` |
//! | an application starts with what it has kept, and roles have changed meanwhile | that is used only where ZooKeeper has not answered for 3 s, and no longer than until it does | `without_zookeeper_the_last_topology_stays` |
//! | ZooKeeper is lost | the last picture stays in use, its age can be read; a server that refuses writes is a reason to look again, no truth | `without_zookeeper_the_last_topology_stays`, `a_refused_write_is_a_reason_to_look_again` |

mod connection;
mod error;
mod group;
mod listener;
mod picture;
mod pool;
mod reading;
mod routing;
mod run;
mod search;
#[cfg(test)]
pub(crate) mod seen;
mod selector;
mod source;
mod state;
mod statement;
mod watcher;

pub use connection::{Connection, Origin};
pub use error::Error;
pub use group::{GroupDataSource, Opening};
pub use listener::{DsChangeEvent, DsListener};
pub use picture::LastTopology;
pub use pool::{ConnectionPool, PoolListener, PoolOptions};
pub use routing::RoutingDataSource;
pub use run::{Transaction, Work, run};
pub use selector::{ActiveDsSelector, DsSelector, ReadingDsSelector};
pub use source::{Connecting, DataSource, NamedDataSource, StateDataSource, ZkStateDataSource};
pub use state::DsState;
pub use watcher::{WatchOptions, ZkWatcher};
