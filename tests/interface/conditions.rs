//! Maps each documented block of commands to the test that runs it, so that none goes untested.

use std::fs;

use support::doc_blocks::{block_in, blocks};

/// The file under `tests` and the test's name, or the reason why no test exists.
type RunBy = Result<(&'static str, &'static str), &'static str>;

const BARE: RunBy = Ok(("live/readme", "bare_servers_are_bootstrapped_and_hosts_change_as_documented"));
const RUNNING: RunBy = Ok(("live/readme", "running_replica_set_is_adopted_and_operated_as_documented"));
const ADOPTED: RunBy = Ok(("live/init", "running_replica_set_is_adopted_without_a_restart_or_a_failed_write"));
const RESTORED: RunBy = Ok(("packaging/init/maintenance", "replica_is_backed_up_and_restored"));
const PACKAGES: RunBy = Ok(("packaging/main", "installed_upgraded_under_writes_and_removed"));

/// Each documented block's language, the substrings that identify it, and its test.
const PRINTED: &[(&str, &[&str], RunBy)] = &[
    ("sh", &["tests/demo"], Err("tests/run runs tests/demo, and this")),
    ("sh", &["packaging/build"], PACKAGES),
    ("sh", &["zoo.cfg"], Err("it installs a Java runtime from the network")),
    ("sh", &["# on the primary, db1"], ADOPTED),
    ("sh", &["# On each replica:"], Ok(("packaging/init", "running_replica_set_is_adopted"))),
    ("sh", &["--bootstrap"], Ok(("packaging/init", "new_cluster_is_started"))),
    ("sh", &["promote db2", "mysql-ha-agent history"], Ok(("packaging/init", "new_cluster_is_started"))),
    ("sh", &["check --nagios"], RUNNING),
    ("sh", &["promote --dry-run"], RUNNING),
    ("sh", &["mysql-ha-agent pause"], RUNNING),
    ("sh", &["--allow-newer"], BARE),
    ("sh", &["for host in"], Ok(("packaging/init/maintenance", "hosts_are_restarted_in_turn"))),
    ("sh", &["--dump-replica"], RESTORED),
    ("sh", &["--reason restore"], RESTORED),
    ("sh", &["# On db4:"], BARE),
    ("sh", &["mysql-ha-agent leave"], BARE),
    ("sh", &["mysql-ha-agent remove db3"], BARE),
    ("sh", &["rotate --finish"], Ok(("live/rotation", "tls_is_turned_on_and_every_secret_is_replaced_under_writes"))),
    ("sh", &["--allow-data-loss"], RUNNING),
    ("sh", &["prestart --dry-run"], BARE),
    ("sh", &["mysql-ha-agent route"], PACKAGES),
    ("sql", &["GTID_NEXT"], Ok(("live/replicas", "errant_transactions_from_before_adoption_are_reported"))),
    ("sql", &["RELAY_LOG_FILE"], RUNNING),
    ("sql", &["rpl_semi_sync_source_enabled"], Ok(("live/outages", "manual_writes_without_zookeeper"))),
];

#[test]
fn every_documented_command_is_run_or_has_a_reason() {
    for language in ["sh", "sql"] {
        let rows = PRINTED.iter().filter(|(of, ..)| *of == language);
        let known: Vec<String> = rows.map(|(_, parts, _)| block_in(language, parts)).collect();
        let unknown: Vec<String> = blocks(language).into_iter().filter(|block| !known.contains(block)).collect();
        assert!(unknown.is_empty(), "documented blocks without a row here: {unknown:#?}");
    }
    for (_, parts, run_by) in PRINTED {
        let Ok((file, test)) = run_by else { continue };
        let text = fs::read_to_string(format!("{}/tests/{file}.rs", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let asks = parts.iter().all(|part| text.contains(&format!("{part:?}")));
        assert!(text.contains(&format!("fn {test}() {{")) && asks, "{test} in {file}.rs does not run {parts:?}");
    }
}
