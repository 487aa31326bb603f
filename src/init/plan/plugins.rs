//! Plans how mysqld loads the semi-sync and clone plugins: from `mysql.plugin`, or from our option file.

use super::input::Input;
use super::role::Role;
use super::steps::Plan;
use crate::mysql::admin::provision::Server;
use crate::mysql::connection::literal;

/// The name and library of each plugin that the agent needs.
pub(super) const PLUGINS: [(&str, &str); 3] = [
    ("rpl_semi_sync_source", "semisync_source.so"),
    ("rpl_semi_sync_replica", "semisync_replica.so"),
    ("clone", "mysql_clone.so"),
];

impl Plan {
    /// Returns whether `init` itself installs the plugins. On a running replica it does not, because INSTALL PLUGIN
    /// needs the agent's precautions there (`core::durability::plugins`).
    fn installs_plugins(&self) -> bool {
        matches!(self.role, Role::Primary | Role::NotYetReplicating)
    }

    /// Returns the plugin libraries that our option file should load.
    pub(super) fn option_file_libraries(&self, input: &Input<'_>) -> Vec<&'static str> {
        PLUGINS
            .into_iter()
            .filter(|(name, _)| self.belongs_in_option_file(input, name))
            .map(|(_, library)| library)
            .collect()
    }

    /// Returns whether our option file should load `plugin`. mysqld logs an error for a plugin that `mysql.plugin` or
    /// another option loads too.
    fn belongs_in_option_file(&self, input: &Input<'_>, plugin: &str) -> bool {
        let server = input.server;
        let is_clone_plugin = plugin == "clone";

        // A clone replaces `mysql.plugin`. With the option, `init` can read the outcome before any agent runs.
        if is_clone_plugin && self.will_clone(input) {
            return !server.option_plugins.contains(plugin);
        }
        if server.plugins.contains(plugin) {
            return false;
        }

        if is_clone_plugin {
            // Someone else's `plugin-load` may override our option.
            return self.installs_plugins() && server.option_plugins.is_empty();
        }
        !self.installs_plugins() && !input.is_lossless() && !server.has_old_semi_sync()
    }

    /// Installs the missing plugins, and removes those from `mysql.plugin` that the text of `option_file` loads too.
    pub(super) fn set_up_plugins(&mut self, input: &Input<'_>, option_file: &str) {
        if !self.installs_plugins() {
            return;
        }
        self.install_missing_plugins(input.server);

        let loaded_twice: Vec<String> = PLUGINS
            .iter()
            .filter(|(_, library)| loads_library(option_file, library))
            .map(|(name, _)| literal(name))
            .collect();
        // The plugins stay loaded, and count as `option_plugins` from then on.
        if !loaded_twice.is_empty() && input.server.option_plugins.is_empty() && !self.will_clone(input) {
            let sql = format!("DELETE FROM mysql.plugin WHERE name IN ({})", loaded_twice.join(", "));
            self.local_sql(format!("{sql} (the option file loads it)"), vec![sql]);
        }
    }

    fn install_missing_plugins(&mut self, server: &Server) {
        let mut names = Vec::new();
        let mut statements = Vec::new();
        for (name, library) in PLUGINS {
            let is_semi_sync = name != "clone";
            // Semi-sync plugins of the old and the new generation cannot be mixed.
            let would_conflict = is_semi_sync && server.has_old_semi_sync();
            if would_conflict || server.plugins.contains(name) {
                continue;
            }

            names.push(name);
            statements.push(format!("INSTALL PLUGIN {name} SONAME '{library}'"));
            // my.cnf may enable semi-sync, and commits would then wait for replicas that do not acknowledge yet.
            if is_semi_sync {
                statements.push(format!("SET GLOBAL {name}_enabled=OFF"));
            }
        }

        if !names.is_empty() {
            self.local_sql(format!("load the plugins {}", names.join(", ")), statements);
        }
    }
}

fn loads_library(option_file: &str, library: &str) -> bool {
    option_file
        .lines()
        .any(|line| line.starts_with("plugin") && line.ends_with(library))
}
