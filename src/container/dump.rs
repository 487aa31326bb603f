//! `container dump` and `container load` (`docs/guides/backup.md#in-containers`).

use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::accounts::{self, DROP_MARKER, Root};
use super::client;
use super::files::{AGENT_YAML, cannot};
use super::log::log;
use super::observe::{self, observe};
use super::passwords::Password;
use super::plan::{self, Load, Progress, Volume};
use super::state::Phase;
use super::volume::{self, Lock};
use crate::config::Config;
use crate::mysql::dump::loader::{Loader, Logging};
use crate::mysql::dump::text::Text;
use crate::operations::session;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;

const LAST_LINE: &str = "-- Dump completed";
const POLL: Duration = Duration::from_millis(300);
/// How long to wait for `configure`, and for a step of the lifecycle.
const PATIENCE: Duration = Duration::from_secs(60);

/// Prints a dump of this server, in place of this process.
pub(crate) fn dump() -> Result<!, Message> {
    let mut mysqldump = client::tool("mysqldump", &observe::config()?)?;
    mysqldump.args([
        "--all-databases",
        "--routines",
        "--events",
        "--single-transaction",
        "--set-gtid-purged=ON",
    ]);
    Err(cannot("run", "mysqldump")(mysqldump.exec()))
}

/// Loads the dump on standard input into the first member of a new cluster.
///
/// # Errors
/// Exit code 5 if the cluster does not wait for a dump. Exit code 1 if the load fails; mysqld then restarts empty.
pub(crate) async fn load() -> Result<(), SubcommandError> {
    if io::stdin().is_terminal() {
        let problem = Message::new("standard input is a terminal");
        return Err(usage(problem.with_hint("redirect the dump into this command")));
    }

    let (config, volume, _lock) = await_turn().await.inspect_err(|_| drain_input())?;
    if let Err(why) = load_into(&config, &volume).await {
        drain_input();
        let message = why.with_hint("mysqld restarts empty; then load it again");
        return Err(SubcommandError::new(Exit::No, message));
    }

    log("the dump is loaded, and the cluster is starting; the scheduled events stay disabled until you enable them");
    Ok(())
}

/// `kubectl exec` does not return while its input is unread.
fn drain_input() {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
}

/// Waits until the plan allows the load.
async fn await_turn() -> Result<(Config, Volume, Lock), SubcommandError> {
    let deadline = Instant::now() + PATIENCE;
    while !Path::new(AGENT_YAML).exists() && Instant::now() < deadline {
        sleep(POLL).await;
    }
    let config = observe::config().map_err(usage)?;
    let tree = loop {
        match session::open_as_is(&config).await {
            Ok(tree) => break tree,
            Err(error) => log(error),
        }
    };

    let mut last_reason = Message::default();
    loop {
        let lock = await_lock().await.map_err(refused)?;
        let reason = match observe(&config, &tree, Progress::Starting).await {
            Ok(input) => match plan::load(&input) {
                Load::Now => return Ok((config, input.volume, lock)),
                Load::Refused(why) => return Err(refused(why)),
                Load::Later(why) => why,
            },
            Err(why) => why,
        };
        drop(lock);

        if reason != last_reason {
            log(&reason);
            last_reason = reason;
        }
        sleep(POLL).await;
    }
}

async fn await_lock() -> Result<Lock, Message> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        if let Some(lock) = volume::try_lock()? {
            return Ok(lock);
        }
        sleep(POLL).await;
    }
    Err(Message::new("another load, or the setup of this member, is running").with_hint("mysql-ha-agent status"))
}

async fn load_into(config: &Config, volume: &Volume) -> Result<(), Message> {
    // This session outlasts the accounts that the dump replaces.
    let mut root = Root::open(config).await?;
    volume::save(&volume.in_phase(Phase::Loading))?;
    root.change_unlogged(&[DROP_MARKER]).await?;
    root.run("SET GLOBAL event_scheduler=OFF").await?;
    root.allow_administrators().await?;

    let admin = accounts::root_target(config, &Password::Root.in_use()?);
    let mut loader = Loader::start(&admin, Logging::AsInDump, None).map_err(|error| error.message())?;
    let sent = send_input(&mut loader);
    // The client's own failure explains a broken pipe.
    loader
        .finish()
        .map_err(|error| error.message().context("the dump has an error"))?;
    sent?;

    let mut statements = vec!["FLUSH LOCAL PRIVILEGES".to_owned()];
    statements.extend(accounts::restore_root(&Password::Root.in_use()?));
    root.change_unlogged(&statements).await?;
    volume::save(&volume.in_phase(Phase::Restored))
}

/// Passes the dump on standard input to `loader`. Fails if it ends early, which is how a broken connection looks.
fn send_input(loader: &mut Loader) -> Result<(), Message> {
    let mut text = Text::new(io::stdin()).map_err(|error| error.message())?;
    let mut is_complete = false;

    while let Some(piece) = text.next().map_err(|error| error.message())? {
        if piece.starts_line && !piece.bytes.trim_ascii().is_empty() {
            is_complete = piece.bytes.starts_with(LAST_LINE.as_bytes());
        }
        loader.write(piece.bytes).map_err(|error| error.message())?;
    }

    if !is_complete {
        return Err(format!("the dump does not end with '{LAST_LINE}'").into());
    }
    Ok(())
}
