# Alerts for mysql-ha-agent. Scrape the agents at least every 15 s, in a job named `mysql-ha-agent`, and give each
# target a `cluster` label. Put routers in another job, or they count as running agents.
#
# `runbook` is a path on any host that has the package. For clickable links, replace its directory with a URL.
#
# Test with `promtool check rules prometheus-rules.yml` and `promtool test rules prometheus-rules.test.yml`.
groups:
  - name: mysql-ha
    rules:
      # The instances whose own alerts are silenced. A host may be down, so the other agents report its maintenance,
      # and its last scrape maps the member's name to the instance.
      - record: member:mysql_ha_maintenance:active
        expr: group by (cluster, instance) (last_over_time(mysql_ha_maintenance[7d]) and on (cluster, member) (mysql_ha_member_maintenance == 1))

      # Critical
      - alert: MysqlHaNoPrimary
        # A primary keeps its role if an operator makes it read-only, or if it exits during a pause or in manual mode.
        # The second condition covers those cases.
        expr: (sum by (cluster) (mysql_ha_role{role="primary"}) < 1 unless on (cluster) mysql_ha_standby == 1) or count by (cluster) (mysql_ha_failover_ready{reason="no_primary"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no writable primary.
          action: Run mysql-ha-agent status to see what blocks the failover.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#no-primary
      # MysqlHaNoPrimary cannot fire if no agent exports metrics.
      - alert: MysqlHaNoAgent
        expr: sum by (cluster) (up{job="mysql-ha-agent"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: All agents of {{ $labels.cluster }} are unreachable. The primary may be read-only.
          action: Check systemctl status mysql-ha-agent on each host, and the network.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#agent-is-down
      - alert: MysqlHaTwoPrimaries
        expr: sum by (cluster) (mysql_ha_role{role="primary"}) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: More than one server of {{ $labels.cluster }} reports the primary role.
          action: Run mysql-ha-agent status, and check super_read_only on both servers.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#two-primaries
      - alert: MysqlHaNoAcknowledgement
        expr: >-
          mysql_ha_sync_replicas_connected == 0
          and on (cluster, instance) (mysql_ha_degraded == 0 or mysql_ha_semi_sync_bypassed == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Commits on {{ $labels.instance }} are blocked because no replica acknowledges them.
          action: Restore a replica, or run 'mysql-ha-agent degrade' to go on without one.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#writes-hang
      - alert: MysqlHaWritesHang
        # 53 is the reason code `blocked`, which causes no failover.
        expr: mysql_ha_phase_code == 53
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Writes on {{ $labels.instance }} are blocked or slow.
          action: Run mysql-ha-agent status to see whether a lock, a replica or load is the cause.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#writes-hang
      - alert: MysqlHaLoginsFailing
        expr: mysql_ha_logins_failing == 1 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: New clients cannot log in to {{ $labels.instance }}.
          action: Run mysql-ha-agent status, and see who holds the connections with SHOW PROCESSLIST.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#logins-fail
      - alert: MysqlHaErrantTransactions
        expr: mysql_ha_errant_transactions > 0 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} has {{ $value }} errant transactions and is out of service.
          action: Review them with mysql-ha-agent status, then rebuild the server with rejoin --clone.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#errant-transactions
      - alert: MysqlHaDataDiffers
        expr: mysql_ha_data_differs == 1 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The data on {{ $labels.instance }} differs from that of cluster {{ $labels.cluster }}.
          action: Run mysql-ha-agent status for the tables and the repair, and verify for the rows.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#repair
      - alert: MysqlHaDataMissing
        expr: |-
          mysql_ha_data_state{state=~"missing_rows|missing_transactions|detached"} == 1
            unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} lacks data ({{ $labels.state }}), and cannot be promoted.
          action: Run mysql-ha-agent status for the cause and the repair.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#repair

      # Warning
      - alert: MysqlHaDataSuspected
        # The automatic comparison settles most suspicions sooner.
        expr: |-
          mysql_ha_data_state{state="suspected"} == 1
            unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The data on {{ $labels.instance }} may differ, and has not been compared since.
          action: Run mysql-ha-agent status for the cause and the progress of the comparison.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#unverified-data
      - alert: MysqlHaCommitsSlow
        expr: mysql_ha_commits_slow == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Commits on {{ $labels.instance }} keep taking more than 300 ms.
          action: Check the disk's latency, the server's load, and the network to the replicas.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#commits-are-slow
      - alert: MysqlHaVerifyOverdue
        # Two weekly runs. It stays silent for a server that has never been verified.
        expr: time() - mysql_ha_last_verified_timestamp_seconds > 15 * 86400
        labels: {severity: warning}
        annotations:
          summary: The data on {{ $labels.instance }} has not been verified for more than 15 days.
          action: Run mysql-ha-agent verify, and see what it cannot compare. Check verify.automatic on the primary.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/verify.md#schedule-it
      - alert: MysqlHaFailoverNotReady
        # Not grouped by reason, because a changing reason would reset the timer.
        expr: min by (cluster) (mysql_ha_failover_ready{reason!~"paused|cooldown|not_automatic|would_block|no_zookeeper"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} cannot fail over.
          action: Run mysql-ha-agent status for the cause, and promote --dry-run for each candidate.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#failover-is-not-ready
      - alert: MysqlHaLoginRefused
        # No delay: a server has answered with an error, and it does not pass with time.
        expr: min by (cluster) (mysql_ha_failover_ready{reason="login_refused"}) == 0
        labels: {severity: warning}
        annotations:
          summary: The next primary of {{ $labels.cluster }} would refuse its replicas or its agent.
          action: Run mysql-ha-agent status for the server's error.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#failover-is-not-ready
      - alert: MysqlHaFailoverSlow
        # The second condition covers an unknown estimate.
        expr: max by (cluster) (mysql_ha_estimated_failover_seconds) > 10 or (max by (cluster) (mysql_ha_failover_ready) == 1 unless on (cluster) mysql_ha_estimated_failover_seconds)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A failover of {{ $labels.cluster }} would take more than 10 s, or an unknown time.
          action: Run mysql-ha-agent status for the estimate, and find out why the replicas have a backlog.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#replica-lags
      - alert: MysqlHaStandbyNotReady
        expr: max by (cluster) (mysql_ha_site_switchover_ready) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The link between {{ $labels.cluster }} and its other site is broken or lags.
          action: Run mysql-ha-agent status for the cause.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/standby.md#problems
      - alert: MysqlHaDegraded
        expr: max by (cluster) (mysql_ha_degraded) == 1 unless on (cluster) mysql_ha_semi_sync_bypassed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} runs without semi-sync. Automatic failover is off.
          action: Restore a replica. Semi-sync then resumes automatically.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#durability-is-degraded
      - alert: MysqlHaSemiSyncBypassed
        # The counter shows a bypass that was repaired between two scrapes.
        expr: >-
          max by (cluster, reason) (mysql_ha_semi_sync_bypassed) == 1
          or max by (cluster, reason) (increase(mysql_ha_semi_sync_bypasses_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Commits in {{ $labels.cluster }} returned without waiting for a replica ({{ $labels.reason }}).
          action: Run mysql-ha-agent status. Automatic failover is off until a replica has those commits.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#semi-sync-was-bypassed
      - alert: MysqlHaUnmanagedSemiSyncReplica
        expr: max by (cluster) (mysql_ha_unmanaged_semi_sync_replicas) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has an unmanaged semi-sync replica.
          action: Find it with mysql-ha-agent status. Disable semi-sync on it, or run an agent there.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#unmanaged-semi-sync-replica
      - alert: MysqlHaZookeeperLost
        expr: mysql_ha_zookeeper_connected == 0 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} has lost ZooKeeper.
          action: Restore ZooKeeper or the network. Do not restart the primary's agent or any mysqld meanwhile.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#zookeeper-is-unreachable
      - alert: MysqlHaRouterWithoutZookeeper
        expr: mysql_ha_router_topology_age_seconds > 60
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The router on {{ $labels.instance }} has been unable to watch the topology for {{ $value | humanizeDuration }}.
          action: Check its log and its connection to ZooKeeper. It will miss the next failover.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#router-topology-is-stale
      - alert: MysqlHaAgentDown
        expr: up{job="mysql-ha-agent"} == 0 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} is unreachable.
          action: Check systemctl status mysql-ha-agent on that host.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#agent-is-down
      - alert: MysqlHaGuardDown
        expr: mysql_ha_guard_up == 0 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The guard on {{ $labels.instance }} is not running.
          action: Run systemctl start mysql-ha-guard on that host.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#guard-is-down
      - alert: MysqlHaServerNotSeen
        expr: mysql_ha_probe_age_seconds > 15 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The last complete probe of MySQL on {{ $labels.instance }} was {{ $value | humanizeDuration }} ago.
          action: Run mysql-ha-agent check on that host.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#mysql-is-unreachable
      - alert: MysqlHaReplicaLags
        expr: mysql_ha_replication_lag_seconds > 30 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is {{ $value | humanizeDuration }} behind.
          action: Check SHOW REPLICA STATUS. Lag delays a failover.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#replica-lags
      - alert: MysqlHaReplicaLagUnknown
        expr: mysql_ha_role{role="replica"} == 1 unless on (cluster, instance) mysql_ha_replication_lag_seconds unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The lag of replica {{ $labels.instance }} is unknown.
          action: Run mysql-ha-agent status to see whether it replicates.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#replica-lags
      - alert: MysqlHaSlowRenewals
        expr: histogram_quantile(0.99, rate(mysql_ha_lease_renewal_seconds_bucket[5m])) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Lease renewals on {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99).
          action: Check ZooKeeper's disks and network before the primary loses its lease.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#lease-renewals-are-slow
      - alert: MysqlHaDiskSpaceLow
        expr: mysql_ha_disk_free_bytes / mysql_ha_disk_size_bytes < 0.1 unless on (cluster, instance) member:mysql_ha_maintenance:active
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A disk of MySQL on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space.
          action: Enlarge the disk, or purge binary logs that every member has applied.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#disk-space-is-low
      - alert: MysqlHaCertificateExpires
        expr: mysql_ha_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A certificate of MySQL on {{ $labels.instance }}, or of its ZooKeeper, has less than 21 days left.
          action: Run mysql-ha-agent status, which names the certificate and says how to renew it.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#certificate-expires
      - alert: MysqlHaPausedForLong
        expr: max by (cluster) (mysql_ha_paused) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: Automatic failover of {{ $labels.cluster }} has been paused for two hours.
          action: Run mysql-ha-agent resume when maintenance is over.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#cluster-is-paused
      - alert: MysqlHaMaintenanceForLong
        expr: max by (cluster, member) (mysql_ha_member_maintenance) == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.cluster }} has been in maintenance for a day.
          action: Run mysql-ha-agent maintenance off when the work is done.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/maintenance.md#take-a-host-out

      # Informational
      - alert: MysqlHaFailedOver
        expr: sum by (cluster, reason) (increase(mysql_ha_failovers_total[10m])) > 0
        labels: {severity: info}
        annotations:
          summary: Cluster {{ $labels.cluster }} failed over ({{ $labels.reason }}).
          action: Review mysql-ha-agent history, and check that the old primary has rejoined.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#after-a-failover
      - alert: MysqlHaServerKilled
        expr: increase(mysql_ha_fences_total{rung=~"command|kill_process"}[10m]) > 0 unless on (cluster, instance) member:mysql_ha_maintenance:active
        labels: {severity: info}
        annotations:
          summary: The agent on {{ $labels.instance }} killed mysqld to stop writes.
          action: Check the agent's log for what blocked super_read_only.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#mysqld-was-killed
      - alert: MysqlHaSwitchoverUndone
        expr: increase(mysql_ha_switchovers_total{result="undone"}[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: A switchover from {{ $labels.instance }} was rolled back.
          action: Check that agent's log, and run mysql-ha-agent promote --dry-run.
          runbook: /usr/share/doc/mysql-ha-agent/docs/guides/troubleshooting.md#switchover-failed
