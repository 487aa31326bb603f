//! Checks that the local server still accepts new logins.
//!
//! The agent's long-lived sessions survive account changes. Without this check, a password changed only on the server
//! would go unnoticed until mysqld restarts, in the middle of a failover.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use super::shared::ServerCell;
use crate::mysql::connect::{Connection, Target};
use crate::mysql::error::MysqlError;

const LOGIN_INTERVAL: Duration = Duration::from_secs(30);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Tries to log in periodically, as the agent (`target`) and with the `replication` account.
pub(super) async fn watch_login(server: ServerCell, target: Target, replication: Option<Target>) {
    loop {
        let refused = match Connection::open(&target, LOGIN_TIMEOUT).await {
            Ok(_) => expired_password(replication.as_ref()).await,
            Err(error @ (MysqlError::AccessDenied { .. } | MysqlError::Tls { .. })) => Some(error.to_string()),
            // Not an account problem. The probes report an unresponsive server.
            Err(_) => server.inspect(|server| server.login_refused.clone()),
        };
        if server.inspect(|server| server.login_refused != refused) {
            match &refused {
                Some(why) => {
                    warn!(event = "login_refused", %why, "MySQL rejects new logins")
                }
                None => info!(event = "login_accepted", "MySQL accepts logins again"),
            }
            server.update(|server| server.login_refused = refused);
        }
        sleep(LOGIN_INTERVAL).await;
    }
}

/// Reports an expired replication password. Other refusals are expected: the account may be limited to other hosts.
async fn expired_password(replication: Option<&Target>) -> Option<String> {
    let target = replication?;
    match Connection::open(target, LOGIN_TIMEOUT).await {
        Err(MysqlError::AccessDenied { message, .. }) if message.contains("expired") => Some(format!(
            "the password of the replication account '{}' has expired; \
             hint: on the primary, run ALTER USER … IDENTIFIED BY … PASSWORD EXPIRE NEVER",
            target.user()
        )),
        _ => None,
    }
}
