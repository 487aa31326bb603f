//! Tells the operator what is left to do after `init`.

use std::net::IpAddr;

use super::input::{Input, is_same_host};
use super::role::Role;
use super::steps::Plan;
use crate::config::HostPort;
use crate::init::authority;
use crate::init::layout::config_option;
use crate::init::settings::secrets_path;

impl Plan {
    /// Adds the instructions that are printed after the steps have run.
    pub(super) fn add_next_steps(&mut self, input: &Input<'_>) {
        let config = input.config;
        let option = config_option(input.path);

        let hosts = hosts_yet_to_join(input);
        if !hosts.is_empty() {
            self.next.push(join_instructions(input, self.role, &hosts.join(", ")));
        } else if self.role == Role::Primary {
            self.next.push(join_instructions(input, self.role, "each other host"));
        }

        let topology = input.cluster.topology.record();
        let is_linked = topology.is_some_and(|topology| topology.link.is_some());
        if input.args.share.is_some() && !is_linked {
            let follow = format!("mysql-ha-agent standby follow SOURCE --zookeeper HOSTS{option}");
            self.next.push(format!(
                "When all hosts have joined, make this cluster the standby:\n  {follow}"
            ));
        }

        let pair = if config.degrade.is_forbidden() {
            " (or 'would_block', in a pair)"
        } else {
            ""
        };
        self.next.push(format!(
            "Some warnings are normal until all hosts have joined. Then wait for 'failover ready'{pair} in:\n  \
             mysql-ha-agent status{option}"
        ));
        if let Some(listen) = &config.http.listen {
            self.next
                .push(dashboard_instructions(listen, &config.mysql.advertise.host));
        }
    }
}

/// Returns the other hosts in `--replicas` that have no agent yet.
fn hosts_yet_to_join<'a>(input: &Input<'a>) -> Vec<&'a str> {
    let has_agent = |name: &str| input.cluster.agents.keys().any(|agent| is_same_host(agent, name));
    let replicas = input.args.replicas.iter().map(String::as_str);
    replicas
        .filter(|name| !has_agent(name) && !is_same_host(&input.config.name, name))
        .collect()
}

/// Says which file to copy to `hosts`, and which command to run there.
fn join_instructions(input: &Input<'_>, role: Role, hosts: &str) -> String {
    let secrets = secrets_path(input.path);
    let has_secrets = input.secrets.is_some() || input.file_exists(&secrets);
    // With our CA, a new host needs a certificate, and agent.yaml lacks the CA's key.
    let needs_secrets = authority::is_issued(&input.server.certificate);
    let file = if has_secrets || needs_secrets {
        secrets.as_path()
    } else {
        input.path
    };
    let from = if needs_secrets && !has_secrets {
        " from the host that ran the first init or the last rotate"
    } else {
        ""
    };

    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let hosts_already_replicate = role == Role::Primary && input.is_writable_with_replicas();
    let clone = if hosts_already_replicate { "" } else { " --clone" };
    let join = format!("mysql-ha-agent init --join {name}{clone}");

    // The accounts of a standby's hosts are created by the same command.
    let may_be_for_standby = role == Role::Member && input.args.share.is_none();
    if may_be_for_standby {
        return format!(
            "Copy {}{from} to {hosts}. To make them a standby cluster (docs/guides/standby.md), run on the \
             first:\n  mysql-ha-agent init --share {name} --cluster NAME --zookeeper HOSTS --replicas OTHERS \
             --bootstrap\nTo add them to this cluster instead, run on each:\n  {join}",
            file.display()
        );
    }
    format!("Copy {}{from} to {hosts}, and run there:\n  {join}", file.display())
}

/// Says how to open the dashboard of the agent on `host`, which listens on `listen`.
fn dashboard_instructions(listen: &HostPort, host: &str) -> String {
    let port = listen.port;
    match listen.host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => format!(
            "The dashboard is at http://localhost:{port}/ui. To open it from another machine, run there:\n  \
             ssh -N -L {port}:{listen} {host}"
        ),
        Ok(ip) if ip.is_unspecified() => format!("The dashboard is at http://{host}:{port}/ui"),
        _ => format!("The dashboard is at http://{listen}/ui"),
    }
}
