"""Counts the instructions that PostgreSQL runs for single statements, with callgrind.

This speaks the wire protocol itself, so that it can also sit between Triune and the server. It then decides when the
reader has a round, and the counts do not depend on the speed of the machine.
"""

import re
import socket
import struct

from support import HOST, install
from support.postgres import Postgres

# A backend writes its count to a file whenever it calls this function, and starts again from zero.
MARKER = "pg_conf_load_time"


class CountedPostgres(Postgres):
    def __exit__(self, *failure):
        # Otherwise the postmaster writes its last file while the directory is being removed.
        (self.directory / "counts").unlink(missing_ok=True)
        super().__exit__(*failure)

    def count_instructions(self):
        """Restarts the server under callgrind, where it is some 50 times slower."""
        install.programs("valgrind")
        [port] = self.ports
        (self.directory / "counts").symlink_to(".")
        wrapper = self.directory / "callgrind"
        flags = f"--tool=callgrind --dump-before={MARKER} --callgrind-out-file={self.directory}/counts/count.%p"
        install.write_script(wrapper, f'exec valgrind -q {flags} {self.programs}/postgres "$@"')
        self.run("pg_ctl", "stop", f"--pgdata={port}")
        self.run("pg_ctl", "start", "-p", wrapper, f"--pgdata={port}", f"--log={port}.log", f"--options=-p {port}")


class Backend:
    """A connection to a `CountedPostgres`."""

    def __init__(self, postgres):
        self.directory = postgres.directory
        self.stream = socket.create_connection((HOST, postgres.ports[0])).makefile("rwb")
        self.greeting = self.exchange(message(b"", b"\0\3\0\0user\0postgres\0\0"))
        self.pid = next(int.from_bytes(reply[5:9], "big") for reply in self.greeting if reply.startswith(b"K"))
        self.prepared = {}
        self.marker_instructions = min(self.dump() for _ in range(4))

    def execute(self, statement, *values):
        """Runs a prepared statement, as `pgbench -Mprepared` does."""
        request = b""
        if statement not in self.prepared:
            self.prepared[statement] = b"s%d\0" % len(self.prepared)
            request = message(b"P", self.prepared[statement] + statement.encode() + b"\0\0\0")
        fields = b"".join(struct.pack("!i", len(value)) + value for value in values)
        request += message(b"B", b"\0" + self.prepared[statement] + struct.pack("!i", len(values)) + fields + b"\0\0")
        self.exchange(request + message(b"D", b"P\0") + message(b"E", bytes(5)) + message(b"S", b""))

    def instructions(self):
        """Returns the count since the last call."""
        return self.dump() - self.marker_instructions

    def dump(self):
        self.execute(f"SELECT {MARKER}()")
        [file] = self.directory.glob(f"count.{self.pid}.*")
        count = int(re.search(r"^totals: (\d+)", file.read_text(), re.MULTILINE)[1])
        file.unlink()
        return count

    def exchange(self, request):
        send(self.stream, [request])
        replies = receive(self.stream, until=b"Z")
        assert not any(reply.startswith(b"E") for reply in replies), replies
        return replies


class Relay:
    """Connects the listener's first client to a backend. Each of its statements waits for a call of `step`."""

    def __init__(self, listener, backend):
        self.backend = backend
        self.client = listener.accept()[0].makefile("rwb")
        self.client.read(int.from_bytes(self.client.read(4), "big") - 4)
        send(self.client, backend.greeting)

    def step(self):
        """Returns the function of the schema `triune` that the statement has called, if any, and its instructions."""
        request = b"".join(receive(self.client, until=b"SQ"))
        send(self.client, self.backend.exchange(request))
        function = re.search(rb"triune\.(\w+)\(", request)
        return function and function[1].decode(), self.backend.instructions()


def message(kind, body):
    return kind + struct.pack("!i", len(body) + 4) + body


def send(stream, messages):
    stream.write(b"".join(messages))
    stream.flush()


def receive(stream, until):
    """Returns the messages up to the first whose kind is in `until`."""
    messages = []
    while True:
        kind, length = struct.unpack("!ci", stream.read(5))
        messages.append(message(kind, stream.read(length - 4)))
        if kind in until:
            return messages
