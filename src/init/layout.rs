//! The place and content of the MySQL option file and the systemd drop-ins.

use std::path::{Path, PathBuf};

use crate::config::DEFAULT_PATH;
use crate::mysql::admin::provision::Server;

const OPTIONS: &str = include_str!("../../packaging/mysql-ha.cnf");
const START: &str = include_str!("../../packaging/mysql-ha-start.conf");
const STOP: &str = include_str!("../../packaging/mysql-ha-stop.conf");

/// The two global option files. Every mysqld reads both, but each distribution has only one.
const DEBIAN_OPTION_FILE: &str = "/etc/mysql/my.cnf";
const RED_HAT_OPTION_FILE: &str = "/etc/my.cnf";

/// Returns a file's content, or `None` if it does not exist.
pub(super) type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Returns where mysqld would read our settings, or `None` if that would take a change to an existing file.
/// `defaults_file` is mysqld's `--defaults-file`.
pub(super) fn option_file(defaults_file: Option<&Path>, read: Read<'_>) -> Option<PathBuf> {
    if let Some(file) = defaults_file {
        return in_included_directory(file, read);
    }

    for file in [DEBIAN_OPTION_FILE, RED_HAT_OPTION_FILE] {
        if let Some(path) = in_included_directory(Path::new(file), read) {
            return Some(path);
        }
    }

    // Oracle's and Percona's RPMs include no directory, but leave Debian's file unused.
    let fallback = PathBuf::from(DEBIAN_OPTION_FILE);
    let is_absent_or_ours = read(&fallback).is_none_or(|text| text.lines().next() == OPTIONS.lines().next());
    is_absent_or_ours.then_some(fallback)
}

/// Returns the path of our file in the first `!includedir` of `option_file`, if it has one.
fn in_included_directory(option_file: &Path, read: Read<'_>) -> Option<PathBuf> {
    let text = read(option_file)?;
    let directory = text.lines().find_map(|line| line.trim().strip_prefix("!includedir"))?;
    Some(Path::new(directory.trim()).join("mysql-ha.cnf"))
}

/// Returns `packaging/mysql-ha.cnf`, without the settings that would harm this server at its next start.
/// `is_cloned` means that a clone will replace its accounts. The file loads only the plugins in `libraries`.
pub(super) fn options(server: &Server, lossless: bool, is_cloned: bool, libraries: &[&str]) -> String {
    let reason_to_omit = |line: &str| match line.split_whitespace().next()? {
        "log_bin" => Some("the binary log keeps its name"),
        "skip_name_resolve" if server.is_on("skip_name_resolve") => None,
        "skip_name_resolve" if is_cloned => Some("the cloned accounts may be defined by host name"),
        "skip_name_resolve" if needs_host_names(server) => Some("some accounts are defined by host name"),
        "sync_binlog" | "innodb_flush_log_at_trx_commit" | "relay_log_recovery" if !lossless => {
            Some("failover.durability is async")
        }
        "plugin-load-add" if !libraries.iter().any(|library| line.ends_with(library)) => {
            Some("mysql.plugin or another option loads it")
        }
        _ => None,
    };

    let mut text = String::new();
    for line in OPTIONS.lines() {
        text += &match reason_to_omit(line) {
            Some(why) => format!("#{line}  # not set: {why}\n"),
            None => format!("{line}\n"),
        };
    }
    text
}

/// Returns whether `skip_name_resolve` could lock an application out.
fn needs_host_names(server: &Server) -> bool {
    server.accounts.iter().any(|(user, host)| {
        let is_system = user.starts_with("mysql.") || ["root", "debian-sys-maint"].contains(&user.as_str());
        let is_name = host.contains(char::is_alphabetic) && !host.contains(':');
        is_name && !(is_system && host == "localhost")
    })
}

/// Returns the path and content of the drop-ins for mysqld's `unit`. `config` is the configuration file.
pub(super) fn mysqld_drop_ins(unit: &str, config: &Path) -> [(PathBuf, String); 2] {
    let option = config_option(config);
    [("start", START), ("stop", STOP)].map(|(what, template)| {
        let path = drop_in(unit, &format!("mysql-ha-{what}.conf"));
        let command = format!("/usr/bin/mysql-ha-agent pre{what}");
        let text = template.replace(&command, &format!("{command}{option}"));
        (path, text)
    })
}

/// Returns what a command line needs to use the configuration file `config`.
pub(crate) fn config_option(config: &Path) -> String {
    if config == Path::new(DEFAULT_PATH) {
        String::new()
    } else {
        format!(" --config {}", config.display())
    }
}

/// Returns a drop-in for the agent's `unit`, if its sandbox does not cover `datadir`.
pub(super) fn datadir_drop_in(unit: &str, datadir: &str) -> Option<(PathBuf, String)> {
    if Path::new(datadir).starts_with("/var/lib/mysql") {
        return None;
    }

    let text = format!("# `rejoin --clone` deletes auto.cnf.\n[Service]\nReadWritePaths=\"-{datadir}\"\n");
    Some((drop_in(unit, "datadir.conf"), text))
}

fn drop_in(unit: &str, name: &str) -> PathBuf {
    format!(
        "/etc/systemd/system/{}.service.d/{name}",
        unit.trim_end_matches(".service")
    )
    .into()
}

