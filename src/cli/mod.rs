//! The subcommands: arguments and output. Role decisions belong in the core, and connections in the
//! ZooKeeper and MySQL modules.

pub mod args;
mod commands;
mod output;
mod session;
mod side_effects;

use std::process::ExitCode;

use args::{Cli, CliCommand, ConfigCommand, InitArgs, MaintenanceCommand, PromoteArgs};
use clap::{CommandFactory, FromArgMatches};
use commands::check::monitor;
use commands::promote::handover;
use commands::status::fleet;
use commands::{
    bootstrap, check, config_test, documents, fence, init, leave, maintenance, pause, preremove, prestart, prestop,
    promote, rejoin, remove, status,
};
use output::screen::{Screen, print_stderr};
use serde::Serialize;
use tokio::runtime::Builder;
use tracing_subscriber::filter::LevelFilter;

use crate::config::sections::Log;
use crate::config::{self, Config};
use crate::core::admin::promote::Options;
use crate::host::runtime::exit::{Exit, ExitMessage};
use crate::host::runtime::hint;

/// Parses the command line, runs the subcommand and returns its exit code. `--version` prints `version`.
pub fn main(version: &'static str) -> ExitCode {
    let matches = Cli::command().version(version).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        // clap reports `--help` and `--version` as errors too.
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage.into() } else { Exit::Done.into() };
        }
    };
    if let CliCommand::Documents(args) = &cli.subcommand {
        return print_result(cli.json, documents::documents(&args.folder));
    }
    if let CliCommand::Init(args) = &cli.subcommand {
        return block_on(&cli, Builder::new_multi_thread(), async {
            init_command(&cli, args).await.unwrap_or_else(fail)
        });
    }
    // The package's scripts and mysqld's unit also run on a host that is not set up.
    let needs_setup = !matches!(
        cli.subcommand,
        CliCommand::Config(_) | CliCommand::Prestart(_) | CliCommand::Prestop | CliCommand::Preremove
    );
    if needs_setup && init::is_pending(&cli.config) {
        let text = format!(
            "this host is not set up yet: {} is the unedited example; hint: run 'mysql-ha-agent init' on a database \
             host (see 'init --help'), or edit the file",
            cli.config.display()
        );
        print_stderr(&text);
        return startup_failure(&cli, &text);
    }
    if cli.subcommand == CliCommand::Route {
        return match config::load_router(&cli.config) {
            // The router only forwards data, so it uses one thread per CPU.
            Ok(config) => block_on(&cli, Builder::new_multi_thread(), route(config)),
            Err(errors) => {
                print_stderr(&errors.to_string());
                Exit::Usage.into()
            }
        };
    }
    let loaded = match &cli.subcommand {
        CliCommand::Status(args) if args.all => config::load_fleet(&cli.config),
        subcommand if subcommand.needs_only_zookeeper() => config::load_client(&cli.config),
        _ => config::load(&cli.config),
    };
    let config = match loaded {
        Ok(config) => config,
        Err(errors) => {
            print_stderr(&errors.to_string());
            return startup_failure(&cli, &errors.first());
        }
    };
    let mut builder = match cli.subcommand {
        // One thread keeps the guard small, and it makes no blocking calls.
        CliCommand::Guard => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(2);
    block_on(&cli, builder, async { run_subcommand(cli.clone(), config).await.unwrap_or_else(fail) })
}

fn block_on(cli: &Cli, mut builder: Builder, command: impl Future<Output = ExitCode>) -> ExitCode {
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let text = format!("cannot start the async runtime: {error}");
            print_stderr(&text);
            return startup_failure(cli, &text);
        }
    };
    let code = runtime.block_on(command);
    // A hung task, for example on a paused mysqld, must not block the exit.
    runtime.shutdown_background();
    code
}

/// Returns the exit code for a startup error. `check --nagios` prints UNKNOWN to stdout instead.
fn startup_failure(cli: &Cli, why: &str) -> ExitCode {
    if !matches!(&cli.subcommand, CliCommand::Check(args) if args.nagios) {
        return Exit::Usage.into();
    }
    let (code, line) = check::report::unknown(why);
    print!("{line}");
    ExitCode::from(code)
}

