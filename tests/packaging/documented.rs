//! The documented commands that this suite runs. `tests/interface/conditions.rs` includes this file too.

// A block that no test uses does not compile.
#![deny(dead_code)]

use support::doc_blocks::Block;

pub(crate) const INSTALL: Block = Block::sh(&["packaging/build"]);
pub(crate) const ADOPT: Block = Block::sh(&["# On each replica:"]);
pub(crate) const BOOTSTRAP: Block = Block::sh(&["--bootstrap", "--cluster orders "]);
pub(crate) const SWITCHOVER: Block = Block::sh(&["promote db2", "mysql-ha-agent history"]);
pub(crate) const ROLLING_RESTART: Block = Block::sh(&["for host in"]);
pub(crate) const VERIFY_TIMER: Block = Block::sh(&["mysql-ha-verify.timer"]);
pub(crate) const BACKUP: Block = Block::sh(&["--dump-replica"]);
pub(crate) const RESTORE: Block = Block::sh(&["restore --from backup.sql #"]);
pub(crate) const LOAD_DUMP: Block = Block::sh(&["event_scheduler=OFF; RESET"]);
pub(crate) const START_COPY: Block = Block::sh(&["restore.cnf"]);
pub(crate) const INIT_COPY: Block = Block::sh(&["--cluster staging"]);
pub(crate) const FIND_MISTAKE: Block = Block::sh(&["restore --find"]);
pub(crate) const RESTORE_BEFORE: Block = Block::sh(&["backup.sql --before"]);
pub(crate) const COPY_ROWS: Block = Block::sh(&["> rows.sql"]);
pub(crate) const MERGE_ROWS: Block = Block::sh(&["< rows.sql"]);
pub(crate) const REJOIN_RESTORED: Block = Block::sh(&["restore --rejoin"]);
pub(crate) const GO_BACK: Block = Block::sh(&["--discard-later-writes"]);
pub(crate) const RESTORE_FILES: Block = Block::sh(&["mysql.old"]);
pub(crate) const ROUTE: Block = Block::sh(&["mysql-ha-agent route"]);
pub(crate) const ROUTER_CONFIG: Block = Block::yaml(&["zk1:2181, zk2:2181, zk3:2181"]);
