"""The Compose file, run by Docker Compose on podman."""

import json
import os

from harness import MYSQL_VERSION, TOP, Members, await_initialisation, run, spawn, wait_for


class Cluster(Members):
    members = ["db1", "db2", "db3"]
    writes = ("127.0.0.1", 6446)

    def compose(self, *arguments, **options):
        return run("docker-compose", "-f", TOP / "packaging/compose/compose.yaml", *arguments, **options)

    def install(self):
        os.environ.update(
            DOCKER_HOST="unix:///run/podman.sock",
            AGENT_IMAGE="localhost/mysql-ha-agent:test",
            MYSQL_IMAGE=f"localhost/mysql:{MYSQL_VERSION}",
            ZOOKEEPER_IMAGE="localhost/zookeeper:test",
        )
        run("podman", "rm", "--all", "--force")
        run("podman", "volume", "rm", "--all")
        spawn("podman", "podman", "system", "service", "--time=0", os.environ["DOCKER_HOST"])
        wait_for("podman listens", lambda: os.path.exists("/run/podman.sock"))
        self.compose("up", "--detach")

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


def everything_stops_and_starts(cluster):
    cluster.compose("down")
    cluster.compose("up", "--detach")


CASES = [a_killed_mysqld_fails_over, a_stopped_primary_switches_over, an_empty_first_volume_is_cloned, everything_stops_and_starts]
