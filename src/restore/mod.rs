//! `restore`: takes one replica back in time while the cluster keeps running (`docs/guides/restore.md`).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`find`] | lists the transactions that touched a table |
//! | `plan` | proves that the backup and the logs lead to the target |
//! | `load` | takes the replica out of service, and brings it to the target |
//! | `rejoin` | returns it to service |
//! | `discard` | makes its data the cluster's |
//! | `cutover` | the part of `discard` that stops the writes and changes the primary |
//! | `recipients` | the part of `discard` that checks the other members, and waits for their clones |
//!
//! Each step is recorded in ZooKeeper before it begins, and can be repeated. [`mysql_ha_core::admin::restore`] has
//! what the agents do meanwhile.

mod archive;
mod client;
mod cutover;
mod ddl;
mod discard;
mod dump;
mod error;
pub(crate) mod find;
mod load;
mod options;
mod plan;
mod recipients;
mod rejoin;
mod replay;
mod restorer;
mod scan;
mod sources;
pub(crate) mod target;
mod words;

pub(crate) use self::options::{Options, Step};
use self::restorer::Restorer;
use crate::config::Config;
use crate::operations::Reporter;
use crate::os::runtime::exit::SubcommandError;

/// Runs one step of a restore, and describes the result.
///
/// # Errors
/// Exit code 1 or 6 once the plan has begun. With any other code, no data has changed.
pub(crate) async fn restore(
    config: &Config,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut restorer = Restorer::open(config, options, reporter).await?;
    let result = match &options.step {
        Step::Load { dump, target } => load::run(&mut restorer, dump.as_deref(), target).await,
        Step::Rejoin { clone } => rejoin::run(&mut restorer, *clone).await,
        Step::DiscardLaterWrites => discard::run(&mut restorer).await,
    };

    reporter.progress("");
    result.map_err(|error| restorer.subcommand_error(error))
}
