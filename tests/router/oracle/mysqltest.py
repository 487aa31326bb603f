"""Runs the files of MySQL's main test suite directly and through the router, and compares the outputs."""
import collections
import contextlib
import difflib
import functools
import json
import random
import re
import shutil
import subprocess
import time
import zlib

from routed import (HOME, HUNG, MYSQL, ROOT, ROUTER, SERVERS, client_program, counters, mysqld, router, run,
                      unpack, zookeeper)
from .client import Client
from .exceptions import DIFFERENCES, IGNORED_INCLUDES, LEFT_OUT

SUITE, RESULTS = HOME / "mysqltest/usr/lib/mysql-test", ROOT / "target/moves/mysqltest"
# Files on these topics run without their server options, and up to the first line that needs more than a plain server.
TOPICS = r"(user_var|variables|temp_table|sp|trigger|view|lock|user_lock|ps|xa|handler|get_diagnostics|signal)(\b|_)"
# Seconds for a direct run, and for one through the router. Files on the topics get five times as long.
DIRECT_LIMIT, ROUTER_LIMIT = 2, 12
# Background statistics would make query plans depend on timing.
SETTINGS = ["--log-bin-trust-function-creators", "--innodb-stats-auto-recalc=OFF", "--innodb-buffer-pool-size=64M",
            "--innodb-doublewrite=OFF", "--explain-format=TRADITIONAL", "--innodb-use-native-aio=OFF",
            "--gtid-mode=OFF", "--enforce-gtid-consistency=OFF"]
# The tests expect this procedure, and that every account may use the schema `test`.
SETUP = """DROP SCHEMA app; DROP SCHEMA gotest; CREATE SCHEMA mtr; \
CREATE PROCEDURE mtr.add_suppression(t TEXT) BEGIN END;
CREATE USER ''@'%'; GRANT ALL ON test.* TO ''@'%'; GRANT ALL ON `test\\_%`.* TO ''@'%';
DELETE FROM mysql.user WHERE user = ''; FLUSH PRIVILEGES"""
CLOSED = "The router closed this session"


def install():
    members = "bin/mysqltest", "t/*", "include/*", "common/*", "std_data/*.dat", "std_data/*.txt", "std_data/*.xml"
    unpack("mysqltest", ["mysql-testsuite"], [f"./usr/lib/mysql-test/{member}" for member in members])
    RESULTS.mkdir(parents=True, exist_ok=True)


def read(path):
    text = re.sub(rf"(?m)^.*{IGNORED_INCLUDES}.*".encode(), b"", path.read_bytes())
    # The host `localhost` would mean the Unix socket.
    connect = rb"(?im)^([ \t-]*connect\b[^,\n]*,) *(localhost|'localhost'|\"localhost\")? *,"
    return re.sub(connect, rb"\g<1>127.0.0.1,", text)


@functools.cache
def obstacle(path):
    """Returns the first reason why the file cannot run and its position, or None. Follows `source` commands."""
    if not path.is_file():
        return "includes a file of another suite", 0
    text = re.sub(r"(?m)^\s*#.*", lambda comment: " " * len(comment[0]), read(path).decode("latin1")).lower()
    found = [(reason, match.start()) for reason, pattern in LEFT_OUT.items()
             if (match := re.search(pattern, text, re.M))]
    for match in re.finditer(r"^[ \t-]*source +([^\s;]+)", text, re.M):
        included = path.parent / match[1] if (path.parent / match[1]).exists() else SUITE / match[1]
        if included != path and (inner := obstacle(included)):
            found.append((inner[0], match.start()))
    return min(found, key=lambda item: item[1], default=None)


def select(pattern, sample, seed, required):
    """Returns the tests as (name, text, required), and the number of files left out by reason."""
    tests, left_out = [], collections.Counter()
    configured = {re.sub(r"(-master|-client|-slave)?\.\w+$", "", path.name)
                  for path in SUITE.glob("t/*") if path.suffix != ".test"}
    for path in sorted(SUITE.glob("t/*.test"), key=lambda path: random.Random(f"{seed} {path.name}").random()):
        if not re.search(pattern, path.stem) or len(tests) == sample:
            continue
        text, on_topic = read(path), re.match(TOPICS, path.stem)
        reason, position = obstacle(path) or (None, None)
        if on_topic and reason and position > 3000:
            reason, text = None, text[:text.rfind(b"\n\n", 0, position) + 1]
        if reason := reason or (path.stem in configured and not on_topic and "needs server options"):
            left_out[f"left out: {reason}"] += 1
        else:
            tests.append((path.stem, text, required))
    return tests, left_out


