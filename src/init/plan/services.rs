//! Plans the systemd units, and the role change that the running agent then carries out.

use super::input::{Input, Systemd, primary};
use super::role::Role;
use super::steps::{Action, Plan};
use crate::init::layout::{self, Units, config_option};

impl Plan {
    /// Stops the agent and the guard if later steps replace their configuration or state.
    pub(super) fn stop_outdated_services(&mut self, input: &Input<'_>) {
        if input.needs_restart()
            && let Some(units) = input.units()
        {
            let why = if input.is_corrected {
                ", to correct agent.yaml"
            } else {
                ""
            };
            self.add(
                format!("stop the agent and the guard{why}"),
                Action::Stop(units.clone()),
            );
        }
    }

    /// Configures and starts our systemd units, and sets `has_agent`. If there are no units and no agent runs, tells
    /// the operator what to start.
    pub(super) fn set_up_services(&mut self, input: &Input<'_>) {
        if let Some(systemd) = &input.systemd {
            self.write_drop_ins(input, systemd);

            let needs_start = !systemd.started || input.needs_restart();
            if needs_start && let Some(units) = &systemd.units {
                let text = format!("enable and start {}", units.all().join(", "));
                self.add(text, Action::Start(units.clone()));
            }
        }

        self.has_agent = input.is_agent_running() || input.units().is_some();
        if !self.has_agent {
            let option = config_option(input.path);
            self.next.push(format!(
                "Found no systemd units for this server. Run these as services, then repeat this command:\n  \
                 mysql-ha-agent guard{option}\n  mysql-ha-agent run{option}"
            ));
        }
    }

    /// Writes the missing drop-ins for mysqld's unit and the agent's, and reloads systemd if necessary.
    fn write_drop_ins(&mut self, input: &Input<'_>, systemd: &Systemd) {
        let mut needs_reload = systemd.needs_reload;

        if input.is_observing() {
            self.next
                .push("When you have left observe mode, run 'mysql-ha-agent init' again.".to_owned());
        } else {
            let [start, stop] = layout::mysqld_drop_ins(&systemd.unit, input.path);
            needs_reload |= self.write_if_missing(input, "rewind after a crash", start);
            needs_reload |= self.write_if_missing(input, "switch over before a stop", stop);
        }

        if let Some(Units { agent, .. }) = &systemd.units
            && let Some(drop_in) = layout::datadir_drop_in(agent, input.server.variable("datadir"))
        {
            needs_reload |= self.write_if_missing(input, "access to the data directory", drop_in);
        }

        if needs_reload {
            self.add("systemctl daemon-reload", Action::ReloadSystemd);
        }
    }

    /// Makes this server the first primary or a replica, unless it already works as one.
    pub(super) fn bootstrap_or_rejoin(&mut self, input: &Input<'_>) {
        if self.role == Role::Primary && !input.is_writable_with_replicas() {
            self.add(
                "make this server the first primary; this briefly interrupts its writes",
                Action::Bootstrap,
            );
        }

        if self.role == Role::NotYetReplicating
            && let Some(primary) = primary(input.cluster, &input.config.name)
        {
            let args = input.args;
            let donor = if args.clone {
                Some(args.from.as_ref().unwrap_or(&primary.name).clone())
            } else {
                None
            };
            let text = match &donor {
                Some(donor) => format!("REPLACE ALL DATA on this server with a clone of {donor}, and restart mysqld"),
                None => format!("replicate from {}", primary.name),
            };

            let allow_data_loss = args.allow_data_loss;
            self.add(text, Action::Rejoin { donor, allow_data_loss });
        }
    }
}
