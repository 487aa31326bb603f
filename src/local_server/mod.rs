//! The local server and its files, as the configuration describes them. Shared by the agent, guard and subcommands.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`target`] | MySQL accounts and addresses |
//! | [`mysqld`] | finds and watches the process; creates its fence |
//! | [`directories`] | verifies `state_dir` and `run_dir` |
//! | [`home`] | records the address that tells this host from a copy of it |
//! | [`fingerprint`] | shows which secrets a process has loaded |
//! | [`reload`] | rereads the configuration on SIGHUP |
//! | [`saved_rows`] | saves the rows that only this server has, before it is erased |
//! | [`archive_key`] | decides whether such a copy is encrypted |
//!
//! The guard depends on this module, so it must not use ZooKeeper.

pub(crate) mod archive_key;
pub(crate) mod directories;
pub(crate) mod fingerprint;
pub(crate) mod home;
pub(crate) mod mysqld;
pub(crate) mod reload;
pub(crate) mod saved_rows;
pub(crate) mod target;
