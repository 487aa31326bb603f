//! The agent's child process for the automatic comparison. It prints one `ComparisonReport` per line, for the agent.

use std::cell::RefCell;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use tokio::time::sleep;

use crate::config::Config;
use crate::operations::Reporter;
use crate::os::runtime::exit::Exit;
use crate::verify::automatic;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{ComparisonReport, RejoinRecord};

/// How often the progress is printed. A failure to print it shows that the agent has exited.
const INTERVAL: Duration = Duration::from_secs(1);

/// Remembers the latest progress.
struct Progress(RefCell<String>);

impl Reporter for Progress {
    fn step(&self, _: &str) {}

    fn note(&self, _: &str) {}

    fn progress(&self, text: &str) {
        self.0.replace(text.to_owned());
    }

    fn rejoin(&self, _: Option<&RejoinRecord>) {}
}

/// Runs the comparison until it ends, or the agent has exited.
pub(super) async fn run(config: &Config) -> ExitCode {
    let progress = Progress(RefCell::new("starting".to_owned()));
    let result = tokio::select! {
        result = automatic::run(config, &progress) => result,
        () = print_progress(&progress) => return Exit::Unknown.into(),
    };

    let Err(why) = result else { return Exit::Done.into() };
    let _ = print(false, why);
    Exit::Unknown.into()
}

/// Prints the progress until that fails.
async fn print_progress(progress: &Progress) {
    loop {
        let detail = Message::new(progress.0.borrow().as_str());
        if print(true, detail).is_err() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

fn print(is_running: bool, detail: Message) -> io::Result<()> {
    let line = serde_json::to_string(&ComparisonReport { is_running, detail })?;
    writeln!(io::stdout(), "{line}")
}
