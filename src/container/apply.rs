//! Executes the steps of the plan.

use std::fs::File;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

use super::accounts::{self, CREATE_EXPORTER, DROP_MARKER, MAKE_READ_ONLY, Root, root_target};
use super::files::{self, AGENT_YAML, INIT_FILE, SECRETS};
use super::log::{Quiet, log};
use super::passwords::{self, Password};
use super::plan::{Input, Step};
use super::state::{Failure, Phase, State};
use super::{environment, initial_data, volume};
use crate::config::Config;
use crate::init::observe::{in_memory, path_of};
use crate::local_server::mysqld;
use crate::mysql::admin::provision::replication_account;
use crate::mysql::connection::dialect::Version;
use crate::operations::{rejoin, session};
use crate::os::files::lease_file::LeaseFile;
use crate::os::files::presence;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::{init, rotate};
use mysql_ha_core::model::message::Message;

/// Chooses a random id above the default, which is 1.
const SET_SERVER_ID: &str = "SET PERSIST server_id=CRC32(@@server_uuid) DIV 2 + 2";

/// Why a step has not succeeded. It is tried again in either case.
pub(super) enum StepError {
    Failed(Message),
    /// A safety rule stands in the way.
    Refused(Message),
}

impl From<Message> for StepError {
    fn from(why: Message) -> Self {
        Self::Failed(why)
    }
}

impl From<SubcommandError> for StepError {
    /// Only a refusal keeps its hints. The others advise an operator to repeat the command.
    fn from(error: SubcommandError) -> Self {
        if error.exit == Exit::Refused {
            Self::Refused(error.message)
        } else {
            Self::Failed(error.message.text().trim_end().into())
        }
    }
}

impl StepError {
    /// For a subcommand that the operator should not run, even if it is refused.
    fn without_hints(self) -> Self {
        let (Self::Failed(why) | Self::Refused(why)) = self;
        Self::Failed(why.text().into())
    }
}

/// Carries out a step that was planned for `input`.
pub(super) struct Executor<'a> {
    pub config: &'a Config,
    pub input: &'a Input,
}

