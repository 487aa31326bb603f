"""A MySQL client that exposes every field of a reply. It logs in only to accounts without a password."""
import contextlib
import socket
import struct
import time

from routed import HUNG

FOUND_ROWS, IGNORE_SPACE, INTERACTIVE = 1 << 1, 1 << 8, 1 << 10
SESSION_TRACK, DEPRECATE_EOF, QUERY_ATTRIBUTES = 1 << 23, 1 << 24, 1 << 27
# Long passwords and flags, a schema, protocol 4.1, transactions, batches, multiple results and authentication plugins.
BASIC = 0x000FA20D
MORE_RESULTS, CURSOR_EXISTS, METADATA_CHANGED, STATE_CHANGED = 1 << 3, 1 << 6, 1 << 10, 1 << 14
AUTOCOMMIT = 1 << 1
OUT_PARAMETERS = 1 << 12
# A kind of tracker data.
TRANSACTION_CHARACTERISTICS = 4
TRANSACTION_STATE = 5


class Reader:
    def __init__(self, data):
        self.rest = data

    def take(self, count):
        taken, self.rest = self.rest[:count], self.rest[count:]
        return taken

    def int(self, size=None):
        """Reads an integer of a fixed size, or else a length-encoded one."""
        if size:
            return int.from_bytes(self.take(size), "little")
        first = self.int(1)
        return self.int({252: 2, 253: 3, 254: 8}[first]) if first in (252, 253, 254) else first

    def text(self):
        """Reads a length-encoded string. NULL becomes the text `NULL`."""
        if self.rest[:1] == b"\xfb":
            self.take(1)
            return b"NULL"
        return self.take(self.int())


