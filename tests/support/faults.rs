//! Faults of whole hosts and of the network between them. [`Host`] has the faults of one process.
//!
//! All but [`Cluster::kill_host`] and [`Cluster::start_host`] need namespaces and panic with loopback addresses; a test
//! calls `Sandbox::require_namespaces` first.

use std::path::Path;

use super::cluster::Cluster;
use super::host::Host;
use super::network::FrozenDisk;
use super::network::{Direction, End, MYSQL_PORT, Namespace, ZOOKEEPER_PORT};

impl Cluster {
    fn namespace(&self, host: &str) -> &Namespace {
        let host: &Host = self.host(host);
        host.namespace.as_ref().unwrap_or_else(|| {
            panic!(
                "the network of {} cannot be cut with loopback addresses: run as root",
                host.name
            )
        })
    }

    /// Drops everything between this host and the client port of every ZooKeeper member, its own one included. The
    /// member itself stays in the ensemble, and MySQL's traffic passes.
    pub fn cut_zookeeper(&self, host: &str) {
        self.namespace(host).drop_traffic_to(None, ZOOKEEPER_PORT);
    }

    /// Drops everything between `host` and the client port of the ZooKeeper member on `member`: no answer, no reset.
    pub fn silence_member(&self, host: &str, member: &str) {
        self.namespace(host)
            .drop_traffic_to(Some(self.host(member).address), ZOOKEEPER_PORT);
    }

    /// Drops one direction of this host's ZooKeeper client traffic: requests (`Out`) or replies (`In`).
    pub fn cut_zookeeper_one_way(&self, host: &str, direction: Direction) {
        self.namespace(host)
            .drop_packets(direction, None, End::Theirs, ZOOKEEPER_PORT);
    }

    /// Drops MySQL traffic between `host` and `peer` in the given directions, whichever side connected.
    pub fn cut_mysql(&self, host: &str, peer: &str, directions: &[Direction]) {
        let address = self.host(peer).address;
        for direction in directions {
            for end in [End::Ours, End::Theirs] {
                self.namespace(host)
                    .drop_packets(*direction, Some(address), end, MYSQL_PORT);
            }
        }
    }

    /// Simulates a suspended VM: pauses all processes and takes the link down.
    pub fn freeze_host(&self, host: &str) {
        let host = self.host(host);
        host.pause_all();
        if let Some(namespace) = &host.namespace {
            namespace.link_down();
        }
    }

    /// Resumes the host. The link comes up first, so that pending traffic arrives as the processes wake.
    pub fn thaw_host(&self, host: &str) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.link_up();
        }
        host.resume_all();
    }

    /// Mounts a separate disk on mysqld's data directory, which must still be empty.
    pub(super) fn mount_data_disk(&self, host: &str, megabytes: u32) {
        let directory = self.host(host).data_directory();
        std::fs::create_dir_all(&directory)
            .unwrap_or_else(|error| panic!("cannot create {}: {error}", directory.display()));

        let namespace = self.namespace(host);
        if self.options.ext4 {
            namespace.mount_file_system(&directory, &directory.with_extension("image"), megabytes);
        } else {
            namespace.mount_small_disk(&directory, megabytes);
        }
    }

    /// Mounts a small tmpfs on `state_dir`. Call it before the agent starts.
    pub fn mount_state_disk(&self, host: &str) {
        self.namespace(host)
            .mount_small_disk(&self.host(host).state_directory(), 1);
    }

    /// Mounts an ext4 image, which can be frozen, on `state_dir`.
    pub fn mount_state_file_system(&self, host: &str) {
        const MEGABYTES: u32 = 16;

        let directory = self.host(host).state_directory();
        let image = directory.with_extension("image");
        self.namespace(host).mount_file_system(&directory, &image, MEGABYTES);
    }

    /// Blocks writes to `state_dir` until the returned value is dropped.
    pub fn freeze_state_disk(&self, host: &str) -> FrozenDisk {
        self.namespace(host).freeze_disk(&self.host(host).state_directory())
    }

    /// Blocks writes to mysqld's data directory until the returned value is dropped. Requires `ext4`.
    pub fn freeze_data_disk(&self, host: &str) -> FrozenDisk {
        self.namespace(host).freeze_disk(&self.host(host).data_directory())
    }

    /// Remounts `state_dir` read-only, as after a file system error. No file there may be open for writing.
    pub fn protect_state_disk(&self, host: &str) {
        let host = self.host(host);
        host.run(&[
            "mount",
            "-o",
            "remount,bind,ro",
            &host.state_directory().display().to_string(),
        ]);
    }

    /// Fills the disk of `state_dir`.
    pub fn fill_state_disk(&self, host: &str) {
        fill(self.host(host), &self.host(host).state_directory());
    }

    /// Fills mysqld's data disk. Requires `small_disks`.
    pub fn fill_disk(&self, host: &str) {
        fill(self.host(host), &self.host(host).data_directory());
    }

    /// Fills mysqld's data disk, except for `megabytes_left`.
    pub fn nearly_fill_disk(&self, host: &str, megabytes_left: u32) {
        let host = self.host(host);
        let directory = host.data_directory();
        let script = format!(
            "free=$(stat -f -c '%a %S' '{0}'); dd if=/dev/zero of='{0}/ballast' bs=1M status=none \
             count=$((${{free% *}} * ${{free#* }} / 1048576 - {megabytes_left}))",
            directory.display()
        );
        host.run(&["sh", "-c", &script]);
    }

    /// Deletes the file that fills the data disk, if it exists.
    pub fn empty_disk(&self, host: &str) {
        let host = self.host(host);
        host.run(&["rm", "-f", &format!("{}/ballast", host.data_directory().display())]);
    }

    /// Takes the host's link down. Its processes keep running.
    pub fn cut_host(&self, host: &str) {
        self.namespace(host).link_down();
    }

    /// Drops the host's packets, like a switch that reboots. Unlike with a link that is down, no sender gets an error.
    pub fn drop_packets(&self, host: &str) {
        self.namespace(host).drop_everything();
    }

    /// Limits the bandwidth towards the host, in Mbit/s. `None` removes the limit.
    pub fn throttle(&self, host: &str, megabits: Option<u32>) {
        self.namespace(host).throttle(megabits);
    }

    /// Ends all of the host's network partitions.
    pub fn heal(&self, host: &str) {
        self.namespace(host).heal();
    }

    /// Simulates a power failure. The link goes down before the processes die, so that peers see no connection close.
    pub fn kill_host(&self, host: &str) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.link_down();
        }
        host.kill_all();
    }

    /// Boots the host: the link, ZooKeeper, the agent and its guard if `agent` is set, then mysqld. This is the worst
    /// order, because the agent finds no server. Waits until mysqld responds.
    pub async fn start_host(&self, host: &str, agent: bool) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.heal();
        }
        self.start_member_of(host);
        if agent {
            self.start_agent(&host.name);
        }
        self.restart_mysqld(&host.name).await;
    }
}

/// Fills the disk of `directory` with a file named `ballast`.
fn fill(host: &Host, directory: &Path) {
    // `fallocate` takes most of the space at once; `dd` takes the rest and is expected to fail.
    let script = format!(
        "cd '{}' && fallocate -l $(($(stat -f -c '%a * %S' .) * 99 / 100)) ballast; \
         dd if=/dev/zero bs=4k >> ballast; test -s ballast",
        directory.display()
    );
    host.run(&["sh", "-c", &script]);
}
