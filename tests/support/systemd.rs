//! A nested systemd for one host, in PID, mount and cgroup namespaces. It has only mysqld's unit and the packaged
//! drop-ins. The test machine need not be running systemd.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::checks::wait_for;
use super::host::{Host, Kind};
use super::process::{Process, command};
use super::sandbox::repository;
use super::subcommands::binary;

const SYSTEMD: &str = "/lib/systemd/systemd";

/// Runs twice: outside the namespaces to join the cgroup, then inside as PID 1.
const BOOT: &str = r#"set -e
if [ "$1" = outside ]; then
    echo $$ > "$2/cgroup.procs"
    exec unshare --pid --fork --kill-child --mount --mount-proc --uts --ipc --cgroup sh "$0" inside "$3"
fi
umount -R /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run
export container=test SYSTEMD_UNIT_PATH="$2"
exec /lib/systemd/systemd --system --unit=idle.target --log-target=console --show-status=no
"#;

/// A nested systemd. It is killed with its services on drop.
pub struct Systemd {
    process: Process,
    /// Its control group, seen from outside.
    group: PathBuf,
    folder: PathBuf,
}

impl Systemd {
    /// mysqld's unit.
    pub const UNIT: &str = "mysql.service";

    /// Panics unless this machine can run a nested systemd.
    pub fn require() {
        let is_supported =
            rustix::process::geteuid().is_root() && Path::new(SYSTEMD).exists() && cgroup_root().is_some();
        assert!(is_supported, "this test needs root, {SYSTEMD} and cgroup v2");
    }

    /// Starts systemd on `host`, without starting mysqld. Writes a `systemctl` wrapper for it to `folder`.
    pub async fn start(host: &Host, folder: &Path) -> Self {
        // Use a separate cgroup. systemd kills unknown processes in its group, which could be another test's mysqld.
        let sandbox = folder
            .parent()
            .and_then(Path::file_name)
            .expect("the sandbox has a directory")
            .display();
        let group = cgroup_root()
            .expect("cgroup v2 is available")
            .join(format!("mysql-ha-live-{sandbox}"));
        for path in [folder, &group] {
            std::fs::create_dir_all(path).unwrap_or_else(|error| panic!("cannot create {}: {error}", path.display()));
        }

        write(folder, "boot", BOOT);
        write(folder, "idle.target", "[Unit]\nDefaultDependencies=no\n");
        write(folder, Self::UNIT, &mysqld_unit(host));

        let args = [&folder.join("boot"), Path::new("outside"), &group, folder].map(|arg| arg.display().to_string());
        let namespace = host.namespace.as_ref().map(super::network::Namespace::pid);
        let process = Process::start(
            host.orphan_policy,
            namespace,
            Path::new("sh"),
            &args,
            &[],
            &host.folder.join("systemd.log"),
        );
        let systemd = Self {
            process,
            group,
            folder: folder.to_owned(),
        };

        wait_for("systemd answers", Duration::from_secs(30), async || {
            systemd.write_systemctl_wrapper()?;
            systemd.check_booted()
        })
        .await;
        systemd
    }

    /// Writes a `systemctl` script that enters systemd's namespaces. It works only if systemd has already been forked.
    fn write_systemctl_wrapper(&self) -> Result<(), String> {
        let children = format!("/proc/{0}/task/{0}/children", self.process.pid());
        let pid = std::fs::read_to_string(&children).map_err(|error| format!("{children}: {error}"))?;

        let script = format!(
            "#!/bin/sh\nexec nsenter --target {} --mount --pid /bin/systemctl \"$@\"\n",
            pid.trim()
        );
        write(&self.folder, "systemctl", &script);
        Ok(())
    }

    /// Fails unless systemd has reached its boot target.
    fn check_booted(&self) -> Result<(), String> {
        let answer = std::process::Command::new(self.folder.join("systemctl"))
            .args(["is-active", "idle.target"])
            .output()
            .map_err(|error| error.to_string())?;

        if !answer.stdout.starts_with(b"active") {
            return Err(format!("{answer:?}"));
        }
        Ok(())
    }

    /// Installs a packaged drop-in for mysqld's unit, adjusting only the binary and configuration paths.
    pub fn install(&self, host: &Host, drop_in: &str) {
        let shipped =
            std::fs::read_to_string(repository().join("packaging").join(drop_in)).expect("the packaged drop-in exists");
        let program = binary().display().to_string();
        let file = host.config().display().to_string();
        let text = shipped.replace("/usr/bin/mysql-ha-agent pre", &format!("{program} --config {file} pre"));
        assert_ne!(text, shipped, "{drop_in} runs no subcommand");

        let folder = self.folder.join(format!("{}.d", Self::UNIT));
        std::fs::create_dir_all(&folder).expect("the drop-in directory can be created");
        write(&folder, drop_in, &text);
        self.ctl(&["daemon-reload"]);
    }

    /// Runs `systemctl` and returns its stdout. Panics if it fails.
    pub fn ctl(&self, args: &[&str]) -> String {
        let program = self.folder.join("systemctl").display().to_string();
        command(&[&[program.as_str()], args].concat())
    }

    /// A property of mysqld's unit.
    pub fn property(&self, name: &str) -> String {
        self.ctl(&["show", "--value", "-p", name, Self::UNIT]).trim().to_owned()
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        self.process.kill();

        // The kernel kills the namespace's other processes shortly after PID 1.
        let since = Instant::now();
        while self.group.exists() && since.elapsed() < Duration::from_secs(10) {
            let group = self.group.display().to_string();
            let _ = std::process::Command::new("find")
                .args([&group, "-depth", "-type", "d", "-delete"])
                .output();
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Returns a service unit that runs the host's mysqld.
fn mysqld_unit(host: &Host) -> String {
    let launch = &host.launches[Kind::Mysqld as usize];
    format!(
        "[Unit]\nDefaultDependencies=no\n[Service]\nExecStart={} {}\n\
         StandardOutput=append:{log}\nStandardError=append:{log}\n",
        launch.program.display(),
        launch.arguments.join(" "),
        log = host.log(Kind::Mysqld).display()
    )
}

/// Returns the cgroup v2 mount point, or `None` if there is none.
fn cgroup_root() -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        if let [_device, mount_point, "cgroup2", ..] = fields[..] {
            return Some(PathBuf::from(mount_point));
        }
    }
    None
}

/// Writes an executable file.
fn write(folder: &Path, name: &str, text: &str) {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the file mode can be set");
}
