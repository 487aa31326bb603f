//! Verifies `state_dir` and `run_dir` before their files are trusted.

use crate::config::Config;
use crate::os::files::private;
use crate::os::runtime::exit::{Exit, ExitMessage};
use crate::store::cluster_mismatch;

/// Checks that `state_dir` belongs to this cluster, and that no other user can have written to it or to our files in
/// `run_dir`. Agents of several clusters may share `run_dir`.
///
/// # Errors
/// Exit code 5 and a message with a hint, if either check fails.
pub(crate) fn trusted_directories(config: &Config) -> Result<(), ExitMessage> {
    if let Some(why) = cluster_mismatch(&config.state_dir, &config.cluster) {
        return Err((Exit::Refused, why));
    }
    let refused = |why: String| (Exit::Refused, why);
    private::check(&config.state_dir, "").map_err(refused)?;
    private::check(&config.run_dir, &format!("{}-{}.", config.cluster, config.name)).map_err(refused)
}
