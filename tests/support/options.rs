//! Test cluster options, and the agent and ZooKeeper configurations generated from them.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use super::certificates::{self, Authority};
use super::network::{MYSQL_PORT, ZOOKEEPER_PORT, ZOOKEEPER_SECURE_PORT};
use super::past::Past;

/// Options for a test cluster. The defaults are three hosts, semi-sync and the shipped 4 s lease.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The cluster's name: its folder, and its node in ZooKeeper.
    pub name: String,
    /// The binary of the agents, guards and [subcommands](super::Cluster::subcommand).
    pub binary: PathBuf,
    /// How many hosts, named db1, db2, …; db1 starts as the primary.
    pub hosts: u8,
    /// The number in the first host's name, and its `server_id`.
    pub first: u8,
    /// Another MySQL version than the usual one ([`super::install_mysql`]).
    pub version: Option<&'static str>,
    /// Whether the other hosts initially replicate from db1. If false, every server is writable.
    pub replicate: bool,
    /// What the servers have from before the agents. `None` leaves that to `MYSQL_HA_PAST`.
    pub past: Option<Past>,
    /// Whether the harness enables semi-sync at startup: the source side on db1, and the replica side everywhere.
    pub semi_sync: bool,
    /// Whether each agent has its own replication account (`repl_db1`, …). Replication starts with the shared account,
    /// as in an existing cluster, and the agents switch to their own.
    pub own_accounts: bool,
    /// Whether agents, MySQL clients and replication must use TLS. ZooKeeper's plain ports stay open for the test.
    pub secure: bool,
    /// Whether each agent has a guard beside it, as in every installation.
    pub guards: bool,
    /// Extra environment variables for agents, guards and subcommands.
    pub environment: Vec<(String, String)>,
    /// Whether ZooKeeper runs on one dedicated host instead of on every host ([`ClusterOptions::standalone`]).
    pub standalone: bool,
    /// Extra lines for `zoo.cfg`. They override the timing, which is that of `packaging/zoo.cfg`.
    pub zookeeper: Vec<String>,
    /// Puts each data directory on a separate disk of this size in MB. Needs namespaces.
    pub small_disks: Option<u32>,
    /// Whether those disks are ext4 images in the test's directory instead of a tmpfs.
    pub ext4: bool,
    /// Extra options for every mysqld. Later options override earlier ones.
    pub mysqld: Vec<String>,
    /// Agent configuration overrides, in order ([`ClusterOptions::set`]): host (`*` for all), dotted key, value.
    pub settings: Vec<(String, String, Value)>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        let settings = [
            // The default in `lossless` mode. The timings of the lease, the heartbeat and the fence follow from it.
            ("zookeeper.session_timeout", json!("4s")),
            ("heartbeat.stall_timeout", json!("5s")),
            ("failover.durability", json!("async")),
            // Tests fail over more than once.
            ("failover.cooldown", json!("0s")),
        ];

        Self {
            name: "live".into(),
            binary: super::binary(),
            hosts: 3,
            first: 1,
            version: None,
            replicate: true,
            past: None,
            semi_sync: true,
            own_accounts: false,
            secure: false,
            guards: true,
            environment: Vec::new(),
            standalone: false,
            zookeeper: Vec::new(),
            small_disks: None,
            ext4: false,
            mysqld: Vec::new(),
            settings: settings
                .into_iter()
                .map(|(key, value)| ("*".into(), key.into(), value))
                .collect(),
        }
    }
}

impl ClusterOptions {
    /// Uses a single ZooKeeper member on a dedicated host. This saves a third of the startup cost in tests that do not
    /// need an ensemble.
    pub fn standalone(self) -> Self {
        Self {
            standalone: true,
            ..self
        }
    }

    /// Has the agents report each decision to `socket`, and wait for an answer. Only a debug build can do that.
    pub fn with_breakpoints(mut self, socket: &Path) -> Self {
        self.binary = super::subcommands::cargo_binary();
        self.environment
            .push(("MYSQL_HA_BREAKPOINT_SOCKET".to_owned(), socket.display().to_string()));
        self
    }

