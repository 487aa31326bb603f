//! Builds the statements that read a session's values, restore them, and prove that they were restored. Uses no I/O
//! (`docs/reference/sessions.md`).

use std::collections::BTreeSet;

use super::end::{End, Reason};
use super::reports::{Reports, TRACKING};
use super::sql::MAX_NAMES;
use super::values::{Literal, PARSING, Rows, literals, select, use_schema};
use super::wire::{self, Capabilities};

/// These variables always move, like [`PARSING`], because another default on the next server would change results.
const ALWAYS: &str =
    "autocommit character_set_results net_write_timeout sql_select_limit transaction_isolation transaction_read_only";
/// The values that are not variables.
const FIXED: [&str; 4] = ["DATABASE()", "CURRENT_ROLE()", "LAST_INSERT_ID()", "CURRENT_USER()"];
/// The limit for the values of all user variables. The router holds several copies.
const MAX_USER_BYTES: usize = 1 << 20;

/// Lists the user variables, if the account may. An empty name shows that `performance_schema` knows the session.
pub(super) const LIST_USER_VARIABLES: &str = "SELECT _binary'' FROM DUAL WHERE PS_CURRENT_THREAD_ID() IS NOT NULL \
    UNION ALL SELECT CAST(VARIABLE_NAME AS BINARY) FROM performance_schema.user_variables_by_thread \
    WHERE THREAD_ID = PS_CURRENT_THREAD_ID() LIMIT 1000";
/// Lists the system variables that differ from their default, and whether they have one. It needs no privilege.
pub(super) const LIST_DIFFERENCES: &str = "SELECT /*+ SET_VAR(sql_big_selects = ON) MAX_EXECUTION_TIME(5000) */ \
    CAST(VARIABLE_NAME AS BINARY), CAST(g.VARIABLE_NAME IS NOT NULL AS BINARY) \
    FROM performance_schema.session_variables s LEFT JOIN performance_schema.global_variables g USING (VARIABLE_NAME) \
    WHERE NOT (s.VARIABLE_VALUE <=> g.VARIABLE_VALUE) LIMIT 1000";

/// The values of a session.
#[derive(Default)]
pub(super) struct SessionState {
    /// The expressions that must read the same after a move: [`FIXED`], the user variables, and the system variables
    /// that were set.
    required: Vec<String>,
    /// Variables whose default has changed since the login. The account may not be able to set them.
    defaults: Vec<String>,
    /// Bounds the size of the user variables.
    condition: String,
    /// The values of `required`, and then of `defaults`.
    values: Vec<Literal>,
}

/// The statements that raise `sql_select_limit`, and that set it back.
pub(super) struct SelectLimit {
    pub(super) lift: String,
    pub(super) restore: String,
}

impl SessionState {
    /// Chooses the values to read. `differences` is the result of [`LIST_DIFFERENCES`]. Fails if the session has a
    /// variable that cannot move.
    pub(super) fn new(reports: &Reports, user_names: &BTreeSet<String>, differences: &Rows) -> Result<Self, End> {
        let mut system_names = reports.variables.clone();
        system_names.extend(PARSING.map(str::to_owned));
        system_names.extend(ALWAYS.split(' ').map(str::to_owned));
        system_names.extend(TRACKING.map(|(name, _)| name.to_owned()));
        let defaults = changed_defaults(&system_names, differences)?;

        let is_utf8 = reports.context.get("character_set_client").starts_with("utf8");
        let can_write_names = is_utf8 || user_names.iter().all(|name| name.is_ascii());
        if user_names.len() > MAX_NAMES || !can_write_names {
            let why = format!("it has over {MAX_NAMES} user variables, or one whose name needs UTF-8");
            return Err(Reason::UserVariables.because(why));
        }

        let user_variables: Vec<_> = user_names
            .iter()
            .map(|name| format!("@`{}`", name.replace('`', "``")))
            .collect();
        let size: String = user_variables
            .iter()
            .map(|name| format!(" + IFNULL(LENGTH({name}), 0)"))
            .collect();
        let condition = format!("0{size} <= {MAX_USER_BYTES}");

        let mut required = Vec::from(FIXED.map(str::to_owned));
        required.extend(user_variables);
        // In alphabetical order, `collation_connection` follows its character set, and `sql_big_selects` follows
        // `max_join_size`.
        required.extend(system_names.iter().map(|name| system_variable(name)));

        Ok(Self {
            required,
            defaults,
            condition,
            values: Vec::new(),
        })
    }

    /// Builds the query that reads all values. It returns no row if the user variables are too large.
    pub(super) fn query(&self) -> String {
        select(self.required.iter().chain(&self.defaults), &self.condition)
    }

