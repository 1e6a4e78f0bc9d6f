"""Runs the parts of `scripts/kafka-suites`, which installs them. Each part gets a new cluster of three members."""

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import frameworks
import mirror
import share
import terraform
import tools
from cluster import MEMBERS, Cluster

# The tests that touch a broker and need no TLS or SASL. The longest come first.
# 0150 is marked as one of them, but only measures the timing of librdkafka's own mock broker.
LIBRDKAFKA_TESTS = """
0113 0103 0077 0098 0102 0045 0089 0030 0033 0137 0026 0001 0002 0003 0005 0007 0008 0011 0012 0013 0014 0015 0016
0017 0018 0019 0020 0021 0022 0028 0029 0031 0034 0035 0036 0038 0039 0040 0041 0042 0044 0047 0048 0049 0050 0051 0052
0053 0054 0055 0056 0057 0059 0060 0061 0063 0064 0065 0067 0068 0069 0070 0073 0075 0076 0081 0082 0083 0084 0085 0086
0088 0090 0091 0092 0093 0094 0099 0101 0107 0109 0110 0111 0112 0114 0118 0122 0123 0125 0127 0129 0130 0132 0139 0140
0153
""".split()
KNOWN_FAILURES = {
    "0028": "the runner always skips it as a known issue of librdkafka",
    "0047": "the runner always skips it as a known issue of librdkafka",
    "0081": "it needs ACLs that deny access or name a host",
    "0092": "it skips itself, because Kafka 4 has no old record formats",
    "0109": "it creates a Kafka ACL that denies access",
}
CONSUMER_PROTOCOL_ONLY = {"0153"}
# They measure latency, so nothing runs beside them.
ALONE = {"0055", "0127"}
PARALLEL = int(os.environ.get("TRIUNE_PARALLEL", 12))
TEST_SECONDS_MAX = 1800


@contextmanager
def started(*flags):
    common = ["--listeners=etcd,kafka,admin", "--mq-partitions-default=4", "--mq-cleanup-interval=2s"]
    common += ["--mq-initial-rebalance-delay=3s"]
    with Cluster([*common, *flags, *os.environ.get("TRIUNE_FLAGS", "").split()], proxied=False) as cluster:
        shared = cluster.flags
        for member in MEMBERS:
            # librdkafka's test 0101 derives the rack from the broker's id.
            cluster.flags = [*shared, f"--zone=RACK{member + 1}"]
            cluster.start(member)
        cluster.await_service()
        cluster.brokers = ",".join(cluster.addresses("kafka"))
        yield cluster
        cluster.await_service()


def run(cluster, name, command, environment, directory=None):
    """Returns whether the command succeeds, and its output. Ends the processes that it leaves behind."""
    with open(cluster.directory / f"{name}.log", "w") as log:
        options = {"env": os.environ | environment, "cwd": directory, "start_new_session": True}
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
    with suppress(subprocess.TimeoutExpired):
        process.wait(TEST_SECONDS_MAX)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    return process.wait() == 0, re.sub(r"\x1b\[\d+m", "", cluster.log(name))


def librdkafka_test(clusters, number):
    """A number can have several tests, in different scenarios. All that use a broker must run and pass."""
    home, began, scenarios = Path(os.environ["LIBRDKAFKA_PATH"]), time.monotonic(), {}
    for name, options in re.findall(
        rf"(?s)_TEST\(({number}_\w+),(.*?)(?=_TEST\()", (home / "tests/test.c").read_text()
    ):
        if "TEST_F_LOCAL" not in options:
            scenarios[name] = "noautocreate" if "noautocreate" in options else "default"
    runs = [librdkafka_run(home, clusters[scenario], scenario, number) for scenario in set(scenarios.values())]
    passed = set.union(*runs) == scenarios.keys()
    verdict = "passed" if passed else f"FAILED: {KNOWN_FAILURES.get(number, 'UNEXPECTED')}"
    print(f"librdkafka {number} ({time.monotonic() - began:.0f} s) {verdict}", flush=True)
    return passed


