//! Records what `prestart` needs to know after mysqld has died (`LastSeen`).
//!
//! This is a separate task, so its disk I/O blocks nothing else. The file can lag by the duration of a write and never
//! permits a rewind alone: `topology` must confirm that the epoch was neither degraded nor forced.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::config::HostPort;
use crate::config::sections::Endpoint;
use crate::os::mysqld::datadir::{self, DatadirError};
use crate::os::mysqld::process::{FindError, Mysqld};
use crate::store::{self, Persisted};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::{Role, Topology};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::recovery::rewind::{FileId, LastSeen, WriteConditions};

/// Maintains the state file until the program ends.
pub(crate) async fn record_last_seen(ctx: TaskContext) {
    let file = store::last_seen(&ctx.config.state_dir);
    let open = move || Persisted::open(file, Some(|error| warn_not_recorded(error)));
    let Ok(file) = spawn_blocking(open).await else { return };
    let mut changes = ctx.shared.server.changes();
    let mut cache = IncarnationCache::default();

    while changes.changed().await.is_ok() {
        let (answers, ack_evidence, facts) = {
            let server = changes.borrow_and_update();
            let facts = server.facts.as_ref().map(|(facts, _)| facts.clone());
            (is_responsive(&server), server.ack_evidence, facts)
        };
        let Some(mysqld) = ctx.mysqld.borrow().clone() else {
            continue;
        };
        // Failures after the exit do not show how mysqld ended.
        if has_exited(&mysqld, answers).await {
            continue;
        }

        let node = ctx.shared.config.borrow().clone();
        let Some(facts) = facts else { continue };
        if facts.incarnation != mysqld.incarnation(&node.boot_id) {
            continue;
        }

        let Some(mut info) = cache.get_or_read(&facts, &mysqld).await else {
            continue;
        };
        info.answers = answers;
        info.ending = !answers && listener_closed(&ctx.config.mysql.endpoint()).await && !mysqld.has_exited();

        let topology = ctx.snapshot.borrow().topology.record().cloned();
        let ack_count = topology.as_ref().map_or(1, |topology| topology.durability.ack_count());
        info.bypassed = ack_evidence.shortfall(ack_count).is_some();
        let is_primary = ctx.shared.role() == Role::Primary;
        let stored = file.get();
        let record = last_seen(
            &node.name,
            &node.cluster,
            &facts,
            info,
            topology.as_ref(),
            is_primary,
            stored.as_ref(),
        );
        file.set(record.or(stored));
    }
}

/// Returns whether mysqld has exited. If it no longer answers, first gives the exit time to become visible.
async fn has_exited(mysqld: &Arc<Mysqld>, answers: bool) -> bool {
    if answers {
        return mysqld.has_exited();
    }

    // A killed process closes its connections shortly before its exit is visible.
    sleep(EXIT_GRACE).await;
    mysqld.has_exited() || mysqld.is_terminated().await
}

fn warn_not_recorded(error: &dyn std::fmt::Display) {
    warn!(event = "not_noted", %error, "cannot record the server's state; 'prestart' will not rewind after a crash");
}

/// Returns whether nothing listens at `endpoint`. A clean shutdown closes the listener before any connection, whereas a
/// paused server keeps it open.
async fn listener_closed(endpoint: &Endpoint) -> bool {
    match endpoint {
        Endpoint::Socket(socket) => matches!(Mysqld::from_socket(socket), Err(FindError::NoListener { .. })),
        Endpoint::Tcp(HostPort { host, port }) => {
            let result = timeout(EXIT_GRACE, TcpStream::connect((host.as_str(), *port))).await;
            matches!(result, Ok(Err(refused)) if refused.kind() == ErrorKind::ConnectionRefused)
        }
    }
}

/// How long a killed process may outlive its connections.
const EXIT_GRACE: Duration = Duration::from_millis(300);

/// Returns whether there is no sign of a clean shutdown, which releases commits that wait for an acknowledgement and
/// closes connections.
fn is_responsive(server: &Server) -> bool {
    server.health.is_up() && !server.is_down() && !server.probe_retrying
}

/// The identity and state of a mysqld incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
struct IncarnationInfo {
    /// The engine's temporary tablespace.
    file: FileId,
    /// The uid of the mysqld process.
    owner: u32,
    /// One of its binlogs, or `None` if the index is unreadable.
    log: Option<String>,
    /// [`LastSeen::answers`].
    answers: bool,
    /// Commits may have returned without waiting, and no replica is known to have them yet.
    bypassed: bool,
    /// [`LastSeen::ending`], as seen now.
    ending: bool,
}

