"""The integration tests of librdkafka and franz-go, unmodified."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

from clients.kafka.tools import GROUP_CASES, install_kafka, install_suite, started
from support import install
from support.fixtures import exit_stack, selected_params

pytestmark = GROUP_CASES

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
# Test 0077 sets a segment size that the topic tool of later versions rejects.
TOOLS_VERSION = "4.0.0"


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


def librdkafka_test(home, clusters, number):
    """A number can have several tests, in different scenarios. All that use a broker must run and pass."""
    scenarios = {}
    for name, options in re.findall(
        rf"(?s)_TEST\(({number}_\w+),(.*?)(?=_TEST\()", (home / "tests/test.c").read_text()
    ):
        if "TEST_F_LOCAL" not in options:
            scenarios[name] = "noautocreate" if "noautocreate" in options else "default"
    runs = [librdkafka_run(home, clusters[scenario], scenario, number) for scenario in set(scenarios.values())]
    return set.union(*runs) == scenarios.keys()


def librdkafka_run(home, cluster, scenario, number):
    """Returns the names of the tests that passed."""
    settings = cluster.directory / f"{number}.conf"
    settings.write_text(f"bootstrap.servers={cluster.brokers}\n")
    environment = {
        "TESTS": number,
        "TEST_KAFKA_VERSION": "4.0.0",
        "TEST_SCENARIO": scenario,
        "RDKAFKA_TEST_CONF": settings,
        "KAFKA_PATH": install_kafka(TOOLS_VERSION),
        "BROKERS": cluster.brokers,
        "LD_LIBRARY_PATH": f"{home}/src:{home}/src-cpp",
    }
    if number in CONSUMER_PROTOCOL_ONLY:
        environment["TEST_CONSUMER_GROUP_PROTOCOL"] = "consumer"
    succeeded, output = run(cluster, number, ["./test-runner", "-L"], environment, home / "tests")
    return set(re.findall(rf"\| ({number}_\w+) +\| +PASSED \|", output)) if succeeded else set()


def build_librdkafka(directory):
    """The crate rdkafka-sys contains librdkafka's whole source tree."""
    install.debian(["g++", "zlib1g-dev", "libzstd-dev", "rapidjson-dev"])
    with tempfile.TemporaryDirectory() as crate:
        install.run("cargo", "init", "--quiet", "--lib", "--vcs=none", "--name=download", cwd=crate)
        install.run("cargo", "add", "--quiet", "--no-default-features", "rdkafka-sys@=4.10.0", cwd=crate)
        install.run("cargo", "vendor", "--quiet", cwd=crate)
        shutil.copytree(f"{crate}/vendor/rdkafka-sys/librdkafka", directory, dirs_exist_ok=True)
    disabled = "curl", "gssapi", "ssl", "optimization", "debug-symbols"
    install.run("./configure", *(f"--disable-{it}" for it in disabled), "--no-download", cwd=directory)
    jobs = f"-j{len(os.sched_getaffinity(0))}"
    install.run("make", jobs, "libs", cwd=directory)
    install.run("make", jobs, "build", cwd=directory / "tests")
    jars = f"{install_kafka(TOOLS_VERSION)}/libs/*"
    install.run("javac", "-proc:none", "-cp", jars, *directory.glob("tests/java/*.java"))


@pytest.fixture(scope="module")
def librdkafka_results(request, binary, data_groups):
    """Runs the selected tests concurrently, because they mostly wait. Yields whether each number passed."""
    home = install_suite("librdkafka-2.12.1", build_librdkafka)
    numbers = [params["number"] for params in selected_params(request) if params["data_groups"] == data_groups]
    with exit_stack(request) as stack:
        clusters = {
            # Test 0052 writes records from 1970, which the frequent cleanup would delete before they are read.
            "default": stack.enter_context(started(data_groups, "--mq-retention=0")),
            "noautocreate": stack.enter_context(started(data_groups, "--mq-auto-create-topics=false")),
        }
        passes = partial(librdkafka_test, home, clusters)
        concurrent = [number for number in numbers if number not in ALONE]
        with ThreadPoolExecutor(PARALLEL) as pool:
            results = dict(zip(concurrent, pool.map(passes, concurrent)))
        yield results | {number: passes(number) for number in numbers if number in ALONE}


@pytest.fixture(scope="session")
def franz_go_tests():
    def build(directory):
        install.go_get(directory, install.FRANZ_GO)
        package = install.FRANZ_GO.split("@")[0]
        install.run(install.go() / "go", "test", "-mod=mod", "-c", "-vet=off", "-o", "kgo.test", package, cwd=directory)

    return install_suite(f"franz-go-{install.FRANZ_GO_VERSION}", build) / "kgo.test"


def test_franz_go(franz_go_tests, cluster, upstream_args):
    """KGO_TEST_RECORDS shortens the tests."""
    command = [franz_go_tests, "-test.v", "-test.run=TestGroupETL|TestTxnEtl|TestShareGroup", *upstream_args]
    succeeded, output = run(cluster, "franz-go", command, {"KGO_SEEDS": cluster.brokers})
    results = re.findall(r"--- (PASS|FAIL|SKIP): (.*)", output)
    for verdict, name in results:
        print(name, verdict)
    assert {verdict for verdict, _ in results} == {"PASS"}
    assert succeeded


@pytest.mark.parametrize("number", LIBRDKAFKA_TESTS)
def test_librdkafka(librdkafka_results, number):
    if not librdkafka_results[number] and number in KNOWN_FAILURES:
        pytest.xfail(KNOWN_FAILURES[number])
    assert librdkafka_results[number], f"see {number}.log in the cluster's directory"
