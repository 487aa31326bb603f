//! Simulates `hooks.pre_promote`, as `src/agent/hooks.rs` runs it.

use mysql_ha_agent::model::server::HookRun;

use super::world::World;

/// A host's `pre_promote` hook.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hook {
    /// How long it runs, in milliseconds.
    pub(crate) takes: u64,
    pub(crate) vetoes: bool,
}

impl World {
    /// Starts the hook. The result of a run that it supersedes is ignored.
    pub(crate) fn ask_hook(&mut self, i: usize, occasion: String) {
        let hook = self.hosts[i].hook.expect("only a configured hook is run");
        self.log(i, format!("pre_promote starts for {occasion}"));
        self.agents[i].server.asked = Some(HookRun { occasion, at: self.now(i), answer: None });
        self.agents[i].hook_exits = Some(self.t + hook.takes);
    }

    /// Delivers the hook's result when it exits.
    pub(crate) fn poll_hook(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let agent = &mut self.agents[i];
        if agent.hook_exits.take_if(|at| *at <= t).is_none() {
            return;
        }
        let vetoes = self.hosts[i].hook.is_some_and(|hook| hook.vetoes);
        let answer = if vetoes { Err("exit code 1".to_owned()) } else { Ok(()) };
        agent.server.asked.as_mut().unwrap().answer = Some((answer, now));
        agent.dirty = true;
        self.log(i, format!("pre_promote {}", if vetoes { "vetoes" } else { "succeeds" }));
    }
}
