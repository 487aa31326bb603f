{{/* The secrets are generated once. Like the volumes, they outlast `helm uninstall`. */}}
{{- $kept := dict "annotations" (dict "helm.sh/resource-policy" "keep") }}
{{- $auth := .Values.auth }}
{{- $given := dict "root" $auth.rootPassword "agent" "" "replication" $auth.replicationPassword "zookeeper" "" }}
{{- if $auth.username }}{{ $_ := set $given "app" $auth.password }}{{ end }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "passwordSecret" .) }}
{{- if not .Values.existingSecret }}
apiVersion: v1
kind: Secret
metadata: {{- include "metadata" (list $ "mysql" .Release.Name $kept) | nindent 2 }}
data:
  {{- range $kind, $password := $given }}
  {{ $kind }}-password: {{ b64enc $password | default (dig "data" (print $kind "-password") (randAlphaNum 32 | b64enc) $old) }}
  {{- end }}
  archive-key: {{ dig "data" "archive-key" (randAlphaNum 44 | b64enc) $old }}
{{- else if or $auth.password $auth.rootPassword $auth.replicationPassword }}
{{- fail "existingSecret replaces the passwords in auth: remove them" }}
{{- else if $old }}
{{- range $kind, $_ := $given }}
{{- if not (dig "data" (print $kind "-password") "" $old) }}
{{- fail (printf "existingSecret: %s has no %s-password" $.Values.existingSecret $kind) }}
{{- end }}
{{- end }}
{{- end }}
{{- with and .Values.tls.enabled .Values.tls.existingSecret (lookup "v1" "Secret" .Release.Namespace .Values.tls.existingSecret) }}
{{- $data := .data | default dict }}
{{- range list "ca.crt" "tls.crt" "tls.key" }}
{{- if not (get $data .) }}{{ fail (printf "tls.existingSecret: %s has no %s" $.Values.tls.existingSecret .) }}{{ end }}
{{- end }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "tlsSecret" .) }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {{- include "metadata" (list $ "mysql" (include "tlsSecret" .) $kept) | nindent 2 }}
data:
  {{- if $old }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $names := list (print "*." .Release.Name "." (include "domain" .)) "localhost" }}
  {{- range list (print .Release.Name "-writes") (print .Release.Name "-reads") (print .Release.Name "-changes") }}
  {{- $short := print . "." $.Release.Namespace }}
  {{- $names = concat $names (list . $short (print $short ".svc") (print . "." (include "domain" $))) }}
  {{- end }}
  {{- $ca := genCA (print .Release.Name " CA") 3650 }}
  {{- $server := genSignedCert .Release.Name (list "127.0.0.1") $names 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $server.Cert }}
  tls.key: {{ b64enc $server.Key }}
  {{- end }}
{{- end }}
{{- if and (not .Values.zookeeper.hosts) (ne (include "zookeeperTls" .) "none") (not .Values.zookeeper.existingSecret) }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "zookeeperSecret" .) }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {{- include "metadata" (list $ "zookeeper" (include "zookeeperSecret" .) $kept) | nindent 2 }}
data:
  {{- if $old }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $name := print .Release.Name "-zookeeper" }}
  {{- $ca := genCA (print $name " CA") 3650 }}
  {{- $server := genSignedCert $name nil (list (print "*." $name "." (include "domain" .))) 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $server.Cert }}
  tls.key: {{ include "pkcs8" $server.Key | b64enc }}
  {{- end }}
{{- end }}