class Server:
    """A mysqld that is cleaned with SQL after each test. It is replaced if that does not restore its state."""

    def __init__(self, work, logs):
        self.work, self.logs, self.stack = work, logs, contextlib.ExitStack()
        # The tests expect this layout.
        (work / "mysqld.1").mkdir()
        (work / "std_data").symlink_to(SUITE / "std_data")
        self.restart()

    def restart(self):
        self.close()
        self.stack.enter_context(mysqld(self.work / "mysqld.1", self.logs, SETTINGS, password=""))
        self.admin = Client(MYSQL)
        self.stack.callback(self.admin.close)
        self.admin.sql(SETUP)
        self.admin.sql((SUITE / "include/mtr_test_data_timezone.sql").read_text("latin1"))
        self.accounts, self.variables, self.initial = self.read_accounts(), self.read_variables(), self.fingerprint()

    def close(self):
        self.stack.close()

    def read_accounts(self):
        return set(self.admin.sql("SELECT CONCAT(QUOTE(user), '@', QUOTE(host)) FROM mysql.user"))

    def read_variables(self):
        return set(self.admin.sql("SHOW GLOBAL VARIABLES WHERE variable_name NOT LIKE 'gtid%ed'"))

    def fingerprint(self):
        tables = "user, db, tables_priv, columns_priv, procs_priv, global_grants, proxies_priv, func, plugin, " \
                 "component, servers, time_zone, server_cost, engine_cost"
        return self.read_variables(), self.admin.sql(f"""CHECKSUM TABLE {tables}; SHOW TABLES;
            SELECT name FROM information_schema.innodb_tablespaces ORDER BY 1;
            SELECT resource_group_name FROM information_schema.resource_groups""")

    def clean(self):
        shutil.rmtree(self.work / "tmp", ignore_errors=True)
        (self.work / "tmp").mkdir()
        with contextlib.suppress(RuntimeError, OSError):
            self.admin.end_other_sessions()
            for name, _ in self.read_variables() - self.variables:
                self.admin.sql(f"SET GLOBAL {name} = DEFAULT")
            for account, in self.read_accounts() - self.accounts:
                self.admin.sql(f"DROP USER {account}")
            for schema, in self.admin.sql("SHOW SCHEMAS"):
                if schema not in ("mysql", "mtr", "sys", "information_schema", "performance_schema"):
                    self.admin.sql(f"SET foreign_key_checks = 0; DROP SCHEMA `{schema}`")
            self.admin.sql("CREATE SCHEMA test; RESET BINARY LOGS AND GTIDS; FLUSH STATUS")
            if self.fingerprint() == self.initial:
                return
        self.restart()

    def is_busy(self):
        """Returns whether another session runs a statement within a few seconds."""
        for _ in range(300):
            if self.admin.sql("SELECT 1 FROM performance_schema.processlist WHERE id <> CONNECTION_ID()"
                              " AND command IN ('Query', 'Execute') AND state NOT LIKE '%lock'"):
                return True
            time.sleep(0.01)
        return False

    def run(self, name, text, port, required):
        """Returns the output, and how mysqltest ended: `ok`, `slow`, `hung` or its error message."""
        self.clean()
        if b"force_myisam_default" in text:
            self.admin.sql("SET GLOBAL default_storage_engine = MyISAM, GLOBAL default_tmp_storage_engine = MyISAM")
        limit = (DIRECT_LIMIT if port == MYSQL else ROUTER_LIMIT) * (5 if re.match(TOPICS, name) else 1)
        work, limit = self.work, 3 * HUNG if required else limit
        (work / "file.test").write_bytes(text)
        # Without a usable socket, no `connect` can bypass the router.
        command = [*client_program(SUITE / "bin/mysqltest"), "--protocol=tcp", "--socket=/dev/null", "-h127.0.0.1",
                   f"-P{port}", "-uroot", "-Dtest", "--ssl-mode=DISABLED", "--get-server-public-key",
                   f"--basedir={SUITE}/", f"--character-sets-dir={SERVERS}/mysql/usr/share/mysql/charsets",
                   "--max-connect-retries=1", f"--tmpdir={work}/tmp", f"--logdir={work}/tmp",
                   f"--test-file={work}/file.test"]
        env = {"MYSQLTEST_VARDIR": work, "MYSQL_TMP_DIR": work / "tmp", "MYSQL_TEST_DIR": SUITE,
               "MASTER_MYPORT": str(port), "MASTER_MYSOCK": "/dev/null"}
        with open(work / "out", "wb") as out, \
                subprocess.Popen(command, stdout=out, stderr=subprocess.PIPE, cwd=SUITE, env=env) as process:
            try:
                error = process.communicate(timeout=limit)[1].decode("latin1")
                end = error or f"exit status {process.returncode}" if process.returncode else "ok"
            except subprocess.TimeoutExpired:
                end = "slow" if not required and (port == MYSQL or self.is_busy()) else "hung"
            finally:
                process.kill()
        output = (work / "out").read_bytes().decode("latin1").replace(str(work), "VARDIR")
        return re.sub(r"(not )?ok\n\Z", "", output).replace(str(ROUTER), str(MYSQL)), end


