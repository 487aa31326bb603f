//! Starts the automatic comparison of the data while this server is the primary
//! (`docs/internals/verify.md#the-automatic-comparison`).
//!
//! It runs in a child process with its own connections. However it fails, it cannot delay a lease renewal or a fence.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::config::sections::Verify;
use crate::os::clock;
use crate::os::programs::command;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::ComparisonReport;
use mysql_ha_core::verification::schedule::{self, Due, Work};

/// How often the need for a comparison is checked.
const INTERVAL: Duration = Duration::from_millis(500);

/// How long the same comparison must be due before it starts.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The same for a recheck, which waits for an operator's repair, and while a replica may be about to attach.
const LONG_SETTLE_TIME: Duration = Duration::from_secs(15);

/// The delay doubles up to this while the same comparison stays due.
const MAX_DELAY: Duration = Duration::from_secs(3600);

/// The comparison that is due, and when to start it.
struct Planned {
    due: Due,
    delay: Duration,
    start_at: Instant,
}

impl Planned {
    fn new(due: Due) -> Self {
        let delay = if due.work == Work::Recheck || due.leaves_out_replica {
            LONG_SETTLE_TIME
        } else {
            SETTLE_TIME
        };
        Self {
            due,
            delay,
            start_at: Instant::now() + delay,
        }
    }

    fn postpone(&mut self) {
        self.delay = (self.delay * 2).min(MAX_DELAY);
        self.start_at = Instant::now() + self.delay;
    }
}

/// Runs each comparison that is due, until the program ends. `config_path` is the agent's configuration file.
pub(crate) async fn compare_when_due(ctx: TaskContext, config_path: PathBuf, settings: watch::Receiver<Verify>) {
    let mut planned: Option<Planned> = None;

    loop {
        sleep(INTERVAL).await;

        let epoch = epoch_in_charge(&ctx, &settings);
        let outdated_before = clock::wall_before(settings.borrow().interval);
        let due = epoch.and_then(|_| schedule::due(&ctx.snapshot.borrow(), &outdated_before));
        if due.as_ref() != planned.as_ref().map(|planned| &planned.due) {
            if due.is_none() {
                publish(&ctx, None);
            }
            planned = due.map(Planned::new);
        }

        let Some(planned) = planned.as_mut().filter(|planned| Instant::now() >= planned.start_at) else {
            continue;
        };
        let members = planned.due.members.join(",");
        info!(event = "comparing", members, "comparing the data");

        let is_in_charge = || epoch_in_charge(&ctx, &settings) == epoch;
        let loses_charge = async {
            while is_in_charge() {
                sleep(INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = run_child(&ctx, &config_path) => result,
            () = loses_charge => Ok(()),
        };

        // A role change also ends the child, and is no failure.
        report_end(&ctx, result.err().filter(|_| is_in_charge()));
        planned.postpone();
    }
}

/// Returns the current epoch if this agent is the one that compares.
fn epoch_in_charge(ctx: &TaskContext, settings: &watch::Receiver<Verify>) -> Option<u64> {
    let snapshot = ctx.snapshot.borrow();
    let topology = snapshot.last_topology()?;

    let is_primary = topology.primary.as_ref() == Some(&ctx.config.name) && !topology.draining;
    (is_primary && settings.borrow().automatic).then_some(topology.epoch)
}

/// Runs the child process, and publishes its progress. Cancellation kills it.
async fn run_child(ctx: &TaskContext, config_path: &Path) -> Result<(), Message> {
    let mut failure = None;
    let read_line = |line: &str| match serde_json::from_str::<ComparisonReport>(line) {
        Ok(report) if report.is_running => publish(ctx, Some(report)),
        Ok(report) => failure = Some(report.detail),
        // It could not start, for example because the configuration file was edited.
        Err(_) => drop(failure.get_or_insert_with(|| Message::new(line))),
    };

    let arguments = ["verify-due".as_ref(), "--config".as_ref(), config_path.as_os_str()];
    let result = command::run_self(&arguments, read_line).await;
    result.map_err(|error| failure.unwrap_or_else(|| Message::new(error.to_string())))
}

/// Logs and publishes how a comparison has ended.
fn report_end(ctx: &TaskContext, failure: Option<Message>) {
    let Some(detail) = failure else {
        info!(event = "compared", "the comparison has ended");
        return publish(ctx, None);
    };

    warn!(
        event = "compared",
        "{}",
        detail.clone().context("the comparison is incomplete")
    );
    let is_running = false;
    publish(ctx, Some(ComparisonReport { is_running, detail }));
}

fn publish(ctx: &TaskContext, report: Option<ComparisonReport>) {
    let server = &ctx.shared.server;
    if server.inspect(|server| server.comparison != report) {
        server.update(|server| server.comparison = report);
    }
}
