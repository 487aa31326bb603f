"""What the Compose and Kubernetes cases share. The oracles are the writer's log and MySQL's `super_read_only`."""

import contextlib
import json
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import pymysql

TOP = Path(__file__).parents[2]
WORK = TOP / "target/containers"
MYSQL_VERSION = os.environ["MYSQL_VERSION"]

INITIAL_SQL = "CREATE TABLE runs (name CHAR(20) PRIMARY KEY); SET @name = @@hostname; INSERT INTO runs VALUES (@name);"


def run(*command, check=True, **options):
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=900, **options)
    assert not check or result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout if check else result.stdout + result.stderr


def spawn(name, *command):
    (WORK / "logs").mkdir(exist_ok=True)
    subprocess.Popen([str(word) for word in command], stdout=open(WORK / f"logs/{name}.log", "w"), stderr=subprocess.STDOUT)


def wait_for(what, condition, limit=300):
    """Returns the first true result of `condition`. An assertion counts as false."""
    deadline = time.monotonic() + limit
    while True:
        try:
            if result := condition():
                return result
        except (AssertionError, pymysql.Error, json.JSONDecodeError) as error:
            result = error
        assert time.monotonic() < deadline, f"timed out waiting until {what}: {result}"
        time.sleep(0.5)


def documented(part, guide="backup"):
    """Returns the only block of commands in a guide that contains `part`."""
    blocks = re.findall(r"```console\n(.*?)```", (TOP / f"docs/guides/{guide}.md").read_text(), re.S)
    (block,) = [block for block in blocks if part in block]
    return block


def add_event(cluster):
    with cluster.root(cluster.writes) as root:
        query(root, "CREATE EVENT IF NOT EXISTS app.hourly ON SCHEDULE EVERY 1 HOUR DO DO 1")


def rows(cluster):
    with wait_for("root can log in", lambda: cluster.root(cluster.writes)) as root:
        return {row for row, in query(root, "SELECT id FROM app.t")}


def assert_restored(copy, earlier):
    """Checks a cluster that has started from a backup with the rows `earlier`, and fails it over."""
    copy.settle()
    assert earlier and earlier <= rows(copy)
    copy.agent("verify")
    with Workload(copy) as workload:
        copy.kill(copy.primary(), "mysqld *")
        wait_for("it has failed over", lambda: copy.causes()[-1] == "mysql_down")
        copy.settle()
        workload.verify()
    with copy.root(copy.writes) as root:
        assert query(root, "SELECT STATUS, @@event_scheduler FROM information_schema.EVENTS") == (("DISABLED", "ON"),)


def totals(cluster, member):
    return [total for total, in cluster.ask(member, "SELECT total FROM app.orders ORDER BY id")]


@contextlib.contextmanager
def restored_before_a_mistake(cluster, block, shell):
    """Makes a mistake, and has `shell` run the guide's `block`, which restores the third member. Yields that member."""
    replica = cluster.members[2]
    if cluster.primary() == replica:
        cluster.agent("promote", cluster.members[0])
        cluster.settle()

    earlier = rows(cluster)
    with cluster.root(cluster.writes) as root:
        query(root, "DROP TABLE IF EXISTS app.orders")
        query(root, "CREATE TABLE app.orders (id INT PRIMARY KEY, total INT)")
        query(root, "INSERT INTO app.orders VALUES (1, 10), (2, 20)")
        query(root, "UPDATE app.orders SET total = 0")
        query(root, "INSERT INTO app.orders VALUES (3, 30)")

    found = json.loads(cluster.agent("restore", "--find", "app.orders", "--json"))["transactions"]
    mistake = [it for it in found if it["kinds"] == ["UPDATE"]][-1]
    assert mistake["rows"] == 2, found

    cluster.is_restoring = True
    try:
        before = cluster.causes()
        shell(block.replace("UUID:NUMBER", mistake["gtid"]))
        assert totals(cluster, replica) == [10, 20]
        assert earlier <= {row for row, in cluster.ask(replica, "SELECT id FROM app.t")}
        assert totals(cluster, cluster.primary()) == [0, 0, 30]
        assert cluster.causes() == before
        yield replica
    except Exception:
        # The later cases need the member.
        with contextlib.suppress(AssertionError):
            cluster.agent("restore", "--rejoin", "--clone", on=replica)
        raise
    finally:
        cluster.is_restoring = False


def assert_restores_and_rejoins(cluster, block, shell):
    since = time.time()
    with restored_before_a_mistake(cluster, block, shell) as replica:
        cluster.agent("restore", "--rejoin", on=replica)
    cluster.settle()
    assert totals(cluster, replica) == [0, 0, 30]
    # A clone would hide that the restored data differs.
    assert not cluster.was_cloned(replica, since)


