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
const OTHER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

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
async fn exclusive_session(control: &Control) -> Result<Connection, ControlError> {
    const DOING: &str = "preparing to change accounts";

    let mut session = Connection::open(control.conn.target(), STATEMENT_TIMEOUT)
        .await
        .doing(DOING)?;
    let announce = format!("{DISABLE_LOGGING}, @mysql_ha_changes_accounts=1");
    session.run(&announce, STATEMENT_TIMEOUT).await.doing(DOING)?;

    let deadline = Instant::now() + OTHER_CHANGE_TIMEOUT;
    loop {
        // The list includes this session.
        let account_sessions = session.rows(ACCOUNT_SESSIONS, STATEMENT_TIMEOUT).await.doing(DOING)?;
        if account_sessions.len() <= 1 {
            return Ok(session);
        }

        if Instant::now() >= deadline {
            return Err(ControlError::NotInForce(
                "another account change is in progress on this server".into(),
            ));
        }
        sleep(POLL).await;
    }
}

/// Executes `MysqlAction::Evict`: locks the accounts of `users` on this server, marks them with the member's name, and
/// kills their connections.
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

    let mut session = exclusive_session(control).await?;
    for account in accounts(&mut session, users).await? {
        if account.locked {
            continue;
        }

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

/// Executes `MysqlAction::Readmit`: unlocks the accounts that an eviction of `member` locked on this server.
pub(crate) async fn readmit(control: &mut Control, member: &str) -> Result<ActionResult, ControlError> {
    const DOING: &str = "unlocking a replication account";

    let mut session = exclusive_session(control).await?;
    let locked = locked_for_members(&mut session, STATEMENT_TIMEOUT).await.doing(DOING)?;
    for (name, evicted_member) in locked {
        if evicted_member != member {
            continue;
        }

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

/// Executes `MysqlAction::EndLoginDelays`: ends the logins that `connection_control` delays, and resets its counters.
pub(crate) async fn end_login_delays(conn: &mut LazyConnection) -> Result<ActionResult, ControlError> {
    forget_failed_logins(conn)
        .await
        .doing("resetting the counters of connection_control")?;
    Ok(ActionResult::Done)
}

/// Ends the delay that `connection_control` imposes after the evicted member's failed logins. Assigning the threshold
/// is the only way to do that, and resets the counters of all accounts (MySQL manual, "Connection Failure Monitoring").
async fn forget_failed_logins(session: &mut LazyConnection) -> Result<(), MysqlError> {
    // Matches the plugin and the component.
    const THRESHOLDS: &str = "SHOW GLOBAL VARIABLES LIKE '%connection_control_failed_connections_threshold'";
    const DELAYED: &str = "SELECT ID AS id FROM information_schema.PROCESSLIST WHERE STATE LIKE '%connection_control%'";

    let thresholds = session.rows(THRESHOLDS, STATEMENT_TIMEOUT).await?;
    for name in thresholds.iter().filter_map(Row::first_text) {
        let reset_counters = format!("SET GLOBAL {name} = @@global.{name}");
        let deadline = Instant::now() + KILL_TIMEOUT;

        // A failed login counts when its delay ends, so the last reset must come after all of them.
        while Instant::now() < deadline {
            let delayed = session.rows(DELAYED, STATEMENT_TIMEOUT).await?;
            session.run(&reset_counters, STATEMENT_TIMEOUT).await?;
            if delayed.is_empty() {
                break;
            }

            let ids = delayed.iter().filter_map(|row| row.number("id")).collect();
            session.kill(ids).await?;
            sleep(POLL).await;
        }
    }
    Ok(())
}

/// Runs an account statement. If a session blocks it, the error names that session. MySQL allows no account statement
/// during a backup.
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

/// Executes `MysqlAction::FindLocked`: returns the members whose accounts an eviction has locked on this server.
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
    let mut locked = Vec::new();
    for row in conn.query(EVICTED_ACCOUNTS, limit).await? {
        let name = account_name(&row.text_or_empty("user"), &row.text_or_empty("host"));
        locked.push((name, row.text_or_empty("member")));
    }
    Ok(locked)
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
        "SELECT User AS user, Host AS host, account_locked = 'Y' AS locked FROM mysql.user \
         WHERE User = '' OR User IN ({})",
        sql_list(users)
    );
    let rows = session
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("reading the replication accounts")?;

    let mut accounts = Vec::new();
    let mut allows_anonymous_logins = false;
    for row in rows {
        let user = row.text_or_empty("user");
        let locked = row.is_on("locked");
        if !user.is_empty() {
            let name = account_name(&user, &row.text_or_empty("host"));
            accounts.push(Account { name, user, locked });
        } else if !locked {
            allows_anonymous_logins = true;
        }
    }

    for user in users {
        let has_account = accounts.iter().any(|account| account.user == *user);
        if !has_account && allows_anonymous_logins {
            let why = format!("account '{user}' does not exist, but an anonymous account accepts its logins");
            return Err(ControlError::NotInForce(
                Message::new(why).with_hint("drop the anonymous account"),
            ));
        }
    }
    Ok(accounts)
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
         (SELECT GROUP_CONCAT(QUOTE(User), '@', QUOTE(Host)) FROM mysql.user \
         WHERE User = '' OR User IN ({0})) AS accounts, \
         (SELECT COUNT(*) FROM performance_schema.processlist WHERE USER IN ({0})) AS connections",
        sql_list(users)
    );
    // Accounts are read before connections, to catch a login that raced with DROP USER.
    let mut connection = peer::connect(target, server_uuid, limit).await?;
    let row = connection.subqueries(&sql, limit).await.doing("reading the accounts")?;

    if let Some(accounts) = row.text("accounts") {
        return Ok(Some(format!("the account {accounts}")));
    }

    let connections = row.number("connections").unwrap_or(0);
    if connections > 0 {
        return Ok(Some(format!(
            "{connections} open connection(s) from the replication account"
        )));
    }
    Ok(None)
}

/// Fails if any account of these users is unlocked.
async fn verify_locked(session: &mut Connection, users: &BTreeSet<String>) -> Result<(), ControlError> {
    for account in accounts(session, users).await? {
        if !account.locked {
            let why = Message::new(format!("account {} is unlocked despite ACCOUNT LOCK", account.name));
            return Err(ControlError::NotInForce(why));
        }
    }
    Ok(())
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
        let mut to_kill = Vec::new();
        let mut unauthenticated = BTreeSet::new();
        for row in rows {
            let Some(id) = row.number("id") else { continue };
            if row.is_on("of_users") {
                to_kill.push(id);
            } else {
                unauthenticated.insert(id);
            }
        }

        // Only the logins of the first sample can have begun before the accounts were locked.
        let pending = pending_logins.get_or_insert_with(|| unauthenticated.clone());
        pending.retain(|id| unauthenticated.contains(id));
        if started.elapsed() >= LOGIN_GRACE {
            to_kill.extend(pending.iter().copied());
        }

        if to_kill.is_empty() && pending.is_empty() {
            return Ok(());
        }
        if started.elapsed() >= KILL_TIMEOUT {
            let why = Message::new(format!("{} connection(s) still open after KILL", to_kill.len()));
            return Err(ControlError::NotInForce(why));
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
