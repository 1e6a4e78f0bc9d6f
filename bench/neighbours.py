"""Notices other processes that take CPU time during a benchmark."""

import os
import time
from contextlib import suppress
from pathlib import Path

from support.cluster import background

PERCENT_MAX = 20
# The parent of the kernel's threads. They do the benchmark's I/O, so they count as its own.
KTHREADD = 2


def watch_neighbours():
    """Returns a list that grows by (percent, name) for each second in which another process is above PERCENT_MAX."""
    busy = []

    def watch():
        before = cpu_percents()
        while True:
            time.sleep(1)
            after = cpu_percents()
            for (pid, name), total in after.items():
                percent = total - before.get((pid, name), total)
                if percent > PERCENT_MAX:
                    busy.append((percent, name))
            before = after

    background(watch)
    return busy


def cpu_percents():
    """The CPU time of each process outside this process group, in hundredths of a second."""
    totals = {}
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            head, tail = (path / "stat").read_text(errors="replace").rsplit(")", 1)
            fields = tail.split()
            pid, parent, group = int(path.name), int(fields[1]), int(fields[2])
            if KTHREADD not in (pid, parent) and group != os.getpgrp():
                totals[pid, head.split("(", 1)[1]] = int(fields[11]) + int(fields[12])
    return totals
