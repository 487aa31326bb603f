# The sweep's statements and restores. The whole sweep fails if the server knows a kind of statement that no action
# runs and exceptions.yaml does not list.
#
#   do      Steps, separated by "; ". They share a session, which stays open. If they are all SQL, the application's
#           account tries them too.
#   undo    Steps that reverse the action, or what `status` and docs/guides/recovery.md tell an operator to do. The
#           action's sessions end afterwards.
#   on      The targets: primary (db1), replica (db2, which an election prefers), follower (db3) or both (db2 and db3).
#           The default is [primary, replica, both]. With a standby, those of the primary also run on source (db1), and
#           those of a replica on feeder (db2) and leader (db4). There, repl_db3 stands for the leader's account.
#   local   On a replica, root pauses the agent and lifts super_read_only for each statement, and does not log it.
#   cause   If `status` is not ready, it must contain one of these. The default is the name of a target.
#
# A step is SQL, or one of these:
#
#   try SQL         Ignores an error.                 spawn SQL      Leaves it running in another session.
#   fill            Takes all free connections.       disconnect U   Kills the sessions of the users LIKE U.
#   kill, boot      Kills or starts mysqld.           snapshot       Copies the data directory at one instant.
#   restore HOST    Installs that host's snapshot.    rebuild        Runs `rejoin --clone` and starts mysqld.
#   run ARGUMENTS   Runs a subcommand.                sh SCRIPT      Runs a shell script.
#   sleep SECONDS   Waits.                            at HOST STEP   Runs the step on another host.
#   change OPTIONS  Changes the channel's options.    stop-agent, start-agent
#
# {host} and {data} are the target's name and data directory, and {db1} is an address. {next} is a GTID that the primary
# will soon assign. {reset} is MASTER or BINARY LOGS AND GTIDS.

# The client writes to app.t. The checksums cover app.t, app.data and app.isam.
fixture: >-
  CREATE TABLE app.data (id INT PRIMARY KEY, n INT); INSERT INTO app.data VALUES (1, 1), (2, 2), (3, 3);
  CREATE TABLE app.isam (id INT PRIMARY KEY) ENGINE=MyISAM; CREATE TABLE app.words (value VARCHAR(30));
  CREATE ROLE reader

