{{- /* Two namespaces can have a release of the same name. */}}
{{- $cluster := print .Release.Namespace "/" .Release.Name }}
{{- $monitor := .Values.metrics.serviceMonitor }}
{{- $jobs := dict "mysql" (dict "http" "mysql-ha-agent") "router" (dict "http" "mysql-ha-router") }}
{{- if .Values.metrics.enabled }}{{ $_ := set $jobs.mysql "metrics" "mysqld-exporter" }}{{ end }}
{{- range $component, $ports := $monitor.enabled | ternary $jobs dict }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "metadata" (list $ $component (print $.Release.Name "-" $component) $monitor) | nindent 2 }}
spec:
  namespaceSelector: {matchNames: [{{ quote $.Release.Namespace }}]}
  selector:
    matchLabels: {{- include "selector" (list $ $component) | nindent 6 }}
  endpoints:
    {{- range $port, $job := $ports }}
    - port: {{ $port }}
      interval: {{ $monitor.interval }}
      scrapeTimeout: {{ $monitor.scrapeTimeout }}
      # The alerts need these labels. A pod keeps its name, but not its address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
        - {action: replace, targetLabel: cluster, replacement: {{ quote $cluster }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- include "items" (list $ $monitor.relabelings) | nindent 8 }}
      metricRelabelings: {{ toJson $monitor.metricRelabelings }}
    {{- end }}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
{{- if not $monitor.enabled }}{{ fail "metrics.prometheusRule needs the labels that metrics.serviceMonitor sets: enable it too" }}{{ end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "metadata" (list $ "mysql" .Release.Name .Values.metrics.prometheusRule) | nindent 2 }}
spec:
  groups:
    {{- range (.Files.Get "prometheus-rules.yml" | fromYaml).groups }}
    - name: {{ .name }}
      rules:
        {{- range .rules }}
        {{- /* Each release alerts only about itself. */}}
        {{- $expr := regexReplaceAll `\b((?:member:)?mysql_ha_[\w:]+|up)\b(?:\{([^}]*)\})?` .expr (printf `${1}{cluster="%s",${2}}` $cluster) }}
        - {{ merge (dict "expr" $expr "labels" (dict "namespace" $.Release.Namespace)) . | toJson }}
        {{- end }}
    {{- end }}
    {{- with .Values.metrics.prometheusRule.rules }}
    - {name: custom, rules: {{ toJson . }}}
    {{- end }}
{{- end }}
