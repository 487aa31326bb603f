//! `init`: sets up this host (`docs/reference/init.md`).
//!
//! `settings` builds the configuration, `observe` inspects the host, `plan` decides and `apply` executes. Nothing
//! changes before the whole plan is known. `verdict` then waits for the member to join.

pub(crate) mod apply;
pub(crate) mod authority;
mod backup;
mod kubernetes;
pub(crate) mod layout;
pub(crate) mod observe;
mod options;
mod plan;
pub(crate) mod repair;
pub(crate) mod settings;
mod verdict;

use std::net::IpAddr;
use std::path::Path;

use serde::Serialize;
use tokio::time::{Instant, sleep};

pub(crate) use self::kubernetes::node_zone;
use self::observe::{LOCK_WAIT, unreachable};
pub(crate) use self::options::Options;
use self::plan::{Account, Input, Plan, Role, Tls};
use self::settings::Draft;
use self::verdict::{POLL, SETTLE_TIMEOUT};
use crate::check::report::Report;
use crate::config::{self, Config, HostPort};
use crate::local_server::directories::{private_directories, trusted_directories};
use crate::local_server::mysqld;
use crate::mysql::admin::provision::Server;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target};
use crate::operations::{Reporter, session};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::Session;

/// The result; the JSON form of `init --json`.
#[derive(Serialize)]
pub(crate) struct Outcome {
    /// Whether anything was changed, or would be without `--dry-run`.
    pub changed: bool,
    role: Role,
    steps: Vec<String>,
    /// `None` in a dry run.
    pub check: Option<Report>,
    /// Why this host is not set up, although no step failed.
    pub unfinished: Option<Message>,
    /// What is left for the operator.
    pub next: Vec<String>,
}

impl Outcome {
    pub(crate) fn exit(&self) -> Exit {
        if self.unfinished.is_some() {
            Exit::No
        } else {
            Exit::Done
        }
    }
}

