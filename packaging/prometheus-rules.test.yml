# promtool test rules prometheus-rules.test.yml
rule_files: [prometheus-rules.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster raises no alert
    interval: 15s
    input_series:
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_role{role="replica",cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db2"}', values: '0x40'}
      - {series: 'mysql_ha_role{role="replica",cluster="orders",instance="db2"}', values: '1x40'}
      - {series: 'mysql_ha_replication_lag_seconds{cluster="orders",instance="db2"}', values: '1x40'}
      - {series: 'mysql_ha_sync_replicas_connected{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_degraded{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_failover_ready{reason="ready",cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_estimated_failover_seconds{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_zookeeper_connected{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_guard_up{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_probe_age_seconds{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_errant_transactions{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_data_differs{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_last_verified_timestamp_seconds{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_paused{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_failovers_total{reason="mysql_down",cluster="orders",instance="db1"}', values: '3x40'}
      - {series: 'mysql_ha_fences_total{rung="kill_process",cluster="orders",instance="db1"}', values: '0x40'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 8m, exp_samples: []}

  - name: a quick failover is reported without paging
    interval: 15s
    input_series:
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db1"}', values: '1x3 0x20'}
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db2"}', values: '0x4 1x19'}
      - {series: 'mysql_ha_failovers_total{reason="mysql_down",cluster="orders",instance="db2"}', values: '0x4 1x19'}
    alert_rule_test:
      - {eval_time: 3m, alertname: MysqlHaNoPrimary}
      - {eval_time: 3m, alertname: MysqlHaTwoPrimaries}
      - eval_time: 3m
        alertname: MysqlHaFailedOver
        exp_alerts:
          - exp_labels: {severity: info, cluster: orders, reason: mysql_down}
            exp_annotations:
              summary: Cluster orders failed over (mysql_down).
              action: Review mysql-ha-agent history, and check that the old primary has rejoined.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#after-a-failover

  - name: an unmanaged semi-sync replica
    interval: 15s
    input_series:
      - {series: 'mysql_ha_unmanaged_semi_sync_replicas{cluster="orders",instance="db1"}', values: '0x3 1x20'}
    alert_rule_test:
      - eval_time: 3m
        alertname: MysqlHaUnmanagedSemiSyncReplica
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders}
            exp_annotations:
              summary: Cluster orders has an unmanaged semi-sync replica.
              action: Find it with mysql-ha-agent status. Disable semi-sync on it, or run an agent there.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#unmanaged-semi-sync-replica

  - name: clients are refused, and commits are slow
    interval: 15s
    input_series:
      - {series: 'mysql_ha_logins_failing{cluster="orders",instance="db1"}', values: '1x20'}
      - {series: 'mysql_ha_commits_slow{cluster="orders",instance="db1"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 3m
        alertname: MysqlHaLoginsFailing
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db1}
            exp_annotations:
              summary: New clients cannot log in to db1.
              action: Run mysql-ha-agent status, and see who holds the connections with SHOW PROCESSLIST.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#logins-fail
      - eval_time: 3m
        alertname: MysqlHaCommitsSlow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db1}
            exp_annotations:
              summary: Commits on db1 keep taking more than 300 ms.
              action: Check the disk's latency, the server's load, and the network to the replicas.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#commits-are-slow

  - name: no primary, two primaries
    interval: 15s
    input_series:
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db1"}', values: '1x3 0x20'}
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db2"}', values: '0x23'}
      - {series: 'mysql_ha_role{role="primary",cluster="users",instance="db3"}', values: '1x23'}
      - {series: 'mysql_ha_role{role="primary",cluster="users",instance="db4"}', values: '1x23'}
    alert_rule_test:
      - eval_time: 2m
        alertname: MysqlHaNoPrimary
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders}
            exp_annotations:
              summary: Cluster orders has no writable primary.
              action: Run mysql-ha-agent status to see what blocks the failover.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#no-primary
      - eval_time: 2m
        alertname: MysqlHaTwoPrimaries
        exp_alerts:
          - exp_labels: {severity: critical, cluster: users}
            exp_annotations:
              summary: More than one server of users reports the primary role.
              action: Run mysql-ha-agent status, and check super_read_only on both servers.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#two-primaries

  - name: a primary keeps its role but is not writable
    interval: 15s
    input_series:
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db1"}', values: '1x20'}
      - {series: 'mysql_ha_role{role="primary",cluster="orders",instance="db2"}', values: '0x20'}
      - {series: 'mysql_ha_failover_ready{reason="no_primary",cluster="orders",instance="db1"}', values: '0x20'}
      - {series: 'mysql_ha_failover_ready{reason="no_primary",cluster="orders",instance="db2"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: MysqlHaNoPrimary
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders}
            exp_annotations:
              summary: Cluster orders has no writable primary.
              action: Run mysql-ha-agent status to see what blocks the failover.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#no-primary

  - name: every agent is down, and its metrics with it
    interval: 15s
    input_series:
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="db1"}', values: '1x3 0x20'}
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="db2"}', values: '1x3 0x20'}
      - {series: 'up{job="mysql-ha-agent",cluster="users",instance="db3"}', values: '1x3 0x20'}
      - {series: 'up{job="mysql-ha-agent",cluster="users",instance="db4"}', values: '1x23'}
    alert_rule_test:
      - eval_time: 3m
        alertname: MysqlHaNoAgent
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders}
            exp_annotations:
              summary: All agents of orders are unreachable. The primary may be read-only.
              action: Check systemctl status mysql-ha-agent on each host, and the network.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#agent-is-down

  - name: commits block, then the cluster degrades
    interval: 15s
    input_series:
      - {series: 'mysql_ha_sync_replicas_connected{cluster="orders",instance="db1"}', values: '2x3 0x20'}
      - {series: 'mysql_ha_degraded{cluster="orders",instance="db1"}', values: '0x12 1x11'}
    alert_rule_test:
      - eval_time: 2m30s
        alertname: MysqlHaNoAcknowledgement
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db1}
            exp_annotations:
              summary: Commits on db1 are blocked because no replica acknowledges them.
              action: Restore a replica, or run 'mysql-ha-agent degrade' to go on without one.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#writes-hang
      - {eval_time: 2m30s, alertname: MysqlHaDegraded}
      - {eval_time: 5m, alertname: MysqlHaNoAcknowledgement}
      - eval_time: 5m
        alertname: MysqlHaDegraded
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders}
            exp_annotations:
              summary: Cluster orders runs without semi-sync. Automatic failover is off.
              action: Restore a replica. Semi-sync then resumes automatically.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#durability-is-degraded

  - name: one bypass of semi-sync is repaired between two scrapes, and another lasts
    interval: 15s
    input_series:
      - {series: 'mysql_ha_semi_sync_bypasses_total{cluster="orders",instance="db1",reason="no_wait"}', values: '0x3 1x80'}
      - {series: 'mysql_ha_semi_sync_bypassed{cluster="orders",instance="db1",reason="no_wait"}', values: '0x84'}
      - {series: 'mysql_ha_semi_sync_bypassed{cluster="users",instance="db4",reason="log_order"}', values: '0x12 1x71'}
      - {series: 'mysql_ha_degraded{cluster="users",instance="db4"}', values: '0x12 1x71'}
    alert_rule_test:
      - {eval_time: 30s, alertname: MysqlHaSemiSyncBypassed}
      - eval_time: 2m
        alertname: MysqlHaSemiSyncBypassed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, reason: no_wait}
            exp_annotations:
              summary: Commits in orders returned without waiting for a replica (no_wait).
              action: Run mysql-ha-agent status. Automatic failover is off until a replica has those commits.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#semi-sync-was-bypassed
      - eval_time: 20m
        alertname: MysqlHaSemiSyncBypassed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: users, reason: log_order}
            exp_annotations:
              summary: Commits in users returned without waiting for a replica (log_order).
              action: Run mysql-ha-agent status. Automatic failover is off until a replica has those commits.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#semi-sync-was-bypassed
      - {eval_time: 20m, alertname: MysqlHaDegraded}

  - name: a forgotten read lock
    interval: 15s
    input_series:
      - {series: 'mysql_ha_phase_code{cluster="orders",instance="db1"}', values: '1x3 53x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MysqlHaWritesHang}
      - eval_time: 2m30s
        alertname: MysqlHaWritesHang
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db1}
            exp_annotations:
              summary: Writes on db1 are blocked or slow.
              action: Run mysql-ha-agent status to see whether a lock, a replica or load is the cause.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#writes-hang

  - name: failover is not ready and needs an operator
    interval: 15s
    input_series:
      - {series: 'mysql_ha_failover_ready{reason="no_quorum",cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_failover_ready{reason="no_quorum",cluster="orders",instance="db2"}', values: '0x40'}
      - {series: 'mysql_ha_failover_ready{reason="paused",cluster="users",instance="db3"}', values: '0x40'}
      - {series: 'mysql_ha_failover_ready{reason="not_automatic",cluster="archive",instance="db4"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: MysqlHaFailoverNotReady}
      - eval_time: 6m
        alertname: MysqlHaFailoverNotReady
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders}
            exp_annotations:
              summary: Cluster orders cannot fail over.
              action: Run mysql-ha-agent status for the cause, and promote --dry-run for each candidate.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#failover-is-not-ready

  - name: a rehearsal is refused
    interval: 15s
    input_series:
      - {series: 'mysql_ha_failover_ready{reason="login_refused",cluster="orders",instance="db1"}', values: '0x4'}
      - {series: 'mysql_ha_failover_ready{reason="unproven",cluster="users",instance="db3"}', values: '0x4'}
    alert_rule_test:
      - eval_time: 0s
        alertname: MysqlHaLoginRefused
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders}
            exp_annotations:
              summary: The next primary of orders would refuse its replicas or its agent.
              action: Run mysql-ha-agent status for the server's error.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#failover-is-not-ready

  - name: a failover would be slow, or its time is unknown
    interval: 15s
    input_series:
      - {series: 'mysql_ha_failover_ready{reason="ready",cluster="slow",instance="db1"}', values: '1x20'}
      - {series: 'mysql_ha_estimated_failover_seconds{cluster="slow",instance="db1"}', values: '44x20'}
      - {series: 'mysql_ha_failover_ready{reason="ready",cluster="unknown",instance="db2"}', values: '1x20'}
      - {series: 'mysql_ha_failover_ready{reason="paused",cluster="paused",instance="db3"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="MysqlHaFailoverSlow",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{cluster="slow"}', value: 1}
          - {labels: '{cluster="unknown"}', value: 1}

  - name: replicas
    interval: 15s
    input_series:
      - {series: 'mysql_ha_role{role="replica",cluster="orders",instance="db2"}', values: '1x40'}
      - {series: 'mysql_ha_role{role="replica",cluster="orders",instance="db3"}', values: '1x40'}
      - {series: 'mysql_ha_replication_lag_seconds{cluster="orders",instance="db2"}', values: '90x40'}
      - {series: 'mysql_ha_errant_transactions{cluster="orders",instance="db3"}', values: '2x40'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MysqlHaReplicaLags
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db2}
            exp_annotations:
              summary: Replica db2 is 1m 30s behind.
              action: Check SHOW REPLICA STATUS. Lag delays a failover.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#replica-lags
      - eval_time: 6m
        alertname: MysqlHaReplicaLagUnknown
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db3, role: replica}
            exp_annotations:
              summary: The lag of replica db3 is unknown.
              action: Run mysql-ha-agent status to see whether it replicates.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#replica-lags
      - eval_time: 6m
        alertname: MysqlHaErrantTransactions
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db3}
            exp_annotations:
              summary: Server db3 has 2 errant transactions and is out of service.
              action: Review them with mysql-ha-agent status, then rebuild the server with rejoin --clone.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#errant-transactions

  - name: data that differs, and data that has not been verified for long
    interval: 15s
    input_series:
      - {series: 'mysql_ha_data_differs{cluster="orders",instance="db2"}', values: '1x40'}
      - {series: 'mysql_ha_last_verified_timestamp_seconds{cluster="orders",instance="db3"}', values: '-1296000x40'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MysqlHaDataDiffers
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db2}
            exp_annotations:
              summary: The data on db2 differs from that of cluster orders.
              action: Run mysql-ha-agent status for the tables and the repair, and verify for the rows.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#repair
      - eval_time: 6m
        alertname: MysqlHaVerifyOverdue
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db3}
            exp_annotations:
              summary: The data on db3 has not been verified for more than 15 days.
              action: Run mysql-ha-agent verify, and see what it cannot compare. Check verify.automatic on the primary.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#schedule-it

  - name: skipped transactions, and a suspicion that lasts
    interval: 1m
    input_series:
      - {series: 'mysql_ha_data_state{cluster="orders",instance="db1",state="uncompared"}', values: '1x70'}
      - {series: 'mysql_ha_data_state{cluster="orders",instance="db2",state="missing_transactions"}', values: '1x70'}
      - {series: 'mysql_ha_data_state{cluster="orders",instance="db3",state="missing_rows"}', values: '0x70'}
      - {series: 'mysql_ha_data_state{cluster="orders",instance="db3",state="suspected"}', values: '1x70'}
    alert_rule_test:
      - eval_time: 2m
        alertname: MysqlHaDataMissing
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db2, state: missing_transactions}
            exp_annotations:
              summary: Server db2 lacks data (missing_transactions), and cannot be promoted.
              action: Run mysql-ha-agent status for the cause and the repair.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#repair
      - {eval_time: 50m, alertname: MysqlHaDataSuspected}
      - eval_time: 65m
        alertname: MysqlHaDataSuspected
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db3, state: suspected}
            exp_annotations:
              summary: The data on db3 may differ, and has not been compared since.
              action: Run mysql-ha-agent status for the cause and the progress of the comparison.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#unverified-data

  - name: routers without ZooKeeper, one of them only for a minute
    interval: 15s
    input_series:
      - {series: 'mysql_ha_router_topology_age_seconds{cluster="orders",instance="web1"}', values: '0+15x20'}
      - {series: 'mysql_ha_router_topology_age_seconds{cluster="orders",instance="web2"}', values: '0+15x4 0x15'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: MysqlHaRouterWithoutZookeeper}
      - eval_time: 2m30s
        alertname: MysqlHaRouterWithoutZookeeper
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: web1}
            exp_annotations:
              summary: The router on web1 has been unable to watch the topology for 2m 30s.
              action: Check its log and its connection to ZooKeeper. It will miss the next failover.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#router-topology-is-stale

  - name: hosts
    interval: 15s
    input_series:
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="db1"}', values: '0x20'}
      - {series: 'up{job="node",cluster="orders",instance="db2"}', values: '0x20'}
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="db2"}', values: '1x20'}
      - {series: 'mysql_ha_zookeeper_connected{cluster="orders",instance="db2"}', values: '0x20'}
      - {series: 'mysql_ha_guard_up{cluster="orders",instance="db2"}', values: '0x20'}
      - {series: 'mysql_ha_probe_age_seconds{cluster="orders",instance="db2"}', values: '20x20'}
      - {series: 'mysql_ha_lease_renewal_seconds_bucket{le="0.5",cluster="orders",instance="db2"}', values: '0x80'}
      - {series: 'mysql_ha_lease_renewal_seconds_bucket{le="1",cluster="orders",instance="db2"}', values: '0+15x80'}
      - {series: 'mysql_ha_lease_renewal_seconds_bucket{le="+Inf",cluster="orders",instance="db2"}', values: '0+15x80'}
      - {series: 'mysql_ha_fences_total{rung="kill_process",cluster="orders",instance="db2"}', values: '0x4 1x20'}
      - {series: 'mysql_ha_switchovers_total{result="undone",cluster="orders",instance="db2"}', values: '0x4 1x20'}
      - {series: 'mysql_ha_paused{cluster="orders",instance="db2"}', values: '1x600'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="MysqlHaAgentDown", instance="db1"}', value: 1}
          - {labels: '{alertname="MysqlHaZookeeperLost", instance="db2"}', value: 1}
          - {labels: '{alertname="MysqlHaGuardDown", instance="db2"}', value: 1}
          - {labels: '{alertname="MysqlHaServerNotSeen", instance="db2"}', value: 1}
          - {labels: '{alertname="MysqlHaServerKilled", instance="db2"}', value: 1}
          - {labels: '{alertname="MysqlHaSwitchoverUndone", instance="db2"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MysqlHaSlowRenewals", instance="db2"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname="MysqlHaPausedForLong",alertstate="firing"})
        eval_time: 121m
        exp_samples: [{labels: '{alertname="MysqlHaPausedForLong"}', value: 1}]

  - name: maintenance silences only that member, also if its host goes down before the next scrape
    interval: 1m
    input_series:
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="a"}', values: '1x1500'}
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="b"}', values: '1 0x1500'}
      - {series: 'up{job="mysql-ha-agent",cluster="orders",instance="c"}', values: '1 0x1500'}
      - {series: 'mysql_ha_maintenance{member="db2",cluster="orders",instance="b"}', values: '0 stale'}
      - {series: 'mysql_ha_maintenance{member="db3",cluster="orders",instance="c"}', values: '0 stale'}
      - {series: 'mysql_ha_member_maintenance{member="db2",cluster="orders",instance="a"}', values: '0 1x1450 0x50'}
      - {series: 'mysql_ha_member_maintenance{member="db3",cluster="orders",instance="a"}', values: '0x1500'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="MysqlHaAgentDown", instance="c"}', value: 1}]
      - expr: count by (member) (ALERTS{alertname="MysqlHaMaintenanceForLong",alertstate="firing"})
        eval_time: 1445m
        exp_samples: [{labels: '{member="db2"}', value: 1}]
      - expr: count(ALERTS{alertname="MysqlHaAgentDown",alertstate="firing"})
        eval_time: 1460m
        exp_samples: [{labels: '{}', value: 2}]

  - name: a certificate has 59 days left
    interval: 15s
    input_series:
      - {series: 'mysql_ha_certificate_expiry_timestamp_seconds{cluster="orders",instance="db1"}', values: '1728000x40'}
      - {series: 'mysql_ha_certificate_expiry_timestamp_seconds{cluster="orders",instance="db2"}', values: '1900800x40'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="MysqlHaCertificateExpires",alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="db1"}', value: 1}]

  - name: one disk stays nearly full, and another only for a minute
    interval: 15s
    input_series:
      - {series: 'mysql_ha_disk_free_bytes{cluster="orders",instance="db1"}', values: '90x20'}
      - {series: 'mysql_ha_disk_size_bytes{cluster="orders",instance="db1"}', values: '1000x20'}
      - {series: 'mysql_ha_disk_free_bytes{cluster="orders",instance="db2"}', values: '110x12 90x7'}
      - {series: 'mysql_ha_disk_size_bytes{cluster="orders",instance="db2"}', values: '1000x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="MysqlHaDiskSpaceLow",alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{instance="db1"}', value: 1}]

  - name: a standby has no primary, and its link breaks
    interval: 15s
    input_series:
      - {series: 'mysql_ha_role{role="primary",cluster="dr",instance="db4"}', values: '0x40'}
      - {series: 'mysql_ha_standby{cluster="dr",instance="db4"}', values: '1x40'}
      - {series: 'mysql_ha_site_switchover_ready{cluster="dr",instance="db4"}', values: '1x3 0x36'}
    alert_rule_test:
      - {eval_time: 7m, alertname: MysqlHaNoPrimary, exp_alerts: []}
      - eval_time: 7m
        alertname: MysqlHaStandbyNotReady
        exp_alerts:
          - exp_labels: {severity: warning, cluster: dr}
            exp_annotations:
              summary: The link between dr and its other site is broken or lags.
              action: Run mysql-ha-agent status for the cause.
              runbook: /usr/share/doc/mysql-ha-agent/docs/guides/standby.md#problems
