//! The wording that `status`, `history` and the dashboard share. Each adds only its own layout.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::status::{LinkStatus, MemberStatus, Status};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{HistoryRecord, MemberState, Phases};
use crate::readiness::Forecast;

/// How a fact is highlighted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Problem,
    Warning,
    Good,
    Normal,
}

impl Level {
    /// Problem: unavailable, or no recent agent report. Warning: in maintenance, or not in its desired role.
    /// Good: writable.
    pub fn of_member(member: &MemberStatus) -> Self {
        let role = member
            .agent
            .as_ref()
            .filter(|_| member.stale_ms.is_none())
            .map(|agent| agent.role);
        match (member.state, role) {
            _ if member
                .maintenance
                .as_ref()
                .is_some_and(|entry| entry.stopping.is_none()) =>
            {
                Self::Warning
            }
            (Some(MemberState::Na) | None, _) | (_, None) => Self::Problem,
            (_, role) if role != member.wanted => Self::Warning,
            (Some(MemberState::ReadWrite | MemberState::Write), _) => Self::Good,
            (Some(MemberState::Read), _) => Self::Normal,
        }
    }

    pub fn of_link(link: &LinkStatus) -> Self {
        if link.switchover_ready {
            Self::Good
        } else {
            Self::Warning
        }
    }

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
    let agent = member.agent.as_ref();
    let server = agent.and_then(|agent| agent.server.as_ref());
    let dash = || "-".to_owned();
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
    [
        member.name.clone(),
        member.address.clone(),
        match (agent, member.wanted) {
            (None, _) => "no agent".to_owned(),
            (Some(agent), Some(wanted)) if agent.role != wanted => format!("{} -> {wanted}", agent.role),
            (Some(agent), _) => agent.role.to_string(),
        },
        member.state.map_or_else(dash, |state| state.to_string()),
        match (member.in_sync_set, server.is_some_and(|server| server.acknowledging)) {
            (true, true) => "yes".to_owned(),
            (true, false) => "NO ACK".to_owned(),
            (false, _) if member.maintenance.is_some() => "maintenance".to_owned(),
            (false, _) if member.non_sync => "never".to_owned(),
            (false, _) => dash(),
        },
        server.and_then(|server| server.lag_ms).map_or_else(dash, seconds),
        member.unapplied.map_or_else(dash, |count| count.to_string()),
        member.age_ms.map_or_else(dash, seconds),
        server
            .and_then(|server| server.version.split('-').next())
            .map_or_else(dash, str::to_owned),
    ]
}

/// Says when `verify` last compared the members' data, such as `db1, db2 at 2026-11-30T10:00:00.000Z`.
pub fn verified(members: &[MemberStatus]) -> Vec<String> {
    let mut by_time = BTreeMap::<_, Vec<&str>>::new();
    for member in members {
        by_time
            .entry(Reverse(&member.verified_at))
            .or_default()
            .push(&member.name);
    }
    let describe = |(Reverse(at), names): (Reverse<&Option<String>>, Vec<&str>)| {
        format!(
            "{} {}",
            names.join(", "),
            at.as_ref().map_or("never".to_owned(), |at| format!("at {at}"))
        )
    };
    by_time.into_iter().map(describe).collect()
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

/// Returns why a member cannot be promoted, unless the list of problems already shows that.
pub fn why_not_promoted<'a>(status: &'a Status, member: &MemberStatus) -> Option<&'a Message> {
    let is_a_problem = member.agent.as_ref().is_none_or(|agent| {
        let diverged = agent.reason == Reason::Diverged;
        diverged || agent.manually_fenced || agent.server.as_ref().is_none_or(|server| !server.healthy)
    });
    status
        .not_promoted
        .get(&member.name)
        .filter(|_| !is_a_problem && member.maintenance.is_none())
}

/// Removes repetition from the messages of one page.
pub struct Messages<'a> {
    members: &'a [MemberStatus],
    shown: Vec<Message>,
}

impl<'a> Messages<'a> {
    pub fn new(members: &'a [MemberStatus]) -> Self {
        Self {
            members,
            shown: Vec::new(),
        }
    }

    /// Returns the messages that say something new. Members with the same message share one.
    pub fn condense(&mut self, messages: &[Message]) -> Vec<Message> {
        let mut groups: Vec<(Vec<&str>, Message)> = Vec::new();
        for message in messages {
            if self.has_shown(message) {
                continue;
            }
            self.shown.push(message.clone());
            let Some((name, template)) = self.members.iter().find_map(|member| template(&member.name, message)) else {
                groups.push((Vec::new(), message.clone()));
                continue;
            };
            match groups.iter_mut().find(|(_, other)| *other == template) {
                Some((names, _)) => names.push(name),
                None => groups.push((vec![name], template)),
            }
        }

        groups
            .iter()
            .map(|(names, template)| fill_in(template, names))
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

/// If `message` is about the member `name`, replaces the name with [`NAMES`] as the subject and in a final `on NAME`.
/// Other mentions stay, because they may be arguments of a command.
fn template<'a>(name: &'a str, message: &Message) -> Option<(&'a str, Message)> {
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

    Some((name, hints.into_iter().fold(Message::new(text), Message::with_hint)))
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
    pub epoch: u64,
    pub at: String,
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
    pub fn of(record: &HistoryRecord) -> Self {
        let from = record.from.as_ref().filter(|from| **from != record.to);
        let Phases {
            elected,
            caught_up,
            claimed,
            waited,
            promoted,
            published,
        } = record.phases;
        let downtime = match record.writes_stopped_ms {
            Some(ms @ ..1000.0) => format!("≤ {:.0} ms", ms.ceil()),
            Some(ms) => format!("≤ {:.1} s", (ms / 100.0).ceil() / 10.0),
            None => "unknown".to_owned(),
        };
        let lost = match record.cause {
            _ if !record.lost.is_empty() => record.lost.to_string(),
            Reason::Forced => "unknown, because it was forced".to_owned(),
            _ => "none known".to_owned(),
        };
        let drain = record.drain.map(|drain| {
            let timed_out = if drain.timed_out { " (timed out)" } else { "" };
            format!(
                "drain before the switchover: {} ms{timed_out}, in addition to the downtime",
                drain.ms
            )
        });
        Self {
            epoch: record.epoch,
            at: record.at.0.clone(),
            cause: record.cause,
            servers: from.map_or_else(|| record.to.clone(), |from| format!("{from} -> {}", record.to)),
            phases: [
                ("election", elected),
                ("catch-up", caught_up),
                ("lease acquisition", claimed),
                ("lease wait", waited),
                ("promotion", promoted),
                ("publication", published),
            ],
            downtime: format!("write downtime: {downtime}"),
            impact: [
                format!("sum of the phases: {:.1} ms", record.phases.total()),
                format!("lost transactions: {lost}"),
            ],
            lost_transactions: !record.lost.is_empty(),
            notes: drain
                .into_iter()
                .chain(record.asked_by.iter().map(|user| format!("requested by: {user}")))
                .collect(),
        }
    }
}
