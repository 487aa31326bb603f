//! The steps for a server that was restored from a backup. None is logged, because the other members clone it.

use super::input::{Backup, Input, Purpose};
use super::plugins::PLUGINS;
use super::steps::{Action, Plan};
use crate::init::authority;
use crate::mysql::admin::provision::Server;
use crate::mysql::admin::restored::Leftovers;
use crate::mysql::connection::{identifier, literal};

const GENERATED_TLS: &str = "SET GLOBAL ssl_ca='ca.pem', ssl_cert='server-cert.pem', ssl_key='server-key.pem'";

impl Backup {
    /// Returns `server` as [`Plan::clean_up`] leaves it, for the later steps.
    pub(in crate::init) fn cleaned(&self, mut server: Server) -> Server {
        if self.purpose == Purpose::Copy {
            server.sources.clear();
            server.expects_replicas = false;
            server
                .accounts
                .retain(|account| !self.leftovers.accounts.contains(account));
            if authority::is_issued(&server.certificate) {
                server.certificate.clear();
            }
        }
        server
    }
}

impl Plan {
    /// Deletes the other cluster's files. With a new `agent.yaml`, its state would look like ours.
    pub(super) fn delete_files(&mut self, input: &Input<'_>, backup: &Backup) {
        for file in &backup.files {
            self.add(
                format!("delete {} (the old cluster's)", file.display()),
                Action::Remove(file.clone()),
            );
        }
        if backup.discards_state {
            let text = format!("discard the agent's old state in {}", input.config.state_dir.display());
            self.add(text, Action::DiscardState);
        }
    }

    /// Removes what belongs to the backup's cluster from `server`. An interrupted run is recognised by the heartbeat
    /// tables, so those go last.
    pub(super) fn clean_up(&mut self, backup: &Backup, server: &Server) {
        let leftovers = &backup.leftovers;
        match backup.purpose {
            Purpose::Accounts => self.reload_accounts(leftovers, server),
            Purpose::Copy => {
                self.leave_old_role(server);
                self.disable_events(leftovers, server);
                self.reload_accounts(leftovers, server);
                self.drop_old_accounts(leftovers, server);
                self.reset_settings(leftovers, server);
                self.drop_heartbeat_tables(leftovers, server);
            }
        }
    }

    /// Removes the replication channels, and turns off semi-sync and `offline_mode`.
    fn leave_old_role(&mut self, server: &Server) {
        if !server.sources.is_empty() {
            let sources = Vec::from_iter(server.sources.iter().map(|(source, _)| source.as_str())).join(", ");
            let sql = ["STOP REPLICA", "RESET REPLICA ALL"].map(str::to_owned);
            self.local_sql(format!("remove the replication channel to {sources}"), sql.into());
        }

        let variables = server.variables.keys().map(String::as_str);
        let semi_sync_switches =
            variables.filter(|name| name.starts_with("rpl_semi_sync") && name.ends_with("_enabled"));
        for name in semi_sync_switches.chain(["offline_mode"]) {
            if server.is_on(name) {
                self.statement(format!("SET GLOBAL {name}=OFF"));
            }
        }
    }

    /// Disables the scheduled events, which would run on behalf of the original server. The same step turns the
    /// scheduler on, if it should be.
    fn disable_events(&mut self, leftovers: &Leftovers, server: &Server) {
        let enabled: Vec<&str> = leftovers
            .events
            .iter()
            .filter(|(_, is_disabled)| !is_disabled)
            .map(|(name, _)| name.as_str())
            .collect();
        let enable_scheduler = leftovers.wants_scheduler;
        let scheduler_must_start = enable_scheduler && !server.is_on("event_scheduler");

        if !enabled.is_empty() || scheduler_must_start {
            let names = if enabled.is_empty() {
                "(none is enabled)".to_owned()
            } else {
                enabled.join(", ")
            };
            self.add(
                format!("disable the scheduled events {names}"),
                Action::DisableEvents { enable_scheduler },
            );
        }

        if !leftovers.events.is_empty() {
            self.next.push(format!(
                "All {} scheduled event(s) stay disabled until you enable them on the primary. SHOW EVENTS has their \
                 definers:\n  ALTER DEFINER = ACCOUNT EVENT NAME ENABLE",
                leftovers.events.len()
            ));
        }
    }

    /// Puts the restored grant tables into effect.
    fn reload_accounts(&mut self, leftovers: &Leftovers, server: &Server) {
        let mut statements = Vec::new();
        // The restored `mysql.plugin` may list plugins that this server has not loaded.
        for (name, _) in PLUGINS {
            if !server.plugins.contains(name) {
                statements.push(format!("DELETE FROM mysql.plugin WHERE name = {}", literal(name)));
            }
        }
        statements.extend_from_slice(&leftovers.reload);

        self.local_sql(
            "put the restored accounts into effect, and keep the administrator's login",
            with_super_read_only_off(server, statements),
        );
    }

    fn drop_old_accounts(&mut self, leftovers: &Leftovers, server: &Server) {
        if leftovers.accounts.is_empty() {
            return;
        }

        let quoted: Vec<String> = leftovers
            .accounts
            .iter()
            .map(|(user, host)| format!("{}@{}", literal(user), literal(host)))
            .collect();
        let accounts = quoted.join(", ");

        let text = format!("drop the old cluster's accounts {}", accounts.replace('\'', ""));
        let sql = format!("DROP USER IF EXISTS {accounts}");
        self.local_sql(text, with_super_read_only_off(server, vec![sql]));
    }

    /// Resets the variables that the old cluster persisted, and returns to the certificate that mysqld generated.
    fn reset_settings(&mut self, leftovers: &Leftovers, server: &Server) {
        let persisted = &leftovers.persisted;
        if !persisted.is_empty() {
            let text = format!("reset the persisted settings {}", persisted.join(", "));
            let statements = persisted
                .iter()
                .map(|name| format!("RESET PERSIST {}", identifier(name)));
            self.local_sql(text, statements.collect());
        }

        if authority::is_issued(&server.certificate) {
            // If the backup lacks those files, mysqld generates them at its next start.
            let statements = [GENERATED_TLS, "ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR"].map(str::to_owned);
            self.local_sql("stop using the old cluster's certificate", statements.into());
        }
    }

    fn drop_heartbeat_tables(&mut self, leftovers: &Leftovers, server: &Server) {
        for schema in &leftovers.heartbeats {
            let text = format!("drop the old heartbeat tables in {schema}");
            let sql = format!("DROP TABLE IF EXISTS {0}.heartbeat, {0}.local", identifier(schema));
            self.local_sql(text, with_super_read_only_off(server, vec![sql]));
        }
    }
}

/// If `server` has `super_read_only` on, turns it off before `statements` and on again after them.
fn with_super_read_only_off(server: &Server, mut statements: Vec<String>) -> Vec<String> {
    if server.is_on("super_read_only") {
        statements.insert(0, "SET GLOBAL super_read_only=OFF".to_owned());
        statements.push("SET GLOBAL super_read_only=ON".to_owned());
    }
    statements
}
