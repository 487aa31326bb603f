//! Compares the rows of one table, range by range, and narrows down each range that differs.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::time::Duration;

use tokio::time::Instant;

use super::report::{Subject, part_name};
use super::servers::{Comparison, Failure, Outcome, SOURCE, row_kind};
use crate::mysql::checksum::reader::{Key, Reader};
use crate::mysql::checksum::table::{Index, Range, Table};
use crate::mysql::connection::error::code;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// How long the source should need for one range.
const RANGE_TIME: Duration = Duration::from_millis(100);

/// The fewest and the most rows in a range that is not being narrowed.
const RANGE_ROWS: (u64, u64) = (1000, 1_000_000);

/// A range of at most this many rows is compared row by row.
const FEW_ROWS: u64 = 500;

/// After this many differing ranges, only another kind of difference is still looked for on that member.
const MAX_RANGES: usize = 20;

/// How many keys of a differing range are shown.
const EXAMPLES: usize = 3;

/// What to do next with a range.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// Take the next range off the rest of the table.
    Advance,
    /// Compare one digest of about this many rows.
    Summarize(u64),
    /// Divide it after this many rows of that server.
    Split { server: usize, rows: u64 },
    /// Compare each row.
    List,
}

#[derive(Debug, Clone)]
struct Task {
    step: Step,
    range: Range,
    /// The members on which the range is in question. `None` until it has been compared.
    suspects: Option<Vec<usize>>,
}

struct Scan<'a> {
    schema: &'a str,
    name: &'a str,
    subject: &'a Subject,
    /// `None` while DDL may have changed it.
    table: Option<Table>,
    /// The index to which the ranges refer. `None` before the first step.
    index: Option<Option<Index>>,
    /// The next one is last.
    tasks: Vec<Task>,
    range_rows: u64,
    /// The end of the next range and its number of rows, if that is known already.
    next_end: Option<(Key, u64)>,
    /// The duration of a statement that does next to nothing.
    latency: Duration,
    /// The only member of this scan, if its definition of the table is not the source's.
    redefined: Option<usize>,
    /// By member, how many ranges differ and how.
    differing: BTreeMap<usize, (usize, Kind)>,
}

/// Compares a table on `members`. Returns whether it still exists. An error ends the whole comparison.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    (schema, name): (&str, &str),
    mut members: Vec<usize>,
    progress: &str,
) -> Result<bool, Message> {
    let subject = &Subject::new(format!("table {schema}.{name}"), format!("{schema}.{name}"));
    comparison.report.tables += u64::from(!members.is_empty());

    let step = async |it: &mut Comparison<'_>, members: &[usize]| readable(it, subject, (schema, name), members).await;
    let members = comparison
        .attempt(subject, &mut members, step)
        .await?
        .unwrap_or_default();
    let (redefined, others): (Vec<usize>, Vec<usize>) = members.into_iter().partition(|member| {
        let member = &comparison.servers[*member].name;
        let mut definitions = comparison
            .report
            .differences
            .iter()
            .filter(|it| it.kind == Kind::Definition);
        definitions.any(|it| it.member == *member && it.subject == *subject)
    });

    let mut exists = Scan::new(schema, name, subject, None)
        .run(comparison, others, progress)
        .await?;
    for member in redefined {
        exists &= Scan::new(schema, name, subject, Some(member))
            .run(comparison, vec![member], progress)
            .await?;
    }
    Ok(exists)
}

/// Returns the `members` on which the table can be compared by reading it. A MEMORY table that a server has not opened
/// since its start must stay so. It is empty, so it differs if the other side has rows.
async fn readable(
    comparison: &mut Comparison<'_>,
    subject: &Subject,
    (schema, name): (&str, &str),
    members: &[usize],
) -> Result<Vec<usize>, Failure> {
    let is_unopened = async |_, reader: &mut Reader| reader.is_unopened(schema, name).await;
    let (on_source, on_members) = comparison.round(members, is_unopened).await?;
    if !on_source && !on_members.contains(&true) {
        return Ok(members.to_vec());
    }

    // Rows that arrive meanwhile open the table on the other side, which the last round shows.
    let (source_has_rows, have_rows) = comparison
        .round(members, async |_, it| it.has_rows(schema, Some(name)).await)
        .await?;
    let (on_source, on_members) = comparison.round(members, is_unopened).await?;

    let mut readable = Vec::new();
    for (position, member) in members.iter().copied().enumerate() {
        let (kind, empty_on) = match (on_source, on_members[position]) {
            (false, false) => {
                readable.push(member);
                continue;
            }
            (false, true) if source_has_rows => (Kind::MissingRows, member),
            (true, false) if have_rows[position] => (Kind::ExtraRows, SOURCE),
            _ => continue,
        };
        let what = format!(
            "a restart has emptied this MEMORY table on {}",
            comparison.servers[empty_on].name
        );
        comparison.add_difference(member, subject.clone(), kind, what, &[]);
    }
    Ok(readable)
}

