//! Monitors free space on the server's disks.
//!
//! The check runs on a blocking thread, because it hangs if the file system does.

use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::agent::shared::ServerCell;
use crate::os::mysqld::datadir;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::server::{DiskSpace, Health};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while the server is slow. The failure detector then needs to know whether the disk is full.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls the free space until the program ends.
pub(crate) async fn watch_disk_space(server: ServerCell) {
    let _ = server.changes().wait_for(|server| server.facts.is_some()).await;

    loop {
        let files_and_uuid = server.inspect(|server| {
            let (facts, _) = server.facts.as_ref()?;
            Some((facts.files.clone()?, facts.server_uuid.clone()))
        });
        let disk_space = match files_and_uuid {
            Some((files, uuid)) => spawn_blocking(move || fullest_disk(&files, &uuid)).await.ok().flatten(),
            None => None,
        };
        server.update(|server| server.disk_space = disk_space);

        // While the server is slow, the second wait ends at once.
        sleep(SLOW_POLL_INTERVAL).await;
        let mut changes = server.changes();
        let server_is_slow = changes.wait_for(|server| matches!(server.health, Health::Slow { .. }));
        let _ = timeout(POLL_INTERVAL, server_is_slow).await;
    }
}

/// Returns the disk with the least free space, or `None` if the files are not local or the query fails.
fn fullest_disk(files: &ServerFiles, uuid: &str) -> Option<DiskSpace> {
    let datadir = Path::new(&files.datadir);
    if datadir::server_uuid(datadir).as_deref() != Some(uuid) {
        return None;
    }

    // A replica with a full relay log disk can neither receive nor acknowledge.
    let log_directories = [&files.index, &files.relay]
        .into_iter()
        .filter_map(|file| Path::new(file).parent());
    std::iter::once(datadir)
        .chain(log_directories)
        .filter_map(|path| datadir::disk_space(path).ok())
        .min_by_key(|disk_space| disk_space.free)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `/proc` reports no free space, so it is always the fullest.
    #[test]
    fn binlog_and_relay_log_disks_are_both_checked() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("auto.cnf"), "[auto]\nserver-uuid=u\n").unwrap();
        let datadir = dir.path().display().to_string();
        let fullest = |index: &str, relay: &str| {
            let (index, relay) = (index.to_owned(), relay.to_owned());
            fullest_disk(
                &ServerFiles {
                    datadir: datadir.clone(),
                    index,
                    relay,
                    ..ServerFiles::default()
                },
                "u",
            )
            .unwrap()
            .path
        };
        let here = format!("{datadir}/log");
        assert_eq!(fullest(&here, &here), datadir);
        assert_eq!(fullest("/proc/log", &here), "/proc");
        assert_eq!(fullest(&here, "/proc/log"), "/proc");
    }
}
