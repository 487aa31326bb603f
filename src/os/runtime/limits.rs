//! The process's limit on open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the open file limit to `wanted`, capped by the hard limit, and returns the result. Never lowers it.
///
/// systemd defaults to 1024 for programs that use `select`. This one does not use it.
pub fn raise_open_files(wanted: u64) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(u64::MAX);
    if current >= wanted {
        return current;
    }

    let raised = limit.maximum.map_or(wanted, |maximum| maximum.min(wanted));
    let new_limit = Rlimit {
        current: Some(raised),
        maximum: limit.maximum,
    };
    match setrlimit(Resource::Nofile, new_limit) {
        Ok(()) => raised,
        Err(_) => current,
    }
}
