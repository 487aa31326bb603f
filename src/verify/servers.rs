//! Compares servers that keep changing (`docs/internals/verify.md`).
//!
//! In a **round**, every server waits until it has executed what the source had at the start, and then reads. An item
//! is equal as soon as a member shows any value that the source has shown. It differs if neither side changes in
//! [`CONFIRMATIONS`] rounds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::pace::Pace;
use super::report::{Difference, Gap, Report, Subject};
use super::roles::Roles;
use super::suspects::{CONFIRMATIONS, Mismatch, Outcome, Suspects};
use crate::mysql::checksum::reader::{Key, MAX_STATEMENT_TIME, MAX_TABLE_TIME, Query, Reader, is_transient};
use crate::mysql::connection::error::{MysqlError, code};
use crate::operations::Reporter;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// The source's index in [`Comparison::servers`].
pub(super) const SOURCE: usize = 0;

/// The first member's index in [`Comparison::servers`].
pub(super) const FIRST_MEMBER: usize = SOURCE + 1;

/// A differing object is not announced again if it is among this many of the latest differences.
const RECENT_DIFFERENCES: usize = 100;

/// The pause before a statement that collided with DDL is retried. It keeps the retries from loading the server.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How often a long round reports that it is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The source or a member, with its connection.
pub(super) struct Server {
    pub name: String,
    pub reader: Reader,
    /// The filters that are meant to keep data from it.
    pub filters: Vec<String>,
    /// It has stopped answering or replicating, and takes no further part.
    pub is_lost: bool,
}

impl Server {
    pub(super) fn new(name: &str, reader: Reader, filters: Vec<String>) -> Self {
        Self {
            name: name.to_owned(),
            reader,
            filters,
            is_lost: false,
        }
    }
}

/// Why a step could not be completed.
pub(super) enum Failure {
    /// A statement has failed on the server with this index.
    Mysql(usize, MysqlError),
    /// The server with this index makes no progress towards the source's position.
    Stalled(usize),
    /// The source may no longer be the source.
    Ended(Message),
}

/// What each server has returned in one round.
pub(super) struct Round<T> {
    pub on_source: T,
    /// The members' results, by their index.
    pub on_members: BTreeMap<usize, T>,
}

/// The result of [`Comparison::converge`].
pub(super) struct Converged {
    /// Every key that the source had in the first round.
    pub source_keys: Vec<Key>,
    /// The outcome on each member that was not found to be equal, by its index.
    pub outcomes: BTreeMap<usize, Outcome>,
}

/// One run of `verify`. Its methods identify a server or a member by its index in `servers`.
pub(super) struct Comparison<'a> {
    /// The source, followed by the members.
    pub servers: Vec<Server>,
    pub roles: &'a mut Roles,
    pub report: &'a mut Report,
    pub reporter: &'a dyn Reporter,
    /// `--timeout`.
    pub timeout: Duration,
    pub pace: Pace,
    /// What is being compared, for the progress reports.
    pub activity: String,
    /// The random key of this run's hashes.
    pub secret: RandomState,
}

