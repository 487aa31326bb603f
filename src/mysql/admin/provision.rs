//! What `init` reads from a server that has no agent account yet, and the statements that create the accounts.

use std::collections::{BTreeMap, BTreeSet};

use mysql_ha_core::model::message::Message;

use crate::mysql::connection::dialect::{Flavor, SemiSync};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, Row, STATEMENT_TIMEOUT, identifier, literal};
use crate::mysql::facts::setup;

const GRANTS: &str = include_str!("../../../packaging/grants.sql");

const PLUGINS: &str = "SELECT PLUGIN_NAME AS name, PLUGIN_LIBRARY IS NOT NULL AS has_library \
     FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE'";
/// Omits each [`local_account`], which needs no name resolution.
const ACCOUNTS: &str = "SELECT User, Host, ssl_type IN ('X509', 'SPECIFIED') AS x509, ssl_type = '' AS plaintext \
     FROM mysql.user WHERE Host <> 'localhost' \
     OR User NOT IN (SELECT TO_USER FROM mysql.role_edges WHERE FROM_USER = 'mysql_ha_agent' AND TO_HOST = '%')";
const REPLICA_ACCOUNTS: &str = "SELECT 1 FROM mysql.user WHERE Repl_slave_priv = 'Y' AND Create_user_priv = 'N'";
const GROUP_MEMBERS: &str =
    "SELECT 1 FROM performance_schema.replication_group_members WHERE MEMBER_STATE <> 'OFFLINE' AND MEMBER_ID <> ''";

/// A server as its administrator sees it. Unlike [`crate::mysql::facts`], this does not need GTIDs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Server {
    /// All global variables.
    pub variables: BTreeMap<String, String>,
    /// The source of each replication channel: its `host:port` and its `server_uuid`.
    pub sources: Vec<(String, String)>,
    /// The number of connected replicas.
    pub replicas: usize,
    /// Whether it has an account for replicas, besides its administrators.
    pub expects_replicas: bool,
    /// The names of the active plugins.
    pub plugins: BTreeSet<String>,
    /// Those that are neither built in nor listed in `mysql.plugin`, so that a startup option has to load them.
    pub option_plugins: BTreeSet<String>,
    /// The user and host of each account.
    pub accounts: Vec<(String, String)>,
    /// The users that can log in without TLS.
    pub plaintext_users: BTreeSet<String>,
    /// Whether an account needs a client certificate.
    pub verifies_clients: bool,
    /// The TLS certificate in use, as an absolute path or relative to `datadir`. Empty if there is none.
    pub certificate: String,
}

impl Server {
    /// Returns a global variable, or an empty string if it does not exist.
    pub(crate) fn variable(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.variable(name) == "ON"
    }

    /// Returns whether a semi-sync plugin with the old names is loaded.
    pub(crate) fn has_old_semi_sync(&self) -> bool {
        [SemiSync::Old.source(), SemiSync::Old.replica()]
            .iter()
            .any(|name| self.plugins.contains(*name))
    }
}

/// Reads the server. The inner error says why it is not supported.
pub(crate) async fn read(admin: &mut Connection) -> Result<Result<Server, Message>, MysqlError> {
    let variables = setup::variables(admin, STATEMENT_TIMEOUT).await?;
    let mut rows = async |sql: &str| admin.rows(sql, STATEMENT_TIMEOUT).await;
    let mut server = Server {
        variables,
        ..Server::default()
    };
    let mut flavor = Flavor {
        version: server.variable("version").to_owned(),
        comment: server.variable("version_comment").to_owned(),
        // `init` can enable GTIDs.
        gtid_mode: "ON".to_owned(),
        group_member: false,
    };
    flavor.group_member = flavor.unsupported().is_none() && !rows(GROUP_MEMBERS).await?.is_empty();
    if let Some(why) = flavor.unsupported() {
        return Ok(Err(why));
    }
    for row in rows("SHOW REPLICA STATUS").await? {
        let address = format!(
            "{}:{}",
            row.text_or_empty("Source_Host"),
            row.text_or_empty("Source_Port")
        );
        server.sources.push((address, row.text_or_empty("Source_UUID")));
    }
    server.replicas = rows("SHOW REPLICAS").await?.len();
    server.expects_replicas = !rows(REPLICA_ACCOUNTS).await?.is_empty();
    let listed: Vec<String> = rows("SELECT name FROM mysql.plugin")
        .await?
        .iter()
        .filter_map(Row::first_text)
        .collect();
    for row in rows(PLUGINS).await? {
        let name = row.text_or_empty("name");
        if row.is_on("has_library") && !listed.iter().any(|listed| listed.eq_ignore_ascii_case(&name)) {
            server.option_plugins.insert(name.clone());
        }
        server.plugins.insert(name);
    }
    for row in rows(ACCOUNTS).await? {
        server
            .accounts
            .push((row.text_or_empty("User"), row.text_or_empty("Host")));
        server
            .plaintext_users
            .extend(row.text("User").filter(|_| row.is_on("plaintext")));
        server.verifies_clients |= row.is_on("x509");
    }
    let certificate = rows("SHOW GLOBAL STATUS LIKE 'Current_tls_cert'").await?;
    server.certificate = certificate
        .first()
        .map(|row| row.text_or_empty("Value"))
        .unwrap_or_default();
    Ok(Ok(server))
}

