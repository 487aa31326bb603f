# Three MySQL servers, ZooKeeper and the router on one machine. See docs/guides/compose.md.
name: mysql-ha

x-agent: &agent
  image: ${AGENT_IMAGE:-mysql-ha-agent:0.4.0}

x-member: &member
  image: ${MYSQL_IMAGE:-mysql:${MYSQL_VERSION:-8.4}}
  entrypoint: [/opt/mysql-ha/entrypoint, member]
  command: []
  environment:
    # A new cluster gets this database and account, and runs the files in settings/initdb.
    MYSQL_DATABASE: ${MYSQL_DATABASE-}
    MYSQL_USER: ${MYSQL_USER-}
    MYSQL_PASSWORD: ${MYSQL_PASSWORD-}
    # `dump` or `volumes` starts it from a backup instead. See docs/guides/backup.md.
    MYSQL_HA_RESTORE: ${RESTORE-}
  # mysqld must not be process 1, which fencing could not kill.
  init: true
  # Lets root inspect a process of the user mysql.
  cap_add: [SYS_PTRACE]
  tmpfs: [/run/mysql-ha-agent:mode=750]
  stop_grace_period: 2m
  restart: unless-stopped
  depends_on:
    install: {condition: service_completed_successfully}
    passwords: {condition: service_completed_successfully}
    certificates: {condition: service_completed_successfully}
    zookeeper: {condition: service_started}
  healthcheck:
    test: [CMD, bash, -c, 'exec 3<> /dev/tcp/127.0.0.1/8008; printf "GET /read-only HTTP/1.0\r\n\r\n" >&3; grep -q "^HTTP.* 200" <&3']
    interval: 2s
    start_period: 10m

x-volumes:
  - &kit kit:/opt/mysql-ha:ro
  - &secrets secrets:/run/secrets/mysql-ha:ro
  - &settings ./settings:/etc/mysql-ha:ro,z

services:
  install:
    <<: *agent
    build: {context: ../.., dockerfile: packaging/container/Containerfile}
    user: root
    command: [install, /kit]
    volumes: [kit:/kit]

  passwords:
    <<: *agent
    pull_policy: never
    depends_on: [install]
    user: root
    command: [passwords]
    volumes: [secrets:/run/secrets/mysql-ha]

  certificates:
    <<: *agent
    pull_policy: never
    depends_on: [install]
    user: root
    command: [certificates]
    volumes: [secrets:/run/secrets/mysql-ha, *settings, ca:/volumes/ca, zookeeper-tls:/volumes/zookeeper]

  zookeeper:
    image: ${ZOOKEEPER_IMAGE:-zookeeper:3.9}
    depends_on:
      certificates: {condition: service_completed_successfully}
    environment:
      ZOO_AUTOPURGE_PURGEINTERVAL: 1
      ZOO_ADMINSERVER_ENABLED: "false"
      # Port 2181 speaks TLS to the clients that do.
      JVMFLAGS: >-
        -Dzookeeper.serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory
        -Dzookeeper.client.portUnification=true -Dzookeeper.ssl.clientAuth=none
        -Dzookeeper.ssl.keyStore.location=/tls/server.pem -Dzookeeper.ssl.keyStore.type=PEM
    volumes: [zookeeper:/data, zookeeper-log:/datalog, zookeeper-tls:/tls:ro]
    restart: unless-stopped

  db1:
    <<: *member
    hostname: db1
    ports: [127.0.0.1:8008:8008]
    volumes: [*kit, *secrets, *settings, db1:/var/lib/mysql, db1-agent:/var/lib/mysql-ha-agent]

  db2:
    <<: *member
    hostname: db2
    ports: [127.0.0.1:8018:8008]
    volumes: [*kit, *secrets, *settings, db2:/var/lib/mysql, db2-agent:/var/lib/mysql-ha-agent]

  db3:
    <<: *member
    hostname: db3
    ports: [127.0.0.1:8028:8008]
    volumes: [*kit, *secrets, *settings, db3:/var/lib/mysql, db3-agent:/var/lib/mysql-ha-agent]

  router:
    <<: *agent
    pull_policy: never
    depends_on: [install, zookeeper]
    command: [route, --config, /etc/mysql-ha/router.yaml]
    ports: [127.0.0.1:6446:6446, 127.0.0.1:6447:6447, 127.0.0.1:6448:6448]
    volumes: [*settings, ca:/run/secrets/mysql-ha:ro]
    restart: unless-stopped

volumes:
  kit:
  secrets:
  ca:
  zookeeper:
  zookeeper-log:
  zookeeper-tls:
  db1:
  db1-agent:
  db2:
  db2-agent:
  db3:
  db3-agent:
