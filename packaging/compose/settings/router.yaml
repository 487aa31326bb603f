cluster: demo
zookeeper:
  hosts: [zookeeper:2181]
  tls: {ca_file: /run/secrets/mysql-ha/ca.crt}
mysql:
  tls: {ca_file: /run/secrets/mysql-ha/ca.crt}
route:
  writes: 0.0.0.0:6446
  reads: 0.0.0.0:6447
  changes: 0.0.0.0:6448
  state_dir: /tmp/router
