//! Hosts as network namespaces on a bridge, or as loopback addresses.
//!
//! Namespaces are anonymous. Each belongs to an idle holder process, and disappears with it, along with its veth pair.
//! Holders die with the test process, so nothing is left behind and concurrent tests cannot interfere.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::process::{OrphanPolicy, Process, command};

/// The kind of network that connects the hosts.
pub(crate) enum Network {
    /// The holder of the hub namespace, which contains the bridges and the test's own sockets.
    Namespaces(Process),
    /// The second and third byte of all addresses, different for each test: 127.x.y.z.
    Loopback(u8, u8),
}

/// MySQL's port on every host. The ports are non-standard, because in loopback mode they could conflict with a local
/// MySQL or ZooKeeper that listens on all addresses.
pub const MYSQL_PORT: u16 = 13306;
/// ZooKeeper's client port.
pub const ZOOKEEPER_PORT: u16 = 12181;
/// ZooKeeper's TLS client port ([`super::ClusterOptions::secure`]).
pub(crate) const ZOOKEEPER_SECURE_PORT: u16 = 12281;

impl Network {
    /// Uses namespaces if possible, otherwise loopback addresses. `MYSQL_HA_NET=loopback` forces the latter.
    pub(crate) fn new(orphan_policy: OrphanPolicy) -> Self {
        let wants_loopback = std::env::var("MYSQL_HA_NET").is_ok_and(|value| value == "loopback");
        if !can_create_namespaces() || wants_loopback {
            return Self::new_loopback();
        }

        let hub = start_holder(orphan_policy);
        within(hub.pid(), &["ip", "link", "set", "lo", "up"]);
        Self::Namespaces(hub)
    }

    /// Picks a range of loopback addresses that a concurrent test is unlikely to use.
    fn new_loopback() -> Self {
        /// Separates the ranges of processes with adjacent ids.
        const SUBNETS_PER_PROCESS: u32 = 613;
        static NEXT: AtomicU32 = AtomicU32::new(0);

        let first_subnet = std::process::id().wrapping_mul(SUBNETS_PER_PROCESS);
        let subnet = first_subnet.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let [.., high_byte, low_byte] = subnet.to_be_bytes();
        Self::Loopback(high_byte | 0x80, low_byte)
    }

    /// Moves the calling thread into the hub namespace. Threads that it spawns later inherit it.
    pub(crate) fn enter(&self) {
        let Self::Namespaces(hub) = self else { return };
        let path = format!("/proc/{}/ns/net", hub.pid());
        let namespace = std::fs::File::open(&path).unwrap_or_else(|error| panic!("cannot open {path}: {error}"));
        move_into_link_name_space(std::os::fd::AsFd::as_fd(&namespace), Some(LinkNameSpaceType::Network))
            .unwrap_or_else(|error| panic!("cannot enter the namespace {path}: {error}"));
    }

    /// Returns the PID of the hub's holder, or `None` in loopback mode.
    pub(super) fn hub(&self) -> Option<u32> {
        match self {
            Self::Namespaces(hub) => Some(hub.pid()),
            Self::Loopback(..) => None,
        }
    }

    /// The address of the test itself as the hosts of cluster `cluster` reach it.
    pub(super) fn own_address(&self, cluster: u8) -> Ipv4Addr {
        match self {
            Self::Namespaces(_) => Ipv4Addr::new(10, 77, cluster, 1),
            Self::Loopback(x, y) => Ipv4Addr::new(127, *x, *y, cluster * 16 + 15),
        }
    }

    /// The address of host `number` (from 1) of cluster `cluster` (from 0).
    pub(crate) fn address(&self, cluster: u8, number: u8) -> Ipv4Addr {
        match self {
            Self::Namespaces(_) => Ipv4Addr::new(10, 77, cluster, 10 + number),
            Self::Loopback(x, y) => Ipv4Addr::new(127, *x, *y, cluster * 16 + number),
        }
    }

    /// Creates a cluster's bridge. Does nothing in loopback mode.
    pub(crate) fn add_bridge(&self, cluster: u8) {
        let Self::Namespaces(hub) = self else { return };
        let script = format!(
            "ip link add br{cluster} type bridge && ip addr add 10.77.{cluster}.1/24 dev br{cluster} && \
             ip link set br{cluster} up"
        );
        within(hub.pid(), &["sh", "-c", &script]);
    }