def librdkafka_run(home, cluster, scenario, number):
    """Returns the names of the tests that passed."""
    settings = cluster.directory / f"{number}.conf"
    settings.write_text(f"bootstrap.servers={cluster.brokers}\n")
    environment = {
        "TESTS": number,
        "TEST_KAFKA_VERSION": "4.0.0",
        "TEST_SCENARIO": scenario,
        "RDKAFKA_TEST_CONF": settings,
        "KAFKA_PATH": os.environ["OLD_KAFKA_PATH"],
        "BROKERS": cluster.brokers,
        "LD_LIBRARY_PATH": f"{home}/src:{home}/src-cpp",
    }
    if number in CONSUMER_PROTOCOL_ONLY:
        environment["TEST_CONSUMER_GROUP_PROTOCOL"] = "consumer"
    succeeded, output = run(cluster, number, ["./test-runner", "-L"], environment, home / "tests")
    return set(re.findall(rf"\| ({number}_\w+) +\| +PASSED \|", output)) if succeeded else set()


def librdkafka(selected):
    numbers = selected or LIBRDKAFKA_TESTS
    # Test 0052 writes records from 1970, which the frequent cleanup would delete before they are read.
    with (
        started("--mq-retention=0") as usual,
        started("--mq-auto-create-topics=false") as strict,
        ThreadPoolExecutor(PARALLEL) as pool,
    ):

        def test(number):
            return number, librdkafka_test({"default": usual, "noautocreate": strict}, number)

        results = list(pool.map(test, (number for number in numbers if number not in ALONE)))
        results += [test(number) for number in numbers if number in ALONE]
        failed = {number for number, passed in results if not passed}
        print(f"librdkafka: {len(numbers) - len(failed)} of {len(numbers)} passed")
        assert failed <= KNOWN_FAILURES.keys(), f"unexpected failures: {sorted(failed - KNOWN_FAILURES.keys())}"


def franz_go(selected):
    """KGO_TEST_RECORDS shortens the tests."""
    pattern = "|".join(selected or ["TestGroupETL", "TestTxnEtl", "TestShareGroup"])
    command = [f"{os.environ['FRANZ_GO_PATH']}/kgo.test", "-test.v", f"-test.run={pattern}"]
    with started() as cluster:
        succeeded, output = run(cluster, "franz-go", command, {"KGO_SEEDS": cluster.brokers})
        results = re.findall(r"--- (PASS|FAIL|SKIP): (.*)", output)
        for verdict, name in results:
            print(f"franz-go {name} {verdict}")
        assert succeeded and {verdict for verdict, _ in results} == {"PASS"}


def java(checks, selected, *flags):
    by_name = {check.__name__: check for check in checks}
    with started(*flags) as cluster:
        for name in selected or by_name:
            by_name[name](cluster)
            print(f"{name} passed", flush=True)


def terraform_cases(selected):
    for case in selected or ["global", "data"]:
        with started() as cluster:
            terraform.check(cluster, has_data_groups=case == "data")
        print(f"terraform with {case} groups passed", flush=True)


PARTS = {
    "librdkafka": librdkafka,
    "verifiable": lambda selected: java(tools.VERIFIABLE, selected),
    "tools": lambda selected: java(tools.COMMANDS, selected),
    "share": lambda selected: java(share.CHECKS, selected),
    "mirror": lambda selected: java([mirror.move], selected, "--mq-auto-create-topics=false"),
    "streams": lambda selected: java([frameworks.streams], selected),
    "connect": lambda selected: java([frameworks.connect], selected),
    "flink": lambda selected: java([frameworks.flink], selected),
    "franz-go": franz_go,
    "terraform": terraform_cases,
}

for argument in sys.argv[1:]:
    part, _, tests = argument.partition("=")
    PARTS[part](tests.split(",") if tests else [])
