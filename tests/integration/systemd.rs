//! Tests the unit files, and the readiness, status, watchdog and stop notifications of the agent and the guard.
//!
//! Both must report ready without ZooKeeper or MySQL, so that an outage does not cause a restart loop.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FileType, Mode, mknodat};

const LIMIT: Duration = Duration::from_secs(30);

/// Returns a directory with an `agent.yaml` whose ZooKeeper and MySQL are unreachable.
fn configured(more: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a directory");
    let path = folder.path().display();
    let config = format!(
        "cluster: c\nname: db1\nzookeeper: {{hosts: ['127.0.0.1:1']}}\nstate_dir: {path}/state\nrun_dir: {path}/run\n\
         mysql: {{socket: {path}/none.sock, user: agent, password: x, advertise: '127.0.0.1:3306', \
         replication: {{user: repl, password: x}}}}\n{more}\n"
    );
    std::fs::write(folder.path().join("agent.yaml"), config).expect("the file can be written");
    folder
}

/// Kills the process on drop.
struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Collects the notifications sent to systemd.
struct Notifications {
    socket: UnixDatagram,
    so_far: Vec<String>,
}

impl Notifications {
    /// Waits until any notification received so far contains `part`.
    fn expect(&mut self, part: &str) {
        let since = Instant::now();
        let mut buffer = [0; 4096];
        while !self.so_far.iter().any(|notifications| notifications.contains(part)) {
            assert!(
                since.elapsed() < LIMIT,
                "timed out after {LIMIT:?} waiting for {part}: {:?}",
                self.so_far
            );
            if let Ok(length) = self.socket.recv(&mut buffer) {
                self.so_far
                    .push(String::from_utf8_lossy(&buffer[..length]).into_owned());
            }
        }
    }
}

#[test]
fn agent_notifies_systemd_without_zookeeper_and_mysql() {
    assert_notifies_systemd("run", "STATUS=unknown: waiting for a ZooKeeper session");
}

#[test]
fn guard_notifies_systemd_without_mysql() {
    assert_notifies_systemd("guard", "STATUS=");
}

fn assert_notifies_systemd(subcommand: &str, status: &str) {
    let folder = configured("failover: {durability: async}");
    let socket = UnixDatagram::bind(folder.path().join("notify")).expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a limit");
    let child = Command::new(env!("CARGO_BIN_EXE_mysql-ha-agent"))
        .args([subcommand, "--config"])
        .arg(folder.path().join("agent.yaml"))
        .env("NOTIFY_SOCKET", folder.path().join("notify"))
        .spawn()
        .expect("the program starts");
    let mut agent = Agent(child);
    let mut notifications = Notifications {
        socket,
        so_far: Vec::new(),
    };
    notifications.expect("READY=1");
    notifications.expect("WATCHDOG=1");
    notifications.expect(status);
    let pid = agent.0.id().to_string();
    assert!(
        Command::new("kill")
            .args(["-TERM", &pid])
            .status()
            .expect("kill runs")
            .success()
    );
    notifications.expect("STOPPING=1");
    assert_eq!(agent.0.wait().expect("the process exits").code(), Some(0));
}

