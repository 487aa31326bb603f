//! The programs of `hooks.*`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::report::Report;
use crate::agent::effects::hooks::command;
use crate::config::Config;
use crate::config::sections::CommandLine;
use mysql_ha_core::hooks::events::Event;

/// The permission bits that let a file's owner, its group or others execute it.
const EXECUTE_BITS: u32 = 0o111;

/// Checks that each hook is executable. A missing `pre_promote` blocks every promotion of this server.
pub(super) fn hooks(config: &Config, report: &mut Report) {
    let mut executable = Vec::new();
    let mut missing = Vec::new();
    for event in Event::ALL.iter() {
        let Some(CommandLine(argv)) = command(&config.hooks, *event) else {
            continue;
        };

        let program = &argv[0];
        let description = format!("{} ({program})", event.name());
        if is_program(program) {
            executable.push(description);
        } else {
            missing.push(description);
        }
    }

    if !missing.is_empty() {
        let hint = "correct the path in hooks.*, or chmod +x the file";
        report.fail(
            "hooks",
            format!("missing or not executable: {}", missing.join(", ")),
            hint,
        );
    } else if !executable.is_empty() {
        report.pass("hooks", format!("all hooks are executable: {}", executable.join(", ")));
    }
}

/// Returns whether `name` is an executable file. A name without a slash is looked up in `PATH`.
fn is_program(name: &str) -> bool {
    if name.contains('/') {
        return is_executable(Path::new(name));
    }

    let Some(search_path) = std::env::var_os("PATH") else {
        return false;
    };
    std::env::split_paths(&search_path).any(|directory| is_executable(&directory.join(name)))
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & EXECUTE_BITS != 0)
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
