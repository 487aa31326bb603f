//! Passes the listeners to a process of a newer version. **The next release must understand this one's messages.**
//!
//! The two talk over a Unix socket, which is the successor's standard input:
//!
//! 1. The predecessor sends the addresses, each ended by a NUL, with their sockets attached.
//! 2. The successor reads the topology, accepts clients too, and sends its process id, in four big-endian bytes.
//! 3. The predecessor stops accepting, makes the successor the unit's main process, and sends one byte.
//!
//! A successor that gets no such byte exits.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net;
use std::path::PathBuf;
use std::time::Duration;

use mysql_ha_core::model::message::Message;
use mysql_ha_router::Listeners;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::instance::{Instance, TOPOLOGY_TIMEOUT};
use crate::config::Config;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::os::systemd::notify;

/// Is set for a successor.
const VARIABLE: &str = "MYSQL_HA_ROUTE_SUCCESSOR";
const MAX_LISTENERS: usize = 16;
const START_TIMEOUT: Duration = TOPOLOGY_TIMEOUT.saturating_add(Duration::from_secs(5));

/// The file from which this process was started.
pub(super) struct Program {
    path: PathBuf,
    inode: u64,
}

impl Program {
    pub(super) fn running() -> io::Result<Self> {
        Ok(Self {
            path: std::env::current_exe()?,
            inode: fs::metadata("/proc/self/exe")?.ino(),
        })
    }

    /// Returns whether another file has its path now. Process 1 must not end, so it never has a successor.
    pub(super) fn is_replaced(&self) -> bool {
        std::process::id() != 1 && fs::metadata(&self.path).is_ok_and(|file| file.ino() != self.inode)
    }

    /// Starts the new file with this process's arguments, and waits until it accepts clients on `listeners`.
    pub(super) async fn start_successor(&self, listeners: &Listeners) -> Result<Successor, Message> {
        let started = timeout(START_TIMEOUT, self.try_start_successor(listeners)).await;
        started.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            Message::new(format!("{} has not taken the ports: {error}", self.path.display()))
                .with_hint("correct what it has logged, and reload again")
        })
    }

    async fn try_start_successor(&self, listeners: &Listeners) -> io::Result<Successor> {
        let (ours, theirs) = net::UnixStream::pair()?;
        send(&ours, listeners)?;

        // systemd notices the end of a main process only if that is its own child.
        Command::new("setsid")
            .arg("--fork")
            .arg(&self.path)
            .args(std::env::args_os().skip(1))
            .env(VARIABLE, "1")
            .stdin(OwnedFd::from(theirs))
            .spawn()?;

        let mut socket = asynchronous(ours)?;
        let pid = socket.read_u32().await?;
        Ok(Successor { pid, socket })
    }
}

/// A new process that accepts clients beside this one.
pub(super) struct Successor {
    pub pid: u32,
    socket: UnixStream,
}

impl Successor {
    /// Leaves the service to it.
    pub(super) async fn take_over(mut self) {
        notify::main_process(self.pid);
        let _ = self.socket.write_u8(0).await;
    }
}

/// The process that has started this one to replace it.
pub(super) struct Predecessor {
    listeners: Listeners,
    socket: UnixStream,
}

impl Predecessor {
    pub(super) fn of_this_process() -> io::Result<Option<Self>> {
        if std::env::var_os(VARIABLE).is_none() {
            return Ok(None);
        }

        let socket = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        Ok(Some(Self {
            listeners: receive(&socket)?,
            socket: asynchronous(socket)?,
        }))
    }

    /// Returns a router that has replaced the predecessor's.
    pub(super) async fn replace(mut self, config: Config) -> Result<Instance, SubcommandError> {
        let called_off = |error| SubcommandError::new(Exit::No, format!("the old router has not handed over: {error}"));

        let mut instance = Instance::prepare(config, &self.listeners, 0).await?;
        instance.accept()?;
        self.socket.write_u32(std::process::id()).await.map_err(called_off)?;
        self.socket.read_u8().await.map_err(called_off)?;

        instance.succeed();
        Ok(instance)
    }
}

fn asynchronous(socket: net::UnixStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

fn send(socket: &net::UnixStream, listeners: &Listeners) -> io::Result<()> {
    // The empty address at the end keeps the message from being empty.
    let addresses: String = listeners
        .0
        .keys()
        .flat_map(|address| [address, "\0"])
        .chain(["\0"])
        .collect();
    let descriptors = Vec::from_iter(listeners.0.values().map(AsFd::as_fd));

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_LISTENERS))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    attached.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(
        socket,
        &[IoSlice::new(addresses.as_bytes())],
        &mut attached,
        SendFlags::empty(),
    )?;
    Ok(())
}

fn receive(socket: &net::UnixStream) -> io::Result<Listeners> {
    let mut bytes = [0; 16 << 10];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_LISTENERS))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let length = recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut attached, flags)?.bytes;

    let addresses = str::from_utf8(&bytes[..length]).map_err(io::Error::other)?.split('\0');
    Ok(match attached.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(sockets)) => {
            Listeners(addresses.map(str::to_owned).zip(sockets).collect())
        }
        _ => Listeners::default(),
    })
}
