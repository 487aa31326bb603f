//! Evicts and readmits members by locking and unlocking their replication accounts.
//!
//! Locking an account does not end its connections, and killing a connection does not prevent a reconnect
//! (`docs/internals/hazards.md#6-incomplete-eviction`). So lock first, then kill until no connection is left.
//!
//! These statements run with `sql_log_bin=0`. A logged account statement blocks every login while it waits for an
//! acknowledgement, including the replica's (`docs/internals/hazards.md#16-stuck-commits`). The lock is also meant to
//! be local: each primary evicts for itself. A separate session keeps `sql_log_bin=0` from affecting our other
//! statements.
//!
//! A locked account gets an attribute with the member's name. Only such accounts are unlocked, so an operator's locks
//! stay in place.

use std::collections::BTreeSet;
use std::time::Duration;

use mysql_ha_core::model::message::Message;
use tokio::time::{Instant, sleep};

use super::control::Control;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::peer;
use crate::mysql::sessions::lock_waits::{BACKUP_LOCKS, holder};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;

/// Lists the sessions of our account that change accounts. They announce that in a user variable. A named lock would be
/// simpler, but any client can take one.
const ACCOUNT_SESSIONS: &str = "SELECT 1 FROM performance_schema.threads t \
     WHERE t.PROCESSLIST_USER = (SELECT PROCESSLIST_USER FROM performance_schema.threads \
      WHERE PROCESSLIST_ID = CONNECTION_ID()) \
     AND (SELECT COUNT(*) FROM performance_schema.user_variables_by_thread v \
      WHERE v.THREAD_ID = t.THREAD_ID AND v.VARIABLE_NAME = 'mysql_ha_changes_accounts') > 0";
/// How long to wait for another account change to end.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for killed connections to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(4);
/// Grace period for logins that were in progress when the accounts were locked.
const LOGIN_GRACE: Duration = Duration::from_millis(500);
/// Poll interval. MySQL offers no way to wait for a connection to close.
const POLL: Duration = Duration::from_millis(5);

/// Lists the accounts that an eviction has locked.
const EVICTED_ACCOUNTS: &str = "SELECT USER AS user, HOST AS host, ATTRIBUTE->>'$.mysql_ha_agent.shut_out' AS member \
                      FROM information_schema.USER_ATTRIBUTES \
                      WHERE ATTRIBUTE->>'$.mysql_ha_agent.shut_out' IS NOT NULL";

struct Account {
    /// Quoted as `'user'@'host'`.
    name: String,
    user: String,
    locked: bool,
}

/// Opens a session with `sql_log_bin=0`, and waits until it is the only one that changes accounts. Otherwise an unlock
/// sent by a dead agent could complete after a later eviction was verified.
async fn session(control: &Control) -> Result<Connection, ControlError> {
    const DOING: &str = "preparing to change accounts";
    let mut session = Connection::open(control.conn.target(), STATEMENT_TIMEOUT)
        .await
        .doing(DOING)?;
    session
        .run(
            &format!("{DISABLE_LOGGING}, @mysql_ha_changes_accounts=1"),
            STATEMENT_TIMEOUT,
        )
        .await
        .doing(DOING)?;
    let deadline = Instant::now() + TURN_TIMEOUT;
    while session
        .rows(ACCOUNT_SESSIONS, STATEMENT_TIMEOUT)
        .await
        .doing(DOING)?
        .len()
        > 1
    {
        if Instant::now() >= deadline {
            return Err(ControlError::NotInForce(
                "another account change is in progress on this server".into(),
            ));
        }
        sleep(POLL).await;
    }
    Ok(session)
}

/// See `MysqlAction::Evict`.
pub(crate) async fn evict(
    control: &mut Control,
    member: &str,
    users: &BTreeSet<String>,
) -> Result<ActionResult, ControlError> {
    if users.contains(control.conn.target().user()) {
        return Err(ControlError::NotInForce(
            Message::new(format!("{member} replicates as mysql.user, which cannot be locked"))
                .with_hint(format!("set mysql.replication.user on {member} to a dedicated account")),
        ));
    }
    let mut session = session(control).await?;
    for account in accounts(&mut session, users)
        .await?
        .iter()
        .filter(|account| !account.locked)
    {
        let sql = format!(
            "ALTER USER {} ACCOUNT LOCK ATTRIBUTE {}",
            account.name,
            literal(&eviction_attribute(Some(member)))
        );
        alter(&mut session, &sql, "locking a replication account").await?;
    }
    verify_locked(&mut session, users).await?;
    kill_connections(&mut session, users).await?;
    // Verify again that no new login was possible.
    verify_locked(&mut session, users).await?;
    Ok(ActionResult::Done)
}