/// Sets up the host for the configuration file at `path`. `reporter` gets the plan before it is executed.
///
/// # Errors
/// Exit code 1 if a step fails. With any other code, nothing was changed.
pub(crate) async fn init(args: &Options, path: &Path, reporter: &dyn Reporter) -> Result<Outcome, SubcommandError> {
    let path = &std::path::absolute(path).map_err(|error| usage(error.to_string()))?;
    let replicas = &args.replicas;
    let names = replicas
        .iter()
        .map(|entry| observe::name_and_host(entry).0.to_owned())
        .collect();
    let args = &Options {
        replicas: names,
        ..args.clone()
    };
    let secrets = match &args.join {
        Some(file) => observe::secrets(file).map(Some),
        None => observe::settings(&settings::secrets_path(path)),
    };
    let (mut existing, mut secrets) = (observe::settings(path).map_err(usage)?, secrets.map_err(usage)?);
    let (mut previous, mut copied) = (config::load(path).ok(), Vec::new());
    // A copy of a whole machine has the configuration and the secrets of its origin.
    if let Some(Err(refusal)) = previous.as_ref().map(session::check_not_a_copy) {
        if !(args.clone && args.join.is_some() || args.bootstrap && args.cluster.is_some()) {
            return Err(refusal);
        }
        (existing, previous, secrets) = (None, None, secrets.filter(|_| args.join.is_some()));
        copied = ["secrets", "secrets.new", "ca.pem"]
            .map(|extension| path.with_extension(extension))
            .into();
        copied.push(path.clone());
        copied.retain(|file| file.exists() && args.join.as_ref().is_none_or(|join| !is_same_file(file, join)));
    }
    let is_corrected = match (&mut existing, &previous) {
        (Some(settings), Some(previous)) if observe::is_provisional(previous, path) => {
            settings.correct(args, path, secrets.as_ref()).map_err(usage)?
        }
        _ => false,
    };
    let share = args.share.as_deref().map(observe::secrets).transpose().map_err(usage)?;
    let mut draft = Draft::new(args, path, existing, secrets, share).map_err(usage)?;
    draft.exists &= !is_corrected;
    if let Some(previous) = previous.filter(|_| draft.exists && !args.dry_run && !args.restore) {
        apply::await_rejoin(&previous, reporter).await;
    }
    let Local {
        config,
        target,
        mut admin,
        mut server,
        pid,
        unit,
    } = inspect(args, path, &mut draft).await?;
    observe::resolve(replicas, &config, &server, !draft.exists)
        .await
        .map_err(usage)?;
    private_directories(&config)?;
    let mut tree = session::open(&config).await?;
    let cluster = tree.now();
    session::check_not_restoring(&cluster, &config.name)?;
    if let Session::Connected { granted, .. } = cluster.session {
        config.timing(granted).check().map_err(usage)?;
    }
    if tree.denies_writes().await == Some(true) {
        return Err(refused(
            Message::new(format!(
                "the cluster '{}' already exists in ZooKeeper, with another password",
                config.cluster
            ))
            .with_hint(
                "to join it, use --join with its current secrets file, which must have the \
                 zookeeper.auth.password of a member's agent.yaml",
            )
            .with_hint("for a new cluster, choose another name"),
        ));
    }
    if tree.writer.root_is_closed().await {
        let (root, name) = (&config.zookeeper.root, &config.cluster);
        let message = Message::new(format!(
            "cannot create {root}/{name} in ZooKeeper: {root} belongs to another ZooKeeper password"
        ))
        .with_hint(
            "copy zookeeper.auth.password from another cluster's agent.yaml into a file on each host, and add \
             --set zookeeper.auth.password_file=FILE",
        )
        .with_hint(format!(
            "or add --set zookeeper.root={root}-{name}; 'status --all' lists only one root"
        ));
        return Err(SubcommandError::new(Exit::Refused, message));
    }

    let host = backup::Host {
        args,
        config: &config,
        has_config: draft.exists,
        server: &server,
        cluster: &cluster,
    };
    let mut backup = host.backup(&mut admin).await?;
    let restored = server.clone();
    match &mut backup {
        Some(backup) => {
            backup.files.extend(copied);
            server = backup.cleaned(server);
        }
        None => trusted_directories(&config)?,
    }

    let primary = plan::primary(&cluster, &config.name);
    let ca = draft.authority.as_ref().map(|ca| ca.certificate.as_str());
    let donor = args
        .from
        .as_ref()
        .and_then(|from| cluster.agents.get(from))
        .map(|node| &node.record);
    let login_error = match primary.filter(|_| draft.secrets.is_none()) {
        Some(primary) => observe::logins(&config, primary, donor, ca).await.err(),
        None => None,
    };
    // A replica may not have applied the accounts yet.
    let is_member = cluster
        .topology
        .record()
        .is_some_and(|topology| topology.members.contains_key(&config.name));
    let may_arrive =
        args.join.is_some() && !is_member && primary.is_some() && login_error.is_none() && !server.sources.is_empty();
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let accounts = loop {
        let accounts = observe::accounts(&config, &server, &plan::accounts(args, &config))
            .await
            .map_err(unreachable)?;
        if !may_arrive || accounts.get(&config.mysql.user) == Some(&Account::Ready) || Instant::now() > deadline {
            break accounts;
        }
        sleep(POLL).await;
        server = observe::server(&mut admin).await?;
    };
    let repairer = repair::Repairer {
        config: &config,
        admin: target,
    };
    let repairs = if is_member && backup.is_none() {
        repairer.find(&cluster).await
    } else {
        Ok(Vec::new())
    };
    let systemd = match unit.clone() {
        Some(unit) => Some(observe::systemd(unit, path).await),
        None => None,
    };
    let input = Input {
        args,
        config: &config,
        path,
        agent_yaml: draft.agent_yaml(),
        secrets: draft.secrets.clone(),
        is_corrected,
        tls: tls(&draft, &config, &server).map_err(|error| usage(format!("cannot issue a certificate: {error}")))?,
        server: &server,
        backup: backup.as_ref().map(|backup| (backup, &restored)),
        accounts,
        broken: repairs.map(|all| all.into_iter().map(|repair| repair.user).collect()),
        cluster: &cluster,
        login_error,
        defaults_file: pid.and_then(observe::defaults_file),
        systemd,
        read: &|path| read_file(path).filter(|_| !backup.iter().any(|it| it.files.iter().any(|file| file == path))),
    };
    let mut plan = plan::plan(&input).map_err(refused)?;
    if plan.role == Role::New
        && args.clone
        && let Some(donor) = donor.or(primary)
    {
        let cleared = observe::clone(&input, &repairer.admin, donor, ca)
            .await
            .map_err(refused)?;
        cleared.accepted_losses().inspect(|losses| reporter.note(losses));
    }
    reporter.step(&describe(&config, &server, &plan));

    let (mut check, mut unfinished) = (None, None);
    if !args.dry_run {
        let mut executor = apply::Executor {
            config: &config,
            admin,
            repairer: &repairer,
            tree: &mut tree,
            unit: unit.as_deref(),
            reporter,
        };
        for (number, step) in (1..).zip(&plan.steps) {
            executor.run(&step.action).await.map_err(|why| {
                let message = why
                    .context(format!("step {number} failed ({})", step.text))
                    .with_hint("fix this and repeat the command, which skips the steps that are done");
                SubcommandError::new(Exit::No, message)
            })?;
        }
        let (report, problem) = verdict::wait(&config, path, &tree, &plan).await;
        if problem.is_some() && plan.has_agent {
            plan.next = vec!["Fix this, and repeat the command. It skips the steps that are done.".to_owned()];
        }
        (check, unfinished) = (Some(report), problem);
    }
    let steps: Vec<String> = plan.steps.into_iter().map(|step| step.text).collect();
    Ok(Outcome {
        changed: !steps.is_empty(),
        role: plan.role,
        steps,
        check,
        unfinished,
        next: plan.next,
    })
}

/// Returns whether the configuration at `path` is still the package's example. Does not consume a pipe.
pub(crate) fn is_pending(path: &Path) -> bool {
    path.is_file() && observe::settings(path).is_ok_and(|file| file.is_some_and(|settings| settings.is_example()))
}

