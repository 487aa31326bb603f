//! What `init` reads from a server that has no agent account yet, and the statements that create the accounts.

use std::collections::{BTreeMap, BTreeSet};

use mysql_ha_core::model::message::Message;

use crate::mysql::connection::dialect::{Flavor, SemiSync};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, identifier, literal};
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
    let mut server = Server {
        variables: setup::variables(admin, STATEMENT_TIMEOUT).await?,
        ..Server::default()
    };
    if let Some(why) = unsupported_reason(admin, &server).await? {
        return Ok(Err(why));
    }

    read_replication(admin, &mut server).await?;
    read_plugins(admin, &mut server).await?;
    read_accounts(admin, &mut server).await?;

    let status = admin
        .rows("SHOW GLOBAL STATUS LIKE 'Current_tls_cert'", STATEMENT_TIMEOUT)
        .await?;
    if let Some(row) = status.first() {
        server.certificate = row.text_or_empty("Value");
    }

    Ok(Ok(server))
}

/// Returns why `init` cannot set up the server, or `None` if it can.
async fn unsupported_reason(admin: &mut Connection, server: &Server) -> Result<Option<Message>, MysqlError> {
    let mut flavor = Flavor {
        version: server.variable("version").to_owned(),
        comment: server.variable("version_comment").to_owned(),
        // `init` can enable GTIDs.
        gtid_mode: "ON".to_owned(),
        group_member: false,
    };
    if let Some(why) = flavor.unsupported() {
        return Ok(Some(why));
    }

    flavor.group_member = !admin.rows(GROUP_MEMBERS, STATEMENT_TIMEOUT).await?.is_empty();
    Ok(flavor.unsupported())
}

/// Fills in the server's sources and replicas.
async fn read_replication(admin: &mut Connection, server: &mut Server) -> Result<(), MysqlError> {
    for channel in admin.rows("SHOW REPLICA STATUS", STATEMENT_TIMEOUT).await? {
        let host = channel.text_or_empty("Source_Host");
        let port = channel.text_or_empty("Source_Port");
        let uuid = channel.text_or_empty("Source_UUID");
        server.sources.push((format!("{host}:{port}"), uuid));
    }

    server.replicas = admin.rows("SHOW REPLICAS", STATEMENT_TIMEOUT).await?.len();
    server.expects_replicas = !admin.rows(REPLICA_ACCOUNTS, STATEMENT_TIMEOUT).await?.is_empty();
    Ok(())
}

/// Fills in the active plugins, and which of them a startup option loads.
async fn read_plugins(admin: &mut Connection, server: &mut Server) -> Result<(), MysqlError> {
    let installed = admin
        .first_column("SELECT name FROM mysql.plugin", STATEMENT_TIMEOUT)
        .await?;

    for plugin in admin.rows(PLUGINS, STATEMENT_TIMEOUT).await? {
        let name = plugin.text_or_empty("name");
        let is_installed = installed.iter().any(|other| other.eq_ignore_ascii_case(&name));
        if plugin.is_on("has_library") && !is_installed {
            server.option_plugins.insert(name.clone());
        }
        server.plugins.insert(name);
    }
    Ok(())
}

/// Fills in the accounts and their TLS requirements.
async fn read_accounts(admin: &mut Connection, server: &mut Server) -> Result<(), MysqlError> {
    for account in admin.rows(ACCOUNTS, STATEMENT_TIMEOUT).await? {
        let user_and_host = (account.text_or_empty("User"), account.text_or_empty("Host"));
        server.accounts.push(user_and_host);

        if account.is_on("plaintext")
            && let Some(user) = account.text("User")
        {
            server.plaintext_users.insert(user);
        }
        if account.is_on("x509") {
            server.verifies_clients = true;
        }
    }
    Ok(())
}

/// Returns the statements of `packaging/grants.sql` for the agent's account. `schema` is `heartbeat.schema`.
pub(crate) fn agent_account(user: &str, password: &str, schema: &str) -> Vec<String> {
    grant_statements()
        .into_iter()
        .filter(|sql| !sql.contains(REPLICATION.user))
        .map(|sql| sql.replace("`mysql_ha`", &identifier(schema)))
        .map(|sql| AGENT.fill_in(&sql, user, password))
        .collect()
}