    /// Creates a host's namespace and connects it to the bridge. Returns `None` in loopback mode.
    pub(crate) fn add_host(&self, orphan_policy: OrphanPolicy, cluster: u8, number: u8) -> Option<Namespace> {
        let Self::Namespaces(hub) = self else { return None };
        let holder = start_holder(orphan_policy);

        let veth = format!("c{cluster}h{number}");
        let pid = holder.pid();
        let script = format!(
            "ip link add {veth} type veth peer name eth0 netns {pid} && ip link set {veth} master br{cluster} up"
        );
        within(hub.pid(), &["sh", "-c", &script]);

        let address = self.address(cluster, number);
        let script = format!("ip link set lo up && ip addr add {address}/24 dev eth0 && ip link set eth0 up");
        within(pid, &["sh", "-c", &script]);

        Some(Namespace {
            holder,
            orphan_policy,
            hub: hub.pid(),
            veth,
        })
    }
}

/// A host's network and mount namespaces. Its mounts disappear with it.
pub(crate) struct Namespace {
    holder: Process,
    orphan_policy: OrphanPolicy,
    /// The PID of the hub's holder.
    hub: u32,
    /// The name of the hub's end of the host's veth pair.
    veth: String,
}

impl Namespace {
    /// Returns the holder's PID.
    pub(crate) fn pid(&self) -> u32 {
        self.holder.pid()
    }

    /// Brings the host's link up.
    pub(crate) fn link_up(&self) {
        within(self.hub, &["ip", "link", "set", &self.veth, "up"]);
    }

    /// Takes the host's link down. Traffic within the host is unaffected.
    pub(crate) fn link_down(&self) {
        within(self.hub, &["ip", "link", "set", &self.veth, "down"]);
    }

    /// Limits the bandwidth towards the host, in Mbit/s. `None` removes the limit.
    pub(crate) fn throttle(&self, megabits: Option<u32>) {
        let queue = match megabits {
            Some(rate) => format!("tbf rate {rate}mbit burst 64kb latency 50ms"),
            None => "pfifo".to_owned(),
        };
        let script = format!("tc qdisc replace dev {} root {queue}", self.veth);
        within(self.hub, &["sh", "-c", &script]);
    }

    /// Drops packets in `direction` for connections to `port` on `end`. A `peer` of `None` matches all peers.
    pub(crate) fn drop_packets(&self, direction: Direction, peer: Option<Ipv4Addr>, end: End, port: u16) {
        let (chain, peer_flag) = match direction {
            Direction::Out => ("OUTPUT", "-d"),
            Direction::In => ("INPUT", "-s"),
        };
        // The listener's port is the destination of requests and the source of replies.
        let port_flag = match (direction, end) {
            (Direction::Out, End::Theirs) | (Direction::In, End::Ours) => "--dport",
            (Direction::In, End::Theirs) | (Direction::Out, End::Ours) => "--sport",
        };

        let peer = peer.map(|peer| peer.to_string());
        let port = port.to_string();
        let mut args = vec![
            "iptables", "-w", "-A", chain, "-p", "tcp", port_flag, &port, "-j", "DROP",
        ];
        if let Some(peer) = &peer {
            args.extend([peer_flag, peer.as_str()]);
        }
        within(self.pid(), &args);
    }

    /// Drops all traffic with other hosts, while the link stays up.
    pub(crate) fn drop_everything(&self) {
        for (chain, interface) in [("INPUT", "-i"), ("OUTPUT", "-o")] {
            within(
                self.pid(),
                &["iptables", "-w", "-A", chain, "!", interface, "lo", "-j", "DROP"],
            );
        }
    }

    /// Drops what the host sends to `port` (of `peer`, or of everyone) and what comes back from there.
    pub(crate) fn drop_traffic_to(&self, peer: Option<Ipv4Addr>, port: u16) {
        for direction in Direction::BOTH {
            self.drop_packets(direction, peer, End::Theirs, port);
        }
    }

