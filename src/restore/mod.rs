//! `restore`: takes one replica back in time while the cluster keeps running (`docs/guides/restore.md`).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`find`] | lists the transactions that touched a table |
//! | `plan` | proves that the backup and the logs lead to the target |
//! | `load` | takes the replica out of service, and brings it to the target |
//! | `way_back` | makes sure that a clone can undo that |
//! | `rejoin` | returns it to service |
//! | `discard` | makes its data the cluster's |
//! | `proof` | the part of `discard` that compares the restored data with the primary's |
//! | `cutover` | the part of `discard` that stops the writes and changes the primary |
//! | `recipients` | the part of `discard` that checks the other members, and waits for their clones |
//!
//! Each step is recorded in ZooKeeper before it begins, and can be repeated. [`mysql_ha_core::admin::restore`] has
//! what the agents do meanwhile.

mod archive;
mod contents;
mod cutover;
mod ddl;
mod discard;
mod dump;
mod error;
mod fidelity;
pub(crate) mod find;
mod load;
mod options;
mod plan;
mod progress;
mod proof;
mod recipients;
mod rejoin;
mod replay;
mod restorer;
mod scan;
mod sources;
pub(crate) mod target;
mod way_back;
mod words;

use tokio::signal::unix::{SignalKind, signal};

pub(crate) use self::options::{Options, Step};
use self::progress::Progress;
use self::restorer::Restorer;
use crate::config::Config;
use crate::operations::{Reporter, session};
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use crate::store::StoreError;
use mysql_ha_core::model::message::Message;

/// Runs one step of a restore, and describes the result.
///
/// # Errors
/// Exit code 1 or 6 once the plan has begun. With any other code, no data has changed.
pub(crate) async fn restore(
    config: &Config,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    // A restore takes hours, and must outlast its terminal. Tokio keeps ignoring the signal without the listener.
    drop(signal(SignalKind::hangup()));

    let tree = session::open(config).await?;
    session::check_own_agent(config, &tree.now())?;
    let progress = Progress::start(&config.state_dir, reporter, options.dry_run).map_err(|error| match error {
        StoreError::InUse { .. } => {
            refused(Message::new("another 'restore' is running on this host").with_hint("wait for it, or end it"))
        }
        error => usage(error),
    })?;

    let opened = Restorer::open(config, options, tree, &progress).await;
    let mut restorer = opened.inspect_err(|_| progress.withdraw())?;
    let result = match &options.step {
        Step::Load { dump, target } => load::run(&mut restorer, dump.as_deref(), target).await,
        Step::Rejoin { clone } => rejoin::run(&mut restorer, *clone).await,
        Step::DiscardLaterWrites => discard::run(&mut restorer).await,
    };

    reporter.progress("");
    result
        .inspect(|_| progress.succeed())
        .map_err(|error| restorer.end_with(error))
}
