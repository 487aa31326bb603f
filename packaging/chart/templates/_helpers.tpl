{{/* The labels that select a component's pods. Usage: include "selector" (list $ "mysql") */}}
{{- define "selector" -}}
app.kubernetes.io/name: mysql-ha
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Usage: include "metadata" (list $ COMPONENT NAME), or with a further dict of labels, annotations and namespace */}}
{{- define "metadata" -}}
{{- $ := first . }}
{{- $own := index (append . dict) 3 -}}
name: {{ index . 2 }}
namespace: {{ $own.namespace | default $.Release.Namespace | quote }}
{{ include "labels" (list $ (index . 1) $own.labels $own.annotations) }}
{{- end }}

{{/* Usage: include "labels" (list $ COMPONENT LABELS ANNOTATIONS) */}}
{{- define "labels" -}}
{{- $ := first . }}
{{- $standard := dict "app.kubernetes.io/managed-by" $.Release.Service -}}
labels: {{ mergeOverwrite $standard $.Values.commonLabels (index . 2 | default dict) (include "selector" (slice . 0 2) | fromYaml) | toJson }}
annotations: {{ mergeOverwrite dict $.Values.commonAnnotations (index . 3 | default dict) | toJson }}
{{- end }}

{{- define "domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "passwordSecret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{- define "serviceAccount" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary .Release.Name "default") }}
{{- end }}

{{- define "tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print .Release.Name "-tls") }}
{{- end }}

{{- define "zookeeperSecret" -}}
{{ .Values.zookeeper.existingSecret | default (print .Release.Name "-zookeeper-tls") }}
{{- end }}

{{/* Is empty if `lookup` cannot see the cluster, as with `helm template`. */}}
{{- define "seesCluster" -}}
{{ if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* The "zookeeperTls" of the running release. Is empty for a new one. */}}
{{- define "runningZookeeperTls" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- dig "metadata" "annotations" "mysql-ha/zookeeper-tls" "none" . }}
{{- end }}
{{- end }}

{{/* zookeeper.tls without `auto`: none, accepted, quorum or used. */}}
{{- define "zookeeperTls" -}}
{{- if .Values.zookeeper.hosts }}
{{- or .Values.zookeeper.caSecret (dig "zookeeper" "tls" "ca_file" "" .Values.agent.config) | empty | ternary "none" "used" }}
{{- else if eq (.Values.zookeeper.tls | default "auto") "auto" }}
{{- include "runningZookeeperTls" . | default "used" }}
{{- else }}
{{- .Values.zookeeper.tls }}
{{- end }}
{{- end }}

{{/* The Secret with the CA of ZooKeeper, if its clients use TLS. */}}
{{- define "zookeeperCaSecret" -}}
{{- if or .Values.zookeeper.hosts .Values.zookeeper.caSecret }}
{{- .Values.zookeeper.caSecret }}
{{- else if eq (include "zookeeperTls" .) "used" }}
{{- include "zookeeperSecret" . }}
{{- end }}
{{- end }}

{{/* Converts an RSA key that Helm has generated (PKCS #1) into the only format that ZooKeeper reads (PKCS #8). */}}
{{- define "pkcs8" -}}
{{- $key := regexReplaceAll `-----.*-----|\s` . "" | b64dec }}
{{- /* A template can make a byte only by decoding it, here from a URL's percent-encoding. */}}
{{- $lengths := list }}
{{- range add (len $key) 22 | list (len $key) }}
{{- $lengths = append $lengths (printf "%%%02x%%%02x" (div . 256) (mod . 256)) }}
{{- end }}
{{- $rsa := "%02%01%00%30%0d%06%09%2a%86%48%86%f7%0d%01%01%01%05%00" }}
{{- $header := (print "/%30%82" (last $lengths) $rsa "%04%82" (first $lengths) | urlParse).path | trimPrefix "/" -}}
-----BEGIN PRIVATE KEY-----
{{ regexFindAll ".{1,64}" (print $header $key | b64enc) -1 | join "\n" }}
-----END PRIVATE KEY-----
{{ end }}

{{/* A pod template, up to its containers. Usage: include "pod" (list $ COMPONENT ANTI_AFFINITY ANNOTATIONS) */}}
{{- define "pod" -}}
{{- $ := first . }}
{{- $values := get $.Values (index . 1) }}
{{- $selector := dict "matchLabels" (include "selector" (slice . 0 2) | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $apart := dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term) }}
{{- if eq (index . 2) "preferred" }}
{{- $apart = dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) }}
{{- end }}
{{- $affinity := $values.affinity | default dict }}
{{- $zones := dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway" -}}
metadata: {{- include "labels" (list $ (index . 1) $values.podLabels (merge dict (index . 3) ($values.podAnnotations | default dict))) | nindent 2 }}
spec:
  serviceAccountName: {{ include "serviceAccount" $ }}
  automountServiceAccountToken: {{ $.Values.serviceAccount.automountServiceAccountToken }}
  enableServiceLinks: false
  securityContext: {{ include "securityContext" $values.podSecurityContext }}
  affinity: {{ set (deepCopy $affinity) "podAntiAffinity" ($affinity.podAntiAffinity | default $apart) | toJson }}
  topologySpreadConstraints:
    {{- range $values.topologySpreadConstraints | default (list $zones) }}
    - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $selector) | toJson }}
    {{- end }}
  {{- with concat ($.Values.global.imagePullSecrets | default list) $.Values.imagePullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
    {{- end }}
  {{- end }}
  nodeSelector: {{ $values.nodeSelector | default $.Values.nodeSelector | toJson }}
  tolerations: {{ $values.tolerations | default $.Values.tolerations | toJson }}
  {{- range $key := list "priorityClassName" "schedulerName" "runtimeClassName" }}
  {{- with get $values $key }}
  {{ $key }}: {{ quote . }}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "securityContext" -}}
{{ eq (toString (.).enabled) "false" | ternary dict (omit (. | default dict) "enabled") | toJson }}
{{- end }}

