"""Starts the servers of either variant on loopback, with their data in a temporary directory."""

import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from shop import HOST

REPOSITORY = Path(__file__).resolve().parents[2]


class Servers:
    """A context manager that kills its processes and deletes their data on exit."""

    def __init__(self, port_offset):
        self.offset = port_offset
        self.temporary = tempfile.TemporaryDirectory(prefix="triune-order-")
        self.dir = Path(self.temporary.name)
        self.processes = {}
        self.ports = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self.processes):
            self.kill(name)
        self.temporary.cleanup()

    def start_triune(self, binary):
        offsets = {f"m{index + 1}": self.offset + 100 * index for index in range(3)}
        self._choose_ports(offsets.values())
        cluster = ",".join(f"{name}={HOST}:{2380 + offset}" for name, offset in offsets.items())
        for name, offset in offsets.items():
            flags = [f"--name={name}", f"--port-offset={offset}", f"--initial-cluster={cluster}"]
            self._spawn(name, [binary.absolute(), "start", *flags])
        self._wait_for_ports()

    def start_separate(self):
        jars = kafka_jars()
        self._choose_ports([self.offset])
        url, peer_url = (f"http://{HOST}:{port + self.offset}" for port in (2379, 2380))
        flags = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
        self._spawn("etcd", ["etcd", *flags])
        self._spawn("redis", ["redis-server", "--bind", HOST, "--port", str(self.ports["redis"][0])])
        self._start_kafka(jars, self.ports["kafka"][0])
        self._wait_for_ports()

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def _start_kafka(self, jars, port):
        config = self.dir / "kafka.properties"
        config.write_text(f"""
            process.roles=broker,controller
            node.id=1
            listeners=PLAINTEXT://{HOST}:{port},CONTROLLER://{HOST}:{port + 1}
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@{HOST}:{port + 1}
            log.dirs={self.dir}/kafka
        """)
        java = ["java", "-XX:TieredStopAtLevel=1", "-cp", jars / "*"]
        flags = ["--cluster-id", "order-demo-00000000000", "--config", config]
        self._spawn("kafka", [*java, "kafka.tools.StorageTool", "format", *flags])
        if self.processes["kafka"].wait() == 0:
            self._spawn("kafka", [*java, "kafka.Kafka", config])

    def _choose_ports(self, offsets):
        defaults = {"etcd": 2379, "redis": 6379, "kafka": 9092}
        self.ports = {store: [port + offset for offset in offsets] for store, port in defaults.items()}
        # The demo must not write to servers that it did not start.
        for port in filter(is_listening, self._all_ports()):
            sys.exit(f"port {port} is in use; choose another --port-offset")

    def _all_ports(self):
        return [port for ports in self.ports.values() for port in ports]

    def _spawn(self, name, command):
        with open(self.dir / f"{name}.log", "w") as log:
            try:
                self.processes[name] = subprocess.Popen(command, cwd=self.dir, stdout=log, stderr=log)
            except FileNotFoundError:
                sys.exit(f"cannot find {command[0]}; examples/order/README.md lists what the demo needs")

    def _wait_for_ports(self):
        deadline = time.monotonic() + 180
        while not all(map(is_listening, self._all_ports())):
            for name, process in self.processes.items():
                if process.poll() is not None:
                    sys.exit(f"{name} exited:\n{(self.dir / f'{name}.log').read_text()[-2000:]}")
            if time.monotonic() > deadline:
                sys.exit("the servers did not open their ports within three minutes")
            time.sleep(0.1)


def kafka_jars():
    if home := os.environ.get("KAFKA_HOME"):
        return Path(home).absolute() / "libs"
    install = subprocess.run([REPOSITORY / "scripts/install", "kafka"], stdout=subprocess.PIPE, text=True)
    if install.returncode != 0:
        sys.exit("cannot fetch Apache Kafka; install Maven, or set KAFKA_HOME to an installation of Kafka 4")
    return Path(install.stdout.strip())


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
