//! Reads the configuration and the secrets that the host already has, and combines them with the options.

use std::path::{Path, PathBuf};

use super::observe;
use super::options::Options;
use super::settings::{Draft, secrets_path};
use crate::config::{self, Config};
use crate::operations::session;
use crate::os::runtime::exit::{SubcommandError, usage};

/// This run's configuration, and how it relates to the files on the host.
pub(super) struct Setup {
    pub draft: Draft,
    /// The configuration on disk. `None` if it is missing, invalid, or a copy of another host's.
    pub previous: Option<Config>,
    /// Whether `draft` replaces the `agent.yaml` of an earlier run.
    pub is_corrected: bool,
    /// The configuration and secrets that came with a copy of another machine, and are to be deleted.
    pub copied_files: Vec<PathBuf>,
}

impl Setup {
    /// Reads the configuration at `path` and the secrets files, and applies `args` to them in memory.
    pub(super) fn read(args: &Options, path: &Path) -> Result<Self, SubcommandError> {
        let secrets = match &args.join {
            Some(file) => observe::secrets(file).map(Some),
            None => observe::settings(&secrets_path(path)),
        };
        let mut existing = observe::settings(path).map_err(usage)?;
        let mut secrets = secrets.map_err(usage)?;
        let mut previous = config::load(path).ok();

        // A copy of a whole machine has the configuration and the secrets of its origin, which must not be used.
        let mut copied_files = Vec::new();
        if let Some(Err(refusal)) = previous.as_ref().map(session::check_not_a_copy) {
            let joins_as_clone = args.clone && args.join.is_some();
            let starts_new_cluster = args.bootstrap && args.cluster.is_some();
            if !joins_as_clone && !starts_new_cluster {
                return Err(refusal);
            }

            existing = None;
            previous = None;
            if args.join.is_none() {
                secrets = None;
            }
            copied_files = configuration_files(args, path);
        }

        let mut is_corrected = false;
        if let Some(settings) = &mut existing
            && let Some(previous) = &previous
            && observe::is_provisional(previous, path)
        {
            is_corrected = settings.correct(args, path, secrets.as_ref()).map_err(usage)?;
        }

        let share = args.share.as_deref().map(observe::secrets).transpose().map_err(usage)?;
        let mut draft = Draft::new(args, path, existing, secrets, share).map_err(usage)?;
        if is_corrected {
            // A corrected file is written like a new one.
            draft.exists = false;
        }
        Ok(Self {
            draft,
            previous,
            is_corrected,
            copied_files,
        })
    }
}

/// Returns the existing files that belong to the configuration at `path`, except for the file of `--join`.
fn configuration_files(args: &Options, path: &Path) -> Vec<PathBuf> {
    let mut files = vec![
        path.with_extension("secrets"),
        path.with_extension("secrets.new"),
        path.with_extension("ca.pem"),
        path.to_owned(),
    ];

    files.retain(|file| file.exists());
    if let Some(join) = &args.join {
        files.retain(|file| !is_same_file(file, join));
    }
    files
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().ok() == other.canonicalize().ok()
}
