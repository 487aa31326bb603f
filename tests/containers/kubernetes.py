"""The chart on Kubernetes, in a namespace with the restricted Pod Security Standard and `policies.yaml`."""

import contextlib
import functools
import json
import os
import secrets
import signal
import ssl
import time
import urllib.request
from pathlib import Path

import node
from harness import (
    INITIAL_SQL, MYSQL_VERSION, TOP, WORK, Members, Workload, add_event, assert_initial_data, assert_passwords_change,
    assert_restored, assert_restores_and_rejoins, assert_status_says, await_initialisation, connect, documented,
    interrupt_initialisation, query, rows, run, wait_for,
)
from leaks import assert_nothing_leaks

LIMITED = {"requests": {"cpu": "20m", "memory": "32Mi"}, "limits": {"memory": "2Gi"}}
# As OpenShift would assign it. The images have no such user.
USER = {"runAsUser": 1000650000, "runAsGroup": 0, "fsGroup": 1000650000}
POD = {"resources": LIMITED, "podSecurityContext": USER, "priorityClassName": "database"}
# One small node runs everything.
VALUES = {
    "antiAffinity": "preferred",
    "global": {"imageRegistry": "localhost"},
    "commonLabels": {"team": "shop"},
    "auth": {"database": "shop_db", "username": "shop"},
    "agent": {"image": {"tag": "test"}, "resources": LIMITED, "config": {"failover": {"cooldown": "10s"}}},
    "mysql": {"image": {"tag": MYSQL_VERSION}, **POD},
    "router": POD,
    "zookeeper": {"image": {"tag": "test"}, **POD},
    "backup": POD,
}
SETTINGS = {"event_scheduler": False, "init_connect": "DO 1<2", "clone_max_concurrency": 7}
# Only for the first release.
EXTRAS = {
    "initdbScripts": {"1-runs.sql": INITIAL_SQL, "2-broken.sql": "SELEKT 1"},
    "agent": {"zoneFromNode": True},
    "mysql": {
        "config": SETTINGS,
        "sidecars": [{
            "name": "own", "image": "localhost/mysql-ha-agent:test", "command": ["sleep", "infinity"], "resources": LIMITED,
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": True},
        }],
        "extraVolumes": [{"name": "own", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "own", "mountPath": "/own"}],
        "extraEnvVars": [{"name": "RELEASE", "value": "{{ .Release.Name }}"}],
    },
    "service": {"reads": {"type": "NodePort", "annotations": {"purpose": "reports"}}},
    "metrics": {
        "enabled": True, "image": {"tag": "test"}, "resources": LIMITED,
        "serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True},
    },
}


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


def awkward_password():
    """Returns a new password with the characters that SQL, YAML, option files and shells treat specially."""
    return f"""{secrets.token_hex(4)} it's "a #b" \\n $HOME\\"""


def patch_passwords(**passwords):
    files = {f"{kind}-password": password for kind, password in passwords.items()}
    kubectl("patch", "secret/orders", "--patch", json.dumps({"stringData": files}))


