"""Runs the checks that the arguments name, or all. A failure does not end the run."""

import asyncio
import inspect
import sys
import time
import traceback

from cluster import Cluster

from . import access, cache, commit, etcd, groups, kafka, operations

CHECKS = {
    f"{area.__name__.removeprefix('limits.')}.{name.removeprefix('check_')}": check
    for area in (etcd, cache, kafka, groups, commit, access, operations)
    for name, check in vars(area).items()
    if name.startswith("check_")
}


def select(word):
    return [name for name in CHECKS if word in (name, name.split(".")[0])] or sys.exit(f"unknown check: {word}")


def run(check):
    with Cluster(proxied=False) as cluster:
        if inspect.iscoroutinefunction(check):
            asyncio.run(check(cluster))
        else:
            check(cluster)
        cluster.await_service()


failed = []
for name in [name for word in sys.argv[1:] for name in select(word)] or CHECKS:
    began = time.monotonic()
    try:
        run(CHECKS[name])
    except Exception:
        traceback.print_exc()
        failed.append(name)
    print(f"{name}: {'FAILED' if name in failed else 'ok'}, {time.monotonic() - began:.0f} s")
if failed:
    sys.exit(f"failed: {' '.join(failed)}")
