//! The comparison that the primary's agent starts as a child process
//! (`docs/internals/verify.md#the-automatic-comparison`).

use std::collections::BTreeSet;
use std::hash::RandomState;
use std::time::Duration;

use super::checkpoint::{Checkpoints, Next};
use super::connect;
use super::objects::{self, ListedTable, Scope};
use super::pace::Pace;
use super::record::server_uuid;
use super::report::{Report, path_contains, path_of};
use super::roles::Roles;
use super::servers::Comparison;
use super::walk::{self, Walk};
use crate::config::Config;
use crate::mysql::checksum::catalog;
use crate::operations::Reporter;
use crate::os::clock;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Pass, Topology};
use mysql_ha_core::verification::schedule::{self, Due, Work};
use mysql_ha_core::verification::{MAX_OBJECTS, conflicts, unverified};

/// How long to wait for a replica that makes no progress, a locked table, or a row that keeps changing.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Does the comparison that is due, if any, and records its results as it goes.
///
/// # Errors
/// Something could not be compared. The message is published, so it contains no keys of rows.
pub(crate) async fn run(config: &Config, reporter: &dyn Reporter) -> Result<(), Message> {
    let began = clock::wall();
    let (mut roles, source) = Roles::read(config).await.map_err(|error| error.full_message())?;
    let Some(due) = schedule::due(&roles.tree.now(), &clock::wall_before(config.verify.interval)) else {
        return Ok(());
    };

    let mut report = Report {
        members: due.members.clone(),
        ..Report::default()
    };
    let servers = connect::open_servers(config, &roles, &source, &mut report).await;
    let servers = servers.map_err(|error| error.full_message())?;
    if servers.iter().all(|server| !due.needed.contains(&server.name)) {
        return describe_gaps(&report);
    }

    let scope = connect::scope(config, &roles);
    let pass = match due.work {
        Work::NewPass => Some(schedule::new_pass(&roles.topology, &due.members, began.clone())),
        Work::RestOfPass => rest_of_pass(&roles.topology, &due.members),
        Work::Recheck => None,
    };
    let mut comparison = Comparison {
        servers,
        roles: &mut roles,
        report: &mut report,
        reporter,
        timeout: TIMEOUT,
        pace: Pace::background(),
        activity: String::new(),
        secret: RandomState::new(),
    };

    let tables = objects::compare(&mut comparison, &scope).await?.tables;
    let run = Run {
        checkpoints: Checkpoints::new(&comparison, &tables, pass, began),
        walk: Walk::default(),
        comparison,
    };
    run.compare_rows(&due, &tables, &scope).await?;
    describe_gaps(&report)
}

/// Returns the stored pass, without the servers that cannot take part any more.
fn rest_of_pass(topology: &Topology, members: &[String]) -> Option<Pass> {
    let names = members.iter().chain(topology.writer());
    let uuids: Vec<&str> = names.filter_map(|name| server_uuid(topology, name)).collect();

    let mut pass = topology.comparison.clone()?;
    pass.servers.retain(|uuid, _| uuids.contains(&uuid.as_str()));
    Some(pass)
}

/// Fails if something could not be compared.
fn describe_gaps(report: &Report) -> Result<(), Message> {
    let Some(gap) = report.not_compared.first() else {
        return Ok(());
    };

    let problem = format!("{} could not be compared on {}", gap.subject.object, gap.member);
    Err(Message::new(problem).with_hint("run 'mysql-ha-agent verify' to see why"))
}

/// The comparison of the rows.
struct Run<'a> {
    comparison: Comparison<'a>,
    checkpoints: Checkpoints,
    walk: Walk,
}

