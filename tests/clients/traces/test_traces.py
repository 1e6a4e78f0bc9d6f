"""Runs instrumented applications, and checks the traces that a collector receives.

Triune exports in each of four ways in turn: HTTP or gRPC, and plain or with mutual TLS and compression.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support import HOST, install
from support.cluster import TIMEOUT_SECONDS

pytestmark = pytest.mark.long

PROGRAMS = Path(__file__).parent
JARS = [*install.KAFKA_CLIENT_JARS, "org.postgresql:postgresql:42.7.15"]
AGENT = "io.opentelemetry.javaagent:opentelemetry-javaagent:2.34.0"
GO_PACKAGES = [
    f"go.opentelemetry.io/collector/{package}@v0.165.0"
    for package in ("receiver/otlpreceiver", "receiver/receivertest", "component/componenttest")
]
STAGES = {"wait", "sync", "replicate", "apply"}
# The first span of each of Python's traces, with Triune's span in it.
PYTHON_TRACES = {
    "tracked_table": "source commit",
    "sql_function": "source commit",
    "redis_transaction": "redis exec",
    "etcd_transaction": "etcd Txn",
    "kafka_producer": "kafka Produce",
}


def libraries():
    def download(directory):
        install.jars(directory / "jars", *JARS)
        install.jars(directory / "agent", AGENT)
        install.go_get(directory / "go", *GO_PACKAGES)

    return install.once("traced-clients", download, [*JARS, AGENT, *GO_PACKAGES])


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **options)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout[-1000:]}{result.stderr[-4000:]}"
    return result.stdout


def certificate(directory):
    """Makes a CA, and one certificate for both ends. Returns the paths of the CA, the certificate and its key."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*new, "-subj", "/CN=ca", "-out", "ca.pem", "-keyout", "ca.key", cwd=directory)
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-out", "cert.pem", "-keyout", "cert.key"]
    extensions = ["-addext", f"subjectAltName=IP:{HOST}", "-addext", "basicConstraints=critical,CA:FALSE"]
    run(*new, "-subj", "/CN=both", *signed, *extensions, cwd=directory)
    return [str(directory / name) for name in ("ca.pem", "cert.pem", "cert.key")]


def start_receiver(cluster, name, protocol, tls=None):
    """Returns its address."""
    address = f"{HOST}:{next(cluster.free_ports)}"
    server = {"endpoint": address} | ({"tls": tls} if tls else {})
    receiver = install.go_program(libraries() / "go", PROGRAMS / "receiver.go")
    cluster.spawn(name, [*receiver, json.dumps({"protocols": {protocol: server}})])
    cluster.until(f"{name} listens", lambda: "ready" in cluster.log(name))
    return address


def export_variables(cluster, protocol, has_tls):
    """Starts the receiver of Triune's spans, and returns the variables that name it."""
    options = {"PROTOCOL": "grpc" if protocol == "grpc" else "http/protobuf"}
    if has_tls:
        ca, cert, key = certificate(cluster.directory)
        address = start_receiver(
            cluster, "of-triune", protocol, {"cert_file": cert, "key_file": key, "client_ca_file": ca}
        )
        options |= {"CERTIFICATE": ca, "CLIENT_CERTIFICATE": cert, "CLIENT_KEY": key, "COMPRESSION": "gzip"}
    else:
        address = start_receiver(cluster, "of-triune", protocol)
    options["ENDPOINT"] = f"http{'s' * has_tls}://{address}"
    return {f"OTEL_EXPORTER_OTLP_{name}": value for name, value in options.items()} | {"OTEL_BSP_SCHEDULE_DELAY": "100"}


def spans(cluster):
    texts = [(cluster.directory / f"{name}.out").read_text() for name in ("of-triune", "of-clients")]
    # The last line may be incomplete.
    return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]


