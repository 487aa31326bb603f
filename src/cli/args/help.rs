//! The layout of the top-level `--help`.

use clap::{Command, Subcommand};

/// Printed after the help text.
pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  success, or healthy
  1  a check failed, the cluster is unhealthy, or the operation was rolled back
  2  invalid usage or configuration
  3  ZooKeeper is unreachable
  4  MySQL is unreachable
  5  refused by a safety rule; nothing was changed
  6  outcome unknown; run 'mysql-ha-agent status' before you retry
  7  prestart only: do not start mysqld yet

Examples:
  mysql-ha-agent status
  mysql-ha-agent promote db2 --dry-run
  mysql-ha-agent pause --for 1h --reason 'disk swap'";

/// The headings of the top-level help, each with its subcommands.
const HELP_GROUPS: [(&str, &[&str]); 3] = [
    (
        "Cluster commands (on any host that reaches ZooKeeper)",
        &[
            "status",
            "history",
            "promote",
            "maintenance",
            "pause",
            "resume",
            "degrade",
        ],
    ),
    (
        "Host commands (as root on a database host)",
        &[
            "init",
            "check",
            "verify",
            "config",
            "bootstrap",
            "rejoin",
            "restore",
            "decrypt",
            "handover",
            "fence",
            "unfence",
            "leave",
            "remove",
            "rotate",
            "standby",
        ],
    ),
    (
        "Commands for systemd and the package manager",
        &["run", "guard", "route", "prestart", "prestop", "preremove"],
    ),
];

/// Builds the top-level help. The default template lists all subcommands under one heading.
pub(super) fn template<Commands: Subcommand>() -> String {
    let commands = Commands::augment_subcommands(Command::new("mysql-ha-agent"));

    // Formatting a style with `{}` turns it on, and with `{:#}` turns it off.
    let header = commands.get_styles().get_header();
    let literal = commands.get_styles().get_literal();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in HELP_GROUPS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for name in names {
            let about = commands
                .find_subcommand(name)
                .and_then(Command::get_about)
                .cloned()
                .unwrap_or_default();
            template.push_str(&format!("  {literal}{name:<11}{literal:#}  {about}\n"));
        }
    }

    format!("{template}\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}
