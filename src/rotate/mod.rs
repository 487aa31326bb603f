//! `rotate`: replaces the cluster's secrets in two rounds (`docs/guides/tls.md#rotate-secrets`).
//!
//! After the first round (`prepare`), everything accepts the old and the new secrets. In the second (`finish`), each
//! host switches to the new ones, and the last revokes the old ones (`revoke`). Every step can be repeated.
//!
//! The agents' stages (`progress`) only order the rounds. A step that takes a secret away first proves that nothing
//! needs it, by logins and by the fingerprints of what each agent and guard has loaded.

mod converge;
mod edit;
mod finish;
mod host;
mod options;
mod pending;
mod prepare;
mod progress;
mod revoke;
mod sites;

use std::path::Path;

use self::host::Host;
pub(crate) use self::options::{Options, Rotated};
use crate::config::Config;
use crate::init::ensemble;
use crate::operations::{Reporter, session};
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;

/// Runs one round on this host. `reporter` gets each step that is done.
pub(crate) async fn rotate(
    args: &Options,
    config: Config,
    path: &Path,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    if args.to.is_none() && session::is_in_container(&config) {
        let problem = Message::new("a container would undo this rotation, because it follows its secret");
        let hint = "change the secret; see docs/reference/containers.md#passwords";
        return Err(refused(problem.with_hint(hint)));
    }

    let mut host = Host::open(config, path, reporter).await?;
    match &args.to {
        Some(directory) => converge::converge(&mut host, args, directory).await,
        None if args.finish && args.dry_run => finish::preview(&mut host).await,
        None if args.finish => finish::finish(&mut host).await,
        None => prepare::prepare(&mut host, args, None).await,
    }
}

/// Runs `rotate --ensemble`. `path` is the agent's configuration file, which need not exist.
pub(crate) async fn renew_ensemble(path: &Path, dry_run: bool) -> Result<String, SubcommandError> {
    let may_end_quorum = true;
    match ensemble::renew(path, may_end_quorum, dry_run).await? {
        Some(result) => Ok(format!("{result}.\n")),
        None => {
            let problem = format!("{} does not exist", ensemble::secrets_path(path).display());
            Err(usage(
                Message::new(problem).with_hint("run this on a host that 'init --ensemble' has set up"),
            ))
        }
    }
}