class Cluster(Members):
    name = "orders"
    failed_status = "orders-0 has not reported the stage initial_sql_failed"

    def install(self):
        node.start()
        kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        kubectl("create", "-f", TOP / "tests/containers/policies.yaml")
        kubectl("wait", "--for=condition=Established", "crd", "--all")
        self.choose_passwords()
        self.helm()
        # Every upgrade would otherwise undo the changes to the Secret.
        EXTRAS["auth"] = dict.fromkeys(EXTRAS["auth"], "")

        interrupt_initialisation()
        wait_for("the broken file is named", lambda: "2-broken.sql has failed" in kubectl("logs", "orders-0"), 400)
        # A case checks this, so that a wrong report does not prevent all others.
        with contextlib.suppress(AssertionError):
            self.failed_status = self.status_at("initial_sql_failed")

        EXTRAS["initdbScripts"]["2-broken.sql"] = "DO 1"
        self.helm()

    @property
    def writes(self):
        return (kubectl("get", f"service/{self.name}-writes", "-o=jsonpath={.spec.clusterIP}"), 3306)

    def choose_passwords(self):
        chosen = {kind: awkward_password() for kind in ["root", "agent", "replication", "zookeeper", "app"]}
        self.first_passwords = chosen
        EXTRAS["auth"] = {"rootPassword": chosen["root"], "replicationPassword": chosen["replication"], "password": chosen["app"]}

        # The chart has no values for the other two, but keeps those in the Secret of an uninstalled release.
        metadata = {
            "name": "orders",
            "labels": {"app.kubernetes.io/managed-by": "Helm"},
            "annotations": {"meta.helm.sh/release-name": "orders", "meta.helm.sh/release-namespace": "default"},
        }
        files = {f"{kind}-password": chosen[kind] for kind in ["agent", "zookeeper"]}
        kubectl("create", "-f", node.write("secret.json", {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": files}))

    def helm(self, members=3):
        self.members = [f"orders-{number}" for number in range(members)]
        values = ["--values", node.write("values.json", VALUES), "--values", node.write("extras.json", EXTRAS), f"--set=members={members}"]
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
        selector = f"-l=app.kubernetes.io/component=mysql,app.kubernetes.io/instance={self.name}"
        logs = ["logs", selector, "--all-containers", "--prefix", "--tail=25", "--ignore-errors"]
        return kubectl("get", "pods", check=False) + kubectl(*logs, check=False)


def status_has_named_the_failed_initial_sql(cluster):
    assert_status_says(cluster.failed_status, "2-broken.sql has failed")
    cluster.await_stage("running")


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


def assert_settings(cluster):
    for member in cluster.members:
        assert cluster.ask(member, "SELECT @@event_scheduler, @@init_connect, @@clone_max_concurrency") == (("OFF", "DO 1<2", 7),)


def an_upgrade_of_the_chart_only_switches_over(_):
    def deploy(source, *options):
        run("helm", "upgrade", "--install", "upgraded", source / "packaging/chart", "--values", release.values, "--set=restore=volumes", *options)
        kubectl("rollout", "status", "statefulset/upgraded", "--timeout=6m")
        release.settle()

    def identities():
        """Returns what an erasure or a clone would change."""
        script = "cd /var/lib/mysql; cat auto.cnf; stat -c %i mysql.ibd app/t.ibd"
        return [release.execute(member, "sh", "-ec", script) for member in release.members]

    def pod_ids():
        return {pod["metadata"]["uid"] for pod in release.pods().values()}

    with Release("upgraded", VALUES["zookeeper"]) as release:
        deploy(WORK / "previous", "--set=agent.image.tag=previous")

        with Workload(release) as workload:
            before, old_pods, since = release.causes(), pod_ids(), time.time()
            old_identities = wait_for("every member has the table", identities)

            deploy(TOP, "--values", node.write("settings.json", {"mysql": {"config": SETTINGS}}))
            release.await_stage("running")
            assert not old_pods & pod_ids()

            assert "zookeeper-tls" in release.agent("check")
            steps = documented("accepted quorum used", "kubernetes").replace("orders", "upgraded")
            shell(steps.replace("--values", "--reuse-values --values"))
            release.settle()
            assert "zookeeper-tls" not in release.agent("check")

            # `restore` is still set, and only the state file protects the volume.
            kubectl("delete", "pod", "upgraded-2")
            release.settle()
            print(f"the upgraded release: {workload.verify()}")

        assert set(release.causes()[len(before):]) == {"switchover"}, release.causes()
        assert identities() == old_identities
        assert not any(release.was_cloned(member, since) for member in release.members)
        assert_settings(release)


def a_killed_agent_changes_no_role(cluster):
    old, before = cluster.primary(), cluster.causes()
    restarts = cluster.restarts(old)
    cluster.kill(old, "*mysql-ha-agent run ")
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
    cluster.settle()
    assert_initial_data(cluster)


def stop_everything():
    kubectl("scale", "statefulset", "--all", "--replicas=0")
    wait_for("the pods are gone", lambda: not kubectl("get", "pods", "-l=app.kubernetes.io/component in (mysql,zookeeper)", "-o=name"), 400)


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

    def count_servers():
        return sum(bool(member["agent"] and member["agent"]["server"]) for member in cluster.status(on="orders-0")["members"])

    # Alone, it cannot know about the data of the others.
    for count in [1, 3]:
        kubectl("scale", "statefulset/orders", f"--replicas={count}")
        wait_for("pod 0 waits", lambda: "a new one begins only once" in kubectl("logs", "orders-0"))
        wait_for("the agents report their servers", lambda: count_servers() == count)
        # The member decides about once a second.
        time.sleep(12)
        assert cluster.status(on="orders-0")["topology"] is None
    cluster.agent("bootstrap", on="orders-1")


class Release(Cluster):
    """Another release, by default with the ZooKeeper of the first. A `with` block uninstalls it."""

    def __init__(self, name, zookeeper=None):
        self.name, self.members = name, [f"{name}-{number}" for number in range(3)]
        hosts = [f"orders-zookeeper-{number}.orders-zookeeper.default.svc.cluster.local:2181" for number in range(3)]
        zookeeper = zookeeper or {"hosts": hosts, "caSecret": "orders-zookeeper-tls"}
        self.values = node.write(f"{name}.yaml", {**VALUES, "zookeeper": zookeeper, "router": {"replicas": 1, **POD}})

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        if error:
            print(self.diagnostics())
        run("helm", "uninstall", self.name, "--ignore-not-found")
        kubectl("delete", "pods", f"-l=app.kubernetes.io/instance={self.name}", "--now", "--ignore-not-found")


def shell(script):
    script = script.replace("mysql:8.4", f"localhost/mysql:{MYSQL_VERSION}").replace("packaging/", f"{TOP}/packaging/")
    run("bash", "-ec", script.replace("keep: 7", "keep: 1").replace("helm upgrade", "helm upgrade --force-conflicts"), cwd=node.STATE)


def follow_guide(part, guide="backup"):
    shell(documented(part, guide))


@functools.cache
def download_nightly_dump(cluster):
    """Writes backup.sql.gz, and returns rows that it must have."""
    add_event(cluster)
    earlier = rows(cluster)
    values = json.loads(run("helm", "get", "values", "orders", "--output=json"))
    node.write("orders.yaml", "".join(f"{key}: {json.dumps(value)}\n" for key, value in values.items() if key != "backup"))
    # Neither the guide's values nor its pod have what the policies ask for.
    kubectl("delete", "resourcequota,validatingadmissionpolicybinding", "--all")
    follow_guide("schedule:")
    for job in ["first", "second"]:
        kubectl("create", "job", job, "--from=cronjob/orders-backup")
        kubectl("wait", "--for=condition=Complete", f"job/{job}", "--timeout=3m")
    log = kubectl("logs", "job/second")
    assert "dumping" in log and f"dumping {cluster.primary()}." not in log and log.count("removed") == 1, log
    kubectl("delete", "jobs", "--all")
    follow_guide("kind: Pod")
    return earlier


def a_replica_is_restored_from_the_scheduled_dump(cluster):
    download_nightly_dump(cluster)
    assert_restores_and_rejoins(cluster, documented("kubectl exec", "restore"), shell)


def a_scheduled_dump_starts_another_release(cluster):
    before = cluster.causes()
    earlier = download_nightly_dump(cluster)
    install, load = documented("restore=dump").strip().rsplit("\n", 1)
    with Release("staging") as staging:
        shell(install)
        waiting = staging.status_at("awaiting_dump")
        shell(load)
        assert_restored(staging, earlier)
    assert_status_says(waiting, "a dump")
    assert cluster.causes() == before


def copy_volume(cluster, member, recipient, row):
    """Writes a row, and then gives the pod `recipient` a snapshot of the member's volume that has it."""
    with cluster.root(cluster.writes) as root:
        query(root, f"INSERT INTO app.t VALUES ({row})")
    wait_for("the member has the row", lambda: cluster.ask(member, f"SELECT id FROM app.t WHERE id = {row}"))

    volumes = json.loads(kubectl("get", "pv", "-o=json"))["items"]
    free = next(it["metadata"]["name"] for it in volumes if it["status"]["phase"] == "Available")
    source = kubectl("get", f"pvc/data-{member}", "-o=jsonpath={.spec.volumeName}")
    mysqld = next(pid for pid, line in processes_of(member).items() if line.startswith("mysqld\0"))
    os.kill(mysqld, signal.SIGSTOP)
    # The agent may rename a file meanwhile.
    run("cp", "-aT", node.STATE / source, node.STATE / free, check=False)
    os.kill(mysqld, signal.SIGCONT)

    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}, "volumeName": free}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"data-{recipient}"}, "spec": spec}
    kubectl("create", "-f", node.write("claim.json", claim))
    kubectl("wait", "--for=jsonpath={.status.phase}=Bound", f"pv/{free}", "--timeout=1m")
    cluster.settle()


