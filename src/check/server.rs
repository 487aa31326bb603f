//! Reads the local server once for all rules.

use std::collections::BTreeMap;

use super::privileges;
use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::grants::{self, Grants};
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::facts::{self, Reading, setup};
use crate::os::runtime::exit::Exit;
use mysql_ha_core::eligibility::requirements::SERVER_RULE;
use mysql_ha_core::model::facts::ServerFacts;

/// The local server, as the agent's account sees it.
pub(super) struct Server {
    /// The connection for queries that only one rule needs.
    pub conn: LazyConnection,
    pub facts: ServerFacts,
    /// `None` if they cannot be read, which the rule `mysql-settings` reports.
    pub variables: Option<Variables>,
    pub grants: Result<Grants, MysqlError>,
}

pub(super) struct Variables {
    pub global: BTreeMap<String, String>,
    /// The names of those that mysqld's command line sets.
    pub command_line: Vec<String>,
}

impl Variables {
    /// Returns a global variable, or an empty string if it does not exist.
    pub(super) fn get(&self, name: &str) -> &str {
        self.global.get(name).map_or("", String::as_str)
    }
}

/// Returns the server, or reports why no rule can be checked on it.
pub(super) async fn read(config: &Config, report: &mut Report) -> Option<Server> {
    let target = own_target(config);
    let mut conn = LazyConnection::new(target.clone());

    let facts = match facts::once(&mut conn, &config.heartbeat.schema, QUERY_TIMEOUT).await {
        Ok(Reading::Facts(facts)) => *facts,
        Ok(Reading::Unsupported(why)) => {
            report.fail(
                SERVER_RULE,
                why,
                "reconfigure or upgrade MySQL, or do not run an agent on this server",
            );
            return None;
        }
        Err(error) => {
            let hint = "start mysqld, or check mysql.socket, mysql.host, mysql.user and mysql.password";
            report.fail("mysql-connection", error.message(), hint);

            // A server that returns an error is reachable, and a missing privilege may be the cause.
            if matches!(error, MysqlError::Server { .. }) {
                let grants = grants::of_session(&mut conn, QUERY_TIMEOUT).await;
                privileges::privileges(config, report, &grants);
            } else {
                report.unreachable = Some(Exit::MysqlUnreachable);
            }
            return None;
        }
    };
    report.pass(
        "mysql-connection",
        format!("connected to MySQL {} at {}", facts.version, target.location()),
    );

    let variables = match read_variables(&mut conn).await {
        Ok(variables) => Some(variables),
        Err(error) => {
            report.fail("mysql-settings", error, RUN_GRANTS);
            None
        }
    };
    let grants = grants::of_session(&mut conn, QUERY_TIMEOUT).await;

    Some(Server {
        conn,
        facts,
        variables,
        grants,
    })
}

/// Reads the global variables, and which of them mysqld's command line sets.
async fn read_variables(conn: &mut LazyConnection) -> Result<Variables, MysqlError> {
    let sql = "SELECT VARIABLE_NAME AS name FROM performance_schema.variables_info \
               WHERE VARIABLE_SOURCE = 'COMMAND_LINE'";
    let rows = conn.rows(sql, QUERY_TIMEOUT).await?;
    let command_line = rows.iter().map(|row| row.text_or_empty("name")).collect();

    let connection = conn.open(QUERY_TIMEOUT).await?;
    let global = setup::variables(connection, QUERY_TIMEOUT).await?;
    Ok(Variables { global, command_line })
}
