//! `verify`: compares the members' data with the primary's, or with that of a standby's source
//! (`docs/guides/verify.md`). It runs in its own process, and writes only its conclusions to `topology`.

pub(crate) mod automatic;
mod checkpoint;
pub(crate) mod connect;
mod keyless;
mod objects;
mod pace;
mod record;
mod repairs;
pub(crate) mod report;
mod roles;
mod rows;
mod scan;
mod servers;
mod snapshots;
mod suspects;
mod walk;

use std::collections::BTreeSet;
use std::hash::RandomState;
use std::time::Duration;

use crate::config::Config;
use crate::operations::{Reporter, session};
use crate::os::clock;
use crate::os::runtime::exit::{SubcommandError, refused, usage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::verification;
use objects::{ListedTable, Scope};
use pace::Pace;
use record::Findings;
use report::{Difference, Gap, Report, Subject, path_of};
use roles::Roles;
use servers::{Comparison, FIRST_MEMBER, SOURCE, Server};
use walk::Walk;

/// The options, which `docs/reference/cli.md` describes.
pub(crate) struct Options {
    pub members: Vec<String>,
    /// Each is `schema` or `schema.table`.
    pub paths: Vec<String>,
    pub accept: Vec<String>,
    /// Each is `schema.table`.
    pub accept_rows: Vec<String>,
    pub reset_accepted: bool,
    pub timeout: Duration,
}

/// Compares the data, and records the result in `topology`.
///
/// # Errors
/// The comparison cannot start, or `options` name something that does not exist. Other failures are in the report.
pub(crate) async fn verify(
    config: &Config,
    options: Options,
    reporter: &dyn Reporter,
) -> Result<Report, SubcommandError> {
    let started = clock::wall();
    let (mut roles, source) = Roles::read(config).await?;
    let mut report = Report {
        source: source.name.clone(),
        members: select_members(&roles.topology, &options.members)?,
        ..Report::default()
    };

    let mut servers = connect::open_servers(config, &roles, &source, &mut report).await?;
    let reached_members: Vec<String> = servers[FIRST_MEMBER..]
        .iter()
        .map(|server| server.name.clone())
        .collect();
    let unlogged_sessions = warn_of_unlogged_sessions(&mut servers[SOURCE], reporter).await;

    let mut scope = connect::scope(config, &roles);
    scope.paths.clone_from(&options.paths);
    scope.accepted_rows = accepted_rows(&roles.topology, &options);
    let mut comparison = Comparison {
        servers,
        roles: &mut roles,
        report: &mut report,
        reporter,
        timeout: options.timeout,
        pace: Pace::full(),
        activity: String::new(),
        secret: RandomState::new(),
    };
    let unmatched_paths = match compare(&mut comparison, &scope, &options.accept_rows).await {
        Ok(unmatched_paths) => unmatched_paths,
        Err(why) => {
            comparison.add_gap_on_all_members(&Subject::everything("the rest"), &why);
            Vec::new()
        }
    };
    report_ended_sessions(&mut comparison, &unlogged_sessions).await;
    reporter.progress("");

    reject_unknown_paths(&unmatched_paths, &roles.topology, &report)?;
    let accepted_gaps = set_aside_accepted(&mut report, &roles.topology, &options);
    warn_of_unused_accept_names(&options.accept, &report.accepted, &accepted_gaps, reporter);
    report.conclude();
    exclude_standby(&mut report, &roles.topology);

    let findings = Findings {
        report: &report,
        accepted_gaps: &accepted_gaps,
        reached_members: &reached_members,
        includes: &|_, record_name| scope.contains(path_of(record_name)),
        finished_members: if scope.is_everything() { &reached_members } else { &[] },
        started: &started,
    };
    let add_result = |now: &Topology| {
        let mut next = findings.added_to(&roles.topology, now)?;
        next.accepted_rows = accepted_rows(now, &options);
        Ok(next)
    };
    report.findings = match session::update_topology(&roles.tree, add_result).await {
        Ok(topology) => recorded_findings(&topology),
        Err(error) => vec![error.full_message().context("the result was not recorded")],
    };
    Ok(report)
}

/// Compares everything in `scope`. Returns the paths in it, and those of `named_tables`, that match nothing on the
/// source. An error ends the comparison.
async fn compare(
    comparison: &mut Comparison<'_>,
    scope: &Scope,
    named_tables: &[String],
) -> Result<Vec<String>, Message> {
    let listing = objects::compare(comparison, scope).await?;
    let tables: Vec<&ListedTable> = listing.tables.iter().collect();

    let mut unmatched_paths = named_tables.to_vec();
    unmatched_paths.retain(|path| tables.iter().all(|table| table.name.to_string() != *path));
    unmatched_paths.extend(listing.unmatched_paths);

    let mut walk = Walk::default();
    for position in 0..tables.len() {
        let progress = format!("table {} of {}", position + 1, tables.len());
        walk.compare_first(comparison, &tables[position..], &progress).await?;
    }
    walk.compare_new_tables(comparison, scope).await?;
    Ok(unmatched_paths)
}

/// Returns the tables whose rows are meant to differ, according to `topology` and `options`.
fn accepted_rows(topology: &Topology, options: &Options) -> BTreeSet<String> {
    let mut tables = BTreeSet::from_iter(options.accept_rows.iter().cloned());
    if !options.reset_accepted {
        tables.extend(topology.accepted_rows.iter().cloned());
    }
    tables
}

/// Returns the replicas to compare: those that are `named`, or all of them if `named` is empty.
fn select_members(topology: &Topology, named: &[String]) -> Result<Vec<String>, SubcommandError> {
    let mut replicas: Vec<String> = topology
        .members
        .keys()
        .filter(|name| Some(*name) != topology.writer())
        .cloned()
        .collect();

    if named.is_empty() {
        if replicas.is_empty() {
            return Err(refused("the cluster has no replica to compare"));
        }
        return Ok(replicas);
    }

    if let Some(name) = named.iter().find(|name| !topology.members.contains_key(*name)) {
        let hint = format!("name any of {}", replicas.join(", "));
        return Err(usage(Message::new(format!("{name} is not a member")).with_hint(hint)));
    }

    replicas.retain(|name| named.contains(name));
    if replicas.is_empty() {
        let problem = Message::new("the primary is what the members are compared with");
        return Err(usage(problem.with_hint("name a replica")));
    }
    Ok(replicas)
}

/// Warns about each session on the source that has `sql_log_bin` off, and returns their ids.
async fn warn_of_unlogged_sessions(source: &mut Server, reporter: &dyn Reporter) -> Vec<u64> {
    let sessions = source.reader.unlogged_sessions().await.unwrap_or_default();

    for id in &sessions {
        let problem = format!(
            "session {id} on {} has sql_log_bin off, so this result may not last",
            source.name
        );
        let warning = Message::new(problem).with_hint("repeat 'verify' when it has ended");
        reporter.note(&warning.to_string());
    }
    sessions
}

/// Marks the comparison as incomplete if a session that had `sql_log_bin` off at the start has ended since. The agent
/// cannot tell when such a session last wrote.
async fn report_ended_sessions(comparison: &mut Comparison<'_>, unlogged_at_start: &[u64]) {
    if unlogged_at_start.is_empty() {
        return;
    }

    let unlogged_now = comparison.reader(SOURCE).unlogged_sessions().await.unwrap_or_default();
    let Some(ended) = unlogged_at_start.iter().find(|id| !unlogged_now.contains(id)) else {
        return;
    };

    let subject = Subject::everything(format!("the last writes of session {ended}"));
    let why =
        Message::new("it had sql_log_bin off, and has ended meanwhile").with_hint("run 'mysql-ha-agent verify' again");
    comparison.add_gap_on_all_members(&subject, &why);
}

/// Fails for a path that matched nothing on the source, unless the report or an earlier finding accounts for it.
///
/// A member may have, or have had, what the source lacks. The path may also lie in something that could not be read.
fn reject_unknown_paths(
    unmatched_paths: &[String],
    topology: &Topology,
    report: &Report,
) -> Result<(), SubcommandError> {
    for path in unmatched_paths {
        let mut recorded_names = topology.verification.values().flat_map(|record| record.variants.keys());
        let is_recorded = recorded_names.any(|name| path_of(name) == path);
        if is_recorded || report.mentions(path) {
            continue;
        }

        let message = Message::new(format!("{} has no schema or table {path} to compare", report.source))
            .with_hint("check the name; filtered schemas and system schemas are not compared");
        return Err(usage(message));
    }
    Ok(())
}

/// Keeps what the operator accepts from counting towards the report's verdict.
///
/// A difference moves to `report.accepted` if it is accepted now, or was in an earlier run. A gap can be accepted only
/// for this run. Such gaps are listed as excluded, and returned.
fn set_aside_accepted(report: &mut Report, topology: &Topology, options: &Options) -> Vec<Gap> {
    let names: Vec<String> = options.accept.iter().map(|name| unquoted(name)).collect();

    let is_accepted = |difference: &mut Difference| {
        let Some(name) = &difference.accept_as else {
            return false;
        };
        let is_accepted_now = names.contains(&unquoted(name));
        let was_accepted = verification::is_accepted(topology, &difference.member, &difference.record_name);
        is_accepted_now || (was_accepted && !options.reset_accepted)
    };
    report.accepted = report.differences.extract_if(.., is_accepted).collect();

    // A gap without a path stands for everything that an aborted run has left out.
    let is_named = |gap: &mut Gap| !gap.subject.path.is_empty() && names.contains(&unquoted(&gap.subject.path));
    let accepted_gaps: Vec<Gap> = report.not_compared.extract_if(.., is_named).collect();
    for Gap { member, subject, .. } in &accepted_gaps {
        report.exclude(format!(
            "{} on {member}, which could not be compared, by --accept",
            subject.object
        ));
    }
    accepted_gaps
}

/// Warns about each name in `--accept` that matches none of the accepted `differences` and `gaps`.
fn warn_of_unused_accept_names(names: &[String], differences: &[Difference], gaps: &[Gap], reporter: &dyn Reporter) {
    for name in names {
        let name = unquoted(name);
        let matches_difference = differences
            .iter()
            .any(|difference| difference.accept_as.as_ref() == Some(&name));
        let matches_gap = gaps.iter().any(|gap| gap.subject.path == name);

        if !matches_difference && !matches_gap {
            let warning = Message::new(format!("--accept {name} matches nothing"))
                .with_hint("check the name; differing rows need a repair, or --accept-rows");
            reporter.note(&warning.to_string());
        }
    }
}

/// Removes single quotes, so that `--accept` treats `'app'@'%'` and `app@%` alike.
fn unquoted(name: &str) -> String {
    name.replace('\'', "")
}

/// If another cluster is this one's standby, notes in the report that it was not compared.
fn exclude_standby(report: &mut Report, topology: &Topology) {
    if let Some(link) = &topology.link
        && !link.standby
        && link.remote.is_cluster()
    {
        let standby = Message::new(format!("the standby, {}", link.remote));
        report.exclude(standby.with_hint("run 'mysql-ha-agent verify' there"));
    }
}

/// Returns the problems that `topology` records about the members' data, from this run and earlier ones.
fn recorded_findings(topology: &Topology) -> Vec<Message> {
    let mut findings = Vec::new();
    for name in topology.members.keys() {
        if let Some(finding) = verification::finding(topology, name) {
            findings.push(finding.context(name));
        }
    }
    findings
}
