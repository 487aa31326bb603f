//! Tells a slow server from a stalled one while a probe is waiting.
//!
//! Only work on the commit path counts. Reads, temporary files and page flushing continue on a server that cannot
//! commit, so they are ignored.

use std::time::Duration;

use crate::model::time::Moment;

/// A log must grow by this many bytes between two samples. Checkpoints, the agent's probes and clients that queue up
/// behind a stuck commit write less.
const MIN_GROWTH: u64 = 64 << 10;

/// The slowest disk that is assumed, in bytes per second. No counter moves during an `fsync`, so a large write to the
/// binary log counts as progress for as long as such a disk needs to sync it.
const MIN_SYNC_RATE: u64 = 5 << 20;

/// Bytes written since mysqld started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBytes {
    /// To the binary log.
    pub binlog: u64,
    /// To the InnoDB redo log.
    pub redo: u64,
}

/// Collects evidence of progress for one mysqld process.
#[derive(Debug, Default)]
pub struct WriteProgress {
    logs: Option<LogBytes>,
    executed: Option<u64>,
    advanced: bool,
    syncing_until: Option<Moment>,
}

impl WriteProgress {
    /// Records the number of transactions in `gtid_executed`.
    pub fn record_executed(&mut self, count: u64) {
        if self.executed.is_some_and(|before| count > before) {
            self.advanced = true;
        }
        self.executed = Some(count);
    }

    /// Records a sample of the log counters.
    pub fn record_logs(&mut self, logs: LogBytes, now: Moment) {
        let Some(before) = self.logs.replace(logs) else { return };

        let binlog_growth = logs.binlog.saturating_sub(before.binlog);
        let redo_growth = logs.redo.saturating_sub(before.redo);
        if binlog_growth >= MIN_GROWTH || redo_growth >= MIN_GROWTH {
            self.advanced = true;
        }

        if binlog_growth >= MIN_GROWTH {
            // Assume that the disk syncs these bytes after those that it is still syncing.
            let sync_start = self.syncing_until.map_or(now, |until| until.max(now));
            let bytes_per_ms = MIN_SYNC_RATE / 1000;
            self.syncing_until = Some(sync_start + Duration::from_millis(binlog_growth / bytes_per_ms));
        }
    }

    /// Discards the evidence after a probe has completed: earlier writes do not excuse the next wait.
    pub fn reset(&mut self) {
        self.advanced = false;
        self.syncing_until = None;
    }

    /// Returns whether a counter has grown since the last [`Self::take`]. An assumed `fsync` does not count.
    pub fn has_advanced(&self) -> bool {
        self.advanced
    }

    /// Returns whether the server has made progress since the last call.
    pub fn take(&mut self, now: Moment) -> bool {
        let has_advanced = std::mem::take(&mut self.advanced);
        let may_be_syncing = self.syncing_until.is_some_and(|until| now < until);
        has_advanced || may_be_syncing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment(0) + Duration::from_secs(seconds)
    }

    #[test]
    fn a_trickle_is_not_progress_but_a_commit_is() {
        let mut progress = WriteProgress::default();
        for second in 1..100 {
            progress.record_executed(7);
            progress.record_logs(
                LogBytes {
                    binlog: second * 4096,
                    redo: second * 8192,
                },
                at(second),
            );
            assert!(!progress.take(at(second)));
        }
        progress.record_executed(8);
        assert!(progress.take(at(100)));
        assert!(!progress.take(at(101)));
    }

    #[test]
    fn a_large_binlog_write_gets_time_to_sync() {
        let mut progress = WriteProgress::default();
        progress.record_logs(LogBytes { binlog: 0, redo: 0 }, at(0));
        progress.record_logs(
            LogBytes {
                binlog: 500 << 20,
                redo: 0,
            },
            at(1),
        );
        assert_eq!(
            [1, 100, 102].map(|second| progress.take(at(second))),
            [true, true, false]
        );
        progress.record_logs(
            LogBytes {
                binlog: 1000 << 20,
                redo: 0,
            },
            at(103),
        );
        progress.reset();
        assert!(!progress.take(at(104)));
    }
}
