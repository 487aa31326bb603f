//! Replaces a host's disk with a new one.

use support::{Host, repository};

/// Starts mysqld read-only, as the guide to replacing a host requires. This is the format of `SET PERSIST`. MySQL 9.7
/// ignores an entry whose timestamp is not a plausible number of microseconds.
const PERSISTED: &str = concat!(
    r#"{"Version": 2, "mysql_dynamic_variables": {"read_only": "#,
    r#"{"Value": "ON", "Metadata": {"Host": "localhost", "User": "root", "Timestamp": 1797715594473782}}, "#,
    r#""super_read_only": "#,
    r#"{"Value": "ON", "Metadata": {"Host": "localhost", "User": "root", "Timestamp": 1797715594473782}}}}"#,
);

/// Takes the host's folder, its data directory, its `state_dir`, the data template and [`PERSISTED`].
const SCRIPT: &str = r#"set -e
find "$2" "$3" "$1/run" -mindepth 1 -delete
cp -a --sparse=always "$4/." "$2/"
printf '[auto]\nserver-uuid=%s\n' "$(cat /proc/sys/kernel/random/uuid)" > "$2/auto.cnf"
printf '%s' "$5" > "$2/mysqld-auto.cnf"
"#;

/// Deletes all that mysqld and the agent have stored, and installs a new data directory that has only the accounts and
/// no rows. mysqld, the agent and the guard must be down.
///
/// `Cluster::erase_host` cannot do this, because the data directory is a mount in the host's namespace.
pub(crate) fn replace(host: &Host) {
    let folder = host.folder.display().to_string();
    let data = host.data_directory().display().to_string();
    let state = host.state_directory().display().to_string();
    let template = repository().join("target/servers/data-template").display().to_string();

    // Blocking keeps another fault from filling the disk during the copy.
    tokio::task::block_in_place(|| host.run(&["sh", "-c", SCRIPT, "sh", &folder, &data, &state, &template, PERSISTED]));
}
