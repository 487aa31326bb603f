{{/* The labels of a component. Usage: include "labels" (list $ "mysql") */}}
{{- define "labels" -}}
app.kubernetes.io/name: mysql-ha
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "agentImage" -}}
{{ .Values.agent.image.repository }}:{{ .Values.agent.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print .Release.Name "-tls") }}
{{- end }}

{{/* What every pod has. Usage: include "pod" (list $ UID ANTI_AFFINITY COMPONENT) */}}
{{- define "pod" -}}
{{- $ := first . -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "labels" . | fromYaml)) -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: {{ index . 1 }}
  runAsGroup: {{ index . 1 }}
  fsGroup: {{ index . 1 }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
affinity:
  podAntiAffinity:
    {{- if eq (index . 2) "required" }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
    {{- end }}
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {{ toJson $term.labelSelector }}}
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
nodeSelector: {{ toJson $.Values.nodeSelector }}
tolerations: {{ toJson $.Values.tolerations }}
{{- end }}

{{- define "unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Usage: include "claim" .Values.mysql.storage */}}
{{- define "claim" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ .size | quote }}}}
    {{- with .className }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}

{{/* Usage: include "budget" (list $ "mysql") */}}
{{- define "budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
{{- end }}

{{/* The keys of agent.yaml that the members and the router share. */}}
{{- define "sharedConfig" -}}
cluster: {{ .Release.Name | quote }}
zookeeper:
  root: {{ dig "zookeeper" "root" (print "/mysql-ha-" .Release.Namespace "-" .Release.Name) .Values.agent.config }}
  hosts:
    {{- range .Values.zookeeper.hosts }}
    - {{ quote . }}
    {{- else }}
    {{- range until 3 }}
    - {{ $.Release.Name }}-zookeeper-{{ . }}.{{ $.Release.Name }}-zookeeper.{{ include "domain" $ }}:2181
    {{- end }}
    {{- end }}
  {{- if .Values.zookeeper.caSecret }}
  tls: {ca_file: /run/secrets/mysql-ha/zookeeper-ca.crt}
  {{- end }}
{{- if .Values.tls.enabled }}
mysql:
  tls: {ca_file: /run/secrets/mysql-ha/ca.crt}
{{- end }}
{{- end }}

{{/* The sources of the CA files in "sharedConfig". */}}
{{- define "authorities" -}}
{{- if .Values.tls.enabled }}
- secret: {name: {{ include "tlsSecret" . }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- with .Values.zookeeper.caSecret }}
- secret: {name: {{ . }}, items: [{key: ca.crt, path: zookeeper-ca.crt}]}
{{- end }}
{{- end }}

{{- define "memberConfig" -}}
name: "@NAME@"
zookeeper:
  auth: {user: mysql-ha, password_file: /run/secrets/mysql-ha/zookeeper-password}
mysql:
  socket: /var/run/mysqld/mysqld.sock
  user: agent
  password_file: /run/secrets/mysql-ha/agent-password
  advertise: "@NAME@.{{ .Release.Name }}.{{ include "domain" . }}:3306"
  replication:
    user: "repl_@NAME@"
    password_file: /run/secrets/mysql-ha/replication-password
    tls: {{ .Values.tls.enabled }}
http:
  listen: 0.0.0.0:8008
{{- end }}

{{/* The files whose change restarts the members. */}}
{{- define "memberFiles" -}}
agent.yaml: |
  {{- mergeOverwrite (include "sharedConfig" . | fromYaml) (include "memberConfig" . | fromYaml) .Values.agent.config | toYaml | nindent 2 }}
my.cnf: |
  [mysqld]
  {{- if .Values.tls.enabled }}
  ssl_ca = /run/secrets/mysql-ha/ca.crt
  ssl_cert = /run/secrets/mysql-ha/tls.crt
  ssl_key = /run/secrets/mysql-ha/tls.key
  {{- end }}
  {{- range $key, $value := .Values.mysql.config }}
  {{- /* YAML reads an unquoted ON or OFF as a boolean, and options such as event_scheduler accept none. */}}
  {{ $key }} = {{ kindIs "bool" $value | ternary (eq (toJson $value) "true" | ternary "ON" "OFF") (toRawJson $value) }}
  {{- end }}
{{- end }}
