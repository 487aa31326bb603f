"""One mysqld behind a router that moves sessions without a switchover."""
import collections
import contextlib
import ctypes
import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SERVERS, HOME = ROOT / "target/servers", ROOT / "target/drivers"
AGENT = Path(os.environ.get("MYSQL_HA_AGENT", ROOT / "target/debug/mysql-ha-agent")).resolve()
# The ports are private to the network namespace. None is a default port, so no test can bypass the router by accident.
MYSQL, ROUTER, METRICS, ZOOKEEPER = 13306, 16446, 18009, 12181
PASSWORD = "secret"
# Seconds after which something counts as hung. No load on the machine should come near it.
HUNG = 300
CLONE_NEWUSER, CLONE_NEWNET = 0x10000000, 0x40000000


def run(*command, **options):
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def isolate():
    """Moves this process to a network namespace of its own, which has only loopback."""
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)):
        sys.exit("cannot create a network namespace; hint: run as root, or enable user namespaces")
    if user:
        for name, text in ("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1"):
            Path("/proc/self", name).write_text(text)
    run("ip", "link", "set", "lo", "up")


def unpack(name, packages, members=()):
    """Unpacks packages from Debian unstable into target/drivers/NAME, without touching the system's apt state."""
    if (HOME / name).exists():
        return HOME / name
    HOME.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=HOME) as apt:
        apt = Path(apt)
        for folder in "apt.conf.d", "preferences.d", "lists/partial", "archives/partial", "new":
            (apt / folder).mkdir(parents=True)
        sources = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)")
        mirror = re.search(r"^.*/debian/?$", sources, re.M)[0]
        keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
        (apt / "sources.list").write_text(f"deb [signed-by={keyring}] {mirror} sid main\n")
        (apt / "status").touch()
        settings = re.findall(r"^Acquire::(?!IndexTargets).*", run("apt-config", "dump"), re.M)
        settings += [f'Dir::{key} "{apt}";' for key in ("Etc", "State", "Cache")]
        settings += [f'Dir::State::status "{apt}/status"; Dir::Etc::main "{apt}/status"; APT::Sandbox::User "root";']
        (apt / "config").write_text("\n".join(settings) + "\n")
        private = {"env": os.environ | {"APT_CONFIG": str(apt / "config")}, "cwd": apt}
        run("apt-get", "-qq", "update", **private)
        if "golang-go" in packages:  # It only names the current compiler.
            go = re.search(r"Depends: (golang-[\d.]+)-go", run("apt-cache", "depends", "golang-go", **private))[1]
            packages = [*packages, f"{go}-go", f"{go}-src"]
        run("apt-get", "-qq", "download", *packages, **private)
        for package in apt.glob("*.deb"):
            run("bash", "-c", 'dpkg --fsys-tarfile "$0" | tar -x -C new --wildcards "$@"', package, *members, cwd=apt)
        return (apt / "new").rename(HOME / name)


def client_program(path):
    """Returns the command that runs an unpacked MySQL client with the libraries of Debian unstable."""
    mysql = SERVERS / "mysql"
    return [mysql / "loader/mysql", "--library-path", mysql / f"usr/lib/{platform.machine()}-linux-gnu", path,
            "--no-defaults"]


@contextlib.contextmanager
def server(log, port, *command, **options):
    """Runs a server for the duration of the block, which starts once the port is open."""
    with open(log, "w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, **options)
    try:
        deadline = time.monotonic() + HUNG
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"a server did not start; see {log}")
            time.sleep(0.1)
        yield
    finally:
        process.kill()
        process.wait()


def mysqld(work, logs, settings, password=PASSWORD):
    shutil.rmtree(work / "data", ignore_errors=True)
    shutil.copytree(SERVERS / "data-template", work / "data")
    (work / "init.sql").write_text(f"ALTER USER root@localhost IDENTIFIED BY '{password}';\n"
                                   "CREATE SCHEMA gotest;\nCREATE SCHEMA test;\n")
    return server(logs / "mysqld.log", MYSQL, SERVERS / "bin/mysqld", f"--datadir={work}/data", f"--port={MYSQL}",
                  f"--socket={work}/socket", f"--init-file={work}/init.sql", "--bind-address=127.0.0.1", "--mysqlx=OFF",
                  "--sync-binlog=0", "--innodb-flush-log-at-trx-commit=0", "--local-infile", *settings)


@contextlib.contextmanager
def zookeeper(work, logs):
    """Runs a ZooKeeper server whose topology names mysqld as the primary."""
    (work / "zoo.cfg").write_text(f"dataDir={work}/zk\nclientPort={ZOOKEEPER}\nadmin.enableServer=false\n")
    topology = {"format": 1, "cluster": "drivers", "epoch": 1, "primary": "db1", "since": "", "reason": "switchover",
                "members": {"db1": {"address": f"127.0.0.1:{MYSQL}", "server_uuid": "db1", "state": "READ_WRITE"}},
                "last_writer": None, "durability": {"mode": "async", "sync_replicas": 1}}
    with server(logs / "zookeeper.log", ZOOKEEPER, SERVERS / "bin/zookeeper", work / "zoo.cfg"):
        run(SERVERS / "python/bin/python", "-c", f"""import logging; from kazoo.client import KazooClient
logging.disable(logging.WARNING)
zk = KazooClient('127.0.0.1:{ZOOKEEPER}', timeout=40); zk.start({HUNG})
zk.create('/mysql-ha/drivers/topology', {json.dumps(topology).encode()!r}, makepath=True); zk.stop()""")
        yield


def router(work, logs, every=1):
    """Runs a router that tries to move each session before every Nth command."""
    route = {"writes": f"127.0.0.1:{ROUTER}", "reads": "off", "http": f"127.0.0.1:{METRICS}",
             "state_dir": f"{work}/router", "keep_sessions": True, "wait": f"{HUNG}s"}
    config = {"cluster": "drivers", "zookeeper": {"hosts": [f"127.0.0.1:{ZOOKEEPER}"]}, "route": route}
    (work / "router.yaml").write_text(json.dumps(config))
    return server(logs / "router.log", ROUTER, AGENT, "route", "--config", work / "router.yaml",
                  env=os.environ | {"MYSQL_HA_ROUTE_MOVE_ALWAYS": str(every)})


def counters():
    """Returns the router's moves under `moved`, and its closed sessions under their reasons."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{METRICS}/metrics") as page:
        samples = re.findall(r"^\w*router_sessions_(moved|closed)_total(\S*) (\d+)", page.read().decode(), re.M)
    counts = collections.Counter()
    for kind, labels, value in samples:
        counts[re.search(r'reason="(.*?)"', labels)[1] if kind == "closed" else kind] += int(value)
    return counts