impl Run<'_> {
    /// Compares the suspected `tables`, and then those that the pass has left.
    async fn compare_rows(mut self, due: &Due, tables: &[ListedTable], scope: &Scope) -> Result<(), Message> {
        if self.checkpoints.write_if_due(&self.comparison).await? == Next::Stop {
            return Ok(());
        }

        let suspected = self.suspected(due, tables).await?;
        for position in 0..suspected.len() {
            let progress = format!("suspected table {} of {}", position + 1, suspected.len());
            self.compare_first(&suspected[position..], &progress).await?;
            if self.checkpoints.write_if_due(&self.comparison).await? == Next::Stop {
                return Ok(());
            }
        }

        if let Some(pass) = &mut self.checkpoints.pass {
            // The earlier gaps were among the suspected tables. The checkpoint adds those of this run.
            pass.servers.values_mut().for_each(BTreeSet::clear);

            if !pass.has_read_all && self.finish_pass(tables, scope).await? == Next::Stop {
                return Ok(());
            }
        }
        self.checkpoints.write(&self.comparison).await.map(drop)
    }

    async fn compare_first(&mut self, tables: &[&ListedTable], progress: &str) -> Result<(), Message> {
        self.walk.compare_first(&mut self.comparison, tables, progress).await?;
        self.checkpoints.add(tables[0]);
        Ok(())
    }

    /// Returns the tables to compare first: those with a conflict, a known difference or a gap. After an unlogged
    /// session, the newest tables count too, because a dump creates its tables anew.
    async fn suspected<'t>(&mut self, due: &Due, tables: &'t [ListedTable]) -> Result<Vec<&'t ListedTable>, Message> {
        let topology = &self.comparison.roles.topology;

        let mut paths = BTreeSet::new();
        for name in due.members.iter().chain(&topology.primary) {
            let conflict = conflicts::of(topology, name);
            paths.extend(conflict.into_iter().flat_map(|conflict| conflict.tables.clone()));

            let objects = schedule::in_question(topology, name);
            paths.extend(objects.iter().map(|object| path_of(object).to_owned()));
        }
        if let Some(pass) = &self.checkpoints.pass {
            paths.extend(pass.servers.values().flatten().cloned());
        }

        let is_unverified = due
            .needed
            .iter()
            .any(|name| unverified::reason(topology, name).is_some());
        if is_unverified && due.work == Work::NewPass {
            let newest = walk::list_tables(&mut self.comparison, &catalog::newest_tables(MAX_OBJECTS)).await?;
            paths.extend(newest.iter().map(ToString::to_string));
        }

        let is_suspected = |table: &&ListedTable| {
            let path = table.name.to_string();
            paths.iter().any(|suspected| path_contains(suspected, &path))
        };
        Ok(tables.iter().filter(is_suspected).collect())
    }

    /// Compares the `tables` that the pass has not read yet.
    async fn finish_pass(&mut self, tables: &[ListedTable], scope: &Scope) -> Result<Next, Message> {
        let paths: Vec<String> = tables.iter().map(|table| table.name.to_string()).collect();
        let order = unread(self.pass(), &paths);
        let rest: Vec<&ListedTable> = order.iter().map(|&position| &tables[position]).collect();

        let unread: BTreeSet<usize> = order.iter().copied().collect();
        for (position, table) in tables.iter().enumerate() {
            if !unread.contains(&position) {
                self.walk.visited.insert(table.name.clone());
            }
        }

        for (step, &position) in order.iter().enumerate() {
            let progress = format!("table {} of {}", self.pass().done + 1, tables.len());
            self.compare_first(&rest[step..], &progress).await?;
            advance(self.pass(), &paths[position]);

            if self.checkpoints.write_if_due(&self.comparison).await? == Next::Stop {
                return Ok(Next::Stop);
            }
        }

        self.walk.compare_new_tables(&mut self.comparison, scope).await?;
        self.pass().has_read_all = true;
        Ok(Next::Continue)
    }

    fn pass(&mut self) -> &mut Pass {
        self.checkpoints.pass.as_mut().expect("only a recheck has no pass")
    }
}

/// Returns the positions in `paths`, which are sorted, of the tables that `pass` has yet to read, in their order. If the
/// tables that it has read are no longer the same, it has to read all of them.
fn unread(pass: &mut Pass, paths: &[String]) -> Vec<usize> {
    let next = paths.partition_point(|path| *path <= pass.last);
    let mut order: Vec<usize> = (next..paths.len()).chain(0..next).collect();

    let unread = paths.len().saturating_sub(pass.done);
    let mut replayed = Pass::default();
    for &position in &order[unread..] {
        advance(&mut replayed, &paths[position]);
    }

    if replayed.done == pass.done && replayed.checksum == pass.checksum {
        order.truncate(unread);
    } else {
        pass.done = 0;
        pass.checksum = 0;
    }
    order
}

/// Notes that `pass` has read the table at `path`.
fn advance(pass: &mut Pass, path: &str) {
    let mut hasher = crc32fast::Hasher::new_with_initial(pass.checksum);
    hasher.update(path.as_bytes());

    pass.checksum = hasher.finalize();
    pass.done += 1;
    path.clone_into(&mut pass.last);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest(pass: &mut Pass, tables: &str) -> String {
        let paths: Vec<String> = tables.chars().map(String::from).collect();
        unread(pass, &paths).iter().map(|&at| paths[at].as_str()).collect()
    }

    fn after(tables: &str) -> Pass {
        let mut pass = Pass::default();
        tables.chars().for_each(|table| advance(&mut pass, &table.to_string()));
        pass
    }

    #[test]
    fn a_pass_continues_after_its_last_table_and_wraps_around() {
        assert_eq!(rest(&mut Pass::default(), "abcd"), "abcd");
        assert_eq!(rest(&mut after("ab"), "abcd"), "cd");
        assert_eq!(rest(&mut after("c"), "abcd"), "dab");
        assert_eq!(rest(&mut after("cda"), "abcd"), "b");
        assert_eq!(rest(&mut after("abcd"), "abcd"), "");
        assert_eq!(rest(&mut after("ab"), "abdz"), "dz", "the unread tables may change");
    }

    #[test]
    fn no_table_is_skipped_if_the_read_ones_have_changed() {
        // The unread table d was renamed to b.
        let mut pass = after("ac");
        assert_eq!(rest(&mut pass, "abce"), "eabc");
        assert_eq!((pass.done, pass.checksum), (0, 0));

        assert_eq!(rest(&mut after("abc"), "b"), "b");
        assert_eq!(rest(&mut after("abc"), ""), "");
    }
}
