"""Runs commands, and measures the CPU time and disk usage of processes."""

import os
import sys
import time
from collections import namedtuple
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, CalledProcessError, run

BEGAN = time.monotonic()

Usage = namedtuple("Usage", "cpu_seconds written_bytes")


def output(*command, **options):
    return run(list(map(str, command)), check=True, text=True, stdout=PIPE, **options).stdout.strip()


def log(text):
    print(f"{time.monotonic() - BEGAN:4.0f} s  {text}", file=sys.stderr, flush=True)


def until(what, condition, interval_seconds=0.1):
    """A command that fails in `condition` counts as "not yet"."""
    deadline = time.monotonic() + 180
    while True:
        with suppress(CalledProcessError):
            if result := condition():
                return result
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}")
        time.sleep(interval_seconds)


def in_turn(sides, rounds):
    """Yields each round's number with each side. Every round reverses the order (A-B-B-A), so a drift favours none."""
    for number in range(rounds):
        for side in list(sides)[:: -1 if number % 2 else 1]:
            yield number, side


def stored_bytes(directory, *du_flags):
    # Files that vanish meanwhile make `du` fail, but it still prints the sum.
    return int(run(["du", "-sB1", *du_flags, directory], stdout=PIPE, stderr=DEVNULL).stdout.split()[0])


def proc_field(pid, file, name):
    return int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{name}:")[1].split()[0])


def usage(pids):
    """What the processes have used since their start. It includes their children, also those that have ended."""

    def family():
        return pids + [child for pid in pids for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    # A child's stats move to its parent when it is reaped. A reading across that moment misses them or has them
    # twice.
    while True:
        processes = family()
        with suppress(OSError):
            stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in processes]
            written_bytes = sum(proc_field(pid, "io", "write_bytes") for pid in processes)
            if family() == processes:
                ticks = sum(int(field) for stat in stats for field in stat[11:15])
                return Usage(ticks / os.sysconf("SC_CLK_TCK"), written_bytes)
        # A server that has crashed would otherwise keep this loop running.
        for pid in pids:
            proc_field(pid, "io", "write_bytes")
