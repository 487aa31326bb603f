//! `container start`: prepares the data directory, and becomes the stock image's entry point.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use super::files::{self, DATADIR, INIT_FILE, PRIVATE, cannot};
use super::log::log;
use super::plan::{Start, Volume};
use super::state::{Phase, State};
use super::{accounts, observe, passwords, volume};
use crate::config::Config;
use crate::os::runtime::exit::Exit;
use mysql_ha_core::model::message::Message;

const STOCK_ENTRY_POINT: &str = "docker-entrypoint.sh";
const STOCK_INITIAL_FILES: &str = "/docker-entrypoint-initdb.d";
/// With these variables, the stock image would create data on every member, or choose root's password.
const STOCK_VARIABLES: [&str; 6] = [
    "MYSQL_DATABASE",
    "MYSQL_USER",
    "MYSQL_PASSWORD",
    "MYSQL_ROOT_PASSWORD",
    "MYSQL_RANDOM_ROOT_PASSWORD",
    "MYSQL_ONETIME_PASSWORD",
];
const BACKUP_OPTIONS: [&str; 2] = ["--skip-replica-start", "--event-scheduler=OFF"];
const LOCK_POLL: Duration = Duration::from_millis(100);

/// Starts mysqld with `options`, in place of this process.
pub(crate) fn start(options: &[String]) -> Result<!, Message> {
    let config = observe::config()?;
    let mut stock = Command::new(STOCK_ENTRY_POINT);
    stock.arg("mysqld").args(options);
    prepare_volume(&config, &mut stock)?;

    if !files::list(DATADIR)?.is_empty() {
        run_prestart()?;
    }
    // Another process may have the pid that is in this file.
    if let Some(socket) = &config.mysql.socket {
        files::remove(format!("{}.lock", socket.display()))?;
    }

    for name in STOCK_VARIABLES {
        stock.env_remove(name).env_remove(format!("{name}_FILE"));
    }
    stock.env("MYSQL_ROOT_PASSWORD", passwords::temporary()?);
    Err(cannot("run", STOCK_ENTRY_POINT)(stock.exec()))
}

/// Carries out the plan for the volume, and adds the options that it needs to `stock`.
fn prepare_volume(config: &Config, stock: &mut Command) -> Result<(), Message> {
    // A step may be about to record its success. Other starts must not wait, because a clone has the lock and needs one.
    let (volume, _lock) = loop {
        let lock = volume::try_lock()?;
        let volume = volume::observe(config)?;
        if lock.is_some() || !matches!(volume.start(), Start::EraseAndInitialise(_)) {
            break (volume, lock);
        }
        std::thread::sleep(LOCK_POLL);
    };

    match volume.start() {
        Start::Plain => {}
        Start::Initialise => begin_initialisation(&volume)?,
        Start::EraseAndInitialise(evidence) => {
            log("the last setup of this volume did not finish; starting afresh");
            volume::erase(evidence)?;
            begin_initialisation(&volume)?;
        }
        Start::After(phase) => volume::save(&volume.in_phase(phase))?,
        Start::Backup => {
            stock.args(BACKUP_OPTIONS);
        }
        Start::Copy => {
            files::write(INIT_FILE, &accounts::init_file()?, PRIVATE)?;
            stock.args(BACKUP_OPTIONS).arg(format!("--init-file={INIT_FILE}"));
        }
    }
    Ok(())
}

fn begin_initialisation(volume: &Volume) -> Result<(), Message> {
    // An older entry point has left these, if the container was restarted and not replaced.
    for name in ["zz-mysql-ha.sql", "zzz-mysql-ha.sh", "restored"] {
        files::remove(format!("{STOCK_INITIAL_FILES}/{name}"))?;
    }
    if let Some(file) = files::list(STOCK_INITIAL_FILES)?.first() {
        let problem = format!("the stock image would run {} on every member", file.display());
        return Err(Message::new(problem).with_hint("move it to settings/initdb, or to the chart's initdbScripts"));
    }

    volume::save(&State {
        server_uuid: None,
        ..volume.in_phase(Phase::Initialising)
    })
}

/// Runs `prestart` in a process of its own, so that no failure of it can keep mysqld down.
fn run_prestart() -> Result<(), Message> {
    let mut prestart = Command::new(files::program()?);
    prestart.arg("prestart");

    let too_early = Some(i32::from(Exit::NotYet.code()));
    while prestart.status().map_err(cannot("run", "prestart"))?.code() == too_early {}
    Ok(())
}
