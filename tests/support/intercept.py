"""Runs a command, lists its side effects, and optionally interrupts it at one of them.

    intercept.py TRACE_FILE none|fail|kill STEP COMMAND...

A seccomp filter stops the command at its system calls, so the binary needs no instrumentation. Each line of the trace
is a step, such as `sql STOP REPLICA #1`. The number counts equal side effects. A step has the same text in every run.
"""

import collections
import ctypes
import errno
import fcntl
import os
import re
import select
import signal
import socket
import struct
import sys
import threading

# System calls that change a path: the verb, and the position of each path among the arguments.
PATH_CALLS = {
    "rename": ("rename", 0, 1), "renameat": ("rename", 1, 3), "renameat2": ("rename", 1, 3),
    "unlink": ("remove", 0), "unlinkat": ("remove", 1), "rmdir": ("remove", 0),
    "mkdir": ("mkdir", 0), "mkdirat": ("mkdir", 1), "open": ("create", 0), "openat": ("create", 1),
    "link": ("link", 1), "linkat": ("link", 3), "symlink": ("link", 1), "symlinkat": ("link", 2),
    "chmod": ("chmod", 0), "fchmodat": ("chmod", 1), "chown": ("chown", 0), "fchownat": ("chown", 1),
    "execve": ("run", 0),
}
WRITE_CALLS = ["write", "pwrite64", "writev", "sendto", "sendmsg", "ftruncate", "fchmod", "fchown"]
SIGNAL_CALLS = ["kill", "pidfd_send_signal"]

# Every other statement or request counts as a side effect.
SQL_READS = re.compile(r"\(?(SELECT|SHOW|WITH|DO|XA RECOVER)\b|SET (?!PASSWORD|DEFAULT ROLE|.*\b(GLOBAL|PERSIST))", re.I)
ZOOKEEPER_READS = {-11, 0, 3, 4, 6, 8, 9, 11, 12, 17, 18, 22, 100, 101, 103, 104, 105, 106, 107}
ZOOKEEPER_WRITES = {1: "create", 2: "delete", 5: "set", 7: "acl", 14: "multi", 15: "create"}

# From linux/seccomp.h.
ALLOW, NOTIFY, RECEIVE, SEND, CONTINUE = 0x7FFF0000, 0x7FC00000, 0xC0502100, 0xC0182101, 1
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
NAMES = {seccomp.seccomp_syscall_resolve_name(it.encode()): it for it in [*PATH_CALLS, *WRITE_CALLS, *SIGNAL_CALLS]}


def start(command):
    """Returns the command's pid, and the descriptor that reports its system calls."""
    ours, theirs = socket.socketpair()
    pid = os.fork()
    if pid == 0:
        # The filter applies only to this thread, so another can send its descriptor without being stopped.
        context, loaded = ctypes.c_void_p(seccomp.seccomp_init(ALLOW)), threading.Event()
        send = lambda: loaded.wait() and socket.send_fds(theirs, [b"."], [seccomp.seccomp_notify_fd(context)])
        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        for number in NAMES:
            assert number < 0 or seccomp.seccomp_rule_add(context, NOTIFY, number, 0) == 0
        assert seccomp.seccomp_load(context) == 0, "the kernel has no seccomp notifications"
        loaded.set()
        sender.join()
        os.execvp(command[0], command)
    theirs.close()
    return pid, socket.recv_fds(ours, 1, 1)[1][0]


