"""Clusters on one machine that behave as if their members were far apart, or in a cloud."""

import os
from collections import namedtuple
from pathlib import Path
from subprocess import Popen

from support import ROOT
from support.cluster import SIZE, Cluster
from support.processes import output

Freed = namedtuple("Freed", "thread bytes path is_removed")


class DistantCluster(Cluster):
    """A message between two members takes half of `round_trip_ms`. Clients connect directly."""

    def __init__(self, round_trip_ms, flags=()):
        super().__init__(flags, proxied=False)
        self.delay_us = round(500 * round_trip_ms)
        self.proxy_program = compile_program(self.directory, "delay")
        # They are not among `processes`, whose CPU time counts as that of the servers.
        self.proxies = []
        self.advertised = self.links_to([ports["peer"] for ports in self.ports])

    def __exit__(self, *failure):
        try:
            super().__exit__(*failure)
        finally:
            for proxy in self.proxies:
                proxy.kill()
                proxy.wait()

    def links_to(self, ports):
        links = [next(self.free_ports) for _ in ports]
        routes = (f"{link}:{port}" for link, port in zip(links, ports))
        self.proxies.append(Popen([self.proxy_program, str(self.delay_us), *routes]))
        return links


class CloudCluster(DistantCluster):
    """The round trip between members takes 1 ms, and each has the network disk of bench/programs/cloud_disk.c.

    The disk is a preloaded library, so the servers must be linked dynamically.
    """

    def __init__(self, flags=()):
        super().__init__(1, flags)
        self.env = {"LD_PRELOAD": str(compile_program(self.directory, "cloud_disk", "-shared", "-fPIC"))}

    def await_ready(self):
        super().await_ready()
        for name, process in self.processes.items():
            assert "cloud_disk" in Path(f"/proc/{process.pid}/maps").read_text(), f"{name} is linked statically"


class SlowFreeingCluster(Cluster):
    """Freeing space takes `ms_per_mib` (bench/programs/slow_freeing.c). It needs a dynamically linked binary."""

    def __init__(self, ms_per_mib, flags=(), size=SIZE):
        super().__init__(flags, proxied=False, size=size)
        self.freeing_log = self.directory / "freed"
        self.env = {
            "LD_PRELOAD": str(compile_program(self.directory, "slow_freeing", "-shared", "-fPIC")),
            "FREEING_MS_PER_MIB": str(ms_per_mib),
            "FREEING_LOG": str(self.freeing_log),
        }

    def freed(self):
        """Lists the calls of all members that have freed space."""
        # The last line is empty, or still being written.
        rows = [line.split("\t") for line in self.freeing_log.read_text().split("\n")[:-1]]
        return [Freed(thread, int(count), path, path.endswith(" (deleted)")) for thread, count, path in rows]


def compile_program(directory, name, *flags):
    output("cc", "-O2", "-Wall", *flags, "-o", directory / name, ROOT / f"bench/programs/{name}.c")
    return directory / name


def benchmark_cluster():
    """Returns a `CloudCluster` if CLOUD is 1, and otherwise a cluster on the real disk with direct links."""
    return CloudCluster() if os.getenv("CLOUD") == "1" else Cluster(proxied=False)
