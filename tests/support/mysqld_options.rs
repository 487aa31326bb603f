//! Options that make every test mysqld small and quick to start.

/// Passed first, so that a test's own options override them.
pub(crate) const QUICK: [&str; 11] = [
    "--innodb-buffer-pool-size=32M",
    // Match the template's redo log size, or mysqld recreates the log. The log buffer is also initialized at startup.
    "--loose-innodb-redo-log-capacity=8M",
    "--innodb-log-buffer-size=1M",
    "--mysqlx=OFF",
    "--skip-name-resolve",
    // Disable unused performance schema data. Initializing its memory takes a third of the startup time (9.7).
    "--performance-schema-digests-size=0",
    "--performance-schema-error-size=0",
    "--performance-schema-max-memory-classes=0",
    "--performance-schema-accounts-size=0",
    "--performance-schema-hosts-size=0",
    "--performance-schema-users-size=0",
];

/// Returns options that save processor time, which limits the suites that run many clusters.
pub fn light_mysqld() -> Vec<String> {
    let mut options = Vec::new();
    for events in ["statements", "stages", "waits", "transactions"] {
        for length in ["", "-long"] {
            options.push(format!("--performance-schema-events-{events}-history{length}-size=0"));
        }
    }

    for kind in ["read-io", "write-io", "purge"] {
        options.push(format!("--innodb-{kind}-threads=1"));
    }
    options.push("--innodb-log-writer-threads=OFF".to_owned());
    options
}
