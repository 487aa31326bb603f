//! What `standby follow` does with a cluster's data and its `topology`.

use super::sides;
use crate::message::plural;
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Durability, DurabilitySettings, MemberState, ServerRecord, Topology};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;
use crate::model::unverified::Unverified;

/// What becomes of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// It is a part of the source's.
    Continue,
    /// It has other GTIDs too, but the source's binary logs apply to it.
    Keep,
    /// A clone replaces it.
    Replace,
}

/// What is known about the two sides.
pub struct Sides<'a> {
    pub own: &'a ClusterSnapshot,
    /// Read after `own`.
    pub source: &'a RemoteServer,
    /// Whether the cluster has no schema of an application.
    pub is_empty: bool,
    /// Why the source cannot be cloned, if so.
    pub clone: Result<(), Message>,
}

const CLONE: &str = "add --clone to REPLACE ALL DATA of this cluster";

/// Decides about the data. Without the operator's word in `asked`, it is given up only if that loses nothing.
///
/// # Errors
/// Why the operator has to decide, or cannot have what was `asked`.
pub fn choose(sides: &Sides<'_>, topology: &Topology, asked: Option<Data>) -> Result<Data, Message> {
    let servers: Vec<&ServerRecord> = sides
        .own
        .agents
        .values()
        .filter_map(|it| it.record.server.as_ref())
        .collect();
    let union = |of: fn(&ServerRecord) -> GtidSet| servers.iter().fold(GtidSet::new(), |all, it| all.union(&of(it)));
    let link = topology.standby();
    let known = link
        .and_then(|link| link.local.clone())
        .unwrap_or_default()
        .union(&union(|it| it.no_ops.clone()));
    let executed = union(|it| it.executed.clone());
    let extra = executed.subtract(&known).subtract(&sides.source.executed);
    let saved = union(|it| match &it.divergence {
        Some(divergence) if divergence.whole => it.errant.clone(),
        divergence => divergence
            .as_ref()
            .map(|it| it.unacknowledged.clone())
            .unwrap_or_default(),
    });
    let server = |name: &String| {
        sides
            .own
            .agents
            .get(name)?
            .record
            .server
            .as_ref()
            .filter(|server| server.healthy)
    };
    let is_complete = topology.members.keys().all(|name| server(name).is_some());
    let purged = servers.iter().fold(GtidSet::new(), |all, it| {
        all.union(&sides.source.purged.subtract(&it.executed))
    });
    let has_logs = purged.is_empty();
    let is_seeding = link.is_some_and(|link| link.seed.is_some());
    let has_diverged = link.is_some()
        && topology
            .primary
            .as_ref()
            .and_then(server)
            .is_some_and(|it| !it.errant.is_empty());
    let data = match asked {
        Some(Data::Keep) if has_diverged || is_seeding => {
            return Err(Message::new("this cluster's data is not a copy of the source's").with_hint(CLONE));
        }
        Some(data) => data,
        None if is_seeding => Data::Replace,
        None if link.is_some() && !has_diverged => Data::Continue,
        None if !is_complete => {
            return Err(Message::new("a member is down, and may have more").with_hint(format!("start it, or {CLONE}")));
        }
        None if has_diverged && saved.contains(&extra) => Data::Replace,
        None if has_diverged => {
            return Err(Message::new("its extra transactions are not all saved").with_hint(format!("wait, or {CLONE}")));
        }
        None if sides.is_empty && sides.clone.is_err() && has_logs => Data::Keep,
        None if sides.is_empty => Data::Replace,
        None => {
            return Err(Message::new(format!(
                "this cluster has data, and {} that the source lacks",
                plural(extra.count(), "transaction")
            ))
            .with_hint("check that this is the side to become the standby")
            .with_hint(CLONE)
            .with_hint("if it began with a dump of the source and its GTIDs, add --keep-data"));
        }
    };
    match data {
        Data::Replace => sides.clone.clone().map(|()| data),
        _ if has_logs => Ok(data),
        _ => Err(
            Message::new(format!("the source has purged binary logs that are needed ({purged})"))
                .with_hint(format!("{CLONE}, or start from a newer dump")),
        ),
    }
}

/// Returns `topology` as a standby with `link`. For [`Data::Replace`], `seed` clones the source, and the others then
/// clone it.
pub fn following(topology: &Topology, mut link: Link, data: Data, seed: &str, now: Wall) -> Topology {
    let before = topology.standby().filter(|_| data == Data::Continue);
    link.local = before.map_or((data == Data::Replace).then(GtidSet::new), |before| {
        before.local.clone()
    });
    // What is known about the data holds only for one source.
    let same = before.filter(|before| before.id == link.id || before.remote == link.remote);
    match same {
        Some(same) => (link.unverified, link.feeders) = (same.unverified.clone(), same.feeders.clone()),
        None => link.unverified = (data != Data::Replace).then_some(Unverified::NotCloned),
    }
    let verification = same.map(|_| topology.verification.clone()).unwrap_or_default();
    let topology = &Topology {
        verification,
        ..topology.clone()
    };
    if data != Data::Replace {
        return sides::as_standby(topology, link, Reason::Standby, now);
    }
    link.discarded = topology
        .members
        .values()
        .map(|member| member.server_uuid.clone())
        .collect();
    link.seed = Some(seed.to_owned());
    let Durability {
        mode, sync_replicas, ..
    } = topology.durability;
    // A new epoch ends the lease, and everything that refers to the old data.
    let mut next = Topology {
        epoch: topology.epoch + 1,
        primary: None,
        last_writer: None,
        handover: None,
        kept_since: None,
        lost: GtidSet::new(),
        detached: &topology.detached | &link.discarded,
        durability: Durability::without_members(DurabilitySettings {
            durability: mode,
            sync_replicas,
        }),
        ..topology.clone()
    };
    next.members
        .values_mut()
        .for_each(|member| member.state = MemberState::Na);
    sides::as_standby(&next, link, Reason::Standby, now)
}

/// Returns `topology` without its seed, so that the members whose data is untouched elect a leader. `None` if it has
/// none.
pub fn without_seed(topology: &Topology) -> Option<Topology> {
    let mut next = topology.clone();
    let link = next.link.as_mut()?;
    let seed = link.seed.take()?;
    let is_seed = |uuid: &String| {
        topology
            .members
            .get(&seed)
            .is_some_and(|member| member.server_uuid == *uuid)
    };
    next.detached
        .retain(|uuid| !link.discarded.contains(uuid) || is_seed(uuid));
    (link.discarded, link.local) = (Default::default(), None);
    link.unverified = Some(Unverified::CloneAbandoned);
    Some(next)
}
