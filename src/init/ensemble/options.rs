//! What the operator asks of `init --ensemble`.

use std::path::PathBuf;

/// The options of `init --ensemble`, which `docs/reference/cli.md` describes.
pub(crate) struct Options {
    pub hosts: Vec<String>,
    pub join: Option<PathBuf>,
    pub share: Option<PathBuf>,
    pub server: Option<String>,
    pub zoo_cfg: Option<PathBuf>,
    pub convert: bool,
    pub dry_run: bool,
}