    /// Starts no guards. For a test of what the agents must do when the guard has failed too.
    pub fn without_guards(self) -> Self {
        Self { guards: false, ..self }
    }

    /// Uses the agent's longer defaults for `heartbeat.stall_timeout` and, without the failsafe, the session timeout.
    pub fn default_timing(mut self) -> Self {
        let mut shortened_timings = Self::default().settings;
        shortened_timings.retain(|(_, key, _)| !key.starts_with("failover."));

        self.settings.retain(|setting| !shortened_timings.contains(setting));
        self
    }

    /// Uses a 10 s lease and the timeouts that follow from it.
    pub fn long_lease(self) -> Self {
        self.default_timing().set("*", "zookeeper.session_timeout", "10s")
    }

    /// Sets an agent configuration key on `host`, or on all hosts with `*`.
    pub fn set(mut self, host: &str, key: &str, value: impl Into<Value>) -> Self {
        self.settings.push((host.into(), key.into(), value.into()));
        self
    }

    /// Returns the replication account configured for a host.
    pub fn account(&self, host: &str) -> String {
        if self.own_accounts {
            format!("repl_{host}")
        } else {
            "repl".into()
        }
    }

    /// Returns the cluster's root path in ZooKeeper.
    pub fn node(&self) -> String {
        format!("/mysql-ha/{}", self.name)
    }

    /// Returns a host's `agent.yaml`.
    pub(super) fn agent_yaml(
        &self,
        host: &str,
        ensemble: &[Ipv4Addr],
        address: Ipv4Addr,
        folder: &Path,
        socket: &Path,
    ) -> String {
        let port = if self.secure {
            ZOOKEEPER_SECURE_PORT
        } else {
            ZOOKEEPER_PORT
        };
        let members: Vec<String> = ensemble.iter().map(|member| format!("{member}:{port}")).collect();

        let mut file = json!({
            "cluster": self.name,
            "name": host,
            "zookeeper": {"hosts": members},
            "mysql": {
                "socket": socket,
                "user": "agent",
                "password": "agent-secret",
                "advertise": format!("{address}:{MYSQL_PORT}"),
                "replication": {"user": self.account(host), "password": "repl-secret"},
            },
            "http": {"listen": format!("{address}:8008")},
            "state_dir": folder.join("state"),
            "run_dir": folder.join("run"),
        });

        if self.secure {
            let tls_folder = folder.join("tls");
            let tls = json!({
                "ca_file": tls_folder.join("ca.pem"),
                "cert_file": tls_folder.join("agent-cert.pem"),
                "key_file": tls_folder.join("agent-key.pem"),
            });
            put(&mut file, "zookeeper.tls", tls.clone());
            put(&mut file, "mysql.tls", tls);
            put(&mut file, "mysql.replication.tls", json!(true));
        }

        for (target_host, key, value) in &self.settings {
            if target_host == "*" || target_host == host {
                put(&mut file, key, value.clone());
            }
        }

        serde_yaml::to_string(&file).expect("JSON can be written as YAML")
    }

    /// The text of ZooKeeper's configuration for one member.
    pub(super) fn zoo_cfg(&self, ensemble: &[Ipv4Addr], address: Ipv4Addr, folder: &Path) -> String {
        let servers: String = (1..)
            .zip(ensemble)
            .map(|(id, member)| format!("server.{id}={member}:12888:13888\n"))
            .collect();

        let packaged = include_str!("../../packaging/zoo.cfg");
        let mut settings: Vec<&str> = packaged.lines().filter(|line| is_timing_setting(line)).collect();
        settings.extend(self.zookeeper.iter().map(String::as_str));

        let config = format!(
            "dataDir={}\n{}\nclientPort={ZOOKEEPER_PORT}\nclientPortAddress={address}\n\
             maxClientCnxns=0\nadmin.enableServer=false\n\
             4lw.commands.whitelist=srvr,stat,mntr,ruok,cons,dump\n{servers}",
            folder.join("zookeeper").display(),
            settings.join("\n"),
        );
        config + &self.zookeeper_tls_settings(address, folder)
    }

