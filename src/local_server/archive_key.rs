//! Decides whether what we save from a server is encrypted.

use std::io;
use std::time::Duration;

use tokio::task::spawn_blocking;

use crate::config::Config;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target};
use crate::os::files::encrypted::Key;
use mysql_ha_core::model::message::Message;

/// The query may have to look at every tablespace.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the key for data from `servers`, or `None` if none of them encrypts its binary log or a table.
pub(crate) async fn for_data_of(config: &Config, servers: &[&Target]) -> Result<Option<Key>, Message> {
    for server in servers {
        if encrypts(server).await? {
            let path = config.archive_key_file.clone();
            let key = spawn_blocking(move || Key::read_or_create(&path)).await;
            let key = key.unwrap_or_else(|error| Err(io::Error::from(error)));
            return key.map(Some).map_err(|error| Message::new(error.to_string()));
        }
    }
    Ok(None)
}

async fn encrypts(server: &Target) -> Result<bool, MysqlError> {
    const SQL: &str = "SELECT @@global.binlog_encryption \
         OR EXISTS (SELECT 1 FROM information_schema.INNODB_TABLESPACES WHERE ENCRYPTION = 'Y') AS encrypts";

    let mut conn = Connection::open(server, STATEMENT_TIMEOUT).await?;
    Ok(conn.subqueries(SQL, TIMEOUT).await?.is_on("encrypts"))
}
