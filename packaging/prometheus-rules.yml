# Alerts on what the agents say (`/metrics`). Give the targets of each cluster the label `cluster` in the scrape configuration and the
# job the name `mysql-ha-agent`; without a label `cluster` all agents count as one cluster. Routers belong in another job: they would pass for
# agents that answer. Scrape every 15 s or more often.
#
# `promtool check rules prometheus-rules.yml`, `promtool test rules prometheus-rules.test.yml`.
groups:
  - name: mysql-ha
    rules:
      # --- wake somebody ---
      - alert: MysqlHaNoPrimary
        # A server that was made read-only by hand keeps its role, and so does one that has exited under a `pause` or `failover.mode: manual`.
        # `topology` names nobody then, which the agents call `no_primary`.
        expr: sum by (cluster) (mysql_ha_role{role="primary"}) < 1 or count by (cluster) (mysql_ha_failover_ready{reason="no_primary"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No server of {{ $labels.cluster }} takes writes.
          action: mysql-ha-agent status says what is waited for, votes or a person (README, At 3 a.m.).
      # With the last agent its metrics are gone, and MysqlHaNoPrimary sees nothing.
      - alert: MysqlHaNoAgent
        expr: sum by (cluster) (up{job="mysql-ha-agent"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No agent of {{ $labels.cluster }} answers; nobody fails it over, and its primary is read-only by now.
          action: On its hosts systemctl status mysql-ha-agent; the journal says why they ended. Does the network lead there?
      - alert: MysqlHaTwoPrimaries
        expr: sum by (cluster) (mysql_ha_role{role="primary"}) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: More than one agent of {{ $labels.cluster }} takes its server for the primary.
          action: Look at both servers' super_read_only and at mysql-ha-agent status before anything else.
      - alert: MysqlHaNoAcknowledgement
        expr: mysql_ha_sync_replicas_connected == 0 and on (cluster, instance) mysql_ha_degraded == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No replica acknowledges to {{ $labels.instance }}; its commits wait.
          action: Bring a replica back; degrade.allow_times says for how long commits wait.
      - alert: MysqlHaWritesHang
        # 53: blocked. No role changes by that.
        expr: mysql_ha_phase_code == 53
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Writes hang on {{ $labels.instance }}; a lock is held, or acknowledgements are missing.
          action: mysql-ha-agent status names which. KILL the session that holds the lock (as a rule a forgotten backup's), or bring a replica back.
      - alert: MysqlHaErrantTransactions
        expr: mysql_ha_errant_transactions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} holds {{ $value }} transactions that the primary does not have; it stays out."
          action: mysql-ha-agent status names them. Rebuild that server from a backup or clone.

      # --- look at it today ---
      - alert: MysqlHaFailoverNotReady
        # Not by reason: one that changes again and again would never be there for long enough.
        expr: min by (cluster) (mysql_ha_failover_ready{reason!~"paused|cooldown|not_automatic|no_zookeeper"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A failover of {{ $labels.cluster }} would not succeed now.
          action: mysql-ha-agent status says why; promote --dry-run who could take over, and why not the others.
      - alert: MysqlHaDegraded
        expr: max by (cluster) (mysql_ha_degraded) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Writes of {{ $labels.cluster }} are acknowledged without a replica; nobody is promoted automatically.
          action: Bring a replica back; it is restored by itself.
      - alert: MysqlHaUnmanagedSemiSyncReplica
        expr: max by (cluster) (mysql_ha_unmanaged_semi_sync_replicas) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A semi-sync replica of {{ $labels.cluster }} is outside the sync set.
          action: mysql-ha-agent status names it. Disable semi-sync on it, or run an agent there.
      - alert: MysqlHaZookeeperLost
        expr: mysql_ha_zookeeper_connected == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} cannot use ZooKeeper.
          action: Mend ZooKeeper, or the way there; restart neither the primary's agent nor any mysqld meanwhile.
      - alert: MysqlHaRouterWithoutZookeeper
        expr: mysql_ha_router_topology_age_seconds > 60
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The router on {{ $labels.instance }} has not followed the topology for {{ $value | humanizeDuration }}.
          action: Its log says why. Mend ZooKeeper, or the way there; until then applications on that host do not find the next primary.
      - alert: MysqlHaAgentDown
        expr: up{job="mysql-ha-agent"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} does not answer.
          action: systemctl status mysql-ha-agent there. A primary without its agent loses its role after the session timeout.
      - alert: MysqlHaGuardDown
        expr: mysql_ha_guard_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: No guard runs on {{ $labels.instance }}.
          action: systemctl start mysql-ha-guard there.
      - alert: MysqlHaServerNotSeen
        expr: mysql_ha_probe_age_seconds > 15
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The server on {{ $labels.instance }} was last seen {{ $value | humanizeDuration }} ago.
          action: mysql-ha-agent check on that host.
      - alert: MysqlHaReplicaLags
        expr: mysql_ha_replication_lag_seconds > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The replica on {{ $labels.instance }} lags {{ $value | humanizeDuration }}.
          action: It takes that long to be promoted. SHOW REPLICA STATUS there.
      - alert: MysqlHaReplicaLagUnknown
        expr: mysql_ha_role{role="replica"} == 1 unless on (cluster, instance) mysql_ha_replication_lag_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: How far the replica on {{ $labels.instance }} lags is not known.
          action: mysql-ha-agent status says what it replicates from, if from anybody.
      - alert: MysqlHaSlowRenewals
        expr: histogram_quantile(0.99, rate(mysql_ha_lease_renewal_seconds_bucket[5m])) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Renewals of the lease of {{ $labels.instance }} take {{ $value | humanizeDuration }}.
          action: Look at ZooKeeper's disks and network before it costs the primary its lease.
      - alert: MysqlHaPausedForLong
        expr: max by (cluster) (mysql_ha_paused) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has been paused for two hours: nothing fails over."
          action: mysql-ha-agent resume when the work is done.

      # --- to know of ---
      - alert: MysqlHaFailedOver
        expr: sum by (cluster, reason) (increase(mysql_ha_failovers_total[10m])) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.cluster }} failed over ({{ $labels.reason }})."
          action: mysql-ha-agent history has its phases and durations.
      - alert: MysqlHaServerKilled
        expr: increase(mysql_ha_fences_total{rung=~"command|kill_process"}[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: The agent on {{ $labels.instance }} had to kill mysqld to keep it from taking writes.
          action: Its log says what had kept read-only from coming.
      - alert: MysqlHaSwitchoverUndone
        expr: increase(mysql_ha_switchovers_total{result="undone"}[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: A planned switch from {{ $labels.instance }} was tried and undone.
          action: mysql-ha-agent promote --dry-run, and the log of that agent.
