//! Runs hooks (`hooks.*`) one at a time, in event order. [`mysql_ha_core::hooks::events`] decides which to run.
//!
//! One task watches the control loop, and another runs the programs. Only the controller's rules wait for a result
//! ([`AwaitedHook`]).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::agent::shared::{ServerCell, Shared, now};
use crate::config::Config;
use crate::config::sections::{CommandLine, Hooks};
use crate::os::clock;
use crate::os::programs::hook::Hook;
use mysql_ha_core::context::Context;
use mysql_ha_core::hooks::events::{Call, Event, HookTracker, UNFINISHED};
use mysql_ha_core::model::action::{AwaitedHook, Op, Path, Purpose, Record, Write};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Incident, Mode};
use mysql_ha_core::model::results::HookRun;
use mysql_ha_core::report::health_checks::LoopSnapshot;

/// A request from another task.
#[derive(Debug)]
pub enum HookRequest {
    /// Run a hook and record its result.
    Ask(AwaitedHook, HookRun),
    /// A fence made the server read-only, contained it or killed it.
    Fenced(Reason),
}

const QUEUE_CAPACITY: usize = 32;

/// How long a hook waits for its attempt to be persisted.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(1);

/// A queued hook.
struct Job {
    call: Call,
    /// `None` if the controller does not wait for the result.
    awaited: Option<AwaitedRun>,
}

/// The controller's request for a hook, as it was recorded by [`ask`].
struct AwaitedRun {
    hook: AwaitedHook,
    run: HookRun,
}

/// Returns the command that is configured for `event`, if any.
pub fn command(hooks: &Hooks, event: Event) -> Option<&CommandLine> {
    let command = match event {
        Event::PrePromote => &hooks.pre_promote,
        Event::PostPromote => &hooks.post_promote,
        Event::PreDemote => &hooks.pre_demote,
        Event::SwitchoverAborted => &hooks.switchover_aborted,
        Event::PostDemote => &hooks.post_demote,
        Event::Fenced => &hooks.fenced,
        Event::FailoverFailed => &hooks.failover_failed,
    };
    command.as_ref()
}

/// Starts both tasks, except in `observe` mode, and returns the request channel. A reload can change `hooks`.
pub(crate) fn start(
    TaskContext { config, shared, .. }: &TaskContext,
    hooks: watch::Receiver<Hooks>,
    snapshots: watch::Receiver<Option<Arc<LoopSnapshot>>>,
    incidents: mpsc::Sender<Write>,
) -> mpsc::Sender<HookRequest> {
    let (requests, receiver) = mpsc::channel(QUEUE_CAPACITY);
    if config.failover.mode == Mode::Observe {
        return requests;
    }

    let (jobs, queue) = mpsc::channel(QUEUE_CAPACITY);
    let promoted_epoch = shared.server.files().state.get().and_then(|state| state.promoted_epoch);
    let scheduler = HookScheduler {
        tracker: HookTracker::new(promoted_epoch),
        snapshots,
        requests: receiver,
        jobs,
        shared: shared.clone(),
    };
    let runner = Runner {
        config: config.clone(),
        hooks,
        shared: shared.clone(),
        incidents,
    };

    tokio::spawn(scheduler.run());
    tokio::spawn(runner.run(queue));
    requests
}

/// Requests a hook and records the request for the next step. If the queue is full, that step asks again.
pub fn ask(requests: &mpsc::Sender<HookRequest>, server: &ServerCell, hook: AwaitedHook) {
    let Ok(permit) = requests.try_reserve() else { return };
    let hook_run = HookRun {
        occasion: hook.occasion(),
        at: now(),
        answer: None,
    };

    // Record before sending. Otherwise a fast hook's result would find no request and be lost.
    server.update(|server| *server.actions.hook_run(&hook) = Some(hook_run.clone()));
    permit.send(HookRequest::Ask(hook, hook_run));
}

