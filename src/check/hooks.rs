//! The programs of `hooks.*`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::report::Report;
use crate::agent::effects::hooks::command;
use crate::config::Config;
use crate::config::sections::CommandLine;
use mysql_ha_core::hooks::events::Event;

/// Checks that each hook is executable. A missing `pre_promote` blocks every promotion of this server.
pub(super) fn hooks(config: &Config, report: &mut Report) {
    let configured = Event::ALL
        .iter()
        .filter_map(|event| Some((event.name(), command(&config.hooks, *event)?)));
    let (executable, missing): (Vec<_>, Vec<_>) = configured.partition(|(_, CommandLine(argv))| is_program(&argv[0]));
    let list = |hooks: &[(&str, &CommandLine)]| {
        hooks
            .iter()
            .map(|(name, CommandLine(argv))| format!("{name} ({})", argv[0]))
            .collect::<Vec<_>>()
            .join(", ")
    };
    if !missing.is_empty() {
        let hint = "correct the path in hooks.*, or chmod +x the file";
        report.fail("hooks", format!("missing or not executable: {}", list(&missing)), hint);
    } else if !executable.is_empty() {
        report.pass("hooks", format!("all hooks are executable: {}", list(&executable)));
    }
}

fn is_program(name: &str) -> bool {
    let is_executable = |path: &Path| {
        path.metadata()
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    match name.contains('/') {
        true => is_executable(Path::new(name)),
        false => std::env::var_os("PATH")
            .is_some_and(|path| std::env::split_paths(&path).any(|dir: PathBuf| is_executable(&dir.join(name)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_must_be_an_executable_file() {
        for (name, expected) in [
            ("/bin/sh", true),
            ("sh", true),
            ("/bin", false),
            ("/etc/passwd", false),
            ("/no/such", false),
            ("no-such", false),
        ] {
            assert_eq!(is_program(name), expected, "{name}");
        }
    }
}
