"""Runs random sequences of commands directly and through the router, and compares every field of the replies."""
import collections
import contextlib
import difflib
import itertools
import random
import re
import struct

from routed import HUNG, MYSQL, ROUTER, counters, mysqld, router, zookeeper
from . import client, statements
from .client import Client
from .exceptions import AVOIDED, MASKS, lost_report

SETTINGS = ["--skip-log-bin", "--innodb-doublewrite=OFF", "--innodb-use-native-aio=OFF", "--lock-wait-timeout=5"]
FLAGS = "SESSION_TRACK", "DEPRECATE_EOF", "QUERY_ATTRIBUTES", "FOUND_ROWS", "IGNORE_SPACE", "INTERACTIVE"
# Shrinking is slow, so each worker does it only for its first distinct wrong answers.
MOST_SHRUNK = 20
# Seconds after which a direct reply counts as incomplete.
INCOMPLETE = 15

Session = collections.namedtuple("Session", "user flags collation steps")

# Sequences that have found a fault, and that few seeds generate. They have seeds of their own, counting down from 0.
REGRESSIONS = [
    ["!prepare,,1,,CALL p_names()", "SELECT * FROM v_untrack", "USE b", "!execute,,1,,1"],
    ["!prepare,,1,,SELECT * FROM prices", "DROP TABLE prices", "!fetch,,1"],
    ["!prepare,,1,,SELECT * FROM t", "SET sql_buffer_result = 1", "!execute,,1,,1"],
]


def expand(rng, lines):
    """Chooses one of the lines, and then among its alternatives."""
    def choose(match):
        part = statements.PARTS.get(match[1])
        return expand(rng, part) if part else rng.choice(match[1].split("|"))

    lines = lines.replace("\n" + " " * 12, "").split("\n")
    line = rng.choice([line.removeprefix(" " * 8) for line in lines if line])
    while "{" in line:
        line = re.sub(r"\{([^{}]*)\}", choose, line)
    return line


def generate(seed):
    if -seed in range(len(REGRESSIONS)):
        return Session("granted", [], 255, REGRESSIONS[-seed] + statements.PROBES)

    rng = random.Random(seed)
    weights = [3 if name in ("stored programs", "prepared statements") else 1 for name in statements.TOPICS]
    topics = rng.choices(list(statements.TOPICS), weights, k=rng.randint(1, 3))
    prepares = "prepared statements" in topics
    steps = [expand(rng, "!prepare,,1,,{PREPARED}")] if prepares else []
    for _ in range(rng.randint(2, 9)):
        step = expand(rng, statements.TOPICS[rng.choice(topics)] if rng.random() < 0.85 else statements.ANY_TOPIC)
        step = step.replace("\\n ", "\n ")
        if steps and "!" not in (step[0], steps[-1][0]) and rng.random() < 0.15:
            step = f"{steps.pop()}; {step}"
        steps.append(step)
    steps += ["!execute,,1,,1"] * prepares
    flags = [flag for flag, chance in zip(FLAGS, (0.5, 0.5, 0.3, 0.1, 0.1, 0.1)) if rng.random() < chance]
    user = rng.choice(["plain", "plain", "granted", "granted", "admin"])
    return Session(user, flags, rng.choice([255, 255, 255, 45, 8]), steps + statements.PROBES)


def is_observable(session):
    return all(avoid(session) == session.steps for avoid in AVOIDED)