/// Returns the statements of `packaging/grants.sql` for the agent's account. `schema` is `heartbeat.schema`.
pub(crate) fn agent_account(user: &str, password: &str, schema: &str) -> Vec<String> {
    let statements = grants().into_iter().filter(|sql| !sql.contains("'repl'@"));
    let named = statements.map(|sql| sql.replace("`mysql_ha`", &identifier(schema)));
    named
        .map(|sql| for_account(&sql, ("'agent'@", user), ("'@AGENT_PASSWORD@'", password)))
        .collect()
}

/// Returns the statements for the agent's account on the unix socket, where an account with `REQUIRE SSL` is refused.
/// It takes over the agent's logins at once, so it is created with its role.
pub(crate) fn local_account(user: &str, password: &str) -> [String; 2] {
    let (account, password) = (format!("{}@'localhost'", literal(user)), literal(password));
    let options = "DEFAULT ROLE 'mysql_ha_agent' PASSWORD EXPIRE NEVER";
    [
        format!("CREATE USER IF NOT EXISTS {account} IDENTIFIED BY {password} {options}"),
        format!("GRANT 'mysql_ha_agent' TO {account}"),
    ]
}

/// Returns the statements of `packaging/grants.sql` for a replication account.
pub(crate) fn replication_account(user: &str, password: &str) -> Vec<String> {
    let statements = grants().into_iter().filter(|sql| sql.contains("'repl'@"));
    statements
        .map(|sql| for_account(&sql, ("'repl'@", user), ("'@REPL_PASSWORD@'", password)))
        .collect()
}

fn grants() -> Vec<String> {
    let lines: Vec<&str> = GRANTS
        .lines()
        .filter(|line| !line.starts_with("--"))
        .map(str::trim)
        .collect();
    lines
        .join(" ")
        .split(';')
        .map(str::trim)
        .filter(|sql| !sql.is_empty())
        .map(str::to_owned)
        .collect()
}

/// `user` and `password` are each a placeholder and its value.
fn for_account(sql: &str, user: (&str, &str), password: (&str, &str)) -> String {
    sql.replace(user.0, &format!("{}@", literal(user.1)))
        .replace(password.0, &literal(password.1))
}

/// Returns the options in the `[client]` and `[mysql]` groups of an option file, such as `~/.my.cnf`. The syntax
/// follows "Using Option Files" in the MySQL manual. `!include` is ignored.
pub(crate) fn client_options(text: &str) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    let mut applies = false;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some((group, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            applies = ["client", "mysql"].contains(&group.trim().to_lowercase().as_str());
        } else if let Some((name, value)) = line.split_once('=').filter(|_| applies) {
            options.insert(name.trim().to_owned(), option_value(value.trim()));
        }
    }
    options
}

fn option_value(text: &str) -> String {
    let quote = text.chars().next().filter(|first| ['"', '\''].contains(first));
    let mut chars = text.chars().skip(usize::from(quote.is_some()));
    let mut value = String::new();
    while let Some(next) = chars.next().filter(|next| *next != quote.unwrap_or('#')) {
        match next {
            '\\' => match chars.next() {
                Some('s') => value.push(' '),
                Some('t') => value.push('\t'),
                Some('n') => value.push('\n'),
                Some(escaped @ ('\\' | '"' | '\'')) => value.push(escaped),
                other => value.extend(std::iter::once('\\').chain(other)),
            },
            _ => value.push(next),
        }
    }
    if quote.is_some() {
        value
    } else {
        value.trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_those_of_grants_sql() {
        let agent = agent_account("ha", "it's;secret", "beats");
        assert!(agent.contains(&"CREATE USER IF NOT EXISTS 'ha'@'%' IDENTIFIED BY 'it''s;secret'".to_owned()));
        let all = agent.join("\n");
        assert!(
            all.contains("ON `beats`.*") && !all.contains("'agent'") && !all.contains("'repl'"),
            "{all}"
        );
        insta::assert_snapshot!(replication_account("repl_db2", "secret").join("\n"), @r"
        CREATE USER IF NOT EXISTS 'repl_db2'@'%' IDENTIFIED BY 'secret'
        ALTER USER 'repl_db2'@'%' PASSWORD EXPIRE NEVER
        GRANT REPLICATION SLAVE ON *.* TO 'repl_db2'@'%'
        ");
    }

    #[test]
    fn reads_the_client_groups_of_an_option_file() {
        let text = "[client]\nuser = dba # who\n#socket=/old\npassword=\"a#b\\\"c\\d \"\n[mysqldump]\nuser=backup\n";
        let options: Vec<_> = client_options(text).into_iter().collect();
        assert_eq!(
            options,
            [("password".into(), "a#b\"c\\d ".into()), ("user".into(), "dba".into())]
        );
    }
}
