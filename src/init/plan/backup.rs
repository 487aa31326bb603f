//! The steps for a server that was restored from a backup. None is logged, because the other members clone it.

use super::{Action, Backup, Input, PLUGINS, Plan, Purpose};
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
        let (found, purpose) = (&backup.leftovers, backup.purpose);
        let is_read_only = server.is_on("super_read_only");
        let around = |sql: &[String]| {
            let [off, on] = ["OFF", "ON"].map(|it| is_read_only.then(|| format!("SET GLOBAL super_read_only={it}")));
            off.into_iter().chain(sql.iter().cloned()).chain(on).collect()
        };
        if purpose == Purpose::Copy {
            self.stop_activity(found, server);
        }
        // The table may list plugins that this server has not loaded.
        let missing = PLUGINS.iter().filter(|(name, _)| !server.plugins.contains(*name));
        let plugins = missing.map(|(name, _)| format!("DELETE FROM mysql.plugin WHERE name = {}", literal(name)));
        let reload = Vec::from_iter(plugins.chain(found.reload.clone()));
        self.local_sql(
            "put the restored accounts into effect, and keep the administrator's login",
            around(&reload),
        );
        if purpose == Purpose::Accounts {
            return;
        }
        if !found.accounts.is_empty() {
            let accounts = found
                .accounts
                .iter()
                .map(|(user, host)| format!("{}@{}", literal(user), literal(host)));
            let accounts = Vec::from_iter(accounts).join(", ");
            let text = format!("drop the old cluster's accounts {}", accounts.replace('\'', ""));
            self.local_sql(text, around(&[format!("DROP USER IF EXISTS {accounts}")]));
        }
        self.reset_settings(found, server);
        for schema in &found.heartbeats {
            let sql = format!("DROP TABLE IF EXISTS {0}.heartbeat, {0}.local", identifier(schema));
            self.local_sql(format!("drop the old heartbeat tables in {schema}"), around(&[sql]));
        }
    }

    /// Stops what the server would do on behalf of its origin.
    fn stop_activity(&mut self, found: &Leftovers, server: &Server) {
        if !server.sources.is_empty() {
            let sources = Vec::from_iter(server.sources.iter().map(|(source, _)| source.as_str())).join(", ");
            let sql = ["STOP REPLICA", "RESET REPLICA ALL"].map(str::to_owned);
            self.local_sql(format!("remove the replication channel to {sources}"), sql.into());
        }
        let is_on = |name: &&String| name.starts_with("rpl_semi_sync") && name.ends_with("_enabled");
        for name in server
            .variables
            .keys()
            .filter(is_on)
            .map(String::as_str)
            .chain(["offline_mode"])
        {
            if server.is_on(name) {
                self.statement(format!("SET GLOBAL {name}=OFF"));
            }
        }
        let enabled = Vec::from_iter(
            found
                .events
                .iter()
                .filter(|(_, is_off)| !is_off)
                .map(|(name, _)| name.as_str()),
        );
        if !enabled.is_empty() || (found.wants_scheduler && !server.is_on("event_scheduler")) {
            let names = if enabled.is_empty() {
                "(none is enabled)".to_owned()
            } else {
                enabled.join(", ")
            };
            self.add(
                format!("disable the scheduled events {names}"),
                Action::DisableEvents(found.wants_scheduler),
            );
        }
        if !found.events.is_empty() {
            self.next.push(format!(
                "All {} scheduled event(s) stay disabled until you enable them on the primary. SHOW EVENTS has their \
                 definers:\n  ALTER DEFINER = ACCOUNT EVENT NAME ENABLE",
                found.events.len()
            ));
        }
    }

    fn reset_settings(&mut self, found: &Leftovers, server: &Server) {
        if !found.persisted.is_empty() {
            let statements = found
                .persisted
                .iter()
                .map(|name| format!("RESET PERSIST {}", identifier(name)));
            self.local_sql(
                format!("reset the persisted settings {}", found.persisted.join(", ")),
                statements.collect(),
            );
        }
        if authority::is_issued(&server.certificate) {
            // If the backup lacks those files, mysqld generates them at its next start.
            let statements = [GENERATED_TLS, "ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR"].map(str::to_owned);
            self.local_sql("stop using the old cluster's certificate", statements.into());
        }
    }
}
