//! Runs the subcommands of `container`, which log instead of printing a result.

use std::process::ExitCode;

use super::args::ContainerCommand;
use crate::container::configure::configure;
use crate::container::supervisor::{Orchestrator, supervise};
use crate::container::{certificates, dump, install, lifecycle, passwords, start};
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;

pub(super) async fn run(command: &ContainerCommand) -> Result<ExitCode, SubcommandError> {
    let failed = |why: Message| SubcommandError::new(Exit::No, why);

    match command {
        ContainerCommand::Install { directory } => install::install(directory).map_err(failed)?,
        ContainerCommand::Passwords { replace } => passwords::generate(replace).map_err(failed)?,
        ContainerCommand::Certificates => certificates::generate().map_err(failed)?,
        ContainerCommand::Configure => configure().await?,
        ContainerCommand::Server(args) => {
            return supervise(Orchestrator::Kubernetes, &args.options).await.map_err(failed);
        }
        ContainerCommand::Member(args) => {
            configure().await?;
            return supervise(Orchestrator::Compose, &args.options).await.map_err(failed);
        }
        ContainerCommand::Start(args) => start::start(&args.options).map(drop).map_err(failed)?,
        ContainerCommand::Lifecycle => lifecycle::run().await,
        ContainerCommand::Dump => dump::dump().map(drop).map_err(failed)?,
        ContainerCommand::Load => dump::load().await?,
    }
    Ok(Exit::Done.into())
}
