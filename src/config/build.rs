//! Converts validated values into typed sections. This cannot fail, because the reader has checked every type.

use std::path::PathBuf;
use std::time::Duration;

use super::address::HostPort;
use super::reader::Values;
use super::secret::Secret;
use super::sections::*;
use super::value::Value;
use crate::model::records::{DurabilityMode, Rotation, Stage};

/// Builds the configuration. `values` must contain every key that is required or has a default.
pub(super) fn build(values: Values) -> Config {
    let v = &values;
    Config {
        cluster: v.text("cluster"),
        name: v.text("name"),
        zone: v.optional_text("zone"),
        zookeeper: zookeeper(v),
        mysql: mysql(v),
        heartbeat: Heartbeat {
            interval: v.duration("heartbeat.interval"),
            timeout: v.duration("heartbeat.timeout"),
            retries: v.number("heartbeat.retries"),
            retry_interval: v.duration("heartbeat.retry_interval"),
            stall_timeout: v.duration("heartbeat.stall_timeout"),
            exit_grace: v.duration("heartbeat.exit_grace"),
            recover_after: v.number("heartbeat.recover_after"),
            schema: v.text("heartbeat.schema"),
        },
        failover: failover(v),
        replica: Replica { sync: v.flag("replica.sync"), source: v.optional_text("replica.source") },
        switchover: Switchover { drain_timeout: v.duration("switchover.drain_timeout") },
        degrade: Degrade {
            check_period: Some(v.duration("degrade.check_period")).filter(|period| !period.is_zero()),
            allow_times: Some(v.number("degrade.allow_times")).filter(|times| *times > 0),
        },
        fencing: Fencing {
            budget: v.duration("fencing.budget"),
            kill_connections: v.flag("fencing.kill_connections"),
            spare_users: v.optional_texts("fencing.spare_users").unwrap_or_default(),
            command: v.command("fencing.command"),
            mysqld_pid_file: v.optional_path("fencing.mysqld_pid_file"),
        },
        rejoin: Rejoin {
            policy: match v.text("rejoin.policy").as_str() {
                "clone" => RejoinPolicy::Clone,
                "manual" => RejoinPolicy::Manual,
                _ => RejoinPolicy::Auto,
            },
            rewind: v.flag("rejoin.rewind"),
        },
        hooks: Hooks {
            pre_promote: v.command("hooks.pre_promote"),
            post_promote: v.command("hooks.post_promote"),
            pre_demote: v.command("hooks.pre_demote"),
            switchover_aborted: v.command("hooks.switchover_aborted"),
            post_demote: v.command("hooks.post_demote"),
            fenced: v.command("hooks.fenced"),
            failover_failed: v.command("hooks.failover_failed"),
            timeout: v.duration("hooks.timeout"),
        },
        http: Http { listen: v.optional_address("http.listen"), allowed_hosts: allowed_hosts(v) },
        route: route(v),
        rotation: v.optional_text("rotation.id").map(|id| Rotation {
            id,
            stage: match v.optional_text("rotation.stage").as_deref() {
                Some("prepared") => Stage::Prepared,
                Some("switching") => Stage::Switching,
                _ => Stage::Finished,
            },
        }),
        tags: tags(v),
        state_dir: v.text("state_dir").into(),
        run_dir: v.text("run_dir").into(),
        log: log(v),
        values,
    }
}

/// Builds the router's configuration, which needs none of the server keys.
pub(super) fn router(v: &Values) -> Router {
    Router {
        cluster: v.text("cluster"),
        name: v.text("name"),
        zookeeper: zookeeper(v),
        route: route(v),
        allowed_hosts: allowed_hosts(v),
        log: log(v),
    }
}

fn allowed_hosts(v: &Values) -> Vec<String> {
    v.optional_texts("http.allowed_hosts").unwrap_or_default()
}

fn log(v: &Values) -> Log {
    Log { level: v.text("log.level").parse().unwrap_or(tracing::Level::INFO) }
}

fn route(v: &Values) -> Route {
    let listen = |path: &str| match v.by_path.get(path) {
        Some(Value::Text(off)) if off == "off" => None,
        Some(Value::Text(socket)) => Some(Listen::Socket(socket.into())),
        _ => v.optional_address(path).map(Listen::Tcp),
    };
    Route {
        writes: listen("route.writes"),
        reads: listen("route.reads"),
        wait: v.duration("route.wait"),
        max_lag: v.by_path.contains_key("route.max_lag").then(|| v.duration("route.max_lag")),
        drain: v.duration("route.drain"),
        max_connections: v.number("route.max_connections"),
        http: v.optional_address("route.http"),
        proxy_protocol: v.flag("route.proxy_protocol"),
        state_dir: v.text("route.state_dir").into(),
    }
}

fn zookeeper(v: &Values) -> ZooKeeper {
    ZooKeeper {
        hosts: match v.by_path.get("zookeeper.hosts") {
            Some(Value::Addresses(hosts)) => hosts.clone(),
            other => wrong_kind("zookeeper.hosts", other),
        },
        root: v.text("zookeeper.root"),
        session_timeout: v.duration("zookeeper.session_timeout"),
        renew_interval: v.duration("zookeeper.renew_interval"),
        op_timeout: v.duration("zookeeper.op_timeout"),
        auth: v.optional_text("zookeeper.auth.user").map(|user| Auth {
            user,
            password: v.secret("zookeeper.auth.password"),
            second_password: v.optional_secret("zookeeper.auth.second_password"),
        }),
        readers: match v.by_path.get("zookeeper.auth.readers") {
            Some(Value::Texts(digests)) => Readers::Digests(digests.clone()),
            _ => Readers::World,
        },
        tls: tls(v, "zookeeper.tls"),
    }
}

