//! Background task that finds errant transactions without data changes and maintains `Server::no_ops`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::{info, warn};

use super::shared::ServerCell;
use crate::core::eligibility::no_ops::{candidates, proofs_survive, proven_by_peers};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::server::Server;
use crate::model::snapshot::ClusterSnapshot;
use crate::mysql::connect::Target;
use crate::mysql::no_ops::Scanner;

/// More errant transactions than this are a diverged history, not maintenance. They are not scanned.
const MAX_TRANSACTIONS: u64 = 10_000;
/// Pause after a failed scan.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Classifies new errant transactions after each reading of the server. Runs until the program ends.
pub(super) async fn watch_no_ops(server: ServerCell, snapshot: watch::Receiver<Arc<ClusterSnapshot>>, target: Target) {
    let mut changes = server.changes();
    let mut classifier = Classifier {
        scanner: Scanner::new(target),
        facts: ServerFacts::default(),
        scanned: GtidSet::new(),
        failed_at: None,
    };
    while changes.changed().await.is_ok() {
        let snapshot = snapshot.borrow().clone();
        classifier.update(&server, &snapshot).await;
    }
}

struct Classifier {
    scanner: Scanner,
    /// The reading that the last update was based on.
    facts: ServerFacts,
    /// Candidates that were already looked up in the binary log.
    scanned: GtidSet,
    failed_at: Option<Instant>,
}

impl Classifier {
    async fn update(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot) {
        let extract =
            |server: &Server| Some((candidates(server, snapshot)?, server.facts.clone()?.0, server.no_ops.clone()));
        let Some((candidates, facts, known)) = cell.inspect(extract) else { return };
        if !proofs_survive(&self.facts, &facts) {
            self.scanner.clear_checkpoints();
            (self.scanned, self.failed_at) = (GtidSet::new(), None);
        }
        self.facts = facts;
        self.scanned = intersection(&self.scanned, &candidates);
        let mut proven = intersection(&candidates, &known.union(&proven_by_peers(snapshot, &self.facts.server_uuid)));
        let wanted = intersection(&candidates, &self.facts.executed).subtract(&proven).subtract(&self.scanned);
        let due = self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL);
        let scans = due && (1..=MAX_TRANSACTIONS).contains(&wanted.count());
        if scans {
            cell.update(|server| server.scanning_no_ops = true);
            proven = proven.union(&self.scan(cell, snapshot, &wanted).await);
        }
        if scans || proven != known {
            cell.update(|server| {
                server.scanning_no_ops = false;
                if server.facts.as_ref().is_some_and(|(now, _)| proofs_survive(&self.facts, now)) {
                    server.errant = server.errant.subtract(&proven);
                    server.no_ops = proven;
                }
            });
        }
        if !self.facts.writable() {
            self.scanner.checkpoint(&self.facts.version).await;
        }
    }

    /// Returns the no-ops among `wanted`.
    async fn scan(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot, wanted: &GtidSet) -> GtidSet {
        match self.scanner.scan(wanted).await {
            Ok(scan) => {
                self.scanned = self.scanned.union(wanted);
                let gtids = cell.inspect(|server| scan.proven(server, snapshot));
                if !gtids.is_empty() {
                    info!(event = "errant_no_ops", %gtids, "errant transactions change no data and will be reconciled");
                }
                gtids
            }
            Err(error) => {
                self.failed_at = Some(Instant::now());
                warn!(event = "errant_no_ops", %error, "cannot read errant transactions from the binary log");
                GtidSet::new()
            }
        }
    }
}

fn intersection(left: &GtidSet, right: &GtidSet) -> GtidSet {
    left.subtract(&left.subtract(right))
}
