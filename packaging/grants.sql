-- Accounts for mysql-ha-agent. Replace the two password placeholders, then run this on the primary. Agents also use
-- the account to connect to the other members, for elections, fencing and cloning.
--
-- The live tests run with exactly these privileges.
--
-- Keep the privileges on the role. While an account statement waits for a semi-sync acknowledgement, MySQL holds its
-- ACL lock. Sessions without an active role then hang on every privilege check. The check rule is `active-role`.
CREATE ROLE IF NOT EXISTS 'mysql_ha_agent';

-- The heartbeat schema (`heartbeat.schema`). The agent creates and upgrades it, and drops it on `leave`.
GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, DROP ON `mysql_ha`.* TO 'mysql_ha_agent';

-- Find the locks and sessions that block read-only mode, and the source of each variable.
GRANT SELECT ON performance_schema.* TO 'mysql_ha_agent';

-- SHOW VIEW lists all tables in information_schema without access to their rows. `check` looks for MEMORY tables
-- and missing primary keys.
GRANT SHOW VIEW ON *.* TO 'mysql_ha_agent';

-- Optional: `verify` reads all rows and definitions. Without TRIGGER, MySQL hides the triggers.
GRANT SELECT, TRIGGER ON *.* TO 'mysql_ha_agent';

-- RELOAD: RESET REPLICA and FLUSH.
-- PROCESS: distinguish a waiting commit or a backup lock from a hung server.
-- SHUTDOWN: restart after CLONE INSTANCE.
-- REPLICATION CLIENT: SHOW REPLICA STATUS, SHOW BINARY LOG STATUS.
-- REPLICATION SLAVE: SHOW REPLICAS, and reading a binary log.
-- EVENT: enable scheduled events on a new primary.
GRANT RELOAD, PROCESS, SHUTDOWN, REPLICATION CLIENT, REPLICATION SLAVE, EVENT ON *.* TO 'mysql_ha_agent';

-- REPLICATION_SLAVE_ADMIN: CHANGE REPLICATION SOURCE, START and STOP REPLICA.
-- SYSTEM_VARIABLES_ADMIN: set and persist super_read_only, offline_mode and semi-sync.
-- PERSIST_RO_VARIABLES_ADMIN: persist skip_replica_start.
-- SESSION_VARIABLES_ADMIN: sql_log_bin=0 for the local write probe, and gtid_next to reconcile errant GTIDs.
-- CONNECTION_ADMIN: kill sessions, work under offline_mode and read_only, and use the reserved connection.
-- SET_ANY_DEFINER (SUPER before 8.2): enable events without changing their definer.
-- SYSTEM_USER: kill root sessions, such as a backup that holds a global read lock.
-- BACKUP_ADMIN, CLONE_ADMIN: act as clone donor and recipient. BACKUP_ADMIN also blocks DDL while events are enabled.
GRANT REPLICATION_SLAVE_ADMIN, SYSTEM_VARIABLES_ADMIN, PERSIST_RO_VARIABLES_ADMIN, SESSION_VARIABLES_ADMIN,
      CONNECTION_ADMIN, SYSTEM_USER, BACKUP_ADMIN, CLONE_ADMIN ON *.* TO 'mysql_ha_agent';
-- One unknown privilege name fails the whole GRANT, so choose it by version. SET_USER_ID would suffice on 8.0, but
-- 8.4 has removed it, and the replicated GRANT would stop the applier of a replica that is already upgraded.
SET @definer = IF(VERSION() REGEXP '^8[.][01][.]', 'SUPER', 'SET_ANY_DEFINER');
SET @grant = CONCAT('GRANT ', @definer, ' ON *.* TO ''mysql_ha_agent''');
PREPARE mysql_ha_grant FROM @grant;
EXECUTE mysql_ha_grant;
DEALLOCATE PREPARE mysql_ha_grant;

-- Evict a dead replica by locking its replication account. CREATE USER lets the agent change any account. You can
-- omit these two grants, but a dead replica may then block the next failover, and `rotate --finish` fails.
GRANT CREATE USER ON *.* TO 'mysql_ha_agent';
GRANT SELECT (User, Host, account_locked) ON mysql.user TO 'mysql_ha_agent';

-- Optional: `check` and `promote` compare the members' components.
GRANT SELECT ON mysql.component TO 'mysql_ha_agent';

-- INSTALL PLUGIN, if mysql-ha.cnf has not loaded the semi-sync or clone plugins.
GRANT INSERT ON mysql.plugin TO 'mysql_ha_agent';

-- An existing account keeps its password and its earlier grants.
CREATE USER IF NOT EXISTS 'agent'@'%' IDENTIFIED BY '@AGENT_PASSWORD@';
GRANT 'mysql_ha_agent' TO 'agent'@'%';
-- Open sessions outlive a password, so default_password_lifetime would take effect in the middle of a failover.
ALTER USER 'agent'@'%' PASSWORD EXPIRE NEVER;
ALTER USER 'agent'@'%' DEFAULT ROLE 'mysql_ha_agent';

-- A shared replication account (`mysql.replication`). In `lossless`, prefer one per host (repl_db1, repl_db2), so
-- that a dead replica can be evicted.
CREATE USER IF NOT EXISTS 'repl'@'%' IDENTIFIED BY '@REPL_PASSWORD@';
ALTER USER 'repl'@'%' PASSWORD EXPIRE NEVER;
-- CONNECTION_ADMIN: stay connected under the offline_mode of a fence, so that a stall ends without a new login.
GRANT REPLICATION SLAVE, CONNECTION_ADMIN ON *.* TO 'repl'@'%';