class Call:
    """A system call that is waiting for our answer."""

    def __init__(self, listener):
        raw = bytearray(80)
        fcntl.ioctl(listener, RECEIVE, raw)
        self.id, self.thread, _, number, _, _, *self.args = struct.unpack("QIIiIQ6Q", raw)
        self.listener, self.name, self.process = listener, NAMES[number], f"/proc/{self.thread}"
        self.statement_address = None
        # The files that the call names. `effect` sets them.
        self.paths = []

    def answer(self, error=0):
        fcntl.ioctl(self.listener, SEND, struct.pack("QqiI", self.id, 0, -error, 0 if error else CONTINUE))

    def fail(self):
        if self.statement_address is None:
            return self.answer(errno.EIO)
        # The server rejects the damaged statement, and the connection stays usable for a rollback.
        with open(f"{self.process}/mem", "wb", 0) as memory:
            os.pwrite(memory.fileno(), b"!", self.statement_address)
        self.answer()

    def read(self, address, length):
        with open(f"{self.process}/mem", "rb", 0) as memory:
            return os.pread(memory.fileno(), length, address)

    def effect(self):
        """Describes what the call would change, if anything."""
        if self.name in SIGNAL_CALLS:
            return self.args[1] and f"signal {signal.Signals(self.args[1]).name}"
        if self.name in PATH_CALLS:
            return self.path_effect(*PATH_CALLS[self.name])
        target = os.readlink(f"{self.process}/fd/{self.args[0]}")
        self.paths = [target]
        if target.startswith("socket:"):
            return next(filter(None, (self.request(*buffer) for buffer in self.buffers())), None)
        if target.startswith("pipe:") and self.args[0] > 2 and self.name == "write":
            # Two points in the load of a dump: at the accounts, and at the rows.
            table = re.search(rb"DROP TABLE IF EXISTS `(user|t)`", self.read(*self.args[1:3]))
            return table and f"load {table[1].decode()}"
        return self.args[0] > 2 and re.match("/(?!dev/|proc/|memfd:)", target) and f"write {file_name(target)}"

    def path_effect(self, verb, *positions):
        flags = self.args[positions[0] + 1]
        if verb == "create" and not flags & (os.O_CREAT | os.O_TRUNC):
            return None
        paths = [os.fsdecode(self.read(self.args[at], 4096).partition(b"\0")[0]) for at in positions]
        self.paths = paths
        directory = ctypes.c_int(self.args[positions[0] - 1]).value if "at" in self.name else -1
        exists = os.path.lexists(os.path.join(self.process, "cwd" if directory < 0 else f"fd/{directory}", paths[0]))
        changes = {"remove": exists, "run": exists, "mkdir": not exists, "create": not exists or flags & os.O_TRUNC}
        return changes.get(verb, True) and " ".join([verb, *map(file_name, paths)])

    def buffers(self):
        address, count = self.args[1:3]
        if self.name == "sendmsg":
            address, count = struct.unpack("QQ", self.read(address + 16, 16))
        elif self.name != "writev":
            return [(address, count)]
        return struct.iter_unpack("QQ", self.read(address, 16 * count))

    def request(self, address, length):
        data = self.read(address, length)
        # COM_QUERY, with or without an empty list of attributes.
        query = re.match(rb"...\x00\x03(?:\x00\x01)?(.+)", data, re.S)
        if query and int.from_bytes(data[:3], "little") == length - 4:
            self.statement_address = address + query.start(1)
            sql = " ".join(query[1].decode(errors="replace").split())
            # Passwords, addresses, paths and ids differ between runs.
            sql = re.sub(r"'((?:[^'\\]|\\.)*)'", lambda it: it[0] if re.fullmatch(r"[\w%]{,15}", it[1]) else "?", sql)
            sql = re.sub(r"(KILL |server_id=(?=\d{10}))\d+", r"\1N", sql)
            return not SQL_READS.match(sql) and f"sql {sql}"
        if length >= 12 and int.from_bytes(data[:4], "big") == length - 4:
            request_id, code = struct.unpack(">ii", data[4:12])
            if request_id > 0 and code not in ZOOKEEPER_READS:
                path = re.search(rb"\0\0\0.(/[\w./-]*)", data[12:], re.S)
                # A transaction that creates a node and expects another version of it only tests a permission.
                if path and code == 14 and data[15] in (1, 15) and data.count(path[0]) == 2:
                    return None
                # So do a change of an ACL with version -2, and the deletion of lock -1.
                if (code == 7 and data.endswith(b"\xff\xff\xff\xfe")) or (code == 14 and b"/lock--" in data):
                    return None
                node = re.sub(r"(?<!db)\d+", "N", path[1].decode() if path else "")
                return f"zookeeper {ZOOKEEPER_WRITES.get(code, code)} {node}"
        return None


def file_name(path):
    return re.sub(r"\d{4}-\d\d-\d\d-\w+|[\da-f]{8,}|\d{3,}", "N", os.path.basename(path))


def main(trace_file, fault, target, *command):
    pid, listener = start(command)
    if os.geteuid() == 0:
        os.nice(-10)  # The command waits for us at every write.
    exited, counts, failing = os.pidfd_open(pid), collections.Counter(), None
    with open(trace_file, "w", buffering=1) as trace:
        while exited not in select.select([listener, exited], [], [])[0]:
            try:
                call = Call(listener)
                # A program that the command runs is one step, whatever it does.
                effect = os.path.samefile(f"{call.process}/exe", command[0]) and call.effect()
                if effect:
                    counts[effect] += 1
                    step = f"{effect} #{counts[effect]}"
                    print(step, file=trace)
                    if step == target and fault == "kill":
                        call.answer()
                        await_return(call)
                        os.kill(pid, signal.SIGKILL)
                        break
                    # Retries fail too, or they would hide the error handling.
                    if step == target or effect == failing:
                        failing = effect
                        call.fail()
                        continue
                call.answer()
            except (FileNotFoundError, ProcessLookupError):
                pass  # The thread has exited, or a signal has interrupted its call.
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    sys.exit(code if code >= 0 else 128 - code)


def await_return(call):
    """Gives the call time to complete. No later one is answered, so the command has no further effect."""
    try:
        while select.select([call.listener], [], [], 0.3)[0] and Call(call.listener).thread != call.thread:
            pass
    except FileNotFoundError:
        pass


if __name__ == "__main__":
    main(*sys.argv[1:])