def check_trace(cluster, caller, name, records=1):
    """Checks that the span `caller` has Triune's span as a child, and a consumer's for each of its records."""

    def children(parent):
        return [span for span in spans(cluster) if (span["trace"], span["parent"]) == (parent["trace"], parent["id"])]

    cluster.until(f"{name} is below {caller['name']}", lambda: any(span["name"] == name for span in children(caller)))
    own = [span for span in children(caller) if span["name"] == name]
    consumers = [span for span in children(caller) if span["kind"] == "Consumer"]
    assert len(own) <= len(consumers) == records, (own, consumers)
    for span in own:
        stages = sorted(children(span), key=lambda stage: stage["start"])
        assert span["resource"]["service.name"] == "triune", span
        assert {"apply"} < {stage["name"] for stage in stages} <= STAGES, stages
        assert stages[0]["start"] == span["start"], stages
        assert stages[-1]["end"] == span["end"], stages
        assert caller["start"] < span["start"] < consumers[-1]["start"], (caller, span, consumers)
    print(f"  {caller['name']} > {name} ({', '.join(stage['name'] for stage in stages)}) and {consumers[0]['name']}")


@pytest.fixture
def postgres(new_postgres):
    return new_postgres("fsync = off")


@pytest.fixture
def variables(cluster, postgres, protocol, security):
    """Starts the collectors and the cluster, and returns the environment of an application."""
    cluster.add_source(postgres)
    cluster.env = export_variables(cluster, protocol, has_tls=security == "tls")
    address = start_receiver(cluster, "of-clients", "http")
    cluster.start_all()
    return os.environ | {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}"}


def publish_orders(cluster, postgres, language):
    run(cluster.binary, "topic", "create", language, "--partitions=1", f"--endpoints={cluster.addresses('etcd')[0]}")
    postgres.sql(f"""CREATE TABLE {language}_orders (id int PRIMARY KEY);
        CREATE FUNCTION publish_{language}() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM triune.publish('{language}', NEW.id, to_jsonb(NEW)); RETURN NULL; END $$;
        CREATE TRIGGER publish AFTER INSERT ON {language}_orders FOR EACH ROW EXECUTE FUNCTION publish_{language}()""")


@pytest.mark.parametrize("security", ["plaintext", "tls"])
@pytest.mark.parametrize("protocol", ["http", "grpc"])
def test_python(cluster, postgres, variables):
    publish_orders(cluster, postgres, "python")
    addresses = [cluster.addresses(port)[0] for port in ("redis", "etcd", "kafka")]
    run(
        sys.executable,
        PROGRAMS / "with_python.py",
        postgres.url,
        *addresses,
        env=variables | {"OTEL_SERVICE_NAME": "python"},
    )
    for first, name in PYTHON_TRACES.items():
        [root] = [span for span in spans(cluster) if span["name"] == first]
        # A Redis client has no span of its own here, so the application's is the caller.
        [caller] = [
            span for span in spans(cluster) if span["parent"] == root["id"] and span["kind"] in ("Client", "Producer")
        ] or [root]
        check_trace(cluster, caller, name)


@pytest.mark.parametrize(("protocol", "security"), [("http", "plaintext")])
def test_java(cluster, postgres, variables):
    publish_orders(cluster, postgres, "java")
    [agent] = libraries().glob("agent/*.jar")
    options = [
        f"-javaagent:{agent}",
        "-Dotel.service.name=java",
        "-Dotel.metrics.exporter=none",
        "-Dotel.logs.exporter=none",
        "-Dotel.instrumentation.methods.include=WithJava[placeOrder]",
        "-Dotel.instrumentation.jdbc.experimental.sqlcommenter.enabled=true",
    ]
    url = f"jdbc:postgresql://{HOST}:{postgres.ports[0]}/postgres?user=postgres"
    java = install.java_program(libraries() / "jars", PROGRAMS / "WithJava.java", *options)
    run(*java, url, cluster.addresses("kafka")[0], env=variables)
    own = [span for span in spans(cluster) if span["resource"]["service.name"] == "java"]
    [root] = [span for span in own if span["name"] == "WithJava.placeOrder"]
    statements = [span["name"].split()[0] for span in own if span["parent"] == root["id"] and span["kind"] == "Client"]
    assert statements == ["INSERT", "SELECT"], own
    # Inside a span, the agent's comment names that span, and not the statement's.
    check_trace(cluster, root, "source commit", records=2)
