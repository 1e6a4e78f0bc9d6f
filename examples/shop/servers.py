"""Starts PostgreSQL, and three members that read it, on loopback and with their data in a temporary directory."""

import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import psycopg
import redis

HOST = "127.0.0.1"
REPOSITORY = Path(__file__).resolve().parents[2]
MEMBERS = {"m1": 0, "m2": 100, "m3": 200}  # what each adds to the port offset
PORTS = {"etcd": 2379, "peer": 2380, "redis": 6379, "admin": 8379, "kafka": 9092}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Servers:
    """A context manager that stops its processes and deletes their data on exit. It exports PGHOST and the like."""

    def __init__(self, port_offset):
        self.offset = port_offset
        self.postgres = find_postgres()
        self.binary = find_triune()
        self.dir = Path(tempfile.mkdtemp(prefix="triune-shop-"))
        self.processes = {}

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        signal.signal(signal.SIGHUP, lambda *_: sys.exit(1))
        return self

    def __exit__(self, kind, *_):
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # A second Ctrl-C would leave processes behind.
        if kind not in (None, KeyboardInterrupt):
            for log in sorted(self.dir.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
        for name in reversed(list(self.processes)):
            # SIGQUIT makes PostgreSQL stop its children and free its shared memory.
            self.kill(name, signal.SIGQUIT if name == "postgres" else signal.SIGKILL)
        shutil.rmtree(self.dir)

    def start(self):
        # Nothing may be written to servers that were not started here.
        for port in [5432 + self.offset, *(port for kind in PORTS for port in self.ports(kind))]:
            if is_listening(port):
                sys.exit(f"port {port} is in use; set PORT_OFFSET to another number than {self.offset}")
        self._start_postgres()
        for name in MEMBERS:
            self.start_member(name)
        wait_until("the cluster has a leader", lambda: "leader" in self.roles().values())

    def start_member(self, name):
        cluster = ",".join(f"{member}={HOST}:{port}" for member, port in zip(MEMBERS, self.ports("peer")))
        flags = [f"--name={name}", f"--port-offset={self.offset + MEMBERS[name]}", f"--initial-cluster={cluster}"]
        source = f"--source=shop=postgres://shop@{HOST}:{5432 + self.offset}/shop"
        self.spawn(name, [self.binary, "start", *flags, source, "--maxmemory-policy=volatile-lru"])

    def spawn(self, name, command, **options):
        """Starts a process in its own session, so that Ctrl-C does not reach it and `kill` also stops its children."""
        with open(self.dir / f"{name}.log", "a") as log:
            options = {"cwd": self.dir, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self.processes[name] = subprocess.Popen(command, start_new_session=True, **options)
        return self.processes[name]

    def kill(self, name, how=signal.SIGKILL):
        process = self.processes.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, how)
        process.wait()

    def triune(self, *arguments):
        return subprocess.check_output([self.binary, *arguments], text=True)

    def ports(self, kind):
        return [PORTS[kind] + self.offset + own for own in MEMBERS.values()]

    def brokers(self):
        return ",".join(f"{HOST}:{port}" for port in self.ports("kafka"))

    def redis(self, database=0):
        """A client of the first running member."""
        port = next(filter(is_listening, self.ports("redis")), self.ports("redis")[0])
        return redis.Redis(HOST, port, database, decode_responses=True, socket_timeout=30, retry=None)

    def roles(self):
        """Asks each member for its role."""
        roles = dict.fromkeys(MEMBERS, "down")
        for name, port in zip(MEMBERS, self.ports("admin")):
            with suppress(OSError, IndexError), HTTP.open(f"http://{HOST}:{port}/groups", timeout=5) as page:
                roles[name] = json.load(page)[0]["role"]
        return roles

    def _start_postgres(self):
        data = self.dir / "postgres"
        data.mkdir()
        owner = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            owner = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            self.dir.chmod(0o711)
            os.chown(data, nobody.pw_uid, nobody.pw_gid)
        # Other users of the machine can reach the port, so it has a password.
        password = os.urandom(16).hex()
        os.environ.update(PGHOST=HOST, PGPORT=str(5432 + self.offset), PGUSER="shop", PGPASSWORD=password, PGDATABASE="shop")
        password_file = self.dir / "password"
        password_file.touch(0o600)
        password_file.write_text(password)
        os.chown(password_file, data.stat().st_uid, -1)

        flags = ["--no-sync", "--no-locale", "--encoding=UTF8", "--auth=scram-sha-256", "--username=shop"]
        if self.spawn("initdb", [self.postgres / "initdb", *flags, f"--pwfile={password_file}", data], **owner).wait() != 0:
            sys.exit("initdb failed")
        del self.processes["initdb"]
        self.spawn("postgres", [self.postgres / "postgres", "-D", data, "-h", HOST, "-k", ""], **owner)
        with wait_until("PostgreSQL accepts connections", connect_to_postgres) as connection:
            connection.execute("CREATE DATABASE shop")


def connect_to_postgres():
    with suppress(psycopg.OperationalError):
        return psycopg.connect(dbname="postgres", autocommit=True)
    return None


def find_postgres():
    """The directory of PostgreSQL's server programs. Debian and Red Hat keep them outside PATH."""
    packaged = sorted([*Path("/usr/lib/postgresql").glob("*/bin"), *Path("/usr").glob("pgsql-*/bin")], reverse=True)
    folders = [os.environ.get("TRIUNE_POSTGRES_DIR"), *os.get_exec_path(), *packaged]
    if initdb := shutil.which("initdb", path=os.pathsep.join(str(folder) for folder in folders if folder)):
        return Path(initdb).resolve().parent
    sys.exit(
        "cannot find PostgreSQL's initdb; install version 14 or later, such as with `apt install postgresql`, "
        "or set TRIUNE_POSTGRES_DIR to the directory of its programs"
    )


def find_triune():
    """TRIUNE, a binary that Cargo has built, or the one in PATH. If there is none, it builds one."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).absolute()
    release = target / "release/triune"
    names = [os.environ["TRIUNE"]] if "TRIUNE" in os.environ else [release, target / "debug/triune", "triune"]
    if binary := next(filter(None, map(shutil.which, names)), None):
        return Path(binary).absolute()
    if "TRIUNE" in os.environ or not shutil.which("cargo"):
        sys.exit("cannot find triune; install Rust to build it, or set TRIUNE to the path of the binary")
    if subprocess.run(["cargo", "build", "--release"], cwd=REPOSITORY).returncode != 0:
        sys.exit("cannot build triune")
    return release


def wait_until(what, condition, seconds=180):
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"not within {seconds} seconds: {what}")
        time.sleep(0.05)
    return value


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
