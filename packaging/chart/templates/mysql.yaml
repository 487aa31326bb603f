{{- if not (regexMatch "^[a-z][a-z0-9-]{0,24}$" .Release.Name) }}
{{- fail "the release's name is a part of MySQL account names: use a letter and at most 24 of a-z, 0-9 and -" }}
{{- end }}
{{- $labels := include "labels" (list $ "mysql") }}
{{- define "memberMounts" -}}
- {name: secrets, mountPath: /run/secrets/mysql-ha, readOnly: true}
- {name: data, subPath: mysql, mountPath: /var/lib/mysql}
- {name: data, subPath: agent, mountPath: /var/lib/mysql-ha-agent}
- {name: run, subPath: mysqld, mountPath: /var/run/mysqld}
- {name: run, subPath: agent, mountPath: /run/mysql-ha-agent}
- {name: config, mountPath: /etc/mysql-ha-agent}
{{- end }}
{{- define "memberEnv" -}}
- {name: MYSQL_HA_DOMAIN, value: .{{ .Release.Name }}.{{ include "domain" . }}}
- {name: MYSQL_HA_RESTORE, value: {{ .Values.restore | default "" | quote }}}
{{- end }}
{{- define "setupMounts" -}}
- {name: settings, mountPath: /etc/mysql-ha}
- {name: options, mountPath: /etc/mysql/conf.d}
- {name: initdb, mountPath: /docker-entrypoint-initdb.d}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  {{- include "memberFiles" . | nindent 2 }}
  members: |
    {{- range until (int .Values.members) }}
    {{ $.Release.Name }}-{{ . }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # A member must be reachable before it is ready.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: mysql, port: 3306}
    - {name: http, port: 8008}
---
{{ include "budget" (list $ "mysql") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.members }}
  # The first setup and an election need the other members.
  podManagementPolicy: Parallel
  # A restarted replica serves reads before it is back in the sync set.
  minReadySeconds: 15
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ include "memberFiles" . | sha256sum }}
        kubectl.kubernetes.io/default-container: mysql
    spec:
      {{- include "pod" (list $ 999 .Values.antiAffinity "mysql") | nindent 6 }}
      # The agent and the guard watch mysqld, and may have to kill it.
      shareProcessNamespace: true
      terminationGracePeriodSeconds: {{ .Values.mysql.terminationGracePeriodSeconds }}
      initContainers:
        - name: configure
          image: {{ include "agentImage" . }}
          {{- include "unprivileged" . | nindent 10 }}
          # Kubernetes would create the directories for root, and the agent trusts none that others can write.
          command:
            - sh
            - -ec
            - |
              mkdir -p /volumes/data/mysql /volumes/data/agent /volumes/run/mysqld /volumes/run/agent
              chmod -R go-w /volumes/data/agent /volumes/run/agent
              entrypoint install /volumes/kit
              entrypoint configure
          env:
            - {name: MYSQL_HA_VOLUME, value: /volumes/data}
            {{- include "memberEnv" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /volumes/data}
            - {name: run, mountPath: /volumes/run}
            - {name: kit, mountPath: /volumes/kit}
            - {name: secrets, mountPath: /run/secrets/mysql-ha, readOnly: true}
            - {name: config, mountPath: /etc/mysql-ha-agent}
            {{- include "setupMounts" . | nindent 12 }}
        # Sidecars, which are stopped after mysqld.
        {{- range $name, $subcommand := dict "agent" "run" "guard" "guard" }}
        - name: {{ $name }}
          image: {{ include "agentImage" $ }}
          args: [{{ $subcommand }}]
          restartPolicy: Always
          {{- include "unprivileged" . | nindent 10 }}
          resources: {{ toJson $.Values.agent.resources }}
          volumeMounts: {{- include "memberMounts" . | nindent 12 }}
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
          image: {{ .Values.mysql.image.repository }}:{{ .Values.mysql.image.tag }}
          command: [/opt/mysql-ha/entrypoint, server]
          {{- include "unprivileged" . | nindent 10 }}
          env:
            {{- include "memberEnv" . | nindent 12 }}
            - {name: MYSQL_HA_ACCOUNTS, value: "{{ range until 9 }}{{ $.Release.Name }}-{{ . }} {{ end }}"}
          ports: [{name: mysql, containerPort: 3306}]
          resources: {{ toJson .Values.mysql.resources }}
          lifecycle:
            preStop: {exec: {command: [/opt/mysql-ha/entrypoint, prestop]}}
          # There is no liveness probe, because the agent decides when mysqld has failed.
          readinessProbe: {httpGet: {path: /read-only, port: 8008}, periodSeconds: 2, timeoutSeconds: 2}
          volumeMounts:
            - {name: kit, mountPath: /opt/mysql-ha, readOnly: true}
            - {name: kit, subPath: mysql-ha-agent, mountPath: /usr/local/bin/mysql-ha-agent, readOnly: true}
            {{- include "memberMounts" . | nindent 12 }}
            {{- include "setupMounts" . | nindent 12 }}
      volumes:
        - {name: settings, configMap: {name: {{ .Release.Name }}}}
        # The lease file must not outlast a reboot.
        - {name: run, emptyDir: {medium: Memory}}
        # It has a password.
        - {name: initdb, emptyDir: {medium: Memory}}
        - {name: kit, emptyDir: {}}
        - {name: config, emptyDir: {}}
        - {name: options, emptyDir: {}}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: {name: {{ .Values.existingSecret | default .Release.Name }}}
              {{- if .Values.tls.enabled }}
              - secret: {name: {{ include "tlsSecret" . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              {{- end }}
              {{- include "authorities" . | nindent 14 }}
  volumeClaimTemplates: {{- include "claim" .Values.mysql.storage | nindent 4 }}
