//! A mysqld installed as a distribution would (system user, unit, `!includedir`), and a client that writes to it.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};

use crate::machine::{Machine, must, servers};

/// A MySQL server in the container.
pub(crate) struct Mysqld {
    pub(crate) unit: &'static str,
    pub(crate) socket: String,
    pub(crate) port: u16,
}

impl Mysqld {
    /// Installs a server without starting it. `suffix` is appended to its directory names, `more` to its command line.
    pub(crate) fn install(machine: &Machine, unit: &'static str, suffix: &str, more: &str) -> Self {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let servers = servers();
        let (data, socket) = (format!("/var/lib/mysql{suffix}"), format!("/run/mysqld{suffix}/mysqld.sock"));
        must(Command::new("cp").arg("-a").arg(servers.join("data-template")).arg(machine.path(&data)));
        std::fs::create_dir_all(machine.path("/etc/mysql/conf.d")).unwrap();
        std::fs::write(machine.path("/etc/mysql/my.cnf"), "!includedir /etc/mysql/conf.d/\n").unwrap();
        let text = format!(
            "[Service]\nUser=mysql\nRuntimeDirectory=mysqld{suffix}\nEnvironment=MYSQLD_OPTION_FILE=/etc/mysql/my.cnf\n\
             ExecStart={}/bin/mysqld --datadir={data} --socket={socket} --port={port} --mysqlx=OFF --innodb-redo-log-capacity=8M \
             --innodb-buffer-pool-size=32M {more}\n[Install]\nWantedBy=multi-user.target\n",
            servers.display()
        );
        std::fs::write(machine.path(&format!("/etc/systemd/system/{unit}.service")), text).unwrap();
        machine.shell("id mysql || useradd --system mysql");
        machine.shell(&format!("chown -R mysql:mysql {data} && chmod 750 {data} && systemctl daemon-reload"));
        Self { unit, socket, port }
    }

    /// Runs a statement as root and returns the tab-separated result.
    pub(crate) fn ask(&self, machine: &Machine, sql: &str) -> Result<String, String> {
        let client = servers().join("bin/mysql");
        let options = format!("--user=root --socket={} --batch --skip-column-names", self.socket);
        machine.attempt(&format!("{} {options} --execute='{sql}'", client.display()))
    }
}

/// Writes one row after the other on one connection.
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    /// Returns the number of acknowledged writes and the error that ended them, if any.
    task: tokio::task::JoinHandle<(u64, Option<mysql_async::Error>)>,
}

impl Writer {
    pub(crate) async fn start(port: u16) -> Self {
        let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
        let mut conn = Conn::new(options.user(Some("app")).pass(Some("app-secret"))).await.unwrap();
        conn.query_drop("DELETE FROM app.t").await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut written = 0;
            while !stopped.load(Ordering::Relaxed) {
                if let Err(error) = conn.query_drop(format!("INSERT INTO app.t (id) VALUES ({})", written + 1)).await {
                    return (written, Some(error));
                }
                written += 1;
            }
            (written, None)
        });
        Self { stop, task }
    }

    /// Returns the number of rows written. Panics if a write failed.
    pub(crate) async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let (written, refused) = self.task.await.unwrap();
        assert!(refused.is_none(), "write {} was refused: {refused:?}", written + 1);
        written
    }

    /// Waits until a write fails and returns the number acknowledged. Row ids start at 1.
    pub(crate) async fn until_refused(self) -> u64 {
        self.task.await.unwrap().0
    }
}