    /// Mounts a tmpfs of the given size at `mount_point`.
    pub(crate) fn mount_small_disk(&self, mount_point: &Path, megabytes: u32) {
        let options = format!("size={megabytes}m,mode=755");
        self.run(&[
            "mount",
            "-t",
            "tmpfs",
            "-o",
            &options,
            "tmpfs",
            &mount_point.display().to_string(),
        ]);
    }

    /// Mounts an ext4 image, which [`Namespace::freeze_disk`] can freeze.
    pub(crate) fn mount_file_system(&self, mount_point: &Path, image: &Path, megabytes: u32) {
        let mount_point = mount_point.display();
        let image = image.display();
        let script = format!(
            "truncate -s {megabytes}M '{image}' && mkfs.ext4 -q -m 0 '{image}' && \
             mount -o loop '{image}' '{mount_point}' && rmdir '{mount_point}/lost+found'"
        );
        self.run(&["sh", "-c", &script]);
    }

    /// Blocks writes to the disk, like a hung controller, until the returned value is dropped.
    pub(crate) fn freeze_disk(&self, mount_point: &Path) -> FrozenDisk {
        self.run(&["fsfreeze", "--freeze", &mount_point.display().to_string()]);
        FrozenDisk {
            host: self.pid(),
            mount_point: mount_point.to_owned(),
        }
    }

    /// Runs a command in the host's namespaces.
    pub(crate) fn run(&self, args: &[&str]) -> String {
        within(self.pid(), args)
    }

    /// Removes all packet filters and brings the link up.
    pub(crate) fn heal(&self) {
        within(self.pid(), &["iptables", "-w", "-F"]);
        self.link_up();
    }
}

/// A frozen file system. It is thawed on drop, because not even SIGKILL ends a process that is blocked on it.
pub struct FrozenDisk {
    host: u32,
    mount_point: PathBuf,
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        within(
            self.host,
            &["fsfreeze", "--unfreeze", &self.mount_point.display().to_string()],
        );
    }
}

/// A direction, seen from the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the host.
    Out,
    /// To the host.
    In,
}

impl Direction {
    /// Both directions.
    pub const BOTH: [Self; 2] = [Self::Out, Self::In];
}

/// Who listens on the port of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The host: others connect to it.
    Ours,
    /// The peer: the host connects to it.
    Theirs,
}

/// Kills the holder now. The parent-death signal would come slightly later, and the namespace would look leaked.
impl Drop for Namespace {
    fn drop(&mut self) {
        if self.orphan_policy == OrphanPolicy::Bound {
            self.holder.kill();
        }
    }
}

/// Runs a command inside the namespaces of a process, and returns its stdout. Panics if it fails.
pub(super) fn within(pid: u32, args: &[&str]) -> String {
    let [network, mount] = enter(pid);
    let mut line = vec!["nsenter", &network, &mount];
    line.extend(args);
    command(&line)
}

/// Returns the `nsenter` arguments for a holder's namespaces.
pub(super) fn enter(pid: u32) -> [String; 2] {
    [
        format!("--net=/proc/{pid}/ns/net"),
        format!("--mount=/proc/{pid}/ns/mnt"),
    ]
}

/// Returns whether this process is root and may create network and mount namespaces.
fn can_create_namespaces() -> bool {
    if !rustix::process::geteuid().is_root() {
        return false;
    }

    let trial = std::process::Command::new("unshare")
        .args(["--net", "--mount", "true"])
        .output();
    trial.is_ok_and(|output| output.status.success())
}

/// Starts a process in new network and mount namespaces, and waits until they exist.
fn start_holder(orphan_policy: OrphanPolicy) -> Process {
    let args = ["--net", "--mount", "sleep", "infinity"].map(String::from);
    let holder = Process::start(
        orphan_policy,
        None,
        Path::new("unshare"),
        &args,
        &[],
        Path::new("/dev/null"),
    );

    // Once `unshare` has executed `sleep`, both namespaces exist and mounts are private.
    let name_file = format!("/proc/{}/comm", holder.pid());
    let runs_sleep = || std::fs::read_to_string(&name_file).is_ok_and(|name| name.trim() == "sleep");
    let since = Instant::now();
    while !runs_sleep() {
        assert!(
            since.elapsed() < Duration::from_secs(10),
            "no namespaces after 10 s for the process behind {name_file}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    holder
}
