{{- $selector := include "selector" (list $ "router") }}
{{- $name := print .Release.Name "-router" }}
{{- $route := dict "writes" "0.0.0.0:6446" "reads" "0.0.0.0:6447" "changes" "0.0.0.0:6448" "http" "0.0.0.0:8009" "state_dir" "/tmp/router" }}
{{- $config := set (include "sharedConfig" . | fromYaml) "route" (mergeOverwrite $route .Values.router.config) | toYaml }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "metadata" (list $ "router" $name) | nindent 2 }}
data:
  agent.yaml: | {{- $config | nindent 4 }}
{{- range $port, $service := .Values.service }}
---
apiVersion: v1
kind: Service
metadata: {{- include "metadata" (list $ "router" (print $.Release.Name "-" $port) $service) | nindent 2 }}
spec:
  {{- omit $service "labels" "annotations" "port" "nodePort" | toYaml | nindent 2 }}
  selector: {{- $selector | nindent 4 }}
  ports: [{{ pick $service "port" "nodePort" | merge (dict "name" "mysql" "targetPort" $port) | toJson }}]
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "metadata" (list $ "router" $name) | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- $selector | nindent 4 }}
  ports: [{name: http, port: 8009}]
---
{{ include "budget" (list $ "router") }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "metadata" (list $ "router" $name) | nindent 2 }}
spec:
  replicas: {{ .Values.router.replicas }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    {{- include "pod" (list $ "router" "preferred" (dict "checksum/config" (sha256sum $config))) | nindent 4 }}
      initContainers: {{- include "items" (list $ .Values.router.initContainers) | nindent 8 }}
      containers:
        - name: router
          {{- include "container" (list $ .Values.router .Values.agent.image .Values.router.resources) | nindent 10 }}
          args: [route]
          env: {{- include "items" (list $ .Values.router.extraEnvVars) | nindent 12 }}
          {{- include "envFrom" .Values.router | nindent 10 }}
          ports:
            - {name: writes, containerPort: 6446}
            - {name: reads, containerPort: 6447}
            - {name: changes, containerPort: 6448}
            - {name: http, containerPort: 8009}
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2}
          lifecycle:
            # The Services need a moment to stop sending connections.
            preStop: {exec: {command: [sleep, "5"]}}
          volumeMounts:
            - {name: config, mountPath: /etc/mysql-ha-agent}
            - {name: authorities, mountPath: /run/secrets/mysql-ha, readOnly: true}
            - {name: state, mountPath: /tmp}
            {{- include "items" (list $ .Values.router.extraVolumeMounts) | nindent 12 }}
        {{- include "items" (list $ .Values.router.sidecars) | nindent 8 }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: state, emptyDir: {medium: Memory}}
        - name: authorities
          projected:
            sources: {{- include "authorities" . | default "[]" | nindent 14 }}
        {{- include "items" (list $ .Values.router.extraVolumes) | nindent 8 }}
