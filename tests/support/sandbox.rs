//! A test's environment: its directory, network and async runtime.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use rustix::fs::{FlockOperation, flock};

use super::network::Network;
use super::process::{OrphanPolicy, command};

/// The directory and network of one test. Cheap to clone.
#[derive(Clone)]
pub struct Sandbox(Arc<Inner>);

struct Inner {
    name: String,
    folder: PathBuf,
    /// A separate directory, because a Unix socket path is limited to 107 bytes.
    sockets: PathBuf,
    network: Network,
    orphan_policy: OrphanPolicy,
    clusters: AtomicU8,
}

/// Runs a test in a new environment. Its files are removed on success, and kept after a panic until the test runs
/// again. `.config/nextest.toml` decides how many tests run at once.
pub fn run<T: Send>(name: &str, body: impl AsyncFnOnce(Sandbox) -> T + Send) -> T {
    run_in_sandbox(name, "target/live", OrphanPolicy::Bound, body)
}

/// Like [`run`], but on a real disk: `tests/run` mounts a tmpfs over the usual directory.
pub fn run_on_disk<T: Send>(name: &str, body: impl AsyncFnOnce(Sandbox) -> T + Send) -> T {
    run_in_sandbox(name, "target/live-disk", OrphanPolicy::Bound, body)
}

/// Like [`run`], but keeps the files and leaves the processes running, unless the body panics.
pub fn run_kept<T: Send>(name: &str, body: impl AsyncFnOnce(Sandbox) -> T + Send) -> T {
    run_in_sandbox(name, "target/live", OrphanPolicy::Free, body)
}

/// Runs `body` on its own thread and runtime, in a new sandbox whose directory is below `parent`.
fn run_in_sandbox<T: Send>(
    name: &str,
    parent: &str,
    orphan_policy: OrphanPolicy,
    body: impl AsyncFnOnce(Sandbox) -> T + Send,
) -> T {
    let run_test = move || {
        let sandbox = Sandbox::new(name, parent, orphan_policy);
        // Enter before spawning threads. They inherit the namespace, and create their sockets in it.
        sandbox.network().enter();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(4)
            .thread_name(name)
            .enable_all()
            .build()
            .expect("a runtime can be built");
        runtime.block_on(body(sandbox))
    };

    // Use a new thread, so that the test runner's thread stays in its own namespace.
    let outcome = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn_scoped(scope, run_test);
        thread.expect("a thread can be started").join()
    });

    outcome.unwrap_or_else(|panic| {
        // Repeat the message after the diagnostics, because often only the end of a log is read or kept.
        let reason = panic_message(panic.as_ref()).unwrap_or("for a reason that is no text");
        eprintln!("\n{name} failed: {reason}");
        std::panic::resume_unwind(panic)
    })
}

/// Returns the message of a panic, or `None` if its payload is not text.
pub fn panic_message(payload: &(dyn Any + Send)) -> Option<&str> {
    if let Some(message) = payload.downcast_ref::<String>() {
        return Some(message);
    }
    payload.downcast_ref::<&str>().copied()
}

impl Sandbox {
    /// Installs the servers if necessary, removes what earlier runs left, and creates the directories and the network.
    fn new(name: &str, parent: &str, orphan_policy: OrphanPolicy) -> Self {
        command(&[&repository().join("tests/servers").display().to_string()]);
        let live = repository().join(parent);
        sweep(&live, name);

        let folder = live.join(format!("{name}-{}", std::process::id()));
        // Tests in one process may run concurrently.
        static NUMBER: AtomicU8 = AtomicU8::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let sockets = std::env::temp_dir().join(format!("{SOCKETS_PREFIX}{number}-{}", std::process::id()));
        for path in [&folder, &sockets] {
            std::fs::create_dir_all(path).unwrap_or_else(|error| panic!("cannot create {}: {error}", path.display()));
        }

        Self(Arc::new(Inner {
            name: name.to_owned(),
            folder,
            sockets,
            network: Network::new(orphan_policy),
            orphan_policy,
            clusters: AtomicU8::new(0),
        }))
    }

    /// Returns the test's name.
    pub(super) fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the test's directory.
    pub fn folder(&self) -> &Path {
        &self.0.folder
    }

    /// Returns the directory for Unix sockets.
    pub fn sockets(&self) -> &Path {
        &self.0.sockets
    }