async fn run_subcommand(cli: Cli, config: Config) -> Result<ExitCode, ExitMessage> {
    let json = cli.json;
    Ok(match cli.subcommand {
        CliCommand::Run => {
            serve(&config.log, names(&config), crate::agent::run::run(config.clone(), &cli.config)).await
        }
        CliCommand::Guard => {
            serve(&config.log, names(&config), crate::guard::run::run(config.clone(), &cli.config)).await
        }
        CliCommand::Check(args) if args.nagios => {
            let (code, line) = monitor::check_within(monitor::TIME_LIMIT, &config, &cli.config).await.nagios();
            print!("{line}");
            ExitCode::from(code)
        }
        CliCommand::Check(args) => {
            let report = check::check(&config, &cli.config).await;
            show(json, &report, || report.text(args.verbose));
            report.exit().into()
        }
        CliCommand::Status(args) if args.all => {
            let clusters = fleet::summaries(&config).await?;
            show(json, &clusters, || fleet::text(&clusters, Screen::of_stdout(false).colours));
            fleet::exit(&clusters).into()
        }
        CliCommand::Status(args) => status_command(&config, json, args.watch).await?,
        CliCommand::History(args) => history_command(&config, json, args.last.get()).await?,
        CliCommand::Promote(args) => promote_command(&config, json, &args, false).await?,
        CliCommand::Config(ConfigCommand::Show) => {
            // YAML is data, so its values must not be split into hints.
            let _ = Screen::default().show(&if json { to_json(&config.masked()) } else { config.masked_yaml() });
            Exit::Done.into()
        }
        CliCommand::Config(ConfigCommand::Test) => print_result(json, config_test::would_start(&config)),
        CliCommand::Maintenance(MaintenanceCommand::On(args)) => {
            print_done(json, &maintenance::on(&config, &args).await?)
        }
        CliCommand::Maintenance(MaintenanceCommand::Off(args)) => {
            print_done(json, &maintenance::off(&config, &args).await?)
        }
        CliCommand::Maintenance(MaintenanceCommand::Shutdown) => {
            print_done(json, &maintenance::before_shutdown(&config).await)
        }
        CliCommand::Pause(args) => {
            let mut tree = session::open(&config).await?;
            let reason = args.reason.as_deref().unwrap_or_default();
            print_result(json, pause::pause(&config, &mut tree, args.length, reason).await)
        }
        CliCommand::Resume => print_result(json, pause::resume(&config, &mut session::open(&config).await?).await),
        CliCommand::Fence => {
            let output = fence::fence(&config).await;
            match output.exit() {
                Exit::Done => show(json, &output, || output.text.clone()),
                exit => return Err((exit, output.text)),
            }
            Exit::Done.into()
        }
        CliCommand::Prestart(args) => {
            let report = prestart::prestart(&config, args.dry_run).await;
            if json || report.exit() == Exit::Done {
                show(json, &report, || report.text());
            } else {
                print_stderr(&report.text());
            }
            report.exit().into()
        }
        CliCommand::Prestop => print_result(json, prestop::prestop(&config).await),
        CliCommand::Preremove => print_result(json, preremove::preremove(&config)),
        CliCommand::Leave => print_done(json, &leave::leave(&config).await?),
        CliCommand::Rotate(args) => {
            let say = |text: &str| {
                if !json {
                    let _ = Screen::default().show(text);
                }
            };
            print_done(json, &init::rotate::rotate(&args, config, &cli.config, &say).await?)
        }
        CliCommand::Unfence => print_result(json, fence::unfence(&config)),
        CliCommand::Bootstrap => print_done(json, &bootstrap::bootstrap(&config).await?),
        CliCommand::Remove(args) => print_done(json, &remove::remove(&config, &args.names).await?),
        CliCommand::Handover => promote_command(&config, json, &PromoteArgs::for_best_candidate(), true).await?,
        CliCommand::Rejoin(args) => print_result(json, rejoin::rejoin(&config, &args).await),
        CliCommand::Init(_) | CliCommand::Route | CliCommand::Documents(_) => {
            unreachable!("handled before the full configuration is loaded")
        }
    })
}

async fn route(config: config::Router) -> ExitCode {
    serve(&config.log, [&config.cluster, &config.name], crate::route::run(config.clone())).await
}

/// Returns the cluster and host names for the log.
fn names(config: &Config) -> [&str; 2] {
    [&config.cluster, &config.name]
}

/// Starts logging, then runs `service` to completion. Futures are lazy, so it cannot log too early.
async fn serve(log: &Log, [cluster, name]: [&str; 2], service: impl Future<Output = ExitMessage>) -> ExitCode {
    let log = crate::agent::log::start(LevelFilter::from_level(log.level), cluster, name);
    let (exit, text) = service.await;
    if !text.is_empty() {
        tracing::error!(event = "ended", code = exit.code(), "{text}");
    }
    log.settle();
    exit.into()
}

fn show(json: bool, value: &impl Serialize, text: impl FnOnce() -> String) {
    // Ignore a closed pipe (`| head`).
    let _ = Screen::default().show(&if json { to_json(value) } else { hint::on_own_line(&text()) });
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).map_or_else(
        |error| {
            print_stderr(&format!("cannot serialize the result as JSON: {error}"));
            String::new()
        },
        |json| json + "\n",
    )
}

