//! A real name server for the hook `dns-name`.

use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::repository;

/// BIND with the zone `example.org`, in which the key `mysql-ha` may change `db`, and nothing else.
pub struct Bind {
    process: Child,
    folder: tempfile::TempDir,
    pub port: u16,
}

/// A test-only key in the format of `tsig-keygen mysql-ha`.
const KEY: &str = "key \"mysql-ha\" { algorithm hmac-sha256; secret \"bm90IGEgc2VjcmV0IGF0IGFsbCwgYnV0IGxvbmc=\"; };\n";
const ZONE: &str = "$TTL 60\n@ SOA ns hostmaster 1 60 60 60 60\n@ NS ns\nns A 127.0.0.1\ndb A 192.0.2.9\n";

impl Bind {
    /// Installs BIND if necessary, starts it on a free port and waits until it answers.
    pub fn start() -> Self {
        let installation = Command::new(repository().join("tests/servers"))
            .arg("tools")
            .status()
            .unwrap();
        assert!(installation.success());

        let folder = tempfile::tempdir().unwrap();
        let path_of = |name: &str| folder.path().join(name);
        let port = free_port();
        std::fs::write(path_of("key"), KEY).unwrap();
        std::fs::write(path_of("zone"), ZONE).unwrap();
        std::fs::write(path_of("named.conf"), named_conf(folder.path(), port)).unwrap();

        let log = std::fs::File::create(path_of("log")).unwrap();
        let process = Command::new(repository().join("target/servers/bin/named"))
            .args(["-g", "-n", "1", "-c"])
            .arg(path_of("named.conf"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();

        let mut bind = Self { process, folder, port };
        bind.wait_until_ready();
        bind
    }

    /// Waits until the server resolves the initial record of [`ZONE`]. Panics if it exits or takes too long.
    fn wait_until_ready(&mut self) {
        let since = Instant::now();
        while self.address("db") != "192.0.2.9" {
            let log = std::fs::read_to_string(self.path("log")).unwrap();
            assert!(self.process.try_wait().unwrap().is_none(), "named exited:\n{log}");
            assert!(
                since.elapsed() < Duration::from_secs(30),
                "named does not answer:\n{log}"
            );
        }
    }

    /// Returns the path of a file in the server's directory, such as `key`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Resolves a name in the zone.
    pub fn address(&self, name: &str) -> String {
        let output = Command::new(repository().join("target/servers/bin/dig"))
            .args([
                "@127.0.0.1",
                "-p",
                &self.port.to_string(),
                "+short",
                "+timeout=1",
                "+tries=1",
            ])
            .arg(format!("{name}.example.org"))
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}

impl Drop for Bind {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns BIND's configuration.
fn named_conf(folder: &Path, port: u16) -> String {
    format!(
        "{KEY}options {{ directory \"{0}\"; pid-file none; session-keyfile none; recursion no; dnssec-validation no;\n\
         listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; }};\ncontrols {{ }};\n\
         zone example.org {{ type primary; file \"zone\"; \
         update-policy {{ grant mysql-ha name db.example.org A AAAA CNAME; }}; }};\n",
        folder.display()
    )
}

/// Returns a port that is free for both TCP and UDP.
fn free_port() -> u16 {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        if UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
