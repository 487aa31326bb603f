//! What every mysqld under test is started with: small, and quick to start.

/// Before the options of its own, which beat these.
pub(crate) const QUICK: [&str; 11] = [
    "--innodb-buffer-pool-size=32M",
    // The data template's redo log is as large: another size would have it made anew. The log's buffer is filled at the start, too.
    "--loose-innodb-redo-log-capacity=8M",
    "--innodb-log-buffer-size=1M",
    "--mysqlx=OFF",
    "--skip-name-resolve",
    // What nobody here asks the performance schema for: filling the memory for it takes a third of a start (9.7).
    "--performance-schema-digests-size=0",
    "--performance-schema-error-size=0",
    "--performance-schema-max-memory-classes=0",
    "--performance-schema-accounts-size=0",
    "--performance-schema-hosts-size=0",
    "--performance-schema-users-size=0",
];
