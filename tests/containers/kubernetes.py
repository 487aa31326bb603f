"""The chart on Kubernetes, in a namespace that enforces the restricted Pod Security Standard."""

import json
import os
import signal
import time
from pathlib import Path

import node
from harness import MYSQL_VERSION, TOP, Members, add_event, assert_restored, await_initialisation, documented, query, rows, run, wait_for

# One small node runs everything.
VALUES = {
    "antiAffinity": "preferred",
    "agent": {"image": {"repository": "localhost/mysql-ha-agent", "tag": "test"}},
    "mysql": {"image": {"repository": "localhost/mysql", "tag": MYSQL_VERSION}, "resources": {"requests": {"cpu": "50m"}}},
    "zookeeper": {"image": {"repository": "localhost/zookeeper", "tag": "test"}},
}


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


class Cluster(Members):
    name = "orders"

    def install(self):
        node.start()
        kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        self.helm()
        self.writes = (kubectl("get", "service/orders-writes", "-o=jsonpath={.spec.clusterIP}"), 3306)

    def helm(self, members=3):
        self.members = [f"orders-{number}" for number in range(members)]
        values = ["--values", node.write("values.json", VALUES), f"--set=members={members}"]
        run("helm", "upgrade", "--install", "--reuse-values", "--force-conflicts", "orders", TOP / "packaging/chart", *values)

    def execute(self, member, *command):
        return kubectl("exec", member, "--", *command)

    def pods(self):
        pods = json.loads(kubectl("get", "pods", f"-l=app.kubernetes.io/component=mysql,app.kubernetes.io/instance={self.name}", "-o=json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def addresses(self):
        return {name: (pod["status"]["podIP"], 3306) for name, pod in self.pods().items() if "podIP" in pod["status"]}

    def restarts(self, member):
        status = self.pods()[member]["status"]
        return {it["name"]: it["restartCount"] for it in status["initContainerStatuses"] + status["containerStatuses"]}

    def await_cooldown(self):
        wait_for("a failover may start", lambda: self.status()["failover"]["ready"])

    def diagnostics(self):
        logs = ["logs", "-l=app.kubernetes.io/component=mysql", "--all-containers", "--prefix", "--tail=25", "--ignore-errors"]
        return kubectl("get", "pods", check=False) + kubectl(*logs, check=False)


def the_subcommands_work_through_exec(cluster):
    cluster.agent("check")
    cluster.agent("promote", "orders-2")
    cluster.agent("maintenance", "on", "orders-2")
    cluster.agent("maintenance", "off", "orders-2")


def a_deleted_primary_switches_over_and_returns_with_a_new_address(cluster):
    old, before, addresses = cluster.primary(), cluster.causes(), cluster.addresses()
    kubectl("delete", "pod", old)
    cluster.settle()
    assert cluster.causes() == before + ["switchover"], cluster.causes()
    assert cluster.addresses()[old] != addresses[old]


def an_upgrade_of_the_chart_only_switches_over(cluster):
    before, old = cluster.causes(), {pod["metadata"]["uid"] for pod in cluster.pods().values()}
    VALUES["agent"]["image"]["tag"] = "next"
    # The later cases initialise new volumes with these.
    VALUES["mysql"]["config"] = {"event_scheduler": False, "init_connect": "DO 1<2", "clone_max_concurrency": 7}
    cluster.helm()
    kubectl("rollout", "status", "statefulset/orders", "--timeout=10m")
    assert not old & {pod["metadata"]["uid"] for pod in cluster.pods().values()}
    assert set(cluster.causes()[len(before):]) == {"switchover"}, cluster.causes()
    with cluster.root(cluster.writes) as root:
        assert query(root, "SELECT @@event_scheduler, @@init_connect, @@clone_max_concurrency") == (("OFF", "DO 1<2", 7),)


def a_killed_agent_changes_no_role(cluster):
    old, before = cluster.primary(), cluster.causes()
    restarts = cluster.restarts(old)
    cluster.kill(old, "*/mysql-ha-agent run ")
    time.sleep(15)
    assert cluster.restarts(old) == {**restarts, "agent": restarts["agent"] + 1}
    assert cluster.causes() == before


def a_killed_mysqld_fails_over(cluster):
    cluster.await_cooldown()
    old, before = cluster.primary(), cluster.causes()
    cluster.kill(old, "mysqld *")
    wait_for("it has failed over", lambda: cluster.causes() == before + ["mysql_down"])


def the_guard_kills_a_frozen_mysqld_without_an_agent(cluster):
    cluster.await_cooldown()
    old = cluster.primary()
    restarts, processes = cluster.restarts(old), processes_of(old)
    frozen = [pid for pid, line in processes.items() if line.startswith("mysqld\0") or line.endswith("agent\0run\0")]
    assert len(frozen) == 2, processes
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    wait_for("mysqld was killed", lambda: cluster.restarts(old)["mysql"] > restarts["mysql"], 60)


def a_killed_pod_fails_over(cluster):
    cluster.await_cooldown()
    old = cluster.primary()
    restarts = cluster.restarts(old)
    os.kill(next(pid for pid, line in processes_of(old).items() if line.startswith("/catatonit")), signal.SIGKILL)
    wait_for("it has restarted", lambda: cluster.restarts(old)["mysql"] > restarts["mysql"])


def processes_of(member):
    """Returns the command lines of a pod's processes, by their pids on the node."""
    found = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            found[int(path.name)] = (os.readlink(path / "ns/pid"), (path / "cmdline").read_text(), (path / "environ").read_text())
        except (OSError, UnicodeError):
            pass
    pod = next(namespace for namespace, _, environment in found.values() if f"HOSTNAME={member}\0" in environment)
    return {pid: line for pid, (namespace, line, _) in found.items() if namespace == pod}


def pod_0_returns_with_an_empty_volume(cluster):
    if cluster.primary() != "orders-0":
        cluster.agent("promote", "orders-0")
    kubectl("delete", "pvc/data-orders-0", "pod/orders-0")
    await_initialisation()
    kubectl("delete", "pod/orders-0")


def stop_everything():
    kubectl("scale", "statefulset", "--all", "--replicas=0")
    wait_for("the pods are gone", lambda: not kubectl("get", "pods", "-l=app.kubernetes.io/component!=router", "-o=name"), 400)


def everything_stops_and_starts(cluster):
    stop_everything()
    kubectl("scale", "statefulset", "--all", "--replicas=3")


def it_scales_to_five_and_back(cluster):
    cluster.helm(members=5)
    cluster.settle()
    cluster.agent("promote", "orders-4")
    for count in [4, 3]:
        cluster.helm(members=count)
        kubectl("wait", "--for=delete", f"pod/orders-{count}", "--timeout=5m")
        wait_for("its agent is gone", lambda: cluster.status()["members"][count]["agent"] is None)
        cluster.agent("remove", f"orders-{count}")


def an_empty_pod_0_does_not_lead_after_zookeeper_is_lost(cluster):
    if cluster.primary() != "orders-1":
        cluster.agent("promote", "orders-1")
    cluster.agent("pause")
    stop_everything()
    kubectl("delete", "pvc", "data-orders-0", *[f"data-orders-zookeeper-{number}" for number in range(3)])
    kubectl("scale", "statefulset/orders-zookeeper", "--replicas=3")
    # Alone, it cannot know about the data of the others.
    for count in [1, 3]:
        kubectl("scale", "statefulset/orders", f"--replicas={count}")
        wait_for("pod 0 waits", lambda: "a new one begins only once" in kubectl("logs", "orders-0"))
        time.sleep(30)
        assert "no topology yet" in kubectl("exec", "orders-0", "--", "mysql-ha-agent", "status", check=False)
    cluster.agent("bootstrap", on="orders-1")


class Copy(Cluster):
    """Another release, which uses the ZooKeeper of the first."""

    def __init__(self, name):
        self.name, self.members = name, [f"{name}-{number}" for number in range(3)]
        hosts = [f"orders-zookeeper-{number}.orders-zookeeper:2181" for number in range(3)]
        self.values = node.write(f"{name}.yaml", {**VALUES, "zookeeper": {"hosts": hosts}, "router": {"replicas": 1}})

    def check(self, earlier):
        self.writes = (kubectl("get", f"service/{self.name}-writes", "-o=jsonpath={.spec.clusterIP}"), 3306)
        assert_restored(self, earlier)
        run("helm", "uninstall", self.name)
        kubectl("delete", "pods", f"-l=app.kubernetes.io/instance={self.name}", "--now")


def follow_guide(part):
    script = documented(part).replace("mysql:8.4", f"localhost/mysql:{MYSQL_VERSION}").replace("packaging/", f"{TOP}/packaging/")
    run("bash", "-ec", script.replace("keep: 7", "keep: 1").replace("helm upgrade", "helm upgrade --force-conflicts"), cwd=node.STATE)


def a_scheduled_dump_starts_another_release(cluster):
    add_event(cluster)
    before, earlier = cluster.causes(), rows(cluster)
    node.write("orders.yaml", "".join(f"{key}: {json.dumps(value)}\n" for key, value in VALUES.items()))
    follow_guide("schedule:")
    for job in ["first", "second"]:
        kubectl("create", "job", job, "--from=cronjob/orders-backup")
        kubectl("wait", "--for=condition=Complete", f"job/{job}", "--timeout=3m")
    log = kubectl("logs", "job/second")
    assert "dumping" in log and f"dumping {cluster.primary()}." not in log and log.count("removed") == 1, log
    kubectl("delete", "jobs", "--all")
    follow_guide("kind: Pod")
    copy = Copy("staging")
    follow_guide("restore=dump")
    copy.check(earlier)
    assert cluster.causes() == before


def copied_volumes_start_another_release(cluster):
    add_event(cluster)
    before, earlier, primary = cluster.causes(), rows(cluster), cluster.primary()
    volumes = json.loads(kubectl("get", "pv", "-o=json"))["items"]
    free = [it["metadata"]["name"] for it in volumes if it["status"]["phase"] == "Available"]
    for number, member in enumerate([next(name for name in cluster.members if name != primary), primary]):
        source = kubectl("get", f"pvc/data-{member}", "-o=jsonpath={.spec.volumeName}")
        mysqld = next(pid for pid, line in processes_of(member).items() if line.startswith("mysqld\0"))
        os.kill(mysqld, signal.SIGSTOP)
        # The agent may rename a file meanwhile.
        run("cp", "-aT", node.STATE / source, node.STATE / free[number], check=False)
        os.kill(mysqld, signal.SIGCONT)
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}, "volumeName": free[number]}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"data-copy-{number}"}, "spec": spec}
        kubectl("create", "-f", node.write("claim.json", claim))
    copy = Copy("copy")
    run("helm", "install", "copy", TOP / "packaging/chart", "--values", copy.values, "--set=restore=volumes")
    copy.check(earlier)
    assert cluster.causes() == before


CASES = [
    the_subcommands_work_through_exec,
    a_deleted_primary_switches_over_and_returns_with_a_new_address,
    a_killed_agent_changes_no_role,
    a_killed_mysqld_fails_over,
    pod_0_returns_with_an_empty_volume,
    the_guard_kills_a_frozen_mysqld_without_an_agent,
    an_upgrade_of_the_chart_only_switches_over,
    a_killed_pod_fails_over,
    a_scheduled_dump_starts_another_release,
    copied_volumes_start_another_release,
    everything_stops_and_starts,
    it_scales_to_five_and_back,
    an_empty_pod_0_does_not_lead_after_zookeeper_is_lost,
]
