//! Renews the lease, in a task that waits only for ZooKeeper.
//!
//! Each renewal transaction includes the server's observation, so the holder writes once per
//! `zookeeper.renew_interval`. An agent without a lease publishes its observation at the same rate, unless it is idle.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::admission::AdmissionCheck;
use crate::agent::shared::{ServerCell, Shared, now};
use crate::os::clock;
use crate::os::files::lease_file::LeaseFile;
use crate::os::files::presence;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::zookeeper::lease_keeper::LeaseKeeper;
use crate::zookeeper::registration::{Registration, RegistrationError};
use crate::zookeeper::writer::Writer;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::fencing::containment;
use mysql_ha_core::findings;
use mysql_ha_core::lease::{Renewal, Schedule, Trigger, Wanted, writable_until};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Platform;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};
use mysql_ha_core::model::time::{Moment, in_ms};
use mysql_ha_core::model::view::LocalLease;
use mysql_ha_core::report::agent_record::agent_record;
use mysql_ha_core::report::idle::{self, Publication};

const GUARD_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
/// The delay before a failed write of the lease file is retried.
const LEASE_FILE_RETRY: std::time::Duration = std::time::Duration::from_millis(250);

#[derive(Debug)]
pub struct RenewalTask {
    pub shared: Shared,
    pub keeper: Arc<LeaseKeeper>,
    /// Our node below `agents`.
    pub registration: Arc<Registration>,
    /// The latest ZooKeeper snapshot. The agent must register again in each new session.
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    /// Creates the directories.
    pub writer: Writer,
    /// The check that precedes the first registration, until it has run.
    pub(super) admission: Option<AdmissionCheck>,
    /// Stops the agent if another agent has its name, or is too old.
    pub fatal: mpsc::Sender<SubcommandError>,
    /// The session in which the agent last registered.
    pub registered_session: i64,
    /// The last registration error that was logged.
    pub registration_error: Option<Message>,
    /// Since when the agent's node has existed but been missing from the snapshot.
    pub missing_since: Option<Moment>,
    /// Whether a guard runs on this host. `None` before the first check.
    pub guard: watch::Receiver<Option<bool>>,
    /// Requests from the control loop to publish a change immediately.
    pub publish_now: mpsc::Receiver<()>,
}

impl RenewalTask {
    /// Renews or publishes whenever the schedule says so, until the program ends.
    pub async fn run(mut self) {
        let mut schedule = Schedule::new(self.shared.config.borrow().renew_interval, now());
        loop {
            if let Some(trigger) = schedule.start(now()) {
                let renewal = self.renew_or_publish(&mut schedule).await;
                schedule.finish(&renewal, now());
                if trigger != Trigger::Retry {
                    self.verify_registration();
                }
                continue;
            }

            tokio::select! {
                id = new_session(self.snapshot.clone(), schedule.session()) => schedule.on_session(id),
                () = sleep(schedule.deadline().until(now())) => {}
                Some(()) = self.publish_now.recv() => schedule.request(),
            }
        }
    }

    /// Builds the record that this agent publishes in `agents/<name>`.
    fn record(&self) -> AgentRecord {
        let decision = self.shared.decision.borrow().clone();
        let record = agent_record(
            &self.shared.config.borrow(),
            &self.shared.server.get(),
            decision.as_deref(),
            clock::wall(),
            now(),
        );
        AgentRecord {
            guard: *self.guard.borrow(),
            ..record
        }
    }

    /// Runs the admission check in the first session. Never returns if it fails.
    async fn ensure_admitted(&mut self) {
        if !matches!(self.snapshot.borrow().session, Session::Connected { .. }) {
            return;
        }
        let Some(admission) = self.admission.take() else {
            return;
        };

        if let Err(why) = admission.run().await {
            let _ = self.fatal.send(SubcommandError::new(Exit::Refused, why)).await;
            std::future::pending::<()>().await;
        }
    }

