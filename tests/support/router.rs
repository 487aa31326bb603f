//! Runs `mysql-ha-agent route` next to the test, as on an application host.

use std::path::{Path, PathBuf};

use mysql_async::{Conn, OptsBuilder};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::http::{Response, ask_at};
use super::ports::free;
use super::program::Program;

/// A running router, killed on drop. It accepts writes on a TCP port and reads on a Unix socket.
pub struct Router {
    program: Program,
    /// The port for writes, on 127.0.0.1.
    pub port: u16,
    reads: PathBuf,
    /// The HTTP port, on 127.0.0.1.
    pub http: u16,
    /// Its `route.state_dir`.
    pub state: PathBuf,
    /// Its configuration file.
    pub config: PathBuf,
}

impl Cluster {
    /// Starts a router for this cluster. `settings` overrides keys in the `route` section.
    pub fn start_router(&self, settings: Value) -> Router {
        self.start_router_with(settings, json!({}))
    }

    /// Like [`Self::start_router`]. `config` has further top-level sections.
    pub fn start_router_with(&self, settings: Value, config: Value) -> Router {
        self.start_router_under(&[], settings, config)
    }

    /// Like [`Self::start_router_with`]. `limits` are options of `prlimit`.
    pub fn start_router_under(&self, limits: &[&str], settings: Value, mut config: Value) -> Router {
        let port = free();
        let http = free();
        let name = format!("router-{port}");
        let reads = self.sandbox.sockets().join(format!("{name}.sock"));

        let mut route = json!({
            "writes": format!("127.0.0.1:{port}"),
            "reads": reads,
            "http": format!("127.0.0.1:{http}"),
            "state_dir": self.sandbox.folder().join(&name),
        });
        for (key, value) in settings.as_object().into_iter().flatten() {
            route[key] = value.clone();
        }
        let state = route["state_dir"].as_str().expect("state_dir is a string").into();

        config["cluster"] = json!(self.options.name);
        if config["zookeeper"].is_null() {
            config["zookeeper"] = json!({"hosts": self.ensemble()});
        }
        config["route"] = route;
        let file = self.sandbox.folder().join(format!("{name}.yaml"));
        std::fs::write(&file, config.to_string()).expect("the router's configuration can be written");

        let config = file.clone();
        let [binary, file] = [self.options.binary.clone(), file].map(|path| path.display().to_string());
        let args = [limits, &["--", &binary, "route", "--config", &file]].concat();
        let program = self.start_program(&name, Path::new("prlimit"), &args);
        Router {
            program,
            port,
            reads,
            http,
            state,
            config,
        }
    }
}

impl Router {
    /// Opens a connection for writes, without retrying.
    pub async fn writes(&self) -> mysql_async::Result<Conn> {
        Conn::new(
            app()
                .ip_or_hostname("127.0.0.1")
                .tcp_port(self.port)
                .prefer_socket(false),
        )
        .await
    }

    /// Opens a connection for reads, without retrying.
    pub async fn reads(&self) -> mysql_async::Result<Conn> {
        Conn::new(app().socket(Some(self.reads.display().to_string()))).await
    }

    /// The process's id.
    pub fn pid(&self) -> u32 {
        self.program.pid()
    }

    /// Returns the router's log.
    pub fn log(&self) -> String {
        self.program.log()
    }

    /// Sends a GET request to the router's HTTP API.
    pub async fn ask(&self, target: &str) -> Result<Response, String> {
        ask_at(("127.0.0.1", self.http), target).await
    }
}

fn app() -> OptsBuilder {
    OptsBuilder::default()
        .user(Some("app"))
        .pass(Some("app-secret"))
        .db_name(Some("app"))
}