impl<'a> Scan<'a> {
    fn new(schema: &'a str, name: &'a str, subject: &'a Subject, redefined: Option<usize>) -> Self {
        Self {
            schema,
            name,
            subject,
            table: None,
            index: None,
            tasks: Vec::new(),
            range_rows: RANGE_ROWS.0,
            next_end: None,
            latency: Duration::ZERO,
            redefined,
            differing: BTreeMap::new(),
        }
    }

    /// Returns whether the table still exists.
    async fn run(
        mut self,
        comparison: &mut Comparison<'_>,
        mut members: Vec<usize>,
        progress: &str,
    ) -> Result<bool, Message> {
        let subject = self.subject;
        loop {
            let rows = comparison.report.rows;
            comparison
                .reporter
                .progress(&format!("{progress}: {}, {rows} rows so far", subject.path));
            let step = async |comparison: &mut Comparison<'_>, members: &[usize]| self.step(comparison, members).await;
            if comparison.attempt(subject, &mut members, step).await? != Some(true) {
                return Ok(self.table.is_some() || members.is_empty());
            }
            members.retain(|member| self.is_wanted(*member, Kind::ChangedRows));
        }
    }

    /// Returns whether one more difference of this kind is worth finding. However many rows a member lacks, a clone must
    /// know whether it also has one of its own.
    fn is_wanted(&self, member: usize, kind: Kind) -> bool {
        self.differing
            .get(&member)
            .is_none_or(|(ranges, known)| *ranges < MAX_RANGES || known.and(kind) != *known)
    }

    /// Runs the next task, which stays in place if it fails. Returns whether there is another.
    async fn step(&mut self, comparison: &mut Comparison<'_>, members: &[usize]) -> Result<bool, Failure> {
        let is_advancing = self.tasks.last().is_none_or(|task| matches!(task.step, Step::Advance));
        let table = match self.table.take().filter(|_| !is_advancing) {
            Some(table) => table,
            None => match self.read_table(comparison).await? {
                Some(table) => table,
                None => return Ok(false),
            },
        };
        if self.index.as_ref() != Some(&table.index) {
            let step = if table.index.is_some() {
                Step::Advance
            } else {
                Step::List
            };
            self.tasks = vec![Task {
                step,
                range: Range::default(),
                suspects: None,
            }];
            (self.index, self.next_end) = (Some(table.index.clone()), None);
        }
        let task = self.tasks.last().cloned().expect("a scan ends with its last task");
        let is_suspect = |member: &usize| task.suspects.as_ref().is_none_or(|suspects| suspects.contains(member));
        let members: Vec<usize> = members.iter().copied().filter(is_suspect).collect();
        let next = match task.step {
            _ if members.is_empty() => Vec::new(),
            Step::Advance => {
                self.split(comparison, &table, task, (SOURCE, self.range_rows), &members)
                    .await?
            }
            Step::Split { server, rows } if server == SOURCE || members.contains(&server) => {
                self.split(comparison, &table, task, (server, rows), &members).await?
            }
            Step::Split { rows, .. } => vec![Task {
                step: Step::Summarize(rows * 2),
                ..task
            }],
            Step::Summarize(rows) => self
                .summarize(comparison, &table, task, rows, &members)
                .await?
                .into_iter()
                .collect(),
            Step::List => self
                .list(comparison, &table, &task.range, &members)
                .await
                .map(|()| Vec::new())?,
        };
        self.tasks.pop();
        self.tasks.extend(next);
        self.table = Some(table);
        Ok(!self.tasks.is_empty())
    }

