//! Selectors, which choose the server for a group's next connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::source::StateDataSource;

/// Chooses among the servers of a [`GroupDataSource`](super::GroupDataSource). Applications may implement it. It is
/// called for each new connection, and after each change while no server matches. It must not block.
///
/// ```
/// use mysql_ha_client::{DsSelector, StateDataSource};
///
/// /// Reads reports only from db3.
/// struct Reports;
///
/// impl DsSelector for Reports {
///     fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
///         among.iter().copied().find(|server| server.name() == "db3" && server.is_readable())
///     }
/// }
/// assert!(Reports.select(&[]).is_none());
/// ```
pub trait DsSelector: Send + Sync {
    /// Returns a server, or `None` to make the caller wait for a change. `among` is sorted by name.
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource>;

    /// Whether its connections are for writes, and so become invalid when their server turns read-only.
    fn writes(&self) -> bool {
        false
    }

    /// Whether to select again among the other servers after a connection failure, regardless of `topology`. Return
    /// `false` if only one specific server will do.
    fn takes_another(&self) -> bool {
        true
    }

    /// Whether a pool may reuse a connection to `server`. By default, whether it would be selected if it were alone.
    fn keeps(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        let _ = among;
        self.select(&[server]).is_some()
    }
}

/// Selects the writable server.
///
/// ```
/// use mysql_ha_client::{ActiveDsSelector, DsSelector};
///
/// assert!(ActiveDsSelector.writes() && ActiveDsSelector.select(&[]).is_none());
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct ActiveDsSelector;

impl DsSelector for ActiveDsSelector {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        among
            .iter()
            .copied()
            .find(|server| server.is_available() && server.is_writable())
    }

    fn writes(&self) -> bool {
        true
    }
}

/// Selects replicas round-robin, for reads that tolerate some lag.
///
/// Unknown lag exceeds any limit. Lag is known only with [`WatchOptions::with_lag`](super::WatchOptions::with_lag).
///
/// ```
/// use std::time::Duration;
/// use mysql_ha_client::ReadingDsSelector;
///
/// let selector = ReadingDsSelector::default().within(Duration::from_secs(5)).or_primary();
/// ```
#[derive(Debug, Default)]
pub struct ReadingDsSelector {
    bound: Option<Duration>,
    or_primary: bool,
    next_index: AtomicUsize,
}

impl ReadingDsSelector {
    /// Selects only replicas that lag by at most `bound`. If reads have fallen back to a
    /// [standby](super::WatchOptions::with_standby_reads), the lag counts from its most current member.
    #[must_use]
    pub fn within(self, bound: Duration) -> Self {
        Self {
            bound: Some(bound),
            ..self
        }
    }

    /// Falls back to the primary if no replica qualifies.
    #[must_use]
    pub fn or_primary(self) -> Self {
        Self {
            or_primary: true,
            ..self
        }
    }

    /// Returns the qualifying replicas, or the primary if there are none and fallback is enabled.
    fn candidates<'a>(&self, among: &[&'a dyn StateDataSource]) -> Vec<&'a dyn StateDataSource> {
        let readable = among.iter().copied().filter(|server| server.is_readable());
        let replicas: Vec<_> = readable
            .clone()
            .filter(|server| !is_primary(*server) && self.is_within_bound(*server, among))
            .collect();

        if replicas.is_empty() && self.or_primary {
            return readable.filter(|server| is_primary(*server)).collect();
        }
        replicas
    }

    /// Whether the lag of `server` is acceptable. Unknown lag exceeds any bound.
    fn is_within_bound(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        let Some(bound) = self.bound else { return true };
        if !server.is_standby() {
            return server.lag().is_some_and(|lag| lag <= bound);
        }

        // Without a source, the lag of a whole standby grows for ever, or is unknown.
        let readable = among.iter().filter(|other| other.is_readable());
        let Some(least) = readable.filter_map(|other| other.lag()).min() else {
            return true;
        };
        server.lag().is_some_and(|lag| lag.saturating_sub(least) <= bound)
    }
}