fn mysql(v: &Values) -> Mysql {
    Mysql {
        endpoint: match v.optional_text("mysql.host") {
            Some(host) => Endpoint::Tcp(HostPort { host, port: v.number("mysql.port") }),
            None => Endpoint::Socket(v.text("mysql.socket").into()),
        },
        user: v.text("mysql.user"),
        password: v.secret("mysql.password"),
        admin: v.optional_address("mysql.admin"),
        tls: tls(v, "mysql.tls"),
        extra_names: v.optional_texts("mysql.tls.extra_names").unwrap_or_default(),
        advertise: match v.optional_address("mysql.advertise") {
            Some(address) => address,
            None => wrong_kind("mysql.advertise", None),
        },
        replication: Replication {
            user: v.text("mysql.replication.user"),
            password: v.secret("mysql.replication.password"),
            tls: v.optional_flag("mysql.replication.tls"),
        },
        service_unit: v.optional_text("mysql.service_unit"),
    }
}

fn failover(v: &Values) -> Failover {
    Failover {
        mode: match v.text("failover.mode").as_str() {
            "manual" => Mode::Manual,
            "observe" => Mode::Observe,
            _ => Mode::Automatic,
        },
        durability: match v.text("failover.durability").as_str() {
            "async" => DurabilityMode::Async,
            _ => DurabilityMode::Lossless,
        },
        sync_replicas: v.number("failover.sync_replicas"),
        priority: v.number("failover.priority"),
        max_lag: v.duration("failover.max_lag"),
        cooldown: v.duration("failover.cooldown"),
        catch_up_timeout: v.duration("failover.catch_up_timeout"),
        failsafe: v.flag("failover.failsafe"),
        fast_takeover: v.flag("failover.fast_takeover"),
        accepted_differences: v.optional_texts("failover.accepted_differences").unwrap_or_default(),
    }
}

fn tls(v: &Values, section: &str) -> Option<Tls> {
    let file = |name: &str| v.optional_path(&format!("{section}.{name}"));
    Some(Tls { ca_file: file("ca_file")?, identity: file("cert_file").zip(file("key_file")) })
}

fn tags(v: &Values) -> Tags {
    let tag = |path: &String| path.strip_prefix("tags.").map(|name| (name.to_owned(), v.text(path)));
    v.by_path.keys().filter_map(tag).collect()
}

/// Panics because the key table and this module disagree. Loading any file exposes such a bug.
fn wrong_kind(path: &str, found: Option<&Value>) -> ! {
    unreachable!("`{path}` has an unexpected type: {found:?}")
}

impl Values {
    fn optional_text(&self, path: &str) -> Option<String> {
        match self.by_path.get(path) {
            Some(Value::Text(text)) => Some(text.clone()),
            None => None,
            other => wrong_kind(path, other),
        }
    }

    fn text(&self, path: &str) -> String {
        self.optional_text(path).unwrap_or_else(|| wrong_kind(path, None))
    }

    fn optional_path(&self, path: &str) -> Option<PathBuf> {
        self.optional_text(path).map(PathBuf::from)
    }

    fn duration(&self, path: &str) -> Duration {
        match self.by_path.get(path) {
            Some(Value::Duration(length)) => *length,
            other => wrong_kind(path, other),
        }
    }

    /// The ranges in the key table guarantee that the value fits `T`.
    fn number<T: TryFrom<u64>>(&self, path: &str) -> T {
        let value = self.by_path.get(path);
        match value {
            Some(Value::Integer(number)) => T::try_from(*number).unwrap_or_else(|_| wrong_kind(path, value)),
            other => wrong_kind(path, other),
        }
    }

    fn optional_flag(&self, path: &str) -> Option<bool> {
        self.by_path.contains_key(path).then(|| self.flag(path))
    }

    fn flag(&self, path: &str) -> bool {
        match self.by_path.get(path) {
            Some(Value::Flag(flag)) => *flag,
            other => wrong_kind(path, other),
        }
    }

    /// Returns `None` if the key is unset or `off`.
    fn optional_address(&self, path: &str) -> Option<HostPort> {
        match self.by_path.get(path) {
            Some(Value::Address(address)) => Some(address.clone()),
            None | Some(Value::Text(_)) => None,
            other => wrong_kind(path, other),
        }
    }

    fn optional_texts(&self, path: &str) -> Option<Vec<String>> {
        match self.by_path.get(path) {
            Some(Value::Texts(texts)) => Some(texts.clone()),
            None => None,
            other => wrong_kind(path, other),
        }
    }

    fn command(&self, path: &str) -> Option<CommandLine> {
        self.optional_texts(path).map(CommandLine)
    }

    fn secret(&self, path: &str) -> Secret {
        self.optional_secret(path).unwrap_or_else(|| wrong_kind(path, None))
    }

    /// Returns the secret from whichever of its three forms is set.
    fn optional_secret(&self, path: &str) -> Option<Secret> {
        let forms = super::cross_checks::FORMS.map(|form| self.by_path.get(&format!("{path}{form}")));
        match forms.into_iter().flatten().next() {
            Some(Value::Secret(secret)) => Some(secret.clone()),
            None => None,
            other => wrong_kind(path, other),
        }
    }
}