class Server:
    def __init__(self):
        self.admin, self.globals, self.altered = Client(MYSQL), set(), False
        self.admin.sql("SET GLOBAL log_bin_trust_function_creators = ON;" + statements.ACCOUNTS)
        for schema in "ab":
            self.admin.sql(";".join([f"USE {schema}", statements.TABLES, *statements.PROGRAMS]))

    def play(self, session, port, timeout=HUNG):
        """Returns the replies to the login and each step that ran, the tables' contents, and whether it was closed."""
        for schema in "ab":
            self.admin.sql(";".join([f"USE {schema}", *[statements.TABLES] * self.altered, statements.ROWS]))
        self.altered = any(re.search(r"(ALTER|DROP|CREATE|\*/) TABLE", step) for step in session.steps)
        flags = sum(getattr(client, flag) for flag in session.flags)
        connection = Client(port, session.user, "a", flags, session.collation)
        connection.socket.settimeout(timeout)
        replies, closed = [connection.login], False
        for step in session.steps:
            try:
                reply = self.step(connection, step)
            except (OSError, IndexError, struct.error) as error:
                replies.append([{"broken": repr(error)}])
                break
            if closed := bool(reply) and reply[0].get("error") == 1053:
                break
            replies.append([{key: re.sub(r"\(\d+\)", "(N)", value) if key == "message" else value
                             for key, value in packet.items()} for packet in reply])
        else:
            # A last command without a reply must not race with the end of the session.
            with contextlib.suppress(OSError):
                connection.ping()
        connection.close()
        self.admin.end_other_sessions()
        while self.globals:
            self.admin.sql(f"SET GLOBAL {self.globals.pop()} = DEFAULT")
        tables = [{"table": f"{schema}.{table}", "rows": self.rows(f"{schema}.{table}")}
                  for schema in "ab" for table in ("t", "prices", "other", "fires")]
        return [*replies, tables], closed

    def rows(self, table):
        return [packet["row"] for packet in self.admin.query(f"TABLE {table}") if "row" in packet]

    def step(self, connection, step):
        method, *arguments = step[1:].split(",,") if step[0] == "!" else ("query", step)
        if method != "global":
            return getattr(connection, method)(*arguments)
        self.globals.add(arguments[0].split()[0])
        return self.admin.sql(f"SET GLOBAL {arguments[0]}")

    def compare(self, session):
        """Returns the number of steps that agree, the first difference or None, and the masks that were needed."""
        direct, known = self.play(session, MYSQL, INCOMPLETE)[0], set()
        # mysqld can send an incomplete reply, for example when it executes a statement with and without a cursor.
        if any("broken" in packet for packet in direct[-2]):
            known.add("compared up to an incomplete direct reply")
            session = session._replace(steps=session.steps[:len(direct) - 3])
            direct = self.play(session, MYSQL)[0]
        routed, closed = self.play(session, ROUTER)
        # The statement that was refused must have had no effect.
        if closed:
            session = session._replace(steps=session.steps[:len(routed) - 2])
            direct = self.play(session, MYSQL)[0]
        for index, (one, other) in enumerate(zip(direct, routed)):
            steps = ["", *session.steps[:index]]
            for mask in MASKS:
                before = sum(a != b for a, b in itertools.zip_longest(one, other))
                one, other = ([mask(packet, steps) for packet in reply] for reply in (one, other))
                if sum(a != b for a, b in itertools.zip_longest(one, other)) < before:
                    known.add(f"known difference: {mask.__doc__}")
            if one == other:
                continue
            if lost_report(one, other, lambda: self.after_ping(session, steps)):
                known.add(f"known difference: {lost_report.__doc__}")
            # A reply that changes between direct runs proves nothing.
            elif self.play(session, MYSQL)[0][index] != direct[index]:
                known.add("skipped a reply that differs between direct runs")
            else:
                lines = difflib.unified_diff(*([str(packet)[:300] for packet in reply] for reply in (one, other)), n=0)
                lines = [line for line in lines if not re.match(r"---|\+\+\+|@@", line)][:8]
                return index - 1, lines or ["(in a long value)"], known
        return len(session.steps), None, known

    def after_ping(self, session, steps):
        """Returns the masked direct reply to the last step, if a ping comes just before it."""
        reply = self.play(session._replace(steps=[*steps[1:-1], "!ping", steps[-1]]), MYSQL)[0][-2]
        for mask in MASKS:
            reply = [mask(packet, steps) for packet in reply]
        return reply

    def shrink(self, session, agreed, difference):
        """Removes steps, parts of batches and capabilities for as long as a difference remains."""
        session = session._replace(steps=session.steps[:agreed + 1])
        while True:
            previous = session
            for index in reversed(range(len(session.steps))):
                parts = session.steps[index].split("; ")
                shorter = [["; ".join(parts[:i] + parts[i + 1:])] for i in range(len(parts)) if len(parts) > 1]
                # A placeholder keeps the moves where they were.
                for replacement in [], *[["DO 0"]] * (parts != ["DO 0"]), *shorter:
                    smaller = session._replace(steps=session.steps[:index] + replacement + session.steps[index + 1:])
                    if is_observable(smaller) and (found := self.compare(smaller)[1]):
                        session, difference = smaller, found
                        break
            if session == previous:
                break
        for change in {"flags": []}, {"collation": 255}, {"user": "granted"}:
            if found := self.compare(session._replace(**change))[1]:
                session, difference = session._replace(**change), found
        return session, difference


def work_on(jobs, work, logs):
    if not (first := next(jobs, None)):
        return
    with mysqld(work, logs, SETTINGS, password=""), zookeeper(work, logs), router(work, logs, every=first[1]):
        server, seen = Server(), set()
        for seed, every in itertools.chain([first], jobs):
            session, avoided = generate(seed), set()
            for avoid in AVOIDED:
                if (steps := avoid(session)) != session.steps:
                    session = session._replace(steps=steps)
                    avoided.add(f"avoided: {avoid.__doc__}")
            before = counters()
            agreed, difference, known = server.compare(session)
            result = {"name": f"--seed {seed} --sessions 1 --every {every}", "metrics": counters() - before,
                      "notes": known | avoided, "share": 1 if difference else agreed / len(session.steps),
                      "wrong": None}
            if difference and (difference[0] in seen or len(seen) == MOST_SHRUNK):
                result["wrong"] = f"not shrunk: {difference[0][:100]}"
            elif difference:
                seen.add(difference[0])
                session, difference = server.shrink(session, agreed, difference)
                login = f"account {session.user}, collation {session.collation}, flags {session.flags}"
                steps = [step if step.isascii() else ascii(step)[1:-1] for step in session.steps]
                result["wrong"] = "\n    ".join([login, *steps, *difference])
            yield result
