{{- $selector := include "selector" (list $ "mysql") }}
{{- $agent := include "container" (list $ .Values.mysql .Values.agent.image .Values.agent.resources) }}
{{- define "memberMounts" -}}
- {name: secrets, mountPath: /run/secrets/mysql-ha, readOnly: true}
- {name: data, subPath: mysql, mountPath: /var/lib/mysql}
- {name: data, subPath: agent, mountPath: /var/lib/mysql-ha-agent}
- {name: run, subPath: mysqld, mountPath: /var/run/mysqld}
- {name: run, subPath: agent, mountPath: /run/mysql-ha-agent}
- {name: config, mountPath: /etc/mysql-ha-agent}
- {name: tmp, mountPath: /tmp}
{{- end }}
{{- define "memberEnv" -}}
- {name: MYSQL_HA_DOMAIN, value: .{{ .Release.Name }}.{{ include "domain" . }}}
- {name: MYSQL_HA_RESTORE, value: {{ .Values.restore | default "" | quote }}}
- {name: MYSQL_DATABASE, value: {{ quote .Values.auth.database }}}
- {name: MYSQL_USER, value: {{ quote .Values.auth.username }}}
{{- end }}
{{- define "setupMounts" -}}
- {name: settings, mountPath: /etc/mysql-ha}
- {name: options, mountPath: /etc/mysql/conf.d}
- {name: initdb, mountPath: /docker-entrypoint-initdb.d}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "metadata" (list $ "mysql" .Release.Name) | nindent 2 }}
data:
  {{- include "memberFiles" . | nindent 2 }}
  members: |
    {{- range until (int .Values.members) }}
    {{ $.Release.Name }}-{{ . }}
    {{- end }}
  {{- if .Values.metrics.enabled }}
  # See CREATE_EXPORTER in src/container/accounts.rs.
  exporter.cnf: |
    [client]
    user = mysql_ha_exporter
    password = Socket-only-1
    socket = /var/run/mysqld/mysqld.sock
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "metadata" (list $ "mysql" (print .Release.Name "-initdb")) | nindent 2 }}
data: {{ toJson .Values.initdbScripts }}
---
apiVersion: v1
kind: Service
metadata: {{- include "metadata" (list $ "mysql" .Release.Name) | nindent 2 }}
spec:
  clusterIP: None
  # A member must be reachable before it is ready.
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: mysql, port: 3306}
    - {name: http, port: 8008}
    {{- if .Values.metrics.enabled }}
    - {name: metrics, port: 9104}
    {{- end }}
