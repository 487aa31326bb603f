//! Settings that look harmless in normal operation but spoil a later failover. See `docs/reference/readiness.md`.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, literal};
use mysql_ha_core::eligibility::filters::{heartbeat_not_applied, heartbeat_not_logged};
use mysql_ha_core::model::facts::ServerFacts;

/// Fails for filters that drop the heartbeat, and warns about all others.
pub(super) fn filters(schema: &str, report: &mut Report, facts: &ServerFacts) {
    let (log, replication) = (facts.log_filters.as_slice(), facts.replication_filters());
    for (rule, filters, failure) in [
        ("binlog-filters", log, heartbeat_not_logged(log, schema)),
        (
            "replication-filters",
            replication,
            heartbeat_not_applied(replication, schema),
        ),
    ] {
        match failure {
            Some(finding) => report.found(rule, Verdict::Fail, finding),
            None if filters.is_empty() => report.pass(rule, "none"),
            None => {
                let settings = filters.iter().filter_map(|filter| filter.split_once(": "));
                let settings: Vec<_> = settings
                    .map(|(name, list)| format!("{}={list}", name.to_lowercase()))
                    .collect();
                let message = format!("{}: filtered writes do not survive a failover", settings.join(", "));
                report.warn(
                    rule,
                    message,
                    "keep the filters identical in my.cnf on all members, or use none",
                );
            }
        }
    }
}

/// Warns if the password of the account that `conn` logs in with will expire. Needs no privileges.
pub(super) async fn password_expiry(rule: &'static str, conn: &mut LazyConnection, report: &mut Report) {
    match password_lifetime(conn).await {
        Ok((account, None)) => report.pass(rule, format!("the password of {account} has no time limit")),
        Ok((account, Some(lifetime))) => report.warn(
            rule,
            format!("the password of {account} will expire ({lifetime}); a failover needs new logins"),
            &format!("on the primary: ALTER USER {account} PASSWORD EXPIRE NEVER"),
        ),
        Err(error) => report.warn(rule, error, RUN_GRANTS),
    }
}

/// Returns the quoted account name, and the setting that limits its password's lifetime.
async fn password_lifetime(conn: &mut LazyConnection) -> Result<(String, Option<String>), MysqlError> {
    let row = conn
        .row(
            "SELECT CURRENT_USER() AS account, @@default_password_lifetime AS days",
            QUERY_TIMEOUT,
        )
        .await?;
    let definition = conn
        .row("SHOW CREATE USER CURRENT_USER()", QUERY_TIMEOUT)
        .await?
        .first_text()
        .unwrap_or_default();
    let policy = definition.split_once(" PASSWORD EXPIRE ").unwrap_or_default().1;
    let lifetime = match policy.split(' ').collect::<Vec<_>>().as_slice() {
        ["NEVER", ..] => None,
        ["INTERVAL", days, ..] => Some(format!("PASSWORD EXPIRE INTERVAL {days} DAY")),
        _ => row
            .number("days")
            .filter(|days| *days > 0)
            .map(|days| format!("default_password_lifetime={days}")),
    };
    let account = row.text_or_empty("account");
    let (user, host) = account.rsplit_once('@').unwrap_or_default();
    Ok((format!("{}@{}", literal(user), literal(host)), lifetime))
}
