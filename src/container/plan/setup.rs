//! Takes a server from its first start to being a member.

use super::input::{Input, Login, Progress, Restore, Server, ServerFacts};
use super::step::{Decision, Step};
use super::volume::Contents;
use crate::container::state::{Failure, Phase};
use mysql_ha_core::message::plural;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::lifecycle::LifecycleStage::{
    self, AwaitingDump, Blocked, Forming, InitialSqlFailed, Joining, PasswordPending, Running,
};
use mysql_ha_core::model::message::Message;

/// Returns the next step of the setup. The caller has the volume's lock, so no other step is running.
pub(in crate::container) fn set_up(input: &Input) -> Decision {
    let stage = usual_stage(input);
    let phase = input.volume.phase();
    if input.cluster.is_member && phase == Phase::Restored {
        return Decision::run(Step::FinishRestore, stage, "starting the event scheduler");
    }

    let is_unrecorded_member = input.cluster.is_member && !input.volume.is_recorded_as_ready();
    if is_unrecorded_member || input.volume.has_outdated_phase() {
        return Decision::run(Step::Record(Phase::Ready), stage, "updating the state file");
    }
    if input.is_set_up() {
        return Decision::idle();
    }

    if phase == Phase::Initialising {
        return initialise(&input.server, stage);
    }
    if let Some(evidence) = input.volume.unfinished() {
        let text = "the dump or the initial SQL did not run to its end, so mysqld restarts empty";
        return Decision::run(Step::StartAfresh(evidence), stage, text);
    }

    let server = match &input.server {
        Server::Running(server) => server,
        Server::DeniesRoot if stage == Running => return Decision::wait(PasswordPending, root_is_denied()),
        Server::DeniesRoot => return Decision::wait(Blocked, root_is_denied()),
        Server::Unknown => return Decision::wait(stage, "waiting for mysqld to start"),
    };
    if server.login == Login::Wanted {
        return Decision::run(Step::StoreRootPassword, stage, "root has the password of the secret");
    }

    match phase {
        Phase::InitialSqlFailed(failure) => await_correction(input, server, &failure),
        Phase::Copied if server.login == Login::Temporary => {
            // `init` replaces the accounts of the copy from which the cluster starts.
            let with_agent = !input.is_first() || input.cluster.exists;
            Decision::run(Step::OpenCopy { with_agent }, stage, "opening the copied volume")
        }
        Phase::Copied if !server.is_fenced => Decision::run(Step::MakeReadOnly, stage, "opening the copied volume"),
        _ if input.cluster.is_member => maintain(input, server),
        _ if input.cluster.rejects_password => Decision::wait(Blocked, zookeeper_rejects(input, server)),
        _ if input.cluster.exists => join(input, server, &phase),
        _ if input.is_first() => start_cluster(input, server, &phase),
        _ => {
            let first = input.first_member();
            Decision::wait(stage, format!("waiting for a primary; a new cluster's is {first}"))
        }
    }
}

fn usual_stage(input: &Input) -> LifecycleStage {
    let has_lost_zookeeper = input.volume.was_member && !input.cluster.exists;
    if input.cluster.is_member || has_lost_zookeeper {
        Running
    } else if input.cluster.exists {
        Joining
    } else {
        Forming
    }
}

pub(super) fn root_is_denied() -> Message {
    Message::new("root cannot log in; the data is intact").with_hint("put root's password into root-password")
}

fn zookeeper_rejects(input: &Input, server: &ServerFacts) -> Message {
    let name = &input.name;
    let hint = if !server.is_empty() {
        // A rejected login says nothing about the data, which may be the last copy.
        format!("{name} uses the password in its volume; compare it with the secret, and check ZooKeeper's ACLs")
    } else if input.cluster.exists {
        format!("if a password change waits for this empty member, run 'mysql-ha-agent remove {name}' on another")
    } else {
        "put the password with which the first agent started into the secret".to_owned()
    };
    Message::new("ZooKeeper rejects zookeeper-password").with_hint(hint)
}

/// Only a server that we have initialised accepts the temporary password, and provisioning replaces it last.
fn initialise(server: &Server, stage: LifecycleStage) -> Decision {
    const TEXT: &str = "initialising the empty volume";

    let step = match server {
        Server::Unknown | Server::DeniesRoot => return Decision::wait(stage, TEXT),
        Server::Running(server) if server.login == Login::Temporary => Step::Provision,
        Server::Running(server) if !server.is_fenced => Step::MakeReadOnly,
        Server::Running(_) => Step::Record(Phase::Ready),
    };
    Decision::run(step, stage, TEXT)
}

fn await_correction(input: &Input, server: &ServerFacts, failure: &Failure) -> Decision {
    let problem = Message::new(format!("{} has failed", failure.subject));

    if server.executed != failure.executed {
        let name = &input.name;
        let problem = problem
            .and("somebody has written to the server since, so it is not erased")
            .with_hint(format!("dump what you need, and delete the volume of {name}"));
        return Decision::wait(InitialSqlFailed, problem);
    }

    if failure.version == Some(input.initial_version) {
        let hint = "the container's log has the error; correct it, and this server starts afresh";
        return Decision::wait(InitialSqlFailed, problem.with_hint(hint));
    }
    Decision::run(Step::Record(Phase::Populating), Forming, "trying the initial SQL again")
}