    /// Stores the result of [`Self::query`]. Fails if it is incomplete, or shows that a tracker was changed.
    pub(super) fn read(&mut self, result: &Rows) -> Result<(), End> {
        if result.rows.is_empty() {
            return Err(Reason::UserVariables.because("its user variables hold more than 1 MB"));
        }

        let count = self.required.len() + self.defaults.len();
        self.values = literals(result)
            .filter(|values| values.len() == count)
            .ok_or(Reason::Failed)?;

        // This variable has a collation, which only a result's columns show.
        if let Some(index) = self.index_of("character_set_results")
            && self.values[index].bytes.is_some()
        {
            self.values[index].steps = vec![result.columns[0].collation_id.to_string()];
        }

        for (tracker, required_value) in TRACKING {
            let value = self.value(tracker);
            // A boolean variable that is ON reads as 1.
            if value != required_value && value != "1" {
                return Err(Reason::Unsupported.into());
            }
        }
        Ok(())
    }

    /// Returns the index of a required system variable in `values`.
    fn index_of(&self, variable: &str) -> Option<usize> {
        let expression = system_variable(variable);
        self.required.iter().position(|required| *required == expression)
    }

    /// Returns the value of a required system variable, or the empty string for any other.
    fn value(&self, variable: &str) -> String {
        self.index_of(variable)
            .map(|index| self.values[index].text())
            .unwrap_or_default()
    }

    /// Returns the statements that keep `sql_select_limit` from cutting the result of a `SHOW`, or `None` if the limit
    /// is already above 255.
    pub(super) fn lift_limit(&self) -> Option<SelectLimit> {
        let current: u8 = self.value("sql_select_limit").parse().ok()?;
        let set_limit = |limit: u8| format!("SET SESSION sql_select_limit = {limit}");
        Some(SelectLimit {
            lift: set_limit(u8::MAX),
            restore: set_limit(current),
        })
    }

    /// Returns the commands that give a new session this state. Their errors can be ignored, because the last command
    /// reads the values back for [`Self::verify`].
    pub(super) fn restore(&self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        let query = |sql: &str| wire::query(capabilities, sql);
        // The values begin with those of `FIXED`.
        let schema = &self.values[0];
        let roles = &self.values[1];
        let last_insert_id = &self.values[2];

        // Names are in UTF-8. Roles come first, because the other commands may need their privileges. Only a change
        // of `autocommit` updates its status flag.
        let mut commands = vec![
            query("SET NAMES utf8mb4, autocommit = 1"),
            query(&format!("SET ROLE {}", roles.text())),
        ];
        if let Some(schema) = &schema.bytes {
            commands.push(use_schema(schema));
        }
        commands.push(query(&format!("DO LAST_INSERT_ID({})", last_insert_id.steps.concat())));

        let names = self.required.iter().chain(&self.defaults);
        for (name, value) in names.zip(&self.values).skip(FIXED.len()) {
            let target = match name.strip_prefix("@@") {
                // Without a scope, a transaction's characteristics would apply only to the next one.
                Some(name) => format!("@@SESSION.{name}"),
                // A number in a user variable takes the connection's collation. The system variables come later, and
                // restore that collation.
                None => format!("collation_connection = '{}', {name}", value.collation),
            };
            for sql in &value.steps {
                commands.push(query(&format!("SET {target} = {sql}")));
            }
        }

        commands.push(query(&select(&self.required, "TRUE")));
        commands
    }

    /// Checks that every required value is the same in the new session as in the old one.
    pub(super) fn verify(&self, restored: &Rows) -> Result<(), End> {
        let mut new_values = literals(restored).unwrap_or_default().into_iter();
        for (name, old) in self.required.iter().zip(&self.values) {
            let is_restored = new_values.next().is_some_and(|new| new.bytes == old.bytes);
            if !is_restored {
                return Err(Reason::Failed.because(format!("{name} cannot be restored on the new server")));
            }
        }
        Ok(())
    }
}

/// Returns the variables that differ from their global default, apart from the `required` ones. Fails if a required
/// variable has no default.
fn changed_defaults(required: &BTreeSet<String>, differences: &Rows) -> Result<Vec<String>, End> {
    let mut changed = Vec::new();
    for (name, has_default) in differences.texts(0).zip(differences.texts(1)) {
        let has_default = has_default == "1";
        let is_required = required.contains(&name);

        // A variable without a default, such as `timestamp` or `rand_seed1`, does not read as it was set.
        if is_required && !has_default {
            return Err(Reason::Unsupported.because(format!("it has set {name}")));
        }
        // The connection's collation always moves, and setting its character set would reset it.
        if !is_required && has_default && name != "character_set_connection" {
            changed.push(system_variable(&name));
        }
    }
    Ok(changed)
}

/// Returns the expression that reads a system variable. It has no scope, because a global variable that changes during
/// [`LIST_DIFFERENCES`] is listed too.
fn system_variable(name: &str) -> String {
    format!("@@{name}")
}
