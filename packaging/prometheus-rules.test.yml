# promtool test rules prometheus-rules.test.yml
rule_files: [prometheus-rules.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster alerts of nothing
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
      - {series: 'mysql_ha_zookeeper_connected{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_guard_up{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_probe_age_seconds{cluster="orders",instance="db1"}', values: '1x40'}
      - {series: 'mysql_ha_errant_transactions{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_paused{cluster="orders",instance="db1"}', values: '0x40'}
      - {series: 'mysql_ha_failovers_total{reason="mysql_down",cluster="orders",instance="db1"}', values: '3x40'}
      - {series: 'mysql_ha_fences_total{rung="kill_process",cluster="orders",instance="db1"}', values: '0x40'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 8m, exp_samples: []}

  - name: a failover is over before anybody is woken, and told of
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
              summary: orders failed over (mysql_down).
              action: mysql-ha-agent history has its phases and durations.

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
              summary: A semi-sync replica of orders is outside the sync set.
              action: mysql-ha-agent status names it. Disable semi-sync on it, or run an agent there.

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
              summary: No server of orders takes writes.
              action: mysql-ha-agent status says what is waited for, votes or a person (README, At 3 a.m.).
      - eval_time: 2m
        alertname: MysqlHaTwoPrimaries
        exp_alerts:
          - exp_labels: {severity: critical, cluster: users}
            exp_annotations:
              summary: More than one agent of users takes its server for the primary.
              action: Look at both servers' super_read_only and at mysql-ha-agent status before anything else.

  - name: the role stays with a server that takes no writes, paused or read-only by hand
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
              summary: No server of orders takes writes.
              action: mysql-ha-agent status says what is waited for, votes or a person (README, At 3 a.m.).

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
              summary: No agent of orders answers; nobody fails it over, and its primary is read-only by now.
              action: On its hosts systemctl status mysql-ha-agent; the journal says why they ended. Does the network lead there?

  - name: commits wait, or go on without a replica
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
              summary: No replica acknowledges to db1; its commits wait.
              action: Bring a replica back; degrade.allow_times says for how long commits wait.
      - {eval_time: 2m30s, alertname: MysqlHaDegraded}
      - {eval_time: 5m, alertname: MysqlHaNoAcknowledgement}
      - eval_time: 5m
        alertname: MysqlHaDegraded
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders}
            exp_annotations:
              summary: Writes of orders are acknowledged without a replica; nobody is promoted automatically.
              action: Bring a replica back; it is restored by itself.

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
              summary: Writes hang on db1; a lock is held, or acknowledgements are missing.
              action: mysql-ha-agent status names which. KILL the session that holds the lock (as a rule a forgotten backup's), or bring a replica back.

  - name: a failover that would not succeed, for a reason that somebody has to mend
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
              summary: A failover of orders would not succeed now.
              action: mysql-ha-agent status says why; promote --dry-run who could take over, and why not the others.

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
              summary: The replica on db2 lags 1m 30s.
              action: It takes that long to be promoted. SHOW REPLICA STATUS there.
      - eval_time: 6m
        alertname: MysqlHaReplicaLagUnknown
        exp_alerts:
          - exp_labels: {severity: warning, cluster: orders, instance: db3, role: replica}
            exp_annotations:
              summary: How far the replica on db3 lags is not known.
              action: mysql-ha-agent status says what it replicates from, if from anybody.
      - eval_time: 6m
        alertname: MysqlHaErrantTransactions
        exp_alerts:
          - exp_labels: {severity: critical, cluster: orders, instance: db3}
            exp_annotations:
              summary: db3 holds 2 transactions that the primary does not have; it stays out.
              action: mysql-ha-agent status names them. Rebuild that server from a backup or clone.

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
              summary: The router on web1 has not followed the topology for 2m 30s.
              action: Its log says why. Mend ZooKeeper, or the way there; until then applications on that host do not find the next primary.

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
