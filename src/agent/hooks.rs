//! Hooks (`hooks.*`): run one at a time, in the order in which things have happened. Which and when stands in [`crate::core::hooks`].
//!
//! Two tasks of their own: one follows what the decision loop sees, one runs the programs. Nobody waits for either, but a promotion for what
//! `pre_promote` says.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::note::{self, Kept, Note};
use super::shared::{ServerCell, Shared, now};
use crate::config::Config;
use crate::config::sections::{CommandLine, Hooks};
use crate::core::action::{Op, Path, Purpose, Record, Write};
use crate::core::case::Case;
use crate::core::hooks::{Call, Event, Story};
use crate::core::permission::Asked;
use crate::core::reason::Reason;
use crate::core::records::{Incident, Mode};
use crate::core::serving::Sight;
use crate::host::clock;
use crate::host::hook::Hook;

/// What others have to tell.
#[derive(Debug)]
pub enum Order {
    /// `pre_promote` is to be asked.
    Ask(Asked),
    /// A fence has made our server read-only, or ended it.
    Fenced(Reason),
}

/// So many wait for the one that runs.
const WAITING: usize = 32;

/// A hook that waits for its turn, and the question that it answers.
type Job = (Call, Option<Asked>);

/// The command of an event.
#[must_use]
pub fn command(hooks: &Hooks, event: Event) -> Option<&CommandLine> {
    let command = match event {
        Event::PrePromote => &hooks.pre_promote,
        Event::PostPromote => &hooks.post_promote,
        Event::PostDemote => &hooks.post_demote,
        Event::Fenced => &hooks.fenced,
        Event::FailoverFailed => &hooks.failover_failed,
    };
    command.as_ref()
}

/// Starts both tasks, unless only observed; where orders go. `hooks`: those in force, which a reload may change.
#[must_use]
pub fn start(
    config: &Config,
    hooks: watch::Receiver<Hooks>,
    shared: &Shared,
    sights: watch::Receiver<Option<Arc<Sight>>>,
    notes: mpsc::Sender<Write>,
) -> mpsc::Sender<Order> {
    let (orders, ordered) = mpsc::channel(WAITING);
    if config.failover.mode == Mode::Observe {
        return orders;
    }
    let (jobs, waiting) = mpsc::channel(WAITING);
    let boot_id = shared.own.borrow().boot_id.clone();
    let note = Note::of_term(&config.state_dir).journaled(config);
    let term = note.read().and_then(|text| text.strip_prefix(&boot_id)?.trim().parse().ok());
    let follower = Follower { story: Story::new(term), sights, orders: ordered, jobs, shared: shared.clone() };
    let runner =
        Runner { config: config.clone(), hooks, shared: shared.clone(), notes, term: note::keep(note), boot_id };
    tokio::spawn(follower.run());
    tokio::spawn(runner.run(waiting));
    orders
}

/// Asks `pre_promote`, once: the next step finds the question. Where there is no room that step asks again.
pub fn ask(orders: &mpsc::Sender<Order>, server: &ServerCell, occasion: String) {
    let Ok(room) = orders.try_reserve() else { return };
    let asked = Asked { occasion, at: now(), answer: None };
    // Noted before it is sent: a quick hook would answer a question that nobody knows of yet, and its word would be lost.
    server.change(|server| server.asked = Some(asked.clone()));
    room.send(Order::Ask(asked));
}

struct Follower {
    story: Story,
    sights: watch::Receiver<Option<Arc<Sight>>>,
    orders: mpsc::Receiver<Order>,
    jobs: mpsc::Sender<Job>,
    shared: Shared,
}

impl Follower {
    async fn run(mut self) {
        loop {
            let job = tokio::select! {
                // A fence, or a promotion that waits.
                Some(order) = self.orders.recv() => Some(self.ordered(order)),
                // The decision loop has turned.
                changed = self.sights.changed() => match changed {
                    Ok(()) => self.seen(),
                    Err(_) => return,
                },
            };
            if let Some(job) = job {
                self.queue(job);
            }
        }
    }

    fn ordered(&self, order: Order) -> Job {
        let (event, reason, asked) = match order {
            Order::Ask(asked) => (Event::PrePromote, None, Some(asked)),
            Order::Fenced(reason) => (Event::Fenced, Some(reason), None),
        };
        let sight = self.sights.borrow();
        let call = sight.as_ref().map(|sight| {
            let case = Case { view: &sight.view, now: sight.at };
            self.story.call(&case, event, reason.unwrap_or_else(|| Story::cause(&case)))
        });
        (call.unwrap_or_else(|| Call::blind(event, reason.unwrap_or(Reason::Unknown))), asked)
    }

