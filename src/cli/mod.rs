//! The command line: parses the arguments, calls a subcommand's logic, and prints its result.

pub mod args;
mod check;
mod container;
mod decrypt;
mod documents;
mod init;
mod output;
mod status;
mod verify_due;

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use args::{Cli, CliCommand, ConfigCommand, InitArgs, MaintenanceCommand, PromoteArgs, RestoreArgs, StandbyCommand};
use clap::{CommandFactory, FromArgMatches};
use output::printer::{Printer, to_json};
use output::screen::{Screen, print_stderr};
use status::fleet;
use tokio::runtime::Builder;
use tracing_subscriber::filter::LevelFilter;

use crate::check::monitor;
use crate::config::{self, Config};
use crate::operations::{
    bootstrap, config_test, degrade, fence, leave, local_lease, maintenance, pause, preremove, prestop, promote, ready,
    rejoin, remove, session, standby,
};
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::rewind::prestart;
use crate::rotate;
use mysql_ha_core::model::message::Message;

/// Parses the command line, runs the subcommand and returns its exit code. `--version` prints `version`.
pub fn main(version: &'static str) -> ExitCode {
    // clap exits with code 2 after a usage error, and with 0 after `--help` and `--version`.
    let matches = Cli::command().version(version).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    start(&cli)
}

/// Prints why the subcommand could not start, and returns the exit code for that.
fn cannot_start(cli: &Cli, why: impl Display) -> ExitCode {
    let text = why.to_string();
    print_stderr(&text);

    if !matches!(cli.subcommand, CliCommand::Check { nagios: true, .. }) {
        return Exit::Usage.into();
    }

    let first_line = text.lines().next().unwrap_or_default();
    print_nagios(check::unknown(first_line))
}

/// Loads the configuration and runs the subcommand.
fn start(cli: &Cli) -> ExitCode {
    let out = &Printer::new(cli.json);

    // These subcommands need no configuration.
    match &cli.subcommand {
        CliCommand::Documents { folder } => return print_result(out, documents::documents(folder)),
        CliCommand::Container(command) => return block_on(cli, container::run(command)),
        CliCommand::Init(args) => return block_on(cli, init_command(cli, args, out)),
        CliCommand::Decrypt {
            file,
            key_file: Some(key_file),
        } => return decrypt_command(file, key_file),
        CliCommand::Rotate(args) if args.ensemble => {
            let renewal = async { Ok(out.done(&rotate::renew_ensemble(&cli.config, args.dry_run).await?)) };
            return block_on(cli, renewal);
        }
        _ => {}
    }

    // The package's scripts and mysqld's unit also run on a host that is not set up.
    let runs_before_setup = matches!(
        cli.subcommand,
        CliCommand::Config(_) | CliCommand::Prestart { .. } | CliCommand::Prestop | CliCommand::Preremove
    );
    if !runs_before_setup && crate::init::is_pending(&cli.config) {
        let problem = format!(
            "this host is not set up yet: {} is the unedited example",
            cli.config.display()
        );
        let hint = "run 'mysql-ha-agent init' on a database host (see 'init --help'), or edit the file";
        return cannot_start(cli, Message::new(problem).with_hint(hint));
    }

    match config::load_as(&cli.config, cli.subcommand.program()) {
        Ok(config) => block_on(cli, run_subcommand(cli, &config, out)),
        Err(errors) => cannot_start(cli, errors),
    }
}

/// Runs `command` on a runtime that suits the subcommand, prints its error if any, and returns the exit code.
fn block_on(cli: &Cli, command: impl Future<Output = Result<ExitCode, SubcommandError>>) -> ExitCode {
    let runtime = match cli.subcommand {
        // One thread keeps the guard small, and it makes no blocking calls.
        CliCommand::Guard => Builder::new_current_thread().enable_all().build(),
        // The router only forwards data, so it uses one thread per CPU.
        CliCommand::Route => Builder::new_multi_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(2).enable_all().build(),
    };
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return cannot_start(cli, format!("cannot start the async runtime: {error}")),
    };

    let code = runtime.block_on(command).unwrap_or_else(fail);

    // A hung task, for example on a paused mysqld, must not block the exit.
    runtime.shutdown_background();
    code
}

