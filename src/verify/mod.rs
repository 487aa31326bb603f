//! `verify`: compares the members' data with the primary's, or with that of a standby's source
//! (`docs/guides/verify.md`). It runs in its own process, and writes only its conclusions to `topology`.

mod objects;
mod repairs;
pub(crate) mod report;
mod roles;
mod rows;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::time::Duration;

use crate::config::Config;
use crate::local_server::target::{own_target, remote_replica};
use crate::mysql::checksum::reader::{PRIVILEGES, Reader};
use crate::mysql::connection::{Target, literal};
use crate::operations::{Reporter, session};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{IneligibleKind, Topology};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::verification::{self, Compared, Deviation};
use objects::Scope;
use report::{Difference, Gap, Report, Subject, path_of};
use roles::{Roles, Source};
use servers::{Comparison, SOURCE, Server};

/// The options, which `docs/reference/cli.md` describes.
pub(crate) struct Options {
    pub members: Vec<String>,
    /// Each is `schema` or `schema.table`.
    pub paths: Vec<String>,
    pub accept: Vec<String>,
    pub reset_accepted: bool,
    pub timeout: Duration,
}

/// Compares the data, and records the result.
pub(crate) async fn verify(
    config: &Config,
    options: Options,
    reporter: &dyn Reporter,
) -> Result<Report, SubcommandError> {
    let (started, (mut roles, source)) = (clock::wall(), Roles::read(config).await?);
    let members = members(&roles.topology, &options.members)?;
    let mut report = Report {
        source: source.name.clone(),
        members,
        ..Report::default()
    };
    let mut servers = connect(config, &roles, &source, &mut report).await?;
    let unlogged = servers[SOURCE].reader.unlogged_sessions().await.unwrap_or_default();
    for id in &unlogged {
        let problem = format!(
            "session {id} on {} has sql_log_bin off, so this result may not last",
            source.name
        );
        let warning = Message::new(problem).with_hint("repeat 'verify' when it has ended");
        reporter.note(&warning.to_string());
    }
    let mut own_users: BTreeSet<String> = roles.topology.durability.accounts.values().flatten().cloned().collect();
    own_users.extend(
        roles
            .tree
            .now()
            .agents
            .values()
            .map(|agent| agent.record.replication_user.clone()),
    );
    own_users.extend([config.mysql.user.clone(), "mysql_ha_agent".to_owned()]);
    let reached: Vec<String> = servers[1..].iter().map(|server| server.name.clone()).collect();
    let scope = Scope {
        paths: options.paths.clone(),
        heartbeat: config.heartbeat.schema.clone(),
        own_users,
    };
    let (timeout, secret) = (options.timeout, RandomState::new());
    let mut comparison = Comparison {
        servers,
        roles: &mut roles,
        report: &mut report,
        reporter,
        timeout,
        secret,
    };
    let unknown = objects::compare(&mut comparison, &scope).await.unwrap_or_else(|why| {
        for member in comparison.members(|_| true) {
            comparison.add_gap(member, Subject::new("the rest", ""), why.clone());
        }
        Vec::new()
    });
    report_ended_sessions(&mut comparison, &unlogged).await;
    reporter.progress("");
    // A member may have or have had what the source lacks, and nothing is known about what was not read.
    let is_unexplained = |path: &&String| {
        let mut recorded = roles
            .topology
            .verification
            .values()
            .flat_map(|record| record.variants.keys());
        let is_recorded = recorded.any(|name| path_of(name) == *path);
        !is_recorded && !report.subjects().any(|(_, subject)| subject.contains(path))
    };
    if let Some(path) = unknown.iter().find(is_unexplained) {
        let message = Message::new(format!("{} has no schema or table {path} to compare", source.name))
            .with_hint("check the name; filtered schemas and system schemas are not compared");
        return Err(usage(message));
    }
    let skipped = accept(&mut report, &roles.topology, &options, reporter);
    report.conclude();
    if let Some(link) = roles
        .topology
        .link
        .as_ref()
        .filter(|link| !link.standby && link.remote.is_cluster())
    {
        let standby = Message::new(format!("the standby, {}", link.remote));
        report.exclude(standby.with_hint("run 'mysql-ha-agent verify' there"));
    }
    report.findings = match record(&roles, &scope, &report, &skipped, &reached, &started).await {
        Ok(now) => now
            .members
            .keys()
            .filter_map(|name| Some(verification::finding(&now, name)?.context(name)))
            .collect(),
        Err(error) => vec![error.full_message().context("the result was not recorded")],
    };
    Ok(report)
}

