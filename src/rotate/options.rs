//! What the operator asks of `rotate`.

use std::path::PathBuf;

/// The options of `rotate`, which `docs/reference/cli.md` describes.
#[derive(Default)]
pub(crate) struct Options {
    pub only: Vec<Rotated>,
    pub tls: bool,
    pub join: Option<PathBuf>,
    pub to: Option<PathBuf>,
    pub finish: bool,
    pub dry_run: bool,
    pub defaults_file: Option<PathBuf>,
}

impl Options {
    /// Returns whether the rotation covers `secret`. Without `--only`, it covers all.
    pub(super) fn covers(&self, secret: Rotated) -> bool {
        self.only.is_empty() || self.only.contains(&secret)
    }
}

/// A kind of secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Rotated {
    /// The password of mysql.user
    Agent,
    /// The password of the replication accounts
    Replication,
    /// The password of zookeeper.auth.user
    Zookeeper,
    /// The CA that 'init' created; clients that verify the server need the new one
    Ca,
    /// The servers' certificates, which every rotation renews
    Certificates,
}
