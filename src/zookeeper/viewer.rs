//! Watches everything that decisions need.

pub use mysql_ha_topology::zookeeper::viewer::{NotRead, Viewer};

use super::session::SessionHandle;
use super::tree::Tree;
use super::{Clock, contents};

/// Starts watching `tree` on the current tokio runtime.
pub fn watch_cluster(session_handle: &SessionHandle, tree: Tree, clock: Clock) -> Viewer {
    Viewer::of_all(session_handle, tree, clock, contents::apply)
}