/// Reports the `unlogged` sessions that have ended during the comparison. The agent cannot tell when they last wrote.
async fn report_ended_sessions(comparison: &mut Comparison<'_>, unlogged: &[u64]) {
    if unlogged.is_empty() {
        return;
    }

    let open = comparison.servers[SOURCE]
        .reader
        .unlogged_sessions()
        .await
        .unwrap_or_default();
    let Some(id) = unlogged.iter().find(|id| !open.contains(id)) else {
        return;
    };
    for member in comparison.members(|_| true) {
        let why = Message::new("it had sql_log_bin off, and has ended meanwhile")
            .with_hint("run 'mysql-ha-agent verify' again");
        comparison.add_gap(
            member,
            Subject::new(format!("the last writes of session {id}"), ""),
            why,
        );
    }
}

/// Sets aside what the operator accepts, now or in an earlier run. Returns the tables that could not be compared, and
/// that are accepted for this run.
fn accept(report: &mut Report, topology: &Topology, options: &Options, reporter: &dyn Reporter) -> Vec<Gap> {
    let names: Vec<String> = options.accept.iter().map(|name| name.replace('\'', "")).collect();
    let is_named = |name: &str| names.contains(&name.replace('\'', ""));
    let is_accepted = |difference: &mut Difference| {
        let Some(name) = &difference.accept_as else {
            return false;
        };
        let was_accepted = verification::is_accepted(topology, &difference.member, &difference.record_name);
        is_named(name) || (was_accepted && !options.reset_accepted)
    };
    report.accepted = report.differences.extract_if(.., is_accepted).collect();

    let skipped: Vec<Gap> = report
        .not_compared
        .extract_if(.., |gap| is_named(&gap.subject.path))
        .collect();
    for Gap { member, subject, .. } in &skipped {
        report.exclude(format!(
            "{} on {member}, which could not be compared, by --accept",
            subject.object
        ));
    }

    let accepted = report
        .accepted
        .iter()
        .filter_map(|difference| difference.accept_as.as_ref());
    let used: Vec<&String> = accepted.chain(skipped.iter().map(|gap| &gap.subject.path)).collect();
    for name in names.iter().filter(|name| !used.contains(name)) {
        let warning = Message::new(format!("--accept {name} matches nothing"))
            .with_hint("check the name; differing rows need a repair");
        reporter.note(&warning.to_string());
    }
    skipped
}

/// Returns the members to compare: those that are `named`, or else all.
fn members(topology: &Topology, named: &[String]) -> Result<Vec<String>, SubcommandError> {
    let mut all: Vec<String> = topology
        .members
        .keys()
        .filter(|name| Some(*name) != topology.writer())
        .cloned()
        .collect();
    if let Some(name) = named.iter().find(|name| !topology.members.contains_key(*name)) {
        let hint = format!("name any of {}", all.join(", "));
        return Err(usage(Message::new(format!("{name} is not a member")).with_hint(hint)));
    }
    all.retain(|name| named.is_empty() || named.contains(name));
    match all.is_empty() {
        true if named.is_empty() => Err(refused("the cluster has no replica to compare")),
        true => Err(usage(
            Message::new("the primary is what the members are compared with").with_hint("name a replica"),
        )),
        false => Ok(all),
    }
}

/// Returns the source, and each member that can be compared. Adds the others to the report.
async fn connect(
    config: &Config,
    roles: &Roles,
    source: &Source,
    report: &mut Report,
) -> Result<Vec<Server>, SubcommandError> {
    let (snapshot, topology) = (roles.tree.now(), &roles.topology);
    let server = |name: &str, reader, filters| Server {
        name: name.to_owned(),
        reader,
        filters,
        is_lost: false,
    };
    let reader = open_source(config, source, topology.standby().is_some()).await;
    let reader = reader.map_err(|why| {
        let message = why.context(format!("cannot read {}", source.name));
        SubcommandError::new(Exit::MysqlUnreachable, message)
    })?;
    let mut servers = vec![server(&source.name, reader, Vec::new())];
    for (name, member) in topology
        .members
        .iter()
        .filter(|(name, _)| report.members.contains(name))
    {
        let agent = snapshot.agents.get(name).map(|agent| &agent.record);
        let record = agent.and_then(|agent| agent.server.as_ref());
        let is_delayed = record.is_some_and(|it| it.ineligible.iter().any(|it| it.kind == IneligibleKind::SourceDelay));
        let reader = match own_target(config).at(&member.address) {
            _ if is_delayed => Err("it has a SOURCE_DELAY, so it never has the source's data".into()),
            Ok(target) => open(&target, Some(&member.server_uuid)).await,
            Err(error) => Err(error.into()),
        };
        // On a member that can be promoted, filters of its own are a fault.
        let own = record.filter(|_| agent.is_some_and(|it| it.non_sync) && snapshot.maintenance_of(name).is_none());
        let filters = [
            own.map_or(&topology.filters, |record| &record.filters),
            &source.log_filters,
        ];
        match reader {
            Ok(reader) => servers.push(server(name, reader, filters.into_iter().flatten().cloned().collect())),
            Err(why) => report.not_compared.push(Gap {
                member: name.clone(),
                subject: Subject::new("everything", ""),
                why,
            }),
        }
    }
    Ok(servers)
}

