"""All that `tests/run moves` leaves out or tolerates. The summary counts each reason."""
import re

from .client import (AUTOCOMMIT, METADATA_CHANGED, MORE_RESULTS, STATE_CHANGED, TRANSACTION_CHARACTERISTICS,
                     TRANSACTION_STATE)

# `mysqltest`: these includes are ignored. They skip a test that can run here, or set a GTID mode that is already off.
IGNORED_INCLUDES = r"include/(no_valgrind_without_big|not_as_root|rpl/set_gtid_mode_(on|off))\.inc"

# `mysqltest`: a file is left out if its lowercase text, or that of a file that it includes, matches.
LEFT_OUT = {
    "restarts the server": r"^[ \t-]*(shutdown|send_shutdown|restart\b)|mysqld\.1\.expect",
    "runs other programs": r"^[ \t-]*(exec|execw|exec_in_background|system|perl)\b",
    "needs a debug build, a plugin or hours": r"have_debug|debug_sync|big_test|have_\w*(plugin|component)"
                                              r"|have_hypergraph|^\s*install (plugin|component)",
    "needs replication": r"include/rpl/(init|connect)|^\s*(change replication|start replica)",
    "persists settings": r"set\s+(@@)?persist",
    "keeps CONNECTION_ID() for later": r"let\s.*connection_id\(\)",
}

# `mysqltest`: a difference is tolerated if "FILE: STATEMENT\n- DIRECT LINES\n+ ROUTED LINES" matches, ignoring case.
DIFFERENCES = [
    ("reads status counters",
     r"show\s+(session\s+|local\s+|global\s+)?status|(session|global)_status|\n[-+] handler_\w+\t"),
    ("reads the connection's id", r"connection_id\(\)|pseudo_thread_id|\Abug17666696: SELECT \(@id\d=@id\d\)"),
    ("reads the session_track_* variables", r"session_track_"),
    ("lists the server's connections", r"processlist|performance_schema\.threads"),
    ("reads the server's statistics on statements", r"performance_schema\.events_"),
    ("reads InnoDB's estimate of an index's size", r"\Ainformation_schema_part: SHOW INDEXES IN t1"),
    ("reads a MEMORY table's estimate of rows, which differs between connections",
     r"\Aheap: .*explain [^\n]*\n- ([^\n]*\tconst\t)10(\t[^\n]*)\n\+ (?:\1)9\2\Z"),
    ("has a limit on queries, which the router's count towards", r"\Auser_limits: .*'max_questions' resource"),
    ("waits for route.wait, because offline_mode refuses its login", r"\Aoffline_mode_kill: .*\+ hung"),
    ("gets a lowered global max_allowed_packet", r"\Apacket: .*SELECT length\(\"a{1000}.*CR_SERVER_LOST"),
    ("repeats the warnings about a stored program's text",
     r"\Asp-ucs2: [^\n]*\n\+ Warnings:(\n\+ Warning\t4079\t[^\n]*)+\Z"),
]


def without_reports(packet):
    if not packet.get("status", 0) & STATE_CHANGED:
        return packet
    plain = {key: value for key, value in packet.items() if key != "tracked" and value != b""}
    return plain | {"status": packet["status"] & ~STATE_CHANGED}


def without_reports_of(packet, *kinds):
    tracked = [change for change in packet.get("tracked", []) if change[0] not in kinds]
    return packet | {"tracked": tracked} if tracked else without_reports(packet)


def texts_of_last_step(steps):
    """Returns the SQL that the last step may run. A failed attempt to prepare leaves the slot's previous statement."""
    if not steps[-1].startswith("!execute"):
        return steps[-1:]
    prepare = f"!prepare,,{steps[-1].split(',,')[1]},,"
    return [step.removeprefix(prepare) for step in steps if step.startswith(prepare)]


# `random`: two replies agree if they are equal after these functions. Each takes a packet and the steps up to its own.
def track_variables(packet, steps):
    """reads the session_track_* variables"""
    hidden = "row" in packet and (b"session_track_" in packet["row"] or "SELECT @@session_track_" in steps[-1])
    return {"row": None} if hidden else packet


