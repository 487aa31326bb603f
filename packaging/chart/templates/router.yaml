{{- $labels := include "labels" (list $ "router") }}
{{- $route := dict "writes" "0.0.0.0:6446" "reads" "0.0.0.0:6447" "http" "0.0.0.0:8009" "state_dir" "/tmp/router" }}
{{- $config := set (include "sharedConfig" . | fromYaml) "route" (mergeOverwrite $route .Values.router.config) | toYaml }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-router
data:
  agent.yaml: | {{- $config | nindent 4 }}
{{- range list "writes" "reads" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports: [{name: mysql, port: 3306, targetPort: {{ . }}}]
{{- end }}
---
{{ include "budget" (list $ "router") }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-router
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.router.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $config }}
    spec:
      {{- include "pod" (list $ 999 "preferred" "router") | nindent 6 }}
      containers:
        - name: router
          image: {{ include "agentImage" . }}
          args: [route]
          {{- include "unprivileged" . | nindent 10 }}
          ports:
            - {name: writes, containerPort: 6446}
            - {name: reads, containerPort: 6447}
            - {name: http, containerPort: 8009}
          resources: {{ toJson .Values.router.resources }}
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2}
          lifecycle:
            # The Services need a moment to stop sending connections.
            preStop: {exec: {command: [sleep, "5"]}}
          volumeMounts:
            - {name: config, mountPath: /etc/mysql-ha-agent}
            - {name: authorities, mountPath: /run/secrets/mysql-ha, readOnly: true}
            - {name: state, mountPath: /tmp}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-router}}
        - {name: state, emptyDir: {medium: Memory}}
        - name: authorities
          projected:
            sources: {{- include "authorities" . | default "[]" | nindent 14 }}
