//! Runs disk operations on another thread, so that a stalled disk cannot block `prestart` forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::recovery::rewind::{NoRewind, NoRewindKind};

/// Time limit for a step that only touches small files.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for one final check after a deadline.
pub(super) const FINAL_CHECK_TIME: Duration = Duration::from_millis(200);

/// Runs a short step on the disk, for at most [`DISK_TIMEOUT`].
pub(super) async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NoRewind> + Send + 'static,
) -> Result<T, NoRewind> {
    while_progressing(DISK_TIMEOUT, |_| work()).await
}

/// Runs blocking `work` until it finishes, or until it does not call its checkpoint for a whole `interval`.
/// From then on the checkpoint returns true, which tells the work to stop.
pub(super) async fn while_progressing<T: Send + 'static>(
    interval: Duration,
    work: impl FnOnce(&(dyn Fn() -> bool + Sync)) -> Result<T, NoRewind> + Send + 'static,
) -> Result<T, NoRewind> {
    let progressed = Arc::new(AtomicBool::new(false));
    let cancelled = Arc::new(AtomicBool::new(false));
    let checkpoint = {
        let progressed = progressed.clone();
        let cancelled = cancelled.clone();
        move || {
            progressed.store(true, Ordering::Relaxed);
            cancelled.load(Ordering::Relaxed)
        }
    };

    let mut task = spawn_blocking(move || work(&checkpoint));
    let finished = loop {
        if let Ok(finished) = timeout(interval, &mut task).await {
            break finished;
        }
        // A second wait lets the worker run if this whole process was paused during the first.
        if let Ok(finished) = timeout(FINAL_CHECK_TIME, &mut task).await {
            break finished;
        }

        let has_progressed = progressed.swap(false, Ordering::Relaxed);
        if !has_progressed {
            cancelled.store(true, Ordering::Relaxed);
            return Err(timed_out());
        }
    };

    // The worker panics only on a broken invariant, before the truncation.
    finished.map_err(|error| NoRewind::refused(RewindRule::InternalError, format!("internal error: {error}")))?
}

/// Returns the result of work that has stalled. Its outcome is unknown, because a timeout cannot interrupt disk I/O.
/// The worker keeps the lock until this process exits.
fn timed_out() -> NoRewind {
    let why = Message::new("disk I/O timed out: the binlog may or may not have been truncated");
    NoRewind {
        rule: RewindRule::TimedOut,
        kind: NoRewindKind::Unknown,
        why,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn work_continues_while_it_progresses_and_is_cancelled_when_it_stalls() {
        let (resume, stalled) = channel();
        let (report, cancelled) = channel();
        let result = while_progressing(Duration::from_secs(1), move |checkpoint| {
            let early = (0..30).any(|_| {
                std::thread::sleep(Duration::from_millis(100));
                checkpoint()
            });
            stalled.recv().unwrap();
            report.send((early, checkpoint())).unwrap();
            Ok(())
        });
        assert_eq!(result.await, Err(timed_out()));
        resume.send(()).unwrap();
        assert_eq!(cancelled.recv(), Ok((false, true)));
    }
}
