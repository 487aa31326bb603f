#!/bin/bash
# Usage: zkServer.sh start-foreground [CONFIGURATION]
exec /opt/java/bin/java -Xmx96m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 ${JVMFLAGS-} -cp '/opt/zookeeper/*' \
    org.apache.zookeeper.server.quorum.QuorumPeerMain "${2:-/conf/zoo.cfg}"