/// Runs a subcommand that needs the configuration, and prints its result. The caller prints an error.
async fn run_subcommand(cli: &Cli, config: &Config, out: &Printer) -> Result<ExitCode, SubcommandError> {
    if cli.subcommand.changes_the_cluster() {
        session::check_not_a_copy(config)?;
    }

    let path = &cli.config;
    let code = match &cli.subcommand {
        CliCommand::Run => serve(config, crate::agent::run::run(config.clone(), path)).await,
        CliCommand::Guard => serve(config, crate::guard::run::run(config.clone(), path)).await,
        CliCommand::Route => serve(config, crate::route::run(config.clone(), path)).await,

        CliCommand::Check { nagios: true, .. } => {
            let report = monitor::check_within(monitor::TIME_LIMIT, config, path).await;
            print_nagios(check::nagios(&report))
        }
        CliCommand::Check { verbose, .. } => {
            let report = crate::check::check(config, path).await;
            out.show(&report, &check::text(&report, *verbose), report.exit())
        }
        CliCommand::Verify(args) => {
            let report = crate::verify::verify(config, args.options(), out).await?;
            out.show(&report, &report.text(), report.exit())
        }
        CliCommand::VerifyDue => verify_due::run(config).await,
        CliCommand::Status { all: true, .. } => {
            let clusters = fleet::summaries(config).await?;
            let text = fleet::text(&clusters, Screen::of_stdout(false).colours);
            out.show(&clusters, &text, fleet::exit(&clusters))
        }
        CliCommand::Status { wait: Some(limit), .. } => {
            let (status, is_ready) = ready::wait(config, *limit, out).await?;
            let text = if cli.json {
                to_json(&status)
            } else {
                status::text(&status, Screen::of_stdout(false).colours)
            };
            let _ = Screen::default().show(&text);
            if is_ready { Exit::Done } else { Exit::No }.into()
        }
        CliCommand::Status { watch, .. } => status_command(config, cli.json, *watch).await?,
        CliCommand::History { last } => history_command(config, out, last.get()).await?,
        CliCommand::Config(ConfigCommand::Show) => show_config(config, cli.json),
        CliCommand::Config(ConfigCommand::Test { online }) => {
            let result = config_test::would_start(config)?;
            if *online {
                config_test::would_be_admitted(config).await?;
            }
            out.done(&result)
        }

        CliCommand::Promote(args) => promote_command(config, args, out).await?,
        CliCommand::Handover => match promote::handover(config, out).await? {
            promote::HandoverOutcome::Promoted(promoted) => out.show(&promoted, &promoted.text, Exit::Done),
            promote::HandoverOutcome::NotPrimary(why) => out.done(&format!("{why}\n")),
        },
        CliCommand::Maintenance(command) => out.done(&maintenance_command(config, command, out).await?),
        CliCommand::Pause { length, reason } => out.done(&pause::pause(config, *length, reason.as_deref()).await?),
        CliCommand::Resume => out.done(&pause::resume(config).await?),
        CliCommand::Degrade => out.done(&degrade::degrade(config).await?),
        CliCommand::Fence => {
            let output = fence::fence(config).await?;
            out.show(&output, &output.text, Exit::Done)
        }
        CliCommand::Unfence => out.done(&fence::unfence(config)?),

        CliCommand::Prestart { dry_run } => prestart_command(cli, config, *dry_run, out).await,
        CliCommand::Prestop => out.done(&prestop::prestop(config, out).await?),
        CliCommand::Preremove => out.done(&preremove::preremove(config)?),

        CliCommand::Leave => out.done(&leave::leave_cluster(config, out).await?),
        CliCommand::Rotate(args) => out.done(&rotate::rotate(&args.options(), config.clone(), path, out).await?),
        CliCommand::Standby(command) => out.done(&standby_command(config, command, out).await?),
        CliCommand::Bootstrap => out.done(&bootstrap::bootstrap(config).await?),
        CliCommand::Remove { names } => out.done(&remove::remove(config, names, out).await?),
        CliCommand::Rejoin(args) => out.done(&rejoin::rejoin_and_apply(config, &args.options(), out).await?),
        CliCommand::Restore(args) => restore_command(config, args, out).await?,
        CliCommand::Decrypt { file, .. } => decrypt_command(file, &config.archive_key_file),

        CliCommand::Init(_) | CliCommand::Documents { .. } | CliCommand::Container(_) => {
            unreachable!("these need no configuration")
        }
    };
    Ok(code)
}

