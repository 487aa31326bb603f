"""Runs a `container` subcommand, and interrupts it at each step at which this member has not been interrupted yet.

    interrupt.py BINARY container SUBCOMMAND...

The member's file `faults` has the seed, and then lines `fail|kill|crash PART`. PART selects the first step whose name
contains it, or every step if it is empty. `!PART` selects every step whose name does not contain PART.
The file `interrupted` gets a line `FAULT STEP` for each interruption.

A step is named like `lifecycle/PHASE/sql-stop-replica/1`. The number counts equal side effects within one attempt.
"""

import collections
import os
import re
import select
import signal
import sys
import time
import zlib

from intercept import Call, await_return, start

MEMBER = os.environ["BED_MEMBER"]
STATE = "/var/lib/mysql/.mysql-ha-state"
CONFIG = "/var/lib/mysql-ha-agent/config/agent.yaml"
# A loop would otherwise have steps without end.
MAX_REPETITIONS = 3
# Immediate retries fail too, but the lifecycle's next attempt does not.
FAILURE_SECONDS = 0.3
# A crash costs a start of mysqld, so only one in so many kills of a search becomes one.
KILLS_PER_CRASH = 8


def read(path):
    try:
        with open(path) as file:
            return file.read()
    except FileNotFoundError:
        return ""


def phase(state_file):
    state = read(state_file)
    if re.search(r'"is_changing_passwords":\s*true', state):
        return "-".join(["changing", *re.findall(r"\bstage: \W?(\w+)", read(CONFIG))])
    name = re.search(r'"phase":\W*(\w+)', state)
    return name[1] if name else "none"


def effect_of(call, binary, subcommand):
    """Names the call's side effect with the same text in every run, or returns None if it is no step."""
    # A program that the command runs is one step, whatever it does.
    if not os.path.samefile(f"{call.process}/exe", binary) or "\0container\0" not in read(f"{call.process}/cmdline"):
        return None
    effect = call.effect()
    if not effect:
        return None

    path = call.paths[-1] if call.paths else ""
    if path.startswith(("/run/mysql-ha-agent", "/run/tmp/")):
        return None
    # A temporary file takes effect when it is renamed.
    if re.search(r"(?<!secrets)\.(new|tmp)\b", os.path.basename(path)):
        return None
    if effect.startswith("rename"):
        effect = f"record {phase(call.paths[0])}" if path == STATE else f"replace {effect.split()[-1]}"
    # Of the many files in a data directory, only these two decide what the next start does.
    if subcommand == "start" and re.match(r"remove (?!mysql$|auto.cnf$)", effect):
        effect = "remove file"
    # The nodes of the cluster are all alike.
    effect = re.sub(r"^(zookeeper acl /[^/]+/[^/]+)/.*", r"\1/node", effect)

    effect = re.sub(r"[\da-f]{8,}|(?<!db)\d+", "n", effect.lower())
    return "-".join(re.findall(r"[\w.]+", effect, re.A))


def choose_fault(step):
    lines = read(f"{MEMBER}/faults").splitlines()
    tried = [line.split()[-1] for line in read(f"{MEMBER}/interrupted").splitlines()]
    if step in tried:
        return None

    for line in lines[1:]:
        fault, _, part = line.partition(" ")
        if part.startswith("!") and part[1:] in step:
            continue
        if not part or part.startswith("!"):
            is_crash = fault == "kill" and zlib.crc32((lines[0] + step).encode()) % KILLS_PER_CRASH == 0
            # After a failover, the primary's remaining steps of a password change would not be reached.
            if "/changing" in step and os.path.basename(MEMBER) == "db1":
                is_crash = False
            return "crash" if is_crash else fault
        if part in step and not any(part in earlier for earlier in tried):
            return fault
    return None


class Interrupter:
    def __init__(self, binary, subcommand, pid):
        self.binary = binary
        self.subcommand = subcommand
        self.pid = pid
        self.phase = None
        self.counts = collections.Counter()
        self.failing_until = {}

    def handle(self, call):
        effect = effect_of(call, self.binary, self.subcommand)
        if not effect:
            return call.answer()
        if time.monotonic() < self.failing_until.get(effect, 0):
            return call.fail()

        step = self.count(effect)
        fault = choose_fault(step)
        with open(f"{MEMBER}/steps", "a") as steps:
            print(time.strftime("%T"), fault or "pass", step, file=steps)
        if not fault:
            return call.answer()

        with open(f"{MEMBER}/interrupted", "a") as interrupted:
            print(fault, step, file=interrupted)
        print("interrupt.py:", fault, step, file=sys.stderr)
        if fault == "fail":
            self.failing_until[effect] = time.monotonic() + FAILURE_SECONDS
            self.counts.clear()
            return call.fail()

        call.answer()
        await_return(call)
        if fault == "crash":
            kill_container()
        os.kill(self.pid, signal.SIGKILL)

    def count(self, effect):
        """Returns the name of the step."""
        current = phase(STATE)
        if current != self.phase:
            self.phase = current
            self.counts.clear()
        self.counts[effect] += 1
        return f"{self.subcommand}/{current}/{effect}/{min(self.counts[effect], MAX_REPETITIONS)}"


def kill_container():
    """Kills the children of the container's process 1. It then exits, and the kernel kills the rest."""
    assert read("/proc/1/cmdline").endswith(f"\0boot\0{MEMBER}\0"), "this is not the member's container"
    for pid in filter(str.isdigit, os.listdir("/proc")):
        if "\nPPid:\t1\n" in read(f"/proc/{pid}/status"):
            os.kill(int(pid), signal.SIGKILL)


def main(binary, *arguments):
    pid, listener = start(["setpriv", "--pdeathsig", "KILL", binary, *arguments])
    interrupter = Interrupter(binary, arguments[1], pid)
    exited = os.pidfd_open(pid)
    while exited not in select.select([listener, exited], [], [])[0]:
        try:
            interrupter.handle(Call(listener))
        except (FileNotFoundError, ProcessLookupError):
            pass  # The thread has exited, or a signal has interrupted its call.

    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    sys.exit(code if code >= 0 else 128 - code)


main(*sys.argv[1:])
