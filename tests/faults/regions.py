"""A primary and its standby, with the archive between them."""

from contextlib import contextmanager
from subprocess import PIPE, STDOUT, Popen

from faults.archive_workload import Writer, triune
from support.bucket_proxy import BucketProxy
from support.buckets import BUCKET, KEY, REGION, SECRET
from support.cluster import Cluster


class Regions:
    """Two clusters that are not started yet. `enter` is the fixture. The archive is a directory until `use_server`."""

    def __init__(self, enter, data_groups, size):
        flags = ["--listeners=etcd,redis,kafka,admin"]
        self.enter, self.data_groups = enter, data_groups
        self.primary = enter(Cluster(flags, proxied=False, size=size))
        self.standby = enter(Cluster(flags, proxied=False, size=size))
        self.url = self.primary.directory / "archive"
        self.url.mkdir()
        self.proxies = {}
        self.command_env = {}

    def use_server(self, server):
        """Gives each cluster, and `triune promote`, a proxy of its own to an S3 server."""
        self.url = f"s3://{BUCKET}/shop"
        environments = {"primary": self.primary.env, "standby": self.standby.env, "command": self.command_env}
        for side, env in environments.items():
            self.proxies[side] = self.enter(BucketProxy(server.address))
            env.update(AWS_ENDPOINT_URL=self.proxies[side].endpoint, AWS_REGION=REGION)
            env.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)

    def start_primary(self):
        primary = self.primary
        primary.flags += [f"--archive={self.url}", "--archive-allow-standby"]
        primary.start_all(self.data_groups)
        primary.spread_slots()
        triune(primary, "topic", "create", "orders", "--partitions=3", f"--endpoints={primary.addresses('etcd')[0]}")

    def start_both(self):
        self.start_primary()
        standby = self.standby
        standby.flags += [f"--standby={self.url}", f"--archive={self.url}"]
        for member in standby.members:
            standby.start(member)
        standby.until("the standby follows", lambda: all(standby.page(n, "/readyz?standby") for n in standby.members))

    def write_to(self, cluster):
        """Starts a `Writer`, which stops at the end of the test at the latest."""
        writer = Writer(cluster)
        self.enter(deferred(writer.stop))
        return writer

    def start_promote(self, *options):
        words = [self.primary.binary, "promote", self.url, *options]
        command = self.enter(Popen(words, env=self.command_env, stdout=PIPE, stderr=STDOUT, text=True))
        self.enter(deferred(command.kill))
        return command

    def finish(self, command):
        """Waits for a command, prints its output, and returns its exit status."""
        self.standby.until("the command exits", lambda: command.poll() is not None)
        print(*command.args[1:], f"exited with {command.returncode}:\n{command.stdout.read()}")
        return command.returncode

    def promote(self, *options):
        return self.finish(self.start_promote(*options))


@contextmanager
def deferred(function):
    try:
        yield
    finally:
        function()
