//! `documents`: generates man pages and shell completions from the clap definitions. It is hidden because only
//! `packaging/build` needs it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::cli::args::Cli;
use crate::os::runtime::exit::{Exit, SubcommandError};

/// System administration (`man 8 mysql-ha-agent`).
const SECTION: &str = "8";
/// Each shell and the completion file name that it expects.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "mysql-ha-agent"),
    (Shell::Zsh, "_mysql-ha-agent"),
    (Shell::Fish, "mysql-ha-agent.fish"),
];

/// Writes `man/*.8`, `bash/`, `zsh/` and `fish/` into `dir`.
pub(crate) fn documents(dir: &Path) -> Result<String, SubcommandError> {
    write(dir)
        .map_err(|error| SubcommandError::new(Exit::No, format!("cannot write to {}: {error}", dir.display())))?;
    Ok(format!("wrote man pages and shell completions to {}\n", dir.display()))
}

fn write(dir: &Path) -> io::Result<()> {
    let mut command = Cli::command();
    command.build();

    let man_dir = dir.join("man");
    fs::create_dir_all(&man_dir)?;
    write_pages(&command, &man_dir)?;

    for (shell, file_name) in SHELLS {
        let shell_dir = dir.join(shell.to_string());
        fs::create_dir_all(&shell_dir)?;

        let mut file = File::create(shell_dir.join(file_name))?;
        clap_complete::generate(shell, &mut Cli::command(), "mysql-ha-agent", &mut file);
    }
    Ok(())
}

/// Writes the page of `command` and one per subcommand, such as `mysql-ha-agent-promote`.
fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    Man::new(command.clone())
        .section(SECTION)
        .manual("MySQL failover agent")
        .generate_to(dir)?;

    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() {
            write_pages(subcommand, dir)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subcommand_has_a_man_page_and_completions() {
        let dir = tempfile::tempdir().unwrap();
        documents(dir.path()).unwrap();
        let read = |path: &str| fs::read_to_string(dir.path().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"));
        let completed = SHELLS.map(|(shell, name)| read(&format!("{shell}/{name}")));
        for subcommand in Cli::command()
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            let name = subcommand.get_name();
            assert!(read(&format!("man/mysql-ha-agent-{name}.8")).contains(".TH"), "{name}");
            assert!(completed.iter().all(|text| text.contains(name)), "{name}");
        }
        assert!(
            read("man/mysql-ha-agent.8").contains("Exit codes"),
            "the exit codes are missing"
        );
        assert!(
            read("man/mysql-ha-agent-promote.8").contains("allow\\-data\\-loss"),
            "options are missing"
        );
        assert!(
            read("man/mysql-ha-agent-check.8").contains("\\-\\-brief"),
            "the alias is missing"
        );
    }

    #[test]
    fn reports_an_unwritable_directory() {
        let error = documents(Path::new("/proc/nowhere")).unwrap_err();
        assert!(
            error.exit == Exit::No && error.to_string().contains("/proc/nowhere"),
            "{error}"
        );
    }
}
