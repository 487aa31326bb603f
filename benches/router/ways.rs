//! The compared routes from a client to one server.

use std::path::Path;
use std::process::Command;

use mysql_async::{Conn, SslOpts};
use serde_json::json;
use support::manual_topology::{LIMIT, ManualTopology, app};
use support::{MYSQL_PORT, Program, Router, free, repository, wait_for};

/// A direct or proxied route.
pub(crate) struct Way {
    pub(crate) name: &'static str,
    /// Whether the client asks for TLS.
    pub(crate) tls: bool,
    host: String,
    port: u16,
    through: Through,
}

enum Through {
    Nothing,
    Router(Router),
    Other(Program),
}

impl Way {
    /// Starts all routes and waits until they accept connections.
    pub(crate) async fn all(manual: &ManualTopology, folder: &Path, connections: usize) -> Vec<Self> {
        let fetched = Command::new(repository().join("tests/servers"))
            .args(["tools", "mysqlrouter"])
            .status();
        assert!(fetched.is_ok_and(|status| status.success()), "tests/servers failed");
        let db1 = format!("{}:{MYSQL_PORT}", manual.cluster.host("db1").address);
        let route = |name, keep_sessions: bool| {
            let settings = json!({"max_connections": connections, "keep_sessions": keep_sessions});
            let router = manual.cluster.start_router(settings);
            Self::local(name, router.port, Through::Router(router))
        };
        let all = vec![
            Self {
                name: "none: straight to mysqld",
                tls: false,
                host: manual.cluster.host("db1").address.to_string(),
                port: MYSQL_PORT,
                through: Through::Nothing,
            },
            route("`mysql-ha-agent route`", false),
            route("`mysql-ha-agent route` with `keep_sessions`", true),
            Self {
                tls: true,
                ..route("`mysql-ha-agent route` with `keep_sessions`, TLS on both sides", true)
            },
            haproxy(manual, folder, &db1, connections),
            mysqlrouter(manual, folder, &db1, connections),
        ];
        for way in &all {
            wait_for(&format!("{} leads to mysqld", way.name), LIMIT, async || {
                Conn::new(way.options())
                    .await
                    .map(drop)
                    .map_err(|error| error.to_string())
            })
            .await;
        }
        all
    }

    fn local(name: &'static str, port: u16, through: Through) -> Self {
        Self {
            name,
            tls: false,
            host: "127.0.0.1".into(),
            port,
            through,
        }
    }

    fn options(&self) -> mysql_async::OptsBuilder {
        let tls = self
            .tls
            .then(|| SslOpts::default().with_danger_accept_invalid_certs(true));
        app()
            .ip_or_hostname(self.host.clone())
            .tcp_port(self.port)
            .prefer_socket(false)
            .ssl_opts(tls)
    }

    pub(crate) async fn connect(&self) -> Conn {
        Conn::new(self.options())
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }

    /// Returns the proxy's process id.
    pub(crate) fn pid(&self) -> Option<u32> {
        match &self.through {
            Through::Nothing => None,
            Through::Router(router) => Some(router.pid()),
            Through::Other(program) => Some(program.pid()),
        }
    }
}

fn haproxy(manual: &ManualTopology, folder: &Path, server: &str, connections: usize) -> Way {
    let port = free();
    let text = format!(
        "global\n maxconn {connections}\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n\
         listen compared\n bind 127.0.0.1:{port}\n server db1 {server}\n"
    );
    Way::local(
        "HAProxy, TCP mode",
        port,
        start(manual, folder, "haproxy", &["-db", "-f"], &text),
    )
}

/// Starts MySQL Router. Like the other proxies, it passes TLS and authentication through.
fn mysqlrouter(manual: &ManualTopology, folder: &Path, server: &str, connections: usize) -> Way {
    let port = free();
    let plugins = repository().join("target/servers/mysqlrouter/usr/lib/mysqlrouter/plugin");
    let (plugins, folder_name) = (plugins.display(), folder.display());
    let text = format!(
        "[DEFAULT]\nplugin_folder={plugins}\nlogging_folder=\nruntime_folder={folder_name}\ndata_folder={folder_name}\n\
         max_total_connections={connections}\n[logger]\nlevel=WARNING\n[routing:compared]\nbind_address=127.0.0.1\nbind_port={port}\n\
         destinations={server}\nrouting_strategy=first-available\nprotocol=classic\nclient_ssl_mode=PASSTHROUGH\nserver_ssl_mode=AS_CLIENT\n"
    );
    Way::local(
        "MySQL Router",
        port,
        start(manual, folder, "mysqlrouter", &["-c"], &text),
    )
}

/// Writes `text` to a configuration file and starts the program with that file as its last argument.
fn start(manual: &ManualTopology, folder: &Path, name: &str, args: &[&str], text: &str) -> Through {
    let file = folder.join(name).with_extension("conf").display().to_string();
    std::fs::write(&file, text).expect("the configuration can be written");
    let program = repository().join("target/servers/bin").join(name);
    Through::Other(manual.cluster.start_program(name, &program, &[args, &[&file]].concat()))
}
