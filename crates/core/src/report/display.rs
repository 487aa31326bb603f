//! The wording that `status`, `history` and the dashboard share. Each adds only its own layout.

use serde::Serialize;
use std::collections::BTreeMap;

use super::status::{LinkStatus, MemberStatus, Status};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{HistoryRecord, MemberState, Phases};
use crate::readiness::Forecast;
use crate::verification::DataState;

/// How a fact is highlighted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Something is broken or unavailable.
    Problem,
    /// Something needs attention, but causes no harm yet.
    Warning,
    /// A desired state that is worth pointing out, such as a writable primary.
    Good,
    /// No highlighting.
    Normal,
}

impl Level {
    /// Returns the level of a member's row in the server table.
    pub fn of_member(member: &MemberStatus) -> Self {
        let is_in_planned_maintenance = member
            .maintenance
            .as_ref()
            .is_some_and(|entry| entry.stopping.is_none());
        if is_in_planned_maintenance {
            return Self::Warning;
        }
        let Some(agent) = member.fresh_agent() else {
            return Self::Problem;
        };

        let has_intended_role = member.wanted == Some(agent.role);
        match member.state {
            Some(MemberState::Na) | None => Self::Problem,
            Some(_) if !has_intended_role => Self::Warning,
            Some(MemberState::ReadWrite | MemberState::Write) => Self::Good,
            Some(MemberState::Read) => Self::Normal,
        }
    }

    /// Returns `Good` if a site switchover would succeed, and otherwise `Warning`.
    pub fn of_link(link: &LinkStatus) -> Self {
        if link.switchover_ready {
            Self::Good
        } else {
            Self::Warning
        }
    }

    /// Returns `Good` if a failover would succeed and is not expected to be slow, and otherwise `Warning`.
    pub fn of_forecast(forecast: &Forecast) -> Self {
        if forecast.ready && !forecast.may_be_slow() {
            Self::Good
        } else {
            Self::Warning
        }
    }
}

/// The column names of [`row`].
pub const COLUMNS: [&str; 9] = [
    "server",
    "address",
    "role",
    "state",
    "sync",
    "lag",
    "unapplied",
    "seen",
    "version",
];

/// Returns a member's cells in the server table (`docs/reference/cli.md#status-output`). An unknown value is `-`.
pub fn row(member: &MemberStatus) -> [String; 9] {
    let server = member.server();
    let lag_ms = server.and_then(|server| server.lag_ms);
    let version_number = server.and_then(|server| server.version.split('-').next());

    let dash = || "-".to_owned();
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
    [
        member.name.clone(),
        member.address.clone(),
        role_cell(member),
        member.state.map_or_else(dash, |state| state.to_string()),
        sync_cell(member).to_owned(),
        lag_ms.map_or_else(dash, seconds),
        member.unapplied.map_or_else(dash, |count| count.to_string()),
        member.age_ms.map_or_else(dash, seconds),
        version_number.map_or_else(dash, str::to_owned),
    ]
}

/// Returns a member's role, followed by its intended role if that is another.
fn role_cell(member: &MemberStatus) -> String {
    let Some(agent) = &member.agent else {
        return "no agent".to_owned();
    };

    match member.wanted {
        Some(wanted) if agent.role != wanted => format!("{} -> {wanted}", agent.role),
        _ => agent.role.to_string(),
    }
}

/// Says whether a member of the sync set acknowledges, or why another member is outside it.
fn sync_cell(member: &MemberStatus) -> &'static str {
    if member.in_sync_set {
        let is_acknowledging = member.server().is_some_and(|server| server.acknowledging);
        if is_acknowledging { "yes" } else { "NO ACK" }
    } else if member.maintenance.is_some() {
        "maintenance"
    } else if member.non_sync {
        "never"
    } else {
        "-"
    }
}

/// Says when the members' data was last compared, such as `db1, db2 at 2026-11-30T10:00:00.000Z`.
pub fn verified(members: &[MemberStatus]) -> Vec<String> {
    let mut names_by_time = BTreeMap::<Option<&str>, Vec<&str>>::new();
    for member in members {
        let verified_at = member.verified_at.as_deref();
        names_by_time.entry(verified_at).or_default().push(&member.name);
    }

    // The newest comparison comes first, and the members that were never compared come last.
    let mut lines = Vec::new();
    for (verified_at, names) in names_by_time.into_iter().rev() {
        let names = names.join(", ");
        lines.push(match verified_at {
            Some(at) => format!("{names} at {at}"),
            None => format!("{names} never"),
        });
    }
    lines
}