impl Comparison<'_> {
    pub(super) fn reader(&mut self, server: usize) -> &mut Reader {
        &mut self.servers[server].reader
    }

    /// Returns the text that separates the values in a row's hash.
    pub(super) fn token(&self) -> String {
        format!("{:016x}", self.secret.hash_one("token"))
    }

    /// Reports what is being compared from now on.
    pub(super) fn begin(&mut self, activity: String) {
        self.reporter.progress(&activity);
        self.activity = activity;
    }

    /// Returns the members that still take part, in ascending order.
    pub(super) fn active_members(&self) -> Vec<usize> {
        (FIRST_MEMBER..self.servers.len())
            .filter(|&member| !self.servers[member].is_lost)
            .collect()
    }

    /// Returns those of `members` that still take part, in ascending order.
    pub(super) fn active_among(&self, members: &[usize]) -> Vec<usize> {
        let mut active = self.active_members();
        active.retain(|member| members.contains(member));
        active
    }

    /// Runs a round on the source and on `members`, concurrently. Each server waits until it has executed what the
    /// source has now, and then `read` is called with its index and its connection.
    ///
    /// The wait also paces the comparison, which never gets ahead of the slowest member.
    pub(super) async fn round<T>(
        &mut self,
        members: &[usize],
        read: impl AsyncFn(usize, &mut Reader) -> Result<T, MysqlError>,
    ) -> Result<Round<T>, Failure> {
        let position = self.source_position().await?;
        self.round_at(&position, members, read).await
    }

    /// Returns the transactions that the source has executed or is committing.
    pub(super) async fn source_position(&mut self) -> Result<GtidSet, Failure> {
        self.roles.check().map_err(Failure::Ended)?;
        let position = self.reader(SOURCE).position().await;
        position.map_err(|error| Failure::Mysql(SOURCE, error))
    }

    /// Like [`Self::round`], but each server waits for `position`.
    pub(super) async fn round_at<T>(
        &mut self,
        position: &GtidSet,
        members: &[usize],
        read: impl AsyncFn(usize, &mut Reader) -> Result<T, MysqlError>,
    ) -> Result<Round<T>, Failure> {
        let started = Instant::now();
        let longest_read = Cell::new(Duration::ZERO);

        let catch_up_and_read = async |index: usize, server: &mut Server| {
            catch_up(index, server, position, self.timeout, self.reporter).await?;

            let caught_up = Instant::now();
            let result = read(index, &mut server.reader).await;
            longest_read.update(|longest| longest.max(caught_up.elapsed()));
            match result {
                Ok(result) => Ok((index, result)),
                Err(error) => Err(Failure::Mysql(index, error)),
            }
        };
        let mut reads = Vec::new();
        for (index, server) in self.servers.iter_mut().enumerate() {
            if index == SOURCE || members.contains(&index) {
                reads.push(catch_up_and_read(index, server));
            }
        }

        let mut all_reads = pin!(join_all(reads));
        let results = loop {
            match timeout(PROGRESS_INTERVAL, &mut all_reads).await {
                Ok(results) => break results,
                Err(_) => {
                    let seconds = started.elapsed().as_secs();
                    self.reporter.progress(&format!("{} ({seconds} s)", self.activity));
                }
            }
        };
        self.pace.discount(started.elapsed().saturating_sub(longest_read.get()));

        let mut results: BTreeMap<usize, T> = results.into_iter().collect::<Result<_, _>>()?;
        let on_source = results.remove(&SOURCE).expect("the source takes part in every round");
        Ok(Round {
            on_source,
            on_members: results,
        })
    }

    /// Repeats `query` in rounds until each of its items is known to be equal or to differ, or the timeout has passed.
    ///
    /// An item that is unequal in the first round is ignored unless `is_wanted` accepts the member, the item's key and
    /// the kind of difference.
    pub(super) async fn converge(
        &mut self,
        members: &[usize],
        query: &Query,
        is_wanted: impl Fn(usize, &Key, Kind) -> bool,
    ) -> Result<Converged, Failure> {
        let deadline = Instant::now() + self.timeout;
        let read_digests = async |_, reader: &mut Reader| reader.digests(query).await;

        let first_round = self.round(members, read_digests).await?;
        let mut suspects = Suspects::find(&first_round.on_source, first_round.on_members, query, is_wanted);

        for rounds_done in 1.. {
            let undecided_members = suspects.undecided_members();
            if undecided_members.is_empty() {
                break;
            }
            // However short the timeout, there are enough rounds to confirm a difference.
            if rounds_done >= CONFIRMATIONS && Instant::now() > deadline {
                break;
            }

            self.reporter
                .progress(&format!("{}, round {}", self.activity, rounds_done + 1));
            self.pace.pause().await;
            let round = self.round(&undecided_members, read_digests).await?;
            suspects.observe_round(&round.on_source, &round.on_members);
        }

        Ok(Converged {
            source_keys: first_round.on_source.into_keys().collect(),
            outcomes: self.outcomes(suspects).await?,
        })
    }

    /// Returns the outcome on each member that has `suspects`, provided that the roles are unchanged.
    pub(super) async fn outcomes(&mut self, suspects: Suspects) -> Result<BTreeMap<usize, Outcome>, Failure> {
        let outcomes = suspects.into_outcomes();
        if !outcomes.is_empty() {
            // A new primary is ahead of the old one, which would look like a difference.
            self.roles.confirm().await.map_err(Failure::Ended)?;
        }
        Ok(outcomes)
    }

    /// Runs one `step` of the comparison of `subject` until it succeeds. Returns `None` if no member is left.
    ///
    /// Transient errors are retried until the timeout. After any other failure, the affected members are reported as
    /// not compared and removed from `members`, and the step runs again without them.
    ///
    /// # Errors
    /// Nothing more can be compared, because the source is lost or the roles may have changed.
    pub(super) async fn attempt<T>(
        &mut self,
        subject: &Subject,
        members: &mut Vec<usize>,
        mut step: impl AsyncFnMut(&mut Self, &[usize]) -> Result<T, Failure>,
    ) -> Result<Option<T>, Message> {
        // The timeout starts at the first transient error.
        let mut retry_deadline = None;
        let timeout = self.timeout;
        let mut may_retry = || Instant::now() < *retry_deadline.get_or_insert(Instant::now() + timeout);

        while !members.is_empty() {
            self.pace.pause().await;
            match step(self, members).await {
                Ok(result) => return Ok(Some(result)),
                Err(Failure::Ended(why)) => return Err(why),
                Err(Failure::Mysql(server, error)) => {
                    if is_transient(&error) && may_retry() {
                        sleep(RETRY_DELAY).await;
                    } else if error.is_connection_broken() {
                        self.give_up_server(server, subject, members, describe(&error)).await?;
                    } else {
                        self.give_up_subject(server, subject, members, describe(&error));
                    }
                }
                Err(Failure::Stalled(server)) => {
                    let name = &self.servers[server].name;
                    let seconds = timeout.as_secs();
                    let why = Message::new(format!("{name} has executed no transaction for {seconds} s"))
                        .with_hint("see 'mysql-ha-agent status', or raise --timeout");
                    self.give_up_server(server, subject, members, why).await?;
                }
            }
        }
        Ok(None)
    }

    /// Takes a server that has stopped answering or replicating out of `members`, and out of the rest of the run.
    ///
    /// # Errors
    /// The server is the source, or the roles may have changed.
    async fn give_up_server(
        &mut self,
        server: usize,
        subject: &Subject,
        members: &mut Vec<usize>,
        why: Message,
    ) -> Result<(), Message> {
        // A role change closes connections, and is the better explanation.
        self.roles.confirm().await?;
        if server == SOURCE {
            return Err(why);
        }

        if let Some(position) = members.iter().position(|member| *member == server) {
            members.remove(position);
            self.servers[server].is_lost = true;

            let rest = Subject::everything(format!("{} and the rest", subject.object));
            self.add_gap(server, rest, why);
        }
        Ok(())
    }

    /// Reports `subject` as not compared on the `server` that cannot read it, and takes that server out of `members`.
    /// If it is the source, this applies to all of `members`. They still take part in the rest of the run.
    fn give_up_subject(&mut self, server: usize, subject: &Subject, members: &mut Vec<usize>, why: Message) {
        for member in members.extract_if(.., |member| server == SOURCE || *member == server) {
            self.servers[member].is_lost = false;
            self.add_gap(member, subject.clone(), why.clone());
        }
    }

    /// Reports that `subject` could not be compared on `member`.
    pub(super) fn add_gap(&mut self, member: usize, subject: Subject, why: Message) {
        let member = self.servers[member].name.clone();
        self.reporter
            .note(&format!("{member}: cannot compare {}", subject.object));
        self.report.not_compared.push(Gap { member, subject, why });
    }

    /// Reports that `subject` could not be compared on any member that still takes part.
    pub(super) fn add_gap_on_all_members(&mut self, subject: &Subject, why: &Message) {
        for member in self.active_members() {
            self.add_gap(member, subject.clone(), why.clone());
        }
    }

    /// Reports a difference, and returns it so that the caller can add details. `mismatches` is empty if the affected
    /// rows were not read.
    pub(super) fn add_difference(
        &mut self,
        member: usize,
        subject: Subject,
        kind: Kind,
        what: String,
        mismatches: &[Mismatch],
    ) -> &mut Difference {
        let member = self.servers[member].name.clone();

        let mut recent = self.report.differences.iter().rev().take(RECENT_DIFFERENCES);
        let is_announced = recent.any(|earlier| earlier.member == member && earlier.subject == subject);
        if !is_announced {
            self.reporter.note(&format!("{member}: {} differs", subject.object));
        }

        let fingerprint = self.fingerprint(&member, kind, &what, mismatches);
        self.report.differences.push(Difference {
            record_name: subject.path.clone(),
            member,
            subject,
            kind,
            what,
            hint: None,
            accept_as: None,
            range: None,
            keys: Vec::new(),
            is_missing: false,
            fingerprint,
        });
        self.report.differences.last_mut().expect("one was just added")
    }

    /// Returns a hash that is equal for members that are known to differ from the source in the same way.
    fn fingerprint(&self, member: &str, kind: Kind, what: &str, mismatches: &[Mismatch]) -> u64 {
        if !mismatches.is_empty() {
            return mismatches
                .iter()
                .map(|mismatch| self.secret.hash_one((&mismatch.key, mismatch.on_member)))
                .fold(0, u64::wrapping_add);
        }

        match kind {
            // Rows that were not read may differ between the members, so each member gets a different hash.
            Kind::ExtraRows | Kind::ChangedRows => self.secret.hash_one((member, what)),
            Kind::MissingRows | Kind::Definition => self.secret.hash_one(what),
        }
    }
}

