//! `init`: sets up this host (`docs/reference/init.md`).
//!
//! `existing` reads the host's files, and `settings` builds the configuration. `local` and `observe` inspect the host,
//! `plan` decides and `apply` executes. Nothing changes before the whole plan is known. `verdict` then waits for the
//! member to join.

pub(crate) mod apply;
pub(crate) mod authority;
mod backup;
pub(crate) mod ensemble;
mod existing;
pub(crate) mod layout;
mod local;
pub(crate) mod observe;
mod options;
mod plan;
pub(crate) mod repair;
pub(crate) mod settings;
mod verdict;

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::apply::Executor;
use self::existing::Setup;
use self::local::Local;
use self::observe::unreachable;
pub(crate) use self::options::Options;
use self::plan::{Account, Backup, Input, Plan, Role, Tls};
use self::settings::Draft;
use self::verdict::{POLL, SETTLE_TIMEOUT};
use crate::check::report::Report;
use crate::config::Config;
use crate::local_server::directories::{private_directories, trusted_directories};
use crate::mysql::admin::provision::Server;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree};
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};

/// The plan reads only files that are smaller than this many bytes.
const FILE_SIZE_LIMIT: u64 = 1 << 20;

/// The result of `init`, which `--json` prints as it is.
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
    /// Returns the outcome of a dry run of `plan`.
    fn of_plan(plan: &Plan) -> Self {
        Self {
            changed: !plan.steps.is_empty(),
            role: plan.role,
            steps: plan.steps.iter().map(|step| step.text.clone()).collect(),
            check: None,
            unfinished: None,
            next: plan.next.clone(),
        }
    }

    /// Returns whether the server has a channel to the primary, but is not in the topology.
    pub(crate) fn is_joining_replica(&self) -> bool {
        self.role == Role::Replica
    }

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
    // Only the DNS check needs the addresses in `--replicas NAME=ADDRESS`.
    let replica_entries = &args.replicas;
    let names = replica_entries
        .iter()
        .map(|entry| observe::name_and_host(entry).0.to_owned());
    let args = &Options {
        replicas: names.collect(),
        ..args.clone()
    };

    let mut setup = Setup::read(args, path)?;
    // An interrupted `init` may have left a rejoin or clone to the agent. Let it finish before inspecting the server.
    let may_resume = setup.draft.exists && !args.dry_run && !args.restore;
    if may_resume && let Some(previous) = &setup.previous {
        apply::await_rejoin(previous, reporter).await;
    }

    let mut local = local::inspect(args, path, &mut setup.draft).await?;
    if !setup.draft.exists {
        observe::resolve_config(&local.config).await.map_err(usage)?;
    }
    observe::resolve_replicas(replica_entries, &local.config, &local.server)
        .await
        .map_err(usage)?;
    // Only checks that no other user can have written to them.
    private_directories(&local.config)?;

    // The ensemble's CA is written only with the other files.
    let missing_ca = if settings::ensemble_ca_path(path).exists() {
        None
    } else {
        setup.draft.ensemble_ca.as_deref()
    };
    let missing_ca = observe::load_ca(missing_ca).map_err(usage)?;
    let mut session_config = local.config.clone();
    if let Some(file) = &missing_ca {
        session_config.zookeeper.trust(observe::path_of(file));
    }

    let mut tree = session::open(&session_config).await?;
    let cluster = tree.now();
    session::check_not_restoring(&cluster, &local.config.name)?;
    check_zookeeper(&local.config, &tree, &cluster).await?;

    let planner = Planner {
        args,
        path,
        setup: &setup,
        cluster: &cluster,
        reporter,
    };
    let plan = planner.plan(&mut local).await?;
    reporter.step(&describe(&local.config, &local.server, &plan));

    if args.dry_run {
        return Ok(Outcome::of_plan(&plan));
    }
    execute(&plan, local, path, &mut tree, reporter).await
}

/// Returns whether the configuration at `path` is still the package's example. Does not consume a pipe.
pub(crate) fn is_pending(path: &Path) -> bool {
    path.is_file() && observe::settings(path).is_ok_and(|file| file.is_some_and(|settings| settings.is_example()))
}

/// Checks that ZooKeeper grants a usable session timeout, and lets this host write the cluster's nodes.
async fn check_zookeeper(config: &Config, tree: &Tree, cluster: &ClusterSnapshot) -> Result<(), SubcommandError> {
    if let Session::Connected { granted, .. } = cluster.session {
        config.timing(granted).check().map_err(usage)?;
    }

    if tree.denies_writes().await == Some(true) {
        let message = Message::new(format!(
            "the cluster '{}' already exists in ZooKeeper, with another password",
            config.cluster
        ))
        .with_hint(
            "to join it, use --join with its current secrets file, which must have the \
             zookeeper.auth.password of a member's agent.yaml",
        )
        .with_hint("for a new cluster, choose another name");
        return Err(refused(message));
    }

    if tree.writer.root_is_closed().await {
        let root = &config.zookeeper.root;
        let name = &config.cluster;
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
    Ok(())
}

/// Gathers the observations that the plan depends on.
struct Planner<'a> {
    args: &'a Options,
    /// The configuration file.
    path: &'a Path,
    setup: &'a Setup,
    cluster: &'a ClusterSnapshot,
    reporter: &'a dyn Reporter,
}

