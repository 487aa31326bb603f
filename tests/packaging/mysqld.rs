//! A mysqld installed as a distribution would (system user, unit, `!includedir`), and writes to it.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;

use support::{Writer, WriterOptions, Written};

use crate::machine::{Machine, PATIENCE, must, servers, wait_for};

/// A MySQL server in the container.
pub(crate) struct Mysqld {
    pub(crate) unit: &'static str,
    pub(crate) socket: String,
    pub(crate) port: u16,
}

impl Mysqld {
    /// Installs a server without starting it. `suffix` is appended to its directory names, `more` to its command line.
    pub(crate) fn install(machine: &Machine, unit: &'static str, suffix: &str, more: &str) -> Self {
        let port = support::ports::free();
        let servers = servers();
        let (data, socket) = (
            format!("/var/lib/mysql{suffix}"),
            format!("/run/mysqld{suffix}/mysqld.sock"),
        );
        must(
            Command::new("cp")
                .arg("-a")
                .arg(servers.join("data-template"))
                .arg(machine.path(&data)),
        );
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
        machine.shell(&format!(
            "chown -R mysql:mysql {data} && chmod 750 {data} && systemctl daemon-reload"
        ));
        Self { unit, socket, port }
    }

    /// Runs a statement as root and returns the tab-separated result.
    pub(crate) fn ask(&self, machine: &Machine, sql: &str) -> Result<String, String> {
        let client = servers().join("bin/mysql");
        let options = format!("--user=root --socket={} --batch --skip-column-names", self.socket);
        machine.attempt(&format!("{} {options} --execute='{sql}'", client.display()))
    }

    /// Starts writing one row after the other on one connection.
    pub(crate) async fn start_writer(&self) -> Writer {
        let options = WriterOptions {
            rate: None,
            timeout: PATIENCE,
            stops_at_error: true,
            ..WriterOptions::default()
        };
        let writer = Writer::at(SocketAddrV4::new(Ipv4Addr::LOCALHOST, self.port), options);
        writer.wait_for_acknowledged(1).await;
        writer
    }

    /// Fails if the server lacks an acknowledged write.
    pub(crate) fn has_all(&self, machine: &Machine, written: &Written) -> Result<(), String> {
        let present = self
            .ask(machine, "SELECT id FROM app.t")?
            .lines()
            .filter_map(|id| id.parse().ok())
            .collect();
        match written.acknowledged_ids().difference(&present).count() {
            0 => Ok(()),
            lost => Err(format!(
                "{lost} of {} acknowledged writes are missing",
                written.counts().0
            )),
        }
    }
}

/// Stops the writer. Panics if a write has failed.
pub(crate) async fn none_refused(writer: Writer) -> Written {
    let written = writer.stop().await;
    assert_eq!(
        written.first_error(),
        None,
        "write {} was refused",
        written.writes.len()
    );
    written
}

/// Waits until a write has failed, and stops the writer.
pub(crate) async fn until_refused(writer: Writer) -> Written {
    wait_for("a write fails", || {
        writer
            .so_far()
            .first_error()
            .map(drop)
            .ok_or_else(|| "none has".to_owned())
    });
    writer.stop().await
}
