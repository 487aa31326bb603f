//! The documented commands that this suite runs. `tests/interface/conditions.rs` includes this file too.

// A block that no test uses does not compile.
#![deny(dead_code)]

use support::doc_blocks::Block;

pub(crate) const INIT: Block = Block::sh(&["# on the primary, db1"]);
pub(crate) const ENSEMBLE: Block = Block::sh(&["zookeeperd"]);
pub(crate) const CONVERT: Block = Block::sh(&["--convert"]);
pub(crate) const ADOPT: Block = Block::sh(&["# On each replica:"]);
pub(crate) const BOOTSTRAP: Block = Block::sh(&["--bootstrap", "--cluster orders "]);
pub(crate) const MONITOR: Block = Block::sh(&["check --nagios"]);
pub(crate) const VERIFY: Block = Block::sh(&["verify --member"]);
pub(crate) const SWITCHOVER: Block = Block::sh(&["agent promote --dry-run"]);
pub(crate) const PAUSE: Block = Block::sh(&["mysql-ha-agent pause", "resume"]);
pub(crate) const UPGRADE_MYSQL: Block = Block::sh(&["--allow-newer"]);
pub(crate) const ADD_HOST: Block = Block::sh(&["# On db4:"]);
pub(crate) const LEAVE: Block = Block::sh(&["mysql-ha-agent leave"]);
pub(crate) const REMOVE: Block = Block::sh(&["mysql-ha-agent remove db3"]);
pub(crate) const ROTATE: Block = Block::sh(&["rotate --finish"]);
pub(crate) const FORCED_PROMOTION: Block = Block::sh(&["--allow-data-loss", "agent promote"]);
pub(crate) const PRESTART: Block = Block::sh(&["prestart --dry-run"]);
pub(crate) const EMPTY_TRANSACTION: Block = Block::sql(&["GTID_NEXT"]);
pub(crate) const KEEP_RELAY_LOG: Block = Block::sql(&["RELAY_LOG_FILE"]);
pub(crate) const MANUAL_WRITES: Block = Block::sql(&["rpl_semi_sync_source_enabled"]);
pub(crate) const USER_VARIABLES: Block = Block::sql(&["user_variables_by_thread"]);
pub(crate) const STANDBY: Block = Block::sh(&["--share"]);
pub(crate) const DRILL: Block = Block::sh(&["standby switchover"]);
pub(crate) const DISASTER: Block = Block::sh(&["standby promote"]);
pub(crate) const WAY_BACK: Block = Block::sh(&["standby follow\n"]);
pub(crate) const OVERRIDE: Block = Block::sh(&["standby override"]);
pub(crate) const MIGRATE: Block = Block::sh(&["old-db"]);
pub(crate) const DUMP: Block = Block::sh(&["mysqldump", "users.sql"]);
pub(crate) const LOAD: Block = Block::sh(&["cat users.sql"]);
