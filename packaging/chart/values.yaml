# See docs/guides/kubernetes.md. The release's name is the cluster's, and pod NAME-0 is the first primary.

# The number of MySQL servers, from 3 to 9.
members: 3

agent:
  # The image that you built or loaded, and pushed to your registry. The tag defaults to the chart's version.
  image: {repository: mysql-ha-agent, tag: ""}
  # Keys of agent.yaml.
  config:
    # Long enough for Kubernetes to restart the agent's container without a failover.
    zookeeper: {session_timeout: 10s}
    failover: {durability: lossless}
  # For the agent and for the guard. A CPU limit could delay a lease renewal.
  resources:
    requests: {cpu: 50m, memory: 64Mi}

mysql:
  # The stock image, 8.0.26 or later. Quote the tag: YAML reads 8.0 as 8, which is another series.
  image: {repository: mysql, tag: "8.4"}
  # Options for the section [mysqld], such as innodb_buffer_pool_size: 4G.
  config: {}
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # The time for a switchover and a clean shutdown.
  terminationGracePeriodSeconds: 300

# Starts a new cluster from a backup: `dump` or `volumes`. See docs/guides/backup.md.
restore: ""

# A CronJob that dumps a replica into the volume claim NAME-backups.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # The number of dumps to keep. The volume must hold one more.
  keep: 7
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# A Secret with root-password, agent-password, replication-password and zookeeper-password. Generated if empty.
existingSecret: ""

tls:
  enabled: true
  # A Secret with ca.crt, tls.crt and tls.key, valid for *.NAME.NAMESPACE.svc.CLUSTER_DOMAIN. Generated if empty.
  # Clients that verify host names also need the Services NAME-writes and NAME-reads in it.
  existingSecret: ""

router:
  replicas: 2
  # Keys of the section `route` in agent.yaml.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 64Mi}

zookeeper:
  # An existing ensemble, as a list of host:port. If empty, the chart runs three servers.
  hosts: []
  # A Secret with the ca.crt of an existing ensemble that uses TLS.
  caSecret: ""
  image: {repository: zookeeper, tag: "3.9"}
  storage: {size: 1Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 384Mi}

# `required` puts each MySQL and ZooKeeper server on its own node. `preferred` is for a trial on fewer than three.
antiAffinity: required
clusterDomain: cluster.local
imagePullSecrets: []
nodeSelector: {}
tolerations: []
