//! Runs `hooks.fenced` after the guard fences, since the agent is usually down. If it is up, both run the hook.

use std::time::Duration;

use crate::config::Config;
use crate::config::sections::{CommandLine, Hooks};
use crate::core::hooks::events::{Call, Event};
use crate::host::programs::hook::Hook;
use crate::model::reason::Reason;

#[derive(Debug)]
pub(super) struct FencedHook {
    command: Option<CommandLine>,
    limit: Duration,
    cluster: String,
    name: String,
    secret_variables: Vec<String>,
    running: Option<tokio::task::JoinHandle<()>>,
}

impl FencedHook {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            command: config.hooks.fenced.clone(),
            limit: config.hooks.timeout,
            cluster: config.cluster.clone(),
            name: config.name.clone(),
            secret_variables: config.secret_variables(),
            running: None,
        }
    }

    /// Updates the command and timeout. A running hook is not affected.
    pub(super) fn configure(&mut self, hooks: &Hooks) {
        self.command.clone_from(&hooks.fenced);
        self.limit = hooks.timeout;
    }

    /// Starts the hook in the background unless it is running. A fence may repeat many times per second.
    pub(super) fn start(&mut self, reason: Reason) {
        let Some(CommandLine(argv)) = self.command.clone() else { return };
        if self.running.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        let environment = Call::without_topology(Event::Fenced, reason).environment(&self.cluster, &self.name).to_vec();
        let (secret_variables, limit) = (self.secret_variables.clone(), self.limit);
        self.running = Some(tokio::spawn(async move {
            // `run` logs the result.
            let _ = Hook {
                name: Event::Fenced.name(),
                argv: &argv,
                environment,
                secret_variables: &secret_variables,
                limit,
            }
            .run()
            .await;
        }));
    }
}
