//! Compares the rows of one table, range by range, and narrows down each range that differs.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::report::{Subject, part_name};
use super::servers::{Comparison, Failure, Round, SOURCE};
use super::suspects::{Mismatch, row_kind};
use super::{keyless, snapshots};
use crate::mysql::checksum::range_size::{MAX_ROWS, RangeSize};
use crate::mysql::checksum::reader::{Key, Reader, Summary};
use crate::mysql::checksum::table::{Index, Range, Table};
use crate::mysql::connection::error::code;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::verification::Kind;

/// A differing range of at most this many rows is compared row by row.
const FEW_ROWS: u64 = 500;

/// After this many differing ranges on a member, the scan looks only for other kinds of difference there.
const MAX_RANGES: usize = 20;

/// How many keys of a differing range are shown.
const EXAMPLES: usize = 3;

/// What to do next with a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The range is the unread rest of the table. Split the next range off it.
    Advance,
    /// Compare one digest of the whole range.
    Summarize { expected_rows: u64 },
    /// Divide the range after the first `rows` rows that `server` has in it.
    Split { server: usize, rows: u64 },
    /// Compare a digest of each row.
    CompareRows,
}

/// A range of the table that still needs work.
#[derive(Debug, Clone)]
struct Task {
    step: Step,
    range: Range,
    /// The members on which the range may differ. `None` until it has been compared, which stands for all members.
    suspects: Option<Vec<usize>>,
}

impl Task {
    fn with_step(self, step: Step) -> Self {
        Self { step, ..self }
    }

    /// Returns a task with the same suspects, for the keys above `after` up to and including `to`.
    fn part(&self, step: Step, after: Option<Key>, to: Option<Key>) -> Self {
        Self {
            step,
            range: Range { after, to },
            suspects: self.suspects.clone(),
        }
    }

    fn concerns(&self, member: usize) -> bool {
        self.suspects.as_ref().is_none_or(|suspects| suspects.contains(&member))
    }
}

/// Where to divide a range.
struct Boundary {
    /// The key of the last row in the first part. `None` if the range has fewer than `rows` rows.
    key: Option<Key>,
    /// The number of rows in the first part.
    rows: u64,
}

impl Boundary {
    /// Looks up the boundary after the first `rows` rows that `server` has in `range`.
    async fn find(
        comparison: &mut Comparison<'_>,
        server: usize,
        table: &Table,
        range: &Range,
        rows: u64,
    ) -> Result<Self, Failure> {
        match table.key_at(comparison.reader(server), range, rows).await {
            Ok(key) => Ok(Self { key, rows }),
            Err(error) => Err(Failure::Mysql(server, error)),
        }
    }
}

/// One server's result for [`Step::Summarize`].
struct RangeReading {
    summary: Summary,
    /// How long the server needed for the summary.
    elapsed: Duration,
    /// The last key of the next range, if the source has looked it up in advance.
    next_range_end: Option<Key>,
}

/// The ranges that have been found to differ on one member.
struct DifferingRanges {
    count: usize,
    /// How they differ, taken together.
    kind: Kind,
}

