//! Decides whether a session's state can move, and builds the statements that read and restore it. Uses no I/O
//! (`docs/sessions.md`).
//!
//! The router has seen the names of the variables that the client set. The server's counters then show whether
//! other statements have run, for example in a stored program. They do not show an assignment inside an expression, so
//! the server's list of user variables is used whenever the account may read it.

use std::collections::BTreeMap;

use super::sql::{Counts, Effects, MAX_NAMES};
use super::tracker::Tracker;
use super::unmovable::{Reason, Unmovable};
use super::values::{Literal, Rows, literals, select, session_variable, set, use_schema};
use super::wire::{self, Capabilities};

/// These variables always move, because a default that differs on the next server would change results.
const ALWAYS: [&str; 9] = [
    "autocommit",
    "character_set_client",
    "character_set_results",
    "collation_connection",
    "sql_mode",
    "sql_select_limit",
    "time_zone",
    "transaction_isolation",
    "transaction_read_only",
];
/// Reading these does not tell what was set.
const UNREADABLE: [&str; 6] =
    ["timestamp", "rand_seed1", "rand_seed2", "gtid_next", "pseudo_thread_id", "pseudo_replica_mode"];
/// In these character sets a byte within a character can look like a backslash, which misleads the lexer.
const AMBIGUOUS_CHARSETS: [&str; 5] = ["big5", "cp932", "gb18030", "gbk", "sjis"];

/// Reads the counters. `performance_schema` does not have them.
pub(super) const COUNTERS: &str = "SHOW SESSION STATUS WHERE Variable_name IN ('Questions', 'Com_set_option', \
    'Com_select', 'Com_stmt_reprepare', 'Com_call_procedure', 'Com_create_table', 'Com_flush', 'Com_lock_instance', \
    'Com_ha_open', 'Com_prepare_sql', 'Com_set_resource_group', 'Com_xa_start', 'Com_xa_commit', 'Com_xa_rollback')";
/// Lists the user variables, if the account may. An empty name shows that `performance_schema` knows the session.
pub(super) const LIST_USER_VARIABLES: &str = "SELECT _binary'' FROM DUAL WHERE PS_CURRENT_THREAD_ID() IS NOT NULL \
    UNION ALL SELECT CAST(VARIABLE_NAME AS BINARY) FROM performance_schema.user_variables_by_thread \
    WHERE THREAD_ID = PS_CURRENT_THREAD_ID() LIMIT 1000";
/// Releases the user locks and counts them. It is the only way to count them, so it runs last.
pub(super) const RELEASE_LOCKS: &str = "SELECT CAST(RELEASE_ALL_LOCKS() AS BINARY) LIMIT 1";

/// The variables to read.
pub(super) struct Names {
    system: Vec<String>,
    user: Vec<String>,
}

/// The values that are not variables of the session. `init_connect` is needed to interpret the counters.
const FIXED: [&str; 4] = ["DATABASE()", "CURRENT_ROLE()", "LAST_INSERT_ID()", "@@GLOBAL.init_connect"];

impl Names {
    pub(super) fn of(tracker: &Tracker) -> Result<Self, Unmovable> {
        if tracker.variables.len() > MAX_NAMES || UNREADABLE.iter().any(|name| tracker.variables.contains(*name)) {
            return Err(Reason::Unsupported.into());
        }
        let mut system: Vec<_> = tracker.variables.iter().map(String::as_str).chain(ALWAYS).collect();
        // In this order `collation_connection` follows its character set, and `sql_big_selects` `max_join_size`.
        system.sort_unstable();
        system.dedup();
        let user = tracker.user_variables.iter().filter_map(|name| String::from_utf8(name.clone()).ok());
        // An unterminated name comes from a statement that the server rejected.
        let is_complete =
            |name: &String| !name[1..].starts_with(['`', '\'', '"']) || (name.len() > 3 && name.ends_with(&name[1..2]));
        Ok(Self {
            system: system.into_iter().map(session_variable).collect(),
            user: user.filter(is_complete).collect(),
        })
    }

    pub(super) fn query(&self) -> String {
        select(FIXED.into_iter().chain(self.system.iter().chain(&self.user).map(String::as_str)))
    }

    pub(super) fn read(self, result: &Rows) -> Result<SessionState, Unmovable> {
        let count = FIXED.len() + self.system.len() + self.user.len();
        let mut values = literals(result).filter(|values| values.len() == count).ok_or(Reason::Failed)?.into_iter();
        let [schema, roles, last_insert_id, init_connect] = [(); 4].map(|()| values.next().and_then(|it| it.bytes));
        let text = |bytes: Option<Vec<u8>>| bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(Reason::Failed);
        Ok(SessionState {
            schema,
            roles: text(roles)?,
            last_insert_id: text(last_insert_id)?.parse().map_err(|_| Reason::Failed)?,
            init_connect: Effects::of(&init_connect.unwrap_or_default(), true),
            system: self.system.into_iter().zip(values.by_ref()).collect(),
            user: self.user.into_iter().zip(values).filter(|(_, value)| value.bytes.is_some()).collect(),
        })
    }
}

