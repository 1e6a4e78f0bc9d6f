"""Redis' own test suite, unmodified, against a new cluster for each unit.

With three members, the tests connect to a follower. With four, they use only the sharded database, which is in one data
group, and connect to the member that has no replica. To select tests, pass `--upstream-args='--only /BLPOP'`.
"""

import getpass
import hashlib
import os
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from clients.redis.servers import start_without_replica
from support import HOST, install
from support.cluster import DevCluster
from support.processes import output
from support.servers import start_standalone_redis

pytestmark = pytest.mark.long

VERSION = "7.0.15"
SHA256 = "4b1dc4ee6d622a09fff9c6777191209750fb5e5a725ef78ea012d6eef4c22982"
SKIPS = Path(__file__).with_name("suite.skip")
UNSUPPORTED = "debug repl config-maxmemory config-resetstat save reset pfdebug".split()
TAGS = " ".join(["-slow", *(f"-needs:{feature}" for feature in UNSUPPORTED)])
# In all other units, every test has one of these tags, or needs its own server or gigabytes of memory.
UNITS = """
unit/type/string unit/type/incr unit/type/list unit/type/list-3 unit/type/set unit/type/zset unit/type/hash
unit/type/stream unit/type/stream-cgroups unit/dump unit/protocol unit/keyspace unit/scan unit/info-command unit/sort
unit/expire unit/other unit/multi unit/quit unit/latency-monitor unit/pubsub unit/slowlog unit/scripting unit/functions
unit/introspection unit/introspection-2 unit/bitops unit/bitfield unit/geo unit/hyperloglog unit/lazyfree unit/pause
unit/tracking unit/printver unit/violations integration/redis-cli
""".split()


def download(scratch):
    """Returns Redis' sources from Debian 12's source package. It uses the system's mirror, but not apt's state."""
    for directory in "lists/partial", "parts":
        (scratch / directory).mkdir(parents=True)
    uris = output("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    mirror = next(uri for uri in uris if uri.endswith("/debian/"))
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (scratch / "sources.list").write_text(f"deb-src [signed-by={keyring}] {mirror} bookworm main\n")
    options = {
        "Dir::Etc::sourcelist": scratch / "sources.list",
        "Dir::Etc::sourceparts": scratch / "parts",
        "Dir::State::lists": scratch / "lists",
        "Dir::Cache": scratch,
        "APT::Sandbox::User": getpass.getuser(),
    }
    apt = ["apt-get", "-qq", *(word for name, value in options.items() for word in ("-o", f"{name}={value}"))]
    install.run(*apt, "update")
    install.run(*apt, "source", "--download-only", "redis", cwd=scratch)
    archive = scratch / f"redis_{VERSION}.orig.tar.gz"
    assert hashlib.sha256(archive.read_bytes()).hexdigest() == SHA256
    install.run("tar", "xf", archive, cwd=scratch)
    return scratch / f"redis-{VERSION}"


@pytest.fixture(scope="module")
def suite(tmp_path_factory):
    """A working directory with a copy of the tests."""
    install.programs("tclsh")
    source, directory = install.CACHE / f"redis-{VERSION}", tmp_path_factory.mktemp("redis-suite")
    if not source.exists():
        shutil.move(download(tmp_path_factory.mktemp("apt")), source)
    shutil.copytree(source / "tests", directory / "tests")
    (directory / "src").mkdir()
    (directory / "src/redis-cli").symlink_to(shutil.which("redis-cli"))
    return directory


@pytest.fixture
def port(enter, new_cluster, members, pytestconfig):
    if pytestconfig.getoption("reference"):
        install.programs("redis-server")
        return start_standalone_redis(new_cluster(size=0), "redis-server")
    if members == 4:
        return start_without_replica(new_cluster)
    cluster = enter(DevCluster(["--listeners=redis"], members))
    ports = cluster.start_redis()
    is_leader = "triune_leader:1" in output("redis-cli", "-p", ports[0], "info", "replication")
    return ports[1] if is_leader and members > 1 else ports[0]


def test_skip_list_is_short():
    assert len(re.findall(r"(?m)^[0-9*]", SKIPS.read_text())) <= 40


@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize("members", [1, 3, 4], ids="members{}".format)
def test_unit(suite, port, ports, upstream_args, tmp_path, members, unit):
    skips, log = tmp_path / "skip", tmp_path / "log"
    skips.write_text("\n".join(re.findall(rf"(?m)^[{members}*] (.*)", SKIPS.read_text())) + "\n")
    command = ["tclsh", "tests/test_helper.tcl", "--host", HOST, "--port", str(port), "--tags", TAGS, "--single", unit]
    command += ["--baseport", str(next(ports)), "--timeout", "300", "--skipfile", skips]
    command += ["--durable", "--ignore-encoding", "--ignore-digest", *upstream_args]
    command += ["--singledb"] if members == 4 else []
    with open(log, "w") as file:
        result = subprocess.run(command, cwd=suite, env=os.environ | {"TERM": "dumb"}, stdout=file, stderr=file)
    text = log.read_text(errors="replace")
    print(dict(Counter(re.findall(r"(?m)^\[(ok|skip|err|exception|TIMEOUT)\]", text))))
    failures = [it[:500] for it in re.findall(r"(?m)^\[(?:err|exception|TIMEOUT)\].*\n.*", text)]
    assert result.returncode == 0, "\n".join([*failures[:20], f"the full output is in {log}"])
