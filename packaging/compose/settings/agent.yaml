# The configuration of every member. agent.yaml.example describes the keys.
cluster: demo
name: "@NAME@"
zookeeper:
  hosts: [zookeeper:2181]
  tls: {ca_file: /run/secrets/mysql-ha/ca.crt}
  auth: {user: mysql-ha, password_file: /run/secrets/mysql-ha/zookeeper-password}
mysql:
  socket: /var/run/mysqld/mysqld.sock
  user: agent
  password_file: /run/secrets/mysql-ha/agent-password
  advertise: "@NAME@:3306"
  tls: {ca_file: /run/secrets/mysql-ha/ca.crt}
  replication: {user: "repl_@NAME@", password_file: /run/secrets/mysql-ha/replication-password}
failover:
  durability: lossless
http:
  listen: 0.0.0.0:8008
