//! Refuses a host on which the plan could not succeed, or would be unsafe.

use std::net::IpAddr;

use super::input::Input;
use super::role::Role;
use mysql_ha_core::eligibility::requirements::{self, Init};
use mysql_ha_core::model::message::Message;

/// Fails with the first reason why this host cannot be set up in `role`.
pub(super) fn check(input: &Input<'_>, role: Role) -> Result<(), Message> {
    check_config_allows_role(input, role)?;
    check_startup_options(input)?;
    check_degrading_is_chosen(input, role)?;
    check_tls_is_available(input)?;

    let can_restart_agent = input.units().is_some();
    if input.needs_restart() && input.is_agent_running() && !can_restart_agent {
        return Err(
            Message::new("the agent runs with an agent.yaml or a state that this command would replace")
                .with_hint("stop the agent and the guard, and repeat the command"),
        );
    }

    // mysqld is not trusted, and the path goes into a systemd unit that runs as root.
    let is_unsafe_in_unit = |character: char| character.is_control() || "\"\\%".contains(character);
    if input.server.variable("datadir").contains(is_unsafe_in_unit) {
        return Err(
            Message::new("the data directory's path has a quote, backslash, % or control character")
                .with_hint("rename it"),
        );
    }
    Ok(())
}

/// Rejects a `bootstrap` or `rejoin` that the configuration forbids. It would fail after all the other steps.
///
/// A first primary needs `bootstrap` unless it is writable and has connected replicas, in which case the agent adopts
/// it as it is. A server that does not replicate yet needs `rejoin`, which attaches or clones it.
fn check_config_allows_role(input: &Input<'_>, role: Role) -> Result<(), Message> {
    let needs_bootstrap = role == Role::Primary && !input.is_writable_with_replicas();

    if input.is_observing() && (needs_bootstrap || role == Role::NotYetReplicating) {
        return Err(
            Message::new("failover.mode is observe, so the agent cannot promote, attach or clone this server")
                .with_hint("set up replication yourself first, or use another failover.mode"),
        );
    }
    if needs_bootstrap && input.config.failover.priority == 0 {
        return Err(
            Message::new("failover.priority is 0, so this server cannot be the first primary")
                .with_hint("raise it, or use --bootstrap on another host"),
        );
    }
    Ok(())
}

/// Makes the owner of a new pair choose between waiting and degrading.
fn check_degrading_is_chosen(input: &Input<'_>, role: Role) -> Result<(), Message> {
    if role != Role::Primary || input.cluster_exists() || input.is_observing() {
        return Ok(());
    }

    let set = match input.agent_yaml {
        Some(_) => "--set degrade.allow_times=",
        None => "in agent.yaml on each host, degrade.allow_times: ",
    };
    let replicas = input.args.replicas.len().max(input.server.replicas);
    input.config.check_degrading_is_chosen(replicas, set)
}

/// Refuses to write a configuration for a server that cannot encrypt, unless the owner asks for clear text.
fn check_tls_is_available(input: &Input<'_>) -> Result<(), Message> {
    let is_disabled = input.server.variables.get("tls_version").is_some_and(String::is_empty);
    if !is_disabled || input.agent_yaml.is_none() || input.config.mysql.replication.tls == Some(false) {
        return Ok(());
    }

    Err(
        Message::new("this server has TLS disabled, so its rows would cross the network in clear text")
            .with_hint("set tls_version=TLSv1.2,TLSv1.3, and run ALTER INSTANCE RELOAD TLS")
            .with_hint("or start the cluster with --set mysql.replication.tls=false"),
    )
}

/// Fails if mysqld must restart with other options. The error lists all of them, so that one restart is enough.
fn check_startup_options(input: &Input<'_>) -> Result<(), Message> {
    let Input { config, server, .. } = input;
    let mut changes: Vec<_> = requirements::unmet(&server.variables, config.failover.durability)
        .filter(|requirement| matches!(requirement.init, Some(Init::Refuse)))
        .map(|requirement| requirement.fix)
        .collect();

    // The `check` subcommand needs no rule for these two, because it connects to `mysql.advertise`.
    if server.is_on("skip_networking") {
        changes.push("remove skip_networking");
    }
    let listens_only_locally = server.variable("bind_address").split(',').all(is_loopback);
    if listens_only_locally && !is_loopback(&config.mysql.advertise.host) {
        changes.push("set bind_address to an address that the other hosts reach");
    }

    if changes.is_empty() {
        return Ok(());
    }
    Err(Message::new("mysqld needs other startup options").with_hint(requirements::startup_hint(&changes)))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
