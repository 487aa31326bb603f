//! The subcommands: arguments and output. Role decisions belong in the core, and connections in the
//! ZooKeeper and MySQL modules.

pub mod args;
mod commands;
mod output;

use std::process::ExitCode;

use args::{Cli, CliCommand, ConfigCommand, InitArgs, MaintenanceCommand, PromoteArgs};
use clap::{CommandFactory, FromArgMatches};
use commands::promote::handover;
use commands::status::fleet;
use commands::{
    config_test, documents, fence, leave, maintenance, pause, preremove, prestart, prestop, promote, remove, status,
};
use output::progress::Printer;
use output::screen::{Screen, print_stderr};
use serde::Serialize;
use tokio::runtime::Builder;
use tracing_subscriber::filter::LevelFilter;

use crate::check::{self, monitor};
use crate::config::{self, Config};
use crate::core::admin::promote::Options;
use crate::operations::{bootstrap, rejoin, session, side_effects};
use crate::os::runtime::exit::{Exit, ExitMessage};
use crate::os::runtime::hint;
use crate::{init, rotate};

/// Parses the command line, runs the subcommand and returns its exit code. `--version` prints `version`.
pub fn main(version: &'static str) -> ExitCode {
    // clap exits with code 2 after a usage error, and with 0 after `--help` and `--version`.
    let matches = Cli::command().version(version).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    start(&cli).unwrap_or_else(|why| {
        print_stderr(&why);
        if !matches!(cli.subcommand, CliCommand::Check { nagios: true, .. }) {
            return Exit::Usage.into();
        }
        print_nagios(check::report::unknown(why.lines().next().unwrap_or_default()))
    })
}

/// Loads the configuration and runs the subcommand. An error means that it could not start.
fn start(cli: &Cli) -> Result<ExitCode, String> {
    match &cli.subcommand {
        CliCommand::Documents { folder } => return Ok(print_result(cli.json, documents::documents(folder))),
        CliCommand::Init(args) => return block_on(cli, init_command(cli, args)),
        // The package's scripts and mysqld's unit also run on a host that is not set up.
        CliCommand::Config(_) | CliCommand::Prestart { .. } | CliCommand::Prestop | CliCommand::Preremove => {}
        _ if init::is_pending(&cli.config) => {
            return Err(format!(
                "this host is not set up yet: {} is the unedited example; hint: run 'mysql-ha-agent init' on a \
                 database host (see 'init --help'), or edit the file",
                cli.config.display()
            ));
        }
        _ => {}
    }
    let config = config::load_as(&cli.config, cli.subcommand.program()).map_err(|errors| errors.to_string())?;
    block_on(cli, run_subcommand(cli, &config))
}

fn block_on(cli: &Cli, command: impl Future<Output = Result<ExitCode, ExitMessage>>) -> Result<ExitCode, String> {
    let runtime = match cli.subcommand {
        // One thread keeps the guard small, and it makes no blocking calls.
        CliCommand::Guard => Builder::new_current_thread().enable_all().build(),
        // The router only forwards data, so it uses one thread per CPU.
        CliCommand::Route => Builder::new_multi_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(2).enable_all().build(),
    };
    let runtime = runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?;
    let code = runtime.block_on(command).unwrap_or_else(fail);
    // A hung task, for example on a paused mysqld, must not block the exit.
    runtime.shutdown_background();
    Ok(code)
}

