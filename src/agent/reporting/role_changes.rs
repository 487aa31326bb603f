//! Counts role changes for the metrics. Exactly one agent counts each change.

use crate::http::metrics::Metrics;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::Progress;
use mysql_ha_core::model::view::View;

/// Tracks which role changes were counted. Changes that ended before the first observation are ignored.
#[derive(Debug, Default)]
pub struct RoleChanges {
    /// The latest epoch seen with a primary.
    epoch: Option<u64>,
    /// The id and progress of the last switchover seen.
    switchover: Option<(String, Progress)>,
}

impl RoleChanges {
    /// Counts any new role change in `view`.
    pub fn observe(&mut self, view: &View, metrics: &Metrics) {
        if !view.snapshot.complete {
            return;
        }

        let is_first_observation = self.epoch.is_none();
        self.count_epoch(view, metrics);

        let request = view.snapshot.switchover.record();
        let switchover = request.map(|request| (request.operation.clone(), request.progress));
        if switchover != self.switchover && !is_first_observation {
            Self::count_failed_switchover(view, metrics);
        }
        self.switchover = switchover;
    }

    /// Counts a new epoch once `topology` names this agent's server as its primary.
    fn count_epoch(&mut self, view: &View, metrics: &Metrics) {
        let Some(topology) = view.snapshot.topology.record() else {
            self.epoch.get_or_insert(0);
            return;
        };
        let Some(primary) = &topology.primary else {
            // A role change that is under way at the first observation is counted when it ends.
            self.epoch.get_or_insert(topology.epoch.saturating_sub(1));
            return;
        };

        let is_new_epoch = self.epoch.is_some_and(|previous| previous < topology.epoch);
        self.epoch = Some(topology.epoch);
        if !is_new_epoch || *primary != view.config.name {
            return;
        }

        match topology.reason {
            Reason::Switchover | Reason::SiteSwitchover => metrics.switchovers.with_label_values(&["done"]).inc(),
            // These are not failovers. `count_failed_switchover` counts an undone switchover.
            Reason::Adopted
            | Reason::Bootstrap
            | Reason::Restored
            | Reason::Restoring
            | Reason::SwitchoverUndone
            | Reason::Standby
            | Reason::AwaitingStandby
            | Reason::Superseded => {}
            reason => metrics.failovers.with_label_values(&[reason.code()]).inc(),
        }
    }

    /// Counts a refused or undone switchover, if this agent's server was the original primary.
    fn count_failed_switchover(view: &View, metrics: &Metrics) {
        let Some(request) = view.snapshot.switchover.record() else {
            return;
        };
        if request.from != view.config.name || request.after_loss {
            return;
        }

        match request.progress {
            Progress::Refused => metrics.switchovers.with_label_values(&["refused"]).inc(),
            Progress::Undone => metrics.switchovers.with_label_values(&["undone"]).inc(),
            Progress::Requested | Progress::Released | Progress::Done => {}
        }
    }
}
