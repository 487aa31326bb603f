//! What a test may choose about its cluster, and the two configuration files that follow from it.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::certificates::{self, Authority};
use super::network::{MYSQL_PORT, ZOOKEEPER_PORT, ZOOKEEPER_SECURE_PORT};

/// What a test may choose about its cluster. The defaults are those of most live tests: three hosts, semi-synchronous
/// replication, a session timeout of 3 s.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The cluster's name: its folder, and its node in ZooKeeper.
    pub name: String,
    /// How many hosts, named db1, db2, …; db1 starts as the primary.
    pub hosts: u8,
    /// Whether the others replicate from db1, which is writable, at the start. Without, every server is writable.
    pub replicate: bool,
    /// Whether semi-sync is switched on by hand at the start: db1 waits, the others (and db1 as a replica) acknowledge.
    pub semi_sync: bool,
    /// Whether each host has a replication account of its own (`repl_db1`, …), named in its agent's file. Replication is set up by
    /// hand with the one for all, as in a cluster that has run before: the agents go over to their own.
    pub own_accounts: bool,
    /// Whether everything goes over TLS: the agents know ZooKeeper's secure ports and MySQL's certificates alone, mysqld lets nobody
    /// in over TCP without, and replication uses it. ZooKeeper's plain ports stay open for the test itself.
    pub secure: bool,
    /// What the agents, the guards and verbs have in their environment.
    pub environment: Vec<(String, String)>,
    /// Whether ZooKeeper is one member, on a host of its own, instead of one on each ([`ClusterOptions::standalone`]).
    pub standalone: bool,
    /// ZooKeeper's tick in ms: sessions are expired in steps of it.
    pub tick_ms: u32,
    /// Gives every mysqld a disk of its own of so many MB for its data directory; needs namespaces.
    pub small_disks: Option<u32>,
    /// Whether those disks are ext4 images in the test's directory instead of a tmpfs.
    pub ext4: bool,
    /// More options for every mysqld; a later one beats an earlier.
    pub mysqld: Vec<String>,
    /// Changes to the agents' configuration, in order ([`ClusterOptions::set`]): host (`*` for all), key with dots, value.
    pub settings: Vec<(String, String, Value)>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        let settings = [
            ("zookeeper.session_timeout", json!("3s")),
            // 0.3 + 3 × 0.5 + 0.5 + 0.06 s fits into the 3 s TTL (`docs/protocol.md#lease`).
            ("zookeeper.renew_interval", json!("300ms")),
            ("zookeeper.op_timeout", json!("500ms")),
            ("fencing.budget", json!("500ms")),
            ("heartbeat.interval", json!("500ms")),
            ("heartbeat.timeout", json!("500ms")),
            ("heartbeat.stall_timeout", json!("5s")),
            ("failover.durability", json!("async")),
            // Tests fail over more than once.
            ("failover.cooldown", json!("0s")),
        ];
        Self {
            name: "live".into(),
            hosts: 3,
            replicate: true,
            semi_sync: true,
            own_accounts: false,
            secure: false,
            environment: Vec::new(),
            standalone: false,
            tick_ms: 200,
            small_disks: None,
            ext4: false,
            mysqld: Vec::new(),
            settings: settings.into_iter().map(|(key, value)| ("*".into(), key.into(), value)).collect(),
        }
    }
}

impl ClusterOptions {
    /// With one member of ZooKeeper, on a host that is never lost, for tests that are not about the ensemble: the others' Java takes a third of
    /// what a cluster's start costs.
    pub fn standalone(self) -> Self {
        Self { standalone: true, ..self }
    }

    /// Uses the product's default timeouts instead of the short ones that most tests run with.
    pub fn default_timing(mut self) -> Self {
        let shortened = Self::default().settings;
        self.settings.retain(|setting| setting.1.starts_with("failover.") || !shortened.contains(setting));
        self
    }

    /// Sets an agent configuration key on `host`, or on all hosts with `*`.
    pub fn set(mut self, host: &str, key: &str, value: impl Into<Value>) -> Self {
        self.settings.push((host.into(), key.into(), value.into()));
        self
    }

    /// The replication account in the file of a host's agent.
    pub fn account(&self, host: &str) -> String {
        if self.own_accounts { format!("repl_{host}") } else { "repl".into() }
    }

    /// The node in ZooKeeper below which the cluster's tree stands.
    pub fn node(&self) -> String {
        format!("/mysql-ha/{}", self.name)
    }

