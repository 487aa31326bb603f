//! Checks that a suite runs each documented block of commands.
//!
//! The suites' lists are compiled twice, and `dead_code` is denied in them. In its suite, a block must therefore be
//! used by a test. Here, it must be in [`RUN`].

#[path = "../live/documented.rs"]
mod live;
#[path = "../packaging/documented.rs"]
mod packaging;

use support::doc_blocks::{Block, blocks};

const RUN: &[Block] = &[
    live::INIT,
    live::ENSEMBLE,
    live::CONVERT,
    live::ADOPT,
    live::BOOTSTRAP,
    live::MONITOR,
    live::VERIFY,
    live::SWITCHOVER,
    live::PAUSE,
    live::UPGRADE_MYSQL,
    live::ADD_HOST,
    live::LEAVE,
    live::REMOVE,
    live::ROTATE,
    live::FORCED_PROMOTION,
    live::PRESTART,
    live::EMPTY_TRANSACTION,
    live::KEEP_RELAY_LOG,
    live::MANUAL_WRITES,
    live::USER_VARIABLES,
    live::STANDBY,
    live::DRILL,
    live::DISASTER,
    live::WAY_BACK,
    live::OVERRIDE,
    live::MIGRATE,
    live::DUMP,
    live::LOAD,
    packaging::INSTALL,
    packaging::ADOPT,
    packaging::BOOTSTRAP,
    packaging::SWITCHOVER,
    packaging::ROLLING_RESTART,
    packaging::VERIFY_TIMER,
    packaging::BACKUP,
    packaging::RESTORE,
    packaging::LOAD_DUMP,
    packaging::START_COPY,
    packaging::INIT_COPY,
    packaging::FIND_MISTAKE,
    packaging::RESTORE_BEFORE,
    packaging::COPY_ROWS,
    packaging::MERGE_ROWS,
    packaging::REJOIN_RESTORED,
    packaging::RESTORE_FILES,
    packaging::GO_BACK,
    packaging::ROUTE,
    packaging::ROUTER_CONFIG,
];

const EXEMPT: &[Block] = &[
    // `.ci/run` runs both scripts.
    Block::sh(&["tests/demo"]),
];

#[test]
fn every_documented_command_is_run_or_has_a_reason() {
    let known: Vec<String> = RUN.iter().chain(EXEMPT).map(|block| block.text()).collect();
    let mut unknown = [blocks("sh"), blocks("sql")].concat();
    unknown.retain(|block| !known.contains(block));
    assert!(
        unknown.is_empty(),
        "no suite runs these documented blocks: {unknown:#?}"
    );
}