def unrequested_state(packet, steps):
    """mysqld reports a transaction's state although the client does not track it"""
    if any("session_track_transaction_info =" in step for step in steps):
        return packet
    return without_reports_of(packet, TRANSACTION_STATE)


def earlier_state(packet, steps):
    """a client that begins to track an open or configured transaction also learns of its earlier statements"""
    tracks = "session_track_transaction_info ="
    history = " ".join(steps)
    begins = "BEGIN|START|autocommit|p_begin|p_manual"
    configures = "SET TRANSACTION|@@transaction_|[pfv]_next"
    # The characteristics are reported once, and withdrawn when that transaction ends.
    is_withdrawal = (TRANSACTION_CHARACTERISTICS, b"\0") in packet.get("tracked", [])
    if (tracks in steps[-1] or is_withdrawal) and re.search(f"({begins}|{configures}).*{tracks}", history):
        packet = without_reports_of(packet, TRANSACTION_CHARACTERISTICS)
    if re.search(f"({begins}).*{tracks}", history):
        packet = without_reports_of(packet, TRANSACTION_STATE)
    return packet


def early_reports(packet, steps):
    """in a batch that changes the tracked variables, the earlier statements report all variables"""
    changes_later = re.search(r"; .*session_track_system_variables =", steps[-1])
    return without_reports(packet) if changes_later and packet.get("status", 0) & MORE_RESULTS else packet


def changed_table(packet, steps):
    """a statement that is prepared anew does not flag a table's new definition"""
    changed = steps[-1].startswith("!execute") and any(re.search(r"(ALTER|CREATE).* TABLE", step) for step in steps)
    return packet | {"status": packet["status"] & ~METADATA_CHANGED} if changed and "status" in packet else packet


def inherited_row_count(packet, steps):
    """a procedure that only sets its parameters or gets diagnostics returns the previous statement's ROW_COUNT()"""
    is_call = any(re.match(r"CALL (\w+\.)?p_(out|diagnostics)\b", text) for text in texts_of_last_step(steps))
    return packet | {"affected": 0} if "affected" in packet and is_call else packet


def without_precision(packet):
    """Returns a packet without the type and the value of a quotient."""
    if b"/ 3" in packet.get("column", b""):
        return {"column": packet["column"]}
    if packet.get("row"):
        return {"row": re.sub(rb"(?s).0\.3+", b"", packet["row"])}
    return packet


def derived_column_type(packet, steps):
    """a procedure that is prepared anew derives the types of its variables and quotients again"""
    def calls(steps):
        return {name for text in texts_of_last_step(steps) for name in re.findall(r"\bp_(?:read|out)\b", text)}

    earlier = [calls(steps[:end]) for end in range(1, len(steps)) if not steps[end - 1].startswith("!prepare")]
    if not calls(steps) & set().union(*earlier):
        return packet
    if re.search(rb"\.@\w|\.p_out\.y", packet.get("column", b"")):
        return {"column": packet["column"]}
    return without_precision(packet)


def untracked_setting(packet, steps):
    """a statement that is prepared anew gets a setting that a stored program has changed with the tracker off"""
    has_changed = re.search(r"!prepare.*_untrack", " ".join(steps[:-1]), re.DOTALL)
    return without_precision(packet) if has_changed and steps[-1].startswith("!execute") else packet


def reset_schema_charset(packet, steps):
    """a reset leaves the server's character set in character_set_database, and a move the schema's"""
    if "row" not in packet or "!reset_connection" not in steps:
        return packet
    if "@@character_set_database" in steps[-1]:
        return {"row": None}
    return {"row": None} if re.search(rb"(character_set|collation)_database", packet["row"] or b"") else packet


def reset_autocommit_flag(packet, steps):
    """a reset sets the autocommit flag although the default is off, and a move corrects it"""
    if "status" in packet and "!global,,autocommit = 0" in steps and "!reset_connection" in steps:
        return packet | {"status": packet["status"] & ~AUTOCOMMIT}
    return packet


MASKS = [track_variables, unrequested_state, earlier_state, early_reports, changed_table, inherited_row_count,
         derived_column_type, untracked_setting, reset_schema_charset, reset_autocommit_flag]


