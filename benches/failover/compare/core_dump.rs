//! A large mysqld on db1 that dumps core into its data directory.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use support::{Cluster, Host, Kind, repository, resident_kb, wait_until_settled};
use tempfile::TempDir;

const RESIDENT_KB: u64 = 5_000_000;
const DUMP_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct CoreDump {
    /// Deleted on drop, with the core file.
    data: TempDir,
    /// Holds the memory.
    _session: Conn,
}

impl CoreDump {
    /// Call this before the agents start.
    pub(super) async fn prepare(cluster: &Cluster) -> Self {
        for (name, expected) in [("core_pattern", "core"), ("core_uses_pid", "0")] {
            let value = std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).expect("the sysctl exists");
            assert_eq!(value.trim(), expected, "this case needs another kernel.{name}");
        }

        Self {
            data: move_data_to_disk(cluster).await,
            _session: fill_memory(cluster.host("db1")).await,
        }
    }

    /// Waits for mysqld's exit, and returns how many bytes its core file lacks.
    pub(super) async fn missing_bytes(&self, cluster: &Cluster) -> u64 {
        let status = wait_until_settled("mysqld has exited", DUMP_TIMEOUT, async || {
            let status = cluster.host("db1").exit_status(Kind::Mysqld);
            status.ok_or_else(|| "it is running".to_owned())
        })
        .await;

        let path = self.data.path().join("core");
        let size = std::fs::metadata(&path).expect("mysqld has left a core file").len();
        let declared = declared_size(&path);
        eprintln!("mysqld ended with {status}; its core file has {size} of {declared} bytes");
        declared.saturating_sub(size)
    }
}

/// Moves only db1's data. On a shared disk, the dump would stall the other hosts too.
async fn move_data_to_disk(cluster: &Cluster) -> TempDir {
    let host = cluster.host("db1");
    let directory = TempDir::with_prefix_in("core-dump-", repository().join("target")).expect("target is writable");
    let on_disk = directory.path().display().to_string();
    let data = host.data_directory().display().to_string();

    host.stop(Kind::Mysqld).await;
    host.run(&["cp", "-aT", &data, &on_disk]);
    host.run(&["mount", "--bind", &on_disk, &data]);
    cluster.start_mysqld("db1").await;

    for replica in &cluster.hosts[1..] {
        cluster.follow(&replica.name, "db1").await;
        cluster.wait_for_replica(&replica.name, "db1").await;
    }
    directory
}

/// Uses session variables, because a core file can leave out the buffer pool.
async fn fill_memory(host: &Host) -> Conn {
    let pid = host.pid(Kind::Mysqld).expect("mysqld is running");
    let mut session = host.connect(false).await.expect("root can log in");

    let variables = RESIDENT_KB.saturating_sub(resident_kb(pid)).div_ceil(50_000);
    for number in 0..variables {
        let fill = format!("SET @ballast{number} = REPEAT(REPEAT('x', 1024), 50000)");
        session.query_drop(fill).await.expect("there is enough memory");
    }
    eprintln!("mysqld has {} kB resident", resident_kb(pid));
    session
}

/// Returns where the last segment of a little-endian ELF64 file ends. The field names are those of elf(5).
fn declared_size(path: &Path) -> u64 {
    let file = File::open(path).expect("the core file can be read");
    let field = |offset: u64, length: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..length], offset)
            .expect("the core file has its headers");
        u64::from_le_bytes(bytes)
    };
    let e_phoff = field(32, 8);
    let e_phentsize = field(54, 2);
    let e_phnum = field(56, 2);

    let mut end = 0;
    for index in 0..e_phnum {
        let header = e_phoff + index * e_phentsize;
        let p_offset = field(header + 8, 8);
        let p_filesz = field(header + 32, 8);
        end = u64::max(end, p_offset + p_filesz);
    }
    end
}