    /// Registers below `agents` in each new session, because the node is ephemeral.
    async fn ensure_registered(&mut self, record: &AgentRecord) {
        let Session::Connected { id, .. } = self.snapshot.borrow().session else {
            return;
        };
        if id == self.registered_session || self.admission.is_some() {
            return;
        }

        if let Err(why) = self.writer.prepare().await {
            return self.log_registration_failure(why);
        }

        // This process has locked `state_dir`.
        let predecessor_is_dead = true;
        match self
            .registration
            .claim(record, predecessor_is_dead, &mut self.snapshot)
            .await
        {
            Ok(()) => {
                self.registered_session = id;
                self.registration_error = None;
            }
            Err(error @ RegistrationError::Taken { .. }) => {
                let _ = self.fatal.send(SubcommandError::new(Exit::Refused, error)).await;
            }
            // Retry. Exiting would leave a writable server to be fenced by the guard.
            Err(error) => self.log_registration_failure(error.message()),
        }
    }

    /// Logs why registration fails. An unregistered agent makes no decisions, and nothing else explains that.
    fn log_registration_failure(&mut self, why: Message) {
        if self.registration_error.as_ref() != Some(&why) {
            warn!(
                event = "nameless",
                why = why.to_string(),
                "cannot register this agent in ZooKeeper, retrying"
            );
            self.registration_error = Some(why);
        }
    }

    /// Detects a stale ZooKeeper server: the leader accepts writes to our node, but reads do not show it. Decisions
    /// could otherwise stall forever ([`crate::zookeeper::session::SessionHandle::report_inconsistency`]).
    fn verify_registration(&mut self) {
        let config = self.shared.config.borrow().clone();
        let name = &config.name;
        let snapshot = self.snapshot.borrow().clone();

        let is_missing = match snapshot.session {
            Session::Connected { id, .. } if id == self.registered_session => {
                snapshot.complete && snapshot.agent_in(name, id).is_none()
            }
            _ => false,
        };
        if !is_missing {
            self.missing_since = None;
            return;
        }

        let checked_at = now();
        let missing_since = *self.missing_since.get_or_insert_with(now);
        let grace = config.op_timeout + config.renew_interval;
        if checked_at >= missing_since + grace {
            self.missing_since = None;
            self.writer.suspect_server(&format!(
                "agents/{name} exists, but is missing on this ZooKeeper server"
            ));
        }
    }

    /// Renews the lease, or only publishes the observation if none is held.
    async fn renew_or_publish(&mut self, schedule: &mut Schedule) -> Renewal {
        self.ensure_admitted().await;
        let record = self.record();
        self.ensure_registered(&record).await;

        let snapshot = self.snapshot.borrow().clone();
        let is_withheld = self
            .shared
            .server
            .inspect(|server| containment::withholds_renewal(server, &snapshot));
        if is_withheld {
            return Renewal::NotDone {
                why: "the server is fenced, and ZooKeeper cannot be read".into(),
            };
        }

        let decision = self.shared.decision.borrow().clone();
        let wanted = self.wanted_lease(decision.as_deref());
        let watermark = self.shared.watermark.borrow().clone();
        let renewal = self.keeper.renew(&record, &watermark, wanted).await;

        match &renewal {
            Renewal::Renewed { took } => {
                self.shared.metrics.renewals.observe(took.as_secs_f64());
                debug!(ms = in_ms(*took), "lease renewed");
            }
            Renewal::NotHeld => match idle::publication(&snapshot, &record, now()) {
                Publication::Now { idle } => {
                    let outcome = self.registration.publish(&AgentRecord { idle, ..record }).await;
                    debug!(?outcome, idle, "observation published");
                }
                Publication::NotBefore(due_at) => schedule.no_later_than(due_at),
            },
            Renewal::OtherSession => info!(
                event = "new_session",
                "new ZooKeeper session; the master node must be recreated before the next lease renewal"
            ),
            Renewal::Lost { why } => warn!(event = "lease_lost", "lost the lease: {why}"),
            Renewal::Unknown { why } => info!(event = "renewal_unknown", "no response to a lease renewal: {why}"),
            Renewal::NotDone { why } => debug!("lease not renewed: {why}"),
        }
        renewal
    }

    /// Returns what `decision` asks of the lease, with the epoch and version of the latest `topology`.
    fn wanted_lease<'a>(&self, decision: Option<&'a Decision>) -> Wanted<'a> {
        let snapshot = self.snapshot.borrow();
        let topology = snapshot.topology.present();

        let mut wanted = decision.map(Decision::wanted).unwrap_or_default();
        wanted.topology = topology.map(|node| (node.record.epoch, node.version));
        wanted
    }
}

