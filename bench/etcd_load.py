"""Runs `triune bench etcd`, the load generator for any server with the etcd API."""

import json

from support.binary import triune_binary
from support.processes import output


def etcd_load(endpoints, *flags, pids=()):
    """Returns the report. With `pids`, it has the CPU time of those servers."""
    command = [triune_binary(), "bench", "etcd", f"--endpoints={','.join(endpoints)}", "--json", *flags]
    if pids:
        command.append(f"--pids={','.join(map(str, pids))}")
    return json.loads(output(*command))