    async fn read_table(&mut self, comparison: &mut Comparison<'_>) -> Result<Option<Table>, Failure> {
        let (token, started) = (format!("{:016x}", comparison.secret.hash_one("token")), Instant::now());
        let table = Table::read(&mut comparison.servers[SOURCE].reader, self.schema, self.name, &token).await;
        self.latency = started.elapsed() / 2;
        let Some(mut table) = table.map_err(|error| Failure::Mysql(SOURCE, error))? else {
            return Ok(None);
        };
        let Some(member) = self.redefined else {
            return Ok(Some(table));
        };

        let own = Table::read(&mut comparison.servers[member].reader, self.schema, self.name, &token).await;
        let Some(own) = own.map_err(|error| Failure::Mysql(member, error))? else {
            return Ok(None);
        };
        if self.index.is_none() {
            self.report_columns(comparison, member, &table, &own);
        }
        table.restrict_to(&own);
        Ok(Some(table))
    }

    /// Reports the columns that only one side has. Their values are data too.
    fn report_columns(&self, comparison: &mut Comparison<'_>, member: usize, source: &Table, own: &Table) {
        for (kind, which, columns) in [
            (Kind::MissingRows, "missing", source.columns_beyond(own)),
            (Kind::ExtraRows, "extra", own.columns_beyond(source)),
        ] {
            for column in columns {
                let what = format!("{which} column {column}");
                let difference = comparison.add_difference(member, self.subject.clone(), kind, what, &[]);
                difference.accept_as = Some(format!("{}.{}", self.subject.path, column.trim_matches('`')));
                difference.record_name = part_name(&self.subject.path, &format!("column {column}"));
            }
        }
    }

    /// Divides a task's range after `rows` rows of `server`. Returns the tasks for its parts, the first one last.
    async fn split(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        Task { step, range, suspects }: Task,
        (server, rows): (usize, u64),
        members: &[usize],
    ) -> Result<Vec<Task>, Failure> {
        let (reader, failed) = (&mut comparison.servers[server].reader, |error| {
            Failure::Mysql(server, error)
        });
        let (key, rows) = match self.next_end.take_if(|_| matches!(step, Step::Advance)) {
            Some((key, rows)) => (Some(key), rows),
            None => (table.key_at(reader, &range, rows).await.map_err(failed)?, rows),
        };
        let part = |step, after, to| Task {
            step,
            range: Range { after, to },
            suspects: suspects.clone(),
        };
        if key.is_none() {
            return Ok(vec![part(Step::Summarize(rows), range.after, range.to)]);
        }
        if key == range.after {
            for member in members {
                comparison.add_gap(
                    *member,
                    self.subject.clone(),
                    "MySQL does not find a row by its key".into(),
                );
            }
            return Ok(Vec::new());
        }
        let mut parts = match step {
            // The end is fixed now. Behind a lagging replica, the table could grow faster than it is read.
            Step::Advance if range.to.is_none() => {
                let rest = Range {
                    after: key.clone(),
                    to: None,
                };
                let end = table.last_key(reader, &rest).await.map_err(failed)?.or(key.clone());
                vec![
                    part(Step::Summarize(RANGE_ROWS.1), end.clone(), None),
                    part(step, key.clone(), end),
                ]
            }
            Step::Advance => vec![part(step, key.clone(), range.to)],
            _ => vec![part(Step::Summarize(rows), key.clone(), range.to)],
        };
        parts.push(part(Step::Summarize(rows), range.after, key));
        Ok(parts)
    }