/// A file that cannot be read counts as empty, so that it is never replaced. So does a FIFO, a device or a huge file,
/// which the mysql user may have put in the data directory.
fn read_file(path: &Path) -> Option<String> {
    path.symlink_metadata().ok()?;
    let is_plain = path.metadata().is_ok_and(|file| file.is_file() && file.len() < 1 << 20);
    Some(if is_plain {
        std::fs::read_to_string(path).unwrap_or_default()
    } else {
        String::new()
    })
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().ok() == other.canonicalize().ok()
}

/// The local server, and the configuration for it.
struct Local {
    config: Config,
    /// The administrator's account.
    target: Target,
    admin: Connection,
    server: Server,
    pid: Option<i32>,
    /// mysqld's systemd unit.
    unit: Option<String>,
}

/// Logs in as the administrator, and completes a new configuration with what the server reports.
async fn inspect(args: &Options, path: &Path, draft: &mut Draft) -> Result<Local, SubcommandError> {
    let login = observe::login(args.defaults_file.as_deref()).map_err(usage)?;
    let settings = &mut draft.settings;
    let mut config = if draft.exists {
        config::load(path).map_err(usage)?
    } else {
        if let Some(socket) = login.get("socket").filter(|_| settings.text("mysql.host").is_none()) {
            settings.fill("mysql.socket", socket.as_str());
        }
        // Validate the options before contacting the server, which decides these two keys.
        let mut incomplete = settings.clone();
        incomplete.fill("mysql.advertise", "localhost:3306");
        incomplete.fill("mysql.replication.user", "repl");
        incomplete.config().map_err(usage)?
    };
    let target = observe::administrator(&config, &login);
    let mut admin = Connection::open_waiting(&target, STATEMENT_TIMEOUT, LOCK_WAIT)
        .await
        .map_err(|error| match error {
            MysqlError::Refused { .. } if !draft.exists => SubcommandError::new(
                Exit::MysqlUnreachable,
                error
                    .message()
                    .with_hint("for another socket, add --set mysql.socket=PATH"),
            ),
            error => unreachable(error),
        })?;
    let server = observe::server(&mut admin).await?;
    observe::filters(&config, target.clone()).await.map_err(refused)?;
    let pid = mysqld::find_process(&config)
        .and_then(Result::ok)
        .map(|mysqld| mysqld.pid());
    let unit = match (config.mysql.service_unit.clone(), pid) {
        (None, Some(pid)) => observe::unit_of(pid).await,
        (unit, _) => unit,
    };
    if !draft.exists {
        settings.fill("name", config.name.as_str());
        settings.fill("mysql.replication.user", settings::replication_user(&config.name));
        settings.fill("mysql.advertise", address(&server).to_string());
        if let Some(socket) = &config.mysql.socket {
            settings.fill("mysql.socket", socket.display().to_string());
        }
        if let Some(unit) = &unit {
            settings.fill("mysql.service_unit", unit.as_str());
        }
        if let Some(instance) = layout::instance(path) {
            settings.fill("state_dir", config.state_dir.join(instance).display().to_string());
        }
        config = settings.config().map_err(usage)?;
    }
    Ok(Local {
        config,
        target,
        admin,
        server,
        pid,
        unit,
    })
}

/// Returns the address at which the other hosts most likely reach the server.
fn address(server: &Server) -> HostPort {
    let is_specific = |ip: IpAddr| !ip.is_unspecified() && !ip.is_loopback();
    let host = match ["report_host", "bind_address"].map(|name| server.variable(name)) {
        ["", bound] if bound.parse().is_ok_and(is_specific) => bound.to_owned(),
        ["", _] => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        [reported, _] => reported.to_owned(),
    };
    // The port is 0 with `skip_networking`, which the plan reports.
    HostPort {
        host,
        port: server
            .variable("port")
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .unwrap_or(3306),
    }
}

fn tls(draft: &Draft, config: &Config, server: &Server) -> Result<Option<Tls>, rcgen::Error> {
    let Some(ca) = &draft.authority else { return Ok(None) };
    let current = Path::new(server.variable("datadir")).join(&server.certificate);
    Ok(Some(Tls {
        ca: ca.certificate.clone(),
        identity: authority::issue(ca, &config.mysql)?,
        has_certificate: current.is_file() && !authority::is_auto_generated(&current),
    }))
}

fn describe(config: &Config, server: &Server, plan: &Plan) -> String {
    let role = match plan.role {
        Role::Primary => "will be the primary of",
        Role::Replica => "is a replica, and will join",
        Role::New => "will be a new replica in",
        Role::Member => "is a member of",
    };
    let (name, version, address) = (&config.name, server.variable("version"), &config.mysql.advertise);
    let steps: String = (1..)
        .zip(&plan.steps)
        .map(|(number, step)| format!("{number:>4}. {}\n", step.text))
        .collect();
    let steps = if steps.is_empty() {
        "Nothing to change.\n".to_owned()
    } else {
        format!("Plan:\n{steps}")
    };
    format!(
        "{name} (MySQL {version} at {address}) {role} the cluster '{}'.\n\n{steps}",
        config.cluster
    )
}
