//! ZooKeeper: versions, ephemeral and sequential nodes, transactions, sessions that expire in buckets.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use mysql_ha_core::lease::{LeaseNode, Outcome, ReadResult, Refusal};
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Session, Versioned};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timing::sent_by;

/// The session timeout and lease TTL, in milliseconds.
pub(crate) const T: u64 = 3000;
/// The granularity of session expiry, in milliseconds.
const TICK: u64 = 200;

#[derive(Clone)]
pub(crate) struct ZNode {
    pub(crate) record: Record,
    pub(crate) version: i32,
    pub(crate) owner: i64,
    created: i64,
}

#[derive(Default)]
pub(crate) struct Zookeeper {
    pub(crate) nodes: BTreeMap<Path, Rc<ZNode>>,
    /// The time of each session's last contact.
    pub(crate) sessions: BTreeMap<i64, u64>,
    zxid: i64,
    next_session: i64,
    next_lock: i64,
    /// Counts changes.
    pub(crate) revision: u64,
}

impl Zookeeper {
    pub(crate) fn open_session(&mut self, now: u64) -> i64 {
        self.next_session += 1;
        self.sessions.insert(self.next_session, now);
        self.next_session
    }

    pub(crate) fn expire(&mut self, now: u64) {
        let late = now / TICK * TICK;
        let over: Vec<i64> = self
            .sessions
            .iter()
            .filter(|(_, heard)| **heard + T <= late)
            .map(|(id, _)| *id)
            .collect();
        for id in over {
            self.sessions.remove(&id);
            self.nodes.retain(|_, node| node.owner != id);
            self.revision += 1;
        }
    }

    /// Applies `ops` atomically. Version -1 matches any version.
    pub(crate) fn transact(&mut self, session: i64, ops: &[Op]) -> Outcome {
        if !self.sessions.contains_key(&session) {
            return Outcome::Unknown {
                why: "session expired".into(),
            };
        }
        let mut nodes = self.nodes.clone();
        for (index, op) in ops.iter().enumerate() {
            if let Err(why) = self.apply(&mut nodes, session, op) {
                return Outcome::Rejected {
                    op: index,
                    path: op.path().clone(),
                    why,
                };
            }
        }
        self.nodes = nodes;
        self.zxid += 1;
        self.revision += 1;
        // Simulated agents reread all nodes, so they need no list of changes.
        Outcome::Done {
            created: Vec::new(),
            versions: Vec::new(),
        }
    }

    fn apply(&mut self, nodes: &mut BTreeMap<Path, Rc<ZNode>>, session: i64, op: &Op) -> Result<(), Refusal> {
        match op {
            Op::Check(path, version) => drop(at(nodes, path, *version)?),
            Op::Set(path, record, version) => {
                let old = at(nodes, path, *version)?;
                if let (Record::Lease(before), Record::Lease(after)) = (&old.record, record) {
                    let kept = before.epoch != after.epoch || after.watermark.contains(&before.watermark);
                    assert!(
                        kept,
                        "the watermark went back from {} to {}",
                        before.watermark, after.watermark
                    );
                }
                let new = ZNode {
                    record: record.clone(),
                    version: old.version + 1,
                    ..(*old).clone()
                };
                nodes.insert(path.clone(), Rc::new(new));
            }
            Op::Delete(path, version) => {
                at(nodes, path, *version)?;
                nodes.remove(path);
            }
            Op::Create(Path::NewIncident, _) => {}
            Op::Create(path, record) => {
                let path = match path {
                    Path::NewLock => {
                        self.next_lock += 1;
                        Path::Lock(self.next_lock)
                    }
                    path => path.clone(),
                };
                if nodes.contains_key(&path) {
                    return Err(Refusal::NodeExists);
                }
                let ephemeral = matches!(path, Path::Master | Path::Agent(_) | Path::Lock(_));
                let owner = if ephemeral { session } else { 0 };
                nodes.insert(
                    path,
                    Rc::new(ZNode {
                        record: record.clone(),
                        version: 0,
                        owner,
                        created: self.zxid + 1,
                    }),
                );
            }
        }
        Ok(())
    }

    pub(crate) fn read_lease(&self, session: i64) -> ReadResult {
        if !self.sessions.contains_key(&session) {
            return Err("session expired".into());
        }
        Ok(self.nodes.get(&Path::Lease).map(|node| {
            let Record::Lease(lease) = &node.record else {
                panic!("the lease node holds another record")
            };
            LeaseNode {
                record: Ok(lease.clone()),
                version: node.version,
            }
        }))
    }

    /// Returns an agent's snapshot at `now`. Nodes unchanged since `before` keep their `first_seen` time.
    pub(crate) fn view(&self, mut before: ClusterSnapshot, session: Session, now: Moment) -> ClusterSnapshot {
        let back = !before.complete;
        let mut view = ClusterSnapshot {
            session,
            complete: true,
            ..ClusterSnapshot::default()
        };
        for (path, node) in &self.nodes {
            match (path, &node.record) {
                (Path::Topology, Record::Topology(r)) => view.topology = here(node, r, take(&mut before.topology), now),
                (Path::Master, Record::Master(r)) => view.master = here(node, r, take(&mut before.master), now),
                (Path::Lease, Record::Lease(r)) => {
                    let before = take(&mut before.lease);
                    let mut lease = seen(node, r, before.clone(), now);
                    if lease.first_seen == now {
                        lease.first_seen = sent_by(before.as_ref(), r, back, now);
                    }
                    view.lease = Node::Present(lease);
                }
                (Path::Switchover, Record::Switchover(r)) => {
                    view.switchover = here(node, r, take(&mut before.switchover), now);
                }
                (Path::Pause, Record::Pause(r)) => view.pause = here(node, r, take(&mut before.pause), now),
                (Path::Maintenance, Record::Maintenance(r)) => {
                    view.maintenance = here(node, r, take(&mut before.maintenance), now);
                }
                (Path::Agent(name), Record::Agent(r)) => {
                    let seen = seen(node, r.as_ref(), before.agents.remove(name), now);
                    view.agents.insert(name.clone(), seen);
                }
                (Path::Lock(sequence), Record::Vote(r)) => {
                    view.locks
                        .insert(*sequence, seen(node, r, before.locks.remove(sequence), now));
                }
                _ => {}
            }
        }
        view
    }
}

fn at(nodes: &BTreeMap<Path, Rc<ZNode>>, path: &Path, version: i32) -> Result<Rc<ZNode>, Refusal> {
    let node = nodes.get(path).ok_or(Refusal::NoNode)?;
    if version != -1 && node.version != version {
        Err(Refusal::BadVersion)
    } else {
        Ok(node.clone())
    }
}

fn seen<R: Clone>(node: &ZNode, record: &R, before: Option<Versioned<R>>, now: Moment) -> Versioned<R> {
    before
        .filter(|seen| (seen.version, seen.created) == (node.version, node.created))
        .unwrap_or_else(|| Versioned {
            record: record.clone(),
            version: node.version,
            owner: node.owner,
            created: node.created,
            first_seen: now,
        })
}

fn here<R: Clone>(node: &ZNode, record: &R, before: Option<Versioned<R>>, now: Moment) -> Node<R> {
    Node::Present(seen(node, record, before, now))
}

fn take<R>(node: &mut Node<R>) -> Option<Versioned<R>> {
    match std::mem::take(node) {
        Node::Present(seen) => Some(seen),
        _ => None,
    }
}

/// The session timeout as a `Duration`.
pub(crate) const GRANTED: Duration = Duration::from_millis(T);
