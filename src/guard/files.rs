//! Reads the lease file and the membership marker for the guard.

use std::path::PathBuf;
use std::time::Duration;

use tracing::warn;

use crate::config::Config;
use crate::os::clock;
use crate::os::files::background_io::BackgroundIo;
use crate::os::files::lease_file::{self, LeaseFile, LeaseReader};
use crate::store::{self, StoreError};
use mysql_ha_core::fencing::guard::{Lease, Marker};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::time::Moment;

/// The polling interval for the lease file, and for probing a server that has no lease.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Lease file and marker as last read.
#[derive(Debug)]
pub struct Files {
    pub lease_path: PathBuf,
    /// The lease file of an agent with the guard's own name.
    own_path: PathBuf,
    state_dir: PathBuf,
    cluster: String,
    boot_id: String,
    reader: LeaseReader,
    lease: Option<Lease>,
    /// `fencing.budget`. The agent's value replaces ours, which may be older and too large for its lease.
    pub budget: Duration,
    marker: Marker,
    /// The agent's pid: the process that has locked `state_dir`.
    agent: Option<u32>,
    marker_io: BackgroundIo<StateDirReading>,
    warned_lease: bool,
    warned_marker: bool,
}

/// The result of one background read of `state_dir`.
#[derive(Debug)]
struct StateDirReading {
    marker: Result<Marker, StoreError>,
    /// The pid of the process that has locked the directory, if any.
    lock_holder: Option<u32>,
}

impl Files {
    /// Sets up the paths without reading anything.
    pub fn new(config: &Config, boot_id: &str) -> Self {
        let own_path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
        Self {
            lease_path: own_path.clone(),
            own_path,
            state_dir: config.state_dir.clone(),
            cluster: config.cluster.clone(),
            boot_id: boot_id.to_owned(),
            reader: LeaseReader::default(),
            lease: None,
            budget: config.fencing.budget,
            marker: Marker::Unknown,
            agent: None,
            marker_io: BackgroundIo::default(),
            warned_lease: false,
            warned_marker: false,
        }
    }

    /// Returns whether the agent has the guard's name, and therefore reads its fence reports.
    pub fn has_same_name(&self) -> bool {
        self.lease_path == self.own_path
    }

    /// Returns the lease from the file, or the last known lease if the file has none (case 9 in [`crate::guard`]).
    pub fn lease(&mut self) -> Option<Lease> {
        let reading = self.reader.read(&self.lease_path);
        if let Err(why) = &reading
            && !self.warned_lease
        {
            warn!(event = "lease_file", path = %self.lease_path.display(), %why,
                "cannot read the lease file; using the last known expiry");
        }
        self.warned_lease = reading.is_err();

        if let Ok(Some(state)) = reading
            && state.boot_id == self.boot_id
        {
            self.budget = state.budget;
            self.lease = Some(Lease {
                until: state.until,
                instance: state.instance,
            });
        }
        self.lease.clone()
    }

    /// Returns the lease of a writable server. If [`Self::lease`] is not valid at `now`, switches to the lease that the
    /// server's agent holds under another name, if any (case 21 in [`crate::guard`]).
    pub fn lease_by_any_name(&mut self, now: Moment) -> Option<Lease> {
        let lease = self.lease();
        let deadline = lease.as_ref().and_then(|lease| lease.until);
        if deadline.is_some_and(|deadline| now < deadline) {
            return lease;
        }

        let Some(path) = self.find_agent_lease(now) else {
            return lease;
        };
        let warning = Message::new("the agent and the guard have different names; using the agent's lease file")
            .with_hint("set `name` in the configuration and restart the guard");
        warn!(event = "another_name", path = %path.display(), "{warning}");

        self.lease_path = path;
        self.lease()
    }

    /// Finds a file in `run_dir` with a valid lease of the process that has locked `state_dir`.
    fn find_agent_lease(&self, now: Moment) -> Option<PathBuf> {
        let run_dir = self.lease_path.parent()?;
        let cluster_prefix = format!("{}-", self.cluster);

        for (path, state) in lease_file::valid_leases(run_dir, &self.boot_id, now) {
            let file_name = path.file_name().unwrap_or_default().to_string_lossy();
            if Some(state.pid) == self.agent && file_name.starts_with(&cluster_prefix) {
                return Some(path);
            }
        }
        None
    }

    /// Returns whether the file shows a lease with more than the budget left. Called during a fence.
    pub fn is_lease_renewed(&self, now: Moment) -> bool {
        let Ok(Some(state)) = self.reader.clone().read(&self.lease_path) else {
            return false;
        };
        state.boot_id == self.boot_id && state.fence_at().is_some_and(|fence_at| now < fence_at)
    }

    /// Completes when the lease file shows no more than the budget of the lease left.
    pub fn fence_due(&self) -> impl Future<Output = ()> + use<> {
        let mut reader = self.reader.clone();
        let path = self.lease_path.clone();
        let boot_id = self.boot_id.clone();

        async move {
            loop {
                let remaining = match reader.read(&path) {
                    Ok(Some(state)) if state.boot_id == boot_id => match state.fence_at() {
                        Some(fence_at) => fence_at.until(clock::now()),
                        // The agent has no lease.
                        None => Duration::ZERO,
                    },
                    // The file says nothing about this boot, so keep polling.
                    _ => POLL_INTERVAL,
                };
                if remaining.is_zero() {
                    return;
                }
                tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
            }
        }
    }

