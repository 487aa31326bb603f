//! Root's session on the local server, and the statements that create and change accounts.

use std::time::Duration;

use super::environment;
use super::passwords::{self, Password};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::provision;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::sessions::unlogged::{DISABLE_LOGGING, ENABLE_LOGGING};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// Several servers may be initialising on one disk.
const TIMEOUT: Duration = Duration::from_secs(60);
/// `lock_wait_timeout` in seconds.
const LOCK_WAIT: u64 = 10;
pub(super) const MAKE_READ_ONLY: &str = "SET PERSIST super_read_only=ON";

/// The exporter's account works only on the socket, which no other pod can reach. Its password is therefore no secret.
pub(super) const CREATE_EXPORTER: [&str; 3] = [
    "CREATE USER IF NOT EXISTS mysql_ha_exporter@localhost IDENTIFIED BY 'Socket-only-1' \
     WITH MAX_USER_CONNECTIONS 3 PASSWORD EXPIRE NEVER",
    "GRANT SELECT ON performance_schema.* TO mysql_ha_exporter@localhost",
    "GRANT PROCESS, REPLICATION CLIENT ON *.* TO mysql_ha_exporter@localhost",
];
pub(super) const FIND_EXPORTER: &str =
    "SELECT 1 FROM mysql.user WHERE User = 'mysql_ha_exporter' AND Process_priv = 'Y'";
/// An empty server in an older volume has this account.
pub(super) const DROP_MARKER: &str = "DROP USER IF EXISTS mysql_ha_empty";

/// Returns root's account on the local server.
pub(super) fn root_target(config: &Config, password: &str) -> Target {
    Target::new(own_target(config).location().clone(), "root", password)
}

/// A session of root.
pub(super) struct Root(Connection);

impl Root {
    pub(super) async fn open(config: &Config) -> Result<Self, Message> {
        Self::open_with(config, &Password::Root.in_use()?).await
    }

    pub(super) async fn open_with(config: &Config, password: &str) -> Result<Self, Message> {
        let target = root_target(config, password);
        Ok(Self(
            Connection::open_waiting(&target, STATEMENT_TIMEOUT, LOCK_WAIT).await?,
        ))
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<(), Message> {
        let Err(error) = self.0.run(sql, TIMEOUT).await else {
            return Ok(());
        };

        // A syntax error quotes the statement, which may have a password.
        let message = error.message();
        Err(message.text().split(" near '").next().unwrap_or_default().into())
    }

    pub(super) async fn run_all(&mut self, statements: &[impl AsRef<str>]) -> Result<(), Message> {
        for sql in statements {
            self.run(sql.as_ref()).await?;
        }
        Ok(())
    }

    /// Returns the value of an SQL expression.
    pub(super) async fn value(&mut self, expression: &str) -> Result<String, Message> {
        let row = self.0.row(&format!("SELECT {expression}"), TIMEOUT).await?;
        Ok(row.first_text().unwrap_or_default())
    }

    pub(super) async fn executed(&mut self) -> Result<GtidSet, Message> {
        Ok(self.0.gtids(TIMEOUT).await?.executed)
    }

    /// Lets administrators write to a server that is not a member. It stays read-only for applications, and a restart
    /// ends this.
    pub(super) async fn allow_administrators(&mut self) -> Result<(), Message> {
        self.make_read_only().await?;
        self.run("SET GLOBAL super_read_only=OFF").await
    }

    pub(super) async fn make_read_only(&mut self) -> Result<(), Message> {
        self.run(MAKE_READ_ONLY).await
    }

    /// Changes a server that is not a member, without GTIDs. Leaves it read-only.
    pub(super) async fn change_unlogged(&mut self, statements: &[impl AsRef<str>]) -> Result<(), Message> {
        self.run(DISABLE_LOGGING).await?;
        self.allow_administrators().await?;

        // The last statement may let the agent in, which should find the server read-only.
        let (last, others) = statements.split_last().expect("there is a statement");
        self.run_all(others).await?;
        self.run(&format!("{}; {MAKE_READ_ONLY}", last.as_ref())).await?;
        self.run(ENABLE_LOGGING).await
    }

    /// Changes accounts on the primary. A statement that waits for an acknowledgement would block every login, so a
    /// harmless commit goes first (`docs/internals/hazards.md#16-stuck-commits`).
    pub(super) async fn change_on_primary(&mut self, statements: &[impl AsRef<str>]) -> Result<(), Message> {
        self.run("FLUSH ENGINE LOGS").await?;
        self.run_all(statements).await
    }
}

/// Returns the root accounts that the stock image creates. The one that we use is last.
fn root_accounts() -> Vec<String> {
    let remote = environment::variable("MYSQL_ROOT_HOST").unwrap_or_else(|| "%".to_owned());
    let mut accounts = vec![format!("root@{}", literal(&remote)), "root@'localhost'".to_owned()];
    accounts.dedup();
    accounts
}

pub(super) fn set_root_password(password: &str) -> String {
    let mut clauses = root_accounts();
    for clause in &mut clauses {
        *clause += &format!(" IDENTIFIED BY {}", literal(password));
    }
    format!("ALTER USER IF EXISTS {}", clauses.join(", "))
}

/// Returns the statements that give a backup our root accounts, whatever it has instead.
pub(super) fn restore_root(password: &str) -> Vec<String> {
    let accounts = root_accounts();
    accounts
        .iter()
        .flat_map(|account| administrator(account, password))
        .collect()
}

fn administrator(account: &str, password: &str) -> [String; 3] {
    let login = format!(
        "{account} IDENTIFIED WITH caching_sha2_password BY {}",
        literal(password)
    );
    [
        format!("CREATE USER IF NOT EXISTS {login}"),
        format!("GRANT ALL ON *.* TO {account} WITH GRANT OPTION"),
        format!("ALTER USER {login} ACCOUNT UNLOCK"),
    ]
}

/// Returns an `--init-file` that gives root the temporary password.
pub(super) fn init_file() -> Result<String, Message> {
    let mut statements = vec![
        DISABLE_LOGGING.to_owned(),
        "SET GLOBAL event_scheduler=OFF, super_read_only=OFF".to_owned(),
    ];
    statements.extend(administrator("root@'localhost'", &passwords::temporary()?));
    statements.push("SET GLOBAL super_read_only=ON".to_owned());

    // MySQL 8.4 sometimes garbles a line with several statements.
    Ok(statements.join(";\n") + ";\n")
}

/// Returns the statements that create or take over the agent's account. It gets its password afterwards, because a
/// session keeps the privileges that it had when it logged in.
pub(super) fn prepare_agent(config: &Config) -> Result<Vec<String>, Message> {
    let user = &config.mysql.user;
    let mut statements = provision::agent_account(user, &passwords::temporary()?, &config.heartbeat.schema);

    let user = literal(user);
    statements.push(format!("DROP USER IF EXISTS {user}@'localhost'"));
    statements.push(format!("ALTER USER {user}@'%' REQUIRE NONE ACCOUNT UNLOCK"));
    Ok(statements)
}

/// Returns one statement that sets root's and the agent's password, so that an interruption changes both or neither.
pub(super) fn set_passwords(config: &Config, root: &str, agent: &str) -> String {
    let user = literal(&config.mysql.user);
    format!(
        "{}, {user}@'%' IDENTIFIED BY {}",
        set_root_password(root),
        literal(agent)
    )
}
