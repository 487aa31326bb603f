//! The status of the link to a cluster's source or standby.

use serde::Serialize;

use crate::model::link::{LinkReport, Remote};
use crate::model::message::Message;
use crate::model::snapshot::ClusterSnapshot;

/// A link between two sites, as one of them sees it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LinkStatus {
    /// Whether this cluster is the standby.
    pub standby: bool,
    /// The other side, such as `cluster orders`.
    pub(crate) remote: String,
    /// The standby leader. `None` if there is none, or if this cluster is not the standby.
    pub leader: Option<String>,
    /// Whether `standby switchover` would succeed now.
    pub switchover_ready: bool,
    /// The link's lag and problems, as published by this cluster's primary or standby leader.
    #[serde(flatten)]
    pub report: LinkReport,
}

impl LinkStatus {
    /// Returns the cluster's link. `None` if it has none, or after the cut-over from an external source.
    pub fn of(snapshot: &ClusterSnapshot) -> Option<Self> {
        let topology = snapshot.topology.record()?;
        let link = topology.link.as_ref()?;
        if !link.standby && !link.remote.is_cluster() {
            return None;
        }

        let primary = topology.primary.as_ref().and_then(|name| snapshot.agents.get(name));
        let published = primary.and_then(|agent| agent.record.link.clone());
        let report = published.unwrap_or_else(|| LinkReport {
            obstacle: Some(format!("this cluster has no {}", topology.title()).into()),
            ..LinkReport::default()
        });

        Some(Self {
            standby: link.standby,
            remote: link.remote.to_string(),
            leader: if link.standby { topology.primary.clone() } else { None },
            switchover_ready: report.obstacle.is_none(),
            report,
        })
    }

    /// Describes the two sides.
    pub fn sides(&self) -> String {
        if self.standby {
            format!("standby of {}", self.remote)
        } else {
            format!("{} is the standby", self.remote)
        }
    }

    /// Describes the lag, and whether a site switchover would succeed.
    pub fn details(&self) -> [Message; 2] {
        let lag = match self.report.lag_ms {
            Some(ms) => format!("lag {:.1} s", ms as f64 / 1000.0),
            None => "lag unknown".to_owned(),
        };

        let readiness = match &self.report.obstacle {
            None => "site switchover ready".into(),
            // The status already lists the link's problem.
            Some(_) if self.report.problem.is_some() => "site switchover NOT READY".into(),
            Some(why) => why.clone().context("site switchover NOT READY"),
        };
        [lag.into(), readiness]
    }
}

/// Returns the primary's report on the external source that this cluster has replaced, if there is one.
pub(super) fn old_server(snapshot: &ClusterSnapshot) -> Option<&LinkReport> {
    let topology = snapshot.topology.record()?;
    let link = topology.link.as_ref()?;
    if !matches!(link.remote, Remote::Server { .. }) {
        return None;
    }

    let primary = snapshot.agents.get(topology.writer()?)?;
    primary.record.link.as_ref()
}