impl Planner<'_> {
    /// Observes the host and returns the plan for it. Updates `local.server` to the state that the plan assumes.
    async fn plan(&self, local: &mut Local) -> Result<Plan, SubcommandError> {
        let backup = self.find_backup(local).await?;
        let restored_server = local.server.clone();
        match &backup {
            Some(backup) => local.server = backup.cleaned(restored_server.clone()),
            None => trusted_directories(&local.config)?,
        }

        let login_error = self.check_logins(&local.config).await.err();
        let awaits_replication = login_error.is_none() && self.is_joining_replica(local);
        let accounts = self.read_accounts(local, awaits_replication).await?;
        let repairs = if self.is_member(&local.config) && backup.is_none() {
            local.repairer().find(self.cluster).await
        } else {
            Ok(Vec::new())
        };

        let systemd = match local.unit.clone() {
            Some(unit) => Some(observe::systemd(unit, self.path).await),
            None => None,
        };
        let draft = &self.setup.draft;
        let tls = issue_certificate(draft, &local.config, &local.server)
            .map_err(|error| usage(format!("cannot issue a certificate: {error}")))?;

        let input = Input {
            args: self.args,
            config: &local.config,
            path: self.path,
            agent_yaml: draft.agent_yaml(),
            secrets: draft.secrets.clone(),
            is_corrected: self.setup.is_corrected,
            tls,
            ensemble_ca: draft.ensemble_ca.clone(),
            server: &local.server,
            backup: backup.as_ref().map(|backup| (backup, &restored_server)),
            accounts,
            broken: repairs.map(|repairs| repairs.into_iter().map(|repair| repair.user).collect()),
            cluster: self.cluster,
            is_agent_local: session::check_own_agent(&local.config, self.cluster).is_ok(),
            login_error,
            defaults_file: local.pid.and_then(observe::defaults_file),
            systemd,
            read: &|path| read_file(path, backup.as_ref()),
        };
        let plan = plan::plan(&input).map_err(refused)?;

        if plan.role == Role::NotYetReplicating && self.args.clone {
            self.check_clone(&input, local).await.map_err(refused)?;
        }
        Ok(plan)
    }

    /// Returns what came with a backup or with a copy of a whole machine, or `None` if there is nothing to clean up.
    async fn find_backup(&self, local: &mut Local) -> Result<Option<Backup>, SubcommandError> {
        let host = backup::Host {
            args: self.args,
            config: &local.config,
            has_config: self.setup.draft.exists,
            server: &local.server,
            cluster: self.cluster,
        };

        let mut backup = host.backup(&mut local.admin).await?;
        if let Some(backup) = &mut backup {
            backup.files.extend_from_slice(&self.setup.copied_files);
        }
        Ok(backup)
    }

    /// Tests this host's accounts on the primary and the donor, unless there is no primary or the passwords are new.
    async fn check_logins(&self, config: &Config) -> Result<(), Message> {
        if self.setup.draft.secrets.is_some() {
            return Ok(());
        }
        let Some(primary) = plan::primary(self.cluster, &config.name) else {
            return Ok(());
        };

        observe::check_logins(config, primary, self.requested_donor(), self.ca()).await
    }

    /// Returns the state of the cluster's accounts on the local server. A replica may not have applied them yet, so
    /// with `awaits_replication`, this waits up to [`SETTLE_TIMEOUT`] for the agent's account.
    async fn read_accounts(
        &self,
        local: &mut Local,
        awaits_replication: bool,
    ) -> Result<BTreeMap<String, Account>, SubcommandError> {
        let config = &local.config;
        let wanted = plan::wanted_accounts(self.args, config);
        let deadline = Instant::now() + SETTLE_TIMEOUT;

        loop {
            let accounts = observe::accounts(config, &local.server, &wanted)
                .await
                .map_err(unreachable)?;
            let has_arrived = accounts.get(&config.mysql.user) == Some(&Account::Ready);
            if !awaits_replication || has_arrived || Instant::now() > deadline {
                return Ok(accounts);
            }

            sleep(POLL).await;
            local.server = observe::server(&mut local.admin).await?;
        }
    }

    /// Checks that a clone may replace the local data, and reports what `--allow-data-loss` gives up.
    async fn check_clone(&self, input: &Input<'_>, local: &Local) -> Result<(), Message> {
        let primary = plan::primary(self.cluster, &local.config.name);
        let Some(donor) = self.requested_donor().or(primary) else {
            return Ok(());
        };

        let cleared = observe::check_clone(input, &local.admin_account, donor, self.ca()).await?;
        if let Some(losses) = cleared.accepted_losses() {
            self.reporter.note(&losses);
        }
        Ok(())
    }

    /// Returns whether the server replicates already, and is about to join a cluster that has a primary.
    fn is_joining_replica(&self, local: &Local) -> bool {
        let is_joining = self.args.join.is_some() && !self.is_member(&local.config);
        let has_primary = plan::primary(self.cluster, &local.config.name).is_some();
        is_joining && has_primary && !local.server.sources.is_empty()
    }

    fn is_member(&self, config: &Config) -> bool {
        let topology = self.cluster.topology.record();
        topology.is_some_and(|topology| topology.members.contains_key(&config.name))
    }

    /// Returns the agent that `--from` names, if it is running.
    fn requested_donor(&self) -> Option<&AgentRecord> {
        let name = self.args.from.as_ref()?;
        self.cluster.agents.get(name).map(|node| &node.record)
    }

    /// Returns the certificate of the cluster's CA, if the secrets include one.
    fn ca(&self) -> Option<&str> {
        self.setup.draft.authority.as_ref().map(|ca| ca.certificate.as_str())
    }
}

