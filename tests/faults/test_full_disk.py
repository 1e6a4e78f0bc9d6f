"""A member restarts on a full disk, and recovers by deleting and defragmenting. Needs root and loop devices.

tmpfs, which the gate uses, hides what real file systems do. ext4 keeps the part of a failed fallocate that fitted. XFS
rejects a fallocate even of space that the file has, and some renames. Btrfs needs new space to overwrite.
"""

import os
import shutil
import signal
import subprocess
from subprocess import PIPE, STDOUT

import pytest

from support import install
from support.cluster import TIMEOUT_SECONDS, Cluster
from support.processes import output

pytestmark = pytest.mark.long

MKFS = {
    "ext4-1k": ["mkfs.ext4", "-qF", "-m0", "-b1024"],
    "ext4": ["mkfs.ext4", "-qF", "-m0", "-b4096"],
    "xfs": ["mkfs.xfs", "-q"],
    "btrfs": ["mkfs.btrfs", "-q"],
}
VALUE = os.urandom(2000).hex()


class Member(Cluster):
    """A single member whose data directory is on `disk`. Its log output goes elsewhere."""

    def __init__(self, disk):
        super().__init__(proxied=False, size=1)
        self.disk = disk

    def data_dir(self, member):
        return self.disk / "data"

    def redis(self, *words, stdin=""):
        return run("redis-cli", "-p", str(self.ports[0]["redis"]), *words, stdin=stdin)

    def etcdctl(self, *words):
        return run("etcdctl", "--endpoints", self.addresses("etcd")[0], *words)

    def kcat(self, *words, stdin=""):
        return run("timeout", "60", "kcat", "-b", self.addresses("kafka")[0], "-t", "records", *words, stdin=stdin)

    def write_keys(self, count):
        return self.redis("--pipe", stdin="".join(f"SET {key} {VALUE}\r\n" for key in range(1, count + 1)))

    def await_reply(self, command, reply):
        self.until(f"`{command}` succeeds", lambda: self.redis(*command.split()).stdout.strip() == reply)

    def free_mib(self):
        return shutil.disk_usage(self.disk).free / (1 << 20)

    def add_ballast(self):
        """Takes every block. A file system finds a few more after each sync."""
        for size in "1M", "4K", "1K":
            run("dd", "if=/dev/zero", f"of={self.disk}/ballast", f"bs={size}", "oflag=append", "conv=notrunc")
            output("sync", "-f", self.disk)


def run(*command, stdin=""):
    return subprocess.run(command, input=stdin, stdout=PIPE, stderr=STDOUT, text=True, timeout=600)


@pytest.fixture(params=MKFS)
def disk(request, tmp_path):
    mkfs, image, disk = MKFS[request.param], tmp_path / "image", tmp_path / "disk"
    install.programs(mkfs[0])
    output("truncate", "--size=320M", image)
    output(*mkfs, image)
    disk.mkdir()
    output("mount", "-o", "loop", image, disk)
    yield disk
    output("umount", "--lazy", disk)


def test_recovery(disk, enter):
    member = enter(Member(disk))
    member.start(0)
    check_filled_by_another_process(member)
    check_filled_by_the_member(member)
    member.stop("m0")


def check_filled_by_another_process(member):
    member.await_reply("SET deleted 1", "OK")
    assert member.write_keys(10_000).returncode == 0, "writes are rejected on an empty disk"
    records = [str(number) for number in range(1000)]
    assert member.kcat("-P", stdin="\n".join(records) + "\n").returncode == 0
    for how in signal.SIGKILL, signal.SIGTERM, signal.SIGKILL:
        member.add_ballast()
        member.write_keys(3000)
        member.processes["m0"].send_signal(how)
        member.processes["m0"].wait(TIMEOUT_SECONDS)
        member.add_ballast()
        member.start(0)
        member.await_reply("GET 10000", VALUE)
        member.until("all records are read", lambda: sorted(member.kcat("-Ceq").stdout.split()) == sorted(records))
        member.until("a delete succeeds", lambda: member.redis("-e", "DEL", "deleted").returncode == 0)
    (member.disk / "ballast").unlink()
    member.await_reply("SET key value", "OK")


def check_filled_by_the_member(member):
    assert "MISCONF" in member.write_keys(80_000).stdout, "no write is rejected"
    assert member.free_mib() < 45, "writes are rejected too early"
    member.stop("m0")
    member.start(0)
    member.await_reply("GET 1", VALUE)
    member.await_reply("FLUSHALL", "OK")
    member.until("defragmentation succeeds", lambda: member.etcdctl("defrag").returncode == 0)
    member.await_reply("SET key value", "OK")
    member.until("a put succeeds", lambda: member.etcdctl("put", "key", "value").returncode == 0)
    member.until("the space is reclaimed", lambda: member.free_mib() > 120)
