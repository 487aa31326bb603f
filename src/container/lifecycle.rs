//! `container lifecycle`: sets this member up, and then follows the secret. It runs for as long as the container does.

use std::time::Duration;

use tokio::time::sleep;

use super::apply::{Executor, StepError};
use super::log::log;
use super::observe::{self, observe};
use super::plan::{self, Decision, Input, Progress, Step};
use super::state::Phase;
use super::volume;
use crate::config::Config;
use crate::operations::session::{self, Tree};
use crate::store;
use mysql_ha_core::model::lifecycle::{Lifecycle, LifecycleStage};
use mysql_ha_core::model::message::Message;

/// The pause between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step that has succeeded.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);

/// The two things that a member attends to. Neither waits for the other: a join may need the new passwords.
#[derive(Clone, Copy)]
enum Concern {
    Setup,
    Passwords,
}

/// What was last said about a concern.
#[derive(Default)]
struct Report {
    latest: Option<Lifecycle>,
    /// While this step is repeated, its error stays in the report.
    failed_step: Option<Step>,
}

struct Controller {
    tree: Option<Tree>,
    progress: Progress,
    setup: Report,
    passwords: Report,
}

/// Never returns. A round that fails is logged and repeated.
pub(crate) async fn run() -> ! {
    let mut controller = Controller {
        tree: None,
        progress: Progress::Starting,
        setup: Report::default(),
        passwords: Report::default(),
    };

    let mut last_error = None;
    loop {
        let result = controller.round().await;
        if let Err(error) = &result
            && last_error.as_ref() != Some(error)
        {
            log(error);
        }

        sleep(if result == Ok(true) { SHORT_INTERVAL } else { INTERVAL }).await;
        last_error = result.err();
    }
}

impl Controller {
    /// Takes at most one step for each concern. Returns whether one has succeeded.
    async fn round(&mut self) -> Result<bool, Message> {
        let config = &observe::config()?;
        let tree = self.connect(config).await?;

        // `restore` controls the server, which may look empty or lose the exporter's account.
        if store::has_restore_state(&config.state_dir)? || tree.now().restore_of(&config.name).is_some() {
            self.progress = Progress::Joined;
            self.report(config, Concern::Setup, LifecycleStage::Running, Message::default());
            return Ok(false);
        }

        let Some(_lock) = volume::try_lock()? else {
            if volume::observe(config)?.phase() == Phase::Loading {
                self.report(
                    config,
                    Concern::Setup,
                    LifecycleStage::Loading,
                    "loading the dump".into(),
                );
            }
            return Ok(false);
        };

        let mut input = observe(config, &tree, self.progress).await?;
        let decision = plan::set_up(&input);
        if self.apply(config, &input, Concern::Setup, &decision).await {
            return Ok(true);
        }

        // A failed step may have taken long, and changed much.
        if decision.step.is_some() {
            input = observe(config, &tree, self.progress).await?;
        }
        let decision = plan::change_passwords(&input);
        Ok(self.apply(config, &input, Concern::Passwords, &decision).await)
    }

    async fn connect(&mut self, config: &Config) -> Result<Tree, Message> {
        let tree = match self.tree.take().filter(|tree| tree.now().is_usable()) {
            Some(tree) => tree,
            None => session::open_as_is(config).await.map_err(|error| error.message)?,
        };
        Ok(self.tree.insert(tree).clone())
    }

    /// Reports the decision, and carries it out. Returns whether a step has succeeded.
    async fn apply(&mut self, config: &Config, input: &Input, concern: Concern, decision: &Decision) -> bool {
        let failed_step = self.report_of(concern).failed_step.take();
        let is_retry = failed_step.is_some() && failed_step == decision.step;
        if !is_retry {
            self.report(config, concern, decision.stage, decision.detail.clone());
        }
        let Some(step) = &decision.step else {
            return false;
        };

        let result = Executor { config, input }.run(step).await;
        self.progress = match (step, &result) {
            (Step::Bootstrap { .. } | Step::Clone | Step::Init, Ok(())) => Progress::Joined,
            (Step::Clone, Err(_)) => Progress::JoinFailed,
            (Step::Finish, _) => Progress::Done,
            (Step::Provision, _) => Progress::Starting,
            _ => self.progress,
        };

        if matches!(step, Step::ReplacePasswords | Step::Rotate) {
            // The session has logged in with the old password.
            self.tree = None;
        }

        let is_being_set_up = matches!(decision.stage, LifecycleStage::Forming | LifecycleStage::Joining);
        let (stage, why) = match result {
            Ok(()) => return true,
            Err(StepError::Refused(why)) if is_being_set_up => (LifecycleStage::Blocked, why),
            Err(StepError::Refused(why) | StepError::Failed(why)) => (decision.stage, why),
        };
        self.report(config, concern, stage, why.context(decision.detail.text()));
        self.report_of(concern).failed_step = Some(step.clone());
        false
    }

    fn report_of(&mut self, concern: Concern) -> &mut Report {
        match concern {
            Concern::Setup => &mut self.setup,
            Concern::Passwords => &mut self.passwords,
        }
    }

    /// Logs what is new about a concern, and tells the agent.
    fn report(&mut self, config: &Config, concern: Concern, stage: LifecycleStage, detail: Message) {
        let next = Lifecycle { stage, detail };
        let previous = self.report_of(concern).latest.replace(next.clone());

        if previous.as_ref() != Some(&next) && !next.detail.is_empty() {
            log(&next.detail);
        }
        let was_pending = previous.is_some_and(|previous| previous.stage == LifecycleStage::PasswordPending);
        if matches!(concern, Concern::Passwords) && was_pending && stage == LifecycleStage::Running {
            log(format!("{} uses the passwords of the secret", config.name));
        }

        self.publish(config);
    }

    /// Writes the report that `status` shows. The setup comes before the passwords.
    fn publish(&self, config: &Config) {
        let running = Lifecycle {
            stage: LifecycleStage::Running,
            detail: Message::default(),
        };
        let mut reports = self.setup.latest.iter().chain(&self.passwords.latest);
        let report = reports.find(|report| report.stage != running.stage).unwrap_or(&running);

        let file = store::lifecycle(config);
        if file.read().as_ref() != Some(report)
            && let Err(error) = file.write(report)
        {
            log(error);
        }
    }
}