    /// Compares the digests of a range. Returns the task that narrows it, unless they are equal.
    async fn summarize(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        task: Task,
        expected: u64,
        members: &[usize],
    ) -> Result<Option<Task>, Failure> {
        let sql = table.summary(&task.range);
        let rest = self
            .tasks
            .iter()
            .rev()
            .nth(1)
            .filter(|next| matches!(next.step, Step::Advance));
        let (rest, rows) = (rest.filter(|_| self.next_end.is_none()), self.range_rows);
        let read = async |server, reader: &mut Reader| {
            let started = Instant::now();
            let (summary, took) = (reader.summary(&sql).await?, started.elapsed());
            // The source has this range in memory already. It looks for the next one while the others read their disks.
            match rest.filter(|_| server == SOURCE) {
                Some(rest) => Ok((summary, (took, table.key_at(reader, &rest.range, rows).await?))),
                None => Ok((summary, (took, None))),
            }
        };
        let ((source, (took, next_end)), others) = match comparison.round(members, read).await {
            Err(Failure::Mysql(server, error)) if error.code() == Some(code::QUERY_TIMEOUT) && expected > 1 => {
                self.range_rows = RANGE_ROWS.0;
                return Ok(Some(Task {
                    step: Step::Split {
                        server,
                        rows: expected / 2,
                    },
                    ..task
                }));
            }
            results => results?,
        };
        self.next_end = self.next_end.take().or(next_end.map(|key| (key, rows)));
        if task.suspects.is_none() {
            comparison.report.rows += source.count;
            let factor = RANGE_TIME.div_duration_f64(took.saturating_sub(self.latency)).min(4.0);
            self.range_rows = ((expected as f64 * factor) as u64).clamp(RANGE_ROWS.0, RANGE_ROWS.1);
        }
        let counts = members
            .iter()
            .zip(others)
            .filter(|(_, (own, _))| own.digest.is_none() || own.digest != source.digest);
        let mut counts: Vec<(u64, usize)> = counts.map(|(member, (own, _))| (own.count, *member)).collect();
        counts.retain(|(count, member)| match (source.count, count) {
            (_, 0) => self.is_wanted(*member, Kind::MissingRows),
            (0, _) => self.is_wanted(*member, Kind::ExtraRows),
            _ => true,
        });
        let step = match counts.iter().max().map(|most| *most.max(&(source.count, SOURCE))) {
            None => return Ok(None),
            Some((..=FEW_ROWS, _)) => Step::List,
            Some((count, server)) => Step::Split {
                server,
                rows: count / 2,
            },
        };
        Ok(Some(Task {
            step,
            suspects: Some(counts.into_iter().map(|(_, member)| member).collect()),
            ..task
        }))
    }

    /// Compares each row of a range, and reports those that differ.
    async fn list(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        range: &Range,
        members: &[usize],
    ) -> Result<(), Failure> {
        let is_wanted = |member, _: &Key, kind| self.is_wanted(member, kind);
        let (_, outcomes) = comparison.converge(members, &table.rows(range), is_wanted).await?;
        for (member, Outcome { mismatches, undecided }) in outcomes {
            if let Some(key) = undecided.first() {
                let rows = table
                    .index
                    .as_ref()
                    .map_or("some rows".to_owned(), |_| format!("the row {}", table.describe(key)));
                let why = Message::new(format!("{rows} kept changing, and never matched"))
                    .with_hint("try again, or raise --timeout");
                comparison.add_gap(member, self.subject.clone(), why);
            }
            let kinds = mismatches.iter().map(|row| row_kind(row.on_source, row.on_member));
            let Some(kind) = kinds.reduce(Kind::and) else { continue };
            if table.index.is_none() {
                let what = "rows differ; without a usable key, they cannot be named".to_owned();
                comparison.add_difference(member, self.subject.clone(), kind, what, &mismatches);
                continue;
            }
            let missing = mismatches.iter().filter(|row| row.on_member.is_none()).count();
            let extra = mismatches.iter().filter(|row| row.on_source.is_none()).count();
            let what = format!(
                "rows: {missing} missing, {extra} extra, {} changed",
                mismatches.len() - missing - extra
            );
            let difference = comparison.add_difference(member, self.subject.clone(), kind, what, &mismatches);
            difference.range = Some(table.condition(range));
            difference.keys = mismatches
                .iter()
                .take(EXAMPLES)
                .map(|row| table.describe(&row.key))
                .collect();

            let (ranges, known) = self.differing.entry(member).or_insert((0, kind));
            *ranges += 1;
            *known = known.and(kind);
            if *ranges >= MAX_RANGES {
                let what = format!("more rows may differ; the list ends after {MAX_RANGES} ranges");
                comparison.add_difference(member, self.subject.clone(), *known, what, &[]);
            }
        }
        Ok(())
    }
}