impl Executor<'_> {
    pub(super) async fn run(&self, step: &Step) -> Result<(), StepError> {
        match step {
            Step::Record(phase) => self.record(phase.clone())?,
            Step::Provision => self.provision().await?,
            Step::OpenCopy { with_agent } => self.open_copy(*with_agent).await?,
            Step::MakeReadOnly => self.root().await?.make_read_only().await?,
            Step::Populate => self.populate().await?,
            Step::StartAfresh(_) => self.stop_mysqld()?,
            Step::Bootstrap { from_backup } => self.bootstrap(*from_backup).await.map_err(StepError::without_hints)?,
            Step::ApplyRelayLog => self.root().await?.run("START REPLICA SQL_THREAD").await?,
            Step::FinishRestore => self.finish_restore().await?,
            Step::GiveUpCopy => self.give_up_copy().await?,
            Step::Clone => self.clone_primary().await?,
            Step::Init => self.join().await?,
            Step::CreateExporter => self.root().await?.change_on_primary(&CREATE_EXPORTER).await?,
            Step::Finish => {}
            Step::StoreRootPassword => self.store_root_password().await?,
            Step::ChangeRootPassword => self.change_root_password().await?,
            Step::ReplacePasswords => self.replace_passwords().await?,
            Step::Rotate => self.rotate().await.map_err(StepError::without_hints)?,
        }
        Ok(())
    }

    async fn root(&self) -> Result<Root, Message> {
        Root::open(self.config).await
    }

    fn record(&self, phase: Phase) -> Result<(), Message> {
        volume::save(&self.input.volume.in_phase(phase))
    }

    async fn provision(&self) -> Result<(), Message> {
        let mut root = Root::open_with(self.config, &passwords::temporary()?).await?;
        let version = Version::parse(&root.value("@@version").await?).unwrap_or(Version::OLDEST);

        // The stock image has logged the time zones.
        let mut statements = vec![SET_SERVER_ID.to_owned(), version.reset_binary_logs().to_owned()];
        if self.input.cluster.exists {
            // `init` would have to lift `super_read_only` for this, which the agent of a replaced member undoes.
            let replication = &self.config.mysql.replication;
            statements.extend(replication_account(&replication.user, replication.password.reveal()));
        }
        statements.extend(self.create_agent_and_set_passwords()?);
        root.change_unlogged(&statements).await
    }

    fn create_agent_and_set_passwords(&self) -> Result<Vec<String>, Message> {
        let agent = self.config.mysql.password.reveal();
        let mut statements = accounts::prepare_agent(self.config)?;
        statements.push(accounts::set_passwords(self.config, &Password::Root.in_use()?, agent));
        Ok(statements)
    }

    async fn open_copy(&self, with_agent: bool) -> Result<(), Message> {
        let mut root = Root::open_with(self.config, &passwords::temporary()?).await?;
        files::remove(INIT_FILE)?;

        let statements = if with_agent {
            self.create_agent_and_set_passwords()?
        } else {
            accounts::restore_root(&Password::Root.in_use()?)
        };
        root.change_unlogged(&statements).await
    }

    async fn populate(&self) -> Result<(), Message> {
        let initial_files = initial_data::list()?;
        let mut root = self.root().await?;
        root.change_unlogged(&[DROP_MARKER]).await?;

        self.record(Phase::Populating)?;
        root.allow_administrators().await?;
        if let Err(why) = initial_data::create_application(&mut root).await {
            return self
                .record_failure(root, "creating MYSQL_DATABASE or MYSQL_USER", why)
                .await;
        }
        for file in initial_files {
            if let Err(why) = initial_data::run_file(self.config, &file) {
                return self.record_failure(root, &files::name_of(&file), why).await;
            }
        }

        root.make_read_only().await?;
        self.record(Phase::Populated)
    }

    /// If mysqld has crashed instead, this fails, and the phase stays unfinished.
    async fn record_failure(&self, mut root: Root, subject: &str, why: Message) -> Result<(), Message> {
        log(why.context(subject));
        root.make_read_only().await?;
        self.record(Phase::InitialSqlFailed(Failure {
            subject: subject.to_owned(),
            version: Some(self.input.initial_version),
            executed: root.executed().await?,
        }))
    }

    /// Uses a signal, because a part of a dump may have locked root out.
    fn stop_mysqld(&self) -> Result<(), Message> {
        match mysqld::find_process(self.config) {
            Some(Ok(mysqld)) => terminate(mysqld.pid()),
            _ => Err("waiting for mysqld to exit; if it does not, restart the container".into()),
        }
    }

    async fn bootstrap(&self, from_backup: bool) -> Result<(), StepError> {
        // The names of future members do not resolve yet.
        let replicas = environment::replicas()?;
        let options = init::Options {
            bootstrap: true,
            restore: from_backup,
            replicas: replicas.iter().map(|name| format!("{name}=localhost")).collect(),
            ..init::Options::default()
        };
        self.init(options).await.map(drop)
    }

    async fn finish_restore(&self) -> Result<(), Message> {
        self.root().await?.run("SET GLOBAL event_scheduler=ON").await?;
        self.record(Phase::Ready)
    }

    async fn give_up_copy(&self) -> Result<(), Message> {
        // A clone would keep the persisted settings.
        let statements = [
            "STOP REPLICA",
            "RESET REPLICA ALL",
            "RESET PERSIST",
            MAKE_READ_ONLY,
            SET_SERVER_ID,
        ];
        self.root().await?.run_all(&statements).await?;
        self.record(Phase::Superseded)
    }

    async fn clone_primary(&self) -> Result<(), StepError> {
        let options = init::Options {
            clone: true,
            ..init::Options::default()
        };
        self.init(options).await.map(drop)
    }

    async fn join(&self) -> Result<(), StepError> {
        let dry_run = init::Options {
            dry_run: true,
            ..init::Options::default()
        };

        // A former member that has kept its volume starts with replication stopped.
        if !self.input.cluster.is_member && self.init(dry_run).await?.is_joining_replica() {
            session::check_not_a_copy(self.config)?;
            rejoin::rejoin(self.config, &rejoin::Options::default(), &Quiet).await?;
        }
        self.init(init::Options::default()).await.map(drop)
    }

    async fn init(&self, mut options: init::Options) -> Result<init::Outcome, StepError> {
        let login = self.root_option_file()?;
        options.defaults_file = Some(path_of(&login));
        let outcome = Box::pin(init::init(&options, Path::new(AGENT_YAML), &Quiet)).await?;

        // A member's problems are for its agent to report.
        match &outcome.unfinished {
            Some(why) if !self.input.cluster.is_member => Err(Message::new(why.text()).into()),
            _ => Ok(outcome),
        }
    }

    fn root_option_file(&self) -> Result<File, Message> {
        let root = root_target(self.config, &Password::Root.in_use()?);
        in_memory(&root.option_file()).map_err(|error| format!("cannot pass on root's login: {error}").into())
    }

    async fn store_root_password(&self) -> Result<(), Message> {
        // The secret may have changed again since it was observed.
        let password = Password::Root.wanted()?;
        Root::open_with(self.config, &password).await?;
        Password::Root.store(&password)
    }

    async fn change_root_password(&self) -> Result<(), Message> {
        let password = Password::Root.wanted()?;
        let statement = accounts::set_root_password(&password);
        self.root().await?.change_on_primary(&[statement]).await?;
        Password::Root.store(&password)
    }

    async fn replace_passwords(&self) -> Result<(), Message> {
        self.record_password_change(true)?;

        let root = Password::Root.wanted()?;
        let agent = Password::Agent.wanted()?;
        let statement = accounts::set_passwords(self.config, &root, &agent);
        self.root().await?.change_unlogged(&[statement]).await?;

        Password::Root.store(&root)?;
        Password::Agent.store(&agent)?;
        for password in [Password::Replication, Password::Zookeeper] {
            password.store(&password.wanted()?)?;
        }

        self.restart_agent_and_guard()?;
        self.record_password_change(false)
    }

    /// Outside a rotation, they read their passwords only when they start.
    fn restart_agent_and_guard(&self) -> Result<(), Message> {
        let config = self.config;
        let guard = presence::holder(&presence::guard_path(&config.run_dir, &config.cluster, &config.name));
        let agent = presence::holder(&LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name));

        for pid in guard.into_iter().chain(agent) {
            terminate(pid.cast_signed())?;
        }
        Ok(())
    }

    async fn rotate(&self) -> Result<(), StepError> {
        session::check_not_a_copy(self.config)?;
        let login = self.root_option_file()?;
        let options = rotate::Options {
            to: Some(SECRETS.into()),
            defaults_file: Some(path_of(&login)),
            ..rotate::Options::default()
        };

        self.record_password_change(true)?;
        Box::pin(rotate::rotate(
            &options,
            self.config.clone(),
            Path::new(AGENT_YAML),
            &Quiet,
        ))
        .await?;
        Ok(self.record_password_change(false)?)
    }

    fn record_password_change(&self, is_changing_passwords: bool) -> Result<(), Message> {
        let volume = &self.input.volume;
        volume::save(&State {
            is_changing_passwords,
            ..volume.in_phase(volume.phase())
        })
    }
}

fn terminate(pid: i32) -> Result<(), Message> {
    let Some(process) = Pid::from_raw(pid) else {
        return Ok(());
    };
    kill_process(process, Signal::TERM).map_err(|error| format!("cannot stop process {pid}: {error}").into())
}
