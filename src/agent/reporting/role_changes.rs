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
        let first = self.epoch.is_none();
        self.count_epoch(view, metrics);
        self.count_switchover(view, metrics, first);
    }

    /// The new primary's agent counts an epoch once `topology` names it.
    fn count_epoch(&mut self, view: &View, metrics: &Metrics) {
        let topology = view.snapshot.topology.record();
        let Some(topology) = topology.filter(|topology| topology.primary.is_some()) else {
            self.epoch
                .get_or_insert(topology.map_or(0, |topology| topology.epoch.saturating_sub(1)));
            return;
        };
        let before = self.epoch.replace(topology.epoch);
        if before.is_none_or(|before| before >= topology.epoch) || topology.primary.as_ref() != Some(&view.config.name)
        {
            return;
        }
        match topology.reason {
            Reason::Switchover | Reason::SiteSwitchover => metrics.switchovers.with_label_values(&["done"]).inc(),
            // Not failovers. `count_switchover` counts an undone switchover.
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

    /// The original primary's agent counts a refused or undone switchover.
    fn count_switchover(&mut self, view: &View, metrics: &Metrics, first: bool) {
        let request = view.snapshot.switchover.record();
        let current = request.map(|request| (request.operation.clone(), request.progress));
        if std::mem::replace(&mut self.switchover, current.clone()) == current || first {
            return;
        }
        let Some(request) = request.filter(|request| request.from == view.config.name && !request.after_loss) else {
            return;
        };
        match request.progress {
            Progress::Refused => metrics.switchovers.with_label_values(&["refused"]).inc(),
            Progress::Undone => metrics.switchovers.with_label_values(&["undone"]).inc(),
            Progress::Requested | Progress::Released | Progress::Done => {}
        }
    }
}