/// Caches [`read_info`]. Disk access on every reading would cost a tenth of an idle agent's work.
#[derive(Default)]
struct IncarnationCache {
    /// The incarnation that `info` describes.
    incarnation: String,
    info: Option<IncarnationInfo>,
    /// Whether a failure has been logged.
    warned: bool,
}

impl IncarnationCache {
    /// Returns the identity of the incarnation that `facts` were read from, or `None` if it cannot be read.
    async fn get_or_read(&mut self, facts: &ServerFacts, mysqld: &Arc<Mysqld>) -> Option<IncarnationInfo> {
        if self.info.is_some() && self.incarnation == facts.incarnation {
            return self.info.clone();
        }

        let result = read_info(facts, mysqld.clone()).await;
        if !self.warned
            && let Err(error) = &result
        {
            self.warned = true;
            warn_not_recorded(error);
        }

        self.incarnation.clone_from(&facts.incarnation);
        self.info = result.ok().flatten();
        self.info.clone()
    }
}

/// Reads an incarnation's identity from its files. Returns `None` if their location or the process's uid is unknown. It
/// also does if the process has exited by the end, because the files could then belong to a later incarnation.
async fn read_info(facts: &ServerFacts, mysqld: Arc<Mysqld>) -> Result<Option<IncarnationInfo>, DatadirError> {
    let Some(files) = facts.files.clone() else {
        return Ok(None);
    };
    let Ok(owner) = mysqld.uid() else { return Ok(None) };

    let result = spawn_blocking(move || {
        let newest = datadir::newest_binary_log(Path::new(&files.index), Path::new(&files.datadir)).ok();
        let log = newest.and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
        let file = datadir::file_id(Path::new(&files.temporary))?;
        Ok(IncarnationInfo {
            file,
            owner,
            log,
            answers: true,
            bypassed: false,
            ending: false,
        })
    });

    match result.await {
        Ok(result) if !mysqld.has_exited() => result.map(Some),
        _ => Ok(None),
    }
}

/// Builds the current record, or returns `None` if the location of the server's files is unknown.
///
/// `stored` is the previous record. If it describes an earlier incarnation, it only supplies `former`.
fn last_seen(
    name: &str,
    cluster: &str,
    facts: &ServerFacts,
    info: IncarnationInfo,
    topology: Option<&Topology>,
    has_primary_role: bool,
    stored: Option<&LastSeen>,
) -> Option<LastSeen> {
    let mut files = facts.files.clone()?;
    files.owner = Some(info.owner);

    let same_server = stored.filter(|stored| stored.cluster == cluster && stored.server_uuid == facts.server_uuid);
    let same_incarnation = same_server.filter(|stored| stored.incarnation == info.file);
    let former = match same_incarnation {
        Some(stored) => stored.former.clone(),
        None => same_server.and_then(LastSeen::as_former),
    };

    let commits_wait = facts.semi_sync.waits_for_any().is_some() && !info.bypassed;
    let mut wrote = same_incarnation.and_then(|stored| stored.wrote);
    if has_primary_role
        && let Some(topology) = topology
        && topology.primary.as_deref() == Some(name)
    {
        wrote = Some(WriteConditions {
            epoch: topology.epoch,
            lossless: topology.durability.is_enforced(),
            waited: commits_wait,
        });
    } else if !commits_wait && let Some(wrote) = &mut wrote {
        // Disabling semi-sync releases the waiting commits.
        wrote.waited = false;
    }

    Some(LastSeen {
        cluster: cluster.to_owned(),
        server_uuid: facts.server_uuid.clone(),
        files,
        incarnation: info.file,
        synced: facts.synced_commits,
        wrote,
        unmanaged_replicas: unmanaged_replicas(facts, topology, same_incarnation),
        log: info.log,
        answers: info.answers,
        ending: info.ending || same_incarnation.is_some_and(|stored| stored.ending),
        former,
    })
}