/// Waits for a session other than `known` and returns its id.
async fn new_session(mut snapshot: watch::Receiver<Arc<ClusterSnapshot>>, known: i64) -> i64 {
    let found = snapshot
        .wait_for(|snapshot| matches!(snapshot.session, Session::Connected { id, .. } if id != known))
        .await;
    match found.map(|snapshot| snapshot.session) {
        Ok(Session::Connected { id, .. }) => id,
        // The sender is gone, so the program is exiting.
        _ => std::future::pending().await,
    }
}

/// Writes the lease deadline to the file that the guard and a restarted agent read, and forwards the lease.
///
/// The guard fences a writable server that has no lease in the file. A lease that permits more than before (acquired,
/// `writes_enabled`, new epoch) therefore reaches the control loop only after the write attempt. A plain renewal is
/// forwarded first, so that a stalled `run_dir` cannot make it look expired. A lease without `writes_enabled` permits
/// no writes and is written as no lease.
///
/// With the failsafe, the file holds the later of the lease deadline and the failsafe deadline.
pub async fn mirror(
    mut leases: watch::Receiver<Option<LocalLease>>,
    mut acknowledged: watch::Receiver<Option<Moment>>,
    mut file: Option<LeaseFile>,
    forward: watch::Sender<Option<LocalLease>>,
) {
    let mut last_write_failed = false;
    let mut written = None;

    loop {
        tokio::select! {
            changed = leases.changed() => if changed.is_err() { return },
            // Retry a failed write. After a release, no renewal would.
            () = sleep(LEASE_FILE_RETRY), if last_write_failed => {}
            // An acknowledged heartbeat moves the deadline only while the lease is not being renewed.
            Ok(()) = acknowledged.changed() => {
                let lease = leases.borrow().clone();
                let deadline = writable_until(lease.as_ref(), *acknowledged.borrow_and_update());
                if deadline == written {
                    continue;
                }
            }
        }

        let lease = leases.borrow_and_update().clone();
        let is_renewal = is_plain_renewal(lease.as_ref(), forward.borrow().as_ref());
        if is_renewal {
            forward.send_replace(lease.clone());
        }

        written = writable_until(lease.as_ref(), *acknowledged.borrow_and_update());
        if let Some(file) = &mut file {
            let result = file.write(written);
            if let Err(error) = &result
                && !last_write_failed
            {
                warn!(
                    event = "lease_file", %error,
                    "cannot write the lease file; the guard or a restarted agent will fence the server"
                );
            }
            last_write_failed = result.is_err();
        }

        if !is_renewal {
            forward.send_replace(lease);
        }
    }
}

/// Returns whether `new` continues the lease `old`, and permits nothing that `old` did not.
fn is_plain_renewal(new: Option<&LocalLease>, old: Option<&LocalLease>) -> bool {
    let Some(new) = new else { return false };
    let Some(old) = old else { return false };
    new.epoch == old.epoch && new.writes_enabled == old.writes_enabled && new.inherited == old.inherited
}

/// Periodically checks whether the guard is running, for the agent's record and the log.
pub async fn watch_guard(path: PathBuf, guard: watch::Sender<Option<bool>>, server: ServerCell) {
    let mut logged = None;
    let mut was_running = true;

    loop {
        let guard_path = path.clone();
        let read = tokio::task::spawn_blocking(move || running_guard_fingerprints(&guard_path));
        let fingerprints = read.await.ok().flatten();
        let is_running = fingerprints.is_some();

        let fingerprints = fingerprints.unwrap_or_default();
        if server.inspect(|server| server.guard_fingerprints != fingerprints) {
            server.update(|server| server.guard_fingerprints = fingerprints);
        }
        guard.send_replace(Some(is_running));

        // Warn only after two misses, because agent and guard start together at boot and after an upgrade.
        let is_first_miss = was_running && !is_running;
        was_running = is_running;
        if !is_first_miss && logged != Some(is_running) {
            logged = Some(is_running);
            let platform = server.inspect(|server| Platform::of(server.lifecycle.as_ref()));
            log_guard_state(is_running, platform);
        }

        sleep(GUARD_CHECK_INTERVAL).await;
    }
}