def copied_volumes_start_another_release(cluster):
    add_event(cluster)
    before, earlier, primary = cluster.causes(), rows(cluster), cluster.primary()
    replica = next(name for name in cluster.members if name != primary)
    copy_volume(cluster, primary, "copy-2", row=-1)
    copy_volume(cluster, replica, "copy-0", row=-2)
    copy_volume(cluster, replica, "copy-1", row=-3)

    def count_marks():
        client = ["mysql", "--user=app", "--password=app-secret", "--skip-column-names"]
        return [int(copy.execute(member, *client, "--execute=SELECT COUNT(*) FROM app.t WHERE id < 0")) for member in copy.members]

    with Release("copy") as copy:
        run("helm", "install", "copy", TOP / "packaging/chart", "--values", copy.values, "--set=restore=volumes")
        wait_for("the newer copy is refused", lambda: "that copy-0 lacks" in kubectl("logs", "copy-0"), 180)
        wait_for("every server runs", count_marks, 120)
        time.sleep(10)
        refusal = copy.status_text()
        assert copy.status()["topology"] is None
        assert count_marks() == [2, 3, 1]

        since = time.time()
        kubectl("delete", "pvc/data-copy-1", "pod/copy-1")
        copy.settle()
        copy.await_stage("running")
        assert count_marks() == [2, 2, 2]
        assert [copy.was_cloned(member, since) for member in copy.members] == [False, True, True]
        assert_restored(copy, earlier)
    assert_status_says(refusal, "that copy-0 lacks")
    assert cluster.causes() == before


