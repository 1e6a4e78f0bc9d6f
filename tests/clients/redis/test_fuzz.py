"""Differential fuzzing: the same random pipelines go to a cluster and to Redis.

The fuzzer is cache/tests/keyspace/sockets.rs. FUZZER names its test binary if that is built already.
"""

import os
import shlex
import subprocess
import time
from subprocess import PIPE

import pytest

from clients.redis.servers import start_without_replica
from support import ROOT, effort
from support.cluster import DevCluster

CARGO_TEST = "cargo test --quiet --workspace --test keyspace --"


@pytest.mark.case("long", minutes=effort(1, 10))
def test_replies_match_redis(enter, minutes):
    fuzz(enter(DevCluster(["--listeners=redis"])).start_redis(), minutes)


@pytest.mark.case("long", minutes=effort(1, 10))
def test_replies_match_redis_without_a_replica(new_cluster, minutes):
    fuzz([start_without_replica(new_cluster)], minutes, FUZZ_SHARDED="1")


def fuzz(ports, minutes, **settings):
    seed = os.getenv("SEED", f"{time.time():.0f}000")
    print(f"seeds from {seed}")
    env = (
        os.environ
        | settings
        | {"SEED": seed, "FUZZ_SECONDS": str(60 * minutes), "FUZZ_PORTS": ",".join(map(str, ports))}
    )
    command = [*shlex.split(os.getenv("FUZZER", CARGO_TEST)), "--ignored", "--nocapture", "sockets::"]
    result = subprocess.run(command, cwd=ROOT, env=env, stdout=PIPE, text=True, errors="replace")
    print(result.stdout)
    assert result.returncode == 0
    assert "ok. 1 passed" in result.stdout, "the fuzzer did not run"