/// Returns the fingerprints of the secrets that the guard has loaded, or `None` if no guard is running.
fn running_guard_fingerprints(path: &Path) -> Option<BTreeSet<String>> {
    let _guard_pid = presence::holder(path)?;
    let line = presence::fingerprints(path).unwrap_or_default();
    Some(line.split_whitespace().map(str::to_owned).collect())
}

fn log_guard_state(running: bool, platform: Platform) {
    if running {
        info!(event = "guard_present", "the guard is running");
    } else {
        warn!(
            event = "guard_missing",
            "{}",
            findings::guard_missing("this host", platform)
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::os::files::lease_file;

    fn lease_until(until: u64, writes_enabled: bool) -> Option<LocalLease> {
        Some(LocalLease {
            epoch: 1,
            until: Moment(until),
            writes_enabled,
            inherited: false,
            failsafe_window: Duration::ZERO,
        })
    }

    /// The lease is in the file before any task can see it (case 6 in `src/guard/mod.rs`).
    #[tokio::test]
    async fn lease_is_written_to_the_file_before_it_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let file = LeaseFile::open(&path, "boot", "agent", std::time::Duration::from_secs(1)).unwrap();
        let (leases, receiver) = watch::channel(None);
        let (forward, mut forwarded) = watch::channel(None);
        tokio::spawn(mirror(receiver, watch::channel(None).1, Some(file), forward));
        for (lease, expected) in [
            (lease_until(5, false), None),
            (lease_until(5, true), Some(Moment(5))),
            (None, None),
        ] {
            leases.send_replace(lease.clone());
            forwarded.changed().await.unwrap();
            assert_eq!(*forwarded.borrow_and_update(), lease);
            let state = lease_file::read(&path).unwrap().unwrap();
            assert_eq!(state.until, expected, "{lease:?}");
        }
    }

    /// The guard must see the same deadline as the fencing task.
    #[tokio::test]
    async fn lease_file_holds_the_later_of_lease_and_failsafe_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let file = LeaseFile::open(&path, "boot", "agent", std::time::Duration::from_secs(1)).unwrap();
        let (leases, receiver) = watch::channel(None);
        let (acknowledgements, acknowledged) = watch::channel(None);
        let (forward, mut forwarded) = watch::channel(None);
        tokio::spawn(mirror(receiver, acknowledged, Some(file), forward));
        let file_deadline = || lease_file::read(&path).unwrap().unwrap().until;
        leases.send_replace(lease_until(5, true));
        forwarded.changed().await.unwrap();
        assert_eq!(file_deadline(), Some(Moment(5)));
        for (acknowledged, expected) in [(Some(9), 9), (Some(12), 12), (None, 5)] {
            acknowledgements.send_replace(acknowledged.map(Moment));
            forwarded.changed().await.unwrap();
            assert_eq!(file_deadline(), Some(Moment(expected)));
        }
        acknowledgements.send_replace(Some(Moment(20)));
        forwarded.changed().await.unwrap();
        leases.send_replace(lease_until(15, true));
        forwarded.changed().await.unwrap();
        assert_eq!(
            file_deadline(),
            Some(Moment(20)),
            "a renewal does not shorten the deadline"
        );
        leases.send_replace(None);
        forwarded.changed().await.unwrap();
        assert_eq!(file_deadline(), None, "acknowledgements need a lease");
    }

    #[tokio::test]
    async fn unwritable_lease_file_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/lease");
        let file = LeaseFile::open(&path, "boot", "agent", std::time::Duration::from_secs(1)).unwrap();
        std::fs::remove_dir_all(dir.path().join("run")).unwrap();
        std::fs::write(dir.path().join("run"), "in the way").unwrap();
        let (leases, receiver) = watch::channel(None);
        let (forward, mut forwarded) = watch::channel(None);
        tokio::spawn(mirror(receiver, watch::channel(None).1, Some(file), forward));
        for lease in [lease_until(5, true), lease_until(6, true), None] {
            leases.send_replace(lease.clone());
            tokio::time::timeout(Duration::from_secs(30), forwarded.changed())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(*forwarded.borrow_and_update(), lease);
        }
    }
}
