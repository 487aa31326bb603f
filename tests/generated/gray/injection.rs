//! Begins and ends the faults.

use std::process::Command;
use std::time::Duration;

use mysql_async::Conn;
use support::{Cluster, FrozenDisk, Host, Kind, Program, Sandbox, repository};

use super::case::{Case, Fault};

const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Builds the library behind [`Fault::SlowDisk`], and returns its path.
pub(super) fn build_slow_disk(sandbox: &Sandbox) -> String {
    let library = sandbox.folder().join("slow_disk.so");
    let source = repository().join("tests/generated/gray/slow_disk.c");
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source)
        .status();
    assert!(built.expect("cc is installed").success());
    library.display().to_string()
}

/// Fills the holes in the template's files. InnoDB would crash if it could not write to a page that it owns.
pub(super) fn allocate_files(cluster: &Cluster) {
    const SCRIPT: &str = r#"find "$0" -type f -size +64k -printf '%s %p\n' | xargs -n 2 fallocate --keep-size -l"#;
    if cluster.options.small_disks.is_none() {
        return;
    }

    for host in &cluster.hosts {
        host.run(&["sh", "-c", SCRIPT, &host.data_directory().display().to_string()]);
    }
}

/// A fault in effect.
pub(super) struct Injection<'a> {
    cluster: &'a Cluster,
    case: Case,
    disks: Vec<FrozenDisk>,
    connections: Vec<Conn>,
    _relay: Option<Program>,
}

impl<'a> Injection<'a> {
    pub(super) async fn begin(cluster: &'a Cluster, case: Case) -> Self {
        let relay = match case.fault {
            Fault::Delay => Some(cluster.delay_routed_packets(ROUND_TRIP).await),
            _ => None,
        };
        let mut injection = Self {
            cluster,
            case,
            disks: Vec::new(),
            connections: Vec::new(),
            _relay: relay,
        };

        for (from, to) in injection.links() {
            match case.fault {
                Fault::Loss => lose_packets(from, to, "0.25"),
                Fault::Outage => lose_packets(from, to, "1"),
                Fault::Delay => cluster.route_through_hub(from, to),
                _ => {}
            }
        }
        for name in case.hosts() {
            injection.begin_on(cluster.host(name)).await;
        }
        injection
    }

    async fn begin_on(&mut self, host: &Host) {
        match self.case.fault {
            Fault::SlowDisk => drop(host.run(&["touch", &slow_disk_marker(host)])),
            Fault::FullDisk => self.cluster.fill_disk(&host.name),
            Fault::HungDisk => {
                self.disks.push(self.cluster.freeze_data_disk(&host.name));
                if host.is_running(Kind::Zookeeper) {
                    host.pause(Kind::Zookeeper);
                }
            }
            Fault::Connections => self.use_all_connections(host).await,
            Fault::Loss | Fault::Delay | Fault::Outage => {}
        }
    }

    /// Connects until the server is full. Panics on any other error, after which the fault would not be in effect.
    async fn use_all_connections(&mut self, host: &Host) {
        loop {
            match host.connect(true).await {
                Ok(connection) => self.connections.push(connection),
                Err(error) if error.contains("Too many connections") => return,
                Err(error) => panic!("cannot use all connections of {}: {error}", host.name),
            }
        }
    }

    pub(super) fn end(mut self) {
        self.disks.clear();
        if self.case.fault == Fault::Delay {
            for (from, to) in self.links() {
                from.run(&["ip", "route", "del", &to.address.to_string()]);
            }
        }

        for host in &self.cluster.hosts {
            match self.case.fault {
                Fault::Loss | Fault::Outage => self.cluster.heal(&host.name),
                Fault::SlowDisk => drop(host.run(&["rm", "-f", &slow_disk_marker(host)])),
                Fault::FullDisk => self.cluster.empty_disk(&host.name),
                Fault::HungDisk => host.resume_all(),
                Fault::Delay | Fault::Connections => {}
            }
        }
    }

    /// Returns each direction between a faulty host and another one.
    fn links(&self) -> Vec<(&'a Host, &'a Host)> {
        let is_faulty = |host: &Host| self.case.hosts().contains(&host.name.as_str());
        let mut links = Vec::new();
        for from in &self.cluster.hosts {
            for to in &self.cluster.hosts {
                if from.name != to.name && (is_faulty(from) || is_faulty(to)) {
                    links.push((&**from, &**to));
                }
            }
        }
        links
    }
}

/// Drops packets where they arrive. A sender would notice its own filter, and send them again at once.
fn lose_packets(from: &Host, to: &Host, share: &str) {
    let rule = format!(
        "-A INPUT -s {} -m statistic --mode random --probability {share} -j DROP",
        from.address
    );
    to.run(&["sh", "-c", &format!("iptables -w {rule}")]);
}

fn slow_disk_marker(host: &Host) -> String {
    host.data_directory().join("slow-disk").display().to_string()
}