/// See `MysqlAction::Readmit`.
pub(crate) async fn readmit(control: &mut Control, member: &str) -> Result<ActionResult, ControlError> {
    const DOING: &str = "unlocking a replication account";
    let mut session = session(control).await?;
    let locked = locked_for_members(&mut session, STATEMENT_TIMEOUT).await.doing(DOING)?;
    for (name, _) in locked.into_iter().filter(|(_, owner)| owner == member) {
        let sql = format!(
            "ALTER USER {name} ACCOUNT UNLOCK ATTRIBUTE {}",
            literal(&eviction_attribute(None))
        );
        alter(&mut session, &sql, DOING).await?;
    }
    // The accounts are unlocked, so this failure only delays the login.
    if let Err(error) = end_login_delays(&mut control.conn).await {
        tracing::warn!(event = "login_delayed", member, %error, "connection_control may delay this member's return");
    }
    Ok(ActionResult::Done)
}

/// See `MysqlAction::EndLoginDelays`.
pub(crate) async fn end_login_delays(conn: &mut LazyConnection) -> Result<ActionResult, ControlError> {
    forget_failed_logins(conn)
        .await
        .doing("resetting the counters of connection_control")?;
    Ok(ActionResult::Done)
}

/// Ends the delay that `connection_control` imposes after the evicted member's failed logins. Assigning the threshold is
/// the only way to do that, and resets the counters of all accounts (MySQL manual, "Connection Failure Monitoring").
async fn forget_failed_logins(session: &mut LazyConnection) -> Result<(), MysqlError> {
    // Matches the plugin and the component.
    const THRESHOLDS: &str = "SHOW GLOBAL VARIABLES LIKE '%connection_control_failed_connections_threshold'";
    const DELAYED: &str = "SELECT ID AS id FROM information_schema.PROCESSLIST WHERE STATE LIKE '%connection_control%'";
    for name in session
        .rows(THRESHOLDS, STATEMENT_TIMEOUT)
        .await?
        .iter()
        .filter_map(Row::first_text)
    {
        let deadline = Instant::now() + KILL_TIMEOUT;
        // A failed login counts when its delay ends, so the last reset must come after all of them.
        while Instant::now() < deadline {
            let delayed = session.rows(DELAYED, STATEMENT_TIMEOUT).await?;
            session
                .run(&format!("SET GLOBAL {name} = @@global.{name}"), STATEMENT_TIMEOUT)
                .await?;
            if delayed.is_empty() {
                break;
            }
            session
                .kill(delayed.iter().filter_map(|row| row.number("id")).collect())
                .await?;
            sleep(POLL).await;
        }
    }
    Ok(())
}

/// Runs an account statement, or names the session that is in its way. MySQL allows none during a backup.
async fn alter(session: &mut Connection, sql: &str, doing: &'static str) -> Result<(), ControlError> {
    const GRANT_TABLES: &str = "OBJECT_SCHEMA = 'mysql' OR OBJECT_TYPE = 'ACL CACHE'";
    if let Some(backup) = holder(session, BACKUP_LOCKS, STATEMENT_TIMEOUT).await.doing(doing)? {
        return Err(ControlError::Backup(backup));
    }
    let result = session.run(sql, STATEMENT_TIMEOUT).await;
    if result.as_ref().is_err_and(MysqlError::is_lock_wait)
        && let Ok(Some(holder)) = holder(session, GRANT_TABLES, STATEMENT_TIMEOUT).await
    {
        return Err(ControlError::NotInForce(Message::new(format!(
            "the grant tables are in use by {holder}"
        ))));
    }
    result.doing(doing)
}

/// See `MysqlAction::FindLocked`.
pub(crate) async fn find_locked(conn: &mut LazyConnection) -> Result<ActionResult, ControlError> {
    let locked = locked_for_members(conn, STATEMENT_TIMEOUT)
        .await
        .doing("listing locked replication accounts")?;
    Ok(ActionResult::Locked {
        members: locked.into_iter().map(|(_, member)| member).collect(),
    })
}

/// Returns the quoted name and the member of each account that an eviction has locked.
pub(crate) async fn locked_for_members(
    conn: &mut impl Queries,
    limit: Duration,
) -> Result<Vec<(String, String)>, MysqlError> {
    let name = |row: &Row| account_name(&row.text_or_empty("user"), &row.text_or_empty("host"));
    Ok(conn
        .query(EVICTED_ACCOUNTS, limit)
        .await?
        .iter()
        .map(|row| (name(row), row.text_or_empty("member")))
        .collect())
}

/// Returns the JSON patch for an account's attribute. `None` removes the mark.
fn eviction_attribute(member: Option<&str>) -> String {
    match member {
        // Valid agent names contain no quotes or backslashes.
        Some(member) => format!(
            "{{\"mysql_ha_agent\": {{\"shut_out\": \"{}\"}}}}",
            member.replace(['"', '\\'], "")
        ),
        None => "{\"mysql_ha_agent\": null}".to_owned(),
    }
}

fn account_name(user: &str, host: &str) -> String {
    format!("{}@{}", literal(user), literal(host))
}

