//! mysqld's systemd unit (`mysql.service_unit`).

use std::path::Path;

use super::report::Report;
use crate::config::{Config, DEFAULT_PATH};
use crate::os::mysqld::datadir::{self, DatadirError};
use crate::os::systemd::systemctl::{Settings, Systemctl};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::DurabilityMode;

/// Checks that the agent can start the unit, and reports its restart policy.
pub(super) async fn unit(config: &Config, path: &Path, report: &mut Report) {
    const RULE: &str = "service-unit";
    let Some(unit) = &config.mysql.service_unit else { return };
    match Systemctl::default().settings(unit).await {
        Err(why) => report.warn(
            RULE,
            why.context("mysql.service_unit has no effect because systemd is unavailable"),
            "if systemd does not run mysqld, remove mysql.service_unit and start mysqld manually after fencing \
             kills it",
        ),
        Ok(settings) if settings.load == "loaded" => {
            let restart_policy = match settings.restart.as_str() {
                "" | "no" => "no automatic restart".to_owned(),
                restart => format!("Restart={restart}"),
            };
            let text = format!("{unit} is loaded ({restart_policy}); the agent starts it after a fence or clone");
            report.pass(RULE, text);
            drop_ins(config, path, unit, &settings, report);
        }
        Ok(settings) => report.fail(
            RULE,
            format!("{unit} cannot be started: LoadState={}", settings.load),
            "unmask the unit, or correct mysql.service_unit (see 'systemctl list-units --type=service')",
        ),
    }
}

/// Checks the `prestop` and `prestart` drop-ins, which the package does not enable. `async` mode does not need them,
/// because no commit waits for an acknowledgement.
fn drop_ins(config: &Config, path: &Path, unit: &str, settings: &Settings, report: &mut Report) {
    if config.failover.durability != DurabilityMode::Lossless {
        return;
    }
    let install = |event: &str| {
        let drop_in = format!("mysql-ha-{event}.conf");
        let unit = unit.strip_suffix(".service").unwrap_or(unit);
        // Without `--config`, the subcommand would act on the server in the default configuration.
        let config_hint = match path == Path::new(DEFAULT_PATH) {
            true => String::new(),
            false => format!(
                " (first add '--config {}' to the command in the drop-in)",
                path.display()
            ),
        };
        format!(
            "install -D -m 0644 /usr/share/mysql-ha-agent/{drop_in} /etc/systemd/system/{unit}.service.d/{drop_in}; \
             systemctl daemon-reload{config_hint}"
        )
    };
    let mut check = |name: &'static str, event: &str, is_installed: bool, risk: &str| match is_installed {
        true => report.pass(name, format!("{name} runs before mysqld {event}s")),
        false => report.warn(name, format!("{name} is not installed: {risk}"), &install(event)),
    };
    check(
        "prestop",
        "stop",
        settings.prestop,
        "a mysqld shutdown may confirm commits that no replica has",
    );
    if config.rejoin.rewind {
        check(
            "prestart",
            "start",
            settings.prestart,
            "a crashed primary may need a clone",
        );
    }
}

/// Checks that the file system records birth times. `prestart` needs them to tell incarnations apart.
pub(super) fn birth_times(config: &Config, facts: &ServerFacts, report: &mut Report) {
    let Some(files) = &facts.files else { return };
    if config.failover.durability != DurabilityMode::Lossless || !config.rejoin.rewind {
        return;
    }
    // Ignore other errors: `check` may run as a different user than the agent.
    if let Err(error @ DatadirError::NoBirthTime { .. }) = datadir::file_id(Path::new(&files.temporary)) {
        report.warn(
            "birth-time",
            error.to_string(),
            "keep this file on ext4, XFS or Btrfs so that prestart can rewind",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::facts::ServerFiles;

    /// `/proc` never has birth times.
    #[test]
    fn reports_a_file_system_without_birth_times() {
        let config = crate::config::tests::config_with("");
        let findings = |temporary: &str| {
            let files = ServerFiles {
                temporary: temporary.into(),
                ..ServerFiles::default()
            };
            let facts = ServerFacts {
                files: Some(files),
                ..ServerFacts::default()
            };
            let mut report = Report::default();
            birth_times(&config, &facts, &mut report);
            report.findings.len()
        };
        assert_eq!((findings("/proc/self/stat"), findings("/no/such/file")), (1, 0));
    }
}
