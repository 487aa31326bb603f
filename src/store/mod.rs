//! The state files. See `docs/internals/state-files.md`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `files` | declares each file: name, type, and what it means if it is unreadable |
//! | `formats` | the stored types that `core` does not define |
//! | `agent_files` | [`AgentFiles`]: what an agent process leaves for the next |
//! | `import` | reads the files that 0.2.0 had instead of `agent.json` |
//! | `file` | [`StateFile`]: blocking reads, atomic writes and removals |
//! | `persisted` | [`Persisted`]: a background writer, for tasks that must not wait for a disk |
//! | `lock` | [`StateDir`]: one process per directory |
//! | `saved` | the directories with saved data |
//! | `exit_record` | [`ExitRecord`]: when mysqld went down |
//!
//! The lease, guard and stop files are overwritten in place instead, so that they work on a full disk and keep their
//! locks. See [`crate::os::files::lease_file`] and [`crate::os::files::presence`].

mod agent_files;
mod error;
mod exit_record;
mod file;
mod files;
mod formats;
mod import;
mod lock;
mod persisted;
mod saved;

pub use agent_files::AgentFiles;
pub use error::StoreError;
pub use exit_record::ExitRecord;
pub use file::{StateFile, with_timeout};
pub use files::*;
pub use formats::{AgentState, FenceState, Home, Member};
pub use lock::{
    StateDir, check_lock_file, cluster_mismatch, is_restore_running, lock_holder, lock_restore, restore_directory,
};
pub use persisted::Persisted;
pub(crate) use saved::saved_data;