def assert_status_says(status, text):
    """Checks that the output of `status` has `text`, and no hint that is meant for a host."""
    # The lines are wrapped, and the headline gives the cause of the last role change.
    status = " ".join(status.split()).replace("(bootstrap)", "")
    assert text in status and not re.search("bootstrap|systemctl|journalctl", status), status


def await_initialisation():
    """Waits until some container is initialising an empty volume."""
    wait_for("mysqld initialises", lambda: "--initialize" in run("sh", "-c", "cat /proc/[0-9]*/cmdline", check=False))


def interrupt_initialisation():
    """Kills one mysqld that has begun to fill an empty volume."""

    def find():
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, UnicodeError):
                if "--initialize" in (path / "cmdline").read_text() and (path / "root/var/lib/mysql/mysql").exists():
                    return int(path.name)

    os.kill(wait_for("mysqld initialises", find), signal.SIGKILL)


def assert_initial_data(cluster):
    """Checks the application's database and account, and that the initial SQL has run once."""
    password = cluster.secret("app-password")
    for address in cluster.addresses().values():
        with connect(address, "shop", password) as shop:
            assert query(shop, "SELECT name FROM shop_db.runs") == ((cluster.members[0],),)


def assert_passwords_change(cluster, change):
    """Checks that `change` replaces all passwords, ends the old ones and restarts nothing."""
    users = {"root": "root", "agent": "agent", "replication": f"repl_{cluster.members[1]}"}
    old, before = {kind: cluster.secret(f"{kind}-password") for kind in [*users, "zookeeper"]}, cluster.causes()

    def accepts(address, user, password):
        with contextlib.suppress(pymysql.OperationalError), connect(address, user, password):
            return True

    def is_complete():
        for kind, user in users.items():
            for address in cluster.addresses().values():
                assert accepts(address, user, cluster.secret(f"{kind}-password")) and not accepts(address, user, old[kind]), kind
        assert [stage for _, stage in cluster.rotations()] == ["finished"]
        return all(cluster.agent("check", on=member) for member in cluster.members)

    change()
    wait_for("only the new passwords work", is_complete)
    cluster.await_stage("running")
    # The old ZooKeeper password may no longer write.
    script = """umask 077
        printf %s "$0" > /tmp/old.password
        sed -E 's|/[a-z/._-]*zookeeper[a-z._-]*password|/tmp/old.password|' /etc/mysql-ha-agent/agent.yaml > /tmp/old.yaml
        grep -q old.password /tmp/old.yaml
        ! mysql-ha-agent pause --config /tmp/old.yaml 2>&1"""
    assert "auth" in cluster.execute(cluster.members[1], "bash", "-ec", script, old["zookeeper"]).lower()
    assert cluster.causes() == before


def connect(address, user, password, **options):
    host, port = address
    timeouts = {"connect_timeout": 2, "read_timeout": 40}
    return pymysql.connect(host=host, port=port, user=user, password=password, autocommit=True, **timeouts, **options)