impl DsSelector for ReadingDsSelector {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let candidates = self.candidates(among);
        let next_index = self.next_index.fetch_add(1, Ordering::Relaxed);
        if candidates.is_empty() {
            return None;
        }
        Some(candidates[next_index % candidates.len()])
    }

    fn keeps(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        self.candidates(among)
            .iter()
            .any(|candidate| candidate.name() == server.name())
    }
}

/// Whether `server` is the primary. A primary that is draining for a switchover still counts.
pub(super) fn is_primary(server: &dyn StateDataSource) -> bool {
    server.is_writable() || server.is_draining()
}

#[cfg(test)]
mod tests {
    use super::super::DsState;
    use super::super::test_server::Server;
    use super::*;

    #[test]
    fn selectors_choose_the_documented_server() {
        use DsState::{Na, Read, ReadWrite, Write};
        let reads = ReadingDsSelector::default;
        let near = || reads().within(Duration::from_secs(5));
        let all = [("db1", Na), ("db2", ReadWrite), ("db3", Read), ("db4", Read)];
        // `expected` lists the results of four consecutive calls.
        for (what, selector, servers, expected) in [
            (
                "the primary",
                &ActiveDsSelector as &dyn DsSelector,
                &all[..],
                "db2 db2 db2 db2",
            ),
            (
                "a write-only server",
                &ActiveDsSelector,
                &[("db1", Read), ("db2", Write)],
                "db2 db2 db2 db2",
            ),
            (
                "no writable server",
                &ActiveDsSelector,
                &[("db1", Na), ("db2", Read)],
                "- - - -",
            ),
            ("round-robin", &reads(), &all, "db3 db4 db3 db4"),
            ("no replica", &reads(), &all[..2], "- - - -"),
            (
                "fallback to the primary",
                &reads().or_primary(),
                &all[..2],
                "db2 db2 db2 db2",
            ),
            (
                "no fallback while a replica exists",
                &reads().or_primary(),
                &all,
                "db3 db4 db3 db4",
            ),
            ("db4 lags by 9 s, db3's lag is unknown", &near(), &all, "- - - -"),
            ("the same with fallback", &near().or_primary(), &all, "db2 db2 db2 db2"),
            (
                "a larger bound",
                &reads().within(Duration::from_secs(9)),
                &all,
                "db4 db4 db4 db4",
            ),
            (
                "no reads from a write-only server",
                &reads().or_primary(),
                &[("db1", Write)],
                "- - - -",
            ),
        ] {
            let lag = |name| if name == "db4" { Some(9) } else { None };
            let servers: Vec<Server> = servers
                .iter()
                .map(|(name, state)| Server(name, *state, lag(*name)))
                .collect();
            let among: Vec<&dyn StateDataSource> = servers.iter().map(|server| server as _).collect();
            let chosen: Vec<&str> = (0..4)
                .map(|_| selector.select(&among).map_or("-", |server| server.name()))
                .collect();
            assert_eq!(chosen.join(" "), expected, "{what}");
        }
    }

    #[test]
    fn fallback_connection_is_reused_only_without_alternatives() {
        let selector = ReadingDsSelector::default().or_primary();
        let primary = Server("db1", DsState::ReadWrite, None);
        let (gone, back) = (Server("db2", DsState::Na, None), Server("db2", DsState::Read, None));
        assert!(selector.keeps(&primary, &[&primary, &gone]));
        assert!(!selector.keeps(&primary, &[&primary, &back]));
        assert!(selector.keeps(&back, &[&primary, &back]));
        let near = ReadingDsSelector::default().within(Duration::from_secs(5)).or_primary();
        let late = Server("db2", DsState::Read, Some(9));
        assert!(near.keeps(&primary, &[&primary, &late]) && !near.keeps(&late, &[&primary, &late]));
    }
}