/// Replaces the user variables that the router has seen by the result of [`LIST_USER_VARIABLES`]. Returns false if the
/// server could not list them.
pub(super) fn adopt_names(tracker: &mut Tracker, listed: &Rows) -> Result<bool, Unmovable> {
    if listed.rows.is_empty() {
        return Ok(false);
    }
    let names = listed.texts(0).filter(|name| !name.is_empty());
    tracker.user_variables = names.map(|name| format!("@`{}`", name.replace('`', "``")).into()).collect();
    if tracker.user_variables.len() > MAX_NAMES {
        return Err(Unmovable(Reason::UserVariables, format!("it has more than {MAX_NAMES} user variables")));
    }
    Ok(true)
}

/// What moves with a session, apart from its prepared statements.
pub(super) struct SessionState {
    schema: Option<Vec<u8>>,
    roles: String,
    last_insert_id: u64,
    init_connect: Effects,
    system: BTreeMap<String, Literal>,
    user: BTreeMap<String, Literal>,
}

impl SessionState {
    fn value(&self, name: &str) -> &[u8] {
        self.system.get(&session_variable(name)).and_then(|value| value.bytes.as_deref()).unwrap_or_default()
    }

    /// Returns the statements around [`COUNTERS`] that keep `sql_select_limit` from cutting its result.
    pub(super) fn lift_limit(&self) -> Option<[String; 2]> {
        let limit: u8 = String::from_utf8_lossy(self.value("sql_select_limit")).parse().ok()?;
        Some([u8::MAX, limit].map(|limit| format!("SET SESSION sql_select_limit = {limit}")))
    }

    /// Checks the result of [`COUNTERS`]. Returns whether the router has seen the names of all user variables.
    pub(super) fn check(&self, tracker: &Tracker, mut seen: Counts, counters: &Rows) -> Result<bool, Unmovable> {
        let counters: BTreeMap<_, _> = counters.texts(0).zip(counters.texts(1)).collect();
        let count = |name: &str| counters.get(name).and_then(|value| value.parse::<u64>().ok()).ok_or(Reason::Failed);
        if count("Questions")? < seen.queries {
            return Err(Unmovable(Reason::Failed, "FLUSH STATUS has reset the counters that describe it".to_owned()));
        }
        let obstacles = [
            (count("Com_xa_start")? > count("Com_xa_commit")? + count("Com_xa_rollback")?, Reason::Transaction),
            (count("Com_create_table")? > seen.creates, Reason::TemporaryTable),
            (count("Com_flush")? > 0 || count("Com_lock_instance")? > 0, Reason::Lock),
            (count("Com_ha_open")? > 0 || count("Com_prepare_sql")? > 0, Reason::Unsupported),
            (count("Com_set_resource_group")? > 0, Reason::Unsupported),
        ];
        if let Some((_, reason)) = obstacles.into_iter().find(|(applies, _)| *applies) {
            return Err(reason.into());
        }
        let charset = String::from_utf8_lossy(self.value("character_set_client"));
        let is_readable =
            |name: &Vec<u8>| name.is_ascii() || (charset.starts_with("utf8") && str::from_utf8(name).is_ok());
        if !tracker.user_variables.iter().all(is_readable) {
            return Err(Unmovable(Reason::UserVariables, "a user variable's name is not in UTF-8".to_owned()));
        }
        seen += self.init_connect.counts;
        // No query reveals all that a SET can do, such as configure the next transaction.
        if count("Com_set_option")? > seen.sets {
            return Err(Unmovable(Reason::Unsupported, "a stored program or a failed batch has run SET".to_owned()));
        }
        if AMBIGUOUS_CHARSETS.contains(&&*charset) {
            return Err(Unmovable(Reason::Unsupported, format!("the router cannot read statements in {charset}")));
        }
        // A stored program can also set a user variable with SELECT INTO.
        Ok(count("Com_select")? <= seen.selects + count("Com_stmt_reprepare")?
            && count("Com_call_procedure")? == 0
            && self.init_connect.user_variables.is_empty()
            && tracker.user_variables.len() <= MAX_NAMES)
    }

    /// Returns the commands that give a new session this state.
    pub(super) fn restore(&self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        let query = |sql: &str| wire::query(capabilities, sql);
        // Names are in UTF-8. Roles come first, because the other commands may need their privileges.
        let mut commands = vec![query("SET NAMES utf8mb4"), query(&format!("SET ROLE {}", self.roles))];
        commands.extend(self.schema.as_deref().map(use_schema));
        let sets = [set(self.user.iter()), set(self.system.iter())];
        commands.extend(sets.iter().flatten().map(|sql| query(sql)));
        commands.push(query(&format!("DO LAST_INSERT_ID({})", self.last_insert_id)));
        commands
    }
}