    /// Returns the lines of `zoo.cfg` for the TLS client port, or an empty string if the cluster does not use TLS.
    fn zookeeper_tls_settings(&self, address: Ipv4Addr, folder: &Path) -> String {
        if !self.secure {
            return String::new();
        }
        format!(
            "secureClientPort={ZOOKEEPER_SECURE_PORT}\nsecureClientPortAddress={address}\n\
             serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
             ssl.keyStore.location={0}/server.pem\nssl.keyStore.type=PEM\n\
             ssl.trustStore.location={0}/ca.pem\nssl.trustStore.type=PEM\nssl.clientAuth=need\n",
            folder.join("tls").display()
        )
    }

    /// Writes the certificates of a host and its agent.
    pub(super) fn write_certificates(&self, authority: &Authority, address: Ipv4Addr, folder: &Path) {
        let folder = folder.join("tls");
        std::fs::create_dir_all(&folder).expect("the certificate directory can be created");

        let server = authority.sign(&[&address.to_string()]);
        certificates::write(&folder, "ca.pem", &authority.pem);
        certificates::write(&folder, "server.pem", &server.together());
        server.write(&folder, "server");

        let (_, key) = authority.sign(&["agent"]).write(&folder, "agent");
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o600)).expect("the file mode can be set");
    }

    /// Returns mysqld's TLS options.
    pub(super) fn secure_mysqld(&self, folder: &Path) -> Vec<String> {
        if !self.secure {
            return Vec::new();
        }

        let tls_folder = folder.join("tls");
        vec![
            "--require-secure-transport=ON".into(),
            format!("--ssl-ca={}", tls_folder.join("ca.pem").display()),
            format!("--ssl-cert={}", tls_folder.join("server-cert.pem").display()),
            format!("--ssl-key={}", tls_folder.join("server-key.pem").display()),
        ]
    }

    /// Returns the agents' digest user and password, or `None` unless both are set for all hosts.
    pub(super) fn zookeeper_auth(&self) -> Option<(String, String)> {
        let user = self.shared_setting("zookeeper.auth.user")?;
        let password = self.shared_setting("zookeeper.auth.password")?;
        Some((user.to_owned(), password.to_owned()))
    }

    /// Returns the value that `key` was last set to for all hosts, or `None` if it is unset or not a string.
    fn shared_setting(&self, key: &str) -> Option<&str> {
        let (_, _, value) = self
            .settings
            .iter()
            .rfind(|(host, name, _)| host == "*" && name == key)?;
        value.as_str()
    }
}

/// Returns whether a line of `zoo.cfg` sets a timeout or an interval.
fn is_timing_setting(line: &str) -> bool {
    const SUFFIXES: [&str; 4] = ["Time", "Limit", "Timeout", "NotificationInterval"];

    let Some((key, _)) = line.split_once('=') else {
        return false;
    };
    SUFFIXES.iter().any(|suffix| key.ends_with(suffix))
}

/// Changes a key in an agent's configuration file. The write is atomic, because a subcommand may be reading it.
pub(super) fn change(file: &Path, key: &str, value: Value) {
    let text = std::fs::read_to_string(file).expect("the configuration can be read");
    let mut tree: Value = serde_yaml::from_str(&text).expect("the configuration is YAML");
    put(&mut tree, key, value);

    let changed = serde_yaml::to_string(&tree).expect("JSON can be written as YAML");
    let temporary = file.with_extension("new");
    std::fs::write(&temporary, changed).expect("the file is writable");
    std::fs::rename(&temporary, file).expect("the file is writable");
}

/// Sets a dotted `key`, creating missing parents. A null value removes the key.
pub(super) fn put(tree: &mut Value, key: &str, value: Value) {
    if let Some((section, rest)) = key.split_once('.') {
        if !tree[section].is_object() {
            tree[section] = Value::Object(Map::new());
        }
        put(&mut tree[section], rest, value);
        return;
    }

    if !value.is_null() {
        tree[key] = value;
    } else if let Some(object) = tree.as_object_mut() {
        object.remove(key);
    }
}
