//! Queries and starts mysqld's unit with `systemctl` from PATH.
//!
//! A call that times out is killed. A job that it already submitted continues, and shows in later queries.

use std::process::Stdio;
use std::time::Duration;

use crate::os::programs::command::run_with_output;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::unit::{Unit, property};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a start, including `prestart` and crash recovery. A slower start continues in the background.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The relevant settings of a unit file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `LoadState`, such as `loaded`, `not-found` or `masked`.
    pub load: String,
    /// `Restart=`.
    pub restart: String,
    /// The first `ExecStop=` command runs `prestop`.
    pub prestop: bool,
    /// An `ExecStartPre=` command runs `prestart`.
    pub prestart: bool,
}

/// Runs `systemctl`, or a stub in tests.
#[derive(Debug, Clone)]
pub(crate) struct Systemctl(String);

impl Default for Systemctl {
    fn default() -> Self {
        Self("systemctl".to_owned())
    }
}

impl Systemctl {
    /// Returns the unit's state.
    pub(crate) async fn query(&self, unit: &str) -> Unit {
        match self.show(unit, "LoadState,ActiveState,SubState,Job").await {
            Ok(text) => Unit::of(&text),
            Err(why) => Unit::Unresponsive(why.text().to_owned()),
        }
    }

    /// Starts the unit if `allowed` accepts its current state. Resets the start limit, but never replaces a pending
    /// job.
    ///
    /// # Errors
    /// Why the unit was not started, including systemd's message.
    pub(crate) async fn start(&self, unit: &str, allowed: impl Fn(&Unit) -> bool) -> Result<(), Message> {
        let state = self.query(unit).await;
        if !allowed(&state) {
            return Err(Message::new(format!("the unit's state has changed ({state})")));
        }

        // Ignore errors here. `start` reports any real problem.
        let _ = self.output(&["reset-failed", unit], QUERY_TIMEOUT).await;
        self.run(&["start", "--job-mode=fail", "--no-ask-password", unit]).await
    }

    /// Reads the unit's settings.
    ///
    /// # Errors
    /// `systemctl` fails or prints no `LoadState`.
    pub(crate) async fn settings(&self, unit: &str) -> Result<Settings, Message> {
        let text = self.show(unit, "LoadState,Restart,ExecStop,ExecStartPre").await?;
        let load = property(&text, "LoadState").ok_or_else(|| format!("no LoadState in '{}'", text.trim()))?;
        let restart = property(&text, "Restart").unwrap_or_default();

        // `prestop` must come first. An earlier command could stop mysqld with commits that no replica has.
        let first_stop_command = commands(&text, "ExecStop").next();
        let prestop = first_stop_command.is_some_and(|command| command.contains("prestop"));
        let prestart = commands(&text, "ExecStartPre").any(|command| command.contains("prestart"));

        Ok(Settings {
            load: load.to_owned(),
            restart: restart.to_owned(),
            prestop,
            prestart,
        })
    }

    /// Returns one property of the unit, or `None` if systemd does not answer.
    pub(crate) async fn property(&self, unit: &str, name: &str) -> Option<String> {
        let text = self.show(unit, name).await.ok()?;
        property(&text, name).map(str::to_owned)
    }

    /// Runs a command that changes units, such as `enable`.
    ///
    /// # Errors
    /// systemd's message.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Result<(), Message> {
        self.output(arguments, START_TIMEOUT).await.map(drop)
    }

    /// Returns the output of `systemctl show` for a comma-separated list of properties.
    async fn show(&self, unit: &str, properties: &str) -> Result<String, Message> {
        self.output(&["show", "-p", properties, unit], QUERY_TIMEOUT).await
    }

    /// Runs `systemctl` and returns its output. If it fails, the error quotes the output on one line.
    async fn output(&self, arguments: &[&str], limit: Duration) -> Result<String, Message> {
        let mut argv = vec![self.0.clone()];
        argv.extend(arguments.iter().map(ToString::to_string));

        let (result, text) = run_with_output(&argv, limit, Stdio::piped).await;
        let Err(error) = result else { return Ok(text) };

        let text = text.trim().replace('\n', " ");
        let separator = if text.is_empty() { "" } else { ": " };
        let problem = format!("systemctl {}: {error}{separator}{text}", arguments[0]);
        Err(Message::new(problem))
    }
}