/// Names the members whose data is not verified, each with its state, such as `db3 missing rows`.
pub fn unverified(members: &[MemberStatus]) -> Vec<String> {
    let unverified = members.iter().filter(|member| member.data != DataState::Verified);
    let describe = |member: &MemberStatus| format!("{} {}", member.name, member.data.code().replace('_', " "));
    unverified.map(describe).collect()
}

/// Describes the progress of each comparison that an agent is running.
pub fn comparisons(members: &[MemberStatus]) -> Vec<String> {
    let mut lines = Vec::new();
    for member in members {
        if let Some(report) = member.comparison().filter(|report| report.is_running) {
            lines.push(format!("{} is comparing data: {}", member.name, report.detail));
        }
    }
    lines
}

/// Returns a member's tags as `name=value`.
pub fn tags(member: &MemberStatus) -> Vec<String> {
    member
        .agent
        .iter()
        .flat_map(|agent| &agent.tags)
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

/// Returns why a member cannot be promoted. `None` if it can, or if a problem or its maintenance already shows why.
pub fn why_not_promoted<'a>(status: &'a Status, member: &MemberStatus) -> Option<&'a Message> {
    let is_a_problem = member.agent.as_ref().is_none_or(|agent| {
        let is_healthy = agent.server.as_ref().is_some_and(|server| server.healthy);
        agent.reason == Reason::Diverged || agent.manually_fenced || !is_healthy
    });
    if is_a_problem || member.maintenance.is_some() {
        return None;
    }

    status.not_promoted.get(&member.name)
}

/// Removes repetition from the messages of one page.
pub struct Messages<'a> {
    members: &'a [MemberStatus],
    shown: Vec<Message>,
}

impl<'a> Messages<'a> {
    /// Starts a page about `members`, on which nothing has been shown yet.
    pub fn new(members: &'a [MemberStatus]) -> Self {
        Self {
            members,
            shown: Vec::new(),
        }
    }

    /// Returns the messages that say something new. Members with the same message share one.
    pub fn condense(&mut self, messages: &[Message]) -> Vec<Message> {
        let mut groups: Vec<Group<'_>> = Vec::new();
        for message in messages {
            if self.has_shown(message) {
                continue;
            }
            self.shown.push(message.clone());

            let about_member = self
                .members
                .iter()
                .find_map(|member| group_of_one(&member.name, message));
            let Some(new) = about_member else {
                groups.push(Group {
                    names: Vec::new(),
                    template: message.clone(),
                });
                continue;
            };
            match groups.iter_mut().find(|group| group.template == new.template) {
                Some(group) => group.names.extend(new.names),
                None => groups.push(new),
            }
        }

        groups
            .iter()
            .map(|group| fill_in(&group.template, &group.names))
            .collect()
    }

    /// Returns whether an earlier message gave the same cause for the same subject as `subject ...: cause`.
    fn has_shown(&self, message: &Message) -> bool {
        fn subject(message: &Message) -> Option<&str> {
            message.text().split([' ', ':']).next()
        }

        let problem = message.text();
        let cause = problem.split_once(": ").map_or(problem, |(_, cause)| cause);
        self.shown.iter().any(|shown| {
            let has_same_hints = message.hints().iter().all(|hint| shown.hints().contains(hint));
            subject(shown) == subject(message) && shown.text().contains(cause) && has_same_hints
        })
    }
}

/// The placeholder for member names in a template.
const NAMES: &str = "\0";

/// The members that have the same message.
struct Group<'a> {
    /// Empty if the message is not about a member.
    names: Vec<&'a str>,
    /// The message, with [`NAMES`] in place of a member's name.
    template: Message,
}

