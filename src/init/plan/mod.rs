//! Decides what `init` does on this host. The plan is a pure function of what was observed.
//!
//! Every step is planned only if its result is missing. A second run therefore has no steps, and a run that was
//! interrupted continues where it stopped.
//!
//! `input` and `steps` define the data. `role` and `preconditions` decide whether `init` may run. Each of the other
//! modules adds the steps for one subject.

mod accounts;
mod backup;
mod certificate;
mod files;
mod input;
mod next_steps;
mod plugins;
mod preconditions;
mod role;
mod services;
mod steps;
mod variables;

pub(super) use self::accounts::{WantedAccount, wanted_accounts};
pub(super) use self::certificate::{CERT_FILE, KEY_FILE};
pub(super) use self::input::{Account, Backup, Input, Purpose, Systemd, Tls, is_same_host, primary};
pub(super) use self::role::Role;
pub(super) use self::steps::{Action, Plan};
use mysql_ha_core::model::message::Message;

/// Returns the steps in order.
///
/// # Errors
/// Why `init` must not run here, with a hint.
pub(super) fn plan(input: &Input<'_>) -> Result<Plan, Message> {
    let role = role::determine(input)?;
    preconditions::check(input, role)?;

    let mut plan = Plan::new(role);
    // Stop them first. After an interruption, nothing would show that they run with the old file.
    plan.stop_outdated_services(input);
    if let Some((backup, _)) = input.backup {
        plan.delete_files(input, backup);
    }
    // The passwords must be on disk before any account uses them.
    plan.write_agent_files(input);
    if let Some((backup, server)) = input.backup {
        plan.clean_up(backup, server);
    }

    let option_file = plan.write_option_file(input);
    plan.set_variables(input)?;
    plan.install_certificate(input)?;

    plan.repair_broken_accounts(input)?;
    let purpose = input.backup.map(|(backup, _)| backup.purpose);
    if purpose == Some(Purpose::Accounts) {
        plan.add("repair the cluster's MySQL accounts", Action::RepairAccounts);
    } else {
        change_system_tables(&mut plan, input, &option_file)?;
    }

    // A session keeps the privileges that it had when it logged in. An interrupted run may have replaced the accounts.
    let starts_from_backup = input.args.restore && role == Role::Primary && input.is_agent_running();
    if purpose == Some(Purpose::Copy) || starts_from_backup {
        plan.add("end the sessions of the old accounts", Action::Reconnect);
    }

    plan.set_up_services(input);
    if plan.has_agent {
        plan.bootstrap_or_rejoin(input);
    }
    plan.add_next_steps(input);
    Ok(plan)
}

/// Plans the accounts and the plugins, with `super_read_only` off while they change. A joining server ends up with
/// `super_read_only` on in any case. `option_file` is the content of our option file.
fn change_system_tables(plan: &mut Plan, input: &Input<'_>, option_file: &str) -> Result<(), Message> {
    let first_change = plan.steps.len();
    plan.create_accounts(input)?;
    plan.set_up_plugins(input, option_file);
    let has_changes = plan.steps.len() > first_change;

    let is_super_read_only = input.server.is_on("super_read_only");
    let lifts_read_only = has_changes && is_super_read_only;
    if lifts_read_only {
        plan.statement("SET GLOBAL super_read_only=OFF".to_owned());
        // Move that step in front of the changes.
        plan.steps[first_change..].rotate_right(1);
    }

    // `read_only` alone lets administrators write, so the agents would count this server as a second writer.
    let is_joining = matches!(plan.role, Role::Replica | Role::NotYetReplicating);
    if lifts_read_only || (is_joining && !is_super_read_only) {
        // Another tool may promote an observed server, and no agent would make it writable after a restart.
        let scope = if input.is_observing() { "GLOBAL" } else { "PERSIST" };
        plan.statement(format!("SET {scope} super_read_only=ON"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
