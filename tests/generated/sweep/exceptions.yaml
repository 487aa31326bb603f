# Everything that the sweep leaves out or tolerates. Its summary prints each entry that it used.
#
#   statements      Kinds of statement (`statement/sql/%` instruments) that no action runs.
#   skip            Cases that are not run.
#   allow, checks   Cases that run alone, and the checks that they may fail: primary, failover, drill, data, cause or undo.
#
# Each field is a list of patterns, in which * stands for any text.

- statements: show_* help explain_other get_diagnostics xa_recover
  reason: They only read.
- statements: >-
    delete* insert_select replace* update* rollback* savepoint release_savepoint prepare_sql execute_sql dealloc_sql
    signal resignal empty_query error
  reason: They are an application's ordinary work, not administration.
- statements: shutdown
  reason: The action `shutdown` runs it, but the server is gone before it can be asked.
- statements: "*_library *_masking_policy"
  reason: They need components that only the Enterprise Edition has.

- skip: set:*slave* set:master_verify_checksum=* set:sync_master_info=*
  reason: These variables are deprecated names of those with `replica` or `source`, or have no effect.
- skip: set:gtid_purged=*
  reason: The actions `set-gtid-purged` and `set-primary-gtid-purged` set it.

- allow: >-
    set:read_only=ON@primary set:super_read_only=ON@primary set:offline_mode=ON@primary shutdown@primary
    restore-own-snapshot@primary restore-on-failed-primary@primary stop-primary-logging@primary
    set:read_only=ON@source set:super_read_only=ON@source set:offline_mode=ON@source shutdown@source
    restore-own-snapshot@source restore-on-failed-primary@source stop-primary-logging@source
  checks: [primary]
  reason: The action itself stops the primary, or leaves it unable to accept writes safely.

- allow: schema-read-only@*
  checks: [failover, drill]
  reason: An unlogged change to a replica's schemas or rows is not noticed.
- allow: >-
    *lock-table@source *lock-rows@source *lock-by-flush@source lock-for-export@source lock-by-pending-ddl@source
    *xa-prepare@source
  checks: [drill]
  reason: As for `promote`, only the command looks for sessions that block read-only. It names them, and changes nothing.
- allow: write-unlogged@source
  checks: [data]
  reason: An unlogged write stays on the source. Only `verify` finds it.
- allow: restore-with-other-uuid@*
  checks: [cause]
  reason: The agent refuses to start with another member's server_uuid. Only its journal says why.
- allow: repl-limit@*
  checks: [failover, data]
  reason: A rehearsal sends no query, so it does not reach an account's hourly limit on queries.
