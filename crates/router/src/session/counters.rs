//! Judges a session by the server's count of its statements, which includes those of stored programs. Uses no I/O.
//!
//! **Invariant:** the router counts a statement only if the server certainly has. A count that is too low closes a
//! session. One that is too high would hide a statement.

use std::collections::BTreeMap;

use super::end::{End, Reason};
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
const TABLE_EXISTS: u16 = 1050;

/// The statements that the router has seen on the current server connection, by counter.
#[derive(Debug, Default, Clone)]
pub(super) struct Seen(BTreeMap<&'static str, u64>);

impl Seen {
    /// Adds to a counter. `other` stands for all that are not [`CHECKED`].
    fn add(&mut self, counter: &'static str, count: u64) {
        *self.0.entry(counter).or_default() += count;
    }

    /// Counts the statements of a command that has been answered.
    pub(super) fn ran(&mut self, kinds: &[Kind], Outcome { completed, error, .. }: Outcome, is_prepared: bool) {
        let is_counted = match (kinds.get(completed), error) {
            (Some(Kind::Select | Kind::Set), Some(code)) => RUNTIME_ERRORS.contains(&code),
            (kind, error) => (kind, error) == (Some(&Kind::CreateTable), Some(TABLE_EXISTS)),
        };
        let counted = &kinds[..kinds.len().min(completed + usize::from(is_counted))];
        for kind in counted {
            self.add(
                CHECKED
                    .iter()
                    .find(|(it, _)| it == kind)
                    .map_or("other", |(_, name)| name),
                1,
            );
        }
        self.add("stmt_execute", u64::from(is_prepared && !counted.is_empty()));
        self.add("Questions", counted.len().max(1) as u64);
    }

    /// Accepts what `init_connect` has run, as far as that can only have set variables.
    pub(super) fn add_initial(&mut self, counters: &Rows) {
        let counters = parse(counters);
        CHECKED[..2]
            .iter()
            .for_each(|(_, name)| self.add(name, counters.get(*name).copied().unwrap_or(0)));
    }

    /// Checks the result of [`QUERY`]. Returns whether only the client's own statements can have set user variables.
    pub(super) fn check(&self, counters: &Rows, is_autocommit: bool) -> Result<bool, End> {
        let mut counters = parse(counters);
        let is_command = |name: &str| name.starts_with("stmt_") || ["admin_commands", "Questions"].contains(&name);
        let mut other = 0;
        for (name, count) in counters
            .iter()
            .filter(|(name, _)| !is_command(name) && CHECKED.iter().all(|it| it.1 != *name))
        {
            if !HARMLESS.split(' ').any(|harmless| name.starts_with(harmless)) {
                let reason = if name == "flush" || name == "lock_instance" {
                    Reason::Lock
                } else {
                    Reason::Unsupported
                };
                return Err(reason.because(format!(
                    "it has run a statement that can leave state behind (Com_{name})"
                )));
            }
            other += count;
        }
        counters.insert("other".to_owned(), other);
        let unseen = |name: &str| {
            counters
                .get(name)
                .unwrap_or(&0)
                .checked_sub(*self.0.get(name).unwrap_or(&0))
        };
        if unseen("create_table") > Some(0) {
            return Err(Reason::TemporaryTable.into());
        }
        if !counters.contains_key("Questions") || self.0.keys().any(|name| unseen(name).is_none()) {
            return Err(Reason::Failed.because("its status counters are incomplete, as after FLUSH STATUS"));
        }
        let unseen = |name| unseen(name).unwrap_or(0);
        // Without autocommit, a savepoint can precede the status flag of its transaction.
        if unseen("savepoint") > 0 && !is_autocommit {
            return Err(Reason::Transaction.because("it may have a savepoint of a stored program"));
        }
        // The server runs a prepared statement again, and counts it again, if its tables have changed.
        let repeated_selects = unseen("stmt_execute").saturating_sub(unseen("other"));
        let others = ["set_option", "get_diagnostics", "call_procedure"];
        Ok(unseen("select") <= repeated_selects && others.into_iter().all(|name| unseen(name) == 0))
    }
}

fn parse(counters: &Rows) -> BTreeMap<String, u64> {
    let names = counters.texts(0).map(|name| name.trim_start_matches("Com_").to_owned());
    names
        .zip(
            counters
                .texts(1)
                .map(|count| count.parse().unwrap_or(u64::from(u32::MAX))),
        )
        .collect()
}