/// Reads a file for the plan. Returns `None` if it does not exist, or if it came with `backup` and will be deleted.
///
/// A file that cannot be read counts as empty, so that it is never replaced. So does a FIFO, a device or a huge file,
/// which the mysql user may have put in the data directory.
fn read_file(path: &Path, backup: Option<&Backup>) -> Option<String> {
    let will_be_deleted = backup.is_some_and(|backup| backup.files.iter().any(|file| file == path));
    if will_be_deleted || path.symlink_metadata().is_err() {
        return None;
    }

    let is_safe_to_read = path
        .metadata()
        .is_ok_and(|file| file.is_file() && file.len() < FILE_SIZE_LIMIT);
    if !is_safe_to_read {
        return Some(String::new());
    }
    Some(std::fs::read_to_string(path).unwrap_or_default())
}

/// Issues a certificate in memory, in case the plan needs one. Returns `None` if the secrets include no CA.
fn issue_certificate(draft: &Draft, config: &Config, server: &Server) -> Result<Option<Tls>, rcgen::Error> {
    let Some(ca) = &draft.authority else { return Ok(None) };

    let datadir = Path::new(server.variable("datadir"));
    let current = datadir.join(&server.certificate);
    Ok(Some(Tls {
        ca: ca.certificate.clone(),
        server_cas: authority::trusted_by_mysqld(&ca.certificate, datadir),
        identity: authority::issue_for_mysqld(ca, &config.mysql, datadir)?,
        has_certificate: current.is_file() && !authority::is_auto_generated(&current),
    }))
}

/// Renders the server's role and the numbered steps for the operator.
fn describe(config: &Config, server: &Server, plan: &Plan) -> String {
    let name = &config.name;
    let version = server.variable("version");
    let address = &config.mysql.advertise;
    let role = match plan.role {
        Role::Primary => "will be the primary of",
        Role::Replica => "is a replica, and will join",
        Role::NotYetReplicating => "will be a new replica in",
        Role::Member => "is a member of",
    };

    let steps = describe_steps(&Vec::from_iter(plan.steps.iter().map(|step| step.text.clone())));
    format!(
        "{name} (MySQL {version} at {address}) {role} the cluster '{}'.\n\n{steps}",
        config.cluster
    )
}

fn describe_steps(steps: &[String]) -> String {
    if steps.is_empty() {
        return "Nothing to change.\n".to_owned();
    }

    let lines: String = (1..)
        .zip(steps)
        .map(|(number, step)| format!("{number:>4}. {step}\n"))
        .collect();
    format!("Plan:\n{lines}")
}

/// Runs the steps in order, and then waits for the member to join. Stops at the first step that fails.
async fn execute(
    plan: &Plan,
    local: Local,
    path: &Path,
    tree: &mut Tree,
    reporter: &dyn Reporter,
) -> Result<Outcome, SubcommandError> {
    let config = &local.config;
    let repairer = repair::Repairer {
        config,
        admin: local.admin_account,
    };
    let mut executor = Executor {
        config,
        admin: local.admin,
        server_uuid: local.server.variable("server_uuid"),
        repairer: &repairer,
        tree,
        unit: local.unit.as_deref(),
        reporter,
    };

    for (number, step) in (1..).zip(&plan.steps) {
        if let Err(why) = executor.run(&step.action).await {
            let message = why
                .context(format!("step {number} failed ({})", step.text))
                .with_hint("fix this and repeat the command, which skips the steps that are done");
            return Err(SubcommandError::new(Exit::No, message));
        }
    }

    let verdict = verdict::wait(config, path, tree, plan).await;
    let mut outcome = Outcome {
        check: Some(verdict.report),
        unfinished: verdict.problem,
        ..Outcome::of_plan(plan)
    };
    if outcome.unfinished.is_some() && plan.has_agent {
        outcome.next = vec!["Fix this, and repeat the command. It skips the steps that are done.".to_owned()];
    }
    Ok(outcome)
}
