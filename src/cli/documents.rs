//! `documents`: generates man pages and shell completions from the clap definitions. It is hidden because only
//! `packaging/build` needs it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use super::args::{Cli, HELP_GROUPS};
use crate::host::exit::Exit;

/// System administration (`man 8 mysql-ha-agent`).
const SECTION: &str = "8";
/// Each shell and the completion file name that it expects.
const SHELLS: [(Shell, &str); 3] =
    [(Shell::Bash, "mysql-ha-agent"), (Shell::Zsh, "_mysql-ha-agent"), (Shell::Fish, "mysql-ha-agent.fish")];

/// Writes `man/*.8`, `bash/`, `zsh/` and `fish/` into `dir`.
pub(super) fn documents(dir: &Path) -> (Exit, String) {
    match write(dir) {
        Ok(()) => (Exit::Done, format!("wrote man pages and shell completions to {}\n", dir.display())),
        Err(error) => (Exit::No, format!("cannot write to {}: {error}\n", dir.display())),
    }
}

fn write(dir: &Path) -> io::Result<()> {
    let mut command = Cli::command();
    command.build();
    let pages = dir.join("man");
    fs::create_dir_all(&pages)?;
    write_main_page(&command, &pages)?;
    write_subcommand_pages(&command, &pages)?;
    for (shell, name) in SHELLS {
        let dir = dir.join(shell.to_string());
        fs::create_dir_all(&dir)?;
        clap_complete::generate(shell, &mut Cli::command(), "mysql-ha-agent", &mut File::create(dir.join(name))?);
    }
    Ok(())
}

fn page(command: &Command) -> Man {
    Man::new(command.clone()).section(SECTION).manual("MySQL failover agent")
}

/// Writes the program's page, with the subcommands grouped as in `--help`.
fn write_main_page(command: &Command, dir: &Path) -> io::Result<()> {
    let mut commands = Roff::new();
    commands.control("SH", ["COMMANDS"]);
    for (heading, names) in HELP_GROUPS {
        commands.control("SS", [heading]);
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let name = format!("{}-{}", command.get_name(), subcommand.get_name());
            commands.control("TP", []).text([bold(name), roman(format!("({SECTION})"))]);
            commands.text([roman(subcommand.get_about().map(ToString::to_string).unwrap_or_default())]);
        }
    }
    let page = page(command);
    let file = &mut File::create(dir.join(page.get_filename()))?;
    page.render_title(file)?;
    page.render_name_section(file)?;
    page.render_synopsis_section(file)?;
    page.render_description_section(file)?;
    commands.to_writer(file)?;
    page.render_options_section(file)?;
    page.render_extra_section(file)?;
    page.render_version_section(file)
}

/// Writes one page per subcommand, such as `mysql-ha-agent-promote`.
fn write_subcommand_pages(command: &Command, dir: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        page(subcommand).generate_to(dir)?;
        write_subcommand_pages(subcommand, dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subcommand_has_a_man_page_and_completions() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(documents(dir.path()).0, Exit::Done);
        let read = |path: &str| fs::read_to_string(dir.path().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"));
        let completed = SHELLS.map(|(shell, name)| read(&format!("{shell}/{name}")));
        for subcommand in Cli::command().get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            let name = subcommand.get_name();
            assert!(read(&format!("man/mysql-ha-agent-{name}.8")).contains(".TH"), "{name}");
            assert!(completed.iter().all(|text| text.contains(name)), "{name}");
        }
        assert!(read("man/mysql-ha-agent.8").contains("Exit codes"), "the exit codes are missing");
        assert!(read("man/mysql-ha-agent-promote.8").contains("allow\\-data\\-loss"), "options are missing");
        assert!(read("man/mysql-ha-agent-check.8").contains("\\-\\-brief"), "the alias is missing");
    }

    #[test]
    fn the_main_page_groups_the_subcommands() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(documents(dir.path()).0, Exit::Done);
        let page = fs::read_to_string(dir.path().join("man/mysql-ha-agent.8")).unwrap().replace("\\-", "-");
        let groups: Vec<&str> = page.split("\n.SS ").skip(1).collect();
        assert_eq!(groups.len(), HELP_GROUPS.len(), "{page}");
        for (group, (heading, names)) in groups.iter().zip(HELP_GROUPS) {
            assert!(group.contains(heading), "{group}");
            assert!(names.iter().all(|name| group.contains(&format!("mysql-ha-agent-{name}"))), "{group}");
        }
    }

    #[test]
    fn reports_an_unwritable_directory() {
        let (exit, text) = documents(Path::new("/proc/nowhere"));
        assert!(exit == Exit::No && text.contains("/proc/nowhere"), "{text}");
    }
}