/// Prints a text result: to stdout on success, otherwise to stderr.
fn print_result(json: bool, (exit, text): ExitMessage) -> ExitCode {
    if exit == Exit::Done { print_done(json, &text) } else { fail((exit, text)) }
}

fn print_done(json: bool, text: &str) -> ExitCode {
    show(json, &serde_json::json!({ "done": text.trim_end() }), || text.to_owned());
    Exit::Done.into()
}

fn fail((exit, text): ExitMessage) -> ExitCode {
    print_stderr(&text);
    exit.into()
}

async fn init_command(cli: &Cli, args: &InitArgs) -> Result<ExitCode, ExitMessage> {
    let progress = |text: &str| {
        if !cli.json {
            let _ = Screen::default().show(text);
        }
    };
    let outcome = init::init(args, &cli.config, &progress).await?;
    show(cli.json, &outcome, || outcome.text());
    Ok(outcome.exit().into())
}

async fn status_command(config: &Config, json: bool, watch: bool) -> Result<ExitCode, ExitMessage> {
    let mut tree = loop {
        let (exit, text) = match session::open(config).await {
            Ok(tree) => break tree,
            Err(failure) => failure,
        };
        let text = match config.names_server() {
            true => format!("{text}\n{}", session::describe_lease(config)),
            false => text,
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
    show(json, &records, || status::history_text(&records));
    Ok(Exit::Done.into())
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
        show(json, &plan, || plan.text());
        return Ok(if plan.refused.is_some() { Exit::Refused } else { Exit::Done }.into());
    }
    if plan.refused.is_some() {
        return Err((Exit::Refused, plan.text()));
    }
    if plan.forced {
        // Show the operator the risks before acting.
        print_stderr(&plan.text());
    }
    let (exit, mut text) =
        promote::promote(&mut tree, &plan, args.timeout, promote::asked_by(config, handover.then_some("handover")))
            .await;
    if exit != Exit::Done {
        return Err((exit, text));
    }
    #[derive(Serialize)]
    struct SwitchoverResult<'a> {
        from: &'a Option<String>,
        to: &'a Option<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<side_effects::Warning>,
    }
    text.extend(plan.warnings.iter().map(ToString::to_string));
    show(json, &SwitchoverResult { from: &plan.from, to: &plan.to, warnings: plan.warnings }, || text);
    Ok(exit.into())
}

/// ZooKeeper fixtures for the subcommands' tests.
#[cfg(test)]
mod made_up {
    use crate::model::snapshot::{ClusterSnapshot, Node, Versioned};
    use crate::model::time::{Moment, Wall};

    pub(super) fn seen<T>(record: T) -> Versioned<T> {
        Versioned { record, version: 0, owner: 0, created: 1, first_seen: Moment(0) }
    }

    pub(super) fn at(second: u32) -> Wall {
        Wall(format!("2026-11-30T10:00:{second:02}.000Z"))
    }

    /// db2 has just replaced db1, whose agent reports `reason`. Both published at second 10 and have 3 transactions to
    /// apply.
    pub(super) fn switched(reason: &str) -> ClusterSnapshot {
        let up_to = |last: u64| format!("00000000-0000-0000-0000-000000000001:1-{last}");
        let member = |state: &str| serde_json::json!({"address": "10.0.0.1:3306", "server_uuid": "u", "state": state});
        let topology = serde_json::json!({
            "format": 1, "cluster": "c", "epoch": 2, "primary": "db2", "since": at(10), "reason": "switchover",
            "members": {"db1": member("NA"), "db2": member("READ_WRITE")}, "last_writer": "db2",
            "durability": {"mode": "async", "sync_replicas": 1},
        });
        let agent = |name: &str, reason: &str| {
            let json = serde_json::json!({
                "name": name, "address": "10.0.0.1:3306", "boot_id": "b", "instance": "i", "agent_version": "0", "at": at(10),
                "priority": 100, "role": "replica", "row": "ChangeSource",
                "reason": reason, "detail": "changing the source to db2",
                "server": {"server_uuid": name, "server_id": 1, "version": "9.7.0", "healthy": true, "writable": false,
                           "executed": up_to(6), "retrieved": up_to(9)},
            });
            (name.to_owned(), seen(serde_json::from_value(json).unwrap()))
        };
        ClusterSnapshot {
            topology: Node::Present(seen(serde_json::from_value(topology).unwrap())),
            agents: [agent("db1", reason), agent("db2", "primary")].into(),
            complete: true,
            ..ClusterSnapshot::default()
        }
    }
}
