"""Server processes on loopback, and the faults to inject into them: kills, pauses, partitions and new members.

    with Cluster(["--listeners=kafka,admin"]) as cluster:
        cluster.start_all(data_groups=2)
        for fault in cluster.faults(50):
            cluster.until("the clients make progress", ...)

The members reach each other through proxies in this process. Clients connect directly, so they still reach a member
that is partitioned from the others. TRIUNE names the binary, and SEED replays the choice of faults. After a failure,
the data and the logs are kept. Otherwise the cluster ends with `check_disks`.
"""

import json
import os
import random
import re
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE, Popen, run

from support import HOST
from support.binary import triune_binary
from support.postgres import migration
from support.processes import output

SIZE = 3
MEMBERS = range(SIZE)
FIRST_DATA_GROUP = 2000
PORTS = ("peer", "etcd", "redis", "redis-cluster", "kafka", "admin")
# Linux gives outgoing connections the ports from 32,768 on. They would take the port of a member that is down.
PORT_RANGE = range(10_000, 32_000)
TIMEOUT_SECONDS = 120
# A short run takes the first few.
FAULTS = [
    ("kill", "leader"),
    ("isolate", "leader"),
    ("pause", "leader"),
    ("kill", "all"),
    ("kill", "any"),
    ("cut one link of", "leader"),
    ("pause", "any"),
    ("isolate", "any"),
    ("block traffic to", "leader"),
]
# Shorter and longer than an election timeout.
FAULT_SECONDS = (0.3, 3.0)
# The client threads of a failed test may still run, so its ports stay reserved.
ABANDONED_PORTS = []


