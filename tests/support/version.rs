//! Version-dependent helpers, including faking a server's version. Debian ships one MySQL version and `@@version` is
//! read-only, so the string is patched in the running process. This tests how the agents handle versions, not whether
//! different versions replicate from each other.

use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::host::{Host, Kind};

/// The size of the largest memory region that is searched. Larger ones are caches.
const MAX_REGION_BYTES: u64 = 16 << 20;

impl Host {
    /// Whether the server is MySQL 8.0, which has no tagged GTIDs and uses older statement names.
    pub async fn is_mysql_8_0(&self) -> bool {
        self.value::<String>("SELECT @@version").await.starts_with("8.0.")
    }

    /// Deletes the binary logs and the GTID history.
    pub async fn reset_binary_logs(&self) {
        let statement = if self.is_mysql_8_0().await {
            "RESET MASTER"
        } else {
            "RESET BINARY LOGS AND GTIDS"
        };
        self.execute(&[statement]).await;
    }

    /// Makes mysqld report the release `series` (such as `9.8`) until it exits.
    pub async fn fake_version(&self, series: &str) {
        let version: String = self.value("SELECT @@version").await;
        let patch_level = version.get(series.len()..).unwrap_or_default();
        assert!(
            patch_level.starts_with('.'),
            "{series} differs in length from the series of {version}"
        );
        let replacement = format!("{series}{patch_level}");

        let pid = self.pid(Kind::Mysqld).expect("mysqld was started");
        replace_in_memory(pid, format!("{version}\0").as_bytes(), replacement.as_bytes());
        assert_eq!(self.value::<String>("SELECT @@version").await, replacement);
    }
}

/// Overwrites the start of each occurrence of `text` in a process's writable memory.
fn replace_in_memory(pid: u32, text: &[u8], replacement: &[u8]) {
    let memory = std::fs::File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/{pid}/mem"));
    let memory = memory.expect("the child's memory can be opened");

    for region in writable_regions(pid) {
        let size = region.end - region.start;
        if size > MAX_REGION_BYTES {
            continue;
        }

        let mut bytes = vec![0; usize::try_from(size).expect("the size fits in usize")];
        // Skip a region that has been unmapped since.
        let bytes_read = memory.read_at(&mut bytes, region.start).unwrap_or(0);

        for (offset, window) in bytes[..bytes_read].windows(text.len()).enumerate() {
            if window == text {
                memory
                    .write_all_at(replacement, region.start + offset as u64)
                    .expect("the memory can be written");
            }
        }
    }
}

/// Returns the address ranges that a process can read and write.
fn writable_regions(pid: u32) -> Vec<Range<u64>> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("the child's memory maps can be read");
    let parse_address = |hex| u64::from_str_radix(hex, 16).expect("the address is hexadecimal");

    let mut regions = Vec::new();
    for line in maps.lines() {
        let mut fields = line.split_whitespace();
        let range = fields.next().unwrap_or_default();
        let permissions = fields.next().unwrap_or_default();

        let (start, end) = range.split_once('-').expect("the line starts with an address range");
        if permissions.starts_with("rw") {
            regions.push(parse_address(start)..parse_address(end));
        }
    }
    regions
}
