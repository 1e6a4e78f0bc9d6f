"""A PostgreSQL primary on loopback, with or without a synchronous standby, and its crashes and failovers.

Under root, the servers run as the user `postgres`.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from support import install
from support.binary import triune_binary

USER = "postgres" if os.geteuid() == 0 else None


def migration():
    """The SQL that installs Triune's schema. TRIUNE_SQL names a file that replaces what the binary prints."""
    if path := os.getenv("TRIUNE_SQL"):
        return Path(path).read_text()
    return subprocess.check_output([triune_binary(), "source", "sql", "postgres"], text=True)


class Postgres:
    """One server for each port. The first starts as the primary. `settings` are lines of postgresql.conf."""

    def __init__(self, ports, settings=(), programs=None):
        self.programs = programs or install.postgres()
        self.ports, self.settings = list(ports), ["unix_socket_directories = ''", *settings]
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        self.url = f"postgres://postgres@{hosts}/postgres?target_session_attrs=read-write"
        self.directory = Path(tempfile.mkdtemp(prefix="triune-postgres-"))

    def __enter__(self):
        if USER:
            shutil.chown(self.directory, USER)
        primary, *standbys = self.ports
        self.run("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", str(primary))
        with open(self.directory / str(primary) / "postgresql.conf", "a") as conf:
            print("synchronous_standby_names = '*'" if standbys else "", *self.settings, sep="\n", file=conf)
        self.start(primary)
        for port in standbys:
            self.follow(port)
        return self

    def __exit__(self, *_):
        for port in self.ports:
            self.kill(port, check=False)
        shutil.rmtree(self.directory)

    def run(self, program, *arguments, **options):
        command = [self.programs / program, *arguments]
        options = {"check": True, "stdout": subprocess.PIPE, "text": True} | options
        return subprocess.run(command, user=USER, cwd=self.directory, **options).stdout

    def sql(self, script):
        """Runs it in one transaction, and returns the rows."""
        flags = ["--single-transaction", "--set=ON_ERROR_STOP=1", "-qAtX", "--file=-"]
        return [line.split("|") for line in self.run("psql", *flags, self.url, input=script).splitlines()]

    def start(self, port):
        self.run("pg_ctl", "start", "--wait", f"--pgdata={port}", f"--log={port}.log", f"--options=-p {port}")

    def kill(self, port, **options):
        """Without a checkpoint, so the next start recovers as after a crash."""
        self.run("pg_ctl", "stop", "--mode=immediate", f"--pgdata={port}", **options)

    def follow(self, port):
        shutil.rmtree(self.directory / str(port), ignore_errors=True)
        source = ["--host=127.0.0.1", f"--port={self.ports[0]}", "--username=postgres"]
        self.run(
            "pg_basebackup", *source, "--checkpoint=fast", "--no-sync", "--write-recovery-conf", f"--pgdata={port}"
        )
        self.start(port)

    def crash(self):
        self.kill(self.ports[0])
        self.start(self.ports[0])

    def fail_over(self, is_standby_down=False):
        """The old primary returns as the standby. A standby that is down starts only when the primary has gone."""
        self.kill(self.ports[0])
        if is_standby_down:
            self.start(self.ports[1])
        self.ports.reverse()
        self.run("pg_ctl", "promote", "--wait", f"--pgdata={self.ports[0]}")
        self.follow(self.ports[1])

    def pids(self):
        """The postmasters. The other processes are their children."""
        return [int((self.directory / str(port) / "postmaster.pid").read_text().split()[0]) for port in self.ports]