/// Returns a group with only the member `name`, or `None` if `message` is not about that member.
///
/// The template has [`NAMES`] as its subject and in a final `on NAME`. Other mentions of the name stay, because they
/// may be arguments of a command.
fn group_of_one<'a>(name: &'a str, message: &Message) -> Option<Group<'a>> {
    let rest = message.text().strip_prefix(name)?;
    if !rest.starts_with(": ") && !rest.starts_with(" has ") {
        return None;
    }

    let mut text = format!("{NAMES}{rest}");
    let mut hints = message.hints().to_vec();
    let last_part = hints.last_mut().unwrap_or(&mut text);
    if let Some(start) = last_part.strip_suffix(&format!(" on {name}")) {
        *last_part = format!("{start} on {NAMES}");
    }

    Some(Group {
        names: vec![name],
        template: hints.into_iter().fold(Message::new(text), Message::with_hint),
    })
}

/// Returns `template` with `names` in place of [`NAMES`].
fn fill_in(template: &Message, names: &[&str]) -> Message {
    let text = match template.text().strip_prefix(&format!("{NAMES} has ")) {
        Some(rest) if names.len() > 1 => format!("{NAMES} have {rest}"),
        _ => template.text().to_owned(),
    };

    let names = names.join(", ");
    let mut message = Message::new(text.replace(NAMES, &names));
    for hint in template.hints() {
        message = message.with_hint(hint.replace(NAMES, &names));
    }
    message
}

/// A history record in words.
#[derive(Debug, Serialize)]
pub struct RoleChange {
    /// The epoch that the change began.
    pub epoch: u64,
    /// The timestamp of the history record.
    pub at: String,
    /// Why the roles changed.
    pub cause: Reason,
    /// `db1 -> db2`, or only the new primary if it had no other predecessor.
    pub servers: String,
    /// The name and milliseconds of each phase, in chronological order.
    pub phases: [(&'static str, f64); 6],
    /// The headline: how long writes were stopped, including failure detection.
    pub downtime: String,
    /// The sum of the phases, and the lost transactions.
    pub impact: [String; 2],
    pub(crate) lost_transactions: bool,
    /// The drain and the requester, if any.
    pub notes: Vec<String>,
}

impl RoleChange {
    /// Puts a history record into words.
    pub fn of(record: &HistoryRecord) -> Self {
        let servers = match &record.from {
            Some(from) if *from != record.to => format!("{from} -> {}", record.to),
            _ => record.to.clone(),
        };
        let lost = if !record.lost.is_empty() {
            record.lost.to_string()
        } else if record.cause == Reason::Forced {
            "unknown, because it was forced".to_owned()
        } else {
            "none known".to_owned()
        };

        let Phases {
            elected,
            caught_up,
            claimed,
            waited,
            promoted,
            published,
        } = record.phases;
        Self {
            epoch: record.epoch,
            at: record.at.0.clone(),
            cause: record.cause,
            servers,
            phases: [
                ("election", elected),
                ("catch-up", caught_up),
                ("lease acquisition", claimed),
                ("lease wait", waited),
                ("promotion", promoted),
                ("publication", published),
            ],
            downtime: format!("write downtime: {}", Self::describe_downtime(record)),
            impact: [
                format!("sum of the phases: {:.1} ms", record.phases.total()),
                format!("lost transactions: {lost}"),
            ],
            lost_transactions: !record.lost.is_empty(),
            notes: Self::describe_drain_and_requester(record),
        }
    }

    /// Says how long writes were stopped at most, rounded up to a millisecond or to a tenth of a second.
    fn describe_downtime(record: &HistoryRecord) -> String {
        match record.writes_stopped_ms {
            Some(ms) if ms < 1000.0 => format!("≤ {:.0} ms", ms.ceil()),
            Some(ms) => format!("≤ {:.1} s", (ms / 100.0).ceil() / 10.0),
            None => "unknown".to_owned(),
        }
    }

    fn describe_drain_and_requester(record: &HistoryRecord) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(drain) = record.drain {
            let timed_out = if drain.timed_out { " (timed out)" } else { "" };
            notes.push(format!(
                "drain before the switchover: {} ms{timed_out}, in addition to the downtime",
                drain.ms
            ));
        }
        if let Some(user) = &record.asked_by {
            notes.push(format!("requested by: {user}"));
        }
        notes
    }
}
