"""A Kubernetes cluster of one node, with Services, DNS and local volumes."""

import json
import os
import shutil
import socket
from pathlib import Path

from harness import MYSQL_VERSION, run, spawn, wait_for

ADDRESS = "10.99.0.1"
PODS = "10.99.0.0/24"
STATE = Path("/run/kubernetes")
IMAGES = ["localhost/mysql-ha-agent:test", "localhost/mysql-ha-agent:previous", f"localhost/mysql:{MYSQL_VERSION}", "localhost/zookeeper:test"]
IMAGES += ["localhost/prom/mysqld-exporter:test"]


def write(name, content):
    path = STATE / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def start():
    socket.sethostname("node")
    # The data is in memory, as that of the live tests.
    for path in [STATE, Path("/var/lib/kubelet"), Path("/var/lib/cni")]:
        path.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", path)
    run("mount", "--make-rshared", "/")
    run("ip", "link", "add", "pods", "type", "bridge")
    run("ip", "link", "set", "pods", "address", "02:00:00:00:00:01", "up")
    run("ip", "address", "add", f"{ADDRESS}/24", "dev", "pods")
    run("ip", "route", "add", "default", "dev", "pods")
    config = start_control_plane()
    start_runtime()
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{STATE}/containerd.sock",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [ADDRESS], "clusterDomain": "cluster.local", "resolvConf": "",
        # A changed Secret arrives sooner, and a container that the cases end repeatedly does not wait for minutes.
        "syncFrequency": "3s", "crashLoopBackOff": {"maxContainerRestartPeriod": "2s"},
        "failSwapOn": False, "cgroupsPerQOS": False, "enforceNodeAllocatable": [],
        "evictionHard": {"memory.available": "1Mi"}, "imageGCHighThresholdPercent": 100,
        # The first tolerates limits that cannot be raised.
        "featureGates": {"KubeletInUserNamespace": True, "KubeletCrashLoopBackOffMax": True},
    }
    # The kubelet insists on these values, and the host must keep its own.
    for name, value in [("vm/overcommit_memory", "1"), ("kernel/panic", "10"), ("kernel/panic_on_oops", "1")]:
        run("mount", "--bind", write(name, value), f"/proc/sys/{name}")
    spawn("kubelet", "kubelet", config, f"--config={write('kubelet.json', kubelet)}", f"--node-ip={ADDRESS}")
    spawn("kube-proxy", "kube-proxy", config, f"--cluster-cidr={PODS}", "--conntrack-max-per-core=0")
    dns = ".:53 {\nbind %s\nkubernetes cluster.local {\nkubeconfig %s admin\n}\n}\n" % (ADDRESS, os.environ["KUBECONFIG"])
    spawn("coredns", "coredns", "-conf", write("Corefile", dns))
    wait_for("the node is ready", lambda: run("kubectl", "wait", "--for=condition=Ready", "node/node"))
    run("kubectl", "label", "node/node", "topology.kubernetes.io/zone=north")
    volumes = [volume(f"volume-{number}") for number in range(32)]
    run("kubectl", "create", "-f", write("volumes.json", {"apiVersion": "v1", "kind": "List", "items": volumes}))


def start_control_plane():
    key = STATE / "accounts.key"
    run("openssl", "genrsa", "-out", key, "2048")
    spawn("etcd", "etcd", f"--data-dir={STATE}/etcd", "--unsafe-no-fsync")
    spawn(
        "kube-apiserver", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={STATE}/certificates",
        f"--token-auth-file={write('tokens', 'admin,admin,1,system:masters')}", f"--advertise-address={ADDRESS}",
        f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}", "--service-account-issuer=tests",
        "--service-cluster-ip-range=10.98.0.0/24", "--kubelet-preferred-address-types=InternalIP", "--authorization-mode=RBAC",
    )
    config = write("kubeconfig", {
        "apiVersion": "v1", "kind": "Config", "current-context": "admin",
        "clusters": [{"name": "node", "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "admin", "user": {"token": "admin"}}],
        "contexts": [{"name": "admin", "context": {"cluster": "node", "user": "admin"}}],
    })
    os.environ.update(KUBECONFIG=str(config), KUBECACHEDIR=str(STATE / "cache"))
    wait_for("the API server is ready", lambda: run("kubectl", "get", "--raw=/readyz"))
    for name, *more in [["kube-controller-manager", f"--root-ca-file={STATE}/certificates/apiserver.crt"], ["kube-scheduler"]]:
        spawn(name, name, f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0", *more)
    return f"--kubeconfig={config}"


def start_runtime():
    ipam = {"type": "host-local", "subnet": PODS, "gateway": ADDRESS, "routes": [{"dst": "0.0.0.0/0"}]}
    plugin = {"type": "bridge", "bridge": "pods", "isGateway": True, "hairpinMode": True, "ipam": ipam}
    write("cni/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [plugin]})
    config = f"""version = 2
root = "{STATE}/containerd"
grpc.address = "{STATE}/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
path = "{STATE}/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{STATE}/cni"}}
"""
    spawn("containerd", "containerd", "--config", write("containerd.toml", config))
    pause = write("pause/Containerfile", 'FROM scratch\nCOPY catatonit /\nUSER 65535\nENTRYPOINT ["/catatonit", "-P"]\n').parent
    shutil.copy(shutil.which("catatonit"), pause)
    run("podman", "build", "-t", "localhost/pause:test", pause)
    archive = STATE / "images.tar"
    run("podman", "save", "--multi-image-archive", "-o", archive, "localhost/pause:test", *IMAGES)
    run("ctr", f"--address={STATE}/containerd.sock", "--namespace=k8s.io", "images", "import", archive)
    archive.unlink()


def volume(name):
    (STATE / name).mkdir()
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(STATE / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