/// Starts logging, then runs `service` to completion. Futures are lazy, so it cannot log too early.
async fn serve(config: &Config, service: impl Future<Output = Result<(), SubcommandError>>) -> ExitCode {
    let log =
        crate::agent::reporting::log::start(LevelFilter::from_level(config.log.level), &config.cluster, &config.name);

    let exit = match service.await {
        Ok(()) => Exit::Done,
        Err(error) => {
            tracing::error!(event = "ended", code = error.exit.code(), "{error}");
            error.exit
        }
    };

    log.settle();
    exit.into()
}

fn print_nagios((code, line): (u8, String)) -> ExitCode {
    print!("{line}");
    ExitCode::from(code)
}

/// Prints a subcommand's text or its error, and returns the exit code.
fn print_result(out: &Printer, result: Result<String, SubcommandError>) -> ExitCode {
    match result {
        Ok(text) => out.done(&text),
        Err(error) => fail(error),
    }
}

/// Prints `error` to stderr, and returns its exit code.
fn fail(error: SubcommandError) -> ExitCode {
    print_stderr(&error.to_string());
    error.exit.into()
}

/// Prints the configuration with its secrets masked.
fn show_config(config: &Config, json: bool) -> ExitCode {
    let text = if json {
        to_json(&config.masked())
    } else {
        config.masked_yaml()
    };

    // YAML is data, so it bypasses the printer, which would split its values into hints.
    let _ = Screen::default().show(&text);
    Exit::Done.into()
}

fn decrypt_command(file: &Path, key_file: &Path) -> ExitCode {
    decrypt::decrypt(file, key_file).map_or_else(fail, |()| Exit::Done.into())
}

async fn promote_command(config: &Config, args: &PromoteArgs, out: &Printer) -> Result<ExitCode, SubcommandError> {
    if args.dry_run {
        let plan = promote::dry_run(config, args.options()).await?;
        let exit = if plan.refused.is_some() {
            Exit::Refused
        } else {
            Exit::Done
        };
        return Ok(out.show(&plan, &plan.text(), exit));
    }

    let promoted = promote::promote(config, args.options(), args.timeout, out).await?;
    Ok(out.show(&promoted, &promoted.text, Exit::Done))
}

async fn maintenance_command(
    config: &Config,
    command: &MaintenanceCommand,
    out: &Printer,
) -> Result<String, SubcommandError> {
    match command {
        MaintenanceCommand::On(args) => maintenance::on(config, &args.request(), out).await,
        MaintenanceCommand::Off(args) => maintenance::off(config, args.name.as_deref(), args.timeout, out).await,
        MaintenanceCommand::Shutdown => Ok(maintenance::before_shutdown(config).await),
    }
}

/// Runs `prestart`. The report of a failure goes to stderr, unless it is JSON.
async fn prestart_command(cli: &Cli, config: &Config, dry_run: bool, out: &Printer) -> ExitCode {
    let report = prestart::prestart(config, dry_run).await;
    if !cli.json && report.exit() != Exit::Done {
        print_stderr(&report.text());
        return report.exit().into();
    }

    out.show(&report, &report.text(), report.exit())
}