class Cluster:
    """`flags` go to every member. The admin port must stay open. Without `proxied`, there are no network faults.

    `size` members form the cluster. `faults` needs the default of three.
    """

    def __init__(self, flags=(), proxied=True, size=SIZE):
        self.binary = triune_binary()
        self.flags = list(flags)
        self.initial_members = range(size)
        self.seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
        self.random = random.Random(self.seed)
        self.directory = Path(tempfile.mkdtemp(prefix="triune-faults-"))
        self.free_ports = free_ports()
        self.is_proxied, self.network = proxied, Network()
        self.ports, self.advertised = [], []
        self.members = [self.reserve_member() for _ in self.initial_members]
        self.data_group_ids = range(0)
        self.processes = {}
        self.replaced = set()
        self.env = {}

    def __enter__(self):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        return self

    def __exit__(self, failure, *_):
        has_passed = False
        try:
            if not failure:
                self.check_disks()
                has_passed = True
        finally:
            self.stop(*self.processes)
            self.network.close()
            if has_passed:
                shutil.rmtree(self.directory)
                self.free_ports.close()
            else:
                ABANDONED_PORTS.append(self.free_ports)
                print(f"SEED={self.seed}; data and logs are kept in {self.directory}", file=sys.stderr)

    def reserve_member(self):
        """Reserves the ports of one more member, and returns its number."""
        member, ports = len(self.ports), {name: next(self.free_ports) for name in PORTS}
        self.ports.append(ports)
        self.advertised.append(next(self.free_ports) if self.is_proxied else ports["peer"])
        if self.is_proxied:
            self.network.listen(member, self.advertised[member], ports["peer"])
        return member

    def peers(self, members):
        """The list that `--initial-cluster` and `triune member set` take."""
        return ",".join(f"m{member}={HOST}:{self.advertised[member]}" for member in members)

    def addresses(self, port):
        return [f"{HOST}:{ports[port]}" for ports in self.ports]

    def links_to(self, ports):
        """The ports through which one server reaches these ports of others."""
        return ports

    def data_dir(self, member):
        return self.directory / f"m{member}"

    def add_source(self, postgres):
        """Installs Triune's schema in the database. Members that start later read it as the source `shop`."""
        postgres.sql(migration())
        self.flags.append(f"--source=shop={postgres.url}")

    def spawn(self, name, command, **options):
        """Starts a process that writes NAME.out and NAME.log. If it exits with an error, `until` fails."""
        with open(self.directory / f"{name}.out", "a") as out, open(self.directory / f"{name}.log", "a") as log:
            self.processes[name] = Popen(command, stdin=PIPE, stdout=out, stderr=log, bufsize=0, **options)
        return self.processes[name]

    def stop(self, *names):
        """Kills all of them before it waits, so that none can react to another's crash."""
        processes = [self.processes.pop(name) for name in names]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def start(self, member, *own_flags, **options):
        peers = self.peers(self.initial_members)
        others = ",".join(f"{HOST}:{port}" for n, port in zip(self.initial_members, self.advertised) if n != member)
        origin = f"--join={others}" if member in self.replaced else f"--initial-cluster={peers}"
        flags = [f"--name=m{member}", f"--data-dir={self.data_dir(member)}", origin, *own_flags]
        flags += [f"--{name}-addr={HOST}:{port}" for name, port in self.ports[member].items()]
        flags += [f"--peer-advertise={HOST}:{self.advertised[member]}", *self.flags]
        self.spawn(f"m{member}", [self.binary, "start", *flags], env=self.env, **options)

    def start_all(self, data_groups=0, **options):
        """Starts the members that form the cluster, and returns when they are ready and have added the data groups."""
        for member in self.initial_members:
            self.start(member, **options)
        self.await_ready()
        self.add_data_groups(data_groups)

    def join(self, member, *own_flags):
        """Starts a member that has been added to the running cluster."""
        self.replaced.add(member)
        self.members.append(member)
        self.start(member, *own_flags)

    def admin(self, *words):
        """Runs a command of the admin API at m0, and returns its output."""
        return output(self.binary, *words, f"--endpoints={self.addresses('admin')[0]}", f"--timeout={TIMEOUT_SECONDS}s")

    def add_data_groups(self, count):
        """New topics then use only the data groups. The cache stays in group 0."""
        if count:
            self.admin("group", "add", count)
            self.data_group_ids = range(FIRST_DATA_GROUP, FIRST_DATA_GROUP + len(self.data_group_ids) + count)

    def spread_slots(self, database=0):
        """Moves a database into the data groups, if there are any. It must be the one of `--redis-cluster-database`.

        This adds no groups, so they can be fewer than the members.
        """
        if not self.data_group_ids:
            return
        flags = self.sharding_flags(database)
        if flags and len(self.data_group_ids) < max(len(self.members), SIZE):
            flags.append(f"--groups={len(self.data_group_ids)}")
        self.admin("slots", "spread", *flags)

    def move_slots(self, slots, group, database=0):
        """Moves a range of slots, or that of a `{tag}`."""
        self.admin("slots", "move", slots, f"--to={group}", *self.sharding_flags(database))

    def sharding_flags(self, database=0):
        """The benchmarks also run earlier builds, which shard all databases and lack these flags."""
        has_flags = "--database" in output(self.binary, "slots", "spread", "--help")
        return [f"--database={database}", "--force"] if has_flags else []

    def placement(self):
        return json.loads(self.admin("group", "list", "--json"))

    def page(self, member, path):
        """A page of the admin port, or None if the member does not respond."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://{self.addresses('admin')[member]}{path}", timeout=10) as page:
            return page.read().decode()

    def metric(self, member, name):
        """The value of a metric, or None if the member does not respond. The name includes any labels."""
        lines = (self.page(member, "/metrics") or "").splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"{name} ")), None)

    def check_disks(self):
        """Waits until the data directory of each running member agrees with what the member reports."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for member in range(len(self.ports)):
            while f"m{member}" in self.processes and (difference := self.disk_difference(member)):
                assert time.monotonic() < deadline, f"m{member}: {difference}"
                time.sleep(0.2)

    def disk_difference(self, member):
        """Describes how a member's disk differs from what it reports, or returns None.

        Both change under load, so ask again.

        The member's measurement must agree with `du`. That alone would not show a leak, because the member measures
        leaked files too. So the queue's files must also be no larger than the records that the queue knows of.
        node/tests/harness/disk.rs does the same.
        """
        page, directory = self.page(member, "/metrics") or "", self.data_dir(member)

        def total(name):
            values = re.findall(rf"^{name}(?:{{.*}})? (\d+)$", page, re.MULTILINE)
            return sum(map(int, values)) if values else None

        def exceeds(size, other):
            return size > 1.2 * other + (128 << 10)

        # The member is down, requires TLS or authentication, or has not found its cluster yet.
        if (reported := total("triune_disk_used_bytes")) is None:
            return None
        measured = du(directory)
        if exceeds(measured, reported) or exceeds(reported, measured):
            return f"du finds {measured} bytes, but the member reports {reported}"
        # Only a member with the Kafka port reports the size of its topics.
        stored, dead = total("triune_mq_stored_bytes"), total("triune_disk_dead_record_bytes")
        in_files = 0
        for parent, _, names in os.walk(directory / "mq"):
            for name in names:
                with suppress(FileNotFoundError):
                    in_files += os.path.getsize(f"{parent}/{name}")
        # Each partition may begin in the middle of a chunk, whose earlier records count as neither stored nor dead.
        uncounted = (total("triune_mq_partitions") or 0) * (128 << 10)
        if stored is not None and exceeds(in_files - uncounted, stored + dead):
            return f"mq/ has {in_files} bytes, but the member reports {stored} stored and {dead} dead"
        return None

    def leader(self, group=0):
        def leads(member):
            groups = json.loads(self.page(member, "/groups") or "[]")
            return any((found["group"], found["role"]) == (group, "leader") for found in groups)

        def sole_leader():
            leaders = list(filter(leads, self.initial_members))
            return len(leaders) == 1 and leaders

        return self.until("there is one leader", sole_leader)[0]

    def await_ready(self):
        self.until("all members are ready", lambda: all(self.page(member, "/readyz") for member in self.members))

    def until(self, what, condition):
        """Calls `condition` until its result is true, and returns that. Fails immediately if a process has failed."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            for name, process in list(self.processes.items()):
                # Another thread may be in `stop`, which removes a process before it kills it.
                has_failed = process.poll() and self.processes.get(name) is process
                assert not has_failed, f"{name} exited with {process.returncode}:\n{self.log(name)[-3000:]}"
            if result := condition():
                return result
            assert time.monotonic() < deadline, f"timed out waiting until {what}"
            time.sleep(0.1)

    def faults(self, count, kinds=FAULTS, seconds_range=FAULT_SECONDS):
        """Injects one fault at a time. Yields its entry in `kinds` when it is over and all members serve again.

        "leader" is that of a random group.
        """
        for number in range(count):
            action, target = kinds[number % len(kinds)]
            leader = self.leader(self.random.choice([0, *self.data_group_ids]))
            victims = {"leader": [leader], "any": [self.random.choice(MEMBERS)], "all": list(MEMBERS)}[target]
            # The first faults of the leader last long enough for an election.
            seconds = seconds_range[1] if number < 3 else self.random.uniform(*seconds_range)
            now = time.strftime("%T", time.gmtime())
            print(f"{now} fault {number + 1} of {count}: {action} {target} {victims} for {seconds:.1f} s", flush=True)
            self.inject(action, victims, seconds)
            self.await_ready()
            yield action, target

    def inject(self, action, victims, seconds):
        victim = victims[0]
        if action == "kill":
            self.stop(*(f"m{member}" for member in victims))
            time.sleep(seconds)
            for member in victims:
                self.start(member)
        elif action == "pause":
            self.processes[f"m{victim}"].send_signal(signal.SIGSTOP)
            time.sleep(seconds)
            self.processes[f"m{victim}"].send_signal(signal.SIGCONT)
        elif action == "replace":
            self.replace(victim)
        elif action == "replace the disk of":
            self.replace_disk(victim)
        else:
            others = [member for member in range(len(self.ports)) if member != victim]
            self.random.shuffle(others)
            inward, outward = [(other, victim) for other in others], [(victim, other) for other in others]
            links = {
                "isolate": inward + outward,
                "block traffic to": inward,
                "cut one link of": [inward[0], outward[0]],
            }
            self.network.cut((links | {"block traffic from": outward})[action])
            time.sleep(seconds)
            self.network.heal(reset=self.random.random() < 0.5)

    def replace(self, member):
        """Removes a member and adds a new one under its name. The etcd port must be open.

        Three members with data groups reject a removal, so they need `replace_disk`.
        """
        name, endpoint = f"m{member}", self.addresses("etcd")[(member + 1) % len(MEMBERS)]

        def command(*words):
            return run([self.binary, "member", *words, f"--endpoints={endpoint}"], capture_output=True, text=True)

        self.until(f"{name} is removed", lambda: self.processes[name].poll() == 0 or not command("remove", name))
        self.stop(name)
        shutil.rmtree(self.directory / name)
        # One address stays, so that clients can always bootstrap again.
        if member != 0:
            self.ports[member]["kafka"] = next(self.free_ports)
        address = f"--peer-addr={HOST}:{self.advertised[member]}"
        self.until(f"{name} is added", lambda: command("add", name, address) and "unstarted" in command("list").stdout)
        self.replaced.add(member)
        self.start(member)
        self.until(f"{name} votes", lambda: command("list").stdout.count("voter") == len(MEMBERS))

    def replace_disk(self, member):
        """Restarts a member with an empty data directory, and returns when that votes in all its groups."""

        def votes():
            found = self.placement()
            return found["is_balanced"] and all(f"m{member}" in group["voters"] for group in found["groups"])

        self.stop(f"m{member}")
        shutil.rmtree(self.data_dir(member))
        self.start(member)
        self.await_ready()
        self.until(f"m{member} votes", votes)


class DevCluster(Cluster):
    """`triune dev`, which runs all members in one process."""

    def __init__(self, flags, size=SIZE):
        super().__init__([f"--members={size}", *flags], size=0)
        self.size, self.reservations = size, ExitStack()
        ports = [port + 100 * n for port in (2379, 2380, 8379) for n in range(size)]
        ports += [port + n for port in (6379, 7000, 9092) for n in range(size)]
        self.offset = next(it for it in shuffled_ports() if reserve([port + it for port in ports], self.reservations))

    def __exit__(self, *failure):
        with self.reservations:
            super().__exit__(*failure)

    def start_all(self):
        flags = [f"--data-dir={self.directory}/dev", f"--port-offset={self.offset}", *self.flags]
        self.spawn("dev", [self.binary, "dev", *flags], env=self.env)
        self.until("`triune dev` is ready", (self.directory / "dev.out").read_text)

    def start_redis(self):
        """Starts the members, and returns their Redis ports once each serves requests."""

        def serves(port):
            return run(["redis-cli", "-p", str(port), "dbsize"], capture_output=True).stdout == b"0\n"

        self.start_all()
        ports = [6379 + self.offset + n for n in range(self.size)]
        self.until("all members serve", lambda: all(map(serves, ports)))
        return ports


class Network:
    """A proxy for each peer port. A link is a pair of sender and receiver. While it is cut, its bytes wait."""

    def __init__(self):
        self.listeners, self.cut_links, self.reset, self.changed = [], [], False, threading.Condition()

    def listen(self, member, port, target_port):
        self.listeners.append(socket.create_server((HOST, port)))
        background(self._accept, self.listeners[-1], member, target_port)

    def cut(self, links):
        self.cut_links = links

    def heal(self, reset=False):
        """The waiting bytes arrive late. With `reset` they are lost, and their connections are closed."""
        with self.changed:
            self.cut_links, self.reset = [], reset
            self.changed.notify_all()

    def close(self):
        self.heal(reset=True)
        for listener in self.listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener, member, target_port):
        with suppress(OSError):
            while True:
                background(self._serve, listener.accept()[0], member, target_port)

    def _serve(self, near, member, target_port):
        with suppress(OSError), near, socket.create_connection((HOST, target_port)) as far:
            # The dialer's name is at byte 46 of the handshake; see transport/src/tcp/hello.rs.
            name = near.recv(48, socket.MSG_PEEK | socket.MSG_WAITALL)[46:]
            dialer = {b"m%d" % n: n for n in range(10)}.get(name)
            backward = background(self._forward, far, near, (member, dialer))
            self._forward(near, far, (dialer, member))
            backward.join()

    def _forward(self, source, sink, link):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while chunk := source.recv(1 << 16):
                if link in self.cut_links:
                    with self.changed:
                        self.changed.wait_for(lambda: link not in self.cut_links)
                    if self.reset:
                        break
                sink.sendall(chunk)
        for end in source, sink:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def du(directory):
    """Returns the bytes that a directory takes.

    `du` fails if a file is removed while it runs, but still prints the total.
    """
    return int(run(["du", "-sk", f"{directory}/."], capture_output=True, text=True).stdout.split()[0]) << 10


def background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def free_ports():
    """Yields ports that no other test takes until the generator is closed or dropped."""
    with ExitStack() as reservations:
        yield from (port for port in shuffled_ports() if reserve([port], reservations))


def shuffled_ports():
    return random.SystemRandom().sample(PORT_RANGE, len(PORT_RANGE))


def reserve(ports, reservations):
    """Reserves all of these TCP ports or none, by binding the same UDP ports, as node/tests/harness/ports.rs does."""
    if not all(port in PORT_RANGE for port in ports):
        return False
    with ExitStack() as sockets:
        for port in ports:
            try:
                sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
            except OSError:
                return False
            # Only now, because the probe would disturb the server of another test.
            with socket.socket() as probe:
                if probe.connect_ex((HOST, port)) == 0:
                    return False
        reservations.enter_context(sockets.pop_all())
    return True
