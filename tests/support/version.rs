//! Version-dependent helpers, including faking a server's version. Debian ships one MySQL version and `@@version` is
//! read-only, so the string is patched in the running process. This tests how the agents handle versions, not whether
//! different versions replicate from each other.

use std::os::unix::fs::FileExt;

use super::host::{Host, Kind};

/// Larger mappings are caches.
const LARGEST: u64 = 16 << 20;

impl Host {
    /// Whether the server is MySQL 8.0, which has no tagged GTIDs and uses older statement names.
    pub async fn is_mysql_8_0(&self) -> bool {
        self.value::<String>("SELECT @@version").await.starts_with("8.0.")
    }

    /// Deletes the binary logs and the GTID history.
    pub async fn reset_binary_logs(&self) {
        self.execute(&[if self.is_mysql_8_0().await {
            "RESET MASTER"
        } else {
            "RESET BINARY LOGS AND GTIDS"
        }])
        .await;
    }

    /// Makes mysqld report the release `series` (such as `9.8`) until it exits.
    pub async fn fake_version(&self, series: &str) {
        let version: String = self.value("SELECT @@version").await;
        let rest = version.get(series.len()..).filter(|rest| rest.starts_with('.'));
        let rest = rest.unwrap_or_else(|| panic!("{series} differs in length from the series of {version}"));
        let replacement = format!("{series}{rest}");
        let pid = self.pid(Kind::Mysqld).expect("mysqld was started");
        replace_in_memory(pid, format!("{version}\0").as_bytes(), replacement.as_bytes());
        assert_eq!(self.value::<String>("SELECT @@version").await, replacement);
    }
}

/// Overwrites the start of each occurrence of `text` in a process's writable memory.
fn replace_in_memory(pid: u32, text: &[u8], by: &[u8]) {
    let memory = std::fs::File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/{pid}/mem"));
    let memory = memory.expect("the child's memory can be opened");
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("the child's memory maps can be read");
    for line in maps.lines() {
        let mut args = line.split_whitespace();
        let (from, to) = args
            .next()
            .and_then(|range| range.split_once('-'))
            .expect("the line starts with an address range");
        let [from, to] = [from, to].map(|end| u64::from_str_radix(end, 16).expect("the address is hexadecimal"));
        if !args.next().is_some_and(|may| may.starts_with("rw")) || to - from > LARGEST {
            continue;
        }
        let mut bytes = vec![0; usize::try_from(to - from).expect("the size fits in usize")];
        // Skip a region that has been unmapped since.
        let read = memory.read_at(&mut bytes, from).unwrap_or(0);
        for (at, _) in bytes[..read]
            .windows(text.len())
            .enumerate()
            .filter(|(_, window)| *window == text)
        {
            memory
                .write_all_at(by, from + at as u64)
                .expect("the memory can be written");
        }
    }
}
