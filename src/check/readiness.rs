//! Settings that look harmless in normal operation but spoil a later failover. See `docs/reference/readiness.md`.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, literal};
use mysql_ha_core::eligibility::filters::{heartbeat_not_applied, heartbeat_not_logged};
use mysql_ha_core::model::facts::ServerFacts;

/// Fails for filters that drop the heartbeat, and warns about all others.
pub(super) fn filters(heartbeat_schema: &str, report: &mut Report, facts: &ServerFacts) {
    match heartbeat_not_logged(&facts.log_filters, heartbeat_schema) {
        Some(finding) => report.found("binlog-filters", Verdict::Fail, finding),
        None => warn_of_filters("binlog-filters", report, &facts.log_filters),
    }

    match heartbeat_not_applied(facts.replication_filters(), heartbeat_schema) {
        Some(finding) => report.found("replication-filters", Verdict::Fail, finding),
        None => warn_of_filters("replication-filters", report, facts.replication_filters()),
    }
}

/// Warns about `filters`, each of which has the form `Name: list`. Passes if there are none.
fn warn_of_filters(rule: &'static str, report: &mut Report, filters: &[String]) {
    if filters.is_empty() {
        return report.pass(rule, "none");
    }

    let settings: Vec<String> = filters
        .iter()
        .filter_map(|filter| filter.split_once(": "))
        .map(|(name, list)| format!("{}={list}", name.to_lowercase()))
        .collect();
    let message = format!("{}: filtered writes do not survive a failover", settings.join(", "));
    let hint = "keep the filters identical in my.cnf on all members, or use none";
    report.warn(rule, message, hint);
}

/// Warns if the password of the account that `conn` logs in with will expire. Needs no privileges.
pub(super) async fn password_expiry(rule: &'static str, conn: &mut LazyConnection, report: &mut Report) {
    let PasswordLifetime { account, limit } = match password_lifetime(conn).await {
        Ok(lifetime) => lifetime,
        Err(error) => return report.warn(rule, error, RUN_GRANTS),
    };
    let Some(limit) = limit else {
        return report.pass(rule, format!("the password of {account} has no time limit"));
    };

    let message = format!("the password of {account} will expire ({limit}); a failover needs new logins");
    let hint = format!("on the primary: ALTER USER {account} PASSWORD EXPIRE NEVER");
    report.warn(rule, message, &hint);
}

struct PasswordLifetime {
    /// The quoted account name.
    account: String,
    /// The setting that makes the password expire. `None` if it never does.
    limit: Option<String>,
}

/// Reads the password lifetime of the session's account. The account's own policy overrides the server's default.
async fn password_lifetime(conn: &mut LazyConnection) -> Result<PasswordLifetime, MysqlError> {
    let sql = "SELECT CURRENT_USER() AS account, @@default_password_lifetime AS days";
    let session = conn.row(sql, QUERY_TIMEOUT).await?;
    let default_days = session.number("days").unwrap_or(0);

    let create_user = conn.row("SHOW CREATE USER CURRENT_USER()", QUERY_TIMEOUT).await?;
    let definition = create_user.first_text().unwrap_or_default();
    let (_, policy) = definition.split_once(" PASSWORD EXPIRE ").unwrap_or_default();
    let policy_words: Vec<&str> = policy.split(' ').collect();
    let limit = match policy_words.as_slice() {
        ["NEVER", ..] => None,
        ["INTERVAL", days, ..] => Some(format!("PASSWORD EXPIRE INTERVAL {days} DAY")),
        _ if default_days > 0 => Some(format!("default_password_lifetime={default_days}")),
        _ => None,
    };

    let current_user = session.text_or_empty("account");
    let (user, host) = current_user.rsplit_once('@').unwrap_or_default();
    let account = format!("{}@{}", literal(user), literal(host));
    Ok(PasswordLifetime { account, limit })
}