---
{{ include "budget" (list $ "mysql") }}
---
apiVersion: apps/v1
kind: StatefulSet
{{- $remembered := dict "annotations" (dict "mysql-ha/zookeeper-tls" (include "zookeeperTls" .)) }}
metadata: {{- include "metadata" (list $ "mysql" .Release.Name $remembered) | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.members }}
  # The first setup and an election need the other members.
  podManagementPolicy: Parallel
  # A restarted replica serves reads before it is back in the sync set.
  minReadySeconds: 15
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    {{- $annotations := dict "checksum/config" (include "memberFiles" . | sha256sum) "kubectl.kubernetes.io/default-container" "mysql" }}
    {{- include "pod" (list $ "mysql" .Values.antiAffinity $annotations) | nindent 4 }}
      # The agent and the guard watch mysqld, and may have to kill it.
      shareProcessNamespace: true
      terminationGracePeriodSeconds: {{ .Values.mysql.terminationGracePeriodSeconds }}
      initContainers:
        - name: install
          {{- $agent | nindent 10 }}
          # Kubernetes would create the directories for root, and the agent trusts none that others can write.
          command:
            - sh
            - -ec
            - |
              mkdir -p /volumes/data/mysql /volumes/data/agent /volumes/run/mysqld /volumes/run/agent
              [ -O /volumes/data/agent ] || { echo "the volume needs runAsUser: $(stat -c %u /volumes/data/agent)"; exit 2; }
              chmod -R go-w /volumes/data/agent /volumes/run/agent
              entrypoint install /volumes/kit
          volumeMounts:
            - {name: data, mountPath: /volumes/data}
            - {name: run, mountPath: /volumes/run}
            - {name: kit, mountPath: /volumes/kit}
        {{- include "items" (list $ .Values.mysql.initContainers) | nindent 8 }}
        - name: configure
          {{- $agent | nindent 10 }}
          args: [configure]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- include "memberEnv" . | nindent 12 }}
            {{- if .Values.agent.zoneFromNode }}
            - {name: MYSQL_HA_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Kubernetes 1.35 copies this label from the node.
            - {name: MYSQL_HA_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
            {{- include "items" (list $ .Values.agent.extraEnvVars) | nindent 12 }}
          volumeMounts:
            {{- include "memberMounts" . | nindent 12 }}
            {{- include "setupMounts" . | nindent 12 }}
            {{- if .Values.agent.zoneFromNode }}
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- include "items" (list $ .Values.agent.extraVolumeMounts) | nindent 12 }}
        # Sidecars, which are stopped after mysqld.
        {{- range $name, $subcommand := dict "agent" "run" "guard" "guard" }}
        - name: {{ $name }}
          {{- $agent | nindent 10 }}
          args: [{{ $subcommand }}]
          restartPolicy: Always
          env: {{- include "items" (list $ $.Values.agent.extraEnvVars) | nindent 12 }}
          volumeMounts:
            {{- include "memberMounts" . | nindent 12 }}
            {{- include "items" (list $ $.Values.agent.extraVolumeMounts) | nindent 12 }}
          {{- if eq $name "agent" }}
          ports: [{name: http, containerPort: 8008}]
          livenessProbe:
            httpGet: {path: /liveness, port: 8008}
            periodSeconds: 5
            timeoutSeconds: 5
            # A frozen agent ignores SIGTERM.
            terminationGracePeriodSeconds: 1
          {{- end }}
        {{- end }}
      containers:
        - name: mysql
          {{- include "container" (list $ .Values.mysql .Values.mysql.image .Values.mysql.resources) | nindent 10 }}
          command: [/opt/mysql-ha/entrypoint, server]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- include "memberEnv" . | nindent 12 }}
            - {name: MYSQL_HA_ACCOUNTS, value: "{{ range until 9 }}{{ $.Release.Name }}-{{ . }} {{ end }}"}
            - {name: MYSQL_HA_INITDB, value: /etc/mysql-ha-initdb}
            {{- if .Values.metrics.enabled }}
            - {name: MYSQL_HA_EXPORTER, value: "true"}
            {{- end }}
            {{- include "items" (list $ .Values.mysql.extraEnvVars) | nindent 12 }}
          {{- include "envFrom" .Values.mysql | nindent 10 }}
          ports: [{name: mysql, containerPort: 3306}]
          lifecycle:
            preStop: {exec: {command: [/opt/mysql-ha/entrypoint, prestop]}}
          # There is no liveness probe, because the agent decides when mysqld has failed.
          readinessProbe: {httpGet: {path: /read-only, port: 8008}, periodSeconds: 2, timeoutSeconds: 2}
          volumeMounts:
            - {name: kit, mountPath: /opt/mysql-ha, readOnly: true}
            - {name: kit, subPath: mysql-ha-agent, mountPath: /usr/local/bin/mysql-ha-agent, readOnly: true}
            - {name: scripts, mountPath: /etc/mysql-ha-initdb, readOnly: true}
            {{- include "memberMounts" . | nindent 12 }}
            {{- include "setupMounts" . | nindent 12 }}
            {{- include "items" (list $ .Values.mysql.extraVolumeMounts) | nindent 12 }}
        {{- if .Values.metrics.enabled }}
        - name: metrics
          {{- include "container" (list $ .Values.mysql .Values.metrics.image .Values.metrics.resources) | nindent 10 }}
          args: {{ prepend .Values.metrics.extraArgs "--config.my-cnf=/etc/mysql-ha/exporter.cnf" | toJson }}
          ports: [{name: metrics, containerPort: 9104}]
          livenessProbe: {tcpSocket: {port: metrics}, initialDelaySeconds: 30}
          volumeMounts:
            - {name: settings, mountPath: /etc/mysql-ha}
            - {name: run, subPath: mysqld, mountPath: /var/run/mysqld}
        {{- end }}
        {{- include "items" (list $ .Values.mysql.sidecars) | nindent 8 }}
      volumes:
        - {name: settings, configMap: {name: {{ .Release.Name }}}}
        # The lease file must not outlast a reboot.
        - {name: run, emptyDir: {medium: Memory}}
        # Hides the initial files of a custom image, which would run on every member.
        - {name: initdb, emptyDir: {medium: Memory}}
        - {name: kit, emptyDir: {}}
        - {name: config, emptyDir: {}}
        - {name: options, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - name: scripts
          projected:
            sources:
              - configMap: {name: {{ .Release.Name }}-initdb}
              {{- with .Values.initdbScriptsConfigMap }}
              - configMap: {name: {{ . }}}
              {{- end }}
              {{- with .Values.initdbScriptsSecret }}
              - secret: {name: {{ . }}}
              {{- end }}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: {name: {{ include "passwordSecret" . }}}
              {{- if .Values.tls.enabled }}
              - secret: {name: {{ include "tlsSecret" . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              {{- end }}
              {{- include "authorities" . | nindent 14 }}
        {{- if .Values.agent.zoneFromNode }}
        - name: api
          projected:
            sources: [{serviceAccountToken: {path: token}}, {configMap: {name: kube-root-ca.crt}}]
        {{- end }}
        {{- include "items" (list $ .Values.mysql.extraVolumes) | nindent 8 }}
  volumeClaimTemplates: {{- include "claimTemplate" (list $ .Values.mysql.storage) | nindent 4 }}
