//! Asks the server for its statements and dynamic variables, and derives other values for each variable.

use std::collections::BTreeMap;

use serde::Deserialize;
use support::{Cluster, Kind};

use super::catalog::{Action, Catalog, Target};
use super::session::{Session, SqlError, literal};

/// An entry of `variables.yaml`, which describes the fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Hint {
    values: Vec<String>,
    undo: String,
    cause: Vec<String>,
}

/// What the server under test offers.
pub(crate) struct Server {
    pub(crate) version: String,
    /// The names of the `statement/sql/%` instruments.
    pub(crate) statements: Vec<String>,
    pub(crate) dynamic_variables: usize,
    /// An action for each value of each variable, by name.
    pub(crate) settings: Vec<(String, Action)>,
    /// The dynamic variables for which no other value is known.
    pub(crate) without_values: Vec<String>,
}

const VARIABLES: &str = "SELECT VARIABLE_NAME, VARIABLE_VALUE, MIN_VALUE, MAX_VALUE \
    FROM performance_schema.global_variables JOIN performance_schema.variables_info USING (VARIABLE_NAME)";
const STATEMENTS: &str =
    "SELECT SUBSTRING(NAME, 15) FROM performance_schema.setup_instruments WHERE NAME LIKE 'statement/sql/%'";
const READ_ONLY_VARIABLE: u16 = 1238;
const SESSION_VARIABLE: u16 = 1228;

/// Surveys a cluster at rest, which is unusable afterwards.
pub(crate) async fn survey(cluster: &Cluster, catalog: &Catalog) -> Server {
    for host in &cluster.hosts {
        host.kill(Kind::Guard);
        host.kill(Kind::Agent);
    }
    let on_replica: Vec<(String, Option<String>, String, String)> = cluster.host("db2").query(VARIABLES).await;
    let on_replica: BTreeMap<_, _> = on_replica
        .into_iter()
        .map(|row| (row.0, row.1.unwrap_or_default()))
        .collect();
    let primary = cluster.host("db1");
    let mut server = Server {
        version: primary.value("SELECT @@version").await,
        statements: primary.query(STATEMENTS).await,
        dynamic_variables: 0,
        settings: Vec::new(),
        without_values: Vec::new(),
    };
    let mut session = Session::new(primary, false);
    for (name, current, min, max) in primary
        .query::<(String, Option<String>, String, String)>(VARIABLES)
        .await
    {
        let current = current.unwrap_or_default();
        let unchanged = format!("SET GLOBAL {name} = @@global.{name}");
        if let Err(SqlError::Refused(READ_ONLY_VARIABLE | SESSION_VARIABLE, _)) = session.rows(&unchanged).await {
            continue;
        }
        server.dynamic_variables += 1;
        let Hint {
            mut values,
            undo,
            mut cause,
        } = catalog.hints.get(&name).cloned().unwrap_or_default();
        if max != "0" {
            values.extend(numbers(&current, &min, &max));
        } else if values.is_empty() {
            values = choices(&mut session, &name, &current).await;
        }
        cause.push(name.clone());
        let before = server.settings.len();
        for value in values {
            let differs = |target: &Target| match target {
                Target::Primary => value != current,
                _ => on_replica.get(&name) != Some(&value),
            };
            let on: Vec<Target> = Target::USUAL.into_iter().filter(differs).collect();
            let label: String = value.replace(|c: char| !c.is_ascii_alphanumeric() && !"-.,".contains(c), "_");
            let label = format!("set:{name}={label}");
            if on.is_empty() || server.settings[before..].iter().any(|(other, _)| *other == label) {
                continue;
            }
            let steps = format!("SET GLOBAL {name} = {}", literal(Some(&value)));
            let (undo, cause, variable) = (undo.clone(), cause.clone(), Some(name.clone()));
            server.settings.push((
                label,
                Action {
                    steps,
                    undo,
                    on: Some(on),
                    local: false,
                    cause,
                    variable,
                },
            ));
        }
        if server.settings.len() == before {
            server.without_values.push(name);
        }
    }
    server
}

/// Returns the lowest other value, and a high one. The maximum is rarely plausible: most buffers allow 2^64 bytes.
fn numbers(current: &str, min: &str, max: &str) -> Vec<String> {
    let whole = |text: &str| text.split('.').next().and_then(|digits| digits.parse::<i128>().ok());
    let (Some(current), Some(min), Some(max)) = (whole(current), whole(min), whole(max)) else {
        return Vec::new();
    };
    let low = if current == min { min + 1 } else { min };
    let high = (current * 8).max(1000).min(max);
    [low, high]
        .into_iter()
        .filter(|value| *value != current)
        .map(|value| value.to_string())
        .collect()
}

/// Returns the first values of a boolean, an enumeration or a set. MySQL accepts their ordinals.
async fn choices(session: &mut Session, name: &str, current: &str) -> Vec<String> {
    let read = format!("SELECT VARIABLE_VALUE FROM performance_schema.global_variables WHERE VARIABLE_NAME = '{name}'");
    let mut values = Vec::new();
    for ordinal in 0..4 {
        if session.rows(&format!("SET GLOBAL {name} = {ordinal}")).await.is_ok() {
            values.extend(session.value(&read).await.expect("the variable can be read"));
            let restore = format!("SET GLOBAL {name} = {}", literal(Some(current)));
            session
                .rows(&restore)
                .await
                .unwrap_or_else(|error| panic!("{restore}: {error}"));
        }
    }
    // Each further value would need a batch of its own.
    values.retain(|value| value != current);
    values.truncate(3);
    // Some switches only trigger work, and others are refused in the server's present state.
    if ["ON", "OFF"].contains(&current) {
        values.extend(["ON", "OFF"].map(String::from));
    }
    values
}

#[test]
fn numbers_stay_in_range_and_differ() {
    assert_eq!(numbers("151", "1", "100000"), ["1", "1208"]);
    assert_eq!(numbers("0", "0", "50"), ["1", "50"]);
    assert_eq!(numbers("99.000000", "0", "99"), ["0"]);
}
