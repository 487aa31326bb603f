# How the cases are batched. Any batch is split if necessary.

# Cases that are likely to end readiness, or to hide another case's effect.
alone: >-
  set:gtid_mode=*@replica set:gtid_mode=*@both set:max_connections=1@replica set:max_connections=1@both
  set:init_connect=CALL*@replica set:init_connect=CALL*@both set:sql_select_limit=0@replica set:sql_select_limit=0@both
  set:transaction_read_only=*@replica set:transaction_read_only=*@both set:server_id=0@* set:server_id=1@*
  set:server_id=*@both set:max_user_connections=1@both set:require_secure_transport=*@both
  set:protocol_compression_algorithms=zstd@both enforce-password-format@*
  reset-binary-logs@* reset-primary-* set-gtid-purged@* set-primary-gtid-purged@* stop-*logging@*
  lock-instance-and-* lock-by-flush@both fill-connections@both app:fill-connections@both
  shutdown@* stop-agent@* uninstall-semi-sync-*@both user-only-on-primary@*
  repl-password@* repl-drop@* repl-lock@* repl-expire@* repl-revoke@* repl-require-x509@* repl-limit@*
  agent-*@primary stop-applier@both start-until@* skip-* filter-* second-channel@both
  source-bind@* source-namespace@* source-delay@both source-tls-own-ca@* source-privilege-checks@*
  source-ignore-server-ids@* schema-read-only@* write-on-replica@* restore-own-* restore-with* restore-tablespace@*
  clone-manually@* disable-tls@replica disable-tls@both agent-re*@replica

# The cases of each entry are batched only with each other. The first match counts.
groups:
  - set:rpl_semi_sync_replica_enabled=* set:*wait_for_replica_count=2@* set:read_only=* set:super_read_only=*
  - >-
    set:max_connections=1@* set:max_user_connections=1@* set:require_secure_transport=* set:offline_mode=*
    set:protocol_compression_algorithms=zstd@* set:init_*=CALL*
  - >-
    set:gtid_mode=* set:sql_select_limit=0@* set:transaction_read_only=* set:max_join_size=1@* set:autocommit=*
    set:max_execution_time=1@* set:wait_timeout=1@* set:rpl_semi_sync_source_enabled=* set:*enforce_storage_format=*
  - lock-read-global@* lock-instance@* lock-accounts@* lock-heartbeat@* lock-by-flush@*
  - open-* app:open-* xa-* app:xa-* close-handler@* app:close-handler@* lock-by-pending-ddl@*
  - lock-* app:lock-*
  - fill-connections@* app:fill-connections@*
  - agent-* heartbeat-* user-anonymous@*
  - uninstall-semi-sync-* second-channel@* primary-replicates@* source-delay@* source-position@* stop-applier@*
  - source-host@* source-port@* source-password@* stop-replica@* stop-io-thread@* reset-replica-all@*
  - source-* reset-replica@* kill-*

# `tests/run sweep sample`, for the full tier.
sample: >-
  set:binlog_*=ON@both set:innodb_*=ON@both set:replica_*=OFF@both flush-*@both
  set:gtid_mode=ON_PERMISSIVE@both repl-password@primary source-delay@both
  flush-*@source filter-client-table@feeder agent-revoke-admin@leader
