//! Background task that finds errant transactions without data changes and maintains `Server::no_ops`.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::agent::shared::{ServerCell, Unclassified};
use crate::binlog::statement::text_at;
use crate::mysql::actions::no_ops::{Scanner, Truncated, is_maintenance};
use crate::os::mysqld::datadir;
use mysql_ha_core::eligibility::no_ops::{candidates, proofs_survive, proven_by_peers};
use mysql_ha_core::model::facts::{ServerFacts, ServerFiles};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Pause after a failed scan.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Classifies errant transactions after each reading of the server. `requests` has those of a reading that is not
/// published yet. Runs until the program ends.
pub(crate) async fn watch_no_ops(ctx: TaskContext, mut requests: mpsc::Receiver<Unclassified>) {
    let mut changes = ctx.shared.server.changes();
    let mut classifier = Classifier {
        scanner: Scanner::new(ctx.target.clone()),
        facts: ServerFacts::default(),
        scanned: GtidSet::new(),
        failed_at: None,
    };

    loop {
        // Dropping a request answers it.
        let request = tokio::select! {
            biased;
            Some(request) = requests.recv() => Some(request),
            Ok(()) = changes.changed() => None,
            else => return,
        };

        let snapshot = ctx.snapshot.borrow().clone();
        let upcoming = request
            .as_ref()
            .map(|request| request.gtids.clone())
            .unwrap_or_default();
        classifier.update(&ctx.shared.server, &snapshot, &upcoming).await;
    }
}

/// The parts of the server's state that one update needs.
struct Inputs {
    /// The GTIDs that may be errant no-ops.
    candidates: GtidSet,
    facts: ServerFacts,
    known_no_ops: GtidSet,
}

impl Inputs {
    /// Returns `None` if the server has not been read, or the candidates cannot be determined.
    fn read(server: &Server, snapshot: &ClusterSnapshot) -> Option<Self> {
        let candidates = candidates(server, snapshot)?;
        let (facts, _) = server.facts.clone()?;
        Some(Self {
            candidates,
            facts,
            known_no_ops: server.no_ops.clone(),
        })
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
    /// Brings `Server::no_ops` up to date, and scans the binary log for candidates that are not classified yet.
    /// `upcoming` are executed GTIDs that the next reading will show.
    async fn update(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot, upcoming: &GtidSet) {
        let Some(inputs) = cell.inspect(|server| Inputs::read(server, snapshot)) else {
            return;
        };

        if !proofs_survive(&self.facts, &inputs.facts) {
            self.scanner.clear_checkpoints();
            self.scanned = GtidSet::new();
            self.failed_at = None;
        }
        self.facts = inputs.facts;

        // Keep the proofs for GTIDs that the reading does not show yet.
        let ahead_of_reading = inputs.known_no_ops.subtract(&self.facts.received()).union(upcoming);
        let candidates = inputs.candidates.union(&ahead_of_reading);
        self.scanned = self.scanned.intersection(&candidates);

        let peer_no_ops = proven_by_peers(snapshot, &self.facts.server_uuid);
        let mut proven = candidates.intersection(&inputs.known_no_ops.union(&peer_no_ops));

        let executed = self.facts.executed.union(upcoming);
        let unclassified = candidates
            .intersection(&executed)
            .subtract(&proven)
            .subtract(&self.scanned);
        let should_scan = !unclassified.is_empty() && self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL);
        if should_scan {
            cell.update(|server| server.scanning_no_ops = true);
            let found = self.scan(cell, snapshot, &unclassified).await;
            proven = proven.union(&found);
        }

        if should_scan || proven != inputs.known_no_ops {
            self.publish(cell, proven);
        }
        if !self.facts.writable() {
            self.scanner.checkpoint().await;
        }
    }

    /// Marks the scan as finished, and stores the `proven` no-ops unless a newer reading has invalidated the proofs.
    fn publish(&self, cell: &ServerCell, proven: GtidSet) {
        cell.update(|server| {
            server.scanning_no_ops = false;
            if let Some((latest, _)) = &server.facts
                && proofs_survive(&self.facts, latest)
            {
                server.errant = server.errant.subtract(&proven);
                server.no_ops = proven;
            }
        });
    }

    /// Returns the no-ops among `wanted`, or an empty set if the binary log cannot be read.
    async fn scan(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot, wanted: &GtidSet) -> GtidSet {
        let (mut scan, truncated) = match self.scanner.scan(wanted).await {
            Ok(result) => result,
            Err(error) => {
                self.failed_at = Some(Instant::now());
                warn!(event = "errant_no_ops", %error, "cannot read errant transactions from the binary log");
                return GtidSet::new();
            }
        };

        if !truncated.is_empty()
            && let Some(files) = self.facts.files.clone()
        {
            let maintenance = spawn_blocking(move || maintenance_among(&truncated, &files)).await;
            scan.maintenance = scan.maintenance.union(&maintenance.unwrap_or_default());
        }
        self.scanned = self.scanned.union(wanted);

        let gtids = cell.inspect(|server| scan.proven(server, snapshot));
        if !gtids.is_empty() {
            info!(event = "errant_no_ops", %gtids, "errant transactions change no data and will be reconciled");
        }
        gtids
    }
}

/// Reads the full text of truncated statements from the binlog files, and returns the GTIDs of the maintenance
/// statements. A statement that cannot be read counts as a data change.
fn maintenance_among(truncated: &[Truncated], files: &ServerFiles) -> GtidSet {
    let mut gtids = GtidSet::new();
    for statement in truncated {
        let path = Path::new(&files.basename).with_file_name(&statement.file);
        if let Ok(file) = datadir::open_binary_log(files, &path)
            && let Some(text) = text_at(file, statement.at)
            && is_maintenance(&text)
        {
            gtids = gtids.union(&statement.gtid);
        }
    }
    gtids
}
