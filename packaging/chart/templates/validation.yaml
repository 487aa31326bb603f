{{- /* What values.schema.json cannot say clearly. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,24}$" .Release.Name) }}
{{- fail "the release's name is a part of MySQL account names: use a letter and at most 24 of a-z, 0-9 and -" }}
{{- end }}
{{- range $key, $_ := .Values.mysql.config }}
{{- $option := regexReplaceAll "^(loose_)?(skip_|disable_)?" ($key | lower | replace "-" "_") "" }}
{{- $managed := "datadir port socket user networking server_id gtid_mode enforce_gtid_consistency log_bin log_replica_updates log_slave_updates read_only super_read_only replica_start slave_start persisted_globals_load grant_tables" }}
{{- if or (has $option (splitList " " $managed)) (regexMatch "^rpl_semi_sync_.*_enabled$" $option) (and $.Values.tls.enabled (regexMatch "^ssl_(ca|cert|key)$" $option)) }}
{{- fail (printf "mysql.config.%s: the chart or the agent sets this option; remove it" $key) }}
{{- end }}
{{- end }}
{{- if and .Values.agent.zoneFromNode .Values.agent.config.zone }}
{{- fail "set either agent.zoneFromNode or agent.config.zone" }}
{{- end }}
{{- if and .Values.auth.password (not .Values.auth.username) }}
{{- fail "auth.password needs auth.username; root's is auth.rootPassword" }}
{{- end }}
{{- $replication := .Values.auth.replicationPassword | default "" }}
{{- if or (gt (len $replication) 32) (regexMatch "[\\n\\x{10000}-\\x{10FFFF}]" $replication) }}
{{- fail "auth.replicationPassword: MySQL allows at most 32 bytes, no line break and no 4-byte character" }}
{{- end }}
{{- if or (regexMatch "^(root|agent|repl_.*|mysql_ha.*)$" .Values.auth.username) (regexMatch "^(mysql|mysql_ha|sys|information_schema|performance_schema)$" .Values.auth.database) }}
{{- fail "auth.username and auth.database must not be names that MySQL or the agent uses" }}
{{- end }}
{{- $config := .Values.agent.config | default dict }}
{{- $failover := $config.failover | default dict }}
{{- $isTight := le (sub (int .Values.members) 1) (int ($failover.sync_replicas | default 1)) }}
{{- if and $isTight (ne (toString $failover.durability) "async") (not (hasKey ($config.degrade | default dict) "allow_times")) }}
{{- fail "too few replicas are left to acknowledge commits while one member is down: set agent.config.degrade.allow_times to 0 to make writes wait then, or to 10 to let them go on with their only copy on the primary" }}
{{- end }}
{{- $tls := include "zookeeperTls" . }}
{{- $running := include "runningZookeeperTls" . }}
{{- if .Values.zookeeper.hosts }}
{{- if and (eq $tls "none") (ne (toString .Values.zookeeper.tls) "none") (ne $running "none") }}
{{- fail "ZooKeeper's password would cross the network in clear text: set zookeeper.caSecret, or accept that with zookeeper.tls=none" }}
{{- end }}
{{- else if and .Values.zookeeper.caSecret (ne $tls "used") }}
{{- fail "zookeeper.caSecret is for zookeeper.hosts: remove it" }}
{{- else if $running }}
{{- $steps := dict "none" 0 "accepted" 1 "quorum" 2 "used" 3 }}
{{- $distance := sub (get $steps $tls) (get $steps $running) }}
{{- if gt (mul $distance $distance) 1 }}
{{- fail (printf "zookeeper.tls is %s now: take the steps none, accepted, quorum and used one at a time, and wait for each rollout" $running) }}
{{- end }}
{{- end }}
{{- if not (include "seesCluster" .) }}
{{- $missing := list }}
{{- if not .Values.existingSecret }}{{ $missing = append $missing "existingSecret" }}{{ end }}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}{{ $missing = append $missing "tls.existingSecret" }}{{ end }}
{{- if not .Values.zookeeper.hosts }}
{{- if eq (.Values.zookeeper.tls | default "auto") "auto" }}
{{- $missing = append $missing "zookeeper.tls (none if ZooKeeper already runs without TLS, or else used)" }}
{{- else if and (ne $tls "none") (not .Values.zookeeper.existingSecret) }}
{{- $missing = append $missing "zookeeper.existingSecret" }}
{{- end }}
{{- end }}
{{- if $missing }}
{{- fail (printf "Helm cannot see the cluster, so it cannot keep its passwords, certificates and use of TLS: add --dry-run=server, or set %s; see \"Argo CD\" in docs/guides/kubernetes.md" (join ", " $missing)) }}
{{- end }}
{{- end }}
