//! Recognizes a clean shutdown of mysqld by its sockets.
//!
//! mysqld first closes its listeners, then its connections. It may then spend minutes on rollback, purge and flushing.
//! A frozen server keeps its listeners, and so does one whose socket file was deleted.

use std::collections::HashSet;
use std::{fs, io};

use crate::os::files::errors::if_exists;

// Columns of the socket tables, counted from 0 (`proc_net(5)`).
const TCP_INODE_COLUMN: usize = 9;
const UNIX_INODE_COLUMN: usize = 6;
const UNIX_PATH_COLUMN: usize = 7;
/// The state of a TCP socket, or the flags of a unix socket.
const STATE_COLUMN: usize = 3;

// What a listening socket has in that column.
const TCP_LISTEN: &str = "0A";
const UNIX_LISTEN: &str = "00010000";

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

    let tcp6 = if_exists(socket_table(pid, "tcp6")).ok()?.unwrap_or_default();
    let tcp4 = socket_table(pid, "tcp").ok()?;
    let unix = socket_table(pid, "unix").ok()?;

    classify(&inodes, &(tcp4 + &tcp6), &unix)
}

/// Reads the table of all sockets of one protocol in the process's network namespace.
fn socket_table(pid: i32, name: &str) -> io::Result<String> {
    let bytes = fs::read(format!("/proc/{pid}/net/{name}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the inode numbers of the sockets that the process has open.
fn socket_inodes(pid: i32) -> io::Result<HashSet<String>> {
    let mut inodes = HashSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Some(target) = if_exists(fs::read_link(entry?.path()))? else {
            continue;
        };

        if let Some(target) = target.to_str()
            && let Some(rest) = target.strip_prefix("socket:[")
            && let Some(inode) = rest.strip_suffix(']')
        {
            inodes.insert(inode.to_owned());
        }
    }
    Ok(inodes)
}

/// Looks up a process's socket `inodes` in the tables `tcp` and `unix`. Returns its shutdown phase, or `None` if one of
/// the sockets is listening.
fn classify(inodes: &HashSet<String>, tcp: &str, unix: &str) -> Option<Shutdown> {
    let belongs_to_process =
        |row: &str, inode_column| column(row, inode_column).is_some_and(|inode| inodes.contains(inode));
    let tcp_sockets = tcp.lines().filter(|row| belongs_to_process(row, TCP_INODE_COLUMN));

    // Accepted connections carry the listener's path. The connection to the journal has none.
    let unix_sockets = unix
        .lines()
        .filter(|row| belongs_to_process(row, UNIX_INODE_COLUMN))
        .filter(|row| column(row, UNIX_PATH_COLUMN).is_some());

    let mut phase = Shutdown::Disconnected;
    for socket in tcp_sockets.chain(unix_sockets) {
        if matches!(column(socket, STATE_COLUMN), Some(TCP_LISTEN | UNIX_LISTEN)) {
            return None;
        }
        phase = Shutdown::Draining;
    }
    Some(phase)
}

fn column(row: &str, index: usize) -> Option<&str> {
    row.split_whitespace().nth(index)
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
