//! mysqld's systemd unit (`mysql.service_unit`).

use std::path::Path;

use super::report::Report;
use crate::config::{Config, DEFAULT_PATH};
use crate::os::mysqld::datadir::{self, DatadirError};
use crate::os::systemd::systemctl::{Settings, Systemctl};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::DurabilityMode;

/// Checks that the agent can start the unit, and reports its restart policy.
pub(super) async fn unit(config: &Config, config_path: &Path, report: &mut Report) {
    const RULE: &str = "service-unit";
    let Some(unit) = &config.mysql.service_unit else { return };

    let settings = match Systemctl::default().settings(unit).await {
        Ok(settings) => settings,
        Err(why) => {
            let message = why.context("mysql.service_unit has no effect because systemd is unavailable");
            let hint = "if systemd does not run mysqld, remove mysql.service_unit and start mysqld manually after \
                fencing kills it";
            return report.warn(RULE, message, hint);
        }
    };
    if settings.load != "loaded" {
        let message = format!("{unit} cannot be started: LoadState={}", settings.load);
        let hint = "unmask the unit, or correct mysql.service_unit (see 'systemctl list-units --type=service')";
        return report.fail(RULE, message, hint);
    }

    let restart_policy = match settings.restart.as_str() {
        "" | "no" => "no automatic restart".to_owned(),
        restart => format!("Restart={restart}"),
    };
    let message = format!("{unit} is loaded ({restart_policy}); the agent starts it after a fence or clone");
    report.pass(RULE, message);

    drop_ins(config, config_path, unit, &settings, report);
}

/// Checks the `prestop` and `prestart` drop-ins, which the package does not enable. `async` mode does not need them,
/// because no commit waits for an acknowledgement.
fn drop_ins(config: &Config, config_path: &Path, unit: &str, settings: &Settings, report: &mut Report) {
    if config.failover.durability != DurabilityMode::Lossless {
        return;
    }

    if settings.prestop {
        report.pass("prestop", "prestop runs before mysqld stops");
    } else {
        let message = "prestop is not installed: a mysqld shutdown may confirm commits that no replica has";
        report.warn("prestop", message, &install_hint("stop", unit, config_path));
    }

    if !config.rejoin.rewind {
        return;
    }
    if settings.prestart {
        report.pass("prestart", "prestart runs before mysqld starts");
    } else {
        let message = "prestart is not installed: a crashed primary may need a clone";
        report.warn("prestart", message, &install_hint("start", unit, config_path));
    }
}

/// Returns the commands that install the drop-in for `event`, which is `start` or `stop`.
fn install_hint(event: &str, unit: &str, config_path: &Path) -> String {
    let drop_in = format!("mysql-ha-{event}.conf");
    let unit = unit.strip_suffix(".service").unwrap_or(unit);

    // Without `--config`, the subcommand would act on the server in the default configuration.
    let config_hint = if config_path == Path::new(DEFAULT_PATH) {
        String::new()
    } else {
        format!(
            " (first add '--config {}' to the command in the drop-in)",
            config_path.display()
        )
    };

    format!(
        "install -D -m 0644 /usr/share/mysql-ha-agent/{drop_in} /etc/systemd/system/{unit}.service.d/{drop_in}; \
         systemctl daemon-reload{config_hint}"
    )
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