def the_values_take_effect(cluster):
    assert {kind: cluster.secret(f"{kind}-password") for kind in cluster.first_passwords} == cluster.first_passwords
    assert_settings(cluster)
    assert {member["agent"]["zone"] for member in cluster.status()["members"]} == {"north"}
    assert cluster.execute("orders-1", "sh", "-c", "touch /own/file; echo $RELEASE $(id -u)").split() == ["orders", "1000650000"]
    service = json.loads(kubectl("get", "service/orders-reads", "-o=json"))
    assert service["metadata"]["annotations"]["purpose"] == "reports"
    connect((node.ADDRESS, service["spec"]["ports"][0]["nodePort"]), "app", "app-secret").close()
    with connect((kubectl("get", "service/orders-changes", "-o=jsonpath={.spec.clusterIP}"), 3306), "app", "app-secret") as feed:
        assert query(feed, "SELECT @@super_read_only") == ((1,),)
    # What the Prometheus operator would scrape.
    scraped = []
    for monitor in json.loads(kubectl("get", "servicemonitors", "-o=json"))["items"]:
        selector = ",".join(f"{key}={value}" for key, value in monitor["spec"]["selector"]["matchLabels"].items())
        for part in json.loads(kubectl("get", "endpointslices", f"-l={selector}", "-o=json"))["items"]:
            ports = [port["port"] for port in part["ports"] if port["name"] in [it["port"] for it in monitor["spec"]["endpoints"]]]
            scraped += [f"http://{endpoint['addresses'][0]}:{port}/metrics" for endpoint in part["endpoints"] for port in ports]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def has_metrics():
        text = "".join(opener.open(url).read().decode() for url in scraped)
        assert [text.count(f"\n{name} ") for name in ["mysql_up", "mysql_ha_epoch", "mysql_ha_router_epoch"]] == [3, 3, 2], scraped
        return text.count("\nmysql_up 1") == 3

    wait_for("all have metrics", has_metrics, 30)
    rules = node.write("rules.json", json.loads(kubectl("get", "prometheusrule/orders", "-o=json"))["spec"])
    run(TOP / "target/servers/bin/promtool", "check", "rules", "--lint-fatal", rules)


def all_passwords_change(cluster):
    before = [cluster.restarts(member) for member in cluster.members]
    valid = cluster.secret("replication-password")
    patch_passwords(replication="x" * 33)
    try:
        wait_for("it is refused", lambda: "replication-password is longer than" in kubectl("logs", "orders-1"), 60)
        cluster.await_stage("password_pending")
        pending = cluster.status_text()
    finally:
        patch_passwords(replication=valid)
    cluster.await_stage("running")

    assert_passwords_change(cluster, lambda: follow_guide("openssl rand", "kubernetes"))
    assert [cluster.restarts(member) for member in cluster.members] == before
    assert_status_says(pending, "replication-password is longer than")


def passwords_change_twice_during_a_rollout(cluster):
    before = cluster.rotations()
    follow_guide("openssl rand", "kubernetes")
    wait_for("a rotation has begun", lambda: cluster.rotations() != before)
    follow_guide("openssl rand", "kubernetes")
    kubectl("rollout", "restart", "statefulset/orders")
    kubectl("rollout", "status", "statefulset/orders", "--timeout=10m")
    in_use = "cat /var/lib/mysql-ha-agent/config/agent.zookeeper.auth.password"
    for member in cluster.members:
        wait_for("it uses them", lambda: cluster.execute(member, "sh", "-c", in_use).strip() == cluster.secret("zookeeper-password"))
    cluster.await_stage("running")


