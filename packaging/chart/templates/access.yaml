{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "metadata" (list $ "mysql" (include "serviceAccount" .) .Values.serviceAccount) | nindent 2 }}
automountServiceAccountToken: {{ .Values.serviceAccount.automountServiceAccountToken }}
{{- end }}
{{- if and .Values.agent.zoneFromNode .Values.rbac.create }}
{{- $name := print "mysql-ha:" .Release.Namespace ":" .Release.Name }}
{{- $metadata := omit (include "metadata" (list $ "mysql" $name) | fromYaml) "namespace" | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{ $metadata }}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }}}
subjects: [{kind: ServiceAccount, name: {{ include "serviceAccount" . }}, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
{{- with .Values.networkPolicy }}
{{- $own := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "mysql-ha" "app.kubernetes.io/instance" $.Release.Name)) }}
{{- $policy := . }}
{{- range .enabled | ternary (list "mysql" "router" "zookeeper" "backup") list }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "metadata" (list $ . (print $.Release.Name "-" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "selector" (list $ .) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{{ toJson $own }}]
    {{- if has . (list "mysql" "router") }}
    - ports: {{ eq . "mysql" | ternary "[{port: 3306}, {port: 8008}, {port: 9104}]" "[{port: 6446}, {port: 6447}, {port: 6448}, {port: 8009}]" }}
    {{- if not $policy.allowExternal }}
      from: [{podSelector: {matchLabels: {{ dict (print $.Release.Name "-client") "true" | toJson }}}}]
    {{- end }}
    {{- include "items" (list $ $policy.extraIngress) | nindent 4 }}
    {{- end }}
  egress:
    {{- if $policy.allowExternalEgress }}
    - {}
    {{- else }}
    - to: [{{ toJson $own }}]
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- include "items" (list $ $policy.extraEgress) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