{{/* What every container has. Usage: include "container" (list $ POD_VALUES IMAGE RESOURCES) */}}
{{- define "container" -}}
{{- $ := first . }}
{{- with index . 2 }}
{{- $name := list ($.Values.global.imageRegistry | default .registry) .repository | compact | join "/" -}}
image: {{ $name }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- with .pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}
securityContext: {{ include "securityContext" (index . 1).containerSecurityContext }}
resources: {{ index . 3 | default dict | toJson }}
{{- end }}

{{/* A list from the values as YAML items. It is a template. Usage: include "items" (list $ LIST) */}}
{{- define "items" -}}
{{- with last . }}{{ tpl (toYaml .) (first $) }}{{ end }}
{{- end }}

{{/* Usage: include "envFrom" POD_VALUES */}}
{{- define "envFrom" -}}
envFrom:
  {{- with .extraEnvVarsCM }}
  - configMapRef: {name: {{ . }}}
  {{- end }}
  {{- with .extraEnvVarsSecret }}
  - secretRef: {name: {{ . }}}
  {{- end }}
{{- end }}

{{/* The spec of a volume claim. Usage: include "claim" (list $ STORAGE) */}}
{{- define "claim" -}}
{{- $storage := last . }}
{{- $global := (first .).Values.global -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote $storage.size }}}}
{{- with coalesce $storage.storageClass $global.defaultStorageClass $global.storageClass }}
storageClassName: {{ eq . "-" | ternary "" . | quote }}
{{- end }}
{{- end }}

{{/* Usage: include "claimTemplate" (list $ STORAGE) */}}
{{- define "claimTemplate" -}}
- metadata:
    name: data
    {{- with (last .).annotations }}
    annotations: {{ toJson . }}
    {{- end }}
  spec: {{- include "claim" . | nindent 4 }}
{{- end }}

{{/* Usage: include "budget" (list $ "mysql") */}}
{{- define "budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "metadata" (append . (print (first .).Release.Name "-" (last .))) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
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
  {{- if include "zookeeperCaSecret" . }}
  tls: {ca_file: /run/secrets/mysql-ha/zookeeper-ca.crt}
  {{- else if and (eq (toString .Values.zookeeper.tls) "none") (eq (include "zookeeperTls" .) "none") }}
  clear_text: true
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
{{- with include "zookeeperCaSecret" . }}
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
  {{- range $key, $value := .Values.mysql.config }}
  {{- /* YAML reads an unquoted ON or OFF as a boolean, and options such as event_scheduler accept none. */}}
  {{ $key }} = {{ kindIs "bool" $value | ternary (eq (toJson $value) "true" | ternary "ON" "OFF") (toRawJson $value) }}
  {{- end }}
{{- end }}