/// Returns these users' accounts for all hosts. Fails if a user has no account to lock but could log in through an
/// anonymous one.
async fn accounts(session: &mut Connection, users: &BTreeSet<String>) -> Result<Vec<Account>, ControlError> {
    let sql = format!(
        "SELECT User AS user, Host AS host, account_locked = 'Y' AS locked FROM mysql.user WHERE User = '' OR User IN ({})",
        sql_list(users)
    );
    let rows = session
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("reading the replication accounts")?;
    let account = |row: &Row| {
        let user = row.text_or_empty("user");
        Account {
            name: account_name(&user, &row.text_or_empty("host")),
            user,
            locked: row.is_on("locked"),
        }
    };
    let (anonymous, all): (Vec<Account>, Vec<Account>) =
        rows.iter().map(account).partition(|account| account.user.is_empty());
    let missing = users
        .iter()
        .find(|user| !all.iter().any(|account| account.user == **user));
    match missing.filter(|_| anonymous.iter().any(|account| !account.locked)) {
        Some(missing) => Err(ControlError::NotInForce(
            Message::new(format!(
                "account '{missing}' does not exist, but an anonymous account accepts its logins"
            ))
            .with_hint("drop the anonymous account"),
        )),
        None => Ok(all),
    }
}

/// Describes any account or connection that still gives these users access. `None` means that they have none.
pub(crate) async fn remaining_access(
    target: &Target,
    server_uuid: &str,
    users: &BTreeSet<String>,
    limit: Duration,
) -> Result<Option<String>, ControlError> {
    let sql = format!(
        "SELECT \
         (SELECT GROUP_CONCAT(QUOTE(User), '@', QUOTE(Host)) FROM mysql.user WHERE User = '' OR User IN ({0})) AS accounts, \
         (SELECT COUNT(*) FROM performance_schema.processlist WHERE USER IN ({0})) AS connections",
        sql_list(users)
    );
    // Accounts are read before connections, to catch a login that raced with DROP USER.
    let row = peer::connect(target, server_uuid, limit)
        .await?
        .row(&sql, limit)
        .await
        .doing("reading the accounts")?;
    let connections = row.number("connections").unwrap_or(0);
    Ok(match row.text("accounts") {
        Some(accounts) => Some(format!("the account {accounts}")),
        None if connections > 0 => Some(format!("{connections} open connection(s) from the replication account")),
        None => None,
    })
}

async fn verify_locked(session: &mut Connection, users: &BTreeSet<String>) -> Result<(), ControlError> {
    match accounts(session, users)
        .await?
        .into_iter()
        .find(|account| !account.locked)
    {
        Some(account) => Err(ControlError::NotInForce(Message::new(format!(
            "account {} is unlocked despite ACCOUNT LOCK",
            account.name
        )))),
        None => Ok(()),
    }
}

fn sql_list(users: &BTreeSet<String>) -> String {
    users.iter().map(|user| literal(user)).collect::<Vec<_>>().join(", ")
}

/// Kills these users' connections until none is left. A login in progress may have passed the lock check but show no
/// user name yet. It is killed too if it stays unnamed beyond a grace period.
async fn kill_connections(session: &mut Connection, users: &BTreeSet<String>) -> Result<(), ControlError> {
    const DOING: &str = "killing the connections of a replication account";
    // On 8.4.2, `performance_schema.processlist` omits the logins in progress.
    let sql = format!(
        "SELECT ID AS id, USER IN ({}) AS of_users FROM information_schema.PROCESSLIST \
         WHERE ID <> CONNECTION_ID() AND (USER IN ({0}) OR USER IS NULL OR USER = 'unauthenticated user')",
        sql_list(users)
    );
    let started = Instant::now();
    let mut pending_logins: Option<BTreeSet<u64>> = None;
    loop {
        let rows = session.rows(&sql, STATEMENT_TIMEOUT).await.doing(DOING)?;
        let ids = |of_users: bool| {
            rows.iter()
                .filter(move |row| row.is_on("of_users") == of_users)
                .filter_map(|row| row.number("id"))
        };
        let unauthenticated: BTreeSet<u64> = ids(false).collect();
        let pending = pending_logins.get_or_insert_with(|| unauthenticated.clone());
        pending.retain(|id| unauthenticated.contains(id));
        let overdue = pending.iter().copied().filter(|_| started.elapsed() >= LOGIN_GRACE);
        let to_kill: Vec<u64> = ids(true).chain(overdue).collect();
        if to_kill.is_empty() && pending.is_empty() {
            return Ok(());
        }
        if started.elapsed() >= KILL_TIMEOUT {
            return Err(ControlError::NotInForce(Message::new(format!(
                "{} connection(s) still open after KILL",
                to_kill.len()
            ))));
        }
        session.kill(to_kill).await.doing(DOING)?;
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted() {
        assert_eq!(account_name("re'pl", "10.0.0.%"), r"'re''pl'@'10.0.0.%'");
        assert_eq!(sql_list(&["a".to_owned(), r"b\".to_owned()].into()), r"'a', 'b\\'");
        assert_eq!(
            eviction_attribute(Some("db3")),
            r#"{"mysql_ha_agent": {"shut_out": "db3"}}"#
        );
    }
}