async fn run_subcommand(cli: &Cli, config: &Config) -> Result<ExitCode, ExitMessage> {
    let (json, path) = (cli.json, &cli.config);
    let reporter = &Printer::new(json);
    let done = |text: String| print_result(json, (Exit::Done, text));
    Ok(match &cli.subcommand {
        CliCommand::Run => serve(config, crate::agent::run::run(config.clone(), path)).await,
        CliCommand::Guard => serve(config, crate::guard::run::run(config.clone(), path)).await,
        CliCommand::Route => serve(config, crate::route::run(config.clone())).await,
        CliCommand::Check { nagios: true, .. } => {
            print_nagios(monitor::check_within(monitor::TIME_LIMIT, config, path).await.nagios())
        }
        CliCommand::Check { verbose, .. } => {
            let report = check::check(config, path).await;
            show(json, &report, &report.text(*verbose), report.exit())
        }
        CliCommand::Status { all: true, .. } => {
            let clusters = fleet::summaries(config).await?;
            show(json, &clusters, &fleet::text(&clusters, Screen::of_stdout(false).colours), fleet::exit(&clusters))
        }
        CliCommand::Status { watch, .. } => status_command(config, json, *watch).await?,
        CliCommand::History { last } => history_command(config, json, last.get()).await?,
        CliCommand::Promote(args) => promote_command(config, json, args, false).await?,
        CliCommand::Handover => promote_command(config, json, &PromoteArgs::for_best_candidate(), true).await?,
        CliCommand::Config(ConfigCommand::Show) => {
            // YAML is data, so its values must not be split into hints.
            let _ = Screen::default().show(&if json { to_json(&config.masked()) } else { config.masked_yaml() });
            Exit::Done.into()
        }
        CliCommand::Config(ConfigCommand::Test) => print_result(json, config_test::would_start(config)),
        CliCommand::Maintenance(MaintenanceCommand::On(args)) => done(maintenance::on(config, args).await?),
        CliCommand::Maintenance(MaintenanceCommand::Off(args)) => done(maintenance::off(config, args).await?),
        CliCommand::Maintenance(MaintenanceCommand::Shutdown) => done(maintenance::before_shutdown(config).await),
        CliCommand::Pause { length, reason } => done(pause::pause(config, *length, reason.as_deref()).await?),
        CliCommand::Resume => done(pause::resume(config).await?),
        CliCommand::Fence => {
            let output = fence::fence(config).await?;
            show(json, &output, &output.text, Exit::Done)
        }
        CliCommand::Unfence => print_result(json, fence::unfence(config)),
        CliCommand::Prestart { dry_run } => {
            let report = prestart::prestart(config, *dry_run).await;
            if !json && report.exit() != Exit::Done {
                return Err((report.exit(), report.text()));
            }
            show(json, &report, &report.text(), report.exit())
        }
        CliCommand::Prestop => print_result(json, prestop::prestop(config).await),
        CliCommand::Preremove => print_result(json, preremove::preremove(config)),
        CliCommand::Leave => done(leave::leave(config).await?),
        CliCommand::Rotate(args) => done(rotate::rotate(&args.options(), config.clone(), path, reporter).await?),
        CliCommand::Bootstrap => done(bootstrap::bootstrap(config).await?),
        CliCommand::Remove { names } => done(remove::remove(config, names).await?),
        CliCommand::Rejoin(args) => print_result(json, rejoin::rejoin(config, &args.options(), reporter).await),
        CliCommand::Init(_) | CliCommand::Documents { .. } => unreachable!("these need no configuration"),
    })
}

/// Starts logging, then runs `service` to completion. Futures are lazy, so it cannot log too early.
async fn serve(config: &Config, service: impl Future<Output = ExitMessage>) -> ExitCode {
    let log =
        crate::agent::reporting::log::start(LevelFilter::from_level(config.log.level), &config.cluster, &config.name);
    let (exit, text) = service.await;
    if !text.is_empty() {
        tracing::error!(event = "ended", code = exit.code(), "{text}");
    }
    log.settle();
    exit.into()
}

/// Prints `value` or `text` to stdout, and returns `exit`.
fn show(json: bool, value: &impl Serialize, text: &str, exit: Exit) -> ExitCode {
    // Ignore a closed pipe (`| head`).
    let _ = Screen::default().show(&if json { to_json(value) } else { hint::on_own_line(text) });
    exit.into()
}

fn to_json(value: &impl Serialize) -> String {
    let json = serde_json::to_string_pretty(value);
    let json = json.inspect_err(|error| print_stderr(&format!("cannot serialize the result as JSON: {error}")));
    json.map(|json| json + "\n").unwrap_or_default()
}

/// Prints a text result: to stdout on success, otherwise to stderr.
fn print_result(json: bool, (exit, text): ExitMessage) -> ExitCode {
    match exit {
        Exit::Done => show(json, &serde_json::json!({ "done": text.trim_end() }), &text, exit),
        _ => fail((exit, text)),
    }
}

fn print_nagios((code, line): (u8, String)) -> ExitCode {
    print!("{line}");
    ExitCode::from(code)
}