    /// Rereads the marker. Returns the last known value if the disk hangs or fails.
    pub async fn marker(&mut self) -> Marker {
        let state_dir = self.state_dir.clone();
        let cluster = self.cluster.clone();
        let read = move || StateDirReading {
            marker: read_marker(&state_dir, &cluster),
            lock_holder: store::lock_holder(&state_dir),
        };
        let Some(reading) = self.marker_io.run(read).await else {
            return self.marker.clone();
        };

        match reading.marker {
            Ok(marker) => {
                self.marker = marker;
                self.warned_marker = false;
            }
            // Warn only once: on a replica this runs four times per second.
            Err(_) if self.warned_marker => {}
            Err(error) => {
                self.warned_marker = true;
                warn!(event = "marker", %error, "cannot read member.json or copy.json in state_dir");
            }
        }

        self.agent = reading.lock_holder.or(self.agent);
        self.marker.clone()
    }
}

/// Returns the server that `cluster` manages on this host, or `Marker::Absent` if there is none to fence.
fn read_marker(state_dir: &std::path::Path, cluster: &str) -> Result<Marker, StoreError> {
    // A clone clears `super_read_only` to drop tables, and must not be fenced. The server was read-only and had no
    // lease when it began (`core::recovery::preconditions`). Even a malformed clone record counts.
    match store::clone_state(state_dir).try_read() {
        Ok(None) => {}
        // An I/O error proves nothing, so keep the last known marker.
        Err(error @ StoreError::Io { .. }) => return Err(error),
        Ok(Some(_)) | Err(_) => return Ok(Marker::Absent),
    }

    // A restore that is loading a dump must not be fenced either.
    if store::has_restore_state(state_dir)? {
        return Ok(Marker::Absent);
    }

    match store::member(state_dir).try_read()? {
        Some(member) if member.adopted && member.cluster == cluster => Ok(Marker::Of(member.server_uuid)),
        _ => Ok(Marker::Absent),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: &str = "11111111-1111-1111-1111-111111111111";

    fn files(dir: &std::path::Path) -> Files {
        Files {
            lease_path: dir.join("run/lease"),
            own_path: dir.join("run/lease"),
            state_dir: dir.to_owned(),
            cluster: "orders".into(),
            boot_id: BOOT.into(),
            reader: LeaseReader::default(),
            lease: None,
            budget: Duration::from_secs(1),
            marker: Marker::Unknown,
            agent: None,
            marker_io: BackgroundIo::default(),
            warned_lease: false,
            warned_marker: false,
        }
    }

    /// Case 9 in `src/guard/mod.rs`.
    #[test]
    fn lease_stays_valid_if_the_file_is_deleted_or_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = files(dir.path());
        assert_eq!(files.lease(), None);
        let mut file = LeaseFile::open(&files.lease_path, BOOT, "agent", Duration::from_secs(1)).unwrap();
        assert_eq!(files.lease(), None, "the file is open but unwritten");
        file.write(Some(Moment(7))).unwrap();
        let granted = files.lease();
        assert_eq!(granted.as_ref().and_then(|lease| lease.until), Some(Moment(7)));
        let path = files.lease_path.clone();
        for corrupt in [
            &(|| std::fs::write(&path, "torn").unwrap()) as &dyn Fn(),
            &|| std::fs::write(&path, "").unwrap(),
            &|| std::fs::remove_file(&path).unwrap(),
            &|| std::fs::create_dir(&path).unwrap(),
        ] {
            corrupt();
            assert_eq!(files.lease(), granted);
        }
        std::fs::remove_dir(&path).unwrap();
        file.write(None).unwrap();
        assert_eq!(
            files.lease().map(|lease| lease.until),
            Some(None),
            "the agent reports no lease"
        );
    }

    /// Case 8 in `src/guard/mod.rs`.
    #[test]
    fn lease_from_another_boot_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = files(dir.path());
        let other_boot = "22222222-2222-2222-2222-222222222222";
        LeaseFile::open(&files.lease_path, other_boot, "agent", Duration::from_secs(1))
            .unwrap()
            .write(Some(Moment(7)))
            .unwrap();
        assert_eq!(files.lease(), None);
    }

    /// Polls until the marker is `expected`. On a busy machine a read may time out and deliver its result later.
    async fn await_marker(files: &mut Files, expected: Marker) {
        for _ in 0..100 {
            if files.marker().await == expected {
                return;
            }
        }
        panic!("never {expected:?}: {files:?}");
    }

    #[tokio::test]
    async fn marker_counts_only_if_adopted_by_this_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = files(dir.path());
        let write = |text: &str| std::fs::write(dir.path().join("member.json"), text).unwrap();
        write("{");
        assert_eq!(files.marker().await, Marker::Unknown);
        std::fs::remove_file(dir.path().join("member.json")).unwrap();
        await_marker(&mut files, Marker::Absent).await;
        write(r#"{"cluster": "orders", "server_uuid": "u", "adopted": true}"#);
        await_marker(&mut files, Marker::Of("u".into())).await;
        write("{");
        assert_eq!(
            files.marker().await,
            Marker::Of("u".into()),
            "the last valid marker is kept"
        );
        for other in [
            r#"{"cluster": "others", "server_uuid": "u", "adopted": true}"#,
            r#"{"cluster": "orders", "server_uuid": "u", "adopted": false}"#,
        ] {
            write(other);
            await_marker(&mut files, Marker::Absent).await;
        }
        write(r#"{"cluster": "orders", "server_uuid": "u", "adopted": true}"#);
        await_marker(&mut files, Marker::Of("u".into())).await;
        // A clone is in progress.
        std::fs::write(dir.path().join("copy.json"), "{").unwrap();
        await_marker(&mut files, Marker::Absent).await;
    }
}