/// Returns the instance whose template units read `config`: `orders` for `/etc/mysql-ha-agent/orders.yaml`.
pub(super) fn instance(config: &Path) -> Option<&str> {
    let default = Path::new(DEFAULT_PATH);
    let name = config.file_name()?.to_str()?.strip_suffix(".yaml")?;
    (config != default && config.parent() == default.parent()).then_some(name)
}

/// The names of our systemd units for one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Units {
    pub guard: String,
    pub agent: String,
    pub handover: String,
}

impl Units {
    pub(super) fn all(&self) -> [&str; 3] {
        [&self.guard, &self.agent, &self.handover]
    }
}

/// Returns the units that read `config`, or `None` if the package has none for that path.
pub(super) fn units(config: &Path) -> Option<Units> {
    let suffix = if config == Path::new(DEFAULT_PATH) {
        String::new()
    } else {
        format!("@{}", instance(config)?)
    };

    let unit = |name: &str| format!("mysql-ha-{name}{suffix}");
    Some(Units {
        guard: unit("guard"),
        agent: unit("agent"),
        handover: unit("handover"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_file_follows_the_distribution() {
        let find = |defaults_file: Option<&str>, files: &[(&str, &str)]| {
            let read = |path: &Path| {
                files
                    .iter()
                    .find(|file| Path::new(file.0) == path)
                    .map(|file| file.1.to_owned())
            };
            option_file(defaults_file.map(Path::new), &read)
                .map(|path| path.display().to_string())
                .unwrap_or_default()
        };
        let debian = (
            "/etc/mysql/my.cnf",
            "!includedir /etc/mysql/conf.d/\n!includedir /etc/mysql/mysql.conf.d/\n",
        );
        let oracle = ("/etc/my.cnf", "[mysqld]\n# !includedir /etc/my.cnf.d\n");
        assert_eq!(find(None, &[debian]), "/etc/mysql/conf.d/mysql-ha.cnf");
        assert_eq!(
            find(None, &[("/etc/my.cnf", "!includedir /etc/my.cnf.d\n")]),
            "/etc/my.cnf.d/mysql-ha.cnf"
        );
        assert_eq!(find(None, &[oracle]), "/etc/mysql/my.cnf");
        assert_eq!(
            find(None, &[oracle, ("/etc/mysql/my.cnf", OPTIONS)]),
            "/etc/mysql/my.cnf",
            "the second run"
        );
        assert_eq!(find(None, &[("/etc/mysql/my.cnf", "[mysqld]\n")]), "");
        assert_eq!(find(Some("/srv/my.cnf"), &[debian]), "", "mysqld reads no other file");
    }

    #[test]
    fn options_leave_out_what_would_harm_the_server() {
        let omitted = |accounts: &[(&str, &str)], libraries: &[&str], lossless| {
            let accounts = accounts
                .iter()
                .map(|(user, host)| ((*user).to_owned(), (*host).to_owned()))
                .collect();
            let text = options(
                &Server {
                    accounts,
                    ..Server::default()
                },
                lossless,
                false,
                libraries,
            );
            let lines = text.lines().filter(|line| line.contains("# not set"));
            lines
                .filter_map(|line| line[1..].split(' ').next())
                .collect::<Vec<_>>()
                .join(" ")
        };
        let by_address = [
            ("root", "localhost"),
            ("mysql.sys", "localhost"),
            ("app", "10.0.%"),
            ("app", "fe80::1"),
        ];
        let all = ["semisync_source.so", "semisync_replica.so", "mysql_clone.so"];
        assert_eq!(omitted(&by_address, &all, true), "log_bin");
        assert!(options(&Server::default(), true, true, &all).contains("#skip_name_resolve"));
        assert_eq!(omitted(&[("app", "web1")], &all, true), "log_bin skip_name_resolve");
        assert_eq!(
            omitted(&[("app", "localhost")], &all, true),
            "log_bin skip_name_resolve"
        );
        assert_eq!(omitted(&[], &all[2..], true), "log_bin plugin-load-add plugin-load-add");
        assert_eq!(
            omitted(&[], &all, false),
            "log_bin sync_binlog innodb_flush_log_at_trx_commit relay_log_recovery"
        );
    }

    #[test]
    fn an_instance_gets_its_own_units_and_drop_ins() {
        let config = Path::new("/etc/mysql-ha-agent/two.yaml");
        assert_eq!(units(config).unwrap().agent, "mysql-ha-agent@two");
        assert_eq!(units(Path::new("/srv/agent.yaml")), None);
        let [(path, start), (_, stop)] = mysqld_drop_ins("mysql@two.service", config);
        assert_eq!(
            path,
            Path::new("/etc/systemd/system/mysql@two.service.d/mysql-ha-start.conf")
        );
        assert!(
            start.contains("prestart --config /etc/mysql-ha-agent/two.yaml; test"),
            "{start}"
        );
        assert!(
            stop.ends_with("prestop --config /etc/mysql-ha-agent/two.yaml\n"),
            "{stop}"
        );
        assert_eq!(
            mysqld_drop_ins("mysqld", Path::new(DEFAULT_PATH)).map(|(_, text)| text),
            [START, STOP]
        );
        assert!(
            datadir_drop_in("a", "/var/lib/mysql/").is_none() && datadir_drop_in("a", "/var/lib/mysql-2/").is_some()
        );
    }
}
