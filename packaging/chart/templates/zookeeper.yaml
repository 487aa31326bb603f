{{- if not .Values.zookeeper.hosts }}
{{- $name := print .Release.Name "-zookeeper" }}
{{- $selector := include "selector" (list $ "zookeeper") }}
{{- $tls := include "zookeeperTls" . }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "metadata" (list $ "zookeeper" $name) | nindent 2 }}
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
metadata: {{- include "metadata" (list $ "zookeeper" $name) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports: [{name: client, port: 2181}]
---
{{ include "budget" (list $ "zookeeper") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "metadata" (list $ "zookeeper" $name) | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    {{- include "pod" (list $ "zookeeper" .Values.antiAffinity dict) | nindent 4 }}
      initContainers: {{- include "items" (list $ .Values.zookeeper.initContainers) | nindent 8 }}
      containers:
        - name: zookeeper
          {{- include "container" (list $ .Values.zookeeper .Values.zookeeper.image .Values.zookeeper.resources) | nindent 10 }}
          command:
            - bash
            - -ec
            {{- if eq $tls "none" }}
            - echo $((${HOSTNAME##*-} + 1)) > /data/myid; exec zkServer.sh start-foreground /settings/zoo.cfg
            {{- else }}
            # These settings are not in the ConfigMap, because they must change together with the pod's volumes.
            # packaging/zoo-tls.cfg explains them. With port unification, the servers can change one at a time.
            - |
              echo $((${HOSTNAME##*-} + 1)) > /data/myid
              (umask 077; cat /tls/tls.key <(echo) /tls/tls.crt > /tmp/server.pem)
              cat /settings/zoo.cfg - > /tmp/zoo.cfg << END
              serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory
              client.portUnification=true
              portUnification=true
              sslQuorum={{ ne $tls "accepted" }}
              {{- range list "ssl" "ssl.quorum" }}
              {{ . }}.keyStore.location=/tmp/server.pem
              {{ . }}.keyStore.type=PEM
              {{ . }}.trustStore.location=/tls/ca.crt
              {{ . }}.trustStore.type=PEM
              {{- end }}
              ssl.clientAuth=none
              ssl.quorum.hostnameVerification=false
              leader.closeSocketAsync=true
              learner.closeSocketAsync=true
              END
              exec zkServer.sh start-foreground /tmp/zoo.cfg
            {{- end }}
          env:
            - {name: ZK_SERVER_HEAP, value: "256"}
            # Java would keep a restarted server's old address for 30 s, and a missing one for 10 s.
            - {name: JVMFLAGS, value: -Dsun.net.inetaddr.ttl=1 -Dsun.net.inetaddr.negative.ttl=1}
            {{- include "items" (list $ .Values.zookeeper.extraEnvVars) | nindent 12 }}
          {{- include "envFrom" .Values.zookeeper | nindent 10 }}
          readinessProbe:
            exec: {command: [bash, -c, "exec 3<> /dev/tcp/127.0.0.1/2181; echo srvr >&3; grep -q ^Mode <&3"]}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /settings}
            - {name: tmp, mountPath: /tmp}
            - {name: tmp, mountPath: /logs}
            {{- if ne $tls "none" }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- include "items" (list $ .Values.zookeeper.extraVolumeMounts) | nindent 12 }}
        {{- include "items" (list $ .Values.zookeeper.sidecars) | nindent 8 }}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}}}
        - {name: tmp, emptyDir: {}}
        {{- if ne $tls "none" }}
        - {name: tls, secret: {secretName: {{ include "zookeeperSecret" . }}}}
        {{- end }}
        {{- include "items" (list $ .Values.zookeeper.extraVolumes) | nindent 8 }}
  volumeClaimTemplates: {{- include "claimTemplate" (list $ .Values.zookeeper.storage) | nindent 4 }}
{{- end }}