actions:
  # Table maintenance
  analyze-table: {do: "ANALYZE TABLE app.t"}
  analyze-histogram: {do: "ANALYZE TABLE app.data UPDATE HISTOGRAM ON n; ANALYZE TABLE app.data DROP HISTOGRAM ON n"}
  check-table: {do: "CHECK TABLE app.t EXTENDED; CHECKSUM TABLE app.t"}
  optimize-table: {do: "OPTIMIZE TABLE app.t"}
  optimize-heartbeat: {do: "OPTIMIZE TABLE mysql_ha.heartbeat"}
  repair-table: {do: "REPAIR TABLE app.isam"}
  cache-index: {do: "CACHE INDEX app.isam IN default; LOAD INDEX INTO CACHE app.isam"}

  # FLUSH, RESET and PURGE
  flush-binary-logs: {do: FLUSH BINARY LOGS}
  flush-engine-logs: {do: FLUSH ENGINE LOGS}
  flush-error-logs: {do: FLUSH ERROR LOGS}
  flush-general-logs: {do: FLUSH GENERAL LOGS}
  flush-hosts: {do: TRUNCATE performance_schema.host_cache}
  flush-logs: {do: FLUSH LOGS}
  flush-optimizer-costs: {do: FLUSH OPTIMIZER_COSTS}
  flush-privileges: {do: FLUSH PRIVILEGES}
  flush-relay-logs: {do: FLUSH RELAY LOGS}
  flush-slow-logs: {do: FLUSH SLOW LOGS}
  flush-status: {do: FLUSH STATUS}
  flush-tables: {do: FLUSH TABLES}
  flush-user-resources: {do: FLUSH USER_RESOURCES}
  purge-logs-before: {do: "FLUSH LOCAL BINARY LOGS; sleep 1; PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"}
  purge-logs-to: {do: "FLUSH LOCAL BINARY LOGS; try PURGE BINARY LOGS TO 'binlog.000002'"}
  reset-binary-logs:
    do: RESET {reset}
    undo: rebuild
    on: [replica, both]
  reset-primary-logs:
    do: RESET {reset}
    undo: &rebuild-replicas at db2 rebuild; at db3 rebuild
    on: [primary]
    cause: &history [history, reset, errant, GTID]
  reset-primary-logs-and-write-on:
    do: RESET {reset}; sleep 45
    undo: *rebuild-replicas
    on: [primary]
    cause: *history
  reset-persist: {do: RESET PERSIST}
  set-persist: {do: "SET PERSIST max_connect_errors = 1000; SET PERSIST_ONLY back_log = 100"}
  set-gtid-purged: {do: "SET GLOBAL gtid_purged = '+3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5'", on: [replica, both],
    undo: rebuild}
  set-primary-gtid-purged: {do: "SET GLOBAL gtid_purged = '+3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5'", on: [primary],
    undo: *rebuild-replicas, cause: [purged, lack, missing]}
  stop-logging:
    do: SET GLOBAL binlog_error_action = IGNORE_ERROR; sh touch {data}/binlog.2147483647; try FLUSH LOCAL BINARY LOGS
    undo: sh rm {data}/binlog.2147483647; kill; boot
    on: [replica, both]
    cause: [binary log]
  stop-primary-logging:
    do: SET GLOBAL binlog_error_action = IGNORE_ERROR; sh touch {data}/binlog.2147483647; try FLUSH LOCAL BINARY LOGS
    undo: sh rm {data}/binlog.2147483647; kill; boot; at db2 rebuild; at db3 rebuild
    on: [primary]
    cause: [binary log]

  # Locks and long statements
  lock-read-global: {do: FLUSH TABLES WITH READ LOCK, cause: &lock [lock, block]}
  lock-for-export: {do: FLUSH TABLES app.t FOR EXPORT, cause: *lock}
  lock-instance: {do: LOCK INSTANCE FOR BACKUP, cause: [backup]}
  lock-instance-and-lose-replica:
    do: LOCK INSTANCE FOR BACKUP; at db3 stop-agent; at db3 kill; sleep 20
    undo: UNLOCK INSTANCE
    on: [primary]
    cause: [backup]
  lock-table: {do: LOCK TABLES app.t READ, cause: *lock}
  lock-heartbeat: {do: LOCK TABLES mysql_ha.heartbeat READ, cause: *lock}
  lock-accounts: {do: LOCK TABLES mysql.user READ, cause: *lock}
  lock-rows: {do: "BEGIN; SELECT COUNT(*) FROM app.t FOR SHARE", cause: *lock}
  lock-by-name: {do: "DO GET_LOCK('mysql_ha', 0)"}
  lock-by-flush:
    do: >-
      spawn SELECT SLEEP(600) FROM app.t LIMIT 1; SET lock_wait_timeout = 1; try FLUSH NO_WRITE_TO_BINLOG TABLES
    cause: [flush, lock, block]
  lock-by-pending-ddl:
    do: BEGIN; SELECT COUNT(*) FROM app.words; at db1 spawn ALTER TABLE app.words COMMENT 'changed'
    cause: *lock
  unlock: {do: "LOCK TABLES app.words READ; UNLOCK TABLES; LOCK INSTANCE FOR BACKUP; UNLOCK INSTANCE"}
  open-handler: {do: "USE app; HANDLER t OPEN; HANDLER t READ FIRST"}
  close-handler: {do: "USE app; HANDLER t OPEN; HANDLER t CLOSE"}
  open-snapshot: {do: "START TRANSACTION WITH CONSISTENT SNAPSHOT; SELECT COUNT(*) FROM app.t"}
  open-write: {do: "BEGIN; INSERT INTO app.data VALUES (10, 10)"}
  open-report: {do: "spawn SELECT SLEEP(600) FROM app.t LIMIT 1"}
  open-temporary-table: {do: "CREATE TEMPORARY TABLE app.temporary (id INT)"}
  xa-commit: {do: "XA START 'a'; INSERT INTO app.data VALUES (11, 11); XA END 'a'; XA PREPARE 'a'; XA COMMIT 'a'"}
  xa-rollback: {do: "XA START 'b'; INSERT INTO app.data VALUES (12, 12); XA END 'b'; XA PREPARE 'b'; XA ROLLBACK 'b'"}
  xa-prepare:
    do: XA START 'c'; INSERT INTO app.data VALUES (13, 13); XA END 'c'; XA PREPARE 'c'
    undo: try XA ROLLBACK 'c'
  fill-connections: {do: fill, cause: [connections]}

  # The server
  kill-agent-sessions: {do: disconnect agent}
  kill-dump-threads: {do: disconnect repl%, on: [primary]}
  kill-replication-threads: {do: disconnect system user, on: [replica, both]}
  kill-query: {do: "try KILL QUERY 1000000"}
  restart: {do: RESTART, undo: boot}
  shutdown: {do: SHUTDOWN, undo: boot}
  # Without the sleep, the agent's 10 s session expires just as the sweep reads `status`, and an election is under way.
  stop-agent: {do: stop-agent; sleep 5, undo: start-agent, on: [replica, both], cause: [agent]}
  disable-redo-log: {do: ALTER INSTANCE DISABLE INNODB REDO_LOG, undo: ALTER INSTANCE ENABLE INNODB REDO_LOG,
    cause: [redo]}
  reload-tls: {do: ALTER INSTANCE RELOAD TLS}
  disable-tls:
    do: SET GLOBAL ssl_cert = 'missing.pem'; ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR
    undo: SET GLOBAL ssl_cert = 'server-cert.pem'; ALTER INSTANCE RELOAD TLS
    cause: &tls [SSL, TLS]
  reload-keyring: {do: ALTER INSTANCE RELOAD KEYRING}
  rotate-binlog-key: {do: ALTER INSTANCE ROTATE BINLOG MASTER KEY}
  rotate-innodb-key: {do: ALTER INSTANCE ROTATE INNODB MASTER KEY}
  disable-instruments:
    do: UPDATE performance_schema.setup_instruments SET ENABLED = 'NO' WHERE NAME LIKE 'wait/%' OR NAME LIKE 'stage/%'
    undo: UPDATE performance_schema.setup_instruments SET ENABLED = 'YES' WHERE NAME LIKE 'wait/%'
  resource-group:
    do: >-
      CREATE RESOURCE GROUP batch TYPE = USER; ALTER RESOURCE GROUP batch VCPU = 0; SET RESOURCE GROUP batch;
      DROP RESOURCE GROUP batch FORCE
    local: true

  # Plugins and components
  install-plugin: {do: "INSTALL PLUGIN mysql_no_login SONAME 'mysql_no_login.so'", local: true}
  install-connection-control: {do: "INSTALL PLUGIN connection_control SONAME 'connection_control.so'", local: true}
  install-component: {do: "INSTALL COMPONENT 'file://component_validate_password'", local: true,
    undo: "UNINSTALL COMPONENT 'file://component_validate_password'"}
  uninstall-component:
    do: INSTALL COMPONENT 'file://component_log_sink_json'; UNINSTALL COMPONENT 'file://component_log_sink_json'
    local: true
  loadable-function:
    do: >-
      CREATE FUNCTION service_release_locks RETURNS INT SONAME 'locking_service.so';
      DROP FUNCTION service_release_locks
    local: true
  uninstall-clone: {do: UNINSTALL PLUGIN clone, undo: "try INSTALL PLUGIN clone SONAME 'mysql_clone.so'", local: true}
  uninstall-semi-sync-source:
    do: UNINSTALL PLUGIN rpl_semi_sync_source
    undo: try INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'
    local: true
    cause: [plugin]
  uninstall-semi-sync-replica:
    do: UNINSTALL PLUGIN rpl_semi_sync_replica
    undo: try INSTALL PLUGIN rpl_semi_sync_replica SONAME 'semisync_replica.so'
    local: true
    cause: [plugin]

  # Accounts of others
  user-create:
    do: >-
      CREATE USER u1 IDENTIFIED BY 'Secret-123'; ALTER USER u1 ACCOUNT LOCK; SET PASSWORD FOR u1 = 'Secret-456';
      RENAME USER u1 TO u2; GRANT SELECT ON app.* TO u2; REVOKE SELECT ON app.* FROM u2;
      REVOKE ALL PRIVILEGES, GRANT OPTION FROM u2; DROP USER u2
    local: true
  user-roles:
    do: >-
      CREATE ROLE r1; CREATE USER u3 IDENTIFIED BY 'Secret-123'; GRANT r1 TO u3; SET DEFAULT ROLE r1 TO u3;
      GRANT PROXY ON u3 TO r1; SET ROLE NONE; REVOKE r1 FROM u3; DROP ROLE r1
    local: true
  user-anonymous: {do: "CREATE USER ''@'localhost'", undo: "DROP USER ''@'localhost'", local: true,
    cause: &login [denied, password, login, log in, account]}
  enforce-password-format:
    do: >-
      SET GLOBAL caching_sha2_password_storage_format = 'PBKDF2_SHA512',
      GLOBAL caching_sha2_password_enforce_storage_format = ON
    undo: SET GLOBAL caching_sha2_password_enforce_storage_format = OFF; FLUSH LOCAL PRIVILEGES
    on: [both]
    cause: *login
  user-only-on-primary:
    do: SET sql_log_bin = 0; CREATE USER u4 IDENTIFIED BY 'Secret-123'; SET sql_log_bin = 1; ALTER USER u4 ACCOUNT LOCK
    undo: *rebuild-replicas
    on: [primary]
    cause: [ALTER USER, "1396", applier]

  # The replication accounts. A statement on the primary reaches both replicas.
  repl-password:
    do: ALTER USER repl_db2 IDENTIFIED BY 'Other-123', repl_db3 IDENTIFIED BY 'Other-123'
    undo: ALTER USER repl_db2 IDENTIFIED BY 'repl-secret', repl_db3 IDENTIFIED BY 'repl-secret'
    local: true
    on: &accounts [primary, replica]
    cause: *login
  repl-second-password: {do: "ALTER USER repl_db3 IDENTIFIED BY 'Other-123' RETAIN CURRENT PASSWORD", local: true,
    undo: "ALTER USER repl_db3 IDENTIFIED BY 'repl-secret'"}
  repl-drop:
    do: DROP USER repl_db2, repl_db3
    undo: >-
      CREATE USER repl_db2 IDENTIFIED BY 'repl-secret', repl_db3 IDENTIFIED BY 'repl-secret';
      GRANT REPLICATION SLAVE ON *.* TO repl_db2, repl_db3
    local: true
    on: *accounts
    cause: *login
  repl-lock: {do: "ALTER USER repl_db2, repl_db3 ACCOUNT LOCK", undo: "ALTER USER repl_db2, repl_db3 ACCOUNT UNLOCK",
    local: true, cause: [locked],
    on: *accounts}
  repl-expire:
    do: ALTER USER repl_db2, repl_db3 PASSWORD EXPIRE
    undo: ALTER USER repl_db2 IDENTIFIED BY 'repl-secret', repl_db3 IDENTIFIED BY 'repl-secret'
    local: true
    on: *accounts
    cause: [expired]
  repl-revoke:
    do: REVOKE REPLICATION SLAVE ON *.* FROM repl_db2, repl_db3
    undo: GRANT REPLICATION SLAVE ON *.* TO repl_db2, repl_db3
    local: true
    on: *accounts
    cause: [denied, REPLICATION SLAVE]
  repl-require-x509:
    do: ALTER USER repl_db2, repl_db3 REQUIRE X509
    undo: ALTER USER repl_db2, repl_db3 REQUIRE NONE
    local: true
    on: *accounts
    cause: *login
  repl-limit:
    do: ALTER USER repl_db2, repl_db3 WITH MAX_QUERIES_PER_HOUR 1
    undo: ALTER USER repl_db2, repl_db3 WITH MAX_QUERIES_PER_HOUR 0
    local: true
    on: *accounts
    cause: &limit [exceeded, resource, limit]
  repl-track-failures: {do: "ALTER USER repl_db2, repl_db3 FAILED_LOGIN_ATTEMPTS 1 PASSWORD_LOCK_TIME 1", local: true}

  # The agent's account and schema
  agent-password: {do: "ALTER USER agent IDENTIFIED BY 'Other-123'", local: true, cause: *login, on: *accounts,
    undo: "ALTER USER agent IDENTIFIED BY 'agent-secret'"}
  agent-lock: {do: ALTER USER agent ACCOUNT LOCK, undo: ALTER USER agent ACCOUNT UNLOCK, local: true, cause: [locked],
    on: *accounts}
  agent-rename: {do: RENAME USER agent TO agent2, undo: RENAME USER agent2 TO agent, local: true, cause: *login,
    on: *accounts}
  agent-revoke-role:
    do: REVOKE mysql_ha_agent FROM agent
    undo: GRANT mysql_ha_agent TO agent; SET DEFAULT ROLE mysql_ha_agent TO agent
    local: true
    on: *accounts
    cause: &privilege [denied, privilege, grant]
  agent-revoke-admin:
    do: REVOKE REPLICATION_SLAVE_ADMIN, SYSTEM_VARIABLES_ADMIN, RELOAD ON *.* FROM mysql_ha_agent
    undo: GRANT REPLICATION_SLAVE_ADMIN, SYSTEM_VARIABLES_ADMIN, RELOAD ON *.* TO mysql_ha_agent
    local: true
    on: *accounts
    cause: *privilege
  agent-limit: {do: ALTER USER agent WITH MAX_USER_CONNECTIONS 1, undo: ALTER USER agent WITH MAX_USER_CONNECTIONS 0,
    local: true, cause: *limit,
    on: *accounts}
  heartbeat-truncate: {do: TRUNCATE mysql_ha.heartbeat, on: [primary], cause: [heartbeat]}
  heartbeat-drop: {do: DROP DATABASE mysql_ha, on: [primary], cause: [heartbeat]}
  heartbeat-read-only: {do: ALTER DATABASE mysql_ha READ ONLY = 1, undo: ALTER DATABASE mysql_ha READ ONLY = 0,
    local: true, cause: [heartbeat, read only]}

  # Replication
  stop-replica: {do: STOP REPLICA, undo: START REPLICA, on: &replicas [replica, both]}
  stop-io-thread: {do: STOP REPLICA IO_THREAD, undo: START REPLICA, on: *replicas}
  stop-applier: {do: STOP REPLICA SQL_THREAD, undo: START REPLICA, on: *replicas}
  start-until:
    do: STOP REPLICA SQL_THREAD; START REPLICA SQL_THREAD UNTIL SQL_BEFORE_GTIDS = '{next}'
    undo: STOP REPLICA SQL_THREAD; START REPLICA
    on: *replicas
    cause: [UNTIL]
  reset-replica: {do: "STOP REPLICA; RESET REPLICA; START REPLICA", on: *replicas}
  reset-replica-all: {do: "STOP REPLICA; RESET REPLICA ALL", undo: run rejoin}
  skip-transaction: {do: "SET gtid_next = '{next}'; BEGIN; COMMIT; SET gtid_next = AUTOMATIC", on: *replicas,
    undo: rebuild}
  skip-as-purged: {do: "SET GLOBAL gtid_purged = '+{next}'", on: *replicas, undo: rebuild}
  filter-other-schema:
    do: STOP REPLICA SQL_THREAD; CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB = (other); try START REPLICA
    undo: STOP REPLICA SQL_THREAD; CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB = (); try START REPLICA;
      run rejoin --data-complete
    cause: [filter]
  filter-client-table:
    do: STOP REPLICA SQL_THREAD; CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.t); START REPLICA
    undo: STOP REPLICA SQL_THREAD; CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (); START REPLICA; rebuild
    on: *replicas
    cause: [filter]
  second-channel:
    do: CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = 1 FOR CHANNEL 'other'
    undo: RESET REPLICA ALL FOR CHANNEL 'other'
    cause: [channel, sources]
  primary-replicates:
    do: >-
      CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{db2}', SOURCE_PORT = 13306, SOURCE_USER = 'repl',
      SOURCE_PASSWORD = 'repl-secret', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA
    undo: STOP REPLICA; RESET REPLICA ALL
    on: [primary]
  group-replication: {do: "try START GROUP_REPLICATION; STOP GROUP_REPLICATION"}

  # The options of the channel, which matter on the replica that is not promoted
  source-host:
    do: change SOURCE_HOST = '{db3}'
    undo: change SOURCE_HOST = '{db1}', SOURCE_PORT = 13306
    on: &channels [follower, both]
  source-port:
    do: change SOURCE_PORT = 1
    undo: change SOURCE_HOST = '{db1}', SOURCE_PORT = 13306
    on: *channels
  source-user:
    do: change SOURCE_USER = 'repl', SOURCE_PASSWORD = 'repl-secret'
    on: *channels
  source-password:
    do: change SOURCE_PASSWORD = 'wrong'
    undo: change SOURCE_PASSWORD = 'repl-secret'
    on: *channels
    cause: *login
  source-bind:
    do: change SOURCE_BIND = '127.0.0.1'
    undo: change SOURCE_BIND = ''
    on: *channels
  source-namespace:
    do: change NETWORK_NAMESPACE = 'missing'
    undo: change NETWORK_NAMESPACE = ''
    on: *channels
  source-position:
    do: change SOURCE_AUTO_POSITION = 0
    undo: change SOURCE_AUTO_POSITION = 1
    on: *channels
  source-delay:
    do: change SOURCE_DELAY = 3600
    undo: change SOURCE_DELAY = 0
    on: *channels
    cause: [delay]
  source-heartbeat:
    do: change SOURCE_HEARTBEAT_PERIOD = 0
    on: *channels
  source-retry:
    do: change SOURCE_CONNECT_RETRY = 3600, SOURCE_RETRY_COUNT = 1
    on: *channels
  source-auto-failover:
    do: change SOURCE_CONNECTION_AUTO_FAILOVER = 1
    undo: change SOURCE_CONNECTION_AUTO_FAILOVER = 0
    on: *channels
  source-compression:
    do: change SOURCE_COMPRESSION_ALGORITHMS = 'zstd', SOURCE_ZSTD_COMPRESSION_LEVEL = 9
    undo: change SOURCE_COMPRESSION_ALGORITHMS = 'uncompressed'
    on: *channels
  source-tls:
    do: change SOURCE_SSL = 1, SOURCE_TLS_VERSION = 'TLSv1.2'
    on: *channels
  source-tls-own-ca:
    do: change SOURCE_SSL = 1, SOURCE_SSL_CA = 'ca.pem', SOURCE_SSL_VERIFY_SERVER_CERT = 1
    undo: change SOURCE_SSL_CA = '', SOURCE_SSL_VERIFY_SERVER_CERT = 0
    on: *channels
    cause: *tls
  source-no-public-key:
    do: change SOURCE_SSL = 0, GET_SOURCE_PUBLIC_KEY = 0
    undo: change GET_SOURCE_PUBLIC_KEY = 1
    on: *channels
  source-privilege-checks:
    do: change PRIVILEGE_CHECKS_USER = 'app'@'%'
    undo: change PRIVILEGE_CHECKS_USER = NULL
    on: *channels
    cause: ["13496", privilege]
  source-row-format:
    do: change REQUIRE_ROW_FORMAT = 1, GTID_ONLY = 1
    on: *channels
  source-primary-key:
    do: change REQUIRE_TABLE_PRIMARY_KEY_CHECK = ON
    on: *channels
  source-assign-gtids:
    do: change ASSIGN_GTIDS_TO_ANONYMOUS_TRANSACTIONS = LOCAL
    on: *channels
  source-ignore-server-ids:
    do: change IGNORE_SERVER_IDS = (1)
    undo: change IGNORE_SERVER_IDS = ()
    on: *channels
    cause: [IGNORE_SERVER_IDS]

  # Schema changes
  ddl-database: {do: "CREATE DATABASE d1; ALTER DATABASE d1 CHARACTER SET latin1; DROP DATABASE d1"}
  ddl-table:
    do: >-
      CREATE TABLE app.a (id INT PRIMARY KEY); ALTER TABLE app.a ADD n INT; CREATE INDEX n ON app.a (n);
      DROP INDEX n ON app.a; RENAME TABLE app.a TO app.b; TRUNCATE app.b; DROP TABLE app.b
  ddl-rebuild: {do: ALTER TABLE app.t FORCE}
  ddl-memory-table:
    do: CREATE TABLE app.memory (id INT PRIMARY KEY) ENGINE=MEMORY; INSERT INTO app.memory VALUES (1)
  ddl-view: {do: "CREATE VIEW app.v AS SELECT 1; DROP VIEW app.v"}
  ddl-routines:
    do: >-
      CREATE PROCEDURE app.p() DO 1; ALTER PROCEDURE app.p COMMENT 'x'; CALL app.p(); DROP PROCEDURE app.p;
      CREATE FUNCTION app.f() RETURNS INT NO SQL RETURN 1; ALTER FUNCTION app.f COMMENT 'x'; DROP FUNCTION app.f
  ddl-trigger: {do: "CREATE TRIGGER app.g BEFORE INSERT ON app.t FOR EACH ROW SET @a = 1; DROP TRIGGER app.g"}
  ddl-event:
    do: >-
      CREATE EVENT app.e1 ON SCHEDULE EVERY 1 SECOND DO DELETE FROM app.words; ALTER EVENT app.e1 COMMENT 'x';
      CREATE EVENT app.e2 ON SCHEDULE EVERY 1 DAY DO DO 1; DROP EVENT app.e2
  ddl-tablespace: {do: "CREATE TABLESPACE s1; ALTER TABLESPACE s1 RENAME TO s2; DROP TABLESPACE s2"}
  ddl-undo-tablespace: {do: "CREATE UNDO TABLESPACE u1 ADD DATAFILE 'u1.ibu'; ALTER UNDO TABLESPACE u1 SET INACTIVE"}
  ddl-server:
    do: CREATE SERVER s FOREIGN DATA WRAPPER mysql OPTIONS (USER 'u'); ALTER SERVER s OPTIONS (USER 'v'); DROP SERVER s
  ddl-spatial:
    do: >-
      try CREATE SPATIAL REFERENCE SYSTEM 4326 NAME 'x' DEFINITION 'x';
      DROP SPATIAL REFERENCE SYSTEM IF EXISTS 1000000
  schema-read-only: {do: ALTER DATABASE app READ ONLY = 1, undo: ALTER DATABASE app READ ONLY = 0, local: true,
    on: *replicas}
  write-myisam: {do: "INSERT INTO app.isam VALUES (1)"}
  skip-by-server-id:
    do: SET GLOBAL server_id = 1; sleep 2; SET GLOBAL server_id = 1002
    undo: rebuild
    on: [replica]
    cause: [skipped, left out]
  write-on-replica:
    do: SET GLOBAL super_read_only = OFF; INSERT INTO app.data VALUES (20, 20); SET GLOBAL super_read_only = ON
    undo: rebuild
    on: *replicas
    cause: [errant]
  write-unlogged: {do: "SET sql_log_bin = 0; INSERT INTO app.data VALUES (21, 21)", on: [primary]}

  # Restores
  restore-own-snapshot:
    do: snapshot; sleep 2; kill; restore {host}; boot
    undo: rebuild
    cause: [history, errant, behind, lacks, vote]
  restore-without-uuid:
    do: snapshot; sleep 2; kill; restore {host}; sh rm {data}/auto.cnf; boot; run rejoin --data-complete
    undo: rebuild
    on: *replicas
    # A standby knows its upstreams by server_uuid, which no member has any more.
    cause: [db2, db3, db4, a server that was replaced]
  restore-with-other-uuid:
    do: at db3 snapshot; sleep 2; kill; restore db3; boot
    undo: rebuild
    on: [replica]
    cause: [uuid]
  restore-on-failed-primary:
    do: at db3 snapshot; sleep 3; kill; sleep 3; restore db3; sh rm {data}/auto.cnf; boot; run rejoin
    undo: rebuild
    on: [primary]
  restore-without-relay-logs: {do: "kill; sh rm {data}/relay.*; boot", undo: rebuild, on: *replicas}
  restore-without-binary-logs: {do: "kill; sh rm {data}/binlog.*; boot", undo: rebuild, on: *replicas}
  restore-dump:
    do: >-
      DROP TABLE app.data; CREATE TABLE app.data (id INT PRIMARY KEY, n INT); LOCK TABLES app.data WRITE;
      ALTER TABLE app.data DISABLE KEYS; INSERT INTO app.data VALUES (1, 1); ALTER TABLE app.data ENABLE KEYS;
      UNLOCK TABLES
    on: [primary]
  restore-file:
    do: sh echo word > {data}/../words; LOAD DATA INFILE '{data}/../words' INTO TABLE app.words
  restore-tablespace:
    do: >-
      CREATE TABLE app.moved (id INT PRIMARY KEY); FLUSH TABLES app.moved FOR EXPORT;
      sh cp {data}/app/moved.ibd {data}/..; UNLOCK TABLES;
      ALTER TABLE app.moved DISCARD TABLESPACE; sh cp {data}/../moved.ibd {data}/app;
      ALTER TABLE app.moved IMPORT TABLESPACE
    undo: *rebuild-replicas
    on: [primary]
    cause: [tablespace, applier]
  restore-myisam: {do: "USE app; IMPORT TABLE FROM '/missing.sdi'"}
  restore-binlog-event: {do: "BINLOG 'AA=='"}
  clone-local: {do: "sh rm -rf {data}/../copy; CLONE LOCAL DATA DIRECTORY '{data}/../copy'; sh rm -r {data}/../copy"}
  clone-manually:
    do: >-
      SET GLOBAL clone_valid_donor_list = '{db1}:13306';
      try CLONE INSTANCE FROM agent@'{db1}':13306 IDENTIFIED BY 'agent-secret'; sleep 3; boot
    undo: boot; rebuild
    local: true
    on: [replica]
