//! Reads the donor's files and the recipient's settings, for [`mysql_ha_core::recovery::layout`].

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::tables::LIST_TIMEOUT;
use crate::mysql::connection::Connection;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::queries::Queries;
use crate::mysql::replication::channel_options::offers_tls;
use crate::os::mysqld::datadir;
use mysql_ha_core::recovery::layout::{DonorFiles, RecipientSettings};

/// Reads what a clone of `donor` would copy.
pub async fn of_donor(donor: &mut Connection) -> Result<DonorFiles, MysqlError> {
    // `INNODB_TABLESPACES` lacks the system tablespace. A clone keeps only the holes of page-compressed tables.
    const SUMMARY: &str = "SELECT @@innodb_data_file_path AS data_file_path, @@lower_case_table_names AS name_case, \
         (SELECT MAX(TOTAL_EXTENTS * EXTENT_SIZE) FROM information_schema.FILES \
          WHERE TABLESPACE_NAME = 'innodb_system') AS system_size, \
         CAST(SUM(IF(SPACE_TYPE = 'Single', ALLOCATED_SIZE, FILE_SIZE)) AS UNSIGNED) AS other_size, \
         MAX(ENCRYPTION <=> 'Y') OR @@innodb_redo_log_encrypt OR @@innodb_undo_log_encrypt AS is_encrypted \
         FROM information_schema.INNODB_TABLESPACES WHERE SPACE_TYPE <> 'System'";
    const EXTERNAL: &str = "SELECT PATH FROM information_schema.INNODB_TABLESPACES_BRIEF \
         WHERE PATH LIKE '/%' AND SPACE_TYPE <> 'System' AND PATH NOT LIKE '%.ibu' AND NAME NOT LIKE 'innodb\\_undo\\_%'";
    const UNDO: &str = "SELECT FILE_NAME FROM information_schema.FILES WHERE FILE_TYPE = 'UNDO LOG'";

    let summary = donor.row(SUMMARY, LIST_TIMEOUT).await?;
    Ok(DonorFiles {
        data_file_path: summary.text_or_empty("data_file_path"),
        system_size: summary.number("system_size").unwrap_or(0),
        other_size: summary.number("other_size").unwrap_or(0),
        external_paths: donor.first_column(EXTERNAL, LIST_TIMEOUT).await?,
        undo_paths: donor.first_column(UNDO, LIST_TIMEOUT).await?,
        lower_case_table_names: summary.number("name_case").unwrap_or(0),
        is_encrypted: summary.is_on("is_encrypted"),
        offers_tls: offers_tls(donor).await?,
    })
}

/// Reads where a clone onto `recipient` would put the files.
pub async fn of_recipient(recipient: &mut Connection) -> Result<RecipientSettings, MysqlError> {
    const SETTINGS: &str = "SELECT @@innodb_data_file_path AS data_file_path, @@lower_case_table_names AS name_case, \
         CONCAT_WS(';', @@datadir, @@innodb_data_home_dir, @@innodb_undo_directory, @@innodb_directories) \
         AS directories, \
         EXISTS (SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_TYPE = 'KEYRING' AND PLUGIN_STATUS = 'ACTIVE') \
         OR EXISTS (SELECT 1 FROM performance_schema.keyring_component_status \
         WHERE STATUS_KEY = 'Component_status' AND STATUS_VALUE = 'Active') AS has_keyring";

    let settings = recipient.subqueries(SETTINGS, LIST_TIMEOUT).await?;
    let directories = settings.text_or_empty("directories");
    let absolute = directories.split(';').filter(|directory| directory.starts_with('/'));
    Ok(RecipientSettings {
        data_file_path: settings.text_or_empty("data_file_path"),
        directories: absolute.map(str::to_owned).collect(),
        lower_case_table_names: settings.number("name_case").unwrap_or(0),
        has_keyring: settings.is_on("has_keyring"),
        space: space_after_drop(recipient).await?,
    })
}

/// Returns the free bytes for the data directory after a clone has dropped the data, or `None` on another host.
///
/// The system tablespace, `mysql.ibd` and the undo logs stay until the restart, whatever is stored in them.
async fn space_after_drop(recipient: &mut Connection) -> Result<Option<u64>, MysqlError> {
    const DROPPED: &str = "SELECT CAST(SUM(ALLOCATED_SIZE) AS UNSIGNED) AS size, @@datadir AS datadir, \
         @@log_bin_index AS log_index, @@server_uuid AS uuid FROM information_schema.INNODB_TABLESPACES \
         JOIN information_schema.INNODB_DATAFILES USING (SPACE) \
         WHERE SPACE_TYPE IN ('Single', 'General') AND NAME <> 'mysql' AND PATH NOT LIKE '/%'";

    let row = recipient.row(DROPPED, LIST_TIMEOUT).await?;
    let directory = row.text_or_empty("datadir");
    let Some(free) = free_space(Path::new(&directory), &row.text_or_empty("uuid")) else {
        return Ok(None);
    };

    let mut space = free + row.number("size").unwrap_or(0);
    if is_same_disk(&directory, &row.text_or_empty("log_index")) {
        let logs = recipient
            .rows("SHOW BINARY LOGS", LIST_TIMEOUT)
            .await
            .or_empty_if(|error| error.code().is_some())?;
        space += logs.iter().filter_map(|log| log.number("File_size")).sum::<u64>();
    }
    Ok(Some(space))
}

/// Returns the free bytes in a data directory, or `None` if the server with this UUID runs on another host.
fn free_space(directory: &Path, server_uuid: &str) -> Option<u64> {
    if datadir::server_uuid(directory)? != server_uuid {
        return None;
    }
    datadir::disk_space(directory).ok().map(|space| space.free)
}

fn is_same_disk(one: &str, other: &str) -> bool {
    match (std::fs::metadata(one), std::fs::metadata(other)) {
        (Ok(one), Ok(other)) => one.dev() == other.dev(),
        _ => false,
    }
}