/// Turns requests and the control loop's decisions into jobs for the [`Runner`].
struct HookScheduler {
    tracker: HookTracker,
    snapshots: watch::Receiver<Option<Arc<LoopSnapshot>>>,
    requests: mpsc::Receiver<HookRequest>,
    jobs: mpsc::Sender<Job>,
    shared: Shared,
}

impl HookScheduler {
    async fn run(mut self) {
        loop {
            let job = tokio::select! {
                Some(request) = self.requests.recv() => Some(self.job_for_request(request)),
                changed = self.snapshots.changed() => match changed {
                    Ok(()) => self.job_for_cycle(),
                    Err(_) => return,
                },
            };
            if let Some(job) = job {
                self.queue(job).await;
            }
        }
    }

    fn job_for_request(&self, request: HookRequest) -> Job {
        match request {
            HookRequest::Ask(hook, run) => Job {
                call: self.awaited_call(&hook),
                awaited: Some(AwaitedRun { hook, run }),
            },
            HookRequest::Fenced(reason) => Job {
                call: self.call(Event::Fenced, Some(reason)),
                awaited: None,
            },
        }
    }

    fn awaited_call(&self, hook: &AwaitedHook) -> Call {
        let config = &self.shared.config;
        match hook {
            AwaitedHook::PrePromote(_) => self.call(Event::PrePromote, None),
            AwaitedHook::PreDemote(demotion) => Call::for_demotion(Event::PreDemote, &config.borrow(), demotion),
            AwaitedHook::SwitchoverAborted(demotion) => {
                Call::for_demotion(Event::SwitchoverAborted, &config.borrow(), demotion)
            }
        }
    }

    /// Builds a call from the control loop's last view, which also supplies the reason if none is given.
    fn call(&self, event: Event, reason: Option<Reason>) -> Call {
        let last_cycle = self.snapshots.borrow();
        let Some(cycle) = last_cycle.as_ref() else {
            return Call::without_topology(event, reason.unwrap_or(Reason::Unknown));
        };

        let ctx = Context {
            view: &cycle.view,
            now: cycle.at,
        };
        let reason = reason.unwrap_or_else(|| HookTracker::cause(&ctx));
        self.tracker.call(&ctx, event, reason)
    }

    /// Returns the hook that the control loop's last step triggers, if any.
    fn job_for_cycle(&mut self) -> Option<Job> {
        let cycle = self.snapshots.borrow_and_update().clone()?;
        let ctx = Context {
            view: &cycle.view,
            now: cycle.at,
        };

        let call = self.tracker.observe(&ctx, &cycle.decision)?;
        Some(Job { call, awaited: None })
    }

    /// Passes a job to the runner. If the queue is full, the hook is skipped and counts as failed.
    async fn queue(&self, job: Job) {
        // This hook waits for space instead, because skipping it would leave a proxy drained.
        if job.call.event == Event::SwitchoverAborted {
            let _ = self.jobs.send(job).await;
            return;
        }

        if let Err(error) = self.jobs.try_send(job) {
            let Job { call, awaited } = error.into_inner();
            warn!(
                event = "hook_dropped",
                hook = call.event.name(),
                "skipping a hook: the hook queue is full"
            );
            record_result(&self.shared, awaited, Err("the hook queue is full".into()));
        }
    }
}

/// Stores a hook's result, if the controller waits for it.
fn record_result(shared: &Shared, awaited: Option<AwaitedRun>, result: Result<(), Message>) {
    let Some(awaited) = awaited else { return };

    shared.server.update(|server| {
        // Ignore the result of a superseded request.
        if let Some(current) = server.actions.hook_run(&awaited.hook)
            && *current == awaited.run
        {
            current.answer = Some((result, now()));
        }
    });
}

/// Runs the queued hooks one at a time.
struct Runner {
    config: Arc<Config>,
    hooks: watch::Receiver<Hooks>,
    shared: Shared,
    incidents: mpsc::Sender<Write>,
}

