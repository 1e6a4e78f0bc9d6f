"""Terraform's provider Mongey/kafka and `kafka-topics.sh`, while members stop and join.

On Apache Kafka, an unchanged file plans no change whatever the brokers do, and a changed factor is applied in place.
"""

import os
import re
from subprocess import run

import pytest

from clients.kafka.tools import install_suite, tool, triune
from support import HOST, install

pytestmark = pytest.mark.usefixtures("kafka_tools")

RECORDS = "".join(f"{number}\n" for number in range(100))
FACTORS = {"one": 1, "two": 2, "three": 3}


class Project:
    """A directory with a file of topics, and the state of OpenTofu."""

    def __init__(self, cluster, home):
        self.cluster, self.home = cluster, home
        self.directory = cluster.directory / "terraform"
        self.directory.mkdir()
        overrides = f'provider_installation {{\n dev_overrides {{\n "Mongey/kafka" = "{self.home}/provider"\n }}\n}}\n'
        (self.directory / "tofurc").write_text(overrides)

    def write(self, factors, partitions):
        servers = ", ".join(f'"{address}"' for address in self.cluster.addresses("kafka"))
        text = 'terraform {\n required_providers {\n kafka = { source = "Mongey/kafka" }\n }\n}\n'
        text += f'provider "kafka" {{\n bootstrap_servers = [{servers}]\n tls_enabled = false\n}}\n'
        for name, factor in factors.items():
            text += f'resource "kafka_topic" "{name}" {{\n name = "{name}"\n'
            text += f" replication_factor = {factor}\n partitions = {partitions}\n}}\n"
        (self.directory / "main.tf").write_text(text)

    def apply(self, added=0, changed=0):
        # Concurrent requests can fail on any server: see findings/sarama-controller-is-not-yet-connected.sh.
        command = [f"{self.home}/tofu/bin/tofu", "apply", "-auto-approve", "-no-color", "-parallelism=1"]
        environment = os.environ | {"TF_CLI_CONFIG_FILE": str(self.directory / "tofurc")}
        done = run(command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=300)
        assert f"{added} added, {changed} changed, 0 destroyed" in done.stdout, done.stdout + done.stderr

    def changes_nothing(self):
        self.apply()
        for name in FACTORS:
            assert sorted(triune(self.cluster, f"consume {name}").split()) == sorted(RECORDS.split()), name


def under_replicated(cluster):
    output = tool(cluster, "TopicCommand --describe --under-replicated-partitions")
    return set(re.findall(r"Topic: (\S+)", output))


def admin(cluster, *words):
    endpoints = f"--endpoints={cluster.addresses('etcd')[0]}"
    return run([cluster.binary, *words, endpoints], capture_output=True).returncode == 0


def add_member(cluster):
    member = cluster.reserve_member()
    address = f"--peer-addr={HOST}:{cluster.advertised[member]}"
    cluster.until("the member is added", lambda: admin(cluster, "member", "add", f"m{member}", address))
    cluster.join(member, f"--zone=RACK{member + 1}")
    cluster.await_ready()


@pytest.fixture(scope="module")
def terraform():
    """A directory with OpenTofu and the provider."""
    opentofu, provider, module = "1.11.5", "0.13.1", "github.com/Mongey/terraform-provider-kafka"

    def build(directory):
        install.conda(directory / "tofu", "tofu", f"opentofu={opentofu}")
        (directory / "go.mod").write_text(f"module suite\nrequire {module} v{provider}\n")
        install.run(install.go() / "go", "build", "-mod=mod", "-o", "provider/", module, cwd=directory, CGO_ENABLED="0")

    return install_suite(f"terraform-{opentofu}-{provider}", build)


@pytest.mark.case("long", data_groups=0)
@pytest.mark.case("long", data_groups=4)
def test_no_drift(terraform, cluster):
    def await_sync():
        cluster.until("no partition is under-replicated", lambda: not under_replicated(cluster))

    cluster.flags = [flag for flag in cluster.flags if not flag.startswith("--zone")]
    project = Project(cluster, terraform)
    project.write(FACTORS, partitions=4)
    project.apply(added=len(FACTORS))
    for name in FACTORS:
        triune(cluster, f"produce {name}", stdin=RECORDS)
    project.changes_nothing()
    await_sync()

    cluster.stop("m2")
    expected = {"two", "three", "__consumer_offsets"}
    cluster.until("the stopped member shows", lambda: under_replicated(cluster) == expected)
    project.changes_nothing()
    cluster.start(2, "--zone=RACK3")
    cluster.await_ready()
    await_sync()

    add_member(cluster)
    project.changes_nothing()
    await_sync()

    project.write({"one": 3, "two": 1, "three": 2}, partitions=5)
    project.apply(changed=len(FACTORS))
    project.changes_nothing()
    tool(cluster, "TopicCommand --describe --topic three", r"PartitionCount: 5\s+ReplicationFactor: 2")
    await_sync()
