//! Plans the changes to mysqld's global variables.

use super::input::Input;
use super::role::Role;
use super::steps::Plan;
use crate::mysql::admin::provision::Server;
use mysql_ha_core::eligibility::requirements::{self, Init};
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;

/// The values of `gtid_mode`, in order. It changes only one step at a time.
const GTID_MODES: [&str; 4] = ["OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON"];
const DEFAULT_SERVER_ID: u32 = 1;

impl Plan {
    /// Sets the variables that the agent requires. They are persisted, because an option file that is read after ours
    /// may set other values.
    pub(super) fn set_variables(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let server = input.server;
        self.enable_gtids(server)?;

        for requirement in requirements::unmet(&server.variables, input.config.failover.durability) {
            let sql = match requirement.init {
                Some(Init::Persist(value)) => format!("SET PERSIST {}={value}", requirement.variable),
                Some(Init::PersistOnly(value)) => format!("SET PERSIST_ONLY {}={value}", requirement.variable),
                Some(Init::Refuse) | None => continue,
            };
            self.statement(sql);
        }

        // MHA turns this off and purges from cron. It still needs the relay logs while we only observe.
        if server.variable("relay_log_purge") == "OFF" && !input.is_observing() {
            self.statement("SET PERSIST relay_log_purge=ON".to_owned());
        }

        self.assign_server_id(input);
        Ok(())
    }

    /// Raises `gtid_mode` to ON. Fails if it is not ON and the server takes part in replication.
    fn enable_gtids(&mut self, server: &Server) -> Result<(), Message> {
        let mode = server.variable("gtid_mode");
        if mode == "ON" {
            return Ok(());
        }
        if server.replicas > 0 || !server.sources.is_empty() {
            return Err(Message::new(format!("gtid_mode is {mode}")).with_hint(
                "enable GTIDs on the whole replica set first; see \"Enabling GTID Transactions Online\" in the \
                 MySQL manual",
            ));
        }

        let mut statements = vec!["SET PERSIST enforce_gtid_consistency=ON".to_owned()];
        let remaining_steps = GTID_MODES.into_iter().skip_while(|step| *step != mode).skip(1);
        for step in remaining_steps {
            statements.push(format!("SET PERSIST gtid_mode={step}"));
        }
        self.local_sql("enable GTIDs", statements);
        Ok(())
    }

    /// Gives a new replica, or the first server of a standby, a `server_id` unless it has a distinct one.
    fn assign_server_id(&mut self, input: &Input<'_>) {
        let starts_standby = self.role == Role::Primary && input.args.share.is_some();
        if self.role != Role::NotYetReplicating && !starts_standby {
            return;
        }

        let current_id = input.server.variable("server_id").parse().unwrap_or(0);
        let is_taken = findings::duplicate_server_id(input.other_agents(), current_id).is_some();
        // Hosts that join at the same time must not keep the default, or choose the same id.
        if current_id <= DEFAULT_SERVER_ID || is_taken {
            let uuid_hash = crc32fast::hash(input.server.variable("server_uuid").as_bytes());
            let id = (uuid_hash >> 1).max(DEFAULT_SERVER_ID + 1);
            self.statement(format!("SET PERSIST server_id={id}"));
        }
    }
}