impl Runner {
    async fn run(self, mut queue: mpsc::Receiver<Job>) {
        let secret_variables = self.config.secret_variables();
        while let Some(Job { call, awaited }) = queue.recv().await {
            // Record before the hook, so that a restarted agent completes or reverts what it has begun.
            let state = &self.shared.server.files().state;
            match call.event {
                Event::PostPromote => state.update(|state| state.promoted_epoch = Some(UNFINISHED)),
                Event::PostDemote | Event::Fenced => {
                    state.update(|state| state.promoted_epoch = state.promoted_epoch.and(Some(UNFINISHED)));
                }
                _ => {}
            }

            let result = self.run_one(&call, &secret_variables).await;
            if let Err(why) = &result {
                self.report(&call, why);
            }
            record_result(&self.shared, awaited, result);

            match call.event {
                Event::PostPromote => state.update(|state| state.promoted_epoch = Some(call.epoch)),
                Event::PostDemote => state.update(|state| state.promoted_epoch = None),
                _ => {}
            }
        }
    }

    /// Runs the command for `call`, without `secret_variables` in its environment. Succeeds if none is configured.
    async fn run_one(&self, call: &Call, secret_variables: &[String]) -> Result<(), Message> {
        let hooks = self.hooks.borrow().clone();
        let Some(CommandLine(argv)) = command(&hooks, call.event) else {
            return Ok(());
        };

        // The attempt must be persisted first, or a restarted agent would not know to run `switchover_aborted`.
        let state_file = &self.shared.server.files().state;
        if call.event == Event::PreDemote && !state_file.recoverable_within(PERSIST_TIMEOUT).await {
            let why = Message::new("cannot persist the attempt in state_dir or run_dir");
            return Err(why.with_hint("make state_dir writable"));
        }

        // Clients are waiting for this one, so it runs even if that fails.
        if call.event == Event::PostPromote {
            state_file.recoverable_within(PERSIST_TIMEOUT).await;
        }

        let environment = call.environment(&self.config.cluster, &self.config.name).to_vec();
        let hook = Hook {
            name: call.event.name(),
            argv,
            environment,
            secret_variables,
            limit: hooks.timeout,
        };
        hook.run().await
    }

    /// Records the failure as an incident, so that other hosts can see it.
    fn report(&self, call: &Call, why: &Message) {
        let incident = Incident {
            at: clock::wall(),
            kind: Reason::HookFailed,
            subject: self.config.name.clone(),
            noticed_by: self.config.name.clone(),
            detail: why.clone().context(format!("hooks.{} failed", call.event.name())),
        };
        let write = Write {
            purpose: Purpose::Incident,
            ops: vec![Op::Create(Path::NewIncident, Record::Incident(incident))],
        };

        if self.incidents.try_send(write).is_err() {
            warn!(
                event = "hook_failed",
                "cannot record the hook failure: the ZooKeeper write queue is full"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake, Waker};

    use super::*;

    /// Simulates the fastest possible hook by checking for the request as it is sent.
    struct InstantHook {
        server: ServerCell,
        found: AtomicBool,
    }

    impl Wake for InstantHook {
        fn wake(self: Arc<Self>) {
            self.found.store(
                self.server.inspect(|server| server.actions.pre_promote.is_some()),
                Ordering::Relaxed,
            );
        }
    }

    #[test]
    fn hook_request_is_recorded_before_it_is_queued() {
        let server = ServerCell::default();
        let (requests, mut receiver) = mpsc::channel(1);
        let hook = Arc::new(InstantHook {
            server: server.clone(),
            found: AtomicBool::new(false),
        });
        let waker = Waker::from(hook.clone());
        assert!(receiver.poll_recv(&mut Context::from_waker(&waker)).is_pending());
        ask(&requests, &server, AwaitedHook::PrePromote("epoch 8".to_owned()));
        assert!(
            hook.found.load(Ordering::Relaxed),
            "the request was queued before it was recorded"
        );

        // The queue is still full, so the next step must ask again.
        ask(&requests, &server, AwaitedHook::PrePromote("epoch 9".to_owned()));
        assert_eq!(
            server.get().actions.pre_promote.map(|hook_run| hook_run.occasion),
            Some("epoch 8".to_owned())
        );
    }
}
