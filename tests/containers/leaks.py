"""Checks what the cluster sends over the network."""

import contextlib
import secrets
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import TOP, connect, query, wait_for


@contextlib.contextmanager
def capture(ports):
    """Yields a dict, which has the payloads of each port once the block has ended."""
    payloads = {}
    with tempfile.TemporaryDirectory() as directory:
        files = {port: Path(directory, str(port)) for port in ports}
        with subprocess.Popen([sys.executable, TOP / "tests/support/capture.py", directory, *map(str, ports)]) as process:
            try:
                wait_for("the capture has begun", lambda: all(file.exists() for file in files.values()))
                yield payloads
            finally:
                process.kill()
        payloads.update({port: file.read_bytes() for port, file in files.items()})


def assert_nothing_leaks(cluster, ports, change_passwords):
    """Runs a failover, a clone, `verify` and a rotation, and looks for the passwords and a row in the traffic."""
    canary = f"canary{secrets.token_hex(8)}"

    def passwords():
        return [cluster.secret(f"{kind}-password") for kind in ["root", "agent", "replication", "zookeeper"]]

    def write_canary():
        sql = f"""CREATE TABLE IF NOT EXISTS app.canary (id INT AUTO_INCREMENT PRIMARY KEY, v TEXT);
            INSERT INTO app.canary (v) VALUES ('{canary}')"""
        cluster.execute(cluster.primary(), "mysql", "--user=app", "--password=app-secret", f"--execute={sql}")

    with capture(ports) as payloads:
        wanted = [canary, *passwords()]
        write_canary()
        # This proves that the capture sees clear text.
        with connect(cluster.writes, "app", "app-secret", ssl_disabled=True) as plain:
            query(plain, "DO 'in clear text'")

        wait_for("a failover may start", lambda: cluster.status()["failover"]["ready"])
        old = cluster.primary()
        cluster.kill(old, "mysqld *")
        wait_for("it has failed over", lambda: cluster.primary() not in [old, None])
        cluster.settle()
        write_canary()

        # MySQL clones only without `super_read_only`.
        since, cluster.is_restoring = time.time(), True
        # The container ends with mysqld, and takes the command with it.
        cluster.execute(old, "sh", "-c", "mysql-ha-agent rejoin --clone > /dev/null 2>&1 &")
        wait_for("it is cloned", lambda: cluster.was_cloned(old, since))
        cluster.settle()
        cluster.is_restoring = False
        cluster.agent("verify")

        change_passwords()
        wanted += passwords()

    for port in ports:
        assert len(payloads[port]) > 1000, f"the capture has missed port {port}"
        assert [text for text in wanted if text.encode() in payloads[port]] == [], port
    assert b"in clear text" in payloads[3306]
