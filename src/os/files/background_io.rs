//! Runs file I/O on a background thread with a short timeout, for callers that must not block on a disk.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::os::clock;
use mysql_ha_core::model::time::Moment;

/// How long a caller waits for disk I/O.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_millis(50);
/// Results of work older than this are discarded. Longer than `IO_TIMEOUT`, so that a slow disk can still deliver.
const STALE: Duration = Duration::from_secs(1);

/// Runs one job at a time, so that a hung file system ties up only one thread.
#[derive(Debug)]
pub(crate) struct BackgroundIo<T> {
    /// The job and its start time.
    running: Option<(JoinHandle<T>, Moment)>,
}

impl<T> Default for BackgroundIo<T> {
    fn default() -> Self {
        Self { running: None }
    }
}

impl<T: Send + 'static> BackgroundIo<T> {
    /// Starts `work` and waits briefly. If an earlier job is pending, waits for that instead. Returns `None` on a
    /// timeout. A later call then gets the result or, if it is stale, starts again.
    pub(crate) async fn run(&mut self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let deadline = Instant::now() + IO_TIMEOUT;

        // A stale job must finish before another can start, although its result is discarded.
        if let Some((job, started)) = &mut self.running
            && clock::now().since(*started) > STALE
        {
            if timeout_at(deadline, job).await.is_err() {
                return None;
            }
            self.running = None;
        }

        let (job, _started) = self
            .running
            .get_or_insert_with(|| (tokio::task::spawn_blocking(work), clock::now()));
        let Ok(result) = timeout_at(deadline, job).await else {
            // The job stays pending for the next call.
            return None;
        };

        self.running = None;
        result.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{RecvError, channel};

    use super::*;

    /// Polls for a result, since any wait may time out on a busy machine. `started` overrides the job's start time.
    async fn await_result(
        io: &mut BackgroundIo<Result<u8, RecvError>>,
        started: fn() -> Moment,
    ) -> Result<u8, RecvError> {
        loop {
            if let Some((_, at)) = &mut io.running {
                *at = started();
            }
            if let Some(result) = io.run(|| Ok(2)).await {
                return result;
            }
        }
    }

    #[tokio::test]
    async fn hung_job_times_out_and_uses_one_thread() {
        let (unblock, blocked) = channel::<()>();
        let mut io = BackgroundIo::default();
        assert_eq!(io.run(move || blocked.recv().map(|()| 1)).await, None);
        for _ in 0..3 {
            assert_eq!(
                io.run(|| panic!("a second job started while the first was pending"))
                    .await,
                None
            );
        }
        unblock.send(()).unwrap();
        assert_eq!(await_result(&mut io, clock::now).await, Ok(1), "the first job's result");
        assert_eq!(await_result(&mut io, clock::now).await, Ok(2));
    }

    #[tokio::test]
    async fn stale_result_is_discarded() {
        let (unblock, blocked) = channel::<()>();
        let mut io = BackgroundIo::default();
        assert_eq!(io.run(move || blocked.recv().map(|()| 1)).await, None);
        unblock.send(()).unwrap();
        assert_eq!(await_result(&mut io, || Moment(0)).await, Ok(2));
    }
}
