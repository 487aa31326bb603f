//! Changes passwords and certificates on a running server, for `rotate` and `init`. Account statements are logged, so
//! they belong on the primary.

use std::path::Path;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, LazyConnection, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;

/// The CA file in the data directory. Channels name it, so its name never changes.
pub(crate) const CA_FILE: &str = "mysql-ha-ca.pem";

/// Lets `ALTER USER` set a password that the account has or had, despite `password_history`.
pub(crate) const ALLOW_REUSE: &str = "PASSWORD HISTORY 0 PASSWORD REUSE INTERVAL 0 DAY";

/// Returns the name of a rotation's `cert` or `key` file. Each rotation has its own, so that mysqld does not load them
/// before the other members trust them, not even after a restart.
pub(crate) fn file_name(rotation: &str, kind: &str) -> String {
    format!("mysql-ha-{rotation}-{kind}.pem")
}

/// Loads a rotation's certificate for new connections, and persists it. Returns the data directory.
pub(crate) async fn use_certificate(server: &Target, rotation: &str) -> Result<String, MysqlError> {
    let mut conn = Connection::open(server, STATEMENT_TIMEOUT).await?;
    use_files(&mut conn, &file_name(rotation, "cert"), &file_name(rotation, "key")).await
}

/// Like [`use_certificate`], for the files `cert` and `key` in the data directory.
pub(crate) async fn use_files(conn: &mut Connection, cert: &str, key: &str) -> Result<String, MysqlError> {
    const SQL: &str = "SELECT @@datadir AS datadir, CONCAT('ssl_ca=', QUOTE(@@ssl_ca), \
         ', ssl_cert=', QUOTE(@@ssl_cert), ', ssl_key=', QUOTE(@@ssl_key)) AS settings";

    conn.run(DISABLE_LOGGING, STATEMENT_TIMEOUT).await?;
    let before = conn.row(SQL, STATEMENT_TIMEOUT).await?;
    let datadir = before.text_or_empty("datadir");

    let path = |name: &str| literal(&Path::new(&datadir).join(name).to_string_lossy());
    let settings = format!(
        "ssl_ca={}, ssl_cert={}, ssl_key={}",
        path(CA_FILE),
        path(cert),
        path(key)
    );
    conn.run(&format!("SET GLOBAL {settings}"), STATEMENT_TIMEOUT).await?;

    if let Err(error) = conn.run("ALTER INSTANCE RELOAD TLS", STATEMENT_TIMEOUT).await {
        // If the rollback fails too, the next restart restores the previous settings.
        let rollback = format!("SET GLOBAL {}", before.text_or_empty("settings"));
        let _ = conn.run(&rollback, STATEMENT_TIMEOUT).await;
        return Err(error);
    }

    // Persist last, so that mysqld never starts with files that it cannot load.
    conn.run(&format!("SET PERSIST {settings}"), STATEMENT_TIMEOUT).await?;
    Ok(datadir)
}

/// Returns whether the server accepts this login.
pub(crate) async fn accepts(login: &Target) -> Result<bool, MysqlError> {
    match Connection::open(login, STATEMENT_TIMEOUT).await {
        Ok(_) => Ok(true),
        Err(MysqlError::AccessDenied { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The user and host of every account on a server.
pub(crate) struct Accounts(pub Vec<(String, String)>);

impl Accounts {
    pub(crate) async fn read(conn: &mut LazyConnection) -> Result<Self, MysqlError> {
        let rows = conn
            .rows("SELECT User, Host FROM mysql.user", STATEMENT_TIMEOUT)
            .await?;
        Ok(Self(
            rows.iter()
                .map(|row| (row.text_or_empty("User"), row.text_or_empty("Host")))
                .collect(),
        ))
    }

    /// Returns whether `user` has an account for the unix socket.
    pub(crate) fn has_local(&self, user: &str) -> bool {
        self.0.iter().any(|(name, host)| name == user && host == "localhost")
    }

    /// Returns the statement that applies `clause` to all accounts of `user` at once, or `None` if it has none.
    pub(crate) fn alter(&self, user: &str, clause: &str) -> Option<String> {
        self.alter_where(user, clause, |_| true)
    }

    /// Returns the statement after which `user` has only `password`. `DISCARD OLD PASSWORD` alone would keep whichever
    /// was set last on each server, and no login shows which that is.
    pub(crate) fn keep_only(&self, user: &str, password: &str) -> Option<String> {
        let set = self.alter(user, &format!("IDENTIFIED BY {}", literal(password)))?;
        let discard = self.alter(user, "DISCARD OLD PASSWORD")?;

        let set_clauses = set.strip_prefix("ALTER USER IF EXISTS ")?;
        Some(format!("{discard}, {set_clauses} {ALLOW_REUSE}"))
    }

    /// Returns the statement that makes `user` require TLS, except on the unix socket, which has none.
    pub(crate) fn require_tls(&self, user: &str) -> Option<String> {
        self.alter_where(user, "", |host| host != "localhost")
            .map(|sql| format!("{sql}REQUIRE SSL"))
    }

    /// Like [`Self::alter`], for only the accounts whose host passes `includes_host`.
    fn alter_where(&self, user: &str, clause: &str, includes_host: fn(&str) -> bool) -> Option<String> {
        let clauses: Vec<String> = self
            .0
            .iter()
            .filter(|(name, host)| name == user && includes_host(host))
            .map(|(_, host)| format!("{}@{} {clause}", literal(user), literal(host)))
            .collect();
        if clauses.is_empty() {
            return None;
        }

        // An account that a replica lacks must not stop its applier.
        Some(format!("ALTER USER IF EXISTS {}", clauses.join(", ")))
    }
}

/// Returns whether an account of `user` has a secondary password. Needs an administrator.
pub(crate) async fn has_two_passwords(admin: &mut LazyConnection, user: &str) -> Result<bool, MysqlError> {
    let sql = format!(
        "SELECT 1 FROM mysql.user WHERE User = {} AND User_attributes->'$.additional_password' IS NOT NULL",
        literal(user)
    );
    Ok(!admin.rows(&sql, STATEMENT_TIMEOUT).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_statement_covers_all_accounts_of_a_user() {
        let all = [("ha", "%"), ("app", "%"), ("ha", "localhost")];
        let accounts = Accounts(all.map(|(user, host)| (user.to_owned(), host.to_owned())).into());
        assert_eq!(
            accounts.alter("ha", "DISCARD OLD PASSWORD").unwrap(),
            "ALTER USER IF EXISTS 'ha'@'%' DISCARD OLD PASSWORD, 'ha'@'localhost' DISCARD OLD PASSWORD"
        );
        assert_eq!(
            accounts.require_tls("ha").unwrap(),
            "ALTER USER IF EXISTS 'ha'@'%' REQUIRE SSL"
        );
        assert_eq!(accounts.alter("gone", "DISCARD OLD PASSWORD"), None);
        assert!(accounts.has_local("ha") && !accounts.has_local("app"));
    }
}