def lost_report(direct, routed, flushed):
    """a tracker report that mysqld had not sent yet is lost"""
    # `flushed` returns the direct reply after a ping has collected such reports. What remains is the step's own.
    if [*map(without_reports, direct)] != [*map(without_reports, routed)]:
        return False
    reports = ([set(packet.get("tracked", [])) for packet in reply] for reply in (flushed(), routed, direct))
    return all(own <= received <= every for own, received, every in zip(*reports))


# `random`: these functions take a session and return its steps without what MySQL gives no way to see.
def name_hidden_variable(session):
    """`:=` in a stored program, without the grant, on a variable that the client has not named"""
    named = False
    for step in session.steps if session.user == "plain" else []:
        if re.search(r"_hidden|fires VALUES \(6", step) and not named:
            return ["SET @hidden = 0", *(step for step in session.steps if step != "!reset_connection")]
        named = step == "SET @hidden = 0" or named and step != "!reset_connection"
    return session.steps


def keep_parameter_type(session):
    """a string parameter after mysqld has derived an integer type from an earlier execution"""
    steps, texts, derived, long_data = [], {}, set(), set()
    for step in session.steps:
        method, slot, value, *_ = *step.split(",,"), "", ""
        if method == "!prepare":
            texts[slot] = texts.get(slot, "") + value  # A failed attempt leaves the previous statement in the slot.
        elif method == "!long_data":
            long_data.add(slot)
        elif method == "!reset_statement":
            long_data.discard(slot)
        elif method == "!execute" and "?" in texts.get(slot, ""):
            if not value.isdigit() and slot in derived:
                step = step.replace(value, "3")
            # With long data, an integer is refused before it has an effect.
            elif value.isdigit() and slot not in long_data:
                derived.add(slot)
            elif not value.isdigit():
                long_data.discard(slot)
        steps.append(step)
    return steps


def keep_variable_type(session):
    """a prepared statement that reads a user variable whose type may have changed since"""
    steps, reading, stale = [], set(), set()
    for step in session.steps:
        method, slot, value, *_ = *step.split(",,"), "", ""
        if method == "!prepare" and re.search(r"(SELECT |\(|= )@(?!@)", value):
            reading.add(slot)
        elif re.search(r"(?<!@)@(?!@).*=|INTO @|p_out", step):
            stale |= reading
        if method != "!execute" or slot not in stale:
            steps.append(step)
    return steps


def keep_cursor(session):
    """no cursor for a statement that has had one, which mysqld cannot answer if its first execution had one"""
    steps, with_cursor = [], set()
    for step in session.steps:
        method, slot, *_ = *step.split(",,"), ""
        if method == "!execute" and step.endswith(",,cursor"):
            with_cursor.add(slot)
        elif method == "!execute" and slot in with_cursor:
            step += ",,cursor"
        steps.append(step)
    return steps


def skip_refused_type(session):
    """an integer without its type, after mysqld has refused that type because the parameter had long data"""
    steps, long_data, refused = [], set(), set()
    for step in session.steps:
        method, slot, value, *_ = *step.split(",,"), "", ""
        if method == "!long_data" and any("?" in text for text in texts_of_last_step([*steps, f"!execute,,{slot}"])):
            long_data.add(slot)
        elif method == "!reset_statement":
            long_data.discard(slot)
        elif method == "!execute" and not value.isdigit():
            long_data.discard(slot)
            refused.discard(slot)
        elif method == "!execute" and slot in refused:
            continue
        elif method == "!execute" and slot in long_data:
            refused.add(slot)
        steps.append(step)
    return steps


def select_after_reset(session):
    """FOUND_ROWS() from before a reset, which mysqld keeps and the router clears"""
    steps = []
    for index, step in enumerate(session.steps):
        steps.append(step)
        later = session.steps[index + 1:]
        is_read = re.search(r"found_rows\W*\(", " ".join(later), re.IGNORECASE)
        if step == "!reset_connection" and is_read and later[0] != "SELECT 1":
            steps.append("SELECT 1")
    return steps


AVOIDED = [name_hidden_variable, keep_parameter_type, keep_variable_type, keep_cursor, skip_refused_type,
           select_after_reset]