    /// Whether hosts can be cut off and packets dropped; with loopback addresses they cannot.
    pub fn can_partition(&self) -> bool {
        matches!(self.0.network, Network::Namespaces(_))
    }

    /// Panics unless each host has its own network and mount namespaces.
    pub fn require_namespaces(&self) {
        assert!(
            self.can_partition(),
            "this test needs namespaces: run it as root, without MYSQL_HA_NET=loopback"
        );
    }

    pub(super) fn network(&self) -> &Network {
        &self.0.network
    }

    pub(super) fn orphan_policy(&self) -> OrphanPolicy {
        self.0.orphan_policy
    }

    /// Allocates the number of a new cluster, counting from 0.
    pub(super) fn next_cluster(&self) -> u8 {
        self.0.clusters.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a path in `target/servers`, which `tests/servers` populates.
    pub(super) fn servers(&self, name: &str) -> PathBuf {
        repository().join("target/servers").join(name)
    }

    /// Like [`Self::servers`], for a `version` from [`install_mysql`] if one is given.
    pub(super) fn mysql(&self, version: Option<&str>, name: &str) -> PathBuf {
        self.servers(version.unwrap_or_default()).join(name)
    }
}

/// Installs another MySQL version, with micromamba. Call it before [`run`], whose namespace has no network.
pub fn install_mysql(version: &str) {
    let destination = format!(
        "MYSQL_HA_SERVERS={}",
        repository().join("target/servers").join(version).display()
    );
    let script = repository().join("tests/servers").display().to_string();
    command(&[
        "env",
        &format!("MYSQL_HA_TEST_VERSION={version}"),
        &destination,
        &script,
    ]);
}

impl Drop for Inner {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        if !has_failed && self.orphan_policy == OrphanPolicy::Free {
            return;
        }

        if has_failed {
            std::fs::write(self.folder.join(FAILURE_MARKER), "").unwrap_or_default();
            eprintln!("\nthe files of this test are kept in {}", self.folder.display());
        } else {
            std::fs::remove_dir_all(&self.folder).unwrap_or_default();
        }

        std::fs::remove_dir_all(&self.sockets).unwrap_or_default();
        if let Network::Namespaces(hub) = &mut self.network {
            hub.kill();
        }
    }
}

/// Waits for an exclusive lock that all test processes of this checkout share. Dropping the file releases it.
pub fn lock(name: &str) -> std::fs::File {
    let path = repository().join(format!("target/{name}.lock"));
    let file = std::fs::File::create(&path).unwrap_or_else(|error| panic!("cannot create {}: {error}", path.display()));
    rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockExclusive)).expect("the file can be locked");
    file
}

const SOCKETS_PREFIX: &str = "mysql-ha-live-";
/// Marks the folder of a test that failed.
const FAILURE_MARKER: &str = "FAILED";

/// The repository's top folder.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate is in tests/support")
}

/// Removes files left by killed runs and by earlier failures of this test. Their processes and namespaces are gone.
fn sweep(live: &Path, name: &str) {
    remove_abandoned(live, "", name);
    remove_abandoned(&std::env::temp_dir(), SOCKETS_PREFIX, name);
}

/// Removes the directories in `parent` that start with `prefix` and end in the PID of an exited process. Keeps those of
/// other tests that failed, and those whose servers were left running.
fn remove_abandoned(parent: &Path, prefix: &str, test_name: &str) {
    let Ok(entries) = std::fs::read_dir(parent) else {
        return;
    };

    for entry in entries.flatten() {
        let file_name = entry.file_name().to_string_lossy().into_owned();
        if !file_name.starts_with(prefix) {
            continue;
        }
        let Some((owner, pid)) = file_name.rsplit_once('-') else {
            continue;
        };
        let Ok(pid) = pid.parse::<u32>() else {
            continue;
        };

        let directory = entry.path();
        let has_exited = !Path::new(&format!("/proc/{pid}")).exists();
        let is_other_failure = owner != test_name && directory.join(FAILURE_MARKER).exists();
        let is_left_running = directory.join(LEFT_RUNNING).exists();
        if has_exited && !is_other_failure && !is_left_running {
            std::fs::remove_dir_all(directory).unwrap_or_default();
        }
    }
}

/// Marks a folder whose servers were left running on purpose.
pub(super) const LEFT_RUNNING: &str = "RUNNING";
