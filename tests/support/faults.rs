//! Faults of whole hosts and of the network between them. Faults of one process: [`Host`].
//!
//! All but [`Cluster::kill_host`] and [`Cluster::start_host`] need namespaces and panic with loopback addresses; a test
//! calls `Stage::require_namespaces` first.

use std::path::Path;

use super::cluster::Cluster;
use super::host::{Host, Kind};
use super::network::FrozenDisk;
use super::network::{End, MYSQL_PORT, Namespace, Way, ZOOKEEPER_PORT};

impl Cluster {
    fn namespace(&self, host: &str) -> &Namespace {
        let host: &Host = self.host(host);
        host.namespace.as_ref().unwrap_or_else(|| {
            panic!("the network of {} cannot be cut with loopback addresses: run as root", host.name)
        })
    }

    /// Drops everything between this host and the client port of every ZooKeeper member, its own one included. The
    /// member itself stays in the ensemble, and MySQL's traffic passes.
    pub fn cut_zookeeper(&self, host: &str) {
        self.namespace(host).drop_traffic_to(None, ZOOKEEPER_PORT);
    }

    /// Drops everything between `host` and the client port of the ZooKeeper member on `member`: no answer, no reset.
    pub fn silence_member(&self, host: &str, member: &str) {
        self.namespace(host).drop_traffic_to(Some(self.host(member).address), ZOOKEEPER_PORT);
    }

    /// Drops what goes one way between this host's clients of ZooKeeper and all members: its requests (`Out`), or the answers
    /// to them (`In`).
    pub fn cut_zookeeper_one_way(&self, host: &str, way: Way) {
        self.namespace(host).drop_packets(way, None, End::Theirs, ZOOKEEPER_PORT);
    }

    /// Drops what goes `ways` between this host and `peer` of MySQL's traffic, whoever of the two has connected.
    pub fn cut_mysql(&self, host: &str, peer: &str, ways: &[Way]) {
        let address = self.host(peer).address;
        for way in ways {
            for end in [End::Ours, End::Theirs] {
                self.namespace(host).drop_packets(*way, Some(address), end, MYSQL_PORT);
            }
        }
    }

    /// The host's virtual machine stands still: nothing runs, nothing is answered.
    pub fn freeze_host(&self, host: &str) {
        let host = self.host(host);
        host.pause_all();
        if let Some(namespace) = &host.namespace {
            namespace.set_cable(false);
        }
    }

    /// It goes on. The cable first: what has waited for it meanwhile comes in as its processes wake up.
    pub fn thaw_host(&self, host: &str) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.set_cable(true);
        }
        host.resume_all();
    }

    /// Puts mysqld's data directory on a disk of its own, before anything is in it.
    pub(super) fn mount_data_disk(&self, host: &str, megabytes: u32) {
        let place = self.host(host).data_directory();
        std::fs::create_dir_all(&place).unwrap_or_else(|error| panic!("cannot make {}: {error}", place.display()));
        match self.options.ext4 {
            true => self.namespace(host).mount_file_system(&place, &place.with_extension("image"), megabytes),
            false => self.namespace(host).mount_small_disk(&place, megabytes),
        }
    }

    /// Gives the agent's `state_dir` a small disk of its own, before the agent starts.
    pub fn mount_state_disk(&self, host: &str) {
        self.namespace(host).mount_small_disk(&self.host(host).state_directory(), 1);
    }

    /// The same, and the disk can be made to hang.
    pub fn mount_state_file_system(&self, host: &str) {
        let host = self.host(host);
        self.namespace(&host.name).mount_file_system(
            &host.state_directory(),
            &host.state_directory().with_extension("image"),
            16,
        );
    }

    /// The disk under the agent's `state_dir` hangs, until what is returned is dropped.
    pub fn freeze_state_disk(&self, host: &str) -> FrozenDisk {
        self.namespace(host).freeze_disk(&self.host(host).state_directory())
    }

    /// That disk can only be read from now on, as a file system makes itself after an error. Nobody may have a file open there for writing.
    pub fn protect_state_disk(&self, host: &str) {
        let host = self.host(host);
        host.run(&["mount", "-o", "remount,bind,ro", &host.state_directory().display().to_string()]);
    }

    /// Fills that disk to its last byte.
    pub fn fill_state_disk(&self, host: &str) {
        fill(self.host(host), &self.host(host).state_directory());
    }

    /// Fills the disk of `host` to its last byte (`small_disks`).
    pub fn fill_disk(&self, host: &str) {
        fill(self.host(host), &self.host(host).data_directory());
    }

    /// The same but for so much.
    pub fn nearly_fill_disk(&self, host: &str, megabytes_left: u32) {
        let host = self.host(host);
        let place = host.data_directory();
        let script = format!(
            "free=$(stat -f -c '%a %S' '{0}'); dd if=/dev/zero of='{0}/ballast' bs=1M status=none \
             count=$((${{free% *}} * ${{free#* }} / 1048576 - {megabytes_left}))",
            place.display()
        );
        host.run(&["sh", "-c", &script]);
    }

    /// Makes room again, unless somebody has.
    pub fn empty_disk(&self, host: &str) {
        let host = self.host(host);
        host.run(&["rm", "-f", &format!("{}/ballast", host.data_directory().display())]);
    }

    /// Pulls the host's cable out. What runs on it goes on.
    pub fn cut_host(&self, host: &str) {
        self.namespace(host).set_cable(false);
    }

    /// Limits the bandwidth towards the host, in Mbit/s. `None` removes the limit.
    pub fn throttle(&self, host: &str, megabits: Option<u32>) {
        self.namespace(host).throttle(megabits);
    }

    /// Undoes every cut of the host.
    pub fn heal(&self, host: &str) {
        self.namespace(host).heal();
    }

    /// The power goes: the cable first, so that no process says good-bye, then every process at once.
    pub fn kill_host(&self, host: &str) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.set_cable(false);
        }
        host.kill_all();
    }

    /// The power is back: the cable, ZooKeeper, the agent if `agent`, and mysqld (waits until it answers). In this order, the worst that a boot may
    /// choose: the agent finds no server yet.
    pub async fn start_host(&self, host: &str, agent: bool) {
        let host = self.host(host);
        if let Some(namespace) = &host.namespace {
            namespace.heal();
        }
        self.start_member_of(host);
        if agent {
            host.start(Kind::Agent);
        }
        self.restart_mysqld(&host.name).await;
    }
}

fn fill(host: &Host, place: &Path) {
    // `fallocate` takes most of the space at once; `dd` takes the rest and is expected to fail.
    let script = format!(
        "cd '{}' && fallocate -l $(($(stat -f -c '%a * %S' .) * 99 / 100)) ballast; \
         dd if=/dev/zero bs=4k >> ballast; test -s ballast",
        place.display()
    );
    host.run(&["sh", "-c", &script]);
}
