//! Least-connections load balancing for reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mysql_ha_client::{DsSelector, ReadingDsSelector, StateDataSource};

use super::metrics::{Gauge, Labelled};

/// Selects the server with the fewest connections among those that `reading` accepts.
pub(super) struct LeastConnections {
    pub(super) reading: ReadingDsSelector,
    /// The open connections to each server.
    pub(super) open: Arc<Labelled<Gauge>>,
    pub(super) next_index: AtomicUsize,
}

impl DsSelector for LeastConnections {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let mut candidates: Vec<_> = among
            .iter()
            .copied()
            .filter(|server| self.reading.keeps(*server, among))
            .collect();

        // Break ties round-robin. Connections count only once established, so a burst would all go to one server.
        let rotation = self.next_index.fetch_add(1, Ordering::Relaxed);
        if candidates.is_empty() {
            return None;
        }
        let first = rotation % candidates.len();
        candidates.rotate_left(first);

        candidates
            .into_iter()
            .min_by_key(|server| self.open.with(server.name(), |open| open.get()))
    }

    fn keeps(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        self.reading.keeps(server, among)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mysql_ha_client::{Connecting, DataSource, DsState, NamedDataSource};

    use super::*;

    /// The name, the state, and the lag in seconds if known.
    #[derive(Debug)]
    struct Server(&'static str, DsState, Option<u64>);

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

    #[test]
    fn selects_the_replica_with_the_fewest_connections() {
        let open = Arc::<Labelled<Gauge>>::default();
        let count = |server| open.with(server, |open| open.count());
        let selector = LeastConnections {
            reading: ReadingDsSelector::default().within(Duration::from_secs(5)).or_primary(),
            open: Arc::clone(&open),
            next_index: AtomicUsize::new(0),
        };
        let next = |servers: &[Server]| {
            let among: Vec<&dyn StateDataSource> = servers.iter().map(|server| server as _).collect();
            selector.select(&among).map(|server| server.name().to_owned())
        };
        let all = [
            Server("db1", DsState::ReadWrite, Some(0)),
            Server("db2", DsState::Read, Some(0)),
            Server("db3", DsState::Read, Some(1)),
            Server("db4", DsState::Read, Some(9)),
        ];
        let mut burst: Vec<_> = (0..4).filter_map(|_| next(&all)).collect();
        burst.sort();
        assert_eq!(burst, ["db2", "db2", "db3", "db3"]);
        let guards = [count("db2"), count("db2"), count("db3")];
        assert_eq!([next(&all), next(&all)], [Some("db3".into()), Some("db3".into())]);
        drop(guards);
        let _one = count("db3");
        assert_eq!([next(&all), next(&all)], [Some("db2".into()), Some("db2".into())]);
        assert_eq!(next(&all[..1]).as_deref(), Some("db1"), "falls back to the primary");
        assert_eq!(next(&[]), None);
    }
}
