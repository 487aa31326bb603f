# The settings of the Compose file, for a busy machine and for many failovers in a row.
cluster: demo
name: "@NAME@"
zookeeper:
  hosts: ["zookeeper:@PORT@"]
  session_timeout: 10s
  auth: {user: mysql-ha, password_file: /run/secrets/mysql-ha/zookeeper-password}
mysql:
  socket: /var/run/mysqld/mysqld.sock
  user: agent
  password_file: /run/secrets/mysql-ha/agent-password
  advertise: "@NAME@:3306"
  replication: {user: "repl_@NAME@", password_file: /run/secrets/mysql-ha/replication-password}
failover:
  durability: "@DURABILITY@"
  cooldown: 0s
http:
  listen: 0.0.0.0:8008