    fn seen(&mut self) -> Option<Job> {
        let sight = self.sights.borrow_and_update().clone()?;
        let case = Case { view: &sight.view, now: sight.at };
        Some((self.story.note(&case, &sight.decision)?, None))
    }

    fn queue(&self, job: Job) {
        if let Err(error) = self.jobs.try_send(job) {
            let (call, asked) = error.into_inner();
            warn!(event = "hook_dropped", hook = call.event.name(), "skipping a hook: the hook queue is full");
            answer(&self.shared, asked, Err("the hook queue is full".to_owned()));
        }
    }
}

fn answer(shared: &Shared, asked: Option<Asked>, said: Result<(), String>) {
    let Some(question) = asked else { return };
    shared.server.change(|server| {
        // Asked for something else since.
        if let Some(asked) = server.asked.as_mut().filter(|asked| **asked == question) {
            asked.answer = Some((said, now()));
        }
    });
}

struct Runner {
    config: Config,
    hooks: watch::Receiver<Hooks>,
    shared: Shared,
    notes: mpsc::Sender<Write>,
    term: Kept,
    boot_id: String,
}

impl Runner {
    async fn run(self, mut waiting: mpsc::Receiver<Job>) {
        let hidden = self.config.secret_variables();
        while let Some((call, asked)) = waiting.recv().await {
            let said = self.run_one(&call, &hidden).await;
            if let Err(why) = &said {
                self.report(&call, why);
            }
            answer(&self.shared, asked, said);
            // After its end: one that dies with this process is run again by the next.
            match call.event {
                Event::PostPromote => self.term.set(Some(&format!("{} {}", self.boot_id, call.epoch))),
                Event::PostDemote => self.term.set(None),
                Event::PrePromote | Event::Fenced | Event::FailoverFailed => {}
            }
        }
    }

    async fn run_one(&self, call: &Call, hidden: &[String]) -> Result<(), String> {
        let hooks = self.hooks.borrow().clone();
        let Some(CommandLine(words)) = command(&hooks, call.event) else { return Ok(()) };
        let environment = call.environment(&self.config.cluster, &self.config.name).to_vec();
        Hook { name: call.event.name(), words, environment, hidden, limit: hooks.timeout }.run().await
    }

    /// For those who do not read this host's log.
    fn report(&self, call: &Call, why: &str) {
        let incident = Incident {
            at: clock::wall(),
            kind: Reason::HookFailed,
            subject: self.config.name.clone(),
            noticed_by: self.config.name.clone(),
            detail: format!("hooks.{} failed: {why}", call.event.name()),
        };
        let ops = vec![Op::Create(Path::NewIncident, Record::Incident(incident))];
        if self.notes.try_send(Write { purpose: Purpose::Incident, ops }).is_err() {
            warn!(event = "hook_failed", "cannot record the hook failure: the ZooKeeper write queue is full");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::core::holdings::Holdings;

    /// Looks for the question at the moment in which it is sent, as the quickest of all hooks.
    struct Quick {
        server: ServerCell,
        found: AtomicBool,
    }

    impl Wake for Quick {
        fn wake(self: Arc<Self>) {
            self.found.store(self.server.look(|server| server.asked.is_some()), Ordering::Relaxed);
        }
    }

    #[test]
    fn a_question_is_noted_before_anybody_can_answer_it() {
        let server = ServerCell::new(None, Holdings::default(), None);
        let (orders, mut ordered) = mpsc::channel(1);
        let quick = Arc::new(Quick { server: server.clone(), found: AtomicBool::new(false) });
        let waker = Waker::from(quick.clone());
        assert!(ordered.poll_recv(&mut Context::from_waker(&waker)).is_pending());
        ask(&orders, &server, "epoch 8".to_owned());
        assert!(quick.found.load(Ordering::Relaxed), "a quick hook finds no question");

        // The first one has not been taken yet: there is no room, and the next step has to ask again.
        ask(&orders, &server, "epoch 9".to_owned());
        assert_eq!(server.get().asked.map(|asked| asked.occasion), Some("epoch 8".to_owned()));
    }
}
