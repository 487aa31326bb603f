"""Runs the cases of `compose.py` or `kubernetes.py` in order, on one cluster. `run` starts this in its namespaces."""

import importlib
import os
import sys
import time
import traceback

from harness import Workload, assert_initial_data, run


def set_up(cluster):
    since = time.monotonic()
    cluster.install()
    cluster.settle()
    assert cluster.primary() == cluster.members[0]
    assert_initial_data(cluster)
    print(f"setup: ok, {time.monotonic() - since:.0f} s")


def run_case(module, cluster, case):
    since = time.monotonic()
    with Workload(cluster) as workload:
        if case in getattr(module, "REPLACE_THE_CLUSTER", []):
            result = workload.verify()
            case(cluster)
        else:
            case(cluster)
            cluster.settle()
            result = workload.verify(may_fail=case not in module.WITHOUT_FAILED_WRITES)
    print(f"{case.__name__}: ok, {result}, {time.monotonic() - since:.0f} s")


def report_failure(name, cluster):
    print(f"{name}: FAILED")
    traceback.print_exc()
    print(cluster.diagnostics())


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
    passed = []
    try:
        set_up(cluster)
        for case in cases:
            try:
                run_case(module, cluster, case)
                passed.append(case)
            except Exception:
                report_failure(case.__name__, cluster)
                # The other cases can still run if the cluster recovers.
                cluster.settle()
    except Exception:
        report_failure("the cluster", cluster)

    remaining = [case.__name__ for case in cases if case not in passed]
    print(f"{len(passed)} of {len(cases)} cases passed")
    if remaining:
        print(f"To repeat the others: tests/run containers {kind}", *remaining)

    while os.environ.get("KEEP"):
        time.sleep(60)
    return 1 if remaining else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
