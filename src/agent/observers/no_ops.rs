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

/// Classifies errant transactions after each reading of the server, and those in `requests` before. Runs until the
/// program ends.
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

struct Classifier {
    scanner: Scanner,
    /// The reading that the last update was based on.
    facts: ServerFacts,
    /// Candidates that were already looked up in the binary log.
    scanned: GtidSet,
    failed_at: Option<Instant>,
}

impl Classifier {
    /// `upcoming` are executed GTIDs that the next reading will show.
    async fn update(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot, upcoming: &GtidSet) {
        let extract = |server: &Server| {
            Some((
                candidates(server, snapshot)?,
                server.facts.clone()?.0,
                server.no_ops.clone(),
            ))
        };
        let Some((candidates, facts, known)) = cell.inspect(extract) else {
            return;
        };
        if !proofs_survive(&self.facts, &facts) {
            self.scanner.clear_checkpoints();
            (self.scanned, self.failed_at) = (GtidSet::new(), None);
        }
        self.facts = facts;
        // Keep proofs that are ahead of the reading.
        let ahead = known.subtract(&self.facts.received()).union(upcoming);
        let (candidates, executed) = (candidates.union(&ahead), self.facts.executed.union(upcoming));
        self.scanned = self.scanned.intersection(&candidates);
        let mut proven = candidates.intersection(&known.union(&proven_by_peers(snapshot, &self.facts.server_uuid)));
        let wanted = candidates
            .intersection(&executed)
            .subtract(&proven)
            .subtract(&self.scanned);
        let scans = !wanted.is_empty() && self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL);
        if scans {
            cell.update(|server| server.scanning_no_ops = true);
            proven = proven.union(&self.scan(cell, snapshot, &wanted).await);
        }
        if scans || proven != known {
            cell.update(|server| {
                server.scanning_no_ops = false;
                if server
                    .facts
                    .as_ref()
                    .is_some_and(|(now, _)| proofs_survive(&self.facts, now))
                {
                    server.errant = server.errant.subtract(&proven);
                    server.no_ops = proven;
                }
            });
        }
        if !self.facts.writable() {
            self.scanner.checkpoint().await;
        }
    }

    /// Returns the no-ops among `wanted`.
    async fn scan(&mut self, cell: &ServerCell, snapshot: &ClusterSnapshot, wanted: &GtidSet) -> GtidSet {
        match self.scanner.scan(wanted).await {
            Ok((mut scan, truncated)) => {
                if let Some(files) = self.facts.files.clone().filter(|_| !truncated.is_empty()) {
                    let read = spawn_blocking(move || maintenance_among(&truncated, &files));
                    scan.maintenance = scan.maintenance.union(&read.await.unwrap_or_default());
                }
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

/// Reads the statements from the files. One that cannot be read counts as a data change.
fn maintenance_among(truncated: &[Truncated], files: &ServerFiles) -> GtidSet {
    let is_no_op = |statement: &&Truncated| {
        let file = datadir::open_binary_log(files, &Path::new(&files.basename).with_file_name(&statement.file));
        file.ok()
            .and_then(|file| text_at(file, statement.at))
            .is_some_and(|text| is_maintenance(&text))
    };
    truncated
        .iter()
        .filter(is_no_op)
        .fold(GtidSet::new(), |all, statement| all.union(&statement.gtid))
}
