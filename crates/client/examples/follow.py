#!/usr/bin/env python3
"""Tracks the primary through ZooKeeper. Needs kazoo (pip install kazoo).

Usage: follow.py zk1:2181,zk2:2181,zk3:2181 /mysql-ha/orders [zookeeper.ca.pem]"""
import json
import sys
import threading

from kazoo.client import KazooClient


class Cluster:
    def __init__(self, hosts, path, ca=None):
        self.changed = threading.Condition()
        self.members = {}
        self.closing = False
        self.newest = (0, 0, 0)
        self.path = path + "/topology"
        self.zookeeper = KazooClient(hosts, use_ssl=bool(ca), ca=ca, connection_retry={"max_tries": -1, "max_delay": 1})
        self.zookeeper.start(timeout=60)
        # Called now, at each change, and after each reconnection. Without ZooKeeper the last topology stays in use.
        self.zookeeper.DataWatch(self.path, self.take)

    def take(self, data, stat):
        if not data:  # The node does not exist. Keep the last topology.
            if not self.members:
                print(f"no topology at {self.path} yet: is it <zookeeper.root>/<cluster>/topology?", file=sys.stderr)
            return
        topology = json.loads(data)
        # A lagging ZooKeeper server returns old data. A recreated node can start at any epoch.
        read = (stat.czxid, topology["epoch"], stat.version)
        with self.changed:
            if read >= self.newest:
                self.newest, self.members = read, topology["members"]
                self.closing = topology.get("closing", False)
                self.changed.notify_all()

    def primary(self, other_than=None):
        """Waits for a writable primary and returns its address."""
        def found():
            # A switchover is starting. Ignore the flag while disconnected, because we would never see it cleared.
            if self.closing and self.zookeeper.connected:
                return None
            writable = [m["address"] for m in self.members.values() if m["state"] in ("READ_WRITE", "WRITE")]
            return next((address for address in writable if address != other_than), None)
        with self.changed:
            # Poll every second, because losing ZooKeeper does not notify the condition.
            while not (address := self.changed.wait_for(found, timeout=1)):
                pass
            return address


if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
cluster, address = Cluster(*sys.argv[1:]), None
while True:
    address = cluster.primary(other_than=address)
    print("writes go to", address, flush=True)
    # Connect here. Call primary() again whenever the connection closes; it may return the same server.
