//! Verifies `state_dir` and `run_dir` before their files are trusted.

use crate::config::Config;
use crate::os::files::private;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::store::cluster_mismatch;

/// Checks that `state_dir` belongs to this cluster, and [`private_directories`].
///
/// # Errors
/// Exit code 5 and a message with a hint, if either check fails.
pub(crate) fn trusted_directories(config: &Config) -> Result<(), SubcommandError> {
    if let Some(why) = cluster_mismatch(&config.state_dir, &config.cluster) {
        return Err(SubcommandError::new(Exit::Refused, why));
    }
    private_directories(config)
}

/// Checks that no other user can have written to `state_dir`, or to our files in `run_dir`. Agents of several clusters
/// may share `run_dir`.
pub(crate) fn private_directories(config: &Config) -> Result<(), SubcommandError> {
    let refused = |why| SubcommandError::new(Exit::Refused, why);
    private::check(&config.state_dir, "").map_err(refused)?;

    let own_prefix = format!("{}-{}.", config.cluster, config.name);
    private::check(&config.run_dir, &own_prefix).map_err(refused)
}
