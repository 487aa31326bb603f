"""The Compose file, run by Docker Compose on podman."""

import json
import os
import shutil
import tempfile

from harness import (
    INITIAL_SQL, MYSQL_VERSION, TOP, WORK, Members, Workload, add_event, assert_initial_data, assert_passwords_change,
    assert_restored, assert_restores_and_rejoins, assert_status_says, await_initialisation, documented, interrupt_initialisation,
    restored_before_a_mistake, rows, run, spawn, totals, wait_for,
)
from leaks import assert_nothing_leaks

# A copy of packaging/compose, with initial SQL.
PROJECT = WORK / "compose"


class Cluster(Members):
    members = ["db1", "db2", "db3"]
    writes = ("127.0.0.1", 6446)

    def compose(self, *arguments, **options):
        return run("docker-compose", "-f", PROJECT / "compose.yaml", *arguments, **options)

    def install(self):
        os.environ.update(
            DOCKER_HOST="unix:///run/podman.sock",
            AGENT_IMAGE="localhost/mysql-ha-agent:test",
            MYSQL_IMAGE=f"localhost/mysql:{MYSQL_VERSION}",
            ZOOKEEPER_IMAGE="localhost/zookeeper:test",
            MYSQL_DATABASE="shop_db",
            MYSQL_USER="shop",
        )
        shutil.copytree(TOP / "packaging/compose", PROJECT, dirs_exist_ok=True)
        (PROJECT / "settings/initdb").mkdir(exist_ok=True)
        (PROJECT / "settings/initdb/runs.sql").write_text(INITIAL_SQL)
        run("podman", "rm", "--all", "--force")
        run("podman", "volume", "rm", "--all")
        spawn("podman", "podman", "system", "service", "--time=0", os.environ["DOCKER_HOST"])
        wait_for("podman listens", lambda: os.path.exists("/run/podman.sock"))
        self.compose("up", "--detach")
        interrupt_initialisation()

    def execute(self, member, *command):
        return run("podman", "exec", f"mysql-ha-{member}-1", *command)

    def addresses(self):
        containers = json.loads(run("podman", "ps", "--all", "--format=json"))
        names = [it["Id"] for it in containers if it["Names"][0].startswith("mysql-ha-db")]
        lines = run("podman", "inspect", "--format={{.Config.Hostname}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", *names, check=False)
        return {words[0]: (words[1], 3306) for words in map(str.split, lines.splitlines()) if len(words) == 2}

    def diagnostics(self):
        return self.compose("logs", "--tail=40", check=False)


def a_killed_mysqld_fails_over(cluster):
    old, before = cluster.primary(), cluster.causes()
    cluster.kill(old, "mysqld *")
    wait_for("it has failed over", lambda: cluster.causes() == before + ["mysql_down"])


def a_stopped_primary_switches_over(cluster):
    old, before = cluster.primary(), cluster.causes()
    cluster.compose("restart", "--timeout=120", old)
    cluster.settle()
    assert cluster.causes() == before + ["switchover"], cluster.causes()


def an_empty_first_volume_is_cloned(cluster):
    cluster.compose("rm", "--stop", "--force", "db1")
    run("podman", "volume", "rm", "mysql-ha_db1", "mysql-ha_db1-agent")
    # On podman 4.3, Compose would otherwise recreate every container.
    cluster.compose("up", "--detach", "--no-recreate")
    await_initialisation()
    cluster.compose("restart", "--timeout=120", "db1")
    cluster.settle()
    assert_initial_data(cluster)


def everything_stops_and_starts(cluster):
    cluster.compose("down")
    cluster.compose("up", "--detach")


def shell(script, directory=PROJECT):
    compose = f"docker-compose -f {PROJECT}/compose.yaml"
    run("bash", "-ec", script.replace("docker compose", compose), cwd=directory)


def a_restored_replica_rejoins(cluster):
    shell(documented("entrypoint dump"))
    assert_restores_and_rejoins(cluster, documented("docker compose exec", "restore"), shell)


def a_restore_takes_the_cluster_back(cluster):
    shell(documented("entrypoint dump"))
    earlier = rows(cluster)
    # Some of these writes are discarded on purpose.
    with Workload(cluster) as workload:
        with restored_before_a_mistake(cluster, documented("docker compose exec", "restore"), shell) as replica:
            cluster.agent("restore", "--discard-later-writes", "--allow-degraded", on=replica)
        cluster.settle()
        assert not workload.two_writers, workload.two_writers

    assert cluster.primary() == replica and cluster.causes()[-1] == "restored", cluster.causes()
    assert earlier <= rows(cluster)
    for member in cluster.members:
        assert totals(cluster, member) == [10, 20], member
    with Workload(cluster) as workload:
        workload.verify()


def a_dump_starts_a_new_project(cluster):
    add_event(cluster)
    cluster.settle()
    earlier = rows(cluster)
    with tempfile.TemporaryDirectory() as directory:
        shell(documented("entrypoint dump"), directory)
        cluster.compose("down", "--volumes", "--timeout=0")
        up, load = documented("RESTORE=dump").splitlines()
        shell(up, directory)
        waiting = cluster.status_at("awaiting_dump")
        shell(f"head -n -3 backup.sql > part.sql; {load.replace('backup.sql', 'part.sql')} 2>&1 | grep 'load it again'", directory)
        shell(load, directory)
        cluster.settle()
        shell(f"{load} 2>&1 | grep 'has data already'", directory)
    assert_restored(cluster, earlier)
    assert_status_says(waiting, "a dump")


def a_data_directory_starts_a_new_project(cluster):
    add_event(cluster)
    earlier = rows(cluster)
    if cluster.primary() == "db1":
        cluster.agent("promote", "db3")
    cluster.settle()
    cluster.compose("down", "--timeout=0")
    run("podman", "volume", "rm", *[name for name in run("podman", "volume", "ls", "--quiet").split() if name != "mysql-ha_db1"])
    os.environ["RESTORE"] = "volumes"
    cluster.compose("up", "--detach")
    assert_restored(cluster, earlier)


def all_passwords_change(cluster):
    assert_passwords_change(cluster, lambda: shell(documented("passwords passwords", "compose")))


def nothing_crosses_the_network_in_clear_text(cluster):
    assert_nothing_leaks(cluster, {2181, 3306}, lambda: all_passwords_change(cluster))


WITHOUT_FAILED_WRITES = [all_passwords_change]
REPLACE_THE_CLUSTER = [a_restore_takes_the_cluster_back, a_dump_starts_a_new_project, a_data_directory_starts_a_new_project]
CASES = [all_passwords_change, a_killed_mysqld_fails_over, a_stopped_primary_switches_over, an_empty_first_volume_is_cloned, everything_stops_and_starts]
CASES += [nothing_crosses_the_network_in_clear_text, a_restored_replica_rejoins, *REPLACE_THE_CLUSTER]
