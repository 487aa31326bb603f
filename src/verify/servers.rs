//! Compares servers that keep changing (`docs/internals/verify.md`).
//!
//! In a **round**, every server waits until it has executed what the source had at the start, and then reads. An item
//! is equal as soon as a member shows any value that the source has shown. It differs if neither side changes in
//! [`CONFIRMATIONS`] rounds.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::report::{Difference, Gap, Report, Subject};
use super::roles::Roles;
use crate::mysql::checksum::reader::{Digests, Key, MAX_STATEMENT_TIME, Query, Reader, is_transient};
use crate::mysql::connection::error::{MysqlError, code};
use crate::operations::Reporter;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// The source's index in [`Comparison::servers`].
pub(super) const SOURCE: usize = 0;

/// Three rounds prove a difference, unless the source changes and changes back between its reads. An item that does so
/// at random passes this many with a probability of at most one in a million.
const CONFIRMATIONS: u32 = 10;

/// Keeps the retries of a statement that meets DDL from being a load themselves.
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Server {
    pub name: String,
    pub reader: Reader,
    /// The filters that are meant to keep data from it.
    pub filters: Vec<String>,
    /// It has stopped answering or replicating, and takes no further part.
    pub is_lost: bool,
}

/// Why a step could not be completed.
pub(super) enum Failure {
    Mysql(usize, MysqlError),
    /// This server makes no progress towards the source's position.
    Stalled(usize),
    /// The source may no longer be the source.
    Ended(Message),
}

/// An item in which a member differs.
pub(super) struct Mismatch {
    pub key: Key,
    pub on_source: Option<u64>,
    pub on_member: Option<u64>,
}

/// Returns how a member differs in a row with these digests.
pub(super) fn row_kind(on_source: Option<u64>, on_member: Option<u64>) -> Kind {
    match (on_source, on_member) {
        (_, None) => Kind::MissingRows,
        (None, _) => Kind::ExtraRows,
        _ => Kind::ChangedRows,
    }
}

/// The result of a query on one member.
#[derive(Default)]
pub(super) struct Outcome {
    pub mismatches: Vec<Mismatch>,
    /// The items that kept changing, and were never seen to be equal.
    pub undecided: Vec<Key>,
}

/// An item that has not been seen to be equal yet.
#[derive(Default)]
struct Suspect {
    on_source: Vec<Option<u64>>,
    on_member: Vec<Option<u64>>,
    /// The last values on the source and the member, and in how many rounds in a row they were read.
    last: ([Option<u64>; 2], u32),
}

impl Suspect {
    /// Takes the values of a round, and returns whether the item is still a suspect.
    fn observe(&mut self, values: [Option<u64>; 2]) -> bool {
        for (seen, value) in [&mut self.on_source, &mut self.on_member].into_iter().zip(values) {
            seen.extend((!seen.contains(&value)).then_some(value));
        }
        self.last = (values, if self.last.0 == values { self.last.1 + 1 } else { 1 });
        !self.on_source.contains(&values[1]) && !self.on_member.contains(&values[0])
    }

    fn is_confirmed(&self) -> bool {
        self.last.1 >= CONFIRMATIONS
    }
}

/// One run of `verify`.
pub(super) struct Comparison<'a> {
    pub servers: Vec<Server>,
    pub roles: &'a mut Roles,
    pub report: &'a mut Report,
    pub reporter: &'a dyn Reporter,
    /// `--timeout`.
    pub timeout: Duration,
    /// The secret of this run.
    pub secret: RandomState,
}