def a_member_with_a_new_volume_takes_part_in_the_next_change(cluster):
    # This is the last change, so the nightly dump and `restore` run with these passwords.
    passwords = {kind: awkward_password() for kind in ["root", "agent", "replication", "zookeeper"]}
    assert_passwords_change(cluster, lambda: patch_passwords(**passwords))


def issue(name, days):
    """Writes NAME.crt and NAME.key, signed by new-ca.crt."""
    names = "subjectAltName=DNS:*.orders.default.svc.cluster.local"
    run("bash", "-ec", f"""[ -e new-ca.crt ] || openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=new -days 3650 -keyout new-ca.key -out new-ca.crt
        openssl req -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key |
        openssl x509 -req -CA new-ca.crt -CAkey new-ca.key -days {days} -extfile <(echo '{names}') -out {name}.crt""", cwd=node.STATE)


def served(cluster):
    """Returns the common names of the servers' certificates, which new-ca.crt must verify."""
    context = ssl.create_default_context(cafile=node.STATE / "new-ca.crt")
    context.check_hostname, context.verify_flags, names = False, ssl.VERIFY_DEFAULT, set()
    for address in cluster.addresses().values():
        with connect(address, "app", "app-secret", ssl=context) as connection:
            names.add(connection._sock.getpeercert()["subject"][0][0][1])
    return names


def the_ca_changes_and_its_certificate_is_renewed(cluster):
    before = [cluster.restarts(member) for member in cluster.members], cluster.causes()
    issue("new", 90)
    follow_guide("new-ca.crt", "kubernetes")
    assert served(cluster) == {"new"} and cluster.secret("ca.crt").count("BEGIN") == 1

    def renew(name, days):
        issue(name, days)
        files = {f"tls.{kind}": (node.STATE / f"{name}.{kind}").read_text() for kind in ["crt", "key"]}
        kubectl("patch", "secret/orders-tls", "--patch", json.dumps({"stringData": files}))

    renew("expired", 0)
    wait_for("status warns", lambda: sum("keeps its certificate" in it for it in cluster.status()["warnings"]) == 3)
    assert served(cluster) == {"new"}
    renew("renewed", 90)
    wait_for("all have loaded it", lambda: served(cluster) == {"renewed"} and "certificate" not in str(cluster.status()["warnings"]))
    assert ([cluster.restarts(member) for member in cluster.members], cluster.causes()) == before


def nothing_crosses_the_network_in_clear_text(cluster):
    def change_passwords():
        assert_passwords_change(cluster, lambda: follow_guide("openssl rand", "kubernetes"))

    assert_nothing_leaks(cluster, {2181, 2888, 3306}, change_passwords)


def rendering_again_keeps_the_secrets(_):
    def data(name):
        return kubectl("get", f"secret/{name}", "-o=jsonpath={.data}")

    chart, names = TOP / "packaging/chart", ["argo", "argo-tls", "argo-zookeeper-tls"]
    node.write("argo.yaml", {})
    shell(documented("--dry-run=server", "kubernetes").replace("orders", "argo"))
    rendered = run("helm", "template", "argo", chart, "--dry-run=server", "--take-ownership")
    assert all(value in rendered for name in names for value in json.loads(data(name)).values())

    own = "--set=existingSecret=argo,tls.existingSecret=argo-tls,zookeeper.existingSecret=argo-zookeeper-tls,zookeeper.tls=used"
    assert "kind: Secret" not in run("helm", "template", "argo", chart, own)


WITHOUT_FAILED_WRITES = [rendering_again_keeps_the_secrets, the_values_take_effect, all_passwords_change, the_ca_changes_and_its_certificate_is_renewed]
CASES = [
    status_has_named_the_failed_initial_sql,
    *WITHOUT_FAILED_WRITES,
    passwords_change_twice_during_a_rollout,
    nothing_crosses_the_network_in_clear_text,
    the_subcommands_work_through_exec,
    a_deleted_primary_switches_over_and_returns_with_a_new_address,
    a_killed_agent_changes_no_role,
    a_killed_mysqld_fails_over,
    pod_0_returns_with_an_empty_volume,
    a_member_with_a_new_volume_takes_part_in_the_next_change,
    the_guard_kills_a_frozen_mysqld_without_an_agent,
    an_upgrade_of_the_chart_only_switches_over,
    a_killed_pod_fails_over,
    copied_volumes_start_another_release,
    everything_stops_and_starts,
    it_scales_to_five_and_back,
    a_scheduled_dump_starts_another_release,
    a_replica_is_restored_from_the_scheduled_dump,
    an_empty_pod_0_does_not_lead_after_zookeeper_is_lost,
]
