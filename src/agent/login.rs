//! Whether our server would let us in anew.
//!
//! All that the agent does goes through sessions that stay open, and those outlive a change of the account: a password changed on the
//! server and not in the file would show at the next restart of mysqld, in the midst of a failover.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use super::shared::ServerCell;
use crate::mysql::connect::{Connection, Target};
use crate::mysql::fault::Fault;

/// How often it is tried.
const LOOK: Duration = Duration::from_secs(30);
/// How long one try may take.
const LIMIT: Duration = Duration::from_secs(5);

/// Tries to log in periodically, as the agent (`target`) and with the `replication` account.
pub async fn watch_login(server: ServerCell, target: Target, replication: Option<Target>) {
    loop {
        let refused = match Connection::open(&target, LIMIT).await {
            Ok(_) => expired_password(replication.as_ref()).await,
            Err(fault @ (Fault::RefusedPassword { .. } | Fault::Tls { .. })) => Some(fault.to_string()),
            // Of the account that says nothing: the probes tell of a server that does not answer.
            Err(_) => server.look(|server| server.login_refused.clone()),
        };
        if server.look(|server| server.login_refused != refused) {
            match &refused {
                Some(why) => {
                    warn!(event = "login_refused", %why, "MySQL rejects new logins; existing connections still work")
                }
                None => info!(event = "login_accepted", "MySQL accepts logins again"),
            }
            server.change(|server| server.login_refused = refused);
        }
        sleep(LOOK).await;
    }
}

/// Reports an expired replication password. Other refusals are expected: the account may be limited to other hosts.
async fn expired_password(replication: Option<&Target>) -> Option<String> {
    let target = replication?;
    match Connection::open(target, LIMIT).await {
        Err(Fault::RefusedPassword { message, .. }) if message.contains("expired") => Some(format!(
            "the password of the replication account '{}' has expired; \
             hint: on the primary, run ALTER USER … IDENTIFIED BY … PASSWORD EXPIRE NEVER",
            target.user()
        )),
        _ => None,
    }
}
