//! What the operator asks of `init`.

use std::path::PathBuf;

/// The options of `init`, which `docs/reference/cli.md` describes.
#[derive(Clone, Default)]
pub(crate) struct Options {
    pub cluster: Option<String>,
    pub zookeeper: Vec<String>,
    pub replicas: Vec<String>,
    pub tls: bool,
    pub keep_certificates: bool,
    pub share: Option<PathBuf>,
    pub bootstrap: bool,
    pub restore: bool,
    pub join: Option<PathBuf>,
    pub clone: bool,
    pub allow_data_loss: bool,
    pub from: Option<String>,
    pub set: Vec<(String, String)>,
    pub defaults_file: Option<PathBuf>,
    pub dry_run: bool,
}