/// One pass through the rows of a table.
pub(super) struct Scan<'a> {
    name: &'a TableName,
    /// The only member of this scan, if its definition of the table is not the source's.
    redefined_member: Option<usize>,
    /// The table's definition. `None` if the table has disappeared, or DDL may have changed it.
    table: Option<Table>,
    /// Whether the first task has been created.
    has_started: bool,
    /// The index to which the tasks' ranges refer. `None` for a table without a usable key.
    index: Option<Index>,
    /// The remaining work, as a stack: the next task is last.
    tasks: Vec<Task>,
    range_size: RangeSize,
    /// The end of the next range, if the source has looked it up in advance.
    next_boundary: Option<Boundary>,
    /// The duration of a trivial statement on the source.
    latency: Duration,
    /// The differences so far, by member.
    differing: BTreeMap<usize, DifferingRanges>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(name: &'a TableName, redefined_member: Option<usize>) -> Self {
        Self {
            name,
            redefined_member,
            table: None,
            has_started: false,
            index: None,
            tasks: Vec::new(),
            range_size: RangeSize::default(),
            next_boundary: None,
            latency: Duration::ZERO,
            differing: BTreeMap::new(),
        }
    }

    /// Runs tasks until no task or no member is left. Returns false if the table has disappeared before that.
    pub(super) async fn run(
        mut self,
        comparison: &mut Comparison<'_>,
        mut members: Vec<usize>,
        progress: &str,
    ) -> Result<bool, Message> {
        let subject = Subject::table(self.name);

        loop {
            let rows = comparison.report.rows;
            comparison.begin(format!("{progress}: {}, {rows} rows so far", subject.path));

            let step = async |comparison: &mut Comparison<'_>, members: &[usize]| self.step(comparison, members).await;
            let Some(has_more_work) = comparison.attempt(&subject, &mut members, step).await? else {
                // No member is left.
                return Ok(true);
            };
            if !has_more_work {
                return Ok(self.table.is_some());
            }

            // Once even changed rows would tell nothing new about a member, no difference would.
            members.retain(|&member| self.is_worth_finding(member, Kind::ChangedRows));
        }
    }

    /// Returns whether to look for one more difference of this kind on `member`.
    ///
    /// After [`MAX_RANGES`], only a new kind matters. However many rows a member lacks, we must know before a clone
    /// whether it also has a row that the source lacks.
    fn is_worth_finding(&self, member: usize, kind: Kind) -> bool {
        let Some(found) = self.differing.get(&member) else {
            return true;
        };

        let is_new_kind = found.kind.and(kind) != found.kind;
        found.count < MAX_RANGES || is_new_kind
    }

    /// Runs the next task, which stays on the stack if it fails. Returns false if that was the last task, or the table
    /// has disappeared.
    async fn step(&mut self, comparison: &mut Comparison<'_>, members: &[usize]) -> Result<bool, Failure> {
        // DDL may change the table, so its definition is read again before each new range. The same happens after a
        // failure, because `self.table` is put back only on success.
        let starts_new_range = self.tasks.last().is_none_or(|task| task.step == Step::Advance);
        let mut table = self.table.take();
        if table.is_none() || starts_new_range {
            table = self.read_definition(comparison).await?;
        }
        let Some(table) = table else {
            return Ok(false);
        };

        if !self.has_started || self.index != table.index {
            self.start_over(&table, comparison.pace.statement_time);
        }

        let task = self.tasks.last().cloned().expect("a scan ends with its last task");
        let follow_ups = self.run_task(comparison, &table, task, members).await?;

        self.tasks.pop();
        self.tasks.extend(follow_ups.into_iter().rev());
        self.table = Some(table);
        Ok(!self.tasks.is_empty())
    }

    /// Replaces all tasks with one for the whole table. Each of its ranges should take `range_time`.
    fn start_over(&mut self, table: &Table, range_time: Duration) {
        // Without an index, the table cannot be divided into ranges.
        let step = if table.index.is_some() {
            Step::Advance
        } else {
            Step::CompareRows
        };

        self.tasks = vec![Task {
            step,
            range: Range::default(),
            suspects: None,
        }];
        self.has_started = true;
        self.index = table.index.clone();
        self.range_size = RangeSize::new(table, range_time);
        self.next_boundary = None;
    }

    /// Reads the source's definition of the table, restricted to what the `redefined_member` has too, if there is one.
    /// Returns `None` if the table has disappeared on either of them.
    async fn read_definition(&mut self, comparison: &mut Comparison<'_>) -> Result<Option<Table>, Failure> {
        let token = comparison.token();

        let started = Instant::now();
        let on_source = Table::read(comparison.reader(SOURCE), self.name, &token).await;
        // Reading a definition takes two statements.
        self.latency = started.elapsed() / 2;
        let Some(mut on_source) = on_source.map_err(|error| Failure::Mysql(SOURCE, error))? else {
            return Ok(None);
        };

        if let Some(member) = self.redefined_member {
            let on_member = Table::read(comparison.reader(member), self.name, &token).await;
            let Some(on_member) = on_member.map_err(|error| Failure::Mysql(member, error))? else {
                return Ok(None);
            };

            if !self.has_started {
                self.report_columns(comparison, member, &on_source, &on_member);
            }
            on_source.restrict_to(&on_member);
        }
        Ok(Some(on_source))
    }

    /// Reports the columns that only one side has. Their values are data too, so they count as missing or extra rows.
    fn report_columns(&self, comparison: &mut Comparison<'_>, member: usize, on_source: &Table, on_member: &Table) {
        let path = self.name.to_string();

        for (kind, adjective, columns) in [
            (Kind::MissingRows, "missing", on_source.columns_beyond(on_member)),
            (Kind::ExtraRows, "extra", on_member.columns_beyond(on_source)),
        ] {
            for column in columns {
                let what = format!("{adjective} column {column}");
                let difference = comparison.add_difference(member, Subject::table(self.name), kind, what, &[]);
                difference.accept_as = Some(format!("{path}.{}", column.trim_matches('`')));
                difference.record_name = part_name(&path, &format!("column {column}"));
            }
        }
    }

    /// Runs `task` on those of `members` that it concerns. Returns the tasks that replace it, in key order.
    async fn run_task(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        task: Task,
        members: &[usize],
    ) -> Result<Vec<Task>, Failure> {
        let mut members = members.to_vec();
        members.retain(|&member| task.concerns(member));
        if members.is_empty() {
            return Ok(Vec::new());
        }

        match task.step {
            Step::Advance => {
                let boundary = match self.next_boundary.take() {
                    Some(boundary) => boundary,
                    None => Boundary::find(comparison, SOURCE, table, &task.range, self.range_size.rows).await?,
                };
                self.split(comparison, table, task, boundary, &members).await
            }
            Step::Split { server, rows } => {
                let has_dropped_out = server != SOURCE && !members.contains(&server);
                if has_dropped_out {
                    // Compare both halves together again, on the remaining members.
                    let expected_rows = rows * 2;
                    return Ok(vec![task.with_step(Step::Summarize { expected_rows })]);
                }

                let boundary = Boundary::find(comparison, server, table, &task.range, rows).await?;
                self.split(comparison, table, task, boundary, &members).await
            }
            Step::Summarize { expected_rows } => {
                let narrowing = self.summarize(comparison, table, task, expected_rows, &members).await?;
                Ok(narrowing.into_iter().collect())
            }
            Step::CompareRows if table.index.is_none() => {
                keyless::compare(comparison, &Subject::table(self.name), table, &members).await?;
                Ok(Vec::new())
            }
            Step::CompareRows => {
                self.compare_rows(comparison, table, &task.range, &members).await?;
                Ok(Vec::new())
            }
        }
    }

    /// Divides a task's range at `boundary`. Returns the tasks for its parts, in key order.
    async fn split(
        &self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        task: Task,
        boundary: Boundary,
        members: &[usize],
    ) -> Result<Vec<Task>, Failure> {
        let Boundary { key, rows } = boundary;
        let summarize = Step::Summarize { expected_rows: rows };

        // The range has too few rows to be divided.
        if key.is_none() {
            return Ok(vec![task.with_step(summarize)]);
        }

        // The second part would be the whole range again, so the scan would never end.
        if key == task.range.after {
            for &member in members {
                let why = Message::new("MySQL does not find a row by its key");
                comparison.add_gap(member, Subject::table(self.name), why);
            }
            return Ok(Vec::new());
        }

        let is_advancing = task.step == Step::Advance;
        let step_for_rest = if is_advancing { Step::Advance } else { summarize };
        let first = task.part(summarize, task.range.after.clone(), key.clone());
        let mut rest = task.part(step_for_rest, key.clone(), task.range.to.clone());

        // Behind a lagging replica, the table could grow faster than it is read. So the scan advances only up to the
        // key that is last now, and compares all later rows as one range.
        if is_advancing && rest.range.to.is_none() {
            let last_key = table
                .last_key(comparison.reader(SOURCE), &rest.range)
                .await
                .map_err(|error| Failure::Mysql(SOURCE, error))?;
            rest.range.to = last_key.or(key);

            let expected_rows = MAX_ROWS;
            let later_rows = task.part(Step::Summarize { expected_rows }, rest.range.to.clone(), None);
            return Ok(vec![first, rest, later_rows]);
        }

        Ok(vec![first, rest])
    }

    /// Compares one digest of a task's range. Returns the task that narrows the range down, or `None` if it is done.
    async fn summarize(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        task: Task,
        expected_rows: u64,
        members: &[usize],
    ) -> Result<Option<Task>, Failure> {
        let summaries = match self.read_summaries(comparison, table, &task.range, members).await {
            Ok(summaries) => summaries,
            // The range is too large for one statement. Halve it, and go on with small ranges.
            Err(Failure::Mysql(server, error)) if error.code() == Some(code::QUERY_TIMEOUT) && expected_rows > 1 => {
                self.range_size.reset();
                let rows = expected_rows / 2;
                return Ok(Some(task.with_step(Step::Split { server, rows })));
            }
            Err(failure) => return Err(failure),
        };

        if let Some(key) = summaries.on_source.next_range_end.clone() {
            self.next_boundary = Some(Boundary {
                key: Some(key),
                rows: self.range_size.rows,
            });
        }

        let is_first_comparison = task.suspects.is_none();
        if is_first_comparison {
            comparison.report.rows += summaries.on_source.summary.count;
            self.range_size
                .adjust(expected_rows, summaries.on_source.elapsed, self.latency);
        }

        Ok(self.narrowing_task(task.range, &summaries))
    }

    /// Runs a round in which each server counts and hashes its rows in `range`.
    async fn read_summaries(
        &self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        range: &Range,
        members: &[usize],
    ) -> Result<Round<RangeReading>, Failure> {
        let sql = table.summary(range);
        let read = async |server, reader: &mut Reader| {
            let started = Instant::now();
            let summary = reader.summary(&sql).await?;
            let elapsed = started.elapsed();

            // The source has this range in memory already. It looks for the next one while the others read their disks.
            let mut next_range_end = None;
            if server == SOURCE
                && self.next_boundary.is_none()
                && let Some(rest) = self.upcoming_advance()
            {
                next_range_end = table.key_at(reader, &rest.range, self.range_size.rows).await?;
            }

            Ok(RangeReading {
                summary,
                elapsed,
                next_range_end,
            })
        };
        comparison.round(members, read).await
    }

    /// Returns the task after the current one, if that is a [`Step::Advance`].
    fn upcoming_advance(&self) -> Option<&Task> {
        match self.tasks.as_slice() {
            [.., next, _current] if next.step == Step::Advance => Some(next),
            _ => None,
        }
    }

    /// Returns the task that looks more closely at `range`, or `None` if no member needs that.
    ///
    /// A small range is compared row by row. A larger one is halved on the server that has the most rows in it.
    fn narrowing_task(&self, range: Range, summaries: &Round<RangeReading>) -> Option<Task> {
        let on_source = &summaries.on_source.summary;

        let mut suspects = Vec::new();
        let mut most_rows = on_source.count;
        let mut server_with_most_rows = SOURCE;
        for (&member, reading) in &summaries.on_members {
            let on_member = &reading.summary;
            if !self.needs_narrowing(member, on_source, on_member) {
                continue;
            }

            suspects.push(member);
            if on_member.count >= most_rows {
                most_rows = on_member.count;
                server_with_most_rows = member;
            }
        }
        if suspects.is_empty() {
            return None;
        }

        let step = if most_rows <= FEW_ROWS {
            Step::CompareRows
        } else {
            Step::Split {
                server: server_with_most_rows,
                rows: most_rows / 2,
            }
        };
        Some(Task {
            step,
            range,
            suspects: Some(suspects),
        })
    }

    /// Returns whether a range with these summaries may contain a difference on `member` that is worth finding.
    fn needs_narrowing(&self, member: usize, on_source: &Summary, on_member: &Summary) -> bool {
        if on_member.matches(on_source) {
            return false;
        }

        // If one side is empty, the kind of difference is known already.
        if on_member.count == 0 {
            return self.is_worth_finding(member, Kind::MissingRows);
        }
        if on_source.count == 0 {
            return self.is_worth_finding(member, Kind::ExtraRows);
        }
        true
    }

    /// Compares each row of a range, and reports those that differ or keep changing.
    async fn compare_rows(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        range: &Range,
        members: &[usize],
    ) -> Result<(), Failure> {
        let is_wanted = |member, _: &Key, kind| self.is_worth_finding(member, kind);
        let outcomes = snapshots::compare(comparison, table, members, &table.rows(range), is_wanted).await?;

        for (member, outcome) in outcomes {
            if let Some(key) = outcome.undecided.first() {
                let why = Message::new(format!(
                    "the row {} kept changing, and never matched",
                    table.describe(key)
                ))
                .with_hint("try again, or raise --timeout");
                comparison.add_gap(member, Subject::table(self.name), why);
            }

            self.report_rows(comparison, table, range, member, &outcome.mismatches);
        }
        Ok(())
    }

    /// Reports a member's differing rows in `range` as one difference, if there are any.
    fn report_rows(
        &mut self,
        comparison: &mut Comparison<'_>,
        table: &Table,
        range: &Range,
        member: usize,
        mismatches: &[Mismatch],
    ) {
        let kinds = mismatches.iter().map(|row| row_kind(row.on_source, row.on_member));
        let Some(kind) = kinds.reduce(Kind::and) else {
            return;
        };

        let missing = mismatches.iter().filter(|row| row.on_member.is_none()).count();
        let extra = mismatches.iter().filter(|row| row.on_source.is_none()).count();
        let changed = mismatches.len() - missing - extra;
        let what = format!("rows: {missing} missing, {extra} extra, {changed} changed");

        let examples = mismatches.iter().take(EXAMPLES);
        let difference = comparison.add_difference(member, Subject::table(self.name), kind, what, mismatches);
        difference.range = Some(table.condition(range));
        difference.keys = examples.map(|row| table.describe(&row.key)).collect();

        let found = self
            .differing
            .entry(member)
            .or_insert(DifferingRanges { count: 0, kind });
        found.count += 1;
        found.kind = found.kind.and(kind);
        if found.count >= MAX_RANGES {
            let what = format!("more rows may differ; the list ends after {MAX_RANGES} ranges");
            comparison.add_difference(member, Subject::table(self.name), found.kind, what, &[]);
        }
    }
}
