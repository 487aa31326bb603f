"""Checks what the cluster sends over the network."""

import collections
import secrets
import socket
import threading
import time

from harness import wait_for

ALL_PROTOCOLS = 0x0003
IPV4 = 0x0800


class Capture:
    """Collects the TCP payloads to and from `ports`, on every interface of the tests' network namespace."""

    def __init__(self, ports):
        self.ports, self.payloads, self.is_running = ports, collections.defaultdict(bytearray), True
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 20)
        self.socket.settimeout(0.2)
        self.thread = threading.Thread(target=self.read, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_running = False
        self.thread.join()
        self.socket.close()

    def read(self):
        while self.is_running:
            try:
                packet, (_, protocol, *_) = self.socket.recvfrom(1 << 17)
            except TimeoutError:
                continue
            if protocol != IPV4 or packet[9] != socket.IPPROTO_TCP:
                continue
            segment = packet[(packet[0] & 15) * 4:]
            for port in {int.from_bytes(segment[:2]), int.from_bytes(segment[2:4])} & self.ports:
                self.payloads[port] += segment[(segment[12] >> 4) * 4:]


def assert_nothing_leaks(cluster, ports, change_passwords):
    """Runs a failover, a clone, `verify` and a rotation, and looks for the passwords and a row in the traffic."""
    canary = f"canary{secrets.token_hex(8)}"

    def passwords():
        return [cluster.secret(f"{kind}-password") for kind in ["root", "agent", "replication", "zookeeper"]]

    def write_canary():
        sql = f"""CREATE TABLE IF NOT EXISTS app.canary (id INT AUTO_INCREMENT PRIMARY KEY, v TEXT);
            INSERT INTO app.canary (v) VALUES ('{canary}')"""
        cluster.execute(cluster.primary(), "mysql", "--user=app", "--password=app-secret", f"--execute={sql}")

    with Capture(ports) as capture:
        wanted = [canary, *passwords()]
        write_canary()

        wait_for("a failover may start", lambda: cluster.status()["failover"]["ready"])
        old = cluster.primary()
        cluster.kill(old, "mysqld *")
        wait_for("it has failed over", lambda: cluster.primary() not in [old, None])
        cluster.settle()
        write_canary()

        since = time.time()
        # The container ends with mysqld, and takes the command with it.
        cluster.execute(old, "sh", "-c", "mysql-ha-agent rejoin --clone > /dev/null 2>&1 &")
        wait_for("it is cloned", lambda: cluster.was_cloned(old, since))
        cluster.settle()
        cluster.agent("verify")

        change_passwords()
        wanted += passwords()

    for port in ports:
        assert len(capture.payloads[port]) > 1000, f"the capture has missed port {port}"
        assert [text for text in wanted if text.encode() in capture.payloads[port]] == [], port
    # The tests' own clients use no TLS, which proves that the capture sees clear text.
    assert b"SELECT @@super_read_only" in capture.payloads[3306]
