//! A real name server for the hook `dns-name`.

use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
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
    pub fn start() -> Self {
        assert!(
            Command::new(repository().join("tests/servers"))
                .arg("tools")
                .status()
                .unwrap()
                .success()
        );
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let port = free_port();
        std::fs::write(at("key"), KEY).unwrap();
        std::fs::write(at("zone"), ZONE).unwrap();
        let config = format!(
            "{KEY}options {{ directory \"{0}\"; pid-file none; session-keyfile none; recursion no; dnssec-validation no;\n\
             listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; }};\ncontrols {{ }};\n\
             zone example.org {{ type primary; file \"zone\"; update-policy {{ grant mysql-ha name db.example.org A AAAA CNAME; }}; }};\n",
            folder.path().display()
        );
        std::fs::write(at("named.conf"), config).unwrap();
        let log = std::fs::File::create(at("log")).unwrap();
        let process = Command::new(repository().join("target/servers/bin/named"))
            .args(["-g", "-n", "1", "-c"])
            .arg(at("named.conf"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut bind = Self { process, folder, port };
        let since = Instant::now();
        while bind.address("db") != "192.0.2.9" {
            let log = std::fs::read_to_string(bind.path("log")).unwrap();
            assert!(bind.process.try_wait().unwrap().is_none(), "named exited:\n{log}");
            assert!(
                since.elapsed() < Duration::from_secs(30),
                "named does not answer:\n{log}"
            );
        }
        bind
    }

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