/// Returns the UUIDs of the server's replicas that are not members. `stored` is this incarnation's previous record.
fn unmanaged_replicas(facts: &ServerFacts, topology: Option<&Topology>, stored: Option<&LastSeen>) -> Vec<String> {
    let is_member = |uuid: &String| {
        topology.is_some_and(|topology| topology.members.values().any(|member| member.server_uuid == *uuid))
    };
    let mut replicas: Vec<String> = facts.replicas.iter().filter(|uuid| !is_member(uuid)).cloned().collect();

    // Containment disconnects the replicas, but they may have received the commits that still wait.
    let is_contained = !facts.super_read_only && facts.offline_mode;
    if is_contained && let Some(stored) = stored {
        replicas.retain(|uuid| !stored.unmanaged_replicas.contains(uuid));
        replicas.extend_from_slice(&stored.unmanaged_replicas);
    }
    replicas
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::facts::{SemiSync, SemiSyncSource, ServerFiles};
    use mysql_ha_core::recovery::rewind::FormerIncarnation;

    fn facts(waits: bool) -> ServerFacts {
        let source = SemiSyncSource {
            on: waits,
            count: 1,
            strict: true,
            counters: Default::default(),
        };
        ServerFacts {
            server_uuid: "u".into(),
            files: Some(ServerFiles::default()),
            semi_sync: SemiSync {
                source: Some(source),
                replica: None,
            },
            ..ServerFacts::default()
        }
    }

    const FILE: FileId = FileId { inode: 1, born: 1 };

    fn incarnation(born: u64) -> IncarnationInfo {
        IncarnationInfo {
            file: FileId { born, ..FILE },
            owner: 27,
            log: Some(format!("binlog.{born}")),
            answers: true,
            bypassed: false,
            ending: false,
        }
    }

    fn stored_record(wrote: Option<WriteConditions>) -> LastSeen {
        LastSeen {
            wrote,
            ..last_seen("db1", "c", &facts(true), incarnation(1), None, false, None).unwrap()
        }
    }

    const WROTE: WriteConditions = WriteConditions {
        epoch: 7,
        lossless: true,
        waited: true,
    };

    #[test]
    fn write_conditions_persist_for_the_incarnation() {
        let before = stored_record(Some(WROTE));
        let after = |waits, incarnation| {
            last_seen("db1", "c", &facts(waits), incarnation, None, false, Some(&before))
                .unwrap()
                .wrote
        };
        assert_eq!(after(true, incarnation(1)), Some(WROTE));
        // Demotion released the waiting commits, which is irreversible.
        assert_eq!(
            after(false, incarnation(1)),
            Some(WriteConditions { waited: false, ..WROTE })
        );
        assert_eq!(after(true, incarnation(2)), None);
    }

    /// Such commits are committed in the engine, and their clients have an OK. A rewind would lose them.
    #[test]
    fn commits_that_bypassed_semi_sync_have_not_waited() {
        let info = IncarnationInfo {
            bypassed: true,
            ..incarnation(1)
        };
        let before = stored_record(Some(WROTE));
        let after = last_seen("db1", "c", &facts(true), info, None, false, Some(&before)).unwrap();
        assert_eq!(after.wrote, Some(WriteConditions { waited: false, ..WROTE }));
    }

    #[test]
    fn shutdown_flag_persists_for_the_incarnation() {
        let record_after =
            |info, before: &LastSeen| last_seen("db1", "c", &facts(true), info, None, false, Some(before)).unwrap();
        let stopping = record_after(
            IncarnationInfo {
                ending: true,
                ..incarnation(1)
            },
            &stored_record(Some(WROTE)),
        );
        assert!(stopping.ending && record_after(incarnation(1), &stopping).ending);
        assert!(!record_after(incarnation(2), &stopping).ending);
    }

    #[test]
    fn replicas_outside_the_topology_are_unmanaged() {
        let facts = ServerFacts {
            replicas: vec!["r".into()],
            ..facts(true)
        };
        assert_eq!(
            last_seen("db1", "c", &facts, incarnation(1), None, false, None)
                .unwrap()
                .unmanaged_replicas,
            ["r"]
        );
    }

    #[test]
    fn incarnation_that_wrote_outlives_read_only_ones() {
        let wrote = stored_record(Some(WROTE));
        let next = |before: &LastSeen, born| {
            last_seen("db1", "c", &facts(true), incarnation(born), None, false, Some(before)).unwrap()
        };
        let former = FormerIncarnation {
            log: "binlog.1".into(),
            wrote: WROTE,
            answers: true,
            unmanaged_replicas: false,
        };
        let second = next(&wrote, 2);
        assert_eq!((second.wrote, second.former.as_ref()), (None, Some(&former)));
        assert_eq!(
            next(&second, 2).former.as_ref(),
            Some(&former),
            "the same incarnation again"
        );
        assert_eq!(
            next(&second, 3).former.as_ref(),
            Some(&former),
            "a later incarnation that wrote nothing"
        );
        let other = LastSeen {
            server_uuid: "another".into(),
            ..wrote
        };
        assert_eq!(next(&other, 2).former, None);
    }
}
