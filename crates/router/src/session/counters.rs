//! Judges a session by the server's count of its statements, which includes those of stored programs. Uses no I/O.
//!
//! **Invariant:** the router counts a statement only if the server certainly has. A count that is too low closes a
//! session. One that is too high would hide a statement.

use std::collections::BTreeMap;

use super::end::{End, Reason};
use super::error_code::TABLE_EXISTS;
use super::sql::Kind;
use super::values::Rows;
use super::wire::Outcome;

/// Reads the counters. `performance_schema` does not have them.
pub(super) const QUERY: &str =
    "SHOW SESSION STATUS WHERE Value <> '0' AND (LEFT(Variable_name, 4) = 'Com_' OR Variable_name = 'Questions')";

/// The statements that leave nothing in a session but user variables, and what the trackers or status flags report.
/// These are the beginnings of the counters' names.
const HARMLESS: &str = "alter_ analyze assign_to_keycache begin call_procedure change_db check commit create_db \
    create_event create_function create_index create_library create_procedure create_role create_server create_spatial \
    create_trigger create_user create_view delete do drop_ empty_query explain_other get_diagnostics grant help insert \
    kill load lock_tables optimize preload_keys purge release_savepoint rename_ repair replace resignal revoke \
    rollback set_password set_role show_ signal truncate unlock_ update xa_";
/// The statements that are harmless if the router has read their text.
const CHECKED: [(Kind, &str); 4] = [
    (Kind::Select, "select"),
    (Kind::Set, "set_option"),
    (Kind::CreateTable, "create_table"),
    (Kind::Savepoint, "savepoint"),
];
/// Errors that the parser does not raise for a `SELECT` or `SET`, so the server has counted the statement: about names,
/// privileges, grouping, locks, values, read-only and interruptions.
const RUNTIME_ERRORS: [u16; 19] = [
    1052, 1054, 1146, 1142, 1143, 1227, 1055, 1140, 1205, 1213, 3572, 1231, 1242, 1298, 1690, 3141, 1290, 1317, 3024,
];
/// The name under which all statements that are not [`CHECKED`] are counted together.
const OTHER: &str = "other";

/// The statements that the router has seen on the current server connection, by counter.
#[derive(Debug, Default, Clone)]
pub(super) struct StatementCounts(BTreeMap<&'static str, u64>);

impl StatementCounts {
    fn add(&mut self, counter: &'static str, count: u64) {
        *self.0.entry(counter).or_default() += count;
    }

    /// Counts the statements of a command that has been answered.
    pub(super) fn record(&mut self, kinds: &[Kind], outcome: Outcome, is_prepared: bool) {
        // The server has counted the completed statements and, after some errors, the one that failed.
        let is_failure_counted = match (kinds.get(outcome.completed), outcome.error) {
            (Some(Kind::Select | Kind::Set), Some(code)) => RUNTIME_ERRORS.contains(&code),
            (Some(Kind::CreateTable), Some(code)) => code == TABLE_EXISTS,
            _ => false,
        };
        let counted = kinds.len().min(outcome.completed + usize::from(is_failure_counted));

        for &kind in &kinds[..counted] {
            self.add(counter_name(kind), 1);
        }
        self.add("stmt_execute", u64::from(is_prepared && counted > 0));
        self.add("Questions", counted.max(1) as u64);
    }

    /// Counts the `SELECT` and `SET` statements of `init_connect` as seen, because they can only have set variables.
    /// `counters` is the result of [`QUERY`] in a new session.
    pub(super) fn add_initial(&mut self, counters: &Rows) {
        let counters = parse(counters);
        for kind in [Kind::Select, Kind::Set] {
            let name = counter_name(kind);
            self.add(name, counters.get(name).copied().unwrap_or(0));
        }
    }

    /// Compares the result of [`QUERY`] with these counts. Returns whether only the client's own statements can have
    /// set user variables. Fails if the session may have state that cannot move.
    pub(super) fn check(&self, counters: &Rows, is_autocommit: bool) -> Result<bool, End> {
        let mut counters = parse(counters);
        let other = sum_other_statements(&counters)?;
        counters.insert(OTHER.to_owned(), other);

        let on_server = |name: &str| counters.get(name).copied().unwrap_or(0);
        let unseen = |name: &str| {
            let seen = self.0.get(name).copied().unwrap_or(0);
            on_server(name).saturating_sub(seen)
        };

        if unseen("create_table") > 0 {
            return Err(Reason::TemporaryTable.into());
        }

        let server_counted_fewer = self.0.iter().any(|(name, seen)| on_server(name) < *seen);
        if !counters.contains_key("Questions") || server_counted_fewer {
            return Err(Reason::Failed.because("its status counters are incomplete, as after FLUSH STATUS"));
        }

        // Without autocommit, a savepoint can precede the status flag of its transaction.
        if unseen("savepoint") > 0 && !is_autocommit {
            return Err(Reason::Transaction.because("it may have a savepoint of a stored program"));
        }

        // The server runs a prepared statement again, and counts it again, if its tables have changed.
        let repeated_selects = unseen("stmt_execute").saturating_sub(unseen(OTHER));
        let saw_all_selects = unseen("select") <= repeated_selects;
        let saw_all_assignments = ["set_option", "get_diagnostics", "call_procedure"]
            .into_iter()
            .all(|name| unseen(name) == 0);
        Ok(saw_all_selects && saw_all_assignments)
    }
}

/// Returns the name of the counter for statements of this kind.
fn counter_name(kind: Kind) -> &'static str {
    CHECKED
        .iter()
        .find(|(checked, _)| *checked == kind)
        .map_or(OTHER, |(_, name)| name)
}

/// Returns the number of statements that are not [`CHECKED`]. Fails if one of them is not [`HARMLESS`].
fn sum_other_statements(counters: &BTreeMap<String, u64>) -> Result<u64, End> {
    let mut sum = 0;
    for (name, count) in counters {
        let counts_protocol_commands = name.starts_with("stmt_") || name == "admin_commands" || name == "Questions";
        let is_checked = CHECKED.iter().any(|(_, checked)| checked == name);
        if counts_protocol_commands || is_checked {
            continue;
        }

        let is_harmless = HARMLESS.split(' ').any(|prefix| name.starts_with(prefix));
        if !is_harmless {
            let reason = match name.as_str() {
                "flush" | "lock_instance" => Reason::Lock,
                _ => Reason::Unsupported,
            };
            let why = format!("it has run a statement that can leave state behind (Com_{name})");
            return Err(reason.because(why));
        }
        sum += count;
    }
    Ok(sum)
}

/// Returns the result of [`QUERY`] by counter name, without `Com_`. An unreadable count is taken to be very high.
fn parse(counters: &Rows) -> BTreeMap<String, u64> {
    let names = counters.texts(0).map(|name| name.trim_start_matches("Com_").to_owned());
    let counts = counters
        .texts(1)
        .map(|count| count.parse().unwrap_or(u64::from(u32::MAX)));
    names.zip(counts).collect()
}
