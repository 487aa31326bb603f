//! Reads the state of other processes from `/proc`.

use std::{fmt, fs, io};

use rustix::process::Pid;

// Field numbers in `/proc/PID/stat`, as in `proc_pid_stat(5)`.
const STATE_FIELD: usize = 3;
const FLAGS_FIELD: usize = 9;
const START_TIME_FIELD: usize = 22;
const PENDING_SIGNALS_FIELD: usize = 31;

/// Lists all processes. The list is empty if `/proc` cannot be read.
pub(super) fn processes() -> impl Iterator<Item = Pid> {
    listed_ids(fs::read_dir("/proc"))
}

/// Lists the threads of a process, including its main thread. The list is empty if the process is gone.
pub(super) fn threads(pid: Pid) -> impl Iterator<Item = Pid> {
    listed_ids(fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())))
}

/// Returns the names in a directory listing that are process or thread ids. Skips whatever cannot be read.
fn listed_ids(listing: io::Result<fs::ReadDir>) -> impl Iterator<Item = Pid> {
    let entries = listing.into_iter().flatten();
    entries.filter_map(|entry| {
        let name = entry.ok()?.file_name();
        let id = name.to_str()?.parse().ok()?;
        Pid::from_raw(id)
    })
}

/// Returns whether the process has `assignment` (`NAME=value`) in its environment. False if that cannot be read.
pub(super) fn environment_contains(pid: Pid, assignment: &str) -> bool {
    let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).unwrap_or_default();
    environment
        .split(|byte| *byte == 0)
        .any(|entry| entry == assignment.as_bytes())
}

/// Returns when the process started, in clock ticks after boot.
pub(super) fn start_ticks(pid: Pid) -> io::Result<u64> {
    let stat = read_stat(pid.as_raw_nonzero())?;
    stat_field(&stat, START_TIME_FIELD)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no start time in /proc/PID/stat"))
}

/// Returns whether a process was killed or is exiting. A stalled disk can keep such a process, and its locks, alive.
pub fn is_dying(pid: u32) -> bool {
    read_stat(pid).is_ok_and(|stat| shows_exit(&stat))
}

/// Returns whether the kernel is dumping the process's core. False if `/proc` does not say.
pub(super) fn is_dumping_core(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).is_ok_and(|status| shows_core_dump(&status))
}

fn shows_core_dump(status: &str) -> bool {
    status.lines().any(|line| line == "CoreDumping:\t1")
}

/// Returns whether the result of [`read_stat`] describes a process that was killed or is exiting.
///
/// State `D` (uninterruptible sleep) proves nothing: any page fault can cause it.
fn shows_exit(stat: &str) -> bool {
    const PF_EXITING: u64 = 0x4;
    const PF_SIGNALED: u64 = 0x400;
    const SIGKILL_PENDING: u64 = 1 << 8;

    let flags = stat_field(stat, FLAGS_FIELD).unwrap_or(0);
    let pending_signals = stat_field(stat, PENDING_SIGNALS_FIELD).unwrap_or(0);

    let is_zombie = stat.starts_with('Z');
    let is_exiting = flags & (PF_EXITING | PF_SIGNALED) != 0;
    let has_pending_kill = pending_signals & SIGKILL_PENDING != 0;
    is_zombie || is_exiting || has_pending_kill
}

/// Returns `/proc/PID/stat` from [`STATE_FIELD`] on. The command name before it may contain spaces and parentheses.
fn read_stat(pid: impl fmt::Display) -> io::Result<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_pid_and_name, fields) = stat.rsplit_once(") ").unwrap_or_default();
    Ok(fields.to_owned())
}

/// Returns a field from the result of [`read_stat`], or `None` if it is missing or not a number.
fn stat_field(stat: &str, field: usize) -> Option<u64> {
    let text = stat.split(' ').nth(field - STATE_FIELD)?;
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_flag_shows_a_core_dump() {
        assert!(shows_core_dump("Name:\tmysqld\nCoreDumping:\t1\nThreads:\t40\n"));
        assert!(!shows_core_dump("Name:\tmysqld\nCoreDumping:\t0\nThreads:\t1\n"));
        assert!(!shows_core_dump("Name:\tCoreDumping:\t1\nState:\tD (disk sleep)\n"));
    }

    #[test]
    fn waiting_for_a_disk_is_not_dying() {
        let stat = |flags: u64, pending: u64| format!("D 1 1 1 0 -1 {flags} {}{pending} 0", "0 ".repeat(21));
        assert!(!shows_exit(&stat(0x40_0100, 0)));
        assert!(shows_exit(&stat(0x40_0100, 256)));
        assert!(shows_exit(&stat(0x40_0104, 0)));
    }
}