/// A server without an agent may have only the replication accounts.
async fn open_source(config: &Config, source: &Source, is_remote: bool) -> Result<Reader, Message> {
    let target = own_target(config).at(&source.address)?;
    let target = if is_remote { target.encrypted() } else { target };
    match open(&target, source.server_uuid.as_ref()).await {
        Err(_) if source.server_uuid.is_none() => {
            let target = remote_replica(config, &source.address, &config.mysql.replication.user);
            open(&target?, None).await
        }
        result => result,
    }
}

/// Connects to a server, which must be the one with this UUID.
async fn open(target: &Target, server_uuid: Option<&String>) -> Result<Reader, Message> {
    let reader = Reader::open(target).await.map_err(|error| servers::describe(&error))?;
    let mut reader = reader.map_err(|missing| {
        let (user, grantee) = (target.user(), server_uuid.map_or(target.user(), |_| "mysql_ha_agent"));
        let place = server_uuid.map_or("there", |_| "on the primary");
        let grant = format!("GRANT {} ON *.* TO {}", PRIVILEGES.join(", "), literal(grantee));
        Message::new(format!("the account {user} lacks {}", missing.join(", ")))
            .with_hint(format!("run {place}: {grant}"))
    })?;
    match (
        reader.server_uuid().await.map_err(|error| servers::describe(&error))?,
        server_uuid,
    ) {
        (found, Some(expected)) if found != *expected => {
            let problem = format!("{} is not the recorded server", target.location());
            Err(Message::new(problem).with_hint("see 'mysql-ha-agent status'"))
        }
        _ => Ok(reader),
    }
}

/// Stores the result for `members` in `topology`, and returns that.
async fn record(
    roles: &Roles,
    scope: &Scope,
    report: &Report,
    skipped: &[Gap],
    members: &[String],
    started: &Wall,
) -> Result<Topology, SubcommandError> {
    let compared = |name: &str, is_current: bool| {
        let mut differences = BTreeMap::<String, Deviation>::new();
        for difference in report
            .differences
            .iter()
            .chain(&report.accepted)
            .filter(|it| it.member == name)
        {
            let new = Deviation {
                kind: difference.kind,
                id: difference.fingerprint,
            };
            differences
                .entry(difference.record_name.clone())
                .and_modify(|sum| *sum = sum.and(new))
                .or_insert(new);
        }

        let names = |list: &[Difference]| -> BTreeSet<String> {
            list.iter()
                .filter(|it| it.member == name)
                .map(|it| it.record_name.clone())
                .collect()
        };
        let has_gaps = report.not_compared.iter().any(|gap| gap.member == name);
        let unread: Vec<&Gap> = report
            .not_compared
            .iter()
            .chain(skipped)
            .filter(|gap| gap.member == name)
            .collect();
        let covers = move |object: &str| {
            let path = path_of(object);
            scope.contains(path) && !unread.iter().any(|gap| gap.subject.contains(path))
        };
        Compared {
            differences,
            accepted: &names(&report.accepted) - &names(&report.differences),
            is_complete: is_current && scope.paths.is_empty() && !has_gaps,
            covers: Box::new(covers),
        }
    };
    let change = |now: &Topology| {
        if !roles::is_unchanged(&roles.topology, now) {
            return Err(Message::new("the roles have changed"));
        }
        let uuid = |topology: &Topology, name: &str| topology.members.get(name).map(|it| it.server_uuid.clone());
        let same = members
            .iter()
            .filter(|name| uuid(now, name) == uuid(&roles.topology, name));
        // A feeder may have spoilt a table after its comparison.
        let doubt = |topology: &Topology| topology.standby().map(|link| link.unverified.clone());
        let results = same.map(|name| (name.as_str(), compared(name, doubt(now) == doubt(&roles.topology))));
        Ok(verification::recorded(now, &results.collect(), started))
    };
    session::update_topology(&roles.tree, change).await
}