async fn restore_command(config: &Config, args: &RestoreArgs, out: &Printer) -> Result<ExitCode, SubcommandError> {
    if let Some(search) = args.search() {
        let report = crate::restore::find::find(config, &search, out).await?;
        return Ok(out.show(&report, &report.text(), Exit::Done));
    }

    let text = Box::pin(crate::restore::restore(config, &args.options(), out)).await?;
    Ok(out.done(&text))
}

async fn init_command(cli: &Cli, args: &InitArgs, out: &Printer) -> Result<ExitCode, SubcommandError> {
    if let Some(options) = args.ensemble_options() {
        let outcome = crate::init::ensemble::init(&options, &cli.config, out).await?;
        let exit = if outcome.unfinished.is_some() {
            Exit::No
        } else {
            Exit::Done
        };
        return Ok(out.show(&outcome, &init::ensemble_text(&outcome, args.dry_run), exit));
    }

    let outcome = crate::init::init(&args.options(), &cli.config, out).await?;
    Ok(out.show(&outcome, &init::text(&outcome), outcome.exit()))
}

async fn standby_command(config: &Config, command: &StandbyCommand, out: &Printer) -> Result<String, SubcommandError> {
    match command {
        StandbyCommand::Follow(args) => standby::follow::follow(config, &args.options(), out).await,
        StandbyCommand::Switchover { dry_run, timeout } => {
            standby::takeover::switchover(config, *timeout, *dry_run, out).await
        }
        StandbyCommand::Promote {
            allow_data_loss,
            discard_unapplied,
            dry_run,
        } => {
            let options = standby::takeover::PromoteOptions {
                allow_data_loss: *allow_data_loss,
                discard_unapplied: *discard_unapplied,
                dry_run: *dry_run,
            };
            standby::takeover::promote(config, options, out).await
        }
        StandbyCommand::Override => standby::override_standby(config).await,
        StandbyCommand::Remove => standby::remove(config).await,
    }
}

/// Prints the cluster's status once, or repeatedly with `watch`. If ZooKeeper is unreachable, a database host prints
/// the state of its local lease instead.
async fn status_command(config: &Config, json: bool, watch: bool) -> Result<ExitCode, SubcommandError> {
    let mut tree = loop {
        let error = match session::open_as_is(config).await {
            Ok(tree) => break tree,
            Err(error) => error,
        };

        if config.names_server() {
            print_stderr(&format!("{error}\n{}", local_lease::describe_lease(config)));
        } else {
            print_stderr(&error.to_string());
        }

        // `--watch` waits for ZooKeeper. The connection timeout paces the retries.
        if !watch {
            return Ok(error.exit.into());
        }
    };

    let node = session::node_config(config, "status")?;
    let screen = Screen::of_stdout(watch && !json);
    loop {
        let status = session::status_on_host(config, &mut tree, &node).await;
        let text = if json {
            to_json(&status)
        } else {
            status::text(&status, screen.colours)
        };

        // Stop on a closed pipe (`| head`).
        let shown = screen.show(&text);
        if shown.is_err() || !watch {
            return Ok(status::exit(&status).into());
        }
        tree.changed().await;
    }
}

/// Prints the `last` role changes.
async fn history_command(config: &Config, out: &Printer, last: usize) -> Result<ExitCode, SubcommandError> {
    let mut tree = session::open_as_is(config).await?;

    // One slow ZooKeeper server is not an outage. Give the session time to move to another.
    let deadline = tokio::time::Instant::now() + session::connect_timeout(config);
    let mut history = tree.writer.history(last).await;
    while history.is_err() && tokio::time::Instant::now() < deadline {
        tree.changed().await;
        history = tree.writer.history(last).await;
    }

    let records = history.map_err(|why| {
        let message = why.context("cannot read the history from ZooKeeper");
        SubcommandError::new(Exit::ZooKeeperUnreachable, message)
    })?;
    Ok(out.show(&records, &status::history_text(&records), Exit::Done))
}