    /// The text of `agent.yaml` for one host, which has its folder and socket.
    pub(super) fn agent_yaml(
        &self,
        host: &str,
        ensemble: &[Ipv4Addr],
        address: Ipv4Addr,
        folder: &Path,
        socket: &Path,
    ) -> String {
        let port = if self.secure { ZOOKEEPER_SECURE_PORT } else { ZOOKEEPER_PORT };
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
            let at = |name: &str| folder.join("tls").join(name);
            let tls =
                json!({"ca_file": at("ca.pem"), "cert_file": at("agent-cert.pem"), "key_file": at("agent-key.pem")});
            put(&mut file, "zookeeper.tls", tls.clone());
            put(&mut file, "mysql.tls", tls);
            put(&mut file, "mysql.replication.tls", json!(true));
        }
        for (_, key, value) in self.settings.iter().filter(|(of, ..)| of == "*" || of == host) {
            put(&mut file, key, value.clone());
        }
        serde_yaml::to_string(&file).expect("JSON can be written as YAML")
    }

    /// The text of ZooKeeper's configuration for one member.
    pub(super) fn zoo_cfg(&self, ensemble: &[Ipv4Addr], address: Ipv4Addr, folder: &Path) -> String {
        let servers: String =
            (1..).zip(ensemble).map(|(id, member)| format!("server.{id}={member}:12888:13888\n")).collect();
        // A member that waits long for a dead one would make an election last longer than what is tested.
        format!(
            "dataDir={}\ntickTime={}\ninitLimit=50\nsyncLimit=10\ncnxTimeout=500\n\
             minSessionTimeout={}\nmaxSessionTimeout=60000\nclientPort={ZOOKEEPER_PORT}\nclientPortAddress={address}\n\
             maxClientCnxns=0\nadmin.enableServer=false\n4lw.commands.whitelist=srvr,stat,mntr,ruok,cons,dump\n{servers}",
            folder.join("zookeeper").display(),
            self.tick_ms,
            2 * self.tick_ms,
        ) + &self.secure_port(address, folder)
    }

    fn secure_port(&self, address: Ipv4Addr, folder: &Path) -> String {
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

    /// Certificates of a host and its agent, in its folder.
    pub(super) fn write_certificates(&self, authority: &Authority, address: Ipv4Addr, folder: &Path) {
        let folder = folder.join("tls");
        std::fs::create_dir_all(&folder).expect("a folder for the certificates can be made");
        let own = authority.sign(&[&address.to_string()]);
        certificates::write(&folder, "ca.pem", &authority.pem);
        certificates::write(&folder, "server.pem", &own.together());
        own.write(&folder, "server");
        let (_, key) = authority.sign(&["agent"]).write(&folder, "agent");
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o600)).expect("its mode can be set");
    }

    /// What mysqld is told of TLS.
    pub(super) fn secure_mysqld(&self, folder: &Path) -> Vec<String> {
        let at = |name: &str| folder.join("tls").join(name).display().to_string();
        match self.secure {
            false => Vec::new(),
            true => vec![
                "--require-secure-transport=ON".into(),
                format!("--ssl-ca={}", at("ca.pem")),
                format!("--ssl-cert={}", at("server-cert.pem")),
                format!("--ssl-key={}", at("server-key.pem")),
            ],
        }
    }

    /// The digest user of the agents, where they have one.
    pub(super) fn zookeeper_auth(&self) -> Option<(String, String)> {
        let last = |key: &str| {
            let set = self.settings.iter().rev().find(|(host, name, _)| host == "*" && name == key);
            set.and_then(|(_, _, value)| value.as_str().map(str::to_owned))
        };
        last("zookeeper.auth.user").zip(last("zookeeper.auth.password"))
    }
}

/// Changes a key of an agent's configuration file, in one piece: a verb may read it at this moment.
pub(super) fn change(file: &Path, key: &str, value: Value) {
    let text = std::fs::read_to_string(file).expect("the configuration can be read");
    let mut tree: Value = serde_yaml::from_str(&text).expect("the configuration is YAML");
    put(&mut tree, key, value);
    let (new, text) = (file.with_extension("new"), serde_yaml::to_string(&tree).expect("JSON can be written as YAML"));
    std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, file)).expect("it can be written");
}

/// Sets `key` (with dots) in a tree of objects, making those that are missing; null removes it.
pub(super) fn put(tree: &mut Value, key: &str, value: Value) {
    match key.split_once('.') {
        None if value.is_null() => drop(tree.as_object_mut().map(|object| object.remove(key))),
        None => tree[key] = value,
        Some((first, rest)) => {
            if !tree[first].is_object() {
                tree[first] = Value::Object(Map::new());
            }
            put(&mut tree[first], rest, value);
        }
    }
}