/// Returns the statements for the agent's account on the unix socket, where an account with `REQUIRE SSL` is refused.
/// It takes over the agent's logins at once, so it is created with its role.
pub(crate) fn local_account(user: &str, password: &str) -> [String; 2] {
    let account = format!("{}@'localhost'", literal(user));
    let password = literal(password);
    let options = "DEFAULT ROLE 'mysql_ha_agent' PASSWORD EXPIRE NEVER";
    [
        format!("CREATE USER IF NOT EXISTS {account} IDENTIFIED BY {password} {options}"),
        format!("GRANT 'mysql_ha_agent' TO {account}"),
    ]
}

/// Returns the statements of `packaging/grants.sql` for a replication account.
pub(crate) fn replication_account(user: &str, password: &str) -> Vec<String> {
    grant_statements()
        .into_iter()
        .filter(|sql| sql.contains(REPLICATION.user))
        .map(|sql| REPLICATION.fill_in(&sql, user, password))
        .collect()
}

/// Splits `packaging/grants.sql` into statements, each on one line and without comments.
fn grant_statements() -> Vec<String> {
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

/// The texts that stand for an account's user and password in `packaging/grants.sql`.
struct Placeholders {
    user: &'static str,
    password: &'static str,
}

const AGENT: Placeholders = Placeholders {
    user: "'agent'@",
    password: "'@AGENT_PASSWORD@'",
};
const REPLICATION: Placeholders = Placeholders {
    user: "'repl'@",
    password: "'@REPL_PASSWORD@'",
};

impl Placeholders {
    /// Returns `sql` with the real user and password.
    fn fill_in(&self, sql: &str, user: &str, password: &str) -> String {
        sql.replace(self.user, &format!("{}@", literal(user)))
            .replace(self.password, &literal(password))
    }
}

/// Returns the options in the `[client]` and `[mysql]` groups of an option file, such as `~/.my.cnf`. The syntax
/// follows "Using Option Files" in the MySQL manual. `!include` is ignored.
pub(crate) fn client_options(text: &str) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    let mut in_client_group = false;

    for line in text.lines().map(str::trim) {
        let is_comment = line.starts_with(['#', ';']);
        if is_comment {
            continue;
        }

        if let Some(header) = line.strip_prefix('[')
            && let Some((group, _)) = header.split_once(']')
        {
            let group = group.trim().to_lowercase();
            in_client_group = group == "client" || group == "mysql";
        } else if in_client_group && let Some((name, value)) = line.split_once('=') {
            options.insert(name.trim().to_owned(), option_value(value.trim()));
        }
    }

    options
}

/// Parses an option's value. A quoted value ends at its closing quote, and any other at a comment.
fn option_value(text: &str) -> String {
    for quote in ['"', '\''] {
        if let Some(quoted) = text.strip_prefix(quote) {
            return unescape_until(quoted, quote);
        }
    }
    unescape_until(text, '#').trim_end().to_owned()
}

/// Resolves backslash escapes up to the first unescaped `terminator`. An unknown escape keeps its backslash.
fn unescape_until(text: &str, terminator: char) -> String {
    let mut value = String::new();
    let mut chars = text.chars();

    while let Some(next) = chars.next() {
        if next == terminator {
            break;
        }
        if next != '\\' {
            value.push(next);
            continue;
        }

        match chars.next() {
            Some('s') => value.push(' '),
            Some('t') => value.push('\t'),
            Some('n') => value.push('\n'),
            Some('r') => value.push('\r'),
            Some('b') => value.push('\u{8}'),
            Some(escaped @ ('\\' | '"' | '\'')) => value.push(escaped),
            Some(unknown) => value.extend(['\\', unknown]),
            None => value.push('\\'),
        }
    }

    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::connection::{Location, Target};

    #[test]
    fn any_password_survives_an_option_file() {
        for password in [" '\"#$;=é\t ", "a\r\n[mysqld]\nb", r"\n\s\b\", "\""] {
            let target = Target::new(Location::Socket("/run/s".into()), "root", password);
            assert_eq!(client_options(&target.option_file())["password"], password);
        }
    }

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
        GRANT REPLICATION SLAVE, CONNECTION_ADMIN ON *.* TO 'repl_db2'@'%'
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