/// Decides for the first member while ZooKeeper has no such cluster.
fn start_cluster(input: &Input, server: &ServerFacts, phase: &Phase) -> Decision {
    let bootstrap = |from_backup| Decision::run(Step::Bootstrap { from_backup }, Forming, "starting the cluster");
    match phase {
        Phase::Populated => return bootstrap(false),
        Phase::Restored => return bootstrap(true),
        Phase::Copied => return compare_copies(input, server),
        _ => {}
    }

    // A member that is down may have data.
    let is_empty = |name: &String| {
        input
            .cluster
            .servers
            .get(name)
            .is_some_and(|peer| peer.received.is_empty())
    };
    let awaited = Vec::from_iter(input.others().filter(|name| !is_empty(name)).map(String::as_str));
    if !awaited.is_empty() {
        let text = format!(
            "ZooKeeper has no such cluster; a new one begins only once these members are running and empty: {}",
            awaited.join(", ")
        );
        return Decision::wait(usual_stage(input), text);
    }

    if !server.is_empty() {
        return bootstrap(false);
    }
    if input.restore == Some(Restore::Dump) {
        let hint = format!("pipe it into '/opt/mysql-ha/entrypoint load' on {}", input.name);
        return Decision::wait(AwaitingDump, Message::new("waiting for a dump").with_hint(hint));
    }
    Decision::run(Step::Populate, Forming, "creating the initial data")
}

/// Compares before the cluster accepts writes, while the operator can still choose the newest copy.
fn compare_copies(input: &Input, server: &ServerFacts) -> Decision {
    let first = &input.name;
    for name in input.others() {
        let Some(peer) = input.cluster.servers.get(name) else {
            return Decision::wait(Forming, format!("waiting for {name} to start, to compare the volumes"));
        };

        if let Some(problem) = newer_copy(name, &peer.received, first, &server.executed) {
            if server.executed.union(&server.applicable).contains(&peer.received) {
                return Decision::run(Step::ApplyRelayLog, Forming, "applying the relay log of the copy");
            }
            let hint = format!("to keep them, start again with the newest copy on {first} alone");
            return Decision::wait(Blocked, problem.with_hint(hint));
        }
    }
    Decision::run(Step::Record(Phase::Restored), Forming, "this is the newest copy")
}

/// Describes what replacing the copy on `name` with that on `keeper` would lose, if anything.
fn newer_copy(name: &str, gtids: &GtidSet, keeper: &str, kept: &GtidSet) -> Option<Message> {
    let extra = gtids.subtract(kept);
    if extra.is_empty() {
        return None;
    }

    let count = plural(extra.count(), "transaction");
    let problem = format!("the copy on {name} has {count} that {keeper} lacks ({extra}), so it is not erased");
    Some(Message::new(problem).with_hint(format!("to lose them, delete the volume of {name}")))
}

/// Decides for a server that is not a member of the existing cluster.
fn join(input: &Input, server: &ServerFacts, phase: &Phase) -> Decision {
    let servers = &input.cluster.servers;
    let primary = input.cluster.primary.as_ref().filter(|name| **name != input.name);
    let Some((primary, primary_server)) = primary.and_then(|name| servers.get_key_value(name)) else {
        return Decision::wait(Joining, "waiting for a primary");
    };

    if *phase == Phase::Copied {
        let Some(own) = servers.get(&input.name) else {
            return Decision::wait(Joining, "waiting for the agent to read the copy");
        };
        let gtids = own.received.union(&server.executed);
        return match newer_copy(&input.name, &gtids, primary, &primary_server.received) {
            Some(problem) => Decision::wait(Blocked, problem),
            None => Decision::run(Step::GiveUpCopy, Joining, "the primary has every GTID of this copy"),
        };
    }
    if *phase != Phase::Superseded && !server.is_empty() {
        return Decision::run(Step::Init, Joining, "joining with the existing data");
    }

    // A donor serves one clone at a time.
    let mut earlier = input.members.iter().take_while(|name| **name != input.name);
    if let Some(name) = earlier.find(|name| servers.get(*name).is_some_and(|peer| peer.is_joining)) {
        return Decision::wait(Joining, format!("waiting for {name} to join"));
    }
    Decision::run(Step::Clone, Joining, format!("cloning {primary}"))
}

/// Decides for a member whose container has just started.
fn maintain(input: &Input, server: &ServerFacts) -> Decision {
    if input.progress != Progress::Joined {
        return Decision::run(Step::Init, Running, "checking the settings and accounts");
    }
    if !server.lacks_exporter {
        return Decision::run(Step::Finish, Running, format!("{} is set up", input.name));
    }
    if input.is_primary(server) {
        return Decision::run(Step::CreateExporter, Running, "creating the exporter's account");
    }
    Decision::idle()
}

/// Whether a dump may be loaded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Now,
    Later(Message),
    Refused(Message),
}

/// Decides for `container load`. The caller has the volume's lock.
pub(in crate::container) fn load(input: &Input) -> Load {
    if input.restore != Some(Restore::Dump) {
        return Load::Refused("only a new cluster with restore: dump takes a dump".into());
    }
    if !input.is_first() {
        return Load::Refused(format!("run this on {}", input.first_member()).into());
    }

    let has_data = match &input.server {
        _ if input.volume.unfinished().is_some() => false,
        Server::Running(server) => !server.is_empty() || input.volume.phase() != Phase::Ready,
        Server::Unknown | Server::DeniesRoot => input.volume.contents == Contents::UserSchemas,
    };
    if has_data || input.cluster.exists {
        return Load::Refused("this cluster has data already".into());
    }

    let decision = set_up(input);
    if decision.stage == AwaitingDump {
        Load::Now
    } else {
        Load::Later(decision.detail)
    }
}