def direct(server, name, text, required):
    """Returns the output of a direct run and the reason to leave the file out, if any. Caches both.

    A required file has no time limit short of a hang, and does not use the cache.
    """
    if required:
        output, end = server.run(name, text, MYSQL, required)
        return output, None if end == "ok" else f"fails directly: {name}: {end}"
    cache, key = RESULTS / f"{name}.json", zlib.crc32(text + repr((SETTINGS, SETUP, version())).encode())
    if not cache.exists() or json.loads(cache.read_text())[0] != key:
        output, end = server.run(name, text, MYSQL, required)
        reason = "slow" if end == "slow" else "fails directly" if end != "ok" else None
        if not reason and server.run(name, text, MYSQL, required)[0] != output:
            reason = "two direct runs differ"
        cache.write_text(json.dumps([key, output, reason, end]))
    return json.loads(cache.read_text())[1:3]


@functools.cache
def version():
    return run(SERVERS / "bin/mysqld", "--version")


def statement_before(lines, index):
    """Returns the last statement that mysqltest echoed before a line. Rows have tabs, and comments start with `#`."""
    end = next((i for i in range(index - 1, -1, -1) if lines[i].endswith((";", "|", "//", "$$"))), 0)
    start = end
    while start and not re.search(r"\t|^#|(;|\||//|\$\$)$", lines[start - 1]):
        start -= 1
    return "\n".join(lines[start:end + 1])


def differences(expected, output, end):
    """Yields each difference with its statement. A run that ended early is compared as far as it got."""
    old, new = expected.split("\n"), output.split("\n")
    closed = next((i for i, line in enumerate(new) if CLOSED in line), None)
    partial = end != "ok" or closed is not None
    if partial:
        new = new[:-1 if closed is None else closed]
    if new != (old[:len(new)] if partial else old):
        matcher = difflib.SequenceMatcher(None, old[:len(new) + 200] if partial else old, new)
        for kind, a, b, c, d in matcher.get_opcodes():
            if kind != "equal" and not (partial and kind == "delete" and d == len(new)):
                yield "\n".join([statement_before(old, a), *(f"- {line}" for line in old[a:b][:6]),
                                 *(f"+ {line}" for line in new[c:d][:6])])
    if end not in ("ok", "slow") and closed is None and CLOSED not in end:
        yield f"{statement_before(new, len(new))}\n+ {end.strip()}"


def compare(server, name, text, required, expected):
    before = counters()
    output, end = server.run(name, text, ROUTER, required)
    metrics, wrong, excused, known = counters() - before, [], [], set()
    (RESULTS / f"{name}.direct").write_bytes(expected.encode("latin1"))
    (RESULTS / f"{name}.router").write_bytes(f"{output}{end}\n".encode("latin1"))
    for difference in differences(expected, output, end):
        rules = (reason for reason, pattern in DIFFERENCES if re.search(pattern, f"{name}: {difference}", re.I | re.S))
        if reason := next(rules, None):
            known.add(f"known difference: {reason}")
            excused.append(f"# {reason}\n{difference}")
        else:
            wrong.append(difference[-1500:])
    (RESULTS / f"{name}.known").write_bytes("\n\n".join(excused).encode("latin1"))
    notes = [*known, *["compared up to the time limit"] * (end == "slow")]
    return {"name": name, "metrics": metrics, "notes": notes, "share": min(1, len(output) / max(1, len(expected))),
            "wrong": wrong and f"{len(wrong)} differences; see {RESULTS / name}.*\n" + "\n\n".join(wrong[:3])}


def work_on(tests, work, logs):
    with contextlib.closing(Server(work, logs)) as server, zookeeper(work, logs), router(work, logs):
        for name, text, required in tests:
            expected, reason = direct(server, name, text, required)
            result = None if reason else compare(server, name, text, required, expected)
            # Two direct runs can agree by chance. A third one starts from another server's history.
            if result and result["wrong"]:
                server.restart()
                output, end = server.run(name, text, MYSQL, required)
                if end == "ok" and output != expected:
                    reason = "two direct runs differ"
            yield {"name": name, "notes": [f"left out: {reason}"]} if reason else result