/// Waits until `server` has executed `position`. Fails if it makes no progress for `timeout`.
async fn catch_up(
    index: usize,
    server: &mut Server,
    position: &GtidSet,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let mut smallest_backlog = u64::MAX;
    let mut last_progress = Instant::now();

    loop {
        let backlog = server
            .reader
            .catch_up(position)
            .await
            .map_err(|error| Failure::Mysql(index, error))?;
        if backlog == 0 {
            return Ok(());
        }

        if backlog < smallest_backlog {
            smallest_backlog = backlog;
            last_progress = Instant::now();
        } else if last_progress.elapsed() >= timeout {
            return Err(Failure::Stalled(index));
        }
        reporter.progress(&format!(
            "waiting for {} to execute {smallest_backlog} transactions",
            server.name
        ));
    }
}

/// Describes an error for the report. Drops the error's usual hints, because they are about the local server.
pub(super) fn describe(error: &MysqlError) -> Message {
    let problem = match error.code() {
        Some(code::QUERY_TIMEOUT) => format!(
            "one statement took more than {} s, or {} s on a table without a usable key",
            MAX_STATEMENT_TIME.as_secs(),
            MAX_TABLE_TIME.as_secs()
        ),
        Some(code::INTERRUPTED) => {
            "reading it was interrupted, as it is while a session waits for the table".to_owned()
        }
        _ => return Message::new(error.message().text()),
    };
    Message::new(problem).with_hint("see docs/guides/verify.md#limits")
}
