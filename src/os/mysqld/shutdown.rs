//! Recognizes a clean shutdown of mysqld by its sockets.
//!
//! mysqld first closes its listeners, then its connections. It may then spend minutes on rollback, purge and flushing.
//! A frozen server keeps its listeners, and so does one whose socket file was deleted.

use std::collections::HashSet;
use std::{fs, io};

use crate::os::files::errors::if_exists;

/// How far a shutdown has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// No listener is left, but connections are open.
    Draining,
    /// No connection is left either. The process can never acknowledge a write again.
    Disconnected,
}

/// Returns the shutdown phase of a mysqld that was listening before. `None` if it still listens, or if `/proc` cannot
/// be read.
pub fn phase(pid: i32) -> Option<Shutdown> {
    let inodes = socket_inodes(pid).ok()?;
    let table =
        |name| fs::read(format!("/proc/{pid}/net/{name}")).map(|text| String::from_utf8_lossy(&text).into_owned());
    let tcp6 = if_exists(table("tcp6")).ok()?.unwrap_or_default();
    classify(&inodes, &(table("tcp").ok()? + &tcp6), &table("unix").ok()?)
}

fn socket_inodes(pid: i32) -> io::Result<HashSet<String>> {
    let mut inodes = HashSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Some(target) = if_exists(fs::read_link(entry?.path()))? else {
            continue;
        };
        let inode = target
            .to_str()
            .and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']'));
        inodes.extend(inode.map(str::to_owned));
    }
    Ok(inodes)
}

/// The columns are described in proc_net(5).
fn classify(inodes: &HashSet<String>, tcp: &str, unix: &str) -> Option<Shutdown> {
    const TCP_LISTEN: &str = "0A";
    const UNIX_LISTEN: &str = "00010000";
    let column = |line, index| str::split_whitespace(line).nth(index);
    let owned = |line, index| column(line, index).is_some_and(|inode| inodes.contains(inode));
    let tcp = tcp.lines().filter(|line| owned(*line, 9));
    // Accepted connections carry the listener's path. The connection to the journal has none.
    let unix = unix
        .lines()
        .filter(|line| owned(*line, 6) && column(*line, 7).is_some());
    let mut phase = Shutdown::Disconnected;
    for socket in tcp.chain(unix) {
        if matches!(column(socket, 3), Some(TCP_LISTEN | UNIX_LISTEN)) {
            return None;
        }
        phase = Shutdown::Draining;
    }
    Some(phase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_without_listeners_and_clients_is_disconnected() {
        let tcp = "0: 0:0CEA 0:0000 0A 0:0 0:0 0 0 0 1 1\n1: 0:0CEA 0:9000 01 0:0 0:0 0 0 0 2 1";
        let unix = "0: 2 0 00010000 0001 01 3 /s\n0: 3 0 00000000 0001 03 4 /s\n0: 3 0 00000000 0001 03 5";
        let phase = |inodes: &str| classify(&inodes.split(' ').map(str::to_owned).collect(), tcp, unix);
        assert_eq!(["1 2", "2 3"].map(phase), [None; 2]);
        assert_eq!(["2", "4 5"].map(phase), [Some(Shutdown::Draining); 2]);
        assert_eq!(phase("5"), Some(Shutdown::Disconnected));
    }

    #[test]
    fn a_listening_process_is_not_shutting_down() {
        let _listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(phase(std::process::id().try_into().unwrap()), None);
    }
}
