//! Tells the local agent what a restore is doing, so that `status` shows it without the restore's terminal.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::operations::Reporter;
use crate::store::{self, StateFile, StoreError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{RejoinRecord, RestoreRun};

/// How often the progress is written. The agent passes each change on to ZooKeeper.
const INTERVAL: Duration = Duration::from_secs(2);

/// A step of known size.
struct Step {
    name: String,
    began: Instant,
    /// How much of it was done when it began.
    done_before: u64,
}

/// A [`Reporter`] that also writes the progress to a state file.
pub(super) struct Progress<'a> {
    terminal: &'a dyn Reporter,
    /// `None` in a dry run.
    file: Option<StateFile<RestoreRun>>,
    /// What the previous run has left in the file.
    previous: Option<RestoreRun>,
    written_at: Cell<Option<Instant>>,
    step: RefCell<Option<Step>>,
    /// Shows the agent that this process lives.
    _lock: File,
}

impl<'a> Progress<'a> {
    /// Takes this host's restore lock.
    ///
    /// # Errors
    /// [`StoreError::InUse`] if another `restore` is running.
    pub(super) fn start(state_dir: &Path, terminal: &'a dyn Reporter, dry_run: bool) -> Result<Self, StoreError> {
        let lock = store::lock_restore(state_dir)?;
        let file = store::restore_run(state_dir);
        let progress = Self {
            terminal,
            previous: file.read(),
            file: (!dry_run).then_some(file),
            written_at: Cell::default(),
            step: RefCell::default(),
            _lock: lock,
        };

        progress.store(Some(&RestoreRun::running("starting", None)));
        Ok(progress)
    }

    /// Reports that `done` of the `total` work of the step `name` is done.
    pub(super) fn advance(&self, name: &str, done: u64, total: u64) {
        let mut current = self.step.borrow_mut();
        if current.take_if(|step| step.name != name).is_some() {
            self.written_at.set(None);
        }
        let step = current.get_or_insert_with(|| Step {
            name: name.to_owned(),
            began: Instant::now(),
            done_before: done,
        });

        let remaining = estimate(
            step.began.elapsed(),
            done.saturating_sub(step.done_before),
            total.saturating_sub(done),
        );
        let percent = done.min(total) * 100 / total.max(1);
        self.show(&RestoreRun::running(format!("{name}: {percent} %"), remaining));
    }

    fn show(&self, run: &RestoreRun) {
        self.terminal.progress(&run.describe());
        self.store_if_due(run);
    }

    fn store_if_due(&self, run: &RestoreRun) {
        if self.written_at.get().is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.written_at.set(Some(Instant::now()));
            self.store(Some(run));
        }
    }

    /// Records that the run has succeeded.
    pub(super) fn succeed(&self) {
        self.store(None);
    }

    /// Records that the run has ended without changing anything.
    pub(super) fn withdraw(&self) {
        self.store(self.previous.as_ref());
    }

    /// Records why the run has failed. `failure` goes to ZooKeeper, so it must quote no rows.
    pub(super) fn fail(&self, failure: Message) {
        self.store(Some(&RestoreRun {
            failure: Some(failure),
            ..RestoreRun::default()
        }));
    }

    fn store(&self, run: Option<&RestoreRun>) {
        let Some(file) = &self.file else { return };

        // A full disk must not end the restore. The lock still shows whether it runs.
        let _ = match run {
            Some(run) => file.write(run),
            None => file.remove().map(drop),
        };
    }
}

/// Returns how long the work that is `left` takes, at the rate at which `done` took `elapsed`.
fn estimate(elapsed: Duration, done: u64, left: u64) -> Option<Duration> {
    if done == 0 || elapsed < Duration::from_secs(1) {
        return None;
    }
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * left as f64 / done as f64).ok()
}

impl Reporter for Progress<'_> {
    fn step(&self, text: &str) {
        self.terminal.step(text);
    }

    fn note(&self, text: &str) {
        self.terminal.note(text);
    }

    fn progress(&self, text: &str) {
        if text.is_empty() {
            self.terminal.progress("");
        } else {
            self.show(&RestoreRun::running(text, None));
        }
    }

    fn rejoin(&self, record: Option<&RejoinRecord>) {
        self.terminal.rejoin(record);
        if let Some(record) = record {
            self.store_if_due(&RestoreRun::running(record.detail.text(), None));
        }
    }
}
