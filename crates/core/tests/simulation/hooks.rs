//! Simulates the hooks that the controller waits for, as `src/agent/effects/hooks.rs` runs them.

use mysql_ha_core::model::action::AwaitedHook;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::results::HookRun;

use super::world::World;

/// A host's hooks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hook {
    /// How long `pre_promote` runs, in milliseconds. The others take a quarter of that.
    pub(crate) takes: u64,
    /// Whether `pre_promote` and `pre_demote` fail.
    pub(crate) vetoes: bool,
}

impl World {
    /// Queues the hook.
    pub(crate) fn ask_hook(&mut self, i: usize, hook: AwaitedHook) {
        let run = HookRun {
            occasion: hook.occasion(),
            at: self.now(i),
            answer: None,
        };
        *self.agents[i].server.actions.hook_run(&hook) = Some(run.clone());
        self.agents[i].hooks.push_back((hook, run));
    }

    /// Runs one tick of the hook runner.
    pub(crate) fn poll_hook(&mut self, i: usize) {
        let Some((hook, _)) = self.agents[i].hooks.front().cloned() else {
            return;
        };
        let Hook { takes, vetoes } = self.hosts[i].hook.expect("only a configured hook is run");
        match (self.agents[i].hook_exits, &hook) {
            (Some(at), _) if self.t < at => {}
            (Some(_), AwaitedHook::SwitchoverAborted(_)) => {
                self.hosts[i].proxy_drained = None;
                self.finish_hook(i, Ok(()));
            }
            (Some(_), _) => self.finish_hook(i, if vetoes { Err("exit code 1".to_owned()) } else { Ok(()) }),
            (None, AwaitedHook::PreDemote(demotion))
                if self.hosts[i].disk.read().controller.demotion.as_ref() != Some(demotion) =>
            {
                if self.hosts[i].disk.fault.is_some_and(|(_, until)| self.t < until) {
                    self.finish_hook(i, Err("cannot persist the attempt".to_owned()));
                }
            }
            (None, _) => {
                if let AwaitedHook::PreDemote(demotion) = &hook {
                    self.hosts[i].proxy_drained = Some(demotion.epoch);
                }
                let takes = if matches!(hook, AwaitedHook::PrePromote(_)) {
                    takes
                } else {
                    takes / 4
                };
                self.agents[i].hook_exits = Some(self.t + takes);
                self.log(i, format!("hook starts: {hook:?}"));
            }
        }
    }

    /// Delivers the running hook's result, unless a later request has superseded it.
    fn finish_hook(&mut self, i: usize, answer: Result<(), String>) {
        self.log(i, format!("hook returns {answer:?}"));
        let now = self.now(i);
        let agent = &mut self.agents[i];
        let (hook, finished) = agent.hooks.pop_front().unwrap();
        if let Some(run) = agent
            .server
            .actions
            .hook_run(&hook)
            .as_mut()
            .filter(|run| **run == finished)
        {
            run.answer = Some((answer.map_err(Into::into), now));
        }
        (agent.hook_exits, agent.dirty) = (None, true);
    }

    /// Resumes the proxies after a completed switchover, as `post_promote` would. Asserts that the agent of any other
    /// drained proxy, or its next process, still has to run `switchover_aborted`.
    pub(crate) fn assert_no_proxy_is_forgotten(&mut self) {
        let published = self.topology().filter(|topology| topology.primary.is_some());
        let switched = published
            .filter(|topology| topology.reason == Reason::Switchover)
            .map(|it| it.epoch);
        for (i, host) in self.hosts.iter_mut().enumerate() {
            let Some(epoch) = host.proxy_drained else { continue };
            if switched > Some(epoch) || host.disk.lost_demotion {
                host.proxy_drained = None;
            } else {
                assert!(
                    host.disk.read().controller.demotion.is_some(),
                    "the proxy of db{} stays drained",
                    i + 1
                );
            }
        }
    }
}
