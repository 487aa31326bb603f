//! What a new cluster begins with: the application's database and account, and the operator's initial files.

use std::fs::File;
use std::hash::Hash;
use std::path::{Path, PathBuf};

use super::accounts::Root;
use super::client;
use super::environment::variable;
use super::files::{self, SETTINGS, cannot};
use super::passwords::{self, Password};
use crate::config::Config;
use crate::mysql::connection::{identifier, literal};
use mysql_ha_core::model::message::Message;

const RESERVED_SCHEMAS: [&str; 5] = ["mysql", "mysql_ha", "sys", "information_schema", "performance_schema"];
const MAX_SCHEMA_LENGTH: usize = 64;
const MAX_USER_LENGTH: usize = 32;

/// Checks `MYSQL_DATABASE`, `MYSQL_USER` and its password.
pub(super) fn check() -> Result<(), Message> {
    const RULE: &str = "must be a new name of letters, digits, _ and -";

    if let Some(database) = variable("MYSQL_DATABASE")
        && (RESERVED_SCHEMAS.contains(&database.as_str()) || !is_name(&database, MAX_SCHEMA_LENGTH))
    {
        return Err(format!("MYSQL_DATABASE (auth.database) {RULE}").into());
    }

    let Some(user) = variable("MYSQL_USER") else {
        return Ok(());
    };
    let is_reserved = user == "root" || user == "agent" || user.starts_with("repl_") || user.starts_with("mysql_ha");
    if is_reserved || !is_name(&user, MAX_USER_LENGTH) {
        return Err(format!("MYSQL_USER (auth.username) {RULE}").into());
    }
    passwords::application().map(drop)
}

fn is_name(text: &str, max_length: usize) -> bool {
    text.len() <= max_length && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}

/// Returns the initial files, in the order in which they run.
pub(super) fn list() -> Result<Vec<PathBuf>, Message> {
    files::list(variable("MYSQL_HA_INITDB").unwrap_or_else(|| format!("{SETTINGS}/initdb")))
}

/// Returns a number that changes when the operator edits the initial files or the application's password.
pub(super) fn version() -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    passwords::application().ok().hash(&mut hasher);
    for file in list().unwrap_or_default() {
        file.hash(&mut hasher);
        if let Ok(metadata) = file.metadata() {
            (metadata.len(), metadata.modified().ok()).hash(&mut hasher);
        }
    }
    hasher.finalize()
}

pub(super) async fn create_application(root: &mut Root) -> Result<(), Message> {
    let database = variable("MYSQL_DATABASE");
    if let Some(database) = &database {
        root.run(&format!("CREATE DATABASE {}", identifier(database))).await?;
    }

    let Some(user) = variable("MYSQL_USER").as_deref().map(literal) else {
        return Ok(());
    };
    let password = literal(&passwords::application()?);
    root.run(&format!("CREATE USER {user} IDENTIFIED BY {password}"))
        .await?;

    let Some(mut pattern) = database else {
        return Ok(());
    };
    // In a grant, _ matches any character.
    if root.value("@@partial_revokes").await? == "0" {
        pattern = pattern.replace('_', r"\_");
    }
    root.run(&format!("GRANT ALL ON {}.* TO {user}", identifier(&pattern)))
        .await
}

/// Runs one initial file. It blocks the thread.
pub(super) fn run_file(config: &Config, file: &Path) -> Result<(), Message> {
    let name = files::name_of(file);
    if name.ends_with(".sh") {
        let mut bash = client::with_login("bash", config)?;
        bash.env("MYSQL_ROOT_PASSWORD", Password::Root.in_use()?);
        let status = bash.arg("-e").arg(file).status().map_err(cannot("run", "bash"))?;
        return client::check_exit("bash", status);
    }
    if !name.ends_with(".sql") && !name.ends_with(".sql.gz") {
        return Err("only *.sql, *.sql.gz and *.sh can run".into());
    }

    let mut mysql = client::tool("mysql", config)?;
    if let Some(database) = variable("MYSQL_DATABASE") {
        mysql.arg(format!("--database={database}"));
    }
    client::pipe(mysql, File::open(file).map_err(cannot("read", file))?)
}
