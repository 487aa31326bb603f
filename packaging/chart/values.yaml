# See docs/guides/kubernetes.md. The release's name is the cluster's, and pod NAME-0 is the first primary.
# Where Bitnami's MySQL chart has the same setting, it has the same name.

# The number of MySQL servers, from 3 to 9.
members: 3

global:
  # Replaces the registry of every image.
  imageRegistry: ""
  imagePullSecrets: []
  defaultStorageClass: ""

# For every object and pod, except the servers' volume claims.
commonLabels: {}
commonAnnotations: {}
# Further objects. They are templates.
extraDeploy: []

auth:
  # A new cluster gets this database, and this account with all privileges on it. Later changes have no effect.
  database: ""
  username: ""
  # These go into the Secret NAME. They are generated if empty.
  password: ""
  rootPassword: ""
  replicationPassword: ""

# A Secret to use instead. It needs root-password, agent-password, replication-password and zookeeper-password, and with
# auth.username also app-password. The members apply a change of the first four by themselves. The password for
# replication has at most 32 bytes. docs/reference/containers.md has the other limits.
# With encrypted tables or binary logs, add archive-key: 32 or more random characters, which you never change.
existingSecret: ""

# The files *.sql, *.sql.gz and *.sh run once, in the order of their names, on the first primary of a new cluster.
initdbScripts: {}
initdbScriptsConfigMap: ""
initdbScriptsSecret: ""

tls:
  enabled: true
  # A Secret with ca.crt, tls.crt and tls.key, valid for *.NAME.NAMESPACE.svc.CLUSTER_DOMAIN. Generated if empty.
  # Clients that verify host names also need the Services NAME-writes, NAME-reads and NAME-changes in it.
  existingSecret: ""

agent:
  # The image that you built or loaded, and pushed to your registry. The tag defaults to the chart's version.
  # Every image also takes `registry`, `digest` and `pullPolicy`.
  image: {repository: mysql-ha-agent, tag: ""}
  # Keys of agent.yaml, except those that the chart depends on.
  config:
    # Long enough for Kubernetes to restart the agent's container without a failover.
    zookeeper: {session_timeout: 10s}
    failover: {durability: lossless}
  # Sets `zone` to the node's label topology.kubernetes.io/zone.
  zoneFromNode: false
  # For the agent, the guard and the init containers. A CPU limit could delay a lease renewal.
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  # For the agent and the guard, such as for hooks.
  extraEnvVars: []
  extraVolumeMounts: []

mysql:
  # The stock image, 8.0.26 or later. Quote the tag: YAML reads 8.0 as 8, which is another series.
  image: {repository: mysql, tag: "8.4"}
  # Options for the section [mysqld], such as innodb_buffer_pool_size: 4G.
  config: {}
  # Every `storage` also takes `annotations`. Kubernetes does not let you change a server's later.
  storage: {size: 10Gi, storageClass: ""}
  # The time for a switchover and a clean shutdown.
  terminationGracePeriodSeconds: 300

  # `router`, `zookeeper` and `backup` take the remaining keys too.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # Any user works, but do not change it on existing volumes. On OpenShift, set the three numbers to null.
  podSecurityContext: &pod
    runAsNonRoot: true
    runAsUser: 999
    runAsGroup: 999
    fsGroup: 999
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  # For each of the chart's containers in the pod.
  containerSecurityContext: &container
    allowPrivilegeEscalation: false
    capabilities: {drop: [ALL]}
    readOnlyRootFilesystem: true
  podLabels: {}
  podAnnotations: {}
  priorityClassName: ""
  schedulerName: ""
  runtimeClassName: ""
  # These replace the settings of the same name at the top level, and `antiAffinity` if they have podAntiAffinity.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By default the pods prefer different zones. A constraint without a labelSelector gets that of these pods.
  topologySpreadConstraints: []
  initContainers: []
  sidecars: []
  extraVolumes: []
  # For the pod's main container.
  extraVolumeMounts: []
  extraEnvVars: []
  extraEnvVarsCM: ""
  extraEnvVarsSecret: ""

router:
  replicas: 2
  # Keys of the section `route` in agent.yaml, except the addresses.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 64Mi}
  podSecurityContext: *pod
  containerSecurityContext: *container

# The routers' Services. Each also takes `labels`, `clusterIP`, `nodePort`, `loadBalancerIP`, `loadBalancerClass`,
# `loadBalancerSourceRanges`, `externalTrafficPolicy` and `sessionAffinity`.
service:
  writes: {type: ClusterIP, port: 3306, annotations: {}}
  reads: {type: ClusterIP, port: 3306, annotations: {}}
  # See docs/guides/change-data-capture.md.
  changes: {type: ClusterIP, port: 3306, annotations: {}}

zookeeper:
  # An existing ensemble, as a list of host:port. If empty, the chart runs three servers.
  hosts: []
  # A Secret with the ca.crt of an existing ensemble that uses TLS.
  caSecret: ""
  # `auto` is `used` for a new release, and leaves a running one as it is. `none` asks for clear text, also to an existing
  # ensemble. To change the chart's servers from one to the other, go through `accepted` and `quorum`.
  tls: auto
  # A Secret with ca.crt, tls.crt and tls.key for the chart's servers, valid for
  # *.NAME-zookeeper.NAMESPACE.svc.CLUSTER_DOMAIN. The key must be in PKCS #8. Generated if empty.
  existingSecret: ""
  image: {repository: zookeeper, tag: "3.9"}
  storage: {size: 1Gi, storageClass: ""}
  resources:
    requests: {cpu: 100m, memory: 384Mi}
  podSecurityContext: {<<: *pod, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
  containerSecurityContext: *container

# Starts a new cluster from a backup: `dump` or `volumes`. See docs/guides/backup.md.
restore: ""

# A CronJob that dumps a replica into the volume claim NAME-backups.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # The number of dumps to keep. The volume must hold one more.
  keep: 7
  storage: {size: 10Gi, storageClass: ""}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podSecurityContext: *pod
  containerSecurityContext: *container

metrics:
  # Adds mysqld_exporter on port 9104. The agents and routers always have metrics.
  enabled: false
  image: {repository: prom/mysqld-exporter, tag: v0.17.2}
  extraArgs: []
  resources:
    requests: {cpu: 20m, memory: 32Mi}
  # These two need the Prometheus operator, which usually selects by a label.
  serviceMonitor: {enabled: false, namespace: "", labels: {}, interval: 15s, scrapeTimeout: 10s, relabelings: [], metricRelabelings: []}
  # `rules` are added to those of prometheus-rules.yml.
  prometheusRule: {enabled: false, namespace: "", labels: {}, rules: []}

serviceAccount:
  create: true
  # Defaults to the release's name, or without `create` to `default`.
  name: ""
  annotations: {}
  automountServiceAccountToken: false

rbac:
  # With agent.zoneFromNode, a ClusterRole lets the service account get nodes.
  create: true

# Only the release's own pods can reach its ZooKeeper. Policies add up: to restrict access with your own, set
# the two `allow` keys to false.
networkPolicy:
  enabled: true
  # If false, only pods with the label NAME-client: "true" can reach the servers and routers.
  allowExternal: true
  # If false, the pods can reach only each other and DNS. Add an existing ZooKeeper, and for agent.zoneFromNode the API.
  allowExternalEgress: true
  extraIngress: []
  extraEgress: []

# `required` puts each MySQL and ZooKeeper server on its own node. `preferred` is for a trial on fewer than three.
antiAffinity: required
clusterDomain: cluster.local
imagePullSecrets: []
nodeSelector: {}
tolerations: []