def query(connection, sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall()


class Members:
    """A cluster. A subclass has `members`, `writes`, `execute(member, *command)` and `addresses()`."""

    is_restoring = False

    def agent(self, *arguments, on=None):
        return self.execute(on or self.members[1], "mysql-ha-agent", *arguments)

    def status(self, on=None):
        return json.loads(self.execute(on or self.members[1], "sh", "-c", "mysql-ha-agent status --json || [ $? = 1 ]"))

    def stages(self):
        """Returns each member's stage in the lifecycle, or None if it reports none."""
        agents = {member["name"]: member["agent"] or {} for member in self.status()["members"]}
        return [agents.get(name, {}).get("lifecycle", {}).get("stage") for name in self.members]

    def await_stage(self, stage):
        def is_reached():
            stages = self.stages()
            assert set(stages) == {stage}, stages
            return True

        wait_for(f"every member reports {stage}", is_reached, 180)

    def status_text(self):
        return self.execute(self.members[1], "sh", "-c", "mysql-ha-agent status 2>&1 || [ $? = 1 ]")

    def status_at(self, stage):
        """Returns the output of `status` once the first member reports `stage`."""
        wait_for(f"the first member reports {stage}", lambda: self.stages()[0] == stage, 180)
        return self.status_text()

    def primary(self):
        return self.status()["primary"]

    def rotations(self):
        """Returns the different rotations and stages that the agents report."""
        reports = [(member["agent"] or {}).get("rotation", {}) for member in self.status()["members"]]
        return {(report.get("id"), report.get("stage")) for report in reports}

    def causes(self):
        return [record["cause"] for record in json.loads(self.agent("history", "--json", "--last", "500"))]

    def root(self, address):
        return connect(address, "root", self.secret("root-password"))

    def ask(self, member, sql):
        with self.root(self.addresses()[member]) as root:
            return query(root, sql)

    def was_cloned(self, member, since):
        """Returns whether a clone into the member has begun after the Unix time `since`."""
        return bool(self.ask(member, f"SELECT 1 FROM performance_schema.clone_status WHERE UNIX_TIMESTAMP(BEGIN_TIME) > {since}"))

    def secret(self, name):
        return self.execute(self.members[1], "cat", f"/run/secrets/mysql-ha/{name}").rstrip("\r\n")

    def kill(self, member, pattern):
        """Sends SIGKILL to the processes whose command line matches the shell pattern."""
        script = 'for p in /proc/[0-9]*; do [[ $(tr "\\0" " " < $p/cmdline) != $0 ]] || kill -KILL ${p#/proc/}; done'
        try:
            self.execute(member, "bash", "-c", script, pattern)
        except AssertionError:
            pass  # The container has ended, and the shell with it. The cases check the effect.

    def settle(self):
        def is_complete():
            status = self.status()
            available = [member["name"] for member in status["members"] if member["state"] != "NA" and not member["non_sync"]]
            assert status["healthy"] and available == self.members and status["failover"]["reason"] in ["ready", "cooldown"], status
            return True

        wait_for("the cluster is complete", is_complete)


class Workload:
    """Runs the recording writer of `tests/support` through the router, and watches for two writable servers."""

    def __init__(self, cluster):
        self.cluster, self.two_writers, self.is_running = cluster, [], True
        with wait_for("the router works", lambda: cluster.root(cluster.writes)) as root:
            for sql in [
                "CREATE SCHEMA IF NOT EXISTS app",
                "CREATE TABLE IF NOT EXISTS app.t (id BIGINT PRIMARY KEY)",
                "CREATE USER IF NOT EXISTS app IDENTIFIED BY 'app-secret'",
                "GRANT ALL ON app.* TO app",
            ]:
                query(root, sql)
        command = [WORK / "writer", "%s:%d" % cluster.writes]
        self.writer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.prober = threading.Thread(target=self.probe, daemon=True)
        self.prober.start()
        self.await_writes()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.is_running = False
        self.writer.kill()

    def count_writes(self):
        print(file=self.writer.stdin, flush=True)
        return len(json.loads(self.writer.stdout.readline())["acknowledged"])

    def await_writes(self):
        count = self.count_writes()
        wait_for("writes succeed", lambda: self.count_writes() > count + 10)

    def probe(self):
        connections, refreshed = {}, 0

        def is_writable(address):
            # `restore` and the clones after it write as administrators, and keep only the applications out.
            variable = "read_only" if self.cluster.is_restoring else "super_read_only"
            try:
                return query(connections[address], f"SELECT @@{variable}") == ((0,),)
            except (pymysql.Error, KeyError):
                connections.pop(address, None)

        while self.is_running:
            if time.monotonic() > refreshed + 3:
                for address in set(self.cluster.addresses().values()) - set(connections):
                    try:
                        connections[address] = connect(address, "app", "app-secret")
                    except pymysql.Error:
                        pass
                refreshed = time.monotonic()
            writable = [address for address in list(connections) if is_writable(address)]
            # The samples are not simultaneous, so the first must still be writable after the second.
            if len(writable) > 1 and is_writable(writable[0]):
                self.two_writers.append(writable)
            time.sleep(0.05)

    def verify(self, may_fail=True):
        self.await_writes()
        assert self.writer.poll() is None and self.prober.is_alive()
        written = json.loads(self.writer.communicate()[0])
        self.is_running = False
        self.prober.join()
        assert may_fail or not written["first_error"], written["first_error"]
        assert not self.two_writers, f"two writable servers: {self.two_writers}"
        addresses, acknowledged = self.cluster.addresses(), set(written["acknowledged"])
        for member in self.cluster.members:
            with connect(addresses[member], "app", "app-secret") as connection:
                has_all = lambda: acknowledged <= {row for row, in query(connection, "SELECT id FROM app.t")}
                wait_for(f"{member} has every acknowledged write", has_all, 30)
        return f"{len(acknowledged)} writes, longest gap {written['longest_gap']:.1f} s"
