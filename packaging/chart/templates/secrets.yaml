{{/* The secrets are generated once. Like the volumes, they outlast `helm uninstall`. */}}
{{- if not .Values.existingSecret }}
{{- $old := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range list "root-password" "agent-password" "replication-password" "zookeeper-password" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 32 | b64enc) $old }}
  {{- end }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "tlsSecret" .) }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "tlsSecret" . }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- if $old }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $names := list (print "*." .Release.Name "." (include "domain" .)) "localhost" }}
  {{- range list (print .Release.Name "-writes") (print .Release.Name "-reads") }}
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