/// Whatever stops the agent must not stop the guard, nor the other way round.
#[test]
fn units_stop_independently() {
    for unit in ["agent", "guard"] {
        let path = format!("{}/packaging/mysql-ha-{unit}.service", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(&path).expect("the unit can be read");
        let settings: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        for tie in [
            "Requires=",
            "Requisite=",
            "BindsTo=",
            "PartOf=",
            "Conflicts=",
            "Upholds=",
        ] {
            assert!(!settings.iter().any(|line| line.starts_with(tie)), "{path}: {tie}");
        }
        // Both restart automatically, and the lease file must survive that.
        for needed in [
            "Restart=always",
            "RuntimeDirectory=mysql-ha-agent",
            "RuntimeDirectoryPreserve=yes",
            "Type=notify",
        ] {
            assert!(settings.contains(&needed), "{path}: {needed}");
        }
        assert!(
            settings.iter().any(|line| line.starts_with("OOMScoreAdjust=-")),
            "{path}"
        );
    }
}

/// At shutdown, systemd stops a unit before those listed in its `After=`.
#[test]
fn handover_unit_runs_on_stop_before_its_dependencies() {
    let path = format!("{}/packaging/mysql-ha-handover.service", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).expect("the unit can be read");
    let settings: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    for needed in [
        "Type=oneshot",
        "RemainAfterExit=yes",
        "ExecStop=/usr/bin/mysql-ha-agent handover",
        "ExecStop=/usr/bin/mysql-ha-agent maintenance shutdown",
    ] {
        assert!(settings.contains(&needed), "{path}: {needed}");
    }
    let after = settings
        .iter()
        .find_map(|line| line.strip_prefix("After="))
        .expect("an After= line");
    for needed in [
        "mysql-ha-agent.service",
        "mysql.service",
        "network-online.target",
        "zookeeper.service",
        "multi-user.target",
    ] {
        assert!(after.split(' ').any(|unit| unit == needed), "{path}: After={needed}");
    }
}

const START: &str = "ExecStartPre=+/bin/sh -c '/usr/bin/mysql-ha-agent prestart; test $$? -ne 7'";

/// Only exit code 7 prevents mysqld from starting. Other codes and a missing program do not.
#[test]
fn only_one_prestart_exit_code_keeps_mysqld_down() {
    let line = START.split('\'').nth(1).expect("a quoted command").replace("$$", "$");
    let starts = |program: &str| {
        let line = line.replace("/usr/bin/mysql-ha-agent prestart", program);
        Command::new("/bin/sh")
            .args(["-c", &line])
            .stderr(std::process::Stdio::null())
            .status()
            .expect("the process is running")
            .success()
    };
    for code in 0..=6 {
        assert!(starts(&format!("(exit {code})")), "{code}");
    }
    assert!(starts("/no/such/program prestart") && starts("sh -c 'kill -9 $$'"));
    assert!(!starts("(exit 7)"));
}

/// Each drop-in runs an existing subcommand as root.
#[test]
fn the_drop_ins_of_mysqlds_unit_run_prestop_and_prestart() {
    for (file, line, subcommand) in [
        (
            "mysql-ha-stop.conf",
            "ExecStop=+/usr/bin/mysql-ha-agent prestop",
            "prestop",
        ),
        ("mysql-ha-start.conf", START, "prestart"),
    ] {
        let path = format!("{}/packaging/{file}", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(&path).expect("the drop-in can be read");
        let settings: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            settings
                .iter()
                .filter(|setting| setting.contains("/usr/bin/mysql-ha-agent"))
                .count(),
            1
        );
        assert!(
            settings.contains(&"[Service]") && settings.contains(&line),
            "{settings:?}"
        );
        let help = Command::new(env!("CARGO_BIN_EXE_mysql-ha-agent"))
            .args([subcommand, "--help"])
            .output()
            .expect("the process is running");
        assert!(help.status.success(), "{help:?}");
    }
}

/// Runs `prestart` with the configuration in `folder`. A timeout gives exit code 124.
fn prestart(folder: &Path) -> Output {
    let mut command = Command::new("timeout");
    command
        .args(["30", env!("CARGO_BIN_EXE_mysql-ha-agent"), "prestart", "--config"])
        .arg(folder.join("agent.yaml"));
    command.output().expect("the program runs")
}

/// In both cases `prestart` changes nothing and prints the reason.
#[test]
fn prestart_reports_a_missing_state_file_or_disabled_rewind() {
    for (rewind, part) in [
        ("true", "has not recorded this server"),
        ("false", "rejoin.rewind is false"),
    ] {
        let folder = configured(&format!(
            "failover: {{durability: lossless}}\nrejoin: {{rewind: {rewind}}}"
        ));
        let output = prestart(folder.path());
        let message = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(0) && message.contains(part), "{output:?}");
        assert!(!folder.path().join("state").exists(), "a state directory was created");
    }
}

/// A hung disk may delay mysqld's start only by seconds. A FIFO without a writer simulates it.
#[test]
fn prestart_times_out_on_a_hung_disk() {
    let folder = configured("failover: {durability: lossless}");
    let state = folder.path().join("state");
    std::fs::create_dir(&state).expect("a directory");
    let record = state.join("server.json");
    mknodat(CWD, &record, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("the FIFO can be created");
    let output = prestart(folder.path());
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(6) && message.contains("disk I/O timed out"),
        "{output:?}"
    );
}
