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

impl SessionState {
    /// Chooses what to read. `differences` is the result of [`LIST_DIFFERENCES`].
    pub(super) fn new(reports: &Reports, user: &BTreeSet<String>, differences: &Rows) -> Result<Self, End> {
        let (mut state, mut system) = (Self::default(), reports.variables.clone());
        system.extend(
            PARSING
                .into_iter()
                .chain(ALWAYS.split(' '))
                .chain(TRACKING.map(|(name, _)| name))
                .map(str::to_owned),
        );
        for (name, has_default) in differences.texts(0).zip(differences.texts(1)) {
            match (system.contains(&name), has_default == "1") {
                // A variable without a default, such as `timestamp` or `rand_seed1`, does not read as it was set.
                (true, false) => return Err(Reason::Unsupported.because(format!("it has set {name}"))),
                // Its collation always moves, and setting it would reset that.
                (false, true) if name != "character_set_connection" => state.defaults.push(system_variable(&name)),
                _ => {}
            }
        }
        let is_utf8 = reports.context.get("character_set_client").starts_with("utf8");
        if user.len() > MAX_NAMES || !(is_utf8 || user.iter().all(|name| name.is_ascii())) {
            let why = format!("it has over {MAX_NAMES} user variables, or one whose name needs UTF-8");
            return Err(Reason::UserVariables.because(why));
        }
        let user = user.iter().map(|name| format!("@`{}`", name.replace('`', "``")));
        let size: String = user
            .clone()
            .map(|name| format!(" + IFNULL(LENGTH({name}), 0)"))
            .collect();
        state.condition = format!("0{size} <= {MAX_USER_BYTES}");
        state.required.extend(FIXED.map(str::to_owned).into_iter().chain(user));
        // In this order `collation_connection` follows its character set, and `sql_big_selects` `max_join_size`.
        state.required.extend(system.iter().map(|name| system_variable(name)));
        Ok(state)
    }

    pub(super) fn query(&self) -> String {
        select(self.required.iter().chain(&self.defaults), &self.condition)
    }

    /// Takes the result of [`Self::query`].
    pub(super) fn read(&mut self, result: &Rows) -> Result<(), End> {
        if result.rows.is_empty() {
            return Err(Reason::UserVariables.because("its user variables hold more than 1 MB"));
        }
        let count = self.required.len() + self.defaults.len();
        self.values = literals(result)
            .filter(|values| values.len() == count)
            .ok_or(Reason::Failed)?;
        // The variable has a collation, which only a result's columns show.
        let results = self
            .required
            .iter()
            .zip(&mut self.values)
            .find(|(name, _)| *name == "@@character_set_results");
        if let Some((_, results)) = results.filter(|(_, value)| value.bytes.is_some()) {
            results.steps = vec![result.columns[0].0.to_string()];
        }
        let is_on = |(name, value): &(&str, &str)| [*value, "1"].contains(&&*self.value(name));
        if TRACKING.iter().all(is_on) {
            Ok(())
        } else {
            Err(Reason::Unsupported.into())
        }
    }

    fn value(&self, variable: &str) -> String {
        let position = self.required.iter().position(|name| *name == system_variable(variable));
        position.map(|at| self.values[at].text()).unwrap_or_default()
    }

    /// Returns the statements around a `SHOW` that keep `sql_select_limit` from cutting its result.
    pub(super) fn lift_limit(&self) -> Option<[String; 2]> {
        let limit: u8 = self.value("sql_select_limit").parse().ok()?;
        Some([u8::MAX, limit].map(|limit| format!("SET SESSION sql_select_limit = {limit}")))
    }

    /// Returns the commands that give a new session this state. They may fail: the last one is for [`Self::verify`].
    pub(super) fn restore(&self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        let query = |sql: &str| wire::query(capabilities, sql);
        let [schema, roles, last_insert_id] = [0, 1, 2].map(|at| &self.values[at]);
        // Names are in UTF-8. Roles come first, because the other commands may need their privileges. Only a change
        // of `autocommit` updates its status flag.
        let mut commands = vec![
            query("SET NAMES utf8mb4, autocommit = 1"),
            query(&format!("SET ROLE {}", roles.text())),
        ];
        commands.extend(schema.bytes.as_deref().map(use_schema));
        commands.push(query(&format!("DO LAST_INSERT_ID({})", last_insert_id.steps.concat())));
        for (name, value) in self
            .required
            .iter()
            .chain(&self.defaults)
            .zip(&self.values)
            .skip(FIXED.len())
        {
            // Without a scope, a transaction's characteristics would apply only to the next one.
            // A number takes the connection's collation. The system variables come later, and restore that.
            let user = format!("collation_connection = '{}', {name}", value.collation);
            let target = name.strip_prefix("@@").map_or(user, |name| format!("@@SESSION.{name}"));
            commands.extend(value.steps.iter().map(|sql| query(&format!("SET {target} = {sql}"))));
        }
        commands.push(query(&select(&self.required, "TRUE")));
        commands
    }

    /// Checks that the new session reads as the old one did.
    pub(super) fn verify(&self, restored: &Rows) -> Result<(), End> {
        let mut restored = literals(restored).unwrap_or_default().into_iter();
        let mut old = self.required.iter().zip(&self.values);
        match old.find(|(_, old)| restored.next().is_none_or(|new| new.bytes != old.bytes)) {
            Some((name, _)) => Err(Reason::Failed.because(format!("{name} cannot be restored on the new server"))),
            None => Ok(()),
        }
    }
}

/// Has no scope, because a global variable that changes during [`LIST_DIFFERENCES`] is listed too.
fn system_variable(name: &str) -> String {
    format!("@@{name}")
}
