//! Compares the rows of one table, range by range, and narrows down each range that differs.

use std::hash::BuildHasher;
use std::time::Duration;

use tokio::time::Instant;

use super::report::Subject;
use super::servers::{Comparison, Failure, Outcome, SOURCE};
use crate::mysql::checksum::reader::{Key, Reader};
use crate::mysql::checksum::table::{Index, Range, Table};
use crate::mysql::connection::error::code;

/// How long the source should need for one range.
const RANGE_TIME: Duration = Duration::from_millis(100);

/// The fewest and the most rows in a range that is not being narrowed.
const RANGE_ROWS: (u64, u64) = (1000, 1_000_000);

/// A range of at most this many rows is compared row by row.
const FEW_ROWS: u64 = 500;

/// After this many differing ranges, the rest of a table is skipped on that member.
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
    /// A member for each range that differs on it.
    differing: Vec<usize>,
}

/// Compares a table on `members`. Returns whether it still exists. An error ends the whole comparison.
pub(super) async fn compare(
    comparison: &mut Comparison<'_>,
    (schema, name): (&str, &str),
    mut members: Vec<usize>,
    progress: &str,
) -> Result<bool, String> {
    let subject = &Subject::new(format!("table {schema}.{name}"), format!("{schema}.{name}"));
    let (tasks, range_rows, latency, differing) = (Vec::new(), RANGE_ROWS.0, Duration::ZERO, Vec::new());
    let mut scan =
        Scan { schema, name, subject, table: None, index: None, tasks, range_rows, next_end: None, latency, differing };
    comparison.report.tables += u64::from(!members.is_empty());
    loop {
        comparison.reporter.progress(&format!("{progress}: {schema}.{name}, {} rows so far", comparison.report.rows));
        let step = async |comparison: &mut Comparison<'_>, members: &[usize]| scan.step(comparison, members).await;
        if comparison.attempt(subject, &mut members, step).await? != Some(true) {
            return Ok(scan.table.is_some() || members.is_empty());
        }
        let is_enough = |member: &mut usize| scan.differing.iter().filter(|it| *it == member).count() >= MAX_RANGES;
        for member in members.extract_if(.., is_enough) {
            let what = format!("more rows may differ; the comparison stopped after {MAX_RANGES} ranges");
            comparison.add_difference(member, subject.clone(), what, &[]);
        }
    }
}

impl Scan<'_> {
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
            let step = if table.index.is_some() { Step::Advance } else { Step::List };
            self.tasks = vec![Task { step, range: Range::default(), suspects: None }];
            (self.index, self.next_end) = (Some(table.index.clone()), None);
        }
        let task = self.tasks.last().cloned().expect("a scan ends with its last task");
        let is_suspect = |member: &usize| task.suspects.as_ref().is_none_or(|suspects| suspects.contains(member));
        let members: Vec<usize> = members.iter().copied().filter(is_suspect).collect();
        let next = match task.step {
            _ if members.is_empty() => Vec::new(),
            Step::Advance => self.split(comparison, &table, task, (SOURCE, self.range_rows), &members).await?,
            Step::Split { server, rows } if server == SOURCE || members.contains(&server) => {
                self.split(comparison, &table, task, (server, rows), &members).await?
            }
            Step::Split { rows, .. } => vec![Task { step: Step::Summarize(rows * 2), ..task }],
            Step::Summarize(rows) => {
                self.summarize(comparison, &table, task, rows, &members).await?.into_iter().collect()
            }
            Step::List => self.list(comparison, &table, &task.range, &members).await.map(|()| Vec::new())?,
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
        table.map_err(|error| Failure::Mysql(SOURCE, error))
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
        let (reader, failed) = (&mut comparison.servers[server].reader, |error| Failure::Mysql(server, error));
        let (key, rows) = match self.next_end.take_if(|_| matches!(step, Step::Advance)) {
            Some((key, rows)) => (Some(key), rows),
            None => (table.key_at(reader, &range, rows).await.map_err(failed)?, rows),
        };
        let part = |step, after, to| Task { step, range: Range { after, to }, suspects: suspects.clone() };
        if key.is_none() {
            return Ok(vec![part(Step::Summarize(rows), range.after, range.to)]);
        }
        if key == range.after {
            for member in members {
                comparison.add_gap(*member, self.subject.clone(), "MySQL does not find a row by its key".to_owned());
            }
            return Ok(Vec::new());
        }
        let mut parts = match step {
            // The end is fixed now. Behind a lagging replica, the table could grow faster than it is read.
            Step::Advance if range.to.is_none() => {
                let rest = Range { after: key.clone(), to: None };
                let end = table.last_key(reader, &rest).await.map_err(failed)?.or(key.clone());
                vec![part(Step::Summarize(RANGE_ROWS.1), end.clone(), None), part(step, key.clone(), end)]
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
        let rest = self.tasks.iter().rev().nth(1).filter(|next| matches!(next.step, Step::Advance));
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
                return Ok(Some(Task { step: Step::Split { server, rows: expected / 2 }, ..task }));
            }
            results => results?,
        };
        self.next_end = self.next_end.take().or(next_end.map(|key| (key, rows)));
        if task.suspects.is_none() {
            comparison.report.rows += source.count;
            let factor = RANGE_TIME.div_duration_f64(took.saturating_sub(self.latency)).min(4.0);
            self.range_rows = ((expected as f64 * factor) as u64).clamp(RANGE_ROWS.0, RANGE_ROWS.1);
        }
        let counts =
            members.iter().zip(others).filter(|(_, (own, _))| own.digest.is_none() || own.digest != source.digest);
        let counts: Vec<(u64, usize)> = counts.map(|(member, (own, _))| (own.count, *member)).collect();
        let step = match counts.iter().max().map(|most| *most.max(&(source.count, SOURCE))) {
            None => return Ok(None),
            Some((..=FEW_ROWS, _)) => Step::List,
            Some((count, server)) => Step::Split { server, rows: count / 2 },
        };
        Ok(Some(Task { step, suspects: Some(counts.into_iter().map(|(_, member)| member).collect()), ..task }))
    }

    /// Compares each row of a range, and reports those that differ.
    async fn list(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        range: &Range,
        members: &[usize],
    ) -> Result<(), Failure> {
        let (_, outcomes) = comparison.converge(members, &table.rows(range), |_, _| true).await?;
        for (member, Outcome { mismatches, undecided }) in outcomes {
            if let Some(key) = undecided.first() {
                let rows =
                    table.index.as_ref().map_or("some rows".to_owned(), |_| format!("the row {}", table.describe(key)));
                let why = format!("{rows} kept changing, and never matched; hint: try again, or raise --timeout");
                comparison.add_gap(member, self.subject.clone(), why);
            }
            if mismatches.is_empty() {
                continue;
            }
            self.differing.push(member);
            if table.index.is_none() {
                let what = "rows differ; without a usable key, they cannot be named".to_owned();
                comparison.add_difference(member, self.subject.clone(), what, &mismatches);
                continue;
            }
            let missing = mismatches.iter().filter(|row| row.on_member.is_none()).count();
            let extra = mismatches.iter().filter(|row| row.on_source.is_none()).count();
            let what =
                format!("rows: {missing} missing, {extra} extra, {} changed", mismatches.len() - missing - extra);
            let difference = comparison.add_difference(member, self.subject.clone(), what, &mismatches);
            difference.range = Some(table.condition(range));
            difference.keys = mismatches.iter().take(EXAMPLES).map(|row| table.describe(&row.key)).collect();
        }
        Ok(())
    }
}
