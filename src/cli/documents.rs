//! `documents`: generates man pages and shell completions from the clap definitions. It is hidden because only
//! `packaging/build` needs it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use super::args::Cli;
use crate::host::exit::Exit;

/// System administration (`man 8 mysql-ha-agent`).
const SECTION: &str = "8";
/// Each shell and the completion file name that it expects.
const SHELLS: [(Shell, &str); 3] =
    [(Shell::Bash, "mysql-ha-agent"), (Shell::Zsh, "_mysql-ha-agent"), (Shell::Fish, "mysql-ha-agent.fish")];

/// Writes `man/*.8`, `bash/`, `zsh/` and `fish/` into `folder`.
#[must_use]
pub fn documents(folder: &Path) -> (Exit, String) {
    match write(folder) {
        Ok(()) => (Exit::Done, format!("wrote man pages and shell completions to {}\n", folder.display())),
        Err(error) => (Exit::No, format!("cannot write to {}: {error}\n", folder.display())),
    }
}

fn write(folder: &Path) -> io::Result<()> {
    let mut command = Cli::command();
    command.build();
    let pages = folder.join("man");
    fs::create_dir_all(&pages)?;
    write_pages(&command, &pages)?;
    for (shell, name) in SHELLS {
        let folder = folder.join(shell.to_string());
        fs::create_dir_all(&folder)?;
        clap_complete::generate(shell, &mut Cli::command(), "mysql-ha-agent", &mut File::create(folder.join(name))?);
    }
    Ok(())
}

/// Writes a page for the program and one per subcommand, such as `mysql-ha-agent-promote`.
fn write_pages(command: &Command, folder: &Path) -> io::Result<()> {
    Man::new(command.clone()).section(SECTION).manual("MySQL failover agent").generate_to(folder)?;
    command.get_subcommands().filter(|verb| !verb.is_hide_set()).try_for_each(|verb| write_pages(verb, folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_verb_has_its_page_and_is_completed() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(documents(folder.path()).0, Exit::Done);
        let read = |path: &str| fs::read_to_string(folder.path().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"));
        let completed = SHELLS.map(|(shell, name)| read(&format!("{shell}/{name}")));
        for verb in Cli::command().get_subcommands().filter(|verb| !verb.is_hide_set()) {
            let name = verb.get_name();
            assert!(read(&format!("man/mysql-ha-agent-{name}.8")).contains(".TH"), "{name}");
            assert!(completed.iter().all(|text| text.contains(name)), "{name}");
        }
        assert!(read("man/mysql-ha-agent.8").contains("Exit codes"), "what stands below the help is missing");
        assert!(read("man/mysql-ha-agent-promote.8").contains("allow\\-data\\-loss"), "options are missing");
        assert!(read("man/mysql-ha-agent-check.8").contains("\\-\\-brief"), "the other name of an option is missing");
    }

    #[test]
    fn a_folder_that_cannot_be_written_is_named() {
        let (exit, text) = documents(Path::new("/proc/nowhere"));
        assert!(exit == Exit::No && text.contains("/proc/nowhere"), "{text}");
    }
}
