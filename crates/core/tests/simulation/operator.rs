//! Simulates operator commands: `pause`, `resume`, `fence` and `promote`.

use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Pause, Progress, SwitchoverRequest};
use mysql_ha_core::model::time::Wall;

use super::plan::below;
use super::world::{World, host_of};

/// The usual timeout of a switchover request.
const TIMEOUT_MS: u64 = 3_000;

impl World {
    /// Runs a random operator command.
    pub(super) fn operator(&mut self, any: usize) {
        let what = match self.rng.between(0, 5) {
            0 => {
                let for_ms = self.rng.percent(50).then(|| self.rng.between(1_000, 9_000));
                self.pause(for_ms);
                "paused"
            }
            1 => {
                self.resume();
                "resumed"
            }
            2 => {
                // Only the marker is simulated. The real subcommand also fences the server.
                self.hosts[any].manually_fenced = true;
                "fenced by hand"
            }
            3 => {
                self.hosts.iter_mut().for_each(|host| host.manually_fenced = false);
                "unfenced, all"
            }
            _ => {
                self.promote_after_loss(any);
                "promote after a loss"
            }
        };
        self.log(any, format!("--- {what}"));
    }

    pub(super) fn write(&mut self, path: Path, record: Record) {
        let op = match self.zk.nodes.get(&path) {
            Some(node) => Op::Set(path, record, node.version),
            None => Op::Create(path, record),
        };
        let session = self.zk.open_session(self.t);
        self.zk.transact(session, &[op]);
    }

    pub(super) fn pause(&mut self, for_ms: Option<u64>) {
        let operation = format!("pause{}", self.operation());
        let pause = Pause {
            operation,
            at: Wall::default(),
            for_ms,
            reason: String::new(),
        };
        self.write(Path::Pause, Record::Pause(pause));
    }

    pub(super) fn resume(&mut self) {
        let Some(version) = self.zk.nodes.get(&Path::Pause).map(|node| node.version) else {
            return;
        };
        let session = self.zk.open_session(self.t);
        self.zk.transact(session, &[Op::Delete(Path::Pause, version)]);
    }

    /// Requests a promotion. Like the subcommand, does so only if the primary or its agent is gone.
    fn promote_after_loss(&mut self, to: usize) {
        let Some(topology) = self.topology() else { return };
        let present = |name: &String| self.zk.nodes.contains_key(&Path::Agent(name.clone()));
        if topology.primary.as_ref().is_some_and(present) {
            return;
        }
        let force = self.plan.force && self.more.percent(50);
        self.promote(to, force);
    }

    /// Requests a manual promotion. `force` is `--allow-data-loss`.
    pub(super) fn promote(&mut self, to: usize, force: bool) {
        let Some(topology) = self.topology() else { return };
        let (epoch, last) = (topology.epoch, topology.last_writer.clone());
        if force {
            self.log(to, "--- with --allow-data-loss".into());
        }
        let request = SwitchoverRequest {
            after_loss: true,
            force,
            ..self.request(epoch, last.unwrap_or_default(), to)
        };
        self.write(Path::Switchover, Record::Switchover(request));
    }

    pub(super) fn ask_for_a_switchover(&mut self, to: usize) {
        self.ask_for_a_switchover_within(to, TIMEOUT_MS);
    }

    pub(super) fn ask_for_a_switchover_within(&mut self, to: usize, timeout_ms: u64) {
        let Some(topology) = self.topology().filter(|_| !self.outages.lasts()) else {
            return;
        };
        let Some(from) = topology.primary.clone() else { return };
        let epoch = topology.epoch;
        // Some switchovers find an open transaction, and some of those outlast the drain.
        self.servers[host_of(&from)].transaction_until = self.t + u64::from(self.operations % 3) * 600;
        let request = SwitchoverRequest {
            timeout_ms,
            ..self.request(epoch, from, to)
        };
        self.write(Path::Switchover, Record::Switchover(request));
    }

    pub(super) fn request(&mut self, epoch: u64, from: String, to: usize) -> SwitchoverRequest {
        SwitchoverRequest {
            site: false,
            operation: format!("operation{}", self.operation()),
            epoch,
            from,
            to: format!("db{}", to + 1),
            by: "ann".into(),
            timeout_ms: TIMEOUT_MS,
            at: Wall::default(),
            progress: Progress::Requested,
            detail: Message::default(),
            after_loss: false,
            force: false,
            allow_newer: false,
            discard_unapplied: false,
            saved: None,
            attach: Vec::new(),
            drain: None,
            unknown: Default::default(),
        }
    }

    fn operation(&mut self) -> u32 {
        self.operations += 1;
        self.operations
    }

    /// Eventually requests a promotion if there is no primary, and the cluster is meant to wait for an operator.
    pub(super) fn promote_manually(&mut self) {
        if !(self.plan.waits_for_operator() || self.is_read_only_after_lost_state())
            || self.t < self.next_operator_check
        {
            return;
        }
        self.next_operator_check = self.t + 1_000;
        if self.topology().is_some_and(|topology| topology.primary.is_none()) {
            // Outlast the request's timeout, so that the next one does not overwrite it.
            self.next_operator_check = self.t + 4_000;
            let to = below(&mut self.more, self.plan.hosts);
            self.log(to, "--- promote, since nobody takes writes".into());
            self.promote_after_loss(to);
        }
    }
}