class Client:
    """A reply is a list of dictionaries, one for each packet. Text is Latin-1, so that it can hold any bytes."""

    def __init__(self, port, user="root", schema="mysql", flags=0, collation=255):
        self.socket = socket.create_connection(("127.0.0.1", port), HUNG)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input, self.flags = self.socket.makefile("rb"), BASIC | flags
        self.statements = {}
        self.read()
        names = f"{user}\0\0{schema}\0caching_sha2_password\0"
        self.send(struct.pack("<IIB23x", self.flags, 1 << 24, collation) + names.encode(), 1)
        self.login = [self.status(self.read())]

    def close(self):
        self.send(b"\x01")
        self.input.close()
        self.socket.close()

    def send(self, payload, sequence=0):
        # The reason for a closed connection may still be there to read.
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(struct.pack("<I", len(payload) | sequence << 24) + payload)

    def read(self):
        header = self.input.read(4)
        if len(header) < 4:
            raise ConnectionResetError
        return self.input.read(int.from_bytes(header[:3], "little"))

    def status(self, packet):
        """Parses an OK, EOF or error packet."""
        data = Reader(packet[1:])
        if packet[0] == 255:
            return {"error": data.int(2), "message": data.rest.decode("latin1")}
        if packet[0] == 254 and not self.flags & DEPRECATE_EOF:
            return {"warnings": data.int(2), "status": data.int(2)}
        ok = {"affected": data.int(), "insert_id": data.int(), "status": data.int(2), "warnings": data.int(2)}
        ok |= {"info": data.text()} if data.rest else {}
        changes = Reader(data.text())
        while changes.rest:
            kind, value = changes.int(1), changes.text()
            # This value counts the statements of the whole server.
            ok.setdefault("tracked", []).append((kind, b"statement_id" if b"\x0cstatement_id" in value else value))
        return ok | ({"rest": data.rest} if data.rest else {})

    def columns(self, count):
        for _ in range(count):
            data = Reader(self.read())
            name = b".".join([data.text() for _ in range(6)][1:])
            yield {"column": name} | dict(zip(("collation", "length", "type", "flags", "decimals"),
                                              struct.unpack("<xHIBHB2x", data.rest)))
        if count and not self.flags & DEPRECATE_EOF:
            yield self.status(self.read())

    def rows(self):
        while (packet := self.read())[0] < 254:
            yield {"row": packet}
        yield self.status(packet)

    def command(self, payload):
        self.send(payload)
        reply = []
        while not reply or reply[-1].get("status", 0) & MORE_RESULTS:
            packet = self.read()
            if packet[0] in (0, 254, 255):
                reply.append(self.status(packet))
                continue
            reply += self.columns(Reader(packet).int())
            status = reply[-1].get("status", 0)
            if not status & CURSOR_EXISTS:
                reply += self.rows()
            # The result of the CALL follows its OUT parameters, but only their first EOF packet says so.
            if status & OUT_PARAMETERS and "error" not in reply[-1]:
                reply.append(self.status(self.read()))
        return reply

    def query(self, text):
        return self.command(b"\x03" + (b"\0\1" if self.flags & QUERY_ATTRIBUTES else b"") + text.encode("latin1"))

    def sql(self, text):
        """Returns the rows as tuples of strings. Raises an exception for an error."""
        reply, rows = self.query(text), []
        if "error" in reply[-1]:
            raise RuntimeError(f"{reply[-1]} in {text[:200]}")
        for data in (Reader(packet["row"]) for packet in reply if "row" in packet):
            rows.append(())
            while data.rest:
                rows[-1] += (data.text().decode("latin1"),)
        return rows

    def ping(self):
        return self.command(b"\x0e")

    def init_db(self, schema):
        return self.command(b"\x02" + schema.encode())

    def reset_connection(self):
        self.statements.clear()
        return self.command(b"\x1f")

    def set_option(self, option):
        return self.command(struct.pack("<BH", 0x1B, int(option)))

    # Prepared statements are named by slots. A command for an empty slot is not sent.
    def prepare(self, slot, text):
        self.send(b"\x16" + text.encode("latin1"))
        if (packet := self.read())[0]:
            return [self.status(packet)]
        number, columns, parameters, warnings = struct.unpack("<xIHHxH", packet[:12])
        self.statements[slot] = {"id": struct.pack("<I", number), "parameters": parameters, "type": None}
        return [{"warnings": warnings}, *self.columns(parameters), *self.columns(columns)]

    def execute(self, slot, value, cursor=""):
        """Binds the value to all parameters. Sends their types only when they change."""
        if not (statement := self.statements.get(slot)):
            return []
        count, named = statement["parameters"], bool(self.flags & QUERY_ATTRIBUTES)
        payload = b"\x17" + statement["id"] + struct.pack("<BI", bool(cursor), 1)
        if count:
            kind = 8 if value.isdigit() else 253
            data = struct.pack("<q", int(value)) if value.isdigit() else bytes([len(value)]) + value.encode()
            nulls, data = ((1 << count) - 1, b"") if value == "NULL" else (0, data)
            types = b"\0" if kind == statement["type"] else b"\1" + bytes([kind, 0, *[0] * named]) * count
            payload += bytes([count] * named + [nulls]) + types + data * count
            statement["type"] = kind
        return self.command(payload)

    def fetch(self, slot):
        if slot not in self.statements:
            return []
        self.send(b"\x1c" + self.statements[slot]["id"] + struct.pack("<I", 1))
        return list(self.rows())

    def long_data(self, slot):
        if self.statements.get(slot, {}).get("parameters"):
            self.send(b"\x18" + self.statements[slot]["id"] + b"\0\0long")
        return []

    def reset_statement(self, slot):
        return self.command(b"\x1a" + self.statements[slot]["id"]) if slot in self.statements else []

    def close_statement(self, slot):
        if slot in self.statements:
            self.send(b"\x19" + self.statements.pop(slot)["id"])
        return []

    def end_other_sessions(self):
        """Ends all other sessions and their prepared XA transactions."""
        others = "SELECT id FROM performance_schema.processlist WHERE id <> CONNECTION_ID()"
        deadline = time.monotonic() + HUNG
        while sessions := self.sql(f"{others} AND user NOT IN ('system user', 'event_scheduler')"):
            if time.monotonic() > deadline:
                raise RuntimeError(f"cannot end the sessions {sessions}")
            for number, in sessions:
                self.query(f"KILL {number}")
        for kind, length, _, xid in self.sql("XA RECOVER CONVERT XID"):
            split = 2 + 2 * int(length)
            self.query(f"XA ROLLBACK X'{xid[2:split]}', X'{xid[split:]}', {kind}")
