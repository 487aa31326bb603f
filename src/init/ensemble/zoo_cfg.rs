//! ZooKeeper's configuration file, and the files that belong to it.

use std::fs;
use std::path::{Path, PathBuf};

use crate::config::HostPort;
use mysql_ha_core::model::message::Message;

const TEMPLATE: &str = include_str!("../../../packaging/zoo.cfg");
const TLS_TEMPLATE: &str = include_str!("../../../packaging/zoo-tls.cfg");
const DEFAULT_DATA_DIR: &str = "/var/lib/zookeeper";
const QUORUM_PORT: u16 = 2888;
const ELECTION_PORT: u16 = 3888;

/// What Debian's `zookeeper.jar` needs for TLS and to write its log, but does not name.
const LIBRARIES: [&str; 4] = ["netty-codec", "netty-resolver", "slf4j-log4j12", "log4j-1.2"];

/// A version of `zoo.cfg`.
pub(super) struct ZooCfg {
    path: PathBuf,
    /// Empty if the file does not exist.
    text: String,
}

/// Returns a file's text, which is empty if it cannot be read.
pub(super) fn text_of(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Splits a line into its key and value. Returns `None` for a comment.
fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.trim().split_once('=')?;
    (!key.starts_with('#')).then_some((key.trim(), value.trim()))
}

/// Returns `text` without the settings whose key `is_dropped`.
fn without(text: &str, is_dropped: impl Fn(&str) -> bool) -> String {
    let kept = text
        .lines()
        .filter(|line| !setting(line).is_some_and(|(key, _)| is_dropped(key)));
    kept.flat_map(|line| [line, "\n"]).collect()
}