/// Returns a setting's commands in order. `systemctl show` prints one per line.
fn commands<'a>(text: &'a str, key: &str) -> impl Iterator<Item = &'a str> {
    text.lines()
        .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::unit::Terminator;

    /// Creates a `systemctl` stub that logs its calls, prints `state` for `show`, and runs `on_start` for `start`.
    fn systemctl(dir: &std::path::Path, state: &str, on_start: &str) -> Systemctl {
        let path = dir.join("systemctl");
        let calls = dir.join("calls");
        let text = format!(
            "#!/bin/sh\necho \"$*\" >> '{}'\ncase $1 in\nshow) printf '{state}' ;;\nstart) {on_start} ;;\nesac\n",
            calls.display()
        );
        // Write from a child process. A concurrent test's fork would inherit our descriptor until it execs, and running
        // the stub would fail with "Text file busy".
        let write = r#"printf %s "$1" > "$0" && chmod 755 "$0""#;
        let written = std::process::Command::new("sh")
            .args(["-c", write])
            .arg(&path)
            .arg(text)
            .status();
        assert!(written.unwrap().success());
        Systemctl(path.display().to_string())
    }

    fn calls(dir: &std::path::Path) -> Vec<String> {
        let text = std::fs::read_to_string(dir.join("calls")).unwrap_or_default();
        text.lines()
            .map(|line| line.split(' ').next().unwrap_or_default().to_owned())
            .collect()
    }

    const FAILED: &str = "LoadState=loaded\\nActiveState=failed\\nSubState=failed\\nRestart=no\\n\
        ExecStartPre={ path=/usr/bin/install ; argv[]=/usr/bin/install -d /run/mysqld ; ignore_errors=no }\\n\
        ExecStop={ path=/usr/bin/mysql-ha-agent ; argv[]=/usr/bin/mysql-ha-agent prestop ; ignore_errors=no }\\n\
        ExecStop={ path=/usr/bin/mysqladmin ; argv[]=/usr/bin/mysqladmin shutdown ; ignore_errors=no }\\n";

    #[tokio::test]
    async fn failed_unit_is_reset_and_started_without_replacing_a_job() {
        let dir = tempfile::tempdir().unwrap();
        let systemctl = systemctl(dir.path(), FAILED, "true");
        assert_eq!(
            systemctl
                .start("mysql.service", |unit| unit.may_start(Terminator::Fence))
                .await,
            Ok(())
        );
        assert_eq!(calls(dir.path()), ["show", "reset-failed", "start"]);
        let text = std::fs::read_to_string(dir.path().join("calls")).unwrap();
        assert!(
            text.ends_with("start --job-mode=fail --no-ask-password mysql.service\n"),
            "{text}"
        );
        let settings = systemctl.settings("mysql.service").await.unwrap();
        assert_eq!((settings.load.as_str(), settings.restart.as_str()), ("loaded", "no"));
        assert!(settings.prestop && !settings.prestart, "{settings:?}");
    }

    #[tokio::test]
    async fn stopping_unit_is_not_started() {
        for state in ["deactivating", "inactive", "activating", "active"] {
            let dir = tempfile::tempdir().unwrap();
            let systemctl = systemctl(dir.path(), &FAILED.replace("=failed", &format!("={state}")), "true");
            let result = systemctl
                .start("mysql.service", |unit| unit.may_start(Terminator::Fence))
                .await;
            assert!(result.unwrap_err().to_string().contains("state has changed"), "{state}");
            assert_eq!(calls(dir.path()), ["show"], "{state}");
        }
    }

    #[tokio::test]
    async fn reports_systemctl_errors() {
        let dir = tempfile::tempdir().unwrap();
        let failing = systemctl(dir.path(), FAILED, "echo 'Job for mysql.service failed.' >&2; exit 1");
        let why = failing.start("mysql.service", |_| true).await.unwrap_err().to_string();
        assert_eq!(why, "systemctl start: exit status: 1: Job for mysql.service failed.");
        let missing = Systemctl("/no/such/systemctl".into());
        assert!(matches!(missing.query("mysql.service").await, Unit::Unresponsive(_)));
        assert!(
            missing
                .settings("mysql.service")
                .await
                .unwrap_err()
                .to_string()
                .contains("could not be started")
        );
    }
}
