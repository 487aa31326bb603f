//! A stub server for selector tests. It cannot be connected to.

use std::time::Duration;

use super::{Connecting, DataSource, DsState, NamedDataSource, StateDataSource};

/// The name, the state, and the lag in seconds if known.
#[derive(Debug)]
pub(crate) struct Server(pub(crate) &'static str, pub(crate) DsState, pub(crate) Option<u64>);

impl DataSource for Server {
    fn get_connection(&self) -> Connecting<'_> {
        unreachable!("selectors do not connect")
    }

    fn get_connection_as<'a>(&'a self, _: &'a str, _: &'a str) -> Connecting<'a> {
        unreachable!("selectors do not connect")
    }
}

impl NamedDataSource for Server {
    fn name(&self) -> &str {
        self.0
    }
}

impl StateDataSource for Server {
    fn state(&self) -> DsState {
        self.1
    }

    fn lag(&self) -> Option<Duration> {
        self.2.map(Duration::from_secs)
    }
}
