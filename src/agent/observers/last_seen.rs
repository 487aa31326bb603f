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
use mysql_ha_core::model::facts::{ServerFacts, ServerFiles};
use mysql_ha_core::model::records::{Role, Topology};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::recovery::rewind::{FileId, LastSeen, WriteConditions};

/// Maintains the state file until the program ends.
pub(crate) async fn record_last_seen(ctx: TaskContext) {
    let file = store::last_seen(&ctx.config.state_dir);
    let open = move || Persisted::open(file, Some(|error| warn_not_recorded(error)));
    let Ok(file) = spawn_blocking(open).await else { return };
    let mut changes = ctx.shared.server.changes();
    // Cached: disk access on every reading would cost a tenth of an idle agent's work.
    let mut known: Option<(String, IncarnationInfo)> = None;
    let mut warned = false;
    while changes.changed().await.is_ok() {
        let (answers, facts) = {
            let server = changes.borrow_and_update();
            (
                is_responsive(&server),
                server.facts.as_ref().map(|(facts, _)| facts.clone()),
            )
        };
        let Some(mysqld) = ctx.mysqld.borrow().clone() else {
            continue;
        };
        if !answers {
            // A killed process closes its connections shortly before its exit is visible.
            sleep(EXIT_GRACE).await;
        }
        // Failures after the exit do not show how mysqld ended.
        if mysqld.has_exited() || (!answers && mysqld.is_terminated().await) {
            continue;
        }
        let node = ctx.shared.config.borrow().clone();
        let Some(facts) = facts.filter(|facts| facts.incarnation == mysqld.incarnation(&node.boot_id)) else {
            continue;
        };
        if known
            .as_ref()
            .is_none_or(|(incarnation, _)| *incarnation != facts.incarnation)
        {
            let new_info = read_info(&facts, mysqld.clone()).await.unwrap_or_else(|error| {
                if !std::mem::replace(&mut warned, true) {
                    warn_not_recorded(&error);
                }
                None
            });
            known = new_info.map(|info| (facts.incarnation.clone(), info));
        }
        let Some((_, info)) = &known else { continue };
        let ending = !answers && listener_closed(&ctx.config.mysql.endpoint()).await && !mysqld.has_exited();
        let info = IncarnationInfo {
            answers,
            ending,
            ..info.clone()
        };
        let topology = ctx.snapshot.borrow().topology.record().cloned();
        let primary = ctx.shared.role() == Role::Primary;
        let stored = file.get();
        let record = last_seen(
            &node.name,
            &node.cluster,
            &facts,
            info,
            topology.as_ref(),
            primary,
            stored.as_ref(),
        );
        file.set(record.or(stored));
    }
}

fn warn_not_recorded(error: &dyn std::fmt::Display) {
    warn!(event = "not_noted", %error, "cannot record the server's state; 'prestart' will not rewind after a crash");
}

/// A clean shutdown closes the listener before any connection. A paused server keeps it open.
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
    /// [`LastSeen::ending`], as seen now.
    ending: bool,
}

/// Reads the files, then checks that the process is alive. After its exit they could belong to a later incarnation.
async fn read_info(facts: &ServerFacts, mysqld: Arc<Mysqld>) -> Result<Option<IncarnationInfo>, DatadirError> {
    let Some(files) = facts.files.clone() else {
        return Ok(None);
    };
    let Ok(owner) = mysqld.uid() else { return Ok(None) };
    let result = spawn_blocking(move || {
        let newest = datadir::newest_binary_log(Path::new(&files.index), Path::new(&files.datadir)).ok();
        let log = newest.and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
        let file = datadir::file_id(Path::new(&files.temporary));
        file.map(|file| IncarnationInfo {
            file,
            owner,
            log,
            answers: true,
            ending: false,
        })
    });
    match result.await {
        Ok(result) if !mysqld.has_exited() => result.map(Some),
        _ => Ok(None),
    }
}

/// Builds the current record. `primary` is whether the agent has that role. `stored` is the previous record; if it
/// describes an earlier incarnation, it only supplies `former`.
fn last_seen(
    name: &str,
    cluster: &str,
    facts: &ServerFacts,
    info: IncarnationInfo,
    topology: Option<&Topology>,
    primary: bool,
    stored: Option<&LastSeen>,
) -> Option<LastSeen> {
    let waited = facts.semi_sync.waits_for_any().is_some();
    let same_server = stored.filter(|stored| stored.cluster == cluster && stored.server_uuid == facts.server_uuid);
    let before = same_server.filter(|stored| stored.incarnation == info.file);
    let as_primary = topology.filter(|topology| primary && topology.primary.as_deref() == Some(name));
    let wrote = match as_primary {
        Some(topology) => Some(WriteConditions {
            epoch: topology.epoch,
            lossless: topology.durability.is_enforced(),
            waited,
        }),
        // Disabling semi-sync releases the waiting commits.
        None => before.and_then(|before| before.wrote).map(|wrote| WriteConditions {
            waited: wrote.waited && waited,
            ..wrote
        }),
    };
    let member = |uuid: &String| {
        topology.is_some_and(|topology| topology.members.values().any(|member| member.server_uuid == *uuid))
    };
    let mut unmanaged_replicas: Vec<String> = facts.replicas.iter().filter(|uuid| !member(uuid)).cloned().collect();
    // Containment disconnects them, but they may have received the commits that still wait.
    if let Some(before) = before.filter(|_| !facts.super_read_only && facts.offline_mode) {
        unmanaged_replicas.retain(|uuid| !before.unmanaged_replicas.contains(uuid));
        unmanaged_replicas.extend_from_slice(&before.unmanaged_replicas);
    }
    Some(LastSeen {
        cluster: cluster.to_owned(),
        server_uuid: facts.server_uuid.clone(),
        files: ServerFiles {
            owner: Some(info.owner),
            ..facts.files.clone()?
        },
        incarnation: info.file,
        synced: facts.synced_commits,
        wrote,
        unmanaged_replicas,
        log: info.log,
        answers: info.answers,
        ending: info.ending || before.is_some_and(|before| before.ending),
        former: match before {
            Some(before) => before.former.clone(),
            None => same_server.and_then(LastSeen::as_former),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::facts::{SemiSync, SemiSyncSource};
    use mysql_ha_core::recovery::rewind::FormerIncarnation;

    fn facts(waits: bool) -> ServerFacts {
        let source = SemiSyncSource {
            on: waits,
            count: 1,
            strict: true,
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
