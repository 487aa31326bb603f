{{- if not .Values.zookeeper.hosts }}
{{- $name := print .Release.Name "-zookeeper" }}
{{- $labels := include "labels" (list $ "zookeeper") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  # packaging/zoo.cfg explains the timing.
  zoo.cfg: |
    dataDir=/data
    clientPort=2181
    {{- range until 3 }}
    server.{{ add1 . }}={{ $name }}-{{ . }}.{{ $name }}.{{ include "domain" $ }}:2888:3888
    {{- end }}
    quorumListenOnAllIPs=true
    tickTime=200
    syncLimit=10
    initLimit=50
    maxSessionTimeout=60000
    cnxTimeout=500
    fastleader.maxNotificationInterval=1000
    autopurge.purgeInterval=1
    admin.enableServer=false
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports: [{name: client, port: 2181}]
---
# This ensemble has no TLS, so only the release's pods may reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: mysql-ha, app.kubernetes.io/instance: {{ quote .Release.Name }}}
---
{{ include "budget" (list $ "zookeeper") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "pod" (list $ 1000 .Values.antiAffinity "zookeeper") | nindent 6 }}
      containers:
        - name: zookeeper
          image: {{ .Values.zookeeper.image.repository }}:{{ .Values.zookeeper.image.tag }}
          command:
            - bash
            - -ec
            - echo $((${HOSTNAME##*-} + 1)) > /data/myid; exec zkServer.sh start-foreground /settings/zoo.cfg
          {{- include "unprivileged" . | nindent 10 }}
          env:
            - {name: ZK_SERVER_HEAP, value: "256"}
            # Java would keep a restarted server's old address for 30 s, and a missing one for 10 s.
            - {name: JVMFLAGS, value: -Dsun.net.inetaddr.ttl=1 -Dsun.net.inetaddr.negative.ttl=1}
          resources: {{ toJson .Values.zookeeper.resources }}
          readinessProbe:
            exec: {command: [bash, -c, "exec 3<> /dev/tcp/127.0.0.1/2181; echo srvr >&3; grep -q ^Mode <&3"]}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /settings}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}}}
  volumeClaimTemplates: {{- include "claim" .Values.zookeeper.storage | nindent 4 }}
{{- end }}