impl Comparison<'_> {
    /// Returns the members that still take part, and that `is_wanted` accepts.
    pub(super) fn members(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<usize> {
        (SOURCE + 1..self.servers.len())
            .filter(|it| !self.servers[*it].is_lost && is_wanted(*it))
            .collect()
    }

    /// Runs a round. Returns the source's result, and then those of `members`, which are in ascending order.
    ///
    /// The wait also paces the comparison, which never gets ahead of the slowest member.
    pub(super) async fn round<T>(
        &mut self,
        members: &[usize],
        read: impl AsyncFn(usize, &mut Reader) -> Result<T, MysqlError>,
    ) -> Result<(T, Vec<T>), Failure> {
        self.roles.check().map_err(Failure::Ended)?;
        let position = self.servers[SOURCE]
            .reader
            .position()
            .await
            .map_err(|it| Failure::Mysql(SOURCE, it))?;
        let (timeout, reporter, position, read) = (self.timeout, self.reporter, &position, &read);
        let servers = self
            .servers
            .iter_mut()
            .enumerate()
            .filter(|(it, _)| *it == SOURCE || members.contains(it));
        let reads = servers.map(|(index, server)| async move {
            catch_up(index, server, position, timeout, reporter).await?;
            read(index, &mut server.reader)
                .await
                .map_err(|error| Failure::Mysql(index, error))
        });
        let mut results = join_all(reads).await.into_iter().collect::<Result<Vec<T>, _>>()?;
        Ok((results.remove(SOURCE), results))
    }

    /// Repeats `query` until each item that `is_wanted` on a member is equal or differs, or the timeout has passed.
    /// Also returns every key that the source had in the first round.
    pub(super) async fn converge(
        &mut self,
        members: &[usize],
        query: &Query,
        is_wanted: impl Fn(usize, &Key, Kind) -> bool,
    ) -> Result<(Vec<Key>, BTreeMap<usize, Outcome>), Failure> {
        let (deadline, read) = (Instant::now() + self.timeout, async |_, reader: &mut Reader| {
            reader.digests(query).await
        });
        let values = |source: &Digests, own: &Digests, key: &Key| [source, own].map(|it| it.get(key).copied());
        let (first, digests) = self.round(members, read).await?;
        let mut suspects = BTreeMap::<usize, BTreeMap<Key, Suspect>>::new();
        for (member, own) in members.iter().zip(&digests) {
            for key in first
                .keys()
                .chain(own.keys())
                .filter(|key| first.get(*key) != own.get(*key))
            {
                let mut suspect = Suspect::default();
                let [on_source, on_member] = values(&first, own, key);
                if is_wanted(*member, key, row_kind(on_source, on_member)) && suspect.observe([on_source, on_member]) {
                    suspects.entry(*member).or_default().insert(key.clone(), suspect);
                }
            }
        }
        drop(digests);
        for round in 1.. {
            let open = suspects
                .iter()
                .filter(|(_, items)| !items.values().all(Suspect::is_confirmed));
            let open: Vec<usize> = open.map(|(member, _)| *member).collect();
            if open.is_empty() || (round >= CONFIRMATIONS && Instant::now() > deadline) {
                break;
            }
            let (source, digests) = self.round(&open, read).await?;
            for (items, own) in suspects
                .iter_mut()
                .filter(|(member, _)| open.contains(member))
                .zip(&digests)
            {
                items
                    .1
                    .retain(|key, suspect| suspect.observe(values(&source, own, key)));
            }
        }
        suspects.retain(|_, items| !items.is_empty());
        if !suspects.is_empty() {
            // A new primary is ahead of the old one, which would look like a difference.
            self.roles.confirm().await.map_err(Failure::Ended)?;
        }
        let outcome = |items: BTreeMap<Key, Suspect>| {
            let mut outcome = Outcome::default();
            for (key, suspect) in items {
                let [on_source, on_member] = suspect.last.0;
                match suspect.is_confirmed() {
                    true => outcome.mismatches.push(Mismatch {
                        key,
                        on_source,
                        on_member,
                    }),
                    false => outcome.undecided.push(key),
                }
            }
            outcome
        };
        Ok((
            first.into_keys().collect(),
            suspects.into_iter().map(|(it, items)| (it, outcome(items))).collect(),
        ))
    }

    /// Runs one `step` of the comparison of `subject`. It repeats the step after a passing error, and without a member
    /// that fails. Returns `None` if no member is left to compare.
    ///
    /// # Errors
    /// Nothing more can be compared, for this reason.
    pub(super) async fn attempt<T>(
        &mut self,
        subject: &Subject,
        members: &mut Vec<usize>,
        mut step: impl AsyncFnMut(&mut Self, &[usize]) -> Result<T, Failure>,
    ) -> Result<Option<T>, Message> {
        let mut deadline = None;
        while !members.is_empty() {
            let (server, why, is_lost) = match step(self, members).await {
                Ok(result) => return Ok(Some(result)),
                Err(Failure::Ended(why)) => return Err(why),
                Err(Failure::Mysql(_, error))
                    if is_transient(&error)
                        && Instant::now() < *deadline.get_or_insert(Instant::now() + self.timeout) =>
                {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(Failure::Mysql(server, error)) => (server, describe(&error), error.is_connection_broken()),
                Err(Failure::Stalled(server)) => {
                    let (name, seconds) = (&self.servers[server].name, self.timeout.as_secs());
                    let why = Message::new(format!("{name} has executed no transaction for {seconds} s"))
                        .with_hint("see 'mysql-ha-agent status', or raise --timeout");
                    (server, why, true)
                }
            };
            // A role change closes connections, and is the better explanation.
            if is_lost {
                self.roles.confirm().await?;
            }
            if server == SOURCE && is_lost {
                return Err(why);
            }
            let rest = Subject::new(format!("{} and the rest", subject.object), "");
            for member in members.extract_if(.., |member| server == SOURCE || *member == server) {
                self.servers[member].is_lost = is_lost;
                self.add_gap(
                    member,
                    if is_lost { rest.clone() } else { subject.clone() },
                    why.clone(),
                );
            }
        }
        Ok(None)
    }

    pub(super) fn add_gap(&mut self, member: usize, subject: Subject, why: Message) {
        let member = self.servers[member].name.clone();
        self.reporter
            .note(&format!("{member}: cannot compare {}", subject.object));
        self.report.not_compared.push(Gap { member, subject, why });
    }

    /// Adds a difference, and returns it for the details. `mismatches` is empty if its rows were not read.
    pub(super) fn add_difference(
        &mut self,
        member: usize,
        subject: Subject,
        kind: Kind,
        what: String,
        mismatches: &[Mismatch],
    ) -> &mut Difference {
        let (member, all) = (self.servers[member].name.clone(), &mut self.report.differences);
        if !all
            .iter()
            .rev()
            .take(100)
            .any(|other| other.member == member && other.subject == subject)
        {
            self.reporter.note(&format!("{member}: {} differs", subject.object));
        }
        // Rows that were not read may differ between the members, so none of them is a copy of another.
        let fingerprint = match (kind, mismatches) {
            (Kind::ExtraRows | Kind::ChangedRows, []) => self.secret.hash_one((&member, &what)),
            (_, []) => self.secret.hash_one(&what),
            _ => mismatches
                .iter()
                .map(|it| self.secret.hash_one((&it.key, it.on_member)))
                .fold(0, u64::wrapping_add),
        };
        all.push(Difference {
            record_name: subject.path.clone(),
            member,
            subject,
            kind,
            what,
            hint: None,
            accept_as: None,
            range: None,
            keys: Vec::new(),
            fingerprint,
        });
        all.last_mut().expect("one was just added")
    }
}

/// Waits until `server` has executed `position`, for as long as it makes progress.
async fn catch_up(
    index: usize,
    server: &mut Server,
    position: &GtidSet,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let (mut fewest, mut since) = (u64::MAX, Instant::now());
    loop {
        match server
            .reader
            .catch_up(position)
            .await
            .map_err(|error| Failure::Mysql(index, error))?
        {
            0 => return Ok(()),
            left if left < fewest => (fewest, since) = (left, Instant::now()),
            _ if since.elapsed() >= timeout => return Err(Failure::Stalled(index)),
            _ => {}
        }
        reporter.progress(&format!("waiting for {} to execute {fewest} transactions", server.name));
    }
}

/// The hints of these errors are about the local server.
pub(super) fn describe(error: &MysqlError) -> Message {
    if error.code() != Some(code::QUERY_TIMEOUT) {
        return Message::new(error.message().text());
    }

    let problem = format!(
        "one statement took more than {} s, as it does on a large table without a usable key",
        MAX_STATEMENT_TIME.as_secs()
    );
    Message::new(problem).with_hint("see docs/guides/verify.md#limits")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict on an item with these values on the source and the member: equal, differs, or neither yet.
    fn verdict(rounds: impl IntoIterator<Item = [u64; 2]>) -> Option<bool> {
        let mut suspect = Suspect::default();
        match rounds.into_iter().all(|values| suspect.observe(values.map(Some))) {
            true => suspect.is_confirmed().then_some(false),
            false => Some(true),
        }
    }

    #[test]
    fn a_counter_is_equal_once_both_sides_have_shown_one_value() {
        assert_eq!(verdict([[2, 1], [5, 3], [8, 5]]), Some(true));
        assert_eq!(verdict([[2, 4], [4, 6]]), Some(true));
        assert_eq!(verdict((0..100).map(|count| [2 * count, 2 * count + 1])), None);
    }

    #[test]
    fn only_unchanged_values_confirm_a_difference() {
        let unchanged = |rounds| std::iter::repeat_n([1, 2], rounds);
        assert_eq!(verdict(unchanged(9)), None);
        assert_eq!(verdict(unchanged(10)), Some(false));
        assert_eq!(verdict(unchanged(9).chain([[3, 2]]).chain(unchanged(9))), None);
    }
}