fn fail((exit, text): ExitMessage) -> ExitCode {
    print_stderr(&text);
    exit.into()
}

async fn init_command(cli: &Cli, args: &InitArgs) -> Result<ExitCode, ExitMessage> {
    let outcome = init::init(&args.options(), &cli.config, &Printer::new(cli.json)).await?;
    Ok(show(cli.json, &outcome, &outcome.text(), outcome.exit()))
}

async fn status_command(config: &Config, json: bool, watch: bool) -> Result<ExitCode, ExitMessage> {
    let mut tree = loop {
        let (exit, text) = match session::open(config).await {
            Ok(tree) => break tree,
            Err((exit, why)) if config.names_server() => (exit, format!("{why}\n{}", session::describe_lease(config))),
            Err(failure) => failure,
        };
        if !watch {
            return Err((exit, text));
        }
        // `--watch` waits for ZooKeeper. The connection timeout paces the retries.
        print_stderr(&text);
    };
    let node = session::node_config(config, "status")?;
    let screen = Screen::of_stdout(watch && !json);
    loop {
        let status = session::status(&mut tree, &node).await;
        let text = if json { to_json(&status) } else { status::text(&status, screen.colours) };
        // Stop on a closed pipe (`| head`).
        if screen.show(&text).is_err() || !watch {
            return Ok(status::exit(&status).into());
        }
        tree.changed().await;
    }
}

async fn history_command(config: &Config, json: bool, last: usize) -> Result<ExitCode, ExitMessage> {
    let mut tree = session::open(config).await?;
    // One slow ZooKeeper server is not an outage. Give the session time to move to another.
    let deadline = tokio::time::Instant::now() + session::connect_timeout(config);
    let mut history = tree.writer.history(last).await;
    while history.is_err() && tokio::time::Instant::now() < deadline {
        tree.changed().await;
        history = tree.writer.history(last).await;
    }
    let records = history
        .map_err(|why| (Exit::ZooKeeperUnreachable, format!("cannot read the history from ZooKeeper: {why}")))?;
    Ok(show(json, &records, &status::history_text(&records), Exit::Done))
}

/// Runs `promote`, or `handover` unless [`commands::promote::handover::reason_to_stay`] prevents it.
async fn promote_command(
    config: &Config,
    json: bool,
    args: &PromoteArgs,
    handover: bool,
) -> Result<ExitCode, ExitMessage> {
    let mut tree = session::open(config).await?;
    let node = session::node_config(config, "promote")?;
    if handover {
        promote::wait_for_running_switchover(&mut tree, args.timeout).await;
    }
    let options = Options { target: args.name.as_deref(), force: args.allow_data_loss, allow_newer: args.allow_newer };
    if !handover {
        promote::await_final_reports(&node, &mut tree, options).await;
    }
    let mut plan = promote::plan(&node, &tree.now(), options);
    let skip = handover.then(|| handover::reason_to_stay(config, &tree.now(), &plan)).flatten();
    if let Some((exit, why)) = skip {
        return Ok(print_result(json, (exit, format!("{why}\n"))));
    }
    // A handover runs unattended while the host shuts down, and must not wait for other members.
    if !handover {
        let target = plan.to.as_deref().or(args.name.as_deref());
        plan.warnings.extend(side_effects::inspect(config, &tree.now(), target).await);
    }
    if args.dry_run {
        plan.dry_run_report = Some(promote::dry_run_report(config, &node, &tree, &plan).await);
        return Ok(show(json, &plan, &plan.text(), if plan.refused.is_some() { Exit::Refused } else { Exit::Done }));
    }
    if plan.refused.is_some() {
        return Err((Exit::Refused, plan.text()));
    }
    if plan.forced {
        // Show the operator the risks before acting.
        print_stderr(&plan.text());
    }
    let by = promote::asked_by(config, handover.then_some("handover"));
    let text = promote::promote(&mut tree, &plan, args.timeout, by).await?;
    #[derive(Serialize)]
    struct SwitchoverResult<'a> {
        from: &'a Option<String>,
        to: &'a Option<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<side_effects::Warning>,
    }
    Ok(show(json, &SwitchoverResult { from: &plan.from, to: &plan.to, warnings: plan.warnings }, &text, Exit::Done))
}
