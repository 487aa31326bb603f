"""Runs the cases of `compose.py` or `kubernetes.py` in order, on one cluster. `run` starts this in its namespaces."""

import importlib
import os
import sys
import time
import traceback

from harness import Workload, assert_initial_data, run


def main(kind, *wanted):
    # The tools' own files, and the kernel settings that a kubelet changes, must not reach the host.
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("mount", "-t", "tmpfs", "tmpfs", "/var/log")
    for path in ["/proc/sys/kernel", "/proc/sys/vm"]:
        run("mount", "--bind", "-o", "ro", path, path)
    run("ip", "link", "set", "lo", "up")
    module = importlib.import_module(kind)
    cases = [case for case in module.CASES if not wanted or any(word in case.__name__ for word in wanted)]
    assert cases, f"no case matches {wanted}"
    cluster = module.Cluster()
    try:
        since = time.monotonic()
        cluster.install()
        cluster.settle()
        assert cluster.primary() == cluster.members[0]
        assert_initial_data(cluster)
        print(f"setup: ok, {time.monotonic() - since:.0f} s")
        for case in cases:
            since, workload = time.monotonic(), Workload(cluster)
            if case in getattr(module, "REPLACE_THE_CLUSTER", []):
                workload.verify()
                case(cluster)
                print(f"{case.__name__}: ok, {time.monotonic() - since:.0f} s")
                continue
            case(cluster)
            cluster.settle()
            result = workload.verify(may_fail=case not in module.WITHOUT_FAILED_WRITES)
            print(f"{case.__name__}: ok, {result}, {time.monotonic() - since:.0f} s")
    except Exception:
        traceback.print_exc()
        print(cluster.diagnostics())
        return 1
    finally:
        while os.environ.get("KEEP"):
            time.sleep(60)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