impl ZooCfg {
    /// Reads the file, which need not exist. Fails if its directory is missing too.
    pub(super) fn read(path: &Path) -> Result<Self, Message> {
        if !path.parent().is_some_and(Path::is_dir) {
            return Err(
                Message::new(format!("found no ZooKeeper, because {} does not exist", path.display()))
                    .with_hint("on Debian and Ubuntu, run: apt-get install --no-install-recommends zookeeperd")
                    .with_hint("for another installation, add --zoo-cfg PATH"),
            );
        }

        Ok(Self {
            path: path.to_owned(),
            text: crate::init::observe::read_optional(path)?.unwrap_or_default(),
        })
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    fn settings(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.text.lines().filter_map(setting)
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.settings().rfind(|(name, _)| *name == key).map(|(_, value)| value)
    }

    pub(super) fn key_store(&self) -> PathBuf {
        self.path.with_file_name("mysql-ha-server.pem")
    }

    pub(super) fn trust_store(&self) -> PathBuf {
        self.path.with_file_name("mysql-ha-ca.pem")
    }

    pub(super) fn has_our_tls(&self) -> bool {
        self.value("ssl.keyStore.location").map(Path::new) == Some(&self.key_store())
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.value("dataDir").unwrap_or(DEFAULT_DATA_DIR).into()
    }

    fn log_dir(&self) -> PathBuf {
        let directory = self.value("dataLogDir").map_or_else(|| self.data_dir(), PathBuf::from);
        directory.join("version-2")
    }

    /// Returns whether the server has ever had a client. Each session is written to a transaction log, or has come in a
    /// snapshot. A first start writes only `snapshot.0`.
    pub(super) fn has_data(&self) -> bool {
        let directories = [self.log_dir(), self.data_dir().join("version-2")];
        let mut entries = directories.iter().flat_map(fs::read_dir).flatten().flatten();
        entries.any(|entry| {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            name.starts_with("log.") || (name.starts_with("snapshot.") && name != "snapshot.0")
        })
    }

    /// Explains why a server with data is not changed.
    pub(super) fn in_use() -> Message {
        Message::new("this ZooKeeper server is in use, and its present clients would lose access")
            .with_hint("to move them to TLS, follow docs/guides/tls.md#close-the-clear-links, which adds --convert")
    }

    /// Returns the file that has the server's id. In Debian, the one in the data directory is a link that the package
    /// owns.
    pub(super) fn myid(&self) -> PathBuf {
        let in_data_dir = self.data_dir().join("myid");
        let beside_config = self.path.with_file_name("myid");

        let is_linked =
            fs::canonicalize(&beside_config).is_ok_and(|file| fs::canonicalize(&in_data_dir).ok() == Some(file));
        if is_linked { beside_config } else { in_data_dir }
    }

    /// Returns the id that the file gives the server on the host of `own`.
    pub(super) fn id_of(&self, own: &HostPort) -> Result<&str, Message> {
        let prefix = quorum_address(own);
        let entry = self
            .settings()
            .find(|(key, value)| key.starts_with("server.") && value.starts_with(&prefix));

        entry.and_then(|(key, _)| key.strip_prefix("server.")).ok_or_else(|| {
            Message::new(format!("{} does not list {}", self.path.display(), own.host))
                .with_hint("add its line, or delete the file")
        })
    }

    /// Returns the configuration with TLS for the server at `own`. A server with data keeps its other settings.
    pub(super) fn with_tls(&self, hosts: &[HostPort], own: &HostPort) -> Result<Self, Message> {
        let text = if self.has_our_tls() && (self.has_data() || self.has_servers(hosts)) {
            self.check_agrees_with(hosts, own)?;
            self.text.clone()
        } else if self.has_data() {
            self.check_agrees_with(hosts, own)?;
            self.converted()? + &self.tls_settings(own)
        } else {
            self.for_new_server(hosts) + &self.tls_settings(own)
        };

        let next = Self {
            path: self.path.clone(),
            text,
        };
        if !next.data_dir().is_dir() {
            return Err(Message::new(format!(
                "ZooKeeper's dataDir {} does not exist",
                next.data_dir().display()
            ))
            .with_hint("create it for ZooKeeper's user, or set another dataDir in zoo.cfg"));
        }
        Ok(next)
    }

    fn servers(&self) -> impl Iterator<Item = &str> {
        self.settings()
            .filter(|(key, _)| key.starts_with("server."))
            .map(|(_, value)| value)
    }

    fn has_servers(&self, hosts: &[HostPort]) -> bool {
        self.servers().count() == hosts.len() && hosts.iter().all(|host| self.id_of(host).is_ok())
    }

    /// Fails if the list has another size than the ensemble, or another port for this server. The quorum may use other
    /// names than the clients.
    fn check_agrees_with(&self, hosts: &[HostPort], own: &HostPort) -> Result<(), Message> {
        let path = self.path.display();
        let count = self.servers().count().max(1);
        if count != hosts.len() {
            return Err(Message::new(format!(
                "{path} has {count} server(s), but the list has {}",
                hosts.len()
            ))
            .with_hint("list all of them, with --ensemble or as 'servers' in ensemble.secrets"));
        }

        match self.value("clientPort") {
            Some(port) if port != own.port.to_string() && !self.has_our_tls() => Err(Message::new(format!(
                "{path} has the port {port}, but the list has {own}"
            ))
            .with_hint(format!("list the servers as HOST:{port}"))),
            _ => Ok(()),
        }
    }

    fn converted(&self) -> Result<String, Message> {
        let has_other_ports = self.settings().any(|(key, value)| {
            matches!(key, "dynamicConfigFile" | "secureClientPort")
                || (key.starts_with("server.") && value.contains(';'))
        });
        if has_other_ports {
            return Err(
                Message::new("this server has TLS already, or takes its client port from its membership")
                    .with_hint("set TLS up manually; see \"Your own certificates\" in docs/guides/tls.md"),
            );
        }

        let is_replaced = |key: &str| TLS_TEMPLATE.lines().filter_map(setting).any(|(name, _)| name == key);
        let mut text = without(&self.text, |key| key.starts_with("clientPort") || is_replaced(key));
        if let Some(address) = self.value("clientPortAddress") {
            text += &format!("secureClientPortAddress={address}\n");
        }
        Ok(text)
    }

    fn for_new_server(&self, hosts: &[HostPort]) -> String {
        // The samples of ZooKeeper and Debian would lose the data at a reboot.
        let data_dir = self.value("dataDir").filter(|directory| *directory != "/tmp/zookeeper");
        let mut text = format!(
            "# Written by `mysql-ha-agent init --ensemble`, which keeps your changes.\ndataDir={}\n",
            data_dir.unwrap_or(DEFAULT_DATA_DIR)
        );

        for (id, host) in (1..).zip(hosts) {
            text += &format!("server.{id}={}{ELECTION_PORT}\n", quorum_address(host));
        }
        let timing = TEMPLATE
            .split_once("\n\n")
            .map_or("", |(_, after_addresses)| after_addresses);
        format!("{text}\n{timing}")
    }

    fn tls_settings(&self, own: &HostPort) -> String {
        let settings = TLS_TEMPLATE
            .replace("@PORT@", &own.port.to_string())
            .replace("@KEY_STORE@", &self.key_store().to_string_lossy())
            .replace("@TRUST_STORE@", &self.trust_store().to_string_lossy());
        format!("\n{settings}")
    }

    /// Returns Debian's file `environment`, with [`LIBRARIES`] on its class path. `None` on other systems.
    pub(super) fn environment_with_libraries(&self) -> Option<(PathBuf, String)> {
        let path = self.path.with_file_name("environment");
        let text = text_of(&path);
        let line = text.lines().find(|line| line.starts_with("CLASSPATH="))?;

        let mut class_path = line.strip_prefix("CLASSPATH=")?.trim().trim_matches('"').to_owned();
        for jar in LIBRARIES.map(|name| format!("/usr/share/java/{name}.jar")) {
            if !class_path.contains(&jar) {
                class_path = format!("{class_path}:{jar}");
            }
        }
        Some((path, text.replace(line, &format!("CLASSPATH=\"{class_path}\""))))
    }
}

/// Returns the start of a server's entry, up to its election port.
fn quorum_address(address: &HostPort) -> String {
    let host = address.host.clone();
    format!(
        "{}:",
        HostPort {
            host,
            port: QUORUM_PORT
        }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> Vec<HostPort> {
        ["zk1:2181", "zk10:2182", "[fd00::3]:2181"]
            .map(|host| host.parse().unwrap())
            .into()
    }

    fn existing(directory: &Path, more: &str, has_data: bool) -> ZooCfg {
        if has_data {
            fs::create_dir_all(directory.join("version-2")).unwrap();
            fs::write(directory.join("version-2/log.1"), "").unwrap();
        }
        let text = format!(
            "tickTime=2000\ndataDir = {}\r\nclientPort=2181\n{more}",
            directory.display()
        );
        fs::write(directory.join("zoo.cfg"), text).unwrap();
        ZooCfg::read(&directory.join("zoo.cfg")).unwrap()
    }

    #[test]
    fn a_new_server_gets_our_timing_and_no_plain_port() {
        let directory = tempfile::tempdir().unwrap();
        let hosts = hosts();
        let next = existing(directory.path(), "", false)
            .with_tls(&hosts, &hosts[1])
            .unwrap();

        let values = ["tickTime", "clientPort", "secureClientPort", "sslQuorum"].map(|key| next.value(key));
        assert_eq!(values, [Some("200"), None, Some("2182"), Some("true")]);
        assert_eq!(
            Vec::from_iter(hosts.iter().map(|host| next.id_of(host).unwrap())),
            ["1", "2", "3"]
        );
        assert_eq!(next.settings().filter(|(key, _)| key.starts_with("server.")).count(), 3);
        assert_eq!(next.data_dir(), directory.path());
        assert_eq!(next.with_tls(&hosts, &hosts[1]).unwrap().text, next.text);
        assert_eq!(next.with_tls(&hosts[..2], &hosts[1]).unwrap().servers().count(), 2);
    }

    #[test]
    fn a_server_with_data_keeps_its_members_and_settings() {
        let directory = tempfile::tempdir().unwrap();
        let hosts = hosts();
        let current = existing(directory.path(), "server.7=zk1:2888:3888\nsslQuorum=false\n", true);
        assert!(
            current.with_tls(&hosts, &hosts[0]).is_err(),
            "the list has more servers"
        );
        assert!(
            current.with_tls(&hosts[1..2], &hosts[1]).is_err(),
            "the list has another port"
        );
        let next = current.with_tls(&hosts[..1], &hosts[0]).unwrap();

        let values = ["tickTime", "clientPort", "server.7", "server.1"].map(|key| next.value(key));
        assert_eq!(values, [Some("2000"), None, Some("zk1:2888:3888"), None]);
        assert!(next.has_our_tls() && !next.text.contains("sslQuorum=false"));

        let dynamic = existing(directory.path(), "server.1=zk1:2888:3888;2181\n", true);
        assert!(dynamic.with_tls(&hosts[..1], &hosts[0]).is_err());
    }
}
