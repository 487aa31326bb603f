//! Trims and locks process memory. **This is the only module with `unsafe` code**: two calls, justified below.
//!
//! The guard shares its binary with the agent, so most code mapped at startup never runs (the kernel maps 64 kB around
//! each touched page). Parsing the arguments and configuration also leaves free heap behind. [`settle`] releases both.
//!
//! The pages that the guard does need must stay resident. It often fences on a host that is short of memory or has a
//! hung disk. The kernel evicts program pages first, and reloading one could stall the fence. The guard therefore locks
//! pages *on fault*, which covers only those it uses, and rehearses a fence once
//! ([`crate::mysql::fencing::fence::Fence::rehearse`]). A page first needed during a fence, such as a rare error
//! message, is usually in the page cache because the agent runs the same file.
//!
//! # Why the two calls are sound
//!
//! - `madvise(MADV_DONTNEED)` discards pages, which would lose data if they were modified. It is applied only to
//!   private, non-writable file mappings without anonymous pages (`Anonymous: 0` in `smaps`). Those are reloaded from
//!   the file unchanged. The rule excludes relocated read-only data (`RELRO`). Nothing is unmapped, so no reference
//!   dangles. No thread unloads libraries, so no mapping is replaced between the check and the call.
//! - `malloc_trim` takes no pointer and is safe to call at any time (`malloc_trim(3)`, MT-Safe).

#![allow(unsafe_code, reason = "see above; everywhere else it is denied")]

use std::io;

use rustix::mm::{Advice, MlockAllFlags, madvise, mlockall, munlockall};
use rustix::process::{Resource, getrlimit};

/// Releases memory that only startup or a reload needed, and locks the current mappings on fault.
///
/// # Errors
/// `/proc` is unreadable, or `LimitMEMLOCK=` is too low without `CAP_IPC_LOCK`. The guard still works unlocked.
pub(crate) fn settle() -> io::Result<()> {
    // Locked pages cannot be released.
    let _ = munlockall();
    trim_heap();

    let smaps = std::fs::read_to_string("/proc/self/smaps")?;
    for (start, length) in unchanged_file_pages(&smaps) {
        let address = std::ptr::with_exposed_provenance_mut(start);
        // SAFETY: see the module's documentation. A failed call changes nothing.
        let _ = unsafe { madvise(address, length, Advice::LinuxDontNeed) };
    }
    drop(smaps);

    // Do not lock future mappings: each new thread's stack would count against the limit and could fail. The current
    // ones cover the program, its libraries, the heap, and the stacks of the fencing, log and systemd threads.
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT)?;
    Ok(())
}

/// Keeps the agent's pages in memory once they are used. An agent that is swapped out misses its lease renewals, and
/// the guard then fences a healthy server.
///
/// # Errors
/// `RLIMIT_MEMLOCK` is too low and the process lacks `CAP_IPC_LOCK`.
pub(crate) fn lock() -> io::Result<()> {
    let mut flags = MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT;

    // Under a finite limit, locking future mappings would make allocations fail.
    let is_unlimited = getrlimit(Resource::Memlock).current.is_none();
    if is_unlimited {
        flags |= MlockAllFlags::FUTURE;
    }

    Ok(mlockall(flags)?)
}

#[cfg(target_env = "gnu")]
fn trim_heap() {
    unsafe extern "C" {
        fn malloc_trim(keep: usize) -> std::ffi::c_int;
    }
    // SAFETY: see the module's documentation; the signature is the one of `malloc.h`.
    let _ = unsafe { malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
fn trim_heap() {}

/// Returns the address and length of each private, non-writable file mapping without anonymous pages.
fn unchanged_file_pages(smaps: &str) -> Vec<(usize, usize)> {
    let mut ranges = Vec::new();
    let mut candidate = None;

    // Each mapping has a heading, followed by lines of the form `Key: value`.
    for line in smaps.lines() {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        match fields[..] {
            ["Anonymous:", "0", ..] => {
                if let Some(range) = candidate.take() {
                    ranges.push(range);
                }
            }
            ["Anonymous:", ..] => candidate = None,
            [first, _, ..] if !first.ends_with(':') => candidate = read_only_file_range(&fields),
            _ => {}
        }
    }
    ranges
}

/// Returns the address and length in a mapping's heading. `None` unless it is a private, non-writable file mapping.
fn read_only_file_range(heading: &[&str]) -> Option<(usize, usize)> {
    let [addresses, permissions, _offset, _device, _inode, path, ..] = *heading else {
        return None;
    };

    let is_file = path.starts_with('/');
    let is_private_and_read_only = matches!(permissions, "r-xp" | "r--p");
    if !is_file || !is_private_and_read_only {
        return None;
    }

    let (start, end) = addresses.split_once('-')?;
    let start = usize::from_str_radix(start, 16).ok()?;
    let end = usize::from_str_radix(end, 16).ok()?;
    Some((start, end.checked_sub(start)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Abridged `/proc/self/smaps` output.
    const SMAPS: &str = "\
1000-3000 r--p 00000000 fe:00 1 /usr/bin/program
Rss:                   8 kB
Anonymous:             0 kB
3000-9000 r-xp 00002000 fe:00 1 /usr/bin/program
Anonymous:             0 kB
9000-a000 r--p 00008000 fe:00 1 /usr/bin/program (deleted)
Anonymous:             4 kB
a000-b000 rw-p 00009000 fe:00 1 /usr/bin/program
Anonymous:             0 kB
b000-c000 rw-p 00000000 00:00 0 [heap]
Anonymous:             0 kB
c000-d000 r--p 00000000 00:00 0
Anonymous:             0 kB
d000-e000 r--s 00000000 00:01 2 /run/shared
Anonymous:             0 kB
e000-f000 r-xp 00000000 00:00 0 [vdso]
Anonymous:             0 kB
";

    #[test]
    fn only_unmodified_file_pages_are_released() {
        assert_eq!(unchanged_file_pages(SMAPS), [(0x1000, 0x2000), (0x3000, 0x6000)]);
        assert_eq!(unchanged_file_pages(""), []);
    }

    /// This process's relocated data, code and heap survive `settle`.
    #[test]
    fn process_survives_releasing_memory() {
        static TABLE: [&(dyn std::fmt::Display + Sync); 3] = [&1, &"two", &'3'];
        let heap: Vec<String> = (0..10_000).map(|number| number.to_string()).collect();
        let before = unchanged_file_pages(&std::fs::read_to_string("/proc/self/smaps").unwrap());
        assert!(!before.is_empty());
        let _ = settle();
        let _ = munlockall();
        assert_eq!(TABLE.iter().map(ToString::to_string).collect::<String>(), "1two3");
        assert!(heap.iter().enumerate().all(|(at, text)| *text == at.to_string()));
    }
}
